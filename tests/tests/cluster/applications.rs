//! Third-party applications on a mount, with and without a brick failure.

mod developer_tools;
mod nfs;
mod workloads;
