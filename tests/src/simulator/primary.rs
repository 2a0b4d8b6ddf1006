//! The simulated driver's primary and backup paths: client requests, replication and recovery.

use std::collections::BTreeSet;

use brickd_replica::core::{ChangeAck, Command, Core, NotServing, Role, WaitFor};
use mortar_common::BrickId;
use mortar_proto::data::{CopySynced, EpochRef};

use super::Bug;
use super::driver::Job;
use super::message::{
    Change, ClientOp, HostNo, Key, Outcome, PeerMessage, ReplyBody, Request, Step, StreamMessage,
};
use super::registers::{keys_of, object_of, product_change};
use super::world::World;

impl World {
    /// Handles a client request on `host`: checks the lease and the session, then serves a read or
    /// processes a change.
    pub fn on_request(&mut self, host: HostNo, request: Request) {
        let now = self.clock(host);
        let Some(core) = self.replicas[host].core.as_mut() else {
            return;
        };
        core.note_client_request(now);
        let role = core.role().clone();
        let primary = role == Role::Primary;
        let lease = core.may_read(now);
        if !self.skips_lease_check(&role) {
            if let Err(why) = lease {
                let by_primary = primary || role == Role::Recovering;
                let body = self.unavailable_reply(Some(why));
                return self.send_reply(host, &request, body, by_primary);
            }
            if !self.accepts_session(host, &request, now) {
                return self.send_reply(host, &request, ReplyBody::SessionEnded, primary);
            }
        }
        match request.op {
            ClientOp::Read(key) => {
                let value = self.replicas[host].disk.cells[key as usize].value;
                self.reply_under_lease(host, &request, Outcome::Value(value));
            }
            _ if primary => self.handle_modifying_request(host, &request),
            _ => self.send_reply(host, &request, ReplyBody::RetryLater, false),
        }
    }

    /// Returns whether a planted bug makes a replica in `role` serve requests without checking its
    /// lease.
    fn skips_lease_check(&self, role: &Role) -> bool {
        self.bug == Bug::NoLease && *role == Role::Primary
            || self.bug == Bug::ServeSyncing && *role == Role::Syncing
    }

    pub fn unavailable_reply(&self, why: Option<NotServing>) -> ReplyBody {
        match why {
            Some(NotServing::NotPrimary(primary)) => {
                ReplyBody::Redirect(primary.map(World::host_of))
            }
            _ => ReplyBody::RetryLater,
        }
    }

    /// Replies to `request` with an `outcome` that needed no ordered change. The lease must be
    /// valid when the reply is sent; otherwise the client is redirected or told to retry.
    pub fn reply_under_lease(&mut self, host: HostNo, request: &Request, outcome: Outcome) {
        let now = self.clock(host);
        let Some(core) = self.replicas[host].core.as_ref() else {
            return;
        };
        let primary = *core.role() == Role::Primary;
        let unchecked = self.skips_lease_check(core.role());
        let body = match core.may_read(now) {
            Err(why) if !unchecked => self.unavailable_reply(Some(why)),
            _ => {
                let number = core.epoch().number;
                let epoch = core.epoch_ref();
                self.check_single_responder(host, epoch);
                if number < self.last_reply_epoch && !self.has_diverged() {
                    let newest = self.last_reply_epoch;
                    self.fail(format!(
                        "host {host} serves a read in epoch {number} after replies in epoch \
                         {newest}"
                    ));
                }
                self.last_reply_epoch = self.last_reply_epoch.max(number);
                ReplyBody::Outcome(outcome)
            }
        };
        self.send_reply(host, request, body, primary);
    }

    /// Returns whether any in-sync replica has a full disk, as far as `host` knows.
    fn is_full(&self, host: HostNo) -> bool {
        let core = self.replicas[host].core.as_ref();
        let in_sync = core.map_or(Vec::new(), Core::in_sync);
        let memory = &self.replicas[host].memory;
        in_sync.iter().any(|(brick, _)| {
            let other = World::host_of(*brick);
            other == host && self.hosts[host].full > 0 || memory.full.contains(&other)
        })
    }

    /// Records that `host` replies in `epoch`, and fails the run if another replica or incarnation
    /// already has.
    fn check_single_responder(&mut self, host: HostNo, epoch: EpochRef) {
        let me = (host, self.replicas[host].incarnation);
        let first = *self
            .responders
            .entry((epoch.number, epoch.id))
            .or_insert(me);
        if first != me {
            let (number, other) = (epoch.number, first.0);
            self.fail(format!(
                "host {host} and host {other} both reply in epoch {number}"
            ));
        }
    }

