//! POSIX semantics on one mount.

mod edges;
mod fsx;
mod kernel_interface;
mod like_the_disk;
mod model;
mod pjdfstest;
mod posix_basics;
mod stable_stat;
