//! Ordering of changes on the primary, and tracking of their acks.

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;
use mortar_sys::is_planted;

use super::{
    Backups, ChangeAck, Command, Core, NotServing, OrderedChange, PartialRefusal, PendingChange,
    Role, WaitFor,
};

/// Maximum number of changes in flight. Further changes wait before they are ordered.
pub const IN_FLIGHT_MAX: usize = 4096;

impl Core {
    /// Assigns the next sequence number to a change and starts tracking its acks; `wait` selects
    /// which acks it needs. Returns the number, the replicas to send the change to, and commands to
    /// execute now.
    ///
    /// # Errors
    /// [`NotServing`] if this replica is not the primary or cannot order changes at the moment.
    pub fn order(&mut self, wait: WaitFor, now_ms: u64) -> Result<OrderedChange, NotServing> {
        self.may_order(wait, now_ms)?;
        let number = self.last_number + 1;
        self.last_number = number;
        let mut commands = Vec::new();
        let to = match wait {
            WaitFor::Heal(brick) => {
                if let Some(replica) = self.syncing.get_mut(&brick) {
                    replica.unacked.insert(number, now_ms);
                }
                vec![brick]
            }
            WaitFor::Nothing | WaitFor::Everyone => {
                let waited_for: Backups = match wait {
                    WaitFor::Everyone if !is_planted("ack-when-sent") => {
                        self.links.keys().copied().collect()
                    }
                    _ => Backups::new(),
                };
                let pending = PendingChange {
                    ordered_ms: now_ms,
                    to_hold: waited_for.clone(),
                    to_apply: waited_for,
                    apply_ms: None,
                    waits_for_space: false,
                    applied_here: false,
                    declined_by: Backups::new(),
                    split: PartialRefusal::Undo,
                };
                self.pending.insert(number, pending);
                self.last_replicated = number;
                self.advance_pending(now_ms, &mut commands);
                self.record_recipients(number, now_ms)
            }
        };
        self.update_complete();
        Ok(OrderedChange {
            number,
            epoch: self.epoch_ref(),
            to,
            complete: self.complete,
            commands,
        })
    }

    /// Handles the ack of change `number` from replica `from`; ignored unless this replica is the
    /// primary. Returns commands to apply, or to reply to, the changes that were waiting for it. An
    /// ack that reports a failure evicts the backup, or aborts the heal of a heal target.
    pub fn on_ack(
        &mut self,
        from: BrickId,
        number: u64,
        ack: ChangeAck,
        now_ms: u64,
    ) -> Vec<Command> {
        let mut out = Vec::new();
        if !self.is_primary() {
            return out;
        }
        if let Some(replica) = self.syncing.get_mut(&from) {
            match ack {
                ChangeAck::Held => {}
                ChangeAck::Applied => {
                    replica.unacked.remove(&number);
                }
                ChangeAck::Failed => self.abort_heal(from, now_ms, &mut out),
            }
            if self.join.is_some() {
                self.reconcile(now_ms, &mut out);
            }
            return out;
        }
        let Some(link) = self.links.get_mut(&from) else {
            return out;
        };
        link.record_reply(now_ms);
        if ack == ChangeAck::Failed {
            link.failed = true;
            self.reconcile(now_ms, &mut out);
            return out;
        }
        if link
            .unacked_tail
            .is_some_and(|behind| number >= behind.number)
        {
            link.unacked_tail = None;
        }
        // Streams are ordered, so an ack implies receipt of all earlier changes.
        link.received = link.received.max(number);
        for pending in self
            .pending
            .range_mut(..=number)
            .map(|(_, pending)| pending)
        {
            pending.to_hold.retain(|it| *it != from);
        }
        if ack == ChangeAck::Applied
            && let Some(pending) = self.pending.get_mut(&number)
        {
            pending.to_apply.retain(|it| *it != from);
        }
        self.advance_pending(now_ms, &mut out);
        if self.is_draining() || self.has_failed_backup() {
            self.reconcile(now_ms, &mut out);
        }
        out
    }

