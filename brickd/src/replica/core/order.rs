//! Ordering of changes on the primary, and tracking of their acks.

use std::collections::BTreeSet;

use mortar_common::BrickId;
use mortar_proto::data::EpochRef;

use super::{Answer, Command, Core, NotNow, Ordered, Pending, Role, WaitFor};

/// Maximum number of changes in flight. Further changes wait before they are ordered.
pub const IN_FLIGHT_MAX: usize = 4096;

impl Core {
    /// Assigns the next sequence number to a change, and returns it with the replicas to send the
    /// change to. `wait` selects which acks the change needs.
    ///
    /// # Errors
    /// [`NotNow`] if this replica is not the primary or cannot order changes at the moment.
    pub fn order(&mut self, wait: WaitFor, now_ms: u64) -> Result<Ordered, NotNow> {
        self.may_order(wait, now_ms)?;
        let number = self.last_number + 1;
        self.last_number = number;
        let mut commands = Vec::new();
        let to = match wait {
            WaitFor::Heal(brick) => {
                if let Some(copy) = self.syncing.get_mut(&brick) {
                    copy.unanswered.insert(number, now_ms);
                }
                vec![brick]
            }
            WaitFor::Nothing | WaitFor::Everyone => {
                let waited_for: BTreeSet<BrickId> = match wait {
                    WaitFor::Everyone => self.links.keys().copied().collect(),
                    _ => BTreeSet::new(),
                };
                let pending = Pending {
                    ordered_ms: now_ms,
                    to_hold: waited_for.clone(),
                    to_apply: waited_for,
                    apply_ms: None,
                    waits_for_room: false,
                    applied_here: false,
                };
                self.pending.insert(number, pending);
                self.flush(now_ms, &mut commands);
                self.send_to_all(number, now_ms)
            }
        };
        self.count_complete();
        Ok(Ordered {
            number,
            epoch: self.epoch_ref(),
            to,
            complete: self.complete,
            commands,
        })
    }

    /// Handles the ack of change `number` from replica `from`, and applies or replies to the
    /// changes that it unblocks.
    pub fn answered(
        &mut self,
        from: BrickId,
        number: u64,
        answer: Answer,
        now_ms: u64,
    ) -> Vec<Command> {
        let mut out = Vec::new();
        if !self.is_primary() {
            return out;
        }
        if let Some(copy) = self.syncing.get_mut(&from) {
            match answer {
                Answer::Held => {}
                Answer::Applied => {
                    copy.unanswered.remove(&number);
                }
                Answer::Failed => self.give_up_syncing(from, now_ms, &mut out),
            }
            if self.switch.is_some() {
                self.settle(now_ms, &mut out);
            }
            return out;
        }
        let Some(link) = self.links.get_mut(&from) else {
            return out;
        };
        link.hears(now_ms);
        if answer == Answer::Failed {
            link.failed = true;
            self.settle(now_ms, &mut out);
            return out;
        }
        if link.behind.is_some_and(|behind| number >= behind.number) {
            link.behind = None;
        }
        // Streams are ordered, so an ack implies receipt of all earlier changes.
        for pending in self
            .pending
            .range_mut(..=number)
            .map(|(_, pending)| pending)
        {
            pending.to_hold.remove(&from);
        }
        if answer == Answer::Applied
            && let Some(pending) = self.pending.get_mut(&number)
        {
            pending.to_apply.remove(&from);
        }
        self.flush(now_ms, &mut out);
        if self.switch.is_some() {
            self.settle(now_ms, &mut out);
        }
        out
    }

