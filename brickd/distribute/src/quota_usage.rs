//! Polls the other replica sets for their quota usage. A silent set counts with its last report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mortar_common::placement::SetIndex;
use mortar_proto::data::op::Op;
use mortar_proto::data::{ListUsage, result};
use mortar_sys::{Mutex, now_ms};

use super::Distributor;
use super::core::{op, request_one};

const PRIMARY_INTERVAL_MS: u64 = 500;
/// A backup polls too, so that it has a figure for a set that fails together with its own primary.
const BACKUP_INTERVAL_MS: u64 = 5_000;
/// Maximum number of polls that begin in one tick. With more than 20 sets, it lengthens the interval.
const POLLS_PER_TICK_MAX: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct UsagePolls {
    began_ms: Mutex<BTreeMap<SetIndex, u64>>,
    in_flight: Mutex<BTreeSet<SetIndex>>,
}

impl Distributor {
    pub(super) fn poll_quota_usage(&self) {
        let (Some(_), Some(layout)) = (self.replica.quota_enforcer().quotas(), self.layout.get())
        else {
            return;
        };
        let mut sets = Vec::from_iter(layout.sets().filter(|it| *it != self.index()));
        self.replica.quota_enforcer().retain_sets(&sets);
        let interval_ms = if self.is_primary() {
            PRIMARY_INTERVAL_MS
        } else {
            BACKUP_INTERVAL_MS
        };
        let (mut began_ms, now_ms) = (self.usage_polls.began_ms.lock(), now_ms());
        sets.retain(|it| {
            began_ms
                .get(it)
                .is_none_or(|began| began + interval_ms <= now_ms)
        });
        sets.sort_by_key(|it| began_ms.get(it).copied());
        for set in sets
            .into_iter()
            .filter(|it| self.usage_polls.in_flight.lock().insert(*it))
            .take(POLLS_PER_TICK_MAX)
        {
            began_ms.insert(set, now_ms);
            self.in_background(move |this| {
                let reply = request_one(this, set, op(Op::ListUsage(ListUsage {})), TIMEOUT);
                if let Some(result::Ok::Usage(usage)) = reply.and_then(|it| it.ok) {
                    this.replica.quota_enforcer().record_usage(set, usage);
                }
                this.usage_polls.in_flight.lock().remove(&set);
            });
        }
    }
}
