//! Tests of the shipped artifacts: the demo, packages, images and compatibility with older
//! releases.

mod demo;
mod docker_failover;
mod images;
mod package;
mod refusal;
mod releases;
mod static_client;
