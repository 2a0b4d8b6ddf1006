//! Serves bricks of release 0.3.0 and older. When they identify their page cache, they do not say
//! which mount of their disk it belongs to.

use mortar_proto::data::PageCache;

/// Returns whether `report`, a brick's page cache id, does not say which mount of the brick's disk
/// it belongs to, as in release 0.3.0 and older. Such a report matches any mount.
pub(in crate::session) fn lacks_mount(report: &PageCache) -> bool {
    report.mount == 0
}
