//! Serves bricks of release 0.3.0 and older. When they identify their page cache, they do not say
//! which mount of their disk it belongs to.

use mortar_proto::data::PageCache;

/// Returns whether `report` lacks the mount of the brick's disk. It then matches any mount.
pub(in crate::session) fn lacks_mount(report: &PageCache) -> bool {
    report.mount == 0
}