    /// Validates a modifying request against the state after all ordered changes, then orders,
    /// rejects or defers it.
    pub fn validate_change(&mut self, host: HostNo, request: &Request) {
        let ask = request.op;
        let key = ask.key();
        let replica = &self.replicas[host];
        let ahead = replica.memory.ahead.get(&key).copied();
        let held = ahead.map_or(replica.disk.cells[key as usize].value, |ahead| ahead.1);
        let (outcome, value) = Outcome::of(ask, held);
        if outcome == Outcome::Done && value.is_some() && !ask.is_fsync() && self.is_full(host) {
            // Rejected before ordering, so in-flight changes do not matter.
            return self.reply_without_change(host, request, Outcome::NoSpace);
        }
        if outcome != Outcome::Done {
            if ahead.is_some() {
                // The rejection would expose a change that is not yet committed.
                return self.send_reply(host, request, ReplyBody::RetryLater, true);
            }
            return self.reply_without_change(host, request, outcome);
        }
        let step = if ask.is_fsync() {
            Step::Fsync
        } else {
            Step::Set {
                before: held,
                value,
            }
        };
        self.order_request(host, request, key, step, value);
    }

    /// Orders `step` for a client request, or replies with a redirect or retry if `host` cannot
    /// order now. `value` is the register's value after the step.
    pub fn order_request(
        &mut self,
        host: HostNo,
        request: &Request,
        key: Key,
        step: Step,
        value: Option<u64>,
    ) {
        let origin = (request.session, request.seq);
        if let Err(why) = self.order(host, origin, key, step, Some((request, value))) {
            let body = self.unavailable_reply(Some(why));
            self.send_reply(host, request, body, true);
        }
    }

    /// Assigns a number and a timestamp to a change on the primary `host`, and sends it to the
    /// other replicas. The last argument is the client request to reply to, if any, with the
    /// register's new value.
    pub fn order(
        &mut self,
        host: HostNo,
        (session, seq): (u64, u64),
        key: Key,
        step: Step,
        client_request: Option<(&Request, Option<u64>)>,
    ) -> Result<(), NotServing> {
        let now = self.clock(host);
        let Some(core) = self.replicas[host].core.as_mut() else {
            return Err(NotServing::Wait);
        };
        let ordered = core.order(WaitFor::Everyone, now)?;
        let (number, epoch) = (ordered.number, ordered.epoch);
        let time = self.next_time(host, epoch, number);
        let change = Change {
            number,
            id: self.lineage.next(),
            epoch,
            time,
            key,
            step,
            session,
            seq,
        };
        let is_seen = !step.is_memory_only();
        if is_seen && (time.secs, time.nanos) <= self.newest_time && !self.has_diverged() {
            self.fail(format!(
                "host {host} gives change {number} a timestamp that is not later than an \
                 acknowledged change's"
            ));
        }
        let memory = &mut self.replicas[host].memory;
        memory.tail.insert(number, change);
        memory.unapplied.insert(number);
        if let Some((request, value)) = client_request {
            memory.waiting.insert(number, *request);
            memory.busy.insert(request.session);
            memory.ahead.insert(key, (number, value));
        } else if let Step::Set { value, .. } = step {
            memory.ahead.insert(key, (number, value));
        }
        self.trace(|| {
            format!("host {host} orders {number}: {step:?} of {key}, {client_request:?}")
        });
        if self.bug == Bug::ApplyEarly {
            self.record_dirty(host, &change);
            self.apply(host, &change);
            self.replicas[host].memory.ahead.remove(&key);
        }
        let mut commands = ordered.commands;
        for brick in &ordered.to {
            commands.extend(self.send_or_skip(host, *brick, change, ordered.complete));
        }
        if self.bug == Bug::AckEarly
            && let Some(core) = self.replicas[host].core.as_mut()
        {
            for brick in &ordered.to {
                commands.extend(core.on_ack(*brick, number, ChangeAck::Applied, now));
            }
        }
        self.trim_tail(host);
        self.execute_commands(host, commands);
        Ok(())
    }

