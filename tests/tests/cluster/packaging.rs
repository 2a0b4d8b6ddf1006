//! What users install: the demo, packages, images and older releases.

mod demo;
mod founding_docker;
mod images;
mod package;
mod releases;
mod static_client;
