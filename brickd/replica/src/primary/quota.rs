//! The usage of quotas, as one replica knows it: this brick's count, the changes in flight, and
//! what the other replica sets have last reported. [`admission`] compares it with the limits.

mod admission;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use brickd_store::brick::Store;
use mortar_common::migration::Phase;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, ProjectId};
use mortar_proto::data::{QuotaSpace, Usage, UsageReport, UsageTable};
use mortar_proto::quota::Resource;
use mortar_proto::registry::{Quota, Quotas};
use mortar_sys::{MayBeEmpty, OftenEmpty};

pub(super) use self::admission::{Admission, Verdict};
pub use self::admission::{Freshness, OtherUsage};
use crate::Replica;

/// Maximum number of removed files that every report looks up again. The others are looked up once.
const REPEATED_LOOKUPS_MAX: usize = 1_000;

/// The tag and the usage of each object.
type Charges = BTreeMap<Gfid, (ProjectId, Usage)>;

/// A replica's state for quotas: their settings, and the usage that the brick does not count.
#[derive(Default)]
pub(crate) struct QuotaState(OftenEmpty<State>);

impl MayBeEmpty for State {
    fn is_empty(&self) -> bool {
        self.quotas.projects.is_empty()
    }
}

/// All tables are by tag.
#[derive(Default)]
struct State {
    quotas: Arc<Quotas>,
    /// For each quota, the tags that count in it.
    tags: BTreeMap<u32, Vec<ProjectId>>,
    in_flight: UsageTable,
    /// The growth about which the other sets are being asked.
    bids: UsageTable,
    /// The growth that was admitted since this set has last sent its report.
    unannounced: UsageTable,
    other_sets: BTreeMap<SetIndex, OtherSet>,
    /// The version of the quotas at the last exchange. Older reports may predate a scan.
    exchanged_version: u64,
    /// When a change has last waited for the release of open, unlinked files, and of which.
    still_open: (u64, BTreeSet<Gfid>),
    /// The removed files at the last report.
    removed: Arc<Charges>,
    last_serial: u64,
}

#[derive(Default)]
struct OtherSet {
    /// The incarnation and the serial of its last report.
    version: (u64, u64),
    stored: UsageTable,
    reserved: UsageTable,
    /// It has not answered the last request, so no change waits for it.
    is_silent: bool,
}

/// The part of the brick's count that is about to change. A removed file is reserved until it is
/// freed. A migrating object counts in the source set until the commit, and in the target set from
/// its activation. Around both, each set reserves it.
#[derive(Default)]
struct Transient {
    excluded: UsageTable,
    reserved: UsageTable,
}

impl State {
    fn tags_of(&self, quota: &Quota) -> &[ProjectId] {
        self.tags.get(&quota.id).map_or(&[], Vec::as_slice)
    }

    /// Returns the usage of `quota`, summed over all replica sets. For a set that has not answered
    /// the last usage query, the space that it had reserved counts as used.
    fn stored(&self, quota: &Quota, store: &dyn Store) -> Usage {
        let tags = self.tags_of(quota);
        let sets = self.other_sets.values();
        let doubtful = sets
            .clone()
            .filter(|it| it.is_silent)
            .map(|it| &it.reserved);
        store
            .usage_of(tags)
            .plus(sum(sets.map(|it| &it.stored).chain(doubtful), tags))
    }
}

fn sum<'a>(tables: impl IntoIterator<Item = &'a UsageTable>, tags: &[ProjectId]) -> Usage {
    tables
        .into_iter()
        .fold(Usage::default(), |sum, it| sum.plus(it.sum(tags)))
}

/// Returns the project and the quota usage of each of the `removed` files. Calls `look_up` for the
/// first `REPEATED_LOOKUPS_MAX` files, and prefers the cached value in `known` for the rest. An
/// outdated value cannot let a change exceed the quota, because that amount stays reserved.
fn charges_of(
    removed: &[Gfid],
    known: &Charges,
    look_up: impl Fn(Gfid) -> Option<(ProjectId, Usage)>,
) -> Charges {
    let charges = removed.iter().enumerate().filter_map(|(at, gfid)| {
        let known = known.get(gfid).filter(|_| at >= REPEATED_LOOKUPS_MAX);
        Some((*gfid, known.copied().or_else(|| look_up(*gfid))?))
    });
    charges.collect()
}