    /// Records that the disk of the in-sync replica `from`, which may be this primary, could not
    /// store change `number`, and returns the commands to execute. The report counts as an ack.
    ///
    /// `split` says what happens if other replicas do apply the change: it is undone, or `from` is
    /// evicted. In the latter case, a change that this primary applies completes only after the
    /// eviction.
    pub fn on_declined(
        &mut self,
        from: BrickId,
        number: u64,
        split: PartialRefusal,
        now_ms: u64,
    ) -> Vec<Command> {
        let Some(pending) = self.pending.get_mut(&number) else {
            // A change of the previous primary, which this one has applied.
            return self.on_ack(from, number, ChangeAck::Failed, now_ms);
        };
        pending.declined_by.push(from);
        pending.split = pending.split.max(split);
        // Only this primary can decide the refusal. A handover with changes in flight is not proposed yet.
        self.handover = None;
        match from == self.me {
            true => self.on_applied(number, now_ms),
            false => self.on_ack(from, number, ChangeAck::Applied, now_ms),
        }
    }

    /// Returns whether this primary has issued change `number`, and still waits for a replica to
    /// acknowledge it.
    pub fn is_in_flight(&self, number: u64) -> bool {
        self.pending.contains_key(&number)
    }

    fn has_failed_backup(&self) -> bool {
        self.links.values().any(|link| link.failed)
    }

