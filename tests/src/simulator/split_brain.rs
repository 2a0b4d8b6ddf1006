//! Split-brain merges with two voters. When the hosts reconnect, the fenced replica sends its
//! standalone changes, as recorded by the product, to the surviving replica. Everything synced on
//! either side must end up in a register or in a conflict.

use std::collections::{BTreeMap, BTreeSet};

use brickd_repair::heal::dirty::Link;
use brickd_replica::core::{Core, Role};
use mortar_common::{Gfid, Incarnation};
use mortar_proto::data::change::Step as Does;
use mortar_proto::data::{RenameStep, SetAttrStep, UnlinkStep};

use super::Bug;
use super::message::{Cell, Event, HostNo, Key, Step};
use super::registers::{FILES, keys_of, name_of, object_of};
use super::world::{KEYS, World};

/// Flag bit that distinguishes a merge session from client sessions.
const MERGE_SESSION_BIT: u64 = 1 << 63;

/// The ancestry of all register changes, used to detect lost changes.
#[derive(Debug, Default)]
pub struct Lineage {
    /// The change that each change replaced, through a client request or a merge.
    replaced: BTreeMap<u64, u64>,
    /// Changes covered by an acknowledged fsync.
    synced: BTreeSet<(Key, u64)>,
    /// Final changes of a split-brain side that the merge accounted for: kept as conflict versions,
    /// identical on both sides, or removals.
    settled: BTreeSet<(Key, u64)>,
    /// Id of the newest change.
    last: u64,
}

impl Lineage {
    /// Allocates the id of a new change.
    pub fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Records that `change` replaced the change `before`. Only the first record counts, so a
    /// merged change replaces only its predecessor on its own side.
    pub fn record_replacement(&mut self, change: u64, before: u64) {
        self.replaced.entry(change).or_insert(before);
    }

    /// Records that an acknowledged fsync covers the value `cell` of register `key`.
    pub fn record_synced(&mut self, key: Key, cell: Cell) {
        // A removal may be undone if the other side changed the register. A value that no change
        // wrote is the residue of a power cut.
        if cell.value.is_some() && cell.change_id != 0 {
            self.synced.insert((key, cell.change_id));
        }
    }

    /// Returns the id of a synced change to `key` that is lost: it is neither the current value
    /// `held`, nor in a conflict, nor an ancestor of either.
    fn find_lost(&self, key: Key, held: Cell) -> Option<u64> {
        let settled = self.settled.range((key, 0)..=(key, u64::MAX));
        let mut found = BTreeSet::new();
        for leaf in settled
            .map(|(_, change_id)| *change_id)
            .chain([held.change_id])
        {
            let mut at = leaf;
            while at != 0 && found.insert(at) {
                at = self.replaced.get(&at).copied().unwrap_or(0);
            }
        }
        let synced = self.synced.range((key, 0)..=(key, u64::MAX));
        synced
            .map(|(_, change_id)| *change_id)
            .find(|change_id| !found.contains(change_id))
    }
}

/// The progress of a merge.
#[derive(Clone, Copy, Debug)]
pub struct Merge {
    /// The survivor's incarnation at the start of the merge.
    survivor_incarnation: u64,
    next: Key,
    /// Whether a register was busy when visited, so that another pass is needed.
    needs_another_pass: bool,
}

impl World {
    /// Resets the merge state of the fenced replica on `host` and schedules its first merge step.
    pub fn begin_merging(&mut self, host: HostNo) {
        self.replicas[host].memory.merge = None;
        let incarnation = self.replicas[host].incarnation;
        let at = self.now + self.random.between(50, 1_500);
        self.schedule(at, Event::Merge { host, incarnation });
    }

    /// Runs one merge step of the fenced replica on `host` and schedules the next.
    pub fn on_merge(&mut self, host: HostNo, incarnation: u64) {
        let core = self.replicas[host].core.as_ref();
        if core.is_none_or(|core| *core.role() != Role::SplitBrain) {
            return;
        }
        let survivor = 1 - host;
        let continues = self.merge_step(host, survivor);
        if !continues {
            self.replicas[host].memory.merge = None;
        }
        let wait = if continues { (1, 60) } else { (200, 1_000) };
        let at = self.now + self.random.between(wait.0, wait.1);
        self.schedule(at, Event::Merge { host, incarnation });
    }

    fn serves(&self, host: HostNo) -> bool {
        let now = self.clock(host);
        let core = self.replicas[host].core.as_ref();
        let serves = |core: &Core| *core.role() == Role::Primary && core.may_read(now).is_ok();
        self.is_running(host) && core.is_some_and(serves)
    }

