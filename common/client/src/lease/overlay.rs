//! The effects of the changes that a mount has logged under its delegations. They hide the cached state
//! until the primary has acknowledged the last entry on each. Otherwise the reply to a create would revive a
//! name whose unlink is still in the log.

use std::time::Duration;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::LogStatus;
use mortar_proto::data::{Object, Time};
use mortar_proto::lease::facts::Target;
use mortar_proto::lease::{KeyKind, LeaseKey};
use mortar_sys::{HashMap, HashSet};

/// An object that entries of the log change. Entries are identified by ascending numbers.
#[derive(Debug, Default)]
pub struct Pending {
    /// Its predicted attributes.
    pub object: Object,
    /// The last entry that changes it.
    pub changed_by: u64,
    /// The entry that creates it, until that is acknowledged.
    pub created_by: Option<u64>,
    /// For a new file: the delegated directory without which no other mount can reach it.
    pub private_to: Option<Gfid>,
    /// For a directory: the changed names, each with its last entry.
    pub names: HashMap<Bytes, (Option<Target>, u64)>,
    /// A recall has made the prediction unreliable.
    pub is_void: bool,
}

/// The overlay of one session. The size of its log bounds it.
#[derive(Debug, Default)]
pub struct Overlay {
    /// The objects in the log.
    pub objects: HashMap<Gfid, Pending>,
    /// The `Write` keys of the directories whose delegation is held or requested, and not recalled.
    pub delegated: HashSet<LeaseKey>,
    /// Counts the recalls of all delegations, which include any that this process does not know.
    pub total_recalls: u64,
    /// What the keepalives report.
    pub status: LogStatus,
    clock: Option<Reading>,
}

/// The time in a reply.
#[derive(Clone, Copy, Debug)]
struct Reading {
    time_ns: i128,
    /// On the monotonic clock.
    arrived: Duration,
}

impl Overlay {
    pub(super) fn recall(&mut self, key: LeaseKey) {
        if key == LeaseKey::ALL || key == LeaseKey::write(Gfid::ROOT) {
            self.delegated.clear();
            self.total_recalls += 1;
        }
        self.delegated.remove(&key);
        if matches!(key.kind(), KeyKind::All | KeyKind::Object) {
            self.objects
                .iter_mut()
                .for_each(|(gfid, it)| it.is_void |= key.covers(LeaseKey::object(*gfid)));
        }
    }

    /// Updates the estimate of the primary's clock with `time`, from a reply that came at `arrived`
    /// to a request sent at `sent_ms`. Ignores the reply if another one has overtaken it.
    pub(crate) fn set_clock(&mut self, time: Time, sent_ms: u64, arrived: Duration) {
        let time_ns = time.as_ns();
        if self
            .clock
            .is_none_or(|it| it.time_ns < time_ns || it.arrived.as_millis() <= u128::from(sent_ms))
        {
            self.clock = Some(Reading { time_ns, arrived });
        }
    }

    /// Estimates the primary's clock at `now`, in nanoseconds. The estimate is late by the delay of a reply.
    pub fn clock_ns(&self, now: Duration) -> Option<i128> {
        self.clock
            .map(|it| it.time_ns + now.saturating_sub(it.arrived).as_nanos() as i128)
    }
}
