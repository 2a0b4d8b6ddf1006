//! Simulated healing: the product's heal log, driven as the product drives it, and a minimal healer
//! that copies the dirty items.

use std::ops::Range;

use brickd::heal::journal::WentOut;
use brickd::heal::links::Held;
use brickd::heal::marks::MarkState;
use brickd::heal::record::MarkRecord;
use brickd::heal::touch::{Lacks, Touch};
use brickd::heal::{Marks, PartnerMarks};
use brickd::replica::absent::Ordered;
use brickd::replica::core::{Answer, Core, Role, WaitFor};
use mortar_common::{BrickId, Gfid, Incarnation};

use super::Bug;
use super::index::{bytes_of, key_of_name, keys_of, marked, name_of, object_of, product_change};
use super::message::{Cell, Change, Event, HostNo, Key, Message, Step};
use super::world::{KEYS, World};

/// Maximum number of heal changes sent in one step.
const AT_ONCE: usize = 3;
/// Number of dirty objects scanned for the next item to heal.
const LOOKED_AT: usize = 16;

/// A heal in progress.
#[derive(Debug, Default)]
pub struct Heal {
    /// Change number of the outstanding sync request, if any.
    sync: Option<u64>,
}

/// A dirty item that can be healed now.
#[derive(Debug)]
enum Carry {
    Everything(u64),
    Listing(Gfid),
    Object(Gfid),
    Name(Vec<u8>),
    Block(Key),
}

impl World {
    /// Records `change` in the heal log of `host` for offline replicas. Called before the change is
    /// applied.
    pub fn note_for_absent(&mut self, host: HostNo, change: &Change) {
        let core = self.copies[host].core.as_ref();
        if self.bug == Bug::MarkOnOne && core.is_some_and(|core| *core.role() != Role::Primary) {
            return;
        }
        let noted = self.copies[host]
            .memory
            .absent
            .note(&product_change(change));
        self.must_write(host, noted.is_ok());
    }

    pub fn must_write(&mut self, host: HostNo, written: bool) {
        if !written {
            self.fail(format!("host {host} failed to write its heal log"));
        }
    }

    /// Starts the heal log on `host` for the evicted replica `brick`, marking as dirty every
    /// in-flight change that it may lack.
    pub fn mark(&mut self, host: HostNo, brick: BrickId, went_out: WentOut) {
        self.trace(|| {
            format!(
                "host {host} starts a heal log for {brick}, evicted from epoch {}",
                went_out.epoch.number
            )
        });
        let memory = &self.copies[host].memory;
        let kept = memory.kept.values();
        let sent = memory.unanswered.get(&World::host_of(brick));
        let sent = sent.into_iter().flat_map(|sent| sent.values());
        let changes: Vec<_> = kept.chain(sent).map(product_change).collect();
        let core = self.copies[host].core.as_ref();
        let is_primary = core.is_some_and(|core| *core.role() == Role::Primary);
        let ordered = match is_primary {
            true => Ordered::Here,
            false => Ordered::There,
        };
        let mut written = Ok(());
        if self.registry.voters == 2 {
            written = memory
                .absent
                .goes_on_alone(brick, went_out, ordered, changes.iter());
        }
        let marked = memory
            .absent
            .went_out(brick, went_out.epoch, changes.iter());
        self.must_write(host, written.and(marked).is_ok());
    }

    /// Ensures that `host` has a heal log for every replica that is not in sync. Called before
    /// `host` starts serving.
    pub fn ensure_marks(&mut self, host: HostNo) {
        let core = self.copies[host].core.as_ref();
        let listed = core.map_or(Vec::new(), Core::in_sync);
        for brick in self.bricks() {
            if listed.iter().all(|copy| copy.0 != brick) {
                let last = self.last_in_sync(host, brick);
                let absent = &self.copies[host].memory.absent;
                let mut written = absent.ensure(brick, last).map(drop);
                if self.registry.voters == 2 && self.bug != Bug::ForgetAlone {
                    written = written.and_then(|()| absent.stays_alone(brick));
                }
                self.must_write(host, written.is_ok());
            }
        }
    }

    /// Notifies the heal log of `host` that the replica `from` has reconnected for a heal and is
    /// durable up to change `synced`.
    pub fn returned(&mut self, host: HostNo, from: HostNo, synced: u64) {
        let absent = &self.copies[host].memory.absent;
        let written = absent.returned(World::brick(from), synced);
        self.must_write(host, written.is_ok());
    }

