//! Support for whole-system tests: a cluster harness that runs real processes in network
//! namespaces, and shared test helpers.

pub mod acl;
pub mod aio;
pub mod client_processes;
pub mod cluster;
pub mod compare;
pub mod counted;
pub mod counting_proxy;
pub mod faults;
pub mod fuzz;
pub mod guest;
pub mod locks;
pub mod manual;
pub mod mapping;
pub mod model;
pub mod outage;
pub mod pattern;
pub mod power;
pub mod random;
pub mod raw_client;
pub mod releases;
pub mod report;
pub mod runner;
pub mod scale;
pub mod snapshots;
pub mod sqlite;
pub mod stall;
pub mod tools;
pub mod trees;
pub mod users;
