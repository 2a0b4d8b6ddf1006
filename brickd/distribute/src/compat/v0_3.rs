//! Converts between a quota usage report and the shorter reply that preceded it.
//!
//! Old peers: a peer of release 0.3.0 sends and expects only the usage that a replica set stores.
//!
//! No test is known to run this.

use mortar_common::placement::SetIndex;
use mortar_proto::data::{UsageReport, UsageTable, result};

/// Builds the quota usage report of replica set `set`, which runs an older release and has replied
/// only with its `stored` usage.
pub fn report_from_stored_usage(set: SetIndex, stored: UsageTable) -> UsageReport {
    UsageReport {
        set: set.0,
        stored: Some(stored),
        ..UsageReport::default()
    }
}

/// Returns the quota usage reply for an older peer, which gets only the stored usage instead of the
/// whole `report`.
pub fn stored_usage_reply(report: UsageReport) -> result::Ok {
    result::Ok::Usage(report.stored.unwrap_or_default())
}