    /// Merges the next file or directory entry of the fenced replica `host` into the survivor.
    /// Returns `false` if the pass has ended or was interrupted; the next pass starts from the
    /// beginning.
    fn merge_step(&mut self, host: HostNo, survivor: HostNo) -> bool {
        if !self.network.connected(host, survivor) || !self.serves(survivor) {
            return false;
        }
        let survivor_incarnation = self.replicas[survivor].incarnation;
        let merge = match self.replicas[host].memory.merge {
            Some(merge) if merge.survivor_incarnation != survivor_incarnation => return false,
            Some(merge) => merge,
            None => {
                self.learn_partner_incarnation(host, survivor);
                self.learn_partner_incarnation(survivor, host);
                let (next, again) = (0, false);
                Merge {
                    survivor_incarnation,
                    next,
                    needs_another_pass: again,
                }
            }
        };
        if merge.next == KEYS {
            if self.has_merge_in_flight(host, survivor) {
                return true;
            }
            if !merge.needs_another_pass {
                self.end_merge(host, survivor);
            }
            return false;
        }
        let keys = if merge.next < FILES {
            keys_of(object_of(merge.next))
        } else {
            merge.next..merge.next + 1
        };
        let next = keys.end;
        let Some(done) = self.merge_registers(host, survivor, keys.collect()) else {
            return false;
        };
        let again = merge.needs_another_pass || !done;
        let merge = Merge {
            next,
            needs_another_pass: again,
            ..merge
        };
        self.replicas[host].memory.merge = Some(merge);
        true
    }

    /// Returns whether the survivor has yet to apply a change that the fenced replica `host` merged
    /// into it.
    fn has_merge_in_flight(&self, host: HostNo, survivor: HostNo) -> bool {
        let session = MERGE_SESSION_BIT | self.replicas[host].incarnation;
        let memory = &self.replicas[survivor].memory;
        let mut unanswered = memory.unapplied.iter().filter_map(|it| memory.tail.get(it));
        unanswered.any(|change| change.session == session)
    }

    /// Notifies the heal log of `host` of the current incarnation and page cache id of replica
    /// `other`.
    fn learn_partner_incarnation(&mut self, host: HostNo, other: HostNo) {
        if self.bug == Bug::ForgetIncarnations {
            return;
        }
        let incarnation = Incarnation(self.replicas[other].incarnation);
        let absent = &self.replicas[host].memory.absent;
        let theirs = &self.replicas[other];
        let page_cache = theirs.memory.absent.page_cache_id().id();
        let (me, partner) = (World::brick(host), World::brick(other));
        let made = theirs
            .memory
            .absent
            .applied_change_ids(me, &absent.unacked_change_ids(partner));
        let written = absent.reconcile_standalone_log(partner, incarnation, page_cache, &made);
        self.check_heal_log_written(host, written.is_ok());
    }

    /// Returns whether `host` changed the file or directory entry of register `key` while
    /// standalone from `other`. Returns `true` if that was not tracked.
    fn changed_standalone(&mut self, host: HostNo, other: HostNo, key: Key) -> bool {
        let absent = &self.replicas[host].memory.absent;
        match absent.standalone_log(World::brick(other)) {
            Ok(Some(alone)) => alone.with_records(|dirty| match key < FILES {
                true => dirty.has_changed(object_of(key)),
                false => dirty.is_entry_dirty(Gfid::ROOT, &name_of(key)),
            }),
            Ok(None) => true,
            Err(_) => {
                self.check_heal_log_written(host, false);
                false
            }
        }
    }

