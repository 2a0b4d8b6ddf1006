//! Tests of the client process: mounting, signals and request counts.

mod cpu_latency;
mod fstab;
mod inode_limit;
mod other_network;
mod requests;
mod signals;
