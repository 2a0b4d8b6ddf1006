//! Simulated healing: the product's heal log, driven as the product drives it, and a minimal healer
//! that copies the dirty items.

use std::ops::Range;

use brickd_repair::heal::dirty::DirtyState;
use brickd_repair::heal::footprint::{Footprint, StaleMetadata};
use brickd_repair::heal::journal::EvictionInfo;
use brickd_repair::heal::links::EntryBinding;
use brickd_repair::heal::record::DirtyBatch;
use brickd_repair::heal::{DirtyRecords, HealLog};
use brickd_replica::core::{ChangeAck, Core, Role, WaitFor};
use brickd_replica::heal_tracker::Ordered;
use mortar_common::{BrickId, Gfid, Incarnation};

use super::Bug;
use super::message::{Cell, Change, Event, HostNo, Key, Step, StreamMessage};
use super::registers::{
    bytes_of, dirty_registers, key_of_name, keys_of, name_of, object_of, product_change,
};
use super::world::{KEYS, World};

/// Maximum number of heal changes sent in one step.
const HEAL_BATCH: usize = 3;
/// Number of dirty objects scanned for the next item to heal.
const SCAN_LIMIT: usize = 16;

/// A heal in progress.
#[derive(Debug, Default)]
pub struct Heal {
    /// Change number of the outstanding sync request, if any.
    sync: Option<u64>,
}

/// A dirty item that can be healed now.
#[derive(Debug)]
enum HealItem {
    Everything(u64),
    Listing(Gfid),
    Object(Gfid),
    Name(Vec<u8>),
    Block(Key),
}

impl World {
    /// Records `change` in the heal log of `host` for offline replicas. Called before the change is
    /// applied.
    pub fn record_dirty(&mut self, host: HostNo, change: &Change) {
        let core = self.replicas[host].core.as_ref();
        if self.bug == Bug::DirtyOnPrimaryOnly
            && core.is_some_and(|core| *core.role() != Role::Primary)
        {
            return;
        }
        let noted = self.replicas[host]
            .memory
            .absent
            .record_change(&product_change(change));
        self.check_heal_log_written(host, noted.is_ok());
    }

    pub fn check_heal_log_written(&mut self, host: HostNo, written: bool) {
        if !written {
            self.fail(format!("host {host} failed to write its heal log"));
        }
    }

    /// Starts the heal log on `host` for the evicted replica `brick`, marking as dirty every
    /// in-flight change that it may lack.
    pub fn start_heal_log(&mut self, host: HostNo, brick: BrickId, went_out: EvictionInfo) {
        self.trace(|| {
            format!(
                "host {host} starts a heal log for {brick}, evicted from epoch {}",
                went_out.epoch.number
            )
        });
        let memory = &self.replicas[host].memory;
        let kept = memory.tail.values();
        let sent = memory.unacked.get(&World::host_of(brick));
        let sent = sent.into_iter().flat_map(|sent| sent.values());
        let changes: Vec<_> = kept.chain(sent).map(product_change).collect();
        let core = self.replicas[host].core.as_ref();
        let is_primary = core.is_some_and(|core| *core.role() == Role::Primary);
        let ordered = match is_primary {
            true => Ordered::Here,
            false => Ordered::There,
        };
        let mut written = Ok(());
        if self.registry.voters == 2 {
            written = memory
                .absent
                .start_standalone_log(brick, went_out, ordered, changes.iter());
        }
        let marked = memory
            .absent
            .on_partner_evicted(brick, went_out.epoch, changes.iter());
        self.check_heal_log_written(host, written.and(marked).is_ok());
    }

    /// Ensures that `host` has a heal log for every replica that is not in sync. Called before
    /// `host` starts serving.
    pub fn ensure_heal_logs(&mut self, host: HostNo) {
        let core = self.replicas[host].core.as_ref();
        let listed = core.map_or(Vec::new(), Core::in_sync);
        for brick in self.bricks() {
            if listed.iter().all(|replica| replica.0 != brick) {
                let last = self.last_in_sync(host, brick);
                let absent = &self.replicas[host].memory.absent;
                let mut written = absent.ensure_heal_log(brick, last).map(drop);
                if self.registry.voters == 2 && self.bug != Bug::ForgetStandalone {
                    written = written.and_then(|()| absent.resume_standalone_log(brick));
                }
                self.check_heal_log_written(host, written.is_ok());
            }
        }
    }

