//! Tells a wide outage, as of a switch or a rack, from the failure of a host.
//!
//! Those hosts will return, and rebuilding them would copy a large part of the pool.

use std::collections::{BTreeMap, BTreeSet};

use mortar_proto::registry::View;

use crate::survey::SetState;

/// An outage is wide if more than one in this many hosts is silent, rounded up.
const HOSTS_PER_FAILURE: usize = 10;

/// Describes the wide outage, if there is one. Hosts that are in maintenance, retiring or rebuilt already
/// do not count.
pub(crate) fn describe(view: &View, sets: &[SetState<'_>]) -> Option<String> {
    let members = sets.iter().flat_map(SetState::members);
    let replying = members.filter(|it| it.state.is_some());
    let replying = BTreeSet::from_iter(replying.map(|it| it.brick.peer));
    let rebuildable = sets
        .iter()
        .filter(|it| it.replica() > 1 && brickd_options::is_managed(it.volume));
    let bricks = rebuildable.flat_map(|it| &it.staying).map(|it| it.brick);
    let missed = bricks.filter(|it| {
        !replying.contains(&it.peer)
            && !view.is_retiring(it)
            && view.maintenance_of(it.peer).is_none()
    });
    let silent = BTreeSet::from_iter(missed.map(|it| it.peer));
    if silent.len() < 2 || mortar_sys::is_planted("rebuild-in-wide-outage") {
        return None;
    }
    let mut by_zone = BTreeMap::<&str, usize>::new();
    for zone in silent.iter().filter_map(|it| view.zone_of(*it)) {
        *by_zone.entry(zone).or_default() += 1;
    }
    let has_reply = |zone| replying.iter().any(|it| view.zone_of(*it) == Some(zone));
    let cause = match by_zone.iter().find(|it| *it.1 > 1 && !has_reply(*it.0)) {
        Some((zone, _)) => format!("all of the zone {zone} is silent"),
        None if silent.len() > view.peers.len().div_ceil(HOSTS_PER_FAILURE) => {
            format!("{} hosts are silent", silent.len())
        }
        None => return None,
    };
    Some(format!(
        "{cause}, which looks like an outage; if a host is lost for good, run 'mortar disk retire HOST'"
    ))
}