    /// Merges `keys`, the registers of one file or directory entry, from `host` into the survivor,
    /// or keeps them as a conflict. Returns `Some(false)` if they are busy and need another pass,
    /// and `None` if the survivor rejects a change.
    fn merge_registers(&mut self, host: HostNo, survivor: HostNo, keys: Vec<Key>) -> Option<bool> {
        if !self.changed_standalone(host, survivor, keys[0]) {
            return Some(true);
        }
        let memory = &self.replicas[survivor].memory;
        let busy = |key: &Key| {
            let queued = || memory.jobs.values().any(|job| job.change.key == *key);
            memory.ahead.contains_key(key) || queued()
        };
        if keys.iter().any(busy) {
            return Some(false);
        }
        let cell = |at: HostNo, key: Key| self.replicas[at].disk.cells[key as usize];
        for key in &keys {
            let (mine, theirs) = (cell(host, *key), cell(survivor, *key));
            // A request that was sent to both sides wrote the same value on each.
            let same = mine.value == theirs.value;
            for cell in [mine, theirs] {
                if same || cell.value.is_none() {
                    self.lineage.settled.insert((*key, cell.change_id));
                }
            }
        }
        let cells: Vec<(Key, Cell, Cell)> = keys
            .iter()
            .map(|key| (*key, cell(host, *key), cell(survivor, *key)))
            .filter(|(_, mine, theirs)| mine.value != theirs.value)
            .collect();
        let Some((key, mine, theirs)) = cells.first().copied() else {
            return Some(true);
        };
        let absent = &self.replicas[survivor].memory.absent;
        let step = destructive_step(key, mine, theirs);
        let loses = step.map(|step| {
            absent.would_overwrite_standalone(&[World::brick(host)], &step, Link::Last)
        });
        match loses {
            Some(Err(_)) => self.check_heal_log_written(survivor, false),
            // Removed here but changed on the survivor: the entry stays.
            Some(Ok(true)) if key >= FILES && mine.value.is_none() => {}
            Some(Ok(true)) => {
                self.trace(|| format!("host {host} keeps its version of {keys:?} as a conflict"));
                for (key, mine, _) in cells {
                    self.lineage.settled.insert((key, mine.change_id));
                }
            }
            Some(Ok(false)) | None => {
                for (key, mine, theirs) in cells {
                    if !self.merge_register(host, survivor, key, mine, theirs) {
                        return None;
                    }
                }
            }
        }
        Some(true)
    }

    /// Orders a change on the survivor that replaces its value `theirs` of register `key` with the
    /// value `mine` from `host`. Returns whether the change was ordered.
    fn merge_register(
        &mut self,
        host: HostNo,
        survivor: HostNo,
        key: Key,
        mine: Cell,
        theirs: Cell,
    ) -> bool {
        let session = MERGE_SESSION_BIT | self.replicas[host].incarnation;
        self.replicas[survivor]
            .memory
            .absent
            .register_merge_session(session);
        let step = Step::Set {
            before: theirs.value,
            value: mine.value,
        };
        let merged_id = self.lineage.last + 1;
        self.lineage.record_replacement(merged_id, mine.change_id);
        self.trace(|| format!("host {host} merges register {key}: {mine:?} replaces {theirs:?}"));
        let ordered = self.order(survivor, (session, 0), key, step, None).is_ok();
        if !ordered {
            self.lineage.last = merged_id; // Reserve the id, so that no other change uses it.
        }
        ordered
    }

    /// Finishes a merge: syncs the survivor, then notifies its core that the fenced replica `host`
    /// is merged.
    fn end_merge(&mut self, host: HostNo, survivor: HostNo) {
        self.sync(survivor);
        let (brick, core) = (World::brick(host), self.replicas[host].core.as_ref());
        let epoch = core.map(Core::epoch_ref).unwrap_or_default();
        let core = self.replicas[survivor].core.as_mut();
        let settled = core.is_some_and(|core| core.on_merged(brick, epoch));
        self.trace(|| format!("host {host} is merged into host {survivor}: {settled}"));
        self.summary.merges += usize::from(settled);
    }

    /// Fails the run if a change that was synced on either side is neither in the volume nor in a
    /// conflict.
    pub fn check_nothing_lost(&mut self) {
        let first = self.registry.bricks[0];
        for key in 0..KEYS {
            let held = self.replicas[first].disk.cells[key as usize];
            if let Some(lost) = self.lineage.find_lost(key, held) {
                return self.fail(format!(
                    "change {lost} of register {key} was synced, but is neither in the volume \
                     nor in a conflict: the register holds {held:?}"
                ));
            }
        }
    }
}

/// Returns the product's step by which merging register `key` would overwrite or remove the
/// survivor's value `theirs`, or `None` if the merge only adds an entry.
fn destructive_step(key: Key, mine: Cell, theirs: Cell) -> Option<Does> {
    if key < FILES {
        return Some(Does::Setattr(SetAttrStep {
            gfid: Some(object_of(key)),
            ..Default::default()
        }));
    }
    let held = Some(Gfid {
        hi: 2,
        lo: theirs.value?,
    });
    let (parent, name) = (Some(Gfid::ROOT), name_of(key));
    Some(match mine.value {
        None => Does::Unlink(UnlinkStep {
            parent,
            name,
            gfid: held,
            ..Default::default()
        }),
        Some(_) => Does::Rename(RenameStep {
            from_parent: Some(Gfid::SPLIT),
            to_parent: parent,
            to_name: name,
            replaced: held,
            ..Default::default()
        }),
    })
}