    /// Notifies the heal log of `host` that the replica `from` has reconnected for a heal and is
    /// durable up to change `synced`.
    pub fn on_replica_returned(&mut self, host: HostNo, from: HostNo, synced: u64) {
        let absent = &self.replicas[host].memory.absent;
        let written = absent.check_rollback(World::brick(from), synced);
        self.check_heal_log_written(host, written.is_ok());
    }

    /// Marks as dirty the changes that the healing replica `to` had not acknowledged when its
    /// stream broke. Does nothing if `to` is in sync.
    pub fn mark_unacked_dirty(&mut self, host: HostNo, to: HostNo) {
        let brick = World::brick(to);
        let core = self.replicas[host].core.as_ref();
        if core.is_some_and(|core| core.in_sync().iter().any(|replica| replica.0 == brick)) {
            return;
        }
        let memory = &mut self.replicas[host].memory;
        for change in memory.unacked.remove(&to).unwrap_or_default().values() {
            memory.absent.log_unapplied(brick, &product_change(change));
        }
    }

    pub fn start_heal(&mut self, host: HostNo, target: HostNo) {
        if self.replicas[host].memory.heals.contains_key(&target) {
            return;
        }
        let brick = World::brick(target);
        let last_in_sync = self.last_in_sync(host, brick);
        let number = self.replicas[host]
            .core
            .as_ref()
            .map_or(0, Core::last_number);
        let its_own = &self.replicas[target].memory.absent;
        let standalone_changes = its_own.standalone_log(World::brick(host));
        let standalone_changes = standalone_changes
            .unwrap_or_default()
            .map(|standalone_changes| standalone_changes.with_records(DirtyRecords::clone));
        let memory = &mut self.replicas[host].memory;
        let Ok(dirty) = memory.absent.ensure_heal_log(brick, last_in_sync) else {
            return self.check_heal_log_written(host, false);
        };
        if standalone_changes
            .is_some_and(|standalone_changes| dirty.merge_all(&standalone_changes).is_err())
        {
            return self.check_heal_log_written(host, false);
        }
        let in_flight: Vec<_> = memory.tail.values().map(product_change).collect();
        let begun = memory
            .absent
            .on_heal_started(brick, number, in_flight.iter());
        if begun.is_err() {
            return self.check_heal_log_written(host, false);
        }
        memory.synced.remove(&target);
        memory.heals.insert(target, Heal::default());
        let is_full_heal = dirty.with_records(|dirty| dirty.comparison_generation().is_some());
        self.summary.heals += 1;
        self.summary.full_heals += usize::from(is_full_heal);
        self.trace(|| {
            let what = dirty.with_records(dirty_registers);
            format!("host {host} heals host {target}, dirty: {what:?}, full heal: {is_full_heal}")
        });
        if self.bug == Bug::JoinUnhealed {
            self.with_core(host, |core, now| core.on_heal_complete(brick, now));
        }
        let incarnation = self.replicas[host].incarnation;
        self.schedule(self.now + 1, Event::Heal { host, incarnation });
    }

    pub fn stop_heal(&mut self, host: HostNo, target: HostNo) {
        let brick = World::brick(target);
        let core = self.replicas[host].core.as_ref();
        let joined =
            core.is_some_and(|core| core.in_sync().iter().any(|replica| replica.0 == brick));
        let memory = &mut self.replicas[host].memory;
        memory.heals.remove(&target);
        if joined {
            memory.absent.on_partner_in_sync(brick);
            self.sync_and_confirm(host);
            self.summary.joins += 1;
        } else {
            memory.absent.on_heal_aborted(brick);
        }
    }

    pub fn on_heal(&mut self, host: HostNo, incarnation: u64) {
        let targets: Vec<HostNo> = self.replicas[host].memory.heals.keys().copied().collect();
        for target in &targets {
            self.heal_step(host, *target);
        }
        if !targets.is_empty() {
            let at = self.now + self.random.between(5, 60);
            self.schedule(at, Event::Heal { host, incarnation });
        }
    }

