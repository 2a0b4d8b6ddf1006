//! Full disks, I/O errors and power loss.

mod bad_blocks;
mod failing_disk;
mod full_disk;
mod inherited_permissions;
mod limits;
mod power_cut;
mod preallocation;
mod snapshot_limits;
mod without_acls;