    /// Records that the primary has applied change `number` locally. Returns a command to reply to
    /// the client if all backups have applied it too.
    pub fn on_applied(&mut self, number: u64, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.applied_here = true;
            self.advance_pending(now_ms, &mut out);
        }
        if self.is_draining() || self.has_failed_backup() {
            self.reconcile(now_ms, &mut out);
        }
        out
    }

    /// Returns whether at least one in-sync backup no longer owes an "applied" ack for the
    /// in-flight change `number`: the backup has sent that ack, or the change never required it.
    /// Returns `false` if the change is not in flight.
    pub fn is_applied_elsewhere(&self, number: u64) -> bool {
        let has_applied = |pending: &PendingChange| {
            let mut others = self.links.keys();
            others.any(|it| !pending.to_apply.contains(it) && !pending.declined_by.contains(it))
        };
        self.pending.get(&number).is_some_and(has_applied)
    }

    /// Returns whether this primary may complete a change made in `epoch` without applying it. True
    /// only if it has no in-sync backup and knows of no newer epoch. Without quorum, `epoch` must
    /// also be the current epoch, or a replica across the network partition might have the change.
    pub fn may_discard(&self, epoch: Option<EpochRef>) -> bool {
        self.role == Role::Primary
            && self.newer.is_none()
            && self.links.is_empty()
            && (!self.standalone || epoch == Some(self.epoch_ref()))
    }

    /// Completes change `number` without applying it; see [`Core::may_discard`]. Restarts all heals,
    /// because their targets may have applied it. Their heal logs must already list it.
    pub fn on_discarded(&mut self, number: u64, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        for brick in Vec::from_iter(self.syncing.keys().copied()) {
            self.abort_heal(brick, now_ms, &mut out);
        }
        out.extend(self.on_applied(number, now_ms));
        out
    }

    /// Records that the local apply of change `number` is waiting for free space. Restarts its
    /// stall timer, so that a full disk is not mistaken for a hung one.
    pub fn note_waiting_for_space(&mut self, number: u64, now_ms: u64) {
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.apply_ms = Some(now_ms);
            pending.waits_for_space = true;
        }
        // Later steps of the same operation wait behind it.
        for (_, later) in self.pending.range_mut(number..) {
            later.apply_ms = later.apply_ms.and(Some(now_ms));
        }
    }

    /// Returns whether new changes are blocked because a healed replica is joining the in-sync set,
    /// or the primary role is being transferred.
    fn is_draining(&self) -> bool {
        self.join.is_some() || self.handover.is_some()
    }

    fn may_order(&self, wait: WaitFor, now_ms: u64) -> Result<(), NotServing> {
        if self.role != Role::Primary || self.newer.is_some() {
            return Err(self.not_serving_reason());
        }
        if self.is_draining() || self.pending.len() >= IN_FLIGHT_MAX {
            return Err(NotServing::Wait);
        }
        match wait {
            // No backup acknowledges such a change, so it needs the read lease.
            WaitFor::Nothing => self.may_read(now_ms),
            WaitFor::Everyone => Ok(()),
            WaitFor::Heal(brick) => match self.syncing.get(&brick) {
                Some(replica) if replica.up && replica.unacked.len() < IN_FLIGHT_MAX => Ok(()),
                Some(replica) if replica.up => Err(NotServing::Wait),
                _ => Err(NotServing::Unavailable(format!(
                    "cannot send a heal change to brick {brick}: it is not connected as a heal \
                     target"
                ))),
            },
        }
    }

    /// Returns the reason why this replica cannot serve requests in its current role.
    pub(super) fn not_serving_reason(&self) -> NotServing {
        match &self.role {
            // A primary only gets here after learning of a newer epoch.
            Role::Primary => NotServing::NotPrimary(None),
            Role::Recovering | Role::Starting => NotServing::Wait,
            Role::Backup | Role::Syncing | Role::Out => NotServing::NotPrimary(self.primary()),
            Role::Waiting(awaited) => NotServing::Awaits(*awaited),
            Role::SplitBrain => NotServing::Unavailable(
                "split-brain: this replica is fenced because its history has diverged from \
                 another replica's; choose the brick whose data to keep with 'volume start V \
                 force BRICK'"
                    .to_owned(),
            ),
            Role::Stopped(reason) => match self.primary() {
                Some(primary) if primary != self.me => NotServing::NotPrimary(Some(primary)),
                _ => NotServing::Unavailable(reason.clone()),
            },
        }
    }

    /// Returns the replicas that change `number` must be sent to: the backups and the connected
    /// heal targets. Records the change as unacknowledged for each heal target.
    fn record_recipients(&mut self, number: u64, now_ms: u64) -> Vec<BrickId> {
        let mut to: Vec<BrickId> = self.links.keys().copied().collect();
        for (brick, replica) in self.syncing.iter_mut().filter(|(_, replica)| replica.up) {
            replica.unacked.insert(number, now_ms);
            to.push(*brick);
        }
        to
    }

    /// Emits an `Apply` command for each pending change that all backups have received, and a
    /// `Reply` command for each one that all in-sync replicas have applied.
    pub(super) fn advance_pending(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let mut completed = Vec::new();
        for (number, pending) in &mut self.pending {
            let is_held = pending.to_hold.is_empty() || is_planted("apply-when-ordered");
            if pending.apply_ms.is_none() && is_held {
                pending.apply_ms = Some(now_ms);
                out.push(Command::Apply(*number));
            }
            if pending.applied_here
                && pending.split == PartialRefusal::Evict
                && !pending.declined_by.contains(&self.me)
            {
                for brick in &pending.declined_by {
                    if let Some(link) = self.links.get_mut(brick)
                        && !pending.to_apply.contains(brick)
                    {
                        link.failed = true;
                        pending.to_apply.push(*brick);
                    }
                }
            }
            if pending.applied_here && pending.to_apply.is_empty() {
                completed.push(*number);
            }
        }
        for number in completed {
            self.pending.remove(&number);
            out.push(Command::Reply(number));
        }
        self.update_complete();
    }

    fn update_complete(&mut self) {
        let below = self
            .pending
            .keys()
            .next()
            .map_or(self.last_number, |first| first - 1);
        // A replica may still lack some of the previous primary's changes.
        if self
            .links
            .values()
            .all(|link| link.up && link.unacked_tail.is_none())
        {
            self.complete = self.complete.max(below);
        }
    }

    /// Stops waiting for acks from `brick`, and returns the numbers of the pending changes that it
    /// has not confirmed as applied.
    pub(super) fn stop_waiting_for(&mut self, brick: BrickId) -> Vec<u64> {
        let mut unacked = Vec::new();
        for (number, pending) in &mut self.pending {
            pending.to_hold.retain(|it| *it != brick);
            if pending.to_apply.contains(&brick) {
                pending.to_apply.retain(|it| *it != brick);
                unacked.push(*number);
            }
        }
        unacked
    }

    /// Returns whether `epoch` is the current epoch or is in this replica's epoch ancestry.
    pub(super) fn knows_epoch(&self, epoch: EpochRef) -> bool {
        epoch == self.epoch_ref() || self.ancestry.contains(&epoch)
    }
}