    fn heal_step(&mut self, host: HostNo, target: HostNo) {
        let brick = World::brick(target);
        let Some(dirty) = self.replicas[host].memory.absent.heal_log(brick) else {
            return;
        };
        for _ in 0..HEAL_BATCH {
            match self.next_heal_item(host, &dirty) {
                Some(item) => self.heal_item(host, target, &dirty, item),
                None => return self.confirm_heal(host, target, &dirty),
            }
        }
    }

    /// Returns the next dirty item in `dirty` that no ordered but unapplied change touches, or
    /// `None` if there is none.
    fn next_heal_item(&self, host: HostNo, dirty: &HealLog) -> Option<HealItem> {
        let memory = &self.replicas[host].memory;
        let busy = |key: Key| {
            let queued = || memory.jobs.values().any(|job| job.change.key == key);
            memory.ahead.contains_key(&key) || queued()
        };
        dirty.with_records(|dirty| {
            if let Some(generation) = dirty.comparison_generation() {
                return Some(HealItem::Everything(generation));
            }
            dirty
                .oldest_pending(SCAN_LIMIT)
                .into_iter()
                .find_map(|gfid| {
                    let wanted = dirty.pending_parts(gfid);
                    if wanted.attributes {
                        return (!keys_of(gfid).any(busy)).then_some(HealItem::Object(gfid));
                    }
                    if wanted.listing {
                        return Some(HealItem::Listing(gfid));
                    }
                    let names = dirty.pending_entries(gfid, b"", KEYS as usize);
                    let free = |name: &Vec<u8>| key_of_name(name).is_none_or(|key| !busy(key));
                    let name = names.into_iter().map(|(name, _)| name).find(free);
                    let blocks = || {
                        let pending = |key: &Key| {
                            let bytes = bytes_of(*key);
                            let first = dirty.pending_range(gfid, bytes.start);
                            first.is_some_and(|range| range.start < bytes.end) && !busy(*key)
                        };
                        keys_of(gfid).filter(|_| wanted.bytes).find(pending)
                    };
                    name.map(HealItem::Name)
                        .or_else(|| blocks().map(HealItem::Block))
                })
        })
    }

    fn heal_item(&mut self, host: HostNo, target: HostNo, dirty: &HealLog, item: HealItem) {
        match item {
            HealItem::Everything(generation) => {
                let marked = dirty.edit(mark_all);
                let written = marked.and_then(|()| dirty.finish_comparison(generation));
                self.check_heal_log_written(host, written.is_ok());
            }
            HealItem::Listing(gfid) => {
                dirty.edit_in_memory(|dirty| dirty.begin_dir_scan(gfid));
                let written = dirty.edit(mark_names);
                self.check_heal_log_written(host, written.is_ok());
                dirty.edit_in_memory(|dirty| dirty.finish_dir_scan(gfid));
            }
            HealItem::Object(gfid) => {
                if let Some(number) = self.send_heal(host, target, keys_of(gfid).start, None) {
                    let state = DirtyState::Sent(number);
                    dirty.edit_in_memory(|dirty| dirty.set_attributes_sent(gfid, state));
                    self.maybe_clear_early(dirty, number);
                }
            }
            HealItem::Name(name) => {
                let key = key_of_name(&name);
                let cell = key.map(|key| self.replicas[host].disk.cells[key as usize]);
                let number = self.send_heal(host, target, key.unwrap_or(KEYS - 1), cell);
                if let Some(number) = number {
                    dirty.edit_in_memory(|dirty| dirty.set_entry_sent(Gfid::ROOT, &name, number));
                    self.maybe_clear_early(dirty, number);
                }
            }
            HealItem::Block(key) => {
                let cell = self.replicas[host].disk.cells[key as usize];
                if let Some(number) = self.send_heal(host, target, key, Some(cell)) {
                    let (gfid, bytes): (Gfid, Range<u64>) = (object_of(key), bytes_of(key));
                    dirty.edit_in_memory(|dirty| dirty.set_range_sent(gfid, bytes, number));
                    self.maybe_clear_early(dirty, number);
                }
            }
        }
    }

    fn maybe_clear_early(&mut self, dirty: &HealLog, number: u64) {
        if self.bug == Bug::ClearEarly && dirty.drop_synced(number).is_err() {
            self.fail("failed to clear a dirty record".to_owned());
        }
    }

    fn send_heal(
        &mut self,
        host: HostNo,
        target: HostNo,
        key: Key,
        cell: Option<Cell>,
    ) -> Option<u64> {
        self.send_step(host, target, key, Step::Heal(cell))
    }

