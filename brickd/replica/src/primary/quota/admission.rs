//! Enforces the limits of quotas before a change is ordered. A refusal at apply would evict a
//! replica.
//!
//! A replica set uses its share of the remaining room on its own. For more, it first reserves the
//! growth as a *bid*, and then exchanges reports with the other sets. So of two concurrent bids, at
//! least one sees the other. If both cannot fit, the higher set withdraws until the lower one has
//! decided.
//!
//! Only stored data refuses a change, and only after the pending frees. Reservations make it wait.

use std::collections::BTreeSet;
use std::time::Duration;

use mortar_common::migration::Phase;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, ProjectId};
use mortar_proto::data::{Usage, UsageReport, UsageTable};
use mortar_proto::quota::Resource;
use mortar_proto::registry::Quota;
use mortar_sys::now_ms;

use super::{QuotaEnforcer, State, Transient, sum};
use crate::{NotServed, Replica};

/// How often a change waits for frees before it is refused. The deferred unlinks of the first round
/// cause the frees of the second.
const FREE_ROUNDS: u32 = 2;
/// How long one round waits. Both end within the timeout of a create that another set has
/// requested.
const FREES_TIMEOUT: Duration = Duration::from_millis(900);
/// A mount releases a closed file within this time.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(300);
/// Files that stay open delay a series of refusals only once in this time.
const RELEASE_WAIT_INTERVAL_MS: u64 = 1_000;
/// After this many exchanges, the client is told to retry.
const EXCHANGES_MAX: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state that a report must show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// The present one.
    Current,
    /// The one after the pending frees and deferred unlinks, for which silent sessions give up
    /// their files in this quota.
    AfterFrees(ProjectId),
}

/// What the enforcement of quotas needs from the distribution layer.
pub trait OtherUsage {
    /// Returns the number of other replica sets.
    fn other_set_count(&self) -> usize;
    /// Returns the objects of this replica set that are migrating between sets, each with the phase
    /// of its migration.
    fn migrating(&self) -> Vec<(Gfid, Phase)>;
    /// Sends this replica set's usage report `own` to the other sets, and blocks until their
    /// reports are recorded. `freshness` says whether those sets must first complete their pending
    /// frees.
    fn exchange(&self, own: UsageReport, freshness: Freshness);
}

pub enum Verdict {
    Admitted,
    Refused,
    /// Release the conflict keys, call [`Admission::ask`], and plan again.
    Ask(Freshness),
}

/// How a change relates to one limit, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    WithinShare,
    AboveShare,
    Reserved,
    ReservedByLowerSet,
    Exceeds,
}

#[derive(Clone, Copy, PartialEq)]
enum Hold {
    Nothing,
    Bid(ProjectId, Usage),
    InFlight(ProjectId, Usage),
}

/// The admission of one operation. It counts the growth until it is dropped, when the brick does.
pub struct Admission<'a> {
    replica: &'a Replica,
    others: &'a dyn OtherUsage,
    hold: Hold,
    exchanges: u32,
    free_rounds: u32,
}

impl<'a> Admission<'a> {
    pub fn new(replica: &'a Replica, others: &'a dyn OtherUsage) -> Self {
        Admission {
            replica,
            others,
            hold: Hold::Nothing,
            exchanges: 0,
            free_rounds: 0,
        }
    }

    /// Returns whether the additional usage `growth` fits within the quota of `project` and all
    /// quotas that enclose it.
    pub fn check(&mut self, project: ProjectId, growth: Usage) -> Verdict {
        // This reads the disk. Without it the usage is too high, which only leads to an exchange.
        let transient = match self.exchanges {
            0 => Transient::default(),
            _ => self.replica.quota_enforcer().transient_usage(self.others),
        };
        let other_sets = self.others.other_set_count();
        let mut state = self.replica.quota_state.0.lock();
        let fits = state
            .quotas
            .chain(project.0)
            .map(|it| (self.fit(&state, it, growth, &transient, other_sets), it.id));
        let Some((fit, quota)) = fits.max() else {
            return Verdict::Admitted;
        };
        // Silent sessions end only if nothing else helps, and not for a change that can never fit.
        let can_fit = |it: &Quota| {
            Resource::ALL
                .iter()
                .all(|of| it.limit(*of).is_none_or(|it| growth.of(*of) <= it.hard))
        };
        let is_needed =
            self.free_rounds + 1 == FREE_ROUNDS && state.quotas.chain(project.0).all(can_fit);
        let quota = if is_needed { quota } else { 0 };
        let bid = Hold::Bid(project, growth);
        let in_flight = Hold::InFlight(project, growth);
        let (hold, verdict) = match fit {
            Fit::WithinShare | Fit::AboveShare if self.hold == bid => {
                (in_flight, Verdict::Admitted)
            }
            Fit::WithinShare => {
                state.unannounced.add(project, growth);
                (in_flight, Verdict::Admitted)
            }
            Fit::AboveShare | Fit::Reserved => (bid, Verdict::Ask(Freshness::Current)),
            Fit::ReservedByLowerSet => (Hold::Nothing, Verdict::Ask(Freshness::Current)),
            Fit::Exceeds if self.free_rounds < FREE_ROUNDS => (
                Hold::Nothing,
                Verdict::Ask(Freshness::AfterFrees(ProjectId(quota))),
            ),
            Fit::Exceeds => (Hold::Nothing, Verdict::Refused),
        };
        self.replace_hold(&mut state, hold);
        verdict
    }

