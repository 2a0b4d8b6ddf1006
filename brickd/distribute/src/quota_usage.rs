//! Exchanges quota usage with the other replica sets: periodically, and when a change is close to a limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use brickd_replica::{Freshness, OtherUsage};
use mortar_common::Gfid;
use mortar_common::ProjectId;
use mortar_common::migration::Phase;
use mortar_common::placement::SetIndex;
use mortar_proto::data::op::Op;
use mortar_proto::data::{ListUsage, UsageReport, result};
use mortar_sys::{Mutex, now_ms};

use super::Distributor;
use super::core::{op, request_one};

const PRIMARY_INTERVAL_MS: u64 = 500;
/// A backup polls too, so that it has a figure for a set that fails together with its own primary.
const BACKUP_INTERVAL_MS: u64 = 5_000;
/// Maximum number of polls that begin in one tick. With more than 20 sets, it lengthens the interval.
const POLLS_PER_TICK_MAX: usize = 4;
/// Maximum number of concurrent requests of one exchange.
const EXCHANGE_THREADS_MAX: usize = 16;
/// It includes the wait for frees.
const TIMEOUT: Duration = Duration::from_millis(1_500);

#[derive(Default)]
pub struct UsagePolls {
    began_ms: Mutex<BTreeMap<SetIndex, u64>>,
    in_flight: Mutex<BTreeSet<SetIndex>>,
}

impl OtherUsage for Distributor {
    fn other_set_count(&self) -> usize {
        self.layout
            .get()
            .map_or(0, |it| it.sets().filter(|it| *it != self.index()).count())
    }

    fn migrating(&self) -> Vec<(Gfid, Phase)> {
        self.migrations.phases()
    }

    fn exchange(&self, own: UsageReport, freshness: Freshness) {
        let (mut sets, enforcer) = (self.other_set_indexes(), self.replica.quota_enforcer());
        enforcer.retain_sets(&sets);
        sets.retain(|it| !enforcer.is_silent(*it));
        let request = &ListUsage {
            own: Some(own.into()),
            after_frees: freshness != Freshness::Current,
            full_quota: match freshness {
                Freshness::AfterFrees(quota) => quota.0,
                Freshness::Current => 0,
            },
            ..ListUsage::default()
        };
        for batch in sets.chunks(EXCHANGE_THREADS_MAX) {
            std::thread::scope(|scope| {
                for set in batch {
                    scope.spawn(|| self.request_usage(*set, request.clone()));
                }
            });
        }
    }
}

impl Distributor {
    fn other_set_indexes(&self) -> Vec<SetIndex> {
        let layout = self.layout.get();
        layout
            .iter()
            .flat_map(|it| it.sets())
            .filter(|it| *it != self.index())
            .collect()
    }

    fn request_usage(&self, set: SetIndex, request: ListUsage) {
        let request = op(Op::ListUsage(ListUsage {
            wants_report: true,
            ..request
        }));
        let enforcer = self.replica.quota_enforcer();
        match request_one(self, set, request, TIMEOUT).and_then(|it| it.ok) {
            Some(result::Ok::UsageReport(report)) => enforcer.record_usage(report),
            Some(_) | None => enforcer.record_silence(set),
        }
    }

    pub(super) fn answer_usage_request(&self, request: &ListUsage) -> result::Ok {
        if let Some(theirs) = &request.own {
            self.replica
                .quota_enforcer()
                .record_usage(UsageReport::clone(theirs));
        }
        if request.after_frees {
            self.replica
                .quota_enforcer()
                .wait_for_frees(ProjectId(request.full_quota));
        }
        result::Ok::UsageReport(self.replica.quota_enforcer().usage_report(self))
    }

    pub(super) fn poll_quota_usage(&self) {
        if self.replica.quota_enforcer().quotas().is_none() {
            return;
        }
        let mut sets = self.other_set_indexes();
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
                this.request_usage(set, ListUsage::default());
                this.usage_polls.in_flight.lock().remove(&set);
            });
        }
    }
}