/// The part of a replica that tracks the usage of quotas across all replica sets.
#[derive(Clone, Copy)]
pub struct QuotaEnforcer<'a> {
    replica: &'a Replica,
    state: &'a QuotaState,
}

impl Replica {
    /// Returns the part of this replica that tracks the usage of quotas across all replica sets.
    pub fn quota_enforcer(&self) -> QuotaEnforcer<'_> {
        QuotaEnforcer {
            replica: self,
            state: &self.quota_state,
        }
    }
}

impl QuotaEnforcer<'_> {
    /// Returns the settings of the volume's quotas, if there are any.
    pub fn quotas(self) -> Option<Arc<Quotas>> {
        let quotas = &self.state.0.lock_unless_empty()?.quotas;
        (!quotas.projects.is_empty()).then(|| Arc::clone(quotas))
    }

    /// Returns the version number of the quota settings in force.
    pub fn version(self) -> u64 {
        self.state.0.lock().quotas.version
    }

    /// Stores `report` as the current quota usage of the replica set that sent it, unless a newer
    /// report from that set is already stored.
    pub fn record_usage(self, report: UsageReport) {
        let mut state = self.state.0.lock();
        let known = state.other_sets.entry(SetIndex(report.set)).or_default();
        known.is_silent = false;
        if known.version.0 != report.incarnation || known.version.1 <= report.serial {
            known.version = (report.incarnation, report.serial);
            known.stored = report.stored.unwrap_or_default();
            known.reserved = report.reserved.unwrap_or_default();
        }
    }

    /// Records that the replica set `set` has not answered a request for its quota usage. Its last
    /// report stays in use.
    pub fn record_silence(self, set: SetIndex) {
        self.state
            .0
            .lock()
            .other_sets
            .entry(set)
            .or_default()
            .is_silent = true;
    }

    /// Returns whether the replica set `set` failed to answer the last request for its quota usage.
    pub fn is_silent(self, set: SetIndex) -> bool {
        self.state
            .0
            .lock()
            .other_sets
            .get(&set)
            .is_some_and(|it| it.is_silent)
    }

    /// Drops the stored quota usage of every replica set that is not in `sets`, the volume's
    /// current sets.
    pub fn retain_sets(self, sets: &[SetIndex]) {
        self.state
            .0
            .lock()
            .other_sets
            .retain(|it, _| sets.contains(it));
    }

    /// Replaces the quota settings with `quotas`, as read from the registry. `None` means that the
    /// volume has no quotas.
    pub fn set_quotas(self, quotas: Option<&Quotas>) {
        let old = Arc::clone(&self.state.0.lock().quotas);
        if *quotas.unwrap_or(&Quotas::default()) == *old {
            return;
        }
        let quotas = quotas.cloned().unwrap_or_default();
        let mut tags = BTreeMap::<_, Vec<_>>::new();
        let deleted = Vec::from_iter(
            old.projects
                .values()
                .filter(|it| it.is_provisioned && !quotas.projects.contains_key(&it.id))
                .map(|it| it.id),
        );
        if !deleted.is_empty() && self.replica.tenure().is_some() {
            self.replica.in_background(move |replica| {
                deleted
                    .into_iter()
                    .for_each(|claim| replica.silent_sessions().end_holders_in_quota(&old, claim))
            });
        }
        for tag in quotas.projects.keys().chain(quotas.heirs.keys()) {
            for quota in quotas.chain(*tag) {
                tags.entry(quota.id).or_default().push(ProjectId(*tag));
            }
        }
        let mut state = self.state.0.lock();
        state
            .unannounced
            .projects
            .retain(|tag, _| quotas.of_tag(*tag).is_some());
        state.removed = Arc::default();
        state.quotas = Arc::new(quotas);
        state.tags = tags;
    }

    /// Builds the report of this replica set's stored and reserved usage per quota, for the other
    /// replica sets. `others` supplies the objects that are migrating.
    pub fn usage_report(self, others: &dyn OtherUsage) -> UsageReport {
        let Transient {
            excluded,
            mut reserved,
        } = self.transient_usage(others);
        let mut state = self.state.0.lock();
        let mut stored = self.replica.store.usage();
        stored
            .projects
            .retain(|tag, _| state.quotas.of_tag(*tag).is_some());
        for (tag, usage) in excluded.projects {
            stored.subtract(ProjectId(tag), usage);
        }
        for (tag, usage) in state.in_flight.projects.iter().chain(&state.bids.projects) {
            reserved.add(ProjectId(*tag), *usage);
        }
        state.last_serial += 1;
        UsageReport {
            set: self.replica.setting.set,
            incarnation: self.replica.setting.incarnation.0,
            serial: state.last_serial,
            stored: Some(stored),
            reserved: Some(reserved),
        }
    }

    fn transient_usage(self, others: &dyn OtherUsage) -> Transient {
        let mut found = Transient::default();
        if self.quotas().is_none() {
            return found;
        }
        let look_up = |gfid: Gfid| {
            if gfid.is_in_every_set() {
                return None;
            }
            let object = self.replica.store.object(gfid).ok()?;
            Some((
                ProjectId(object.project),
                Usage::of_object(object.mode, object.size),
            ))
        };
        let mut migrating = BTreeMap::from_iter(others.migrating());
        let removed = Vec::from_iter(
            self.replica
                .lock_session_state()
                .removed_objects(mortar_sys::now_ms()),
        );
        let known = Arc::clone(&self.state.0.lock().removed);
        let removed = Arc::new(charges_of(&removed, &known, look_up));
        self.state.0.lock().removed = Arc::clone(&removed);
        migrating.retain(|gfid, _| !removed.contains_key(gfid));
        let migrating = migrating
            .into_iter()
            .filter_map(|(gfid, phase)| Some((look_up(gfid)?, Some(phase))));
        for ((tag, charge), phase) in migrating.chain(removed.values().map(|it| (*it, None))) {
            match phase {
                Some(Phase::Copying | Phase::Active) => continue,
                Some(Phase::Staging) => {}
                Some(Phase::Sealed | Phase::Committed | Phase::Sent) | None => {
                    found.reserved.add(tag, charge)
                }
            }
            found.excluded.add(tag, charge);
        }
        found
    }

    /// Returns the usage of the quota `project`, summed over all replica sets, and its effective
    /// limits: the tightest of its own and those of the enclosing quotas. Returns `None` if no
    /// quota applies.
    pub(super) fn space(self, project: ProjectId) -> Option<QuotaSpace> {
        let state = self.state.0.lock();
        let usage = |it| {
            state
                .stored(it, &*self.replica.store)
                .plus(state.in_flight.sum(state.tags_of(it)))
        };
        let chain = Vec::from_iter(state.quotas.chain(project.0).map(|it| (it, usage(it))));
        let used = chain.first()?.1;
        let [bytes, objects] = Resource::ALL.map(|resource| {
            let left_by = |(quota, all): &(&Quota, Usage)| {
                Some(
                    quota
                        .limit(resource)?
                        .hard
                        .saturating_sub(all.minus(used).of(resource)),
                )
            };
            chain.iter().filter_map(left_by).min()
        });
        Some(QuotaSpace {
            bytes,
            objects,
            used: Some(used),
        })
    }

    /// Returns how many more bytes the quotas allow to be stored in the quota project `project`.
    pub(super) fn bytes_left(self, project: ProjectId) -> u64 {
        self.space(project)
            .and_then(|it| Some(it.bytes?.saturating_sub(it.used?.bytes)))
            .unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use mortar_common::ids::GfidGenerator;
    use mortar_common::placement::name_slot;

    use super::*;

    #[test]
    fn every_removed_file_is_charged_with_bounded_repeated_lookups() {
        let generator = GfidGenerator::default();
        let removed = Vec::from_iter(
            (0..3 * REPEATED_LOOKUPS_MAX).map(|_| generator.generate(name_slot(Gfid::ROOT, b""))),
        );
        let tagged = |tag| move |_| Some((ProjectId(tag), Usage::default()));
        let first = charges_of(&removed, &Charges::new(), tagged(1));
        assert_eq!(first.len(), removed.len());
        let second = charges_of(&removed[1..], &first, tagged(2));
        assert_eq!(second.len(), removed.len() - 1);
        let repeated = second.values().filter(|it| it.0 == ProjectId(2));
        assert_eq!(repeated.count(), REPEATED_LOOKUPS_MAX);
    }
}