    /// Marks as dirty the changes that the healing replica `to` had not acknowledged when its
    /// stream broke. Does nothing if `to` is in sync.
    pub fn mark_unanswered_of_syncing(&mut self, host: HostNo, to: HostNo) {
        let brick = World::brick(to);
        let core = self.copies[host].core.as_ref();
        if core.is_some_and(|core| core.in_sync().iter().any(|copy| copy.0 == brick)) {
            return;
        }
        let memory = &mut self.copies[host].memory;
        for change in memory.unanswered.remove(&to).unwrap_or_default().values() {
            memory.absent.mark_again(brick, &product_change(change));
        }
    }

    pub fn start_heal(&mut self, host: HostNo, target: HostNo) {
        if self.copies[host].memory.heals.contains_key(&target) {
            return;
        }
        let brick = World::brick(target);
        let last_in_sync = self.last_in_sync(host, brick);
        let number = self.copies[host].core.as_ref().map_or(0, Core::last_number);
        let its_own = &self.copies[target].memory.absent;
        let told = its_own.changed_alone(World::brick(host));
        let told = told.unwrap_or_default().map(|told| told.look(Marks::clone));
        let memory = &mut self.copies[host].memory;
        let Ok(marks) = memory.absent.ensure(brick, last_in_sync) else {
            return self.must_write(host, false);
        };
        if told.is_some_and(|told| marks.take_in_all(&told).is_err()) {
            return self.must_write(host, false);
        }
        let in_flight: Vec<_> = memory.kept.values().map(product_change).collect();
        let begun = memory.absent.heal_begins(brick, number, in_flight.iter());
        if begun.is_err() {
            return self.must_write(host, false);
        }
        memory.synced.remove(&target);
        memory.heals.insert(target, Heal::default());
        let whole = marks.look(|marks| marks.everything().is_some());
        self.summary.heals += 1;
        self.summary.whole += usize::from(whole);
        self.trace(|| {
            let what = marks.look(marked);
            format!("host {host} heals host {target}, dirty: {what:?}, full heal: {whole}")
        });
        if self.bug == Bug::JoinUnhealed {
            self.with_core(host, |core, now| core.heal_quiet(brick, now));
        }
        let life = self.copies[host].life;
        self.at(self.now + 1, Event::Heal { host, life });
    }

    pub fn stop_heal(&mut self, host: HostNo, target: HostNo) {
        let brick = World::brick(target);
        let core = self.copies[host].core.as_ref();
        let joined = core.is_some_and(|core| core.in_sync().iter().any(|copy| copy.0 == brick));
        let memory = &mut self.copies[host].memory;
        memory.heals.remove(&target);
        if joined {
            memory.absent.is_back(brick);
            self.sync_and_confirm(host);
            self.summary.joins += 1;
        } else {
            memory.absent.heal_ends(brick);
        }
    }

    pub fn on_heal(&mut self, host: HostNo, life: u64) {
        let targets: Vec<HostNo> = self.copies[host].memory.heals.keys().copied().collect();
        for target in &targets {
            self.heal_step(host, *target);
        }
        if !targets.is_empty() {
            let at = self.now + self.random.between(5, 60);
            self.at(at, Event::Heal { host, life });
        }
    }

    fn heal_step(&mut self, host: HostNo, target: HostNo) {
        let brick = World::brick(target);
        let Some(marks) = self.copies[host].memory.absent.marks(brick) else {
            return;
        };
        for _ in 0..AT_ONCE {
            match self.next_to_carry(host, &marks) {
                Some(carry) => self.carry(host, target, &marks, carry),
                None => return self.confirm_heal(host, target, &marks),
            }
        }
    }

    /// Returns the next dirty item in `marks` that no ordered but unapplied change touches, or
    /// `None` if there is none.
    fn next_to_carry(&self, host: HostNo, marks: &PartnerMarks) -> Option<Carry> {
        let memory = &self.copies[host].memory;
        let busy = |key: Key| {
            let queued = || memory.jobs.values().any(|job| job.change.key == key);
            memory.ahead.contains_key(&key) || queued()
        };
        marks.look(|marks| {
            if let Some(generation) = marks.everything() {
                return Some(Carry::Everything(generation));
            }
            marks.oldest(LOOKED_AT).into_iter().find_map(|gfid| {
                let wanted = marks.wanted(gfid);
                if wanted.attributes {
                    return (!keys_of(gfid).any(busy)).then_some(Carry::Object(gfid));
                }
                if wanted.listing {
                    return Some(Carry::Listing(gfid));
                }
                let names = marks.pending_names(gfid, b"", KEYS as usize);
                let free = |name: &Vec<u8>| key_of_name(name).is_none_or(|key| !busy(key));
                let name = names.into_iter().map(|(name, _)| name).find(free);
                let blocks = || {
                    let pending = |key: &Key| {
                        let bytes = bytes_of(*key);
                        let first = marks.pending_range(gfid, bytes.start);
                        first.is_some_and(|range| range.start < bytes.end) && !busy(*key)
                    };
                    keys_of(gfid).filter(|_| wanted.bytes).find(pending)
                };
                name.map(Carry::Name).or_else(|| blocks().map(Carry::Block))
            })
        })
    }