    fn send_step(&mut self, host: HostNo, target: HostNo, key: Key, step: Step) -> Option<u64> {
        let now = self.clock(host);
        let core = self.replicas[host].core.as_mut()?;
        let ordered = core.order(WaitFor::Heal(World::brick(target)), now).ok()?;
        let change = Change {
            number: ordered.number,
            id: 0,
            epoch: ordered.epoch,
            time: self.next_time(host, ordered.epoch, ordered.number),
            key,
            step,
            session: 0,
            seq: 0,
        };
        self.trace(|| {
            format!(
                "host {host} sends {} to host {target}: {step:?} of {key}",
                ordered.number
            )
        });
        self.send_change(host, target, change, ordered.complete);
        self.execute_commands(host, ordered.commands);
        Some(ordered.number)
    }

    /// Advances a heal that has nothing left to send: requests a sync from `target`, clears the
    /// dirty records once it is confirmed, and notifies the core when the heal log is empty.
    fn confirm_heal(&mut self, host: HostNo, target: HostNo, dirty: &HealLog) {
        let brick = World::brick(target);
        let memory = &mut self.replicas[host].memory;
        let confirmed = memory.synced.get(&target).copied().unwrap_or(0);
        let Some(heal) = memory.heals.get_mut(&target) else {
            return;
        };
        match heal.sync {
            _ if dirty.is_empty() => {
                heal.sync = None;
                self.with_core(host, |core, now| core.on_heal_complete(brick, now));
            }
            Some(number) if confirmed >= number => {
                heal.sync = None;
                let written = dirty.drop_synced(number).is_ok();
                self.trace(|| {
                    format!("host {host} learns that {number} is durable on host {target}")
                });
                self.check_heal_log_written(host, written);
                self.check_heal_log(host);
            }
            Some(_) => {}
            None => {
                let number = self.send_step(host, target, 0, Step::Sync);
                if let Some(heal) = self.replicas[host].memory.heals.get_mut(&target) {
                    heal.sync = number;
                }
            }
        }
    }

    pub fn send_session_state(&mut self, host: HostNo, target: HostNo) {
        let brick = World::brick(target);
        let lacks_nothing = self.replicas[host].memory.absent.is_heal_log_empty(brick);
        if !lacks_nothing && self.bug != Bug::JoinUnhealed {
            return self.with_core(host, |core, now| core.heal_failed(brick, now));
        }
        let (table, mut states) = self.replicas[host].memory.sessions.export();
        if matches!(self.bug, Bug::ForgetSlots | Bug::ForgetReplyCache) {
            states.iter_mut().for_each(|state| state.slots.clear());
        }
        if let Some(conn) = self.replicas[host].memory.streams.get(&target).copied() {
            self.send(conn, host, StreamMessage::SessionSnapshot(table, states));
        }
    }

    // ------------------------------------------------------------ syncs

    /// Makes all applied changes and the heal log of `host` durable.
    pub fn sync(&mut self, host: HostNo) {
        let replica = &mut self.replicas[host];
        replica.durable = replica.disk.clone();
        replica.records.sync_records();
    }

    /// Executes and acknowledges each requested sync on `host` whose preceding changes are all
    /// applied.
    pub fn run_requested_syncs(&mut self, host: HostNo) {
        while let Some((number, conn)) = self.replicas[host].memory.syncs.first().copied() {
            let memory = &mut self.replicas[host].memory;
            if memory
                .unapplied
                .first()
                .is_some_and(|first| *first < number)
            {
                return;
            }
            memory.syncs.remove(0);
            memory.unapplied.remove(&number);
            self.sync(host);
            let ack = StreamMessage::Ack {
                number,
                answer: ChangeAck::Applied,
                synced: number,
            };
            self.send(conn, host, ack);
        }
    }

    pub fn on_sync(&mut self, host: HostNo, incarnation: u64) {
        let at = self.now + self.random.between(self.sync_ms.0, self.sync_ms.1);
        self.schedule(at, Event::Sync { host, incarnation });
        self.sync_and_confirm(host);
    }

