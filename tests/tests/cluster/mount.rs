//! Tests of the client process: mounting, signals and request counts.

mod automount;
mod change_log;
mod cpu_latency;
mod error_replies;
mod file_handles;
mod fstab;
mod gluster_options;
mod inode_limit;
mod leased_requests;
mod namespaces_and_networks;
mod request_counts;
mod restarts;
mod signals;
mod users;