    fn carry(&mut self, host: HostNo, target: HostNo, marks: &PartnerMarks, carry: Carry) {
        match carry {
            Carry::Everything(generation) => {
                let marked = marks.edit(mark_all);
                let written = marked.and_then(|()| marks.compared_everything(generation));
                self.must_write(host, written.is_ok());
            }
            Carry::Listing(gfid) => {
                marks.carried(|marks| marks.listing_begun(gfid));
                let written = marks.edit(mark_names);
                self.must_write(host, written.is_ok());
                marks.carried(|marks| marks.listing_done(gfid));
            }
            Carry::Object(gfid) => {
                if let Some(number) = self.send_heal(host, target, keys_of(gfid).start, None) {
                    let state = MarkState::Carried(number);
                    marks.carried(|marks| marks.carried_object(gfid, state));
                    self.believe_too_early(marks, number);
                }
            }
            Carry::Name(name) => {
                let key = key_of_name(&name);
                let cell = key.map(|key| self.copies[host].disk.cells[key as usize]);
                let number = self.send_heal(host, target, key.unwrap_or(KEYS - 1), cell);
                if let Some(number) = number {
                    marks.carried(|marks| marks.carried_name(Gfid::ROOT, &name, number));
                    self.believe_too_early(marks, number);
                }
            }
            Carry::Block(key) => {
                let cell = self.copies[host].disk.cells[key as usize];
                if let Some(number) = self.send_heal(host, target, key, Some(cell)) {
                    let (gfid, bytes): (Gfid, Range<u64>) = (object_of(key), bytes_of(key));
                    marks.carried(|marks| marks.carried_bytes(gfid, bytes, number));
                    self.believe_too_early(marks, number);
                }
            }
        }
    }

