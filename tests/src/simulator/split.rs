//! Split-brain merges with two voters. When the hosts reconnect, the fenced replica sends its
//! standalone changes, as recorded by the product, to the surviving replica. Everything synced on
//! either side must end up in a register or in a conflict.

use std::collections::{BTreeMap, BTreeSet};

use brickd::heal::marks::Link;
use brickd::replica::core::{Core, Role};
use mortar_common::{Gfid, Incarnation};
use mortar_proto::data::change::Step as Does;
use mortar_proto::data::{RenameStep, SetAttrStep, UnlinkStep};

use super::Bug;
use super::index::{FILES, keys_of, name_of, object_of};
use super::message::{Cell, Event, HostNo, Key, Step};
use super::world::{KEYS, World};

/// Flag bit that distinguishes a merge session from client sessions.
const MERGER: u64 = 1 << 63;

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
    pub fn replaces(&mut self, change: u64, before: u64) {
        self.replaced.entry(change).or_insert(before);
    }

    /// Records that an acknowledged fsync covers the value `cell` of register `key`.
    pub fn is_synced(&mut self, key: Key, cell: Cell) {
        // A removal may be undone if the other side changed the register. A value that no change
        // wrote is the residue of a power cut.
        if cell.value.is_some() && cell.made_by != 0 {
            self.synced.insert((key, cell.made_by));
        }
    }

    /// Returns the id of a synced change to `key` that is lost: it is neither the current value
    /// `held`, nor in a conflict, nor an ancestor of either.
    fn lost(&self, key: Key, held: Cell) -> Option<u64> {
        let settled = self.settled.range((key, 0)..=(key, u64::MAX));
        let mut found = BTreeSet::new();
        for leaf in settled.map(|(_, made_by)| *made_by).chain([held.made_by]) {
            let mut at = leaf;
            while at != 0 && found.insert(at) {
                at = self.replaced.get(&at).copied().unwrap_or(0);
            }
        }
        let synced = self.synced.range((key, 0)..=(key, u64::MAX));
        synced
            .map(|(_, made_by)| *made_by)
            .find(|made_by| !found.contains(made_by))
    }
}

/// The progress of a merge.
#[derive(Clone, Copy, Debug)]
pub struct Merge {
    /// The survivor's incarnation at the start of the merge.
    base_life: u64,
    next: Key,
    /// Whether a register was busy when visited, so that another pass is needed.
    again: bool,
}

impl World {
    /// Resets the merge state of the fenced replica on `host` and schedules its first merge step.
    pub fn begin_merging(&mut self, host: HostNo) {
        self.copies[host].memory.merge = None;
        let life = self.copies[host].life;
        let at = self.now + self.random.between(50, 1_500);
        self.at(at, Event::Merge { host, life });
    }

    /// Runs one merge step of the fenced replica on `host` and schedules the next.
    pub fn on_merge(&mut self, host: HostNo, life: u64) {
        let core = self.copies[host].core.as_ref();
        if core.is_none_or(|core| *core.role() != Role::Split) {
            return;
        }
        let base = 1 - host;
        let goes_on = self.merge_some(host, base);
        if !goes_on {
            self.copies[host].memory.merge = None;
        }
        let wait = if goes_on { (1, 60) } else { (200, 1_000) };
        let at = self.now + self.random.between(wait.0, wait.1);
        self.at(at, Event::Merge { host, life });
    }

    fn serves(&self, host: HostNo) -> bool {
        let now = self.clock(host);
        let core = self.copies[host].core.as_ref();
        let serves = |core: &Core| *core.role() == Role::Primary && core.may_read(now).is_ok();
        self.runs(host) && core.is_some_and(serves)
    }

    /// Merges the next file or directory entry of the fenced replica `host` into the survivor.
    /// Returns `false` if the pass has ended or was interrupted; the next pass starts from the
    /// beginning.
    fn merge_some(&mut self, host: HostNo, base: HostNo) -> bool {
        if !self.network.connected(host, base) || !self.serves(base) {
            return false;
        }
        let base_life = self.copies[base].life;
        let merge = match self.copies[host].memory.merge {
            Some(merge) if merge.base_life != base_life => return false,
            Some(merge) => merge,
            None => {
                self.meet(host, base);
                self.meet(base, host);
                let (next, again) = (0, false);
                Merge {
                    base_life,
                    next,
                    again,
                }
            }
        };
        if merge.next == KEYS {
            if self.is_bringing(host, base) {
                return true;
            }
            if !merge.again {
                self.end_merge(host, base);
            }
            return false;
        }
        let keys = if merge.next < FILES {
            keys_of(object_of(merge.next))
        } else {
            merge.next..merge.next + 1
        };
        let next = keys.end;
        let Some(done) = self.bring(host, base, keys.collect()) else {
            return false;
        };
        let again = merge.again || !done;
        let merge = Merge {
            next,
            again,
            ..merge
        };
        self.copies[host].memory.merge = Some(merge);
        true
    }

    /// Returns whether the survivor has yet to apply a change that the fenced replica `host` merged
    /// into it.
    fn is_bringing(&self, host: HostNo, base: HostNo) -> bool {
        let session = MERGER | self.copies[host].life;
        let memory = &self.copies[base].memory;
        let mut unanswered = memory.unapplied.iter().filter_map(|it| memory.kept.get(it));
        unanswered.any(|change| change.session == session)
    }

