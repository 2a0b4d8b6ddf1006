//! POSIX semantics on one mount.

mod edges;
mod fsx;
mod kernel_interface;
mod local_fs_parity;
mod model;
mod pjdfstest;
mod posix_basics;
mod stable_stat;