    fn believe_too_early(&mut self, marks: &PartnerMarks, number: u64) {
        if self.bug == Bug::ClearEarly && marks.synced(number).is_err() {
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
        let core = self.copies[host].core.as_mut()?;
        let ordered = core.order(WaitFor::Heal(World::brick(target)), now).ok()?;
        let change = Change {
            number: ordered.number,
            id: 0,
            epoch: ordered.epoch,
            time: self.next_time(host),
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
        self.carry_out(host, ordered.commands);
        Some(ordered.number)
    }

    /// Advances a heal that has nothing left to send: requests a sync from `target`, clears the
    /// dirty records once it is confirmed, and notifies the core when the heal log is empty.
    fn confirm_heal(&mut self, host: HostNo, target: HostNo, marks: &PartnerMarks) {
        let brick = World::brick(target);
        let memory = &mut self.copies[host].memory;
        let confirmed = memory.synced.get(&target).copied().unwrap_or(0);
        let Some(heal) = memory.heals.get_mut(&target) else {
            return;
        };
        match heal.sync {
            _ if marks.is_empty() => {
                heal.sync = None;
                self.with_core(host, |core, now| core.heal_quiet(brick, now));
            }
            Some(number) if confirmed >= number => {
                heal.sync = None;
                let written = marks.synced(number).is_ok();
                self.trace(|| format!("host {host} learns that {number} is durable on host {target}"));
                self.must_write(host, written);
                self.check_index(host);
            }
            Some(_) => {}
            None => {
                let number = self.send_step(host, target, 0, Step::Sync);
                if let Some(heal) = self.copies[host].memory.heals.get_mut(&target) {
                    heal.sync = number;
                }
            }
        }
    }

    pub fn send_table(&mut self, host: HostNo, target: HostNo) {
        let brick = World::brick(target);
        let lacks_nothing = self.copies[host].memory.absent.lacks_nothing(brick);
        if !lacks_nothing && self.bug != Bug::JoinUnhealed {
            return self.with_core(host, |core, now| core.heal_failed(brick, now));
        }
        let (table, mut states) = self.copies[host].memory.sessions.export();
        if matches!(self.bug, Bug::ForgetSlots | Bug::ForgetTable) {
            states.iter_mut().for_each(|state| state.slots.clear());
        }
        if let Some(conn) = self.copies[host].memory.streams.get(&target).copied() {
            self.send(conn, host, Message::Table(table, states));
        }
    }

    // ------------------------------------------------------------ syncs

    /// Makes all applied changes and the heal log of `host` durable.
    pub fn sync(&mut self, host: HostNo) {
        let copy = &mut self.copies[host];
        copy.durable = copy.disk.clone();
        copy.records.sync();
    }

    /// Executes and acknowledges each requested sync on `host` whose preceding changes are all
    /// applied.
    pub fn sync_as_asked(&mut self, host: HostNo) {
        while let Some((number, conn)) = self.copies[host].memory.syncs.first().copied() {
            let memory = &mut self.copies[host].memory;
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
            let ack = Message::Ack {
                number,
                answer: Answer::Applied,
                synced: number,
            };
            self.send(conn, host, ack);
        }
    }

    pub fn on_sync(&mut self, host: HostNo, life: u64) {
        let at = self.now + self.random.between(self.sync_ms.0, self.sync_ms.1);
        self.at(at, Event::Sync { host, life });
        self.sync_and_confirm(host);
    }

    /// Syncs the disk of `host` and records the durable change number. A backup also reports the
    /// number to the primary.
    fn sync_and_confirm(&mut self, host: HostNo) {
        let copy = &mut self.copies[host];
        let Some(core) = &copy.core else { return };
        if copy.memory.disk_failed {
            return;
        }
        let is_primary = *core.role() == Role::Primary;
        let up_to = if is_primary {
            core.complete()
        } else {
            let first = copy.memory.unapplied.first();
            first.map_or(copy.memory.received_to, |first| first - 1)
        };
        copy.stored.synced = copy.stored.synced.max(up_to);
        copy.stored.last_number = copy.stored.last_number.max(core.last_number());
        copy.memory.absent.confirmed(World::brick(host), up_to);
        let incoming = copy.memory.incoming;
        self.sync(host);
        if let Some(conn) = incoming.filter(|_| !is_primary) {
            self.send(conn, host, Message::Confirm(up_to));
        }
    }

    /// Handles a report to the primary `host` that the replica `from` is durable up to change
    /// `number`.
    pub fn on_confirm(&mut self, host: HostNo, from: HostNo, number: u64) {
        let brick = World::brick(from);
        let memory = &mut self.copies[host].memory;
        if number > 0 {
            memory.absent.confirmed(brick, number);
            let newest = memory.synced.entry(from).or_default();
            *newest = number.max(*newest);
        }
        memory.absent.recorded(brick, number);
    }

    /// Clears the lost-changes flag of the replica on `host` once it is an in-sync backup.
    pub fn note_in_sync(&mut self, host: HostNo) {
        let Some(core) = &self.copies[host].core else {
            return;
        };
        let backup = *core.role() == Role::Backup;
        self.copies[host].lost &= !backup;
    }

    // ------------------------------------------------------------ checks

    /// Checks that the heal log of the in-sync replica `host` covers everything that each other
    /// replica would lack after a power cut now. Also checks its reply cache. Skipped after a
    /// split-brain.
    pub fn check_index(&mut self, host: HostNo) {
        if self.went_two_ways() || self.summary.operator {
            return;
        }
        let copy = &self.copies[host];
        let Some(core) = &copy.core else { return };
        let me = (World::brick(host), Incarnation(copy.life));
        let newest = &self.registry.epoch;
        let listed = newest
            .in_sync
            .iter()
            .any(|copy| (copy.brick, copy.incarnation) == (me.0.0, me.1.0));
        let acts = matches!(core.role(), Role::Primary | Role::Backup);
        if !listed || !acts {
            return;
        }
        // With two voters, the registry may not know yet that the other replica continued
        // standalone.
        if self.lone.iter().all(|lone| lone.1.number <= newest.number) {
            self.check_results(host);
        }
        let copy = &self.copies[host];
        let Some(core) = &copy.core else { return };
        for other in (0..self.copies.len()).filter(|other| *other != host) {
            let Some(marks) = copy.memory.absent.may_lack(World::brick(other)) else {
                continue;
            };
            let marked = marked(&marks);
            for key in 0..KEYS {
                let (here, there) = (
                    copy.disk.cells[key as usize],
                    self.copies[other].durable.cells[key as usize],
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

fn mark_all(marks: &mut Marks, record: &mut MarkRecord) {
    for key in (0..KEYS).filter(|key| object_of(*key) != Gfid::ROOT) {
        marks.mark(Touch::Object(object_of(key), Lacks::Attributes), record);
        marks.mark(Touch::Bytes(object_of(key), bytes_of(key)), record);
    }
    mark_names(marks, record);
}

fn mark_names(marks: &mut Marks, record: &mut MarkRecord) {
    for key in (0..KEYS).filter(|key| object_of(*key) == Gfid::ROOT) {
        let name = name_of(key);
        marks.mark(Touch::Name(Gfid::ROOT, &name, Held::Unknown), record);
    }
}