    fn fit(
        &self,
        state: &State,
        quota: &Quota,
        growth: Usage,
        transient: &Transient,
        other_sets: usize,
    ) -> Fit {
        let tags = state.tags_of(quota);
        let reserved_below = |end: u32| {
            let sets = state
                .other_sets
                .range(..SetIndex(end))
                .filter(|it| !it.1.is_silent);
            sum(sets.map(|it| &it.1.reserved), tags)
        };
        let stored = state
            .stored(quota, &*self.replica.store)
            .minus(transient.excluded.sum(tags))
            .plus(growth);
        let all = stored
            .plus(reserved_below(u32::MAX))
            .plus(sum([&state.in_flight, &transient.reserved], tags));
        let unannounced = state.unannounced.sum(tags).plus(growth);
        let is_outdated =
            state.other_sets.len() < other_sets || state.exchanged_version != state.quotas.version;
        let of_resource = |resource| {
            // A project that is over one limit may still grow in the other resource.
            let hard = quota
                .limit(resource)
                .filter(|_| growth.of(resource) > 0)?
                .hard;
            Some(match hard.checked_sub(all.of(resource)) {
                None if stored.of(resource) > hard => Fit::Exceeds,
                None if reserved_below(self.replica.setting.set).of(resource) > 0 => {
                    Fit::ReservedByLowerSet
                }
                None => Fit::Reserved,
                Some(_) if other_sets > 0 && is_outdated => Fit::AboveShare,
                // Each other set may have used as much as this one.
                Some(room) if unannounced.of(resource).saturating_mul(other_sets as u64) > room => {
                    Fit::AboveShare
                }
                Some(_) => Fit::WithinShare,
            })
        };
        Resource::ALL
            .into_iter()
            .filter_map(of_resource)
            .max()
            .unwrap_or(Fit::WithinShare)
    }

    /// Exchanges quota usage reports with the other replica sets. `freshness` says whether to wait
    /// for pending frees first. Fails with a retry status after `EXCHANGES_MAX` exchanges. The
    /// caller must hold no conflict key (request lock).
    pub fn ask(&mut self, freshness: Freshness) -> Result<(), NotServed> {
        self.exchanges += 1;
        match freshness {
            _ if self.exchanges > EXCHANGES_MAX => {
                return Err(NotServed::not_ready(
                    "the rest of a quota is reserved by a change, a removal or a migration in progress",
                ));
            }
            Freshness::AfterFrees(quota) => {
                self.free_rounds += 1;
                self.replica.quota_enforcer().wait_for_frees(quota);
            }
            Freshness::Current if self.exchanges > 1 => mortar_sys::sleep(POLL_INTERVAL),
            Freshness::Current => {}
        }
        let enforcer = self.replica.quota_enforcer();
        let version = enforcer.version();
        enforcer.state.0.lock().unannounced = UsageTable::default();
        self.others.exchange(
            self.replica.quota_enforcer().usage_report(self.others),
            freshness,
        );
        enforcer.state.0.lock().exchanged_version = version;
        Ok(())
    }

    fn replace_hold(&mut self, state: &mut State, hold: Hold) {
        match std::mem::replace(&mut self.hold, hold) {
            Hold::Nothing => {}
            Hold::Bid(project, growth) => state.bids.subtract(project, growth),
            Hold::InFlight(project, growth) => state.in_flight.subtract(project, growth),
        }
        match hold {
            Hold::Nothing => {}
            Hold::Bid(project, growth) => state.bids.add(project, growth),
            Hold::InFlight(project, growth) => state.in_flight.add(project, growth),
        }
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        if self.hold != Hold::Nothing {
            self.replace_hold(&mut self.replica.quota_state.0.lock(), Hold::Nothing);
        }
    }
}

impl QuotaEnforcer<'_> {
    /// Waits briefly until the files that are now unlinked and closed have been freed, to make room
    /// in the exhausted quota `full`. First ends the timed-out sessions that keep unlinked files
    /// open in that quota.
    pub fn wait_for_frees(self, full: ProjectId) {
        self.quotas().inspect(|it| {
            self.replica
                .silent_sessions()
                .end_holders_in_quota(it, full.0)
        });
        let began = mortar_sys::now();
        let wait_while = |timeout, is_pending: &dyn Fn() -> bool| {
            while is_pending() && began.elapsed() < timeout && !self.replica.is_stopped() {
                mortar_sys::sleep(POLL_INTERVAL);
            }
        };
        let open = BTreeSet::from_iter(self.replica.lock_session_state().open_orphans());
        let (waited_ms, stayed) = self.state.0.lock().still_open.clone();
        if !open.is_subset(&stayed) || now_ms() >= waited_ms + RELEASE_WAIT_INTERVAL_MS {
            wait_while(RELEASE_TIMEOUT, &|| {
                self.replica
                    .lock_session_state()
                    .open_orphans()
                    .any(|it| open.contains(&it))
            });
            self.state.0.lock().still_open = (now_ms(), open);
        }
        let closed = BTreeSet::from_iter(self.replica.lock_session_state().pending_frees());
        wait_while(FREES_TIMEOUT, &|| {
            self.replica
                .lock_session_state()
                .pending_frees()
                .any(|it| closed.contains(&it))
        });
    }
}