    /// Syncs the disk of `host` and records the durable change number. A backup also reports the
    /// number to the primary.
    fn sync_and_confirm(&mut self, host: HostNo) {
        let replica = &mut self.replicas[host];
        let Some(core) = &replica.core else { return };
        if replica.memory.disk_failed {
            return;
        }
        let is_primary = *core.role() == Role::Primary;
        let up_to = if is_primary {
            core.complete()
        } else {
            let first = replica.memory.unapplied.first();
            first.map_or(replica.memory.received_to, |first| first - 1)
        };
        replica.stored.synced = replica.stored.synced.max(up_to);
        replica.stored.last_number = replica.stored.last_number.max(core.last_number());
        replica
            .memory
            .absent
            .confirm_sync(World::brick(host), up_to);
        let incoming = replica.memory.incoming;
        self.sync(host);
        if let Some(conn) = incoming.filter(|_| !is_primary) {
            self.send(conn, host, StreamMessage::Confirm(up_to));
        }
    }

    /// Handles a report to the primary `host` that the replica `from` is durable up to change
    /// `number`.
    pub fn on_confirm(&mut self, host: HostNo, from: HostNo, number: u64) {
        let brick = World::brick(from);
        let memory = &mut self.replicas[host].memory;
        if number > 0 {
            memory.absent.confirm_sync(brick, number);
            let newest = memory.synced.entry(from).or_default();
            *newest = number.max(*newest);
        }
        memory.absent.confirm_recorded_sync(brick, number);
    }

    /// Clears the lost-changes flag of the replica on `host` once it is an in-sync backup.
    pub fn clear_lost_if_in_sync(&mut self, host: HostNo) {
        let Some(core) = &self.replicas[host].core else {
            return;
        };
        let backup = *core.role() == Role::Backup;
        self.replicas[host].lost &= !backup;
    }

    // ------------------------------------------------------------ checks

    /// Checks that the heal log of the in-sync replica `host` covers everything that each other
    /// replica would lack after a power cut now. Also checks its reply cache. Skipped after a
    /// split-brain.
    pub fn check_heal_log(&mut self, host: HostNo) {
        if self.has_diverged() || self.summary.operator {
            return;
        }
        let replica = &self.replicas[host];
        let Some(core) = &replica.core else { return };
        let me = (World::brick(host), Incarnation(replica.incarnation));
        let newest = &self.registry.epoch;
        let listed = newest
            .in_sync
            .iter()
            .any(|replica| (replica.brick, replica.incarnation) == (me.0.0, me.1.0));
        let acts = matches!(core.role(), Role::Primary | Role::Backup);
        if !listed || !acts {
            return;
        }
        // With two voters, the registry may not know yet that the other replica continued
        // standalone.
        if self
            .standalone_epochs
            .iter()
            .all(|lone| lone.1.number <= newest.number)
        {
            self.check_reply_cache(host);
        }
        let replica = &self.replicas[host];
        let Some(core) = &replica.core else { return };
        for other in (0..self.replicas.len()).filter(|other| *other != host) {
            let Some(dirty) = replica.memory.absent.possibly_missing(World::brick(other)) else {
                continue;
            };
            let marked = dirty_registers(&dirty);
            for key in 0..KEYS {
                let (here, there) = (
                    replica.disk.cells[key as usize],
                    self.replicas[other].durable.cells[key as usize],
                );
                if here.version > there.version && !marked[key as usize] {
                    let epoch = core.epoch().number;
                    return self.fail(format!(
                        "in epoch {epoch} the heal log of host {host} misses that host {other} \
                         may lack register {key}: {here:?} here, {there:?} durable there"
                    ));
                }
            }
        }
    }
}

fn mark_all(dirty: &mut DirtyRecords, record: &mut DirtyBatch) {
    for key in (0..KEYS).filter(|key| object_of(*key) != Gfid::ROOT) {
        dirty.mark(
            Footprint::Object(object_of(key), StaleMetadata::Attributes),
            record,
        );
        dirty.mark(Footprint::Bytes(object_of(key), bytes_of(key)), record);
    }
    mark_names(dirty, record);
}

fn mark_names(dirty: &mut DirtyRecords, record: &mut DirtyBatch) {
    for key in (0..KEYS).filter(|key| object_of(*key) == Gfid::ROOT) {
        let name = name_of(key);
        dirty.mark(
            Footprint::Name(Gfid::ROOT, &name, EntryBinding::Unknown),
            record,
        );
    }
}