    /// Sends `change` to replica `to`, unless that replica is being healed and cannot apply it yet.
    /// A skipped change counts as acknowledged; returns the core's commands for that.
    fn send_or_skip(
        &mut self,
        host: HostNo,
        to: BrickId,
        change: Change,
        complete: u64,
    ) -> Vec<Command> {
        let now = self.clock(host);
        let replica = &mut self.replicas[host];
        let required = |core: &Core| core.required_replicas().contains(&to);
        let joined = replica.core.as_ref().is_some_and(required);
        // A healing replica receives sessions, the reply cache and locks in one snapshot when it
        // joins.
        let skips = || {
            change.step.is_memory_only()
                || replica
                    .memory
                    .absent
                    .withhold_if_dirty(to, &product_change(&change))
        };
        if !joined && skips() {
            self.trace(|| {
                format!(
                    "host {host} skips {} for the healing replica {to}",
                    change.number
                )
            });
            let core = self.replicas[host].core.as_mut();
            return core.map_or(Vec::new(), |core| {
                core.on_ack(to, change.number, ChangeAck::Applied, now)
            });
        }
        self.send_change(host, World::host_of(to), change, complete);
        Vec::new()
    }

    /// Sends `change` from `host` to replica `to` and tracks it as unacknowledged. Does nothing if
    /// there is no stream to `to`.
    pub fn send_change(&mut self, host: HostNo, to: HostNo, change: Change, complete: u64) {
        let memory = &mut self.replicas[host].memory;
        if let Some(conn) = memory.streams.get(&to).copied() {
            let unacked = memory.unacked.entry(to).or_default();
            unacked.insert(change.number, change);
            let synced = memory.absent.sync_points();
            let message = StreamMessage::Change {
                change,
                complete,
                synced,
            };
            self.send(conn, host, message);
        }
    }

    pub fn on_change(
        &mut self,
        host: HostNo,
        conn: usize,
        from: HostNo,
        change: Change,
        complete: u64,
        synced: &[CopySynced],
    ) {
        if self.replicas[host].memory.incoming != Some(conn) {
            return;
        }
        self.replicas[host].memory.absent.import_sync_points(synced);
        let now = self.clock(host);
        let epoch = self.interpret_epoch(host, change.epoch);
        let Some(core) = self.replicas[host].core.as_mut() else {
            return;
        };
        let brick = World::brick(from);
        match core.received(brick, change.number, epoch, complete, now) {
            Err(why) => {
                self.trace(|| format!("host {host} rejects {}: {why}", change.number));
                self.replicas[host].memory.incoming = None;
                self.break_conn(conn, 1, 20);
                return;
            }
            Ok(commands) => self.execute_commands(host, commands),
        }
        let written = self.replicas[host]
            .memory
            .absent
            .clear_suspected_divergence(brick, epoch);
        self.check_heal_log_written(host, written.is_ok());
        let memory = &mut self.replicas[host].memory;
        if change.number <= memory.received_to {
            let answer = if memory.unapplied.contains(&change.number) {
                ChangeAck::Held
            } else {
                ChangeAck::Applied
            };
            // If the change is still queued, acknowledge it on the new stream once it is applied.
            if let Some(job) = memory.jobs.get_mut(&change.number) {
                job.stream = Some(conn);
            }
            return self.send_ack(host, conn, change.number, answer);
        }
        memory.received_to = change.number;
        memory.unapplied.insert(change.number);
        if change.step == Step::Sync {
            memory.syncs.push((change.number, conn));
            return self.run_requested_syncs(host);
        }
        if !change.step.is_heal() {
            memory.tail.insert(change.number, change);
        }
        self.trim_tail(host);
        let stream = Some(conn);
        self.queue(host, Job { change, stream });
    }

    pub fn on_ack(
        &mut self,
        host: HostNo,
        from: HostNo,
        number: u64,
        answer: ChangeAck,
        synced: u64,
    ) {
        let brick = World::brick(from);
        let memory = &mut self.replicas[host].memory;
        if synced > 0 {
            memory.absent.confirm_sync(brick, synced);
            memory.synced.insert(from, synced);
        }
        if answer != ChangeAck::Held
            && let Some(unacked) = memory.unacked.get_mut(&from)
        {
            unacked.remove(&number);
        }
        self.with_core(host, |core, now| core.on_ack(brick, number, answer, now));
    }