    /// Records that the driver has applied change `number` locally, and replies to the client if
    /// all backups have applied it too.
    pub fn applied(&mut self, number: u64, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.applied_here = true;
            self.flush(now_ms, &mut out);
        }
        if self.switch.is_some() {
            self.settle(now_ms, &mut out);
        }
        out
    }

    /// Returns whether an in-sync backup has applied the pending change `number`, and could
    /// therefore continue without this replica.
    pub fn is_applied_elsewhere(&self, number: u64) -> bool {
        let has_applied = |pending: &Pending| {
            let mut others = self.links.keys();
            others.any(|brick| !pending.to_apply.contains(brick))
        };
        self.pending.get(&number).is_some_and(has_applied)
    }

    /// Records that the local apply of change `number` is waiting for free space. Restarts its
    /// stall timer, so that a full disk is not mistaken for a hung one.
    pub fn waits_for_room(&mut self, number: u64, now_ms: u64) {
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.apply_ms = Some(now_ms);
            pending.waits_for_room = true;
        }
    }

    fn may_order(&self, wait: WaitFor, now_ms: u64) -> Result<(), NotNow> {
        if self.role != Role::Primary || self.newer.is_some() {
            return Err(self.not_now());
        }
        if self.switch.is_some() || self.pending.len() >= IN_FLIGHT_MAX {
            return Err(NotNow::Wait);
        }
        match wait {
            // No backup acknowledges such a change, so it needs the read lease.
            WaitFor::Nothing => self.may_read(now_ms),
            WaitFor::Everyone => Ok(()),
            WaitFor::Heal(brick) => match self.syncing.get(&brick) {
                Some(copy) if copy.up && copy.unanswered.len() < IN_FLIGHT_MAX => Ok(()),
                Some(copy) if copy.up => Err(NotNow::Wait),
                _ => Err(NotNow::Closed(format!("brick {brick} is not being healed"))),
            },
        }
    }

    /// Returns the reason why this replica cannot serve requests in its current role.
    pub(super) fn not_now(&self) -> NotNow {
        match &self.role {
            // A primary only gets here after learning of a newer epoch.
            Role::Primary => NotNow::NotPrimary(None),
            Role::Recovering | Role::Starting => NotNow::Wait,
            Role::Backup | Role::Syncing | Role::Out => NotNow::NotPrimary(self.primary()),
            Role::Waiting(awaited) => NotNow::Awaits(*awaited),
            Role::Split => NotNow::Closed(
                "split-brain: both replicas continued standalone; choose the surviving brick \
                 with 'volume start V force BRICK'"
                    .to_owned(),
            ),
            Role::Stopped(reason) => match self.primary() {
                Some(primary) if primary != self.me => NotNow::NotPrimary(Some(primary)),
                _ => NotNow::Closed(reason.clone()),
            },
        }
    }

    /// Returns the replicas that change `number` must be sent to, and records it as unacknowledged
    /// for each syncing replica among them.
    fn send_to_all(&mut self, number: u64, now_ms: u64) -> Vec<BrickId> {
        let mut to: Vec<BrickId> = self.links.keys().copied().collect();
        for (brick, copy) in self.syncing.iter_mut().filter(|(_, copy)| copy.up) {
            copy.unanswered.insert(number, now_ms);
            to.push(*brick);
        }
        to
    }

    /// Emits a local apply for each pending change that all backups hold, and a client reply for
    /// each one that is applied on all replicas.
    pub(super) fn flush(&mut self, now_ms: u64, out: &mut Vec<Command>) {
        let mut answered = Vec::new();
        for (number, pending) in &mut self.pending {
            if pending.apply_ms.is_none() && pending.to_hold.is_empty() {
                pending.apply_ms = Some(now_ms);
                out.push(Command::Apply(*number));
            }
            if pending.applied_here && pending.to_apply.is_empty() {
                answered.push(*number);
            }
        }
        for number in answered {
            self.pending.remove(&number);
            out.push(Command::Answer(number));
        }
        self.count_complete();
    }

    fn count_complete(&mut self) {
        let below = self
            .pending
            .keys()
            .next()
            .map_or(self.last_number, |first| first - 1);
        // A replica may still lack some of the previous primary's changes.
        if self
            .links
            .values()
            .all(|link| link.up && link.behind.is_none())
        {
            self.complete = self.complete.max(below);
        }
    }

    /// Stops waiting for acks from `brick`, and returns the numbers of the pending changes that it
    /// has not confirmed as applied.
    pub(super) fn stop_waiting_for(&mut self, brick: BrickId) -> Vec<u64> {
        let mut unanswered = Vec::new();
        for (number, pending) in &mut self.pending {
            pending.to_hold.remove(&brick);
            if pending.to_apply.remove(&brick) {
                unanswered.push(*number);
            }
        }
        unanswered
    }

    /// Returns whether `epoch` is the current epoch or is in this replica's epoch history.
    pub(super) fn knows(&self, epoch: EpochRef) -> bool {
        epoch == self.epoch_ref() || self.history.contains(&epoch)
    }
}