    /// Notifies the heal log of `host` of the current incarnation and page cache id of replica
    /// `other`.
    fn meet(&mut self, host: HostNo, other: HostNo) {
        if self.bug == Bug::ForgetLives {
            return;
        }
        let life = Incarnation(self.copies[other].life);
        let absent = &self.copies[host].memory.absent;
        let theirs = &self.copies[other];
        let page_cache = theirs.memory.absent.writer().id();
        let (me, partner) = (World::brick(host), World::brick(other));
        let made = theirs.memory.absent.made(me, &absent.unanswered(partner));
        let written = absent.partner_lives_as(partner, life, page_cache, &made);
        self.must_write(host, written.is_ok());
    }

    /// Returns whether `host` changed the file or directory entry of register `key` while
    /// standalone from `other`. Returns `true` if that was not tracked.
    fn changed_alone(&mut self, host: HostNo, other: HostNo, key: Key) -> bool {
        let absent = &self.copies[host].memory.absent;
        match absent.changed_alone(World::brick(other)) {
            Ok(Some(alone)) => alone.look(|marks| match key < FILES {
                true => marks.has_changed(object_of(key)),
                false => marks.has_name(Gfid::ROOT, &name_of(key)),
            }),
            Ok(None) => true,
            Err(_) => {
                self.must_write(host, false);
                false
            }
        }
    }

    /// Merges `keys`, the registers of one file or directory entry, from `host` into the survivor,
    /// or keeps them as a conflict. Returns `Some(false)` if they are busy and need another pass,
    /// and `None` if the survivor rejects a change.
    fn bring(&mut self, host: HostNo, base: HostNo, keys: Vec<Key>) -> Option<bool> {
        if !self.changed_alone(host, base, keys[0]) {
            return Some(true);
        }
        let memory = &self.copies[base].memory;
        let busy = |key: &Key| {
            let queued = || memory.jobs.values().any(|job| job.change.key == *key);
            memory.ahead.contains_key(key) || queued()
        };
        if keys.iter().any(busy) {
            return Some(false);
        }
        let cell = |at: HostNo, key: Key| self.copies[at].disk.cells[key as usize];
        for key in &keys {
            let (mine, theirs) = (cell(host, *key), cell(base, *key));
            // A request that was sent to both sides wrote the same value on each.
            let same = mine.value == theirs.value;
            for cell in [mine, theirs] {
                if same || cell.value.is_none() {
                    self.lineage.settled.insert((*key, cell.made_by));
                }
            }
        }
        let cells: Vec<(Key, Cell, Cell)> = keys
            .iter()
            .map(|key| (*key, cell(host, *key), cell(base, *key)))
            .filter(|(_, mine, theirs)| mine.value != theirs.value)
            .collect();
        let Some((key, mine, theirs)) = cells.first().copied() else {
            return Some(true);
        };
        let absent = &self.copies[base].memory.absent;
        let step = takes_away(key, mine, theirs);
        let loses = step.map(|step| absent.would_lose(&[World::brick(host)], &step, Link::Last));
        match loses {
            Some(Err(_)) => self.must_write(base, false),
            // Removed here but changed on the survivor: the entry stays.
            Some(Ok(true)) if key >= FILES && mine.value.is_none() => {}
            Some(Ok(true)) => {
                self.trace(|| format!("host {host} keeps its version of {keys:?} as a conflict"));
                for (key, mine, _) in cells {
                    self.lineage.settled.insert((key, mine.made_by));
                }
            }
            Some(Ok(false)) | None => {
                for (key, mine, theirs) in cells {
                    if !self.bring_one(host, base, key, mine, theirs) {
                        return None;
                    }
                }
            }
        }
        Some(true)
    }

    /// Orders a change on the survivor that replaces its value `theirs` of register `key` with the
    /// value `mine` from `host`. Returns whether the change was ordered.
    fn bring_one(
        &mut self,
        host: HostNo,
        base: HostNo,
        key: Key,
        mine: Cell,
        theirs: Cell,
    ) -> bool {
        let session = MERGER | self.copies[host].life;
        self.copies[base].memory.absent.merges(session);
        let step = Step::Set {
            before: theirs.value,
            value: mine.value,
        };
        let brought = self.lineage.last + 1;
        self.lineage.replaces(brought, mine.made_by);
        self.trace(|| format!("host {host} merges register {key}: {mine:?} replaces {theirs:?}"));
        let ordered = self.order(base, (session, 0), key, step, None).is_ok();
        if !ordered {
            self.lineage.last = brought; // Reserve the id, so that no other change uses it.
        }
        ordered
    }

    /// Finishes a merge: syncs the survivor, then notifies its core that the fenced replica `host`
    /// is merged.
    fn end_merge(&mut self, host: HostNo, base: HostNo) {
        self.sync(base);
        let (brick, core) = (World::brick(host), self.copies[host].core.as_ref());
        let epoch = core.map(Core::epoch_ref).unwrap_or_default();
        let core = self.copies[base].core.as_mut();
        let settled = core.is_some_and(|core| core.merged(brick, epoch));
        self.trace(|| format!("host {host} is merged into host {base}: {settled}"));
        self.summary.merges += usize::from(settled);
    }

    /// Fails the run if a change that was synced on either side is neither in the volume nor in a
    /// conflict.
    pub fn check_nothing_lost(&mut self) {
        let first = self.registry.bricks[0];
        for key in 0..KEYS {
            let held = self.copies[first].disk.cells[key as usize];
            if let Some(lost) = self.lineage.lost(key, held) {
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
fn takes_away(key: Key, mine: Cell, theirs: Cell) -> Option<Does> {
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