    /// Replies to the client of change `number`, which the core reports as applied on all in-sync
    /// replicas. Fails the run if one of them lacks it.
    pub fn complete_change(&mut self, host: HostNo, number: u64) {
        let Some(change) = self.replicas[host].memory.tail.get(&number).copied() else {
            return;
        };
        let core = self.replicas[host].core.as_ref();
        let (in_sync, epoch) = core.map_or((Vec::new(), 0), |core| {
            (core.in_sync(), core.epoch().number)
        });
        for (brick, incarnation) in in_sync {
            let replica = &self.replicas[World::host_of(brick)];
            if replica.incarnation == incarnation.0 && replica.lacks(&change) {
                self.fail(format!(
                    "change {number} is acknowledged, but brick {brick} lacks it"
                ));
            }
        }
        if !change.step.is_memory_only() {
            let time = (change.time.secs, change.time.nanos);
            self.newest_time = self.newest_time.max(time);
        }
        if change.step == Step::Fsync {
            for key in keys_of(object_of(change.key)) {
                let cell = self.replicas[host].disk.cells[key as usize];
                if cell.version < number {
                    self.lineage.record_synced(key, cell);
                }
            }
        }
        if change.step == Step::Fsync && !self.has_diverged() {
            let version = self.replicas[host].disk.cells[change.key as usize].version;
            let covered = self.fsynced.entry(change.key).or_default();
            // An fsync covers only the changes ordered before it.
            *covered = (*covered).max(if version < number { version } else { 0 });
        }
        self.last_reply_epoch = self.last_reply_epoch.max(epoch);
        let named = self.replicas[host].core.as_ref().map(Core::epoch_ref);
        self.check_single_responder(host, named.unwrap_or_default());
        let memory = &mut self.replicas[host].memory;
        if let Some(request) = memory.waiting.remove(&number) {
            memory.busy.remove(&request.session);
            if request.op.is_fsync() {
                self.check_synced(host, change.key, number);
            }
            let outcome = match change.step {
                Step::Settled(outcome) => outcome,
                _ => Outcome::Done,
            };
            self.send_reply(host, &request, ReplyBody::Outcome(outcome), true);
        }
    }

    pub fn abandon(&mut self, host: HostNo, numbers: &[u64]) {
        for number in numbers {
            let memory = &mut self.replicas[host].memory;
            if let Some(request) = memory.waiting.remove(number) {
                memory.busy.remove(&request.session);
                self.send_reply(host, &request, ReplyBody::Redirect(None), false);
            }
            // A change that is already queued for applying stays queued: every in-sync replica
            // holds it.
            let memory = &mut self.replicas[host].memory;
            if !memory.jobs.contains_key(number) && memory.unapplied.remove(number) {
                memory.tail.remove(number);
            }
        }
    }

    pub fn trim_tail(&mut self, host: HostNo) {
        let complete = self.replicas[host].core.as_ref().map_or(0, Core::complete);
        let memory = &mut self.replicas[host].memory;
        memory.tail = memory.tail.split_off(&(complete + 1));
    }

    // ------------------------------------------------------------ recovery

    pub fn recover(&mut self, host: HostNo) {
        let in_sync = self.replicas[host]
            .core
            .as_ref()
            .map_or(Vec::new(), Core::in_sync);
        let others = in_sync.iter().map(|(brick, _)| World::host_of(*brick));
        let others: BTreeSet<HostNo> = others.filter(|other| *other != host).collect();
        self.replicas[host].memory.recovery = Some(others);
        self.continue_recovery(host, true);
    }

    pub fn continue_recovery(&mut self, host: HostNo, ask: bool) {
        let Some(waits) = self.replicas[host].memory.recovery.clone() else {
            return;
        };
        let Some(core) = &self.replicas[host].core else {
            return;
        };
        let epoch = core.epoch_ref();
        if *core.role() != Role::Recovering {
            return;
        }
        if ask {
            for other in &waits {
                self.send_to_peer(host, *other, PeerMessage::TailRequest { epoch });
            }
        }
        if waits.is_empty() && self.replicas[host].memory.unapplied.is_empty() {
            self.replicas[host].memory.recovery = None;
            self.ensure_heal_logs(host);
            let last = self.replicas[host].memory.received_to;
            self.with_core(host, |core, now| core.on_recovered(last, now));
        }
    }

    pub fn on_tail(&mut self, host: HostNo, from: HostNo, changes: Vec<Change>) {
        let memory = &mut self.replicas[host].memory;
        if !memory
            .recovery
            .as_mut()
            .is_some_and(|waits| waits.remove(&from))
        {
            return;
        }
        for change in changes {
            let memory = &mut self.replicas[host].memory;
            if change.number > memory.received_to {
                memory.received_to = change.number;
                memory.unapplied.insert(change.number);
                memory.tail.insert(change.number, change);
                let stream = None;
                self.queue(host, Job { change, stream });
            }
        }
        self.continue_recovery(host, false);
    }
}
