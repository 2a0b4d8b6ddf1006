//! Handling of dead and removed replicas, and of this replica's own failure or shutdown.
//!
//! When a brick is replaced, a running core learns the new brick list from the registry view. It
//! queries the new brick's state and stops healing the removed one (`is_removed`). A replica that
//! was never in an epoch is marked entirely dirty. The old replica's heal log is dropped a second
//! later (`HealTracker::retain_partners`).
//!
//! If the old brick's host returns later, the brick's id is in no volume, so it is not opened.

use mortar_common::{BrickId, Incarnation};

use super::ancestry::{self, epoch_ref};
use super::{Command, Core, Death, DeathCause, JoinStage, Role, Syncing};

/// Maximum number of dead incarnations to remember. Beyond it, those that are neither in the
/// current epoch nor joining it are forgotten.
const DEAD_MAX: usize = 64;
/// Delay before a failed heal is retried.
const HEAL_RETRY_MS: u64 = 2_000;

impl Core {
    /// Handles proof that `incarnation` (one run, from start to stop) of replica `brick` has ended.
    /// This may trigger its eviction or a failover.
    pub fn on_replica_gone(
        &mut self,
        brick: BrickId,
        incarnation: Incarnation,
        cause: DeathCause,
        now_ms: u64,
    ) -> Vec<Command> {
        let mut out = Vec::new();
        self.end_incarnation(brick, incarnation, cause, now_ms, &mut out);
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Handles proof that the brickd `process` that hosted replica `brick` has ended. This may
    /// trigger the replica's eviction or a failover.
    ///
    /// Only the replica's runs in that process are marked dead, because it may already be running
    /// again in a newer process.
    pub fn on_process_gone(
        &mut self,
        brick: BrickId,
        process: Incarnation,
        cause: DeathCause,
        now_ms: u64,
    ) -> Vec<Command> {
        let known = [
            self.links.get(&brick).map(|link| link.incarnation),
            ancestry::member_incarnation(&self.epoch, brick),
            self.syncing.get(&brick).map(|replica| replica.incarnation),
        ];
        let death = Death {
            how: cause,
            at_ms: now_ms,
        };
        // As for a single incarnation, the first report wins.
        if self
            .ended_processes
            .get(&brick)
            .is_none_or(|(known, _)| *known != process)
        {
            self.ended_processes.insert(brick, (process, death));
        }
        let mut out = Vec::new();
        for incarnation in known.into_iter().flatten() {
            if incarnation.belongs_to(process) {
                self.end_incarnation(brick, incarnation, cause, now_ms, &mut out);
            }
        }
        self.reconcile(now_ms, &mut out);
        out
    }

    fn end_incarnation(
        &mut self,
        brick: BrickId,
        incarnation: Incarnation,
        cause: DeathCause,
        now_ms: u64,
        out: &mut Vec<Command>,
    ) {
        if self.role == Role::Backup
            && brick.0 == self.epoch.primary
            && ancestry::member_incarnation(&self.epoch, brick) == Some(incarnation)
        {
            self.primary_death = Some((self.epoch.number, now_ms));
        }
        self.remember_dead(
            brick,
            incarnation,
            Death {
                how: cause,
                at_ms: now_ms,
            },
        );
        if self
            .syncing
            .get(&brick)
            .is_some_and(|replica| replica.incarnation == incarnation)
        {
            self.stop_syncing(brick, out);
            out.push(Command::CloseStream(brick));
        }
        let ended = |stream: &super::IncomingStream| {
            (stream.from, stream.incarnation) == (brick, incarnation)
        };
        if self.incoming.as_ref().is_some_and(ended) {
            self.incoming = None;
            if self.role == Role::Syncing {
                self.become_role(Role::Out, out);
                self.read_registry(now_ms, out);
            }
        }
    }

    /// Takes this replica out of service until it is restarted, because its disk has failed. The
    /// caller should then send a shutdown notice (`Goodbye`), so that a backup takes over at once.
    ///
    /// A primary also proposes a backup as its successor, unless there are only two in-sync
    /// replicas and two registry voters. In that case the backup takes over by itself.
    pub fn disk_failed(&mut self, reason: String, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        self.fail(reason, &mut out);
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Stops this replica on request, without proposing a successor.
    ///
    /// The caller sends a shutdown notice (`Goodbye`) to the other replicas, one of which takes
    /// over. Proposing a successor would race with that takeover.
    pub fn stop(&mut self, now_ms: u64) -> Vec<Command> {
        let mut out = Vec::new();
        self.fail("the brick was stopped".to_owned(), &mut out);
        self.needs_successor = false;
        self.reconcile(now_ms, &mut out);
        out
    }

    /// Takes this replica out of service until it is restarted. A primary abandons its pending
    /// changes and schedules a handover to a backup.
    ///
    /// The handover is skipped if there are only two in-sync replicas and two registry voters,
    /// because the backup then takes over by itself.
    pub(super) fn fail(&mut self, reason: String, out: &mut Vec<Command>) {
        if matches!(self.role, Role::Stopped(_)) {
            return;
        }
        if self.is_primary() {
            self.lose_primaryship(out);
            // With two voters the other replica takes over by itself, after a goodbye or a timeout.
            // A handover proposal could be committed late, after that replica has gone standalone.
            self.needs_successor = !self.is_two_voter_pair();
        }
        self.incoming = None;
        self.become_role(Role::Stopped(reason), out);
    }

    /// Tears down the primary's state: abandons pending changes without a reply, stops all heals
    /// and closes all outgoing replication streams.
    pub(super) fn lose_primaryship(&mut self, out: &mut Vec<Command>) {
        let abandoned: Vec<u64> = std::mem::take(&mut self.pending).into_keys().collect();
        if !abandoned.is_empty() {
            out.push(Command::Abandon(abandoned));
        }
        self.join = None;
        self.handover = None;
        for brick in std::mem::take(&mut self.syncing).into_keys() {
            out.push(Command::StopHeal(brick));
            out.push(Command::CloseStream(brick));
        }
        for brick in std::mem::take(&mut self.links).into_keys() {
            out.push(Command::CloseStream(brick));
        }
    }

    /// Stops healing replicas that were removed from the replica set, and drops their reported
    /// state. A replica that is still in the epoch is kept until it is evicted.
    pub(super) fn forget_removed_bricks(&mut self, out: &mut Vec<Command>) {
        let heals = self.syncing.keys();
        let removed: Vec<BrickId> = heals
            .copied()
            .filter(|brick| self.is_removed(*brick))
            .collect();
        for brick in removed {
            self.stop_syncing(brick, out);
            out.push(Command::CloseStream(brick));
        }
        let mut states = std::mem::take(&mut self.states);
        states.retain(|brick, _| !self.is_removed(*brick));
        self.states = states;
    }

    /// Returns whether the registry no longer lists `brick` in this replica set, and the brick is
    /// not in the current epoch either.
    pub(super) fn is_removed(&self, brick: BrickId) -> bool {
        let left = |view: &super::RegistryView| !view.bricks.contains(&brick);
        self.view.as_ref().is_some_and(left)
            && ancestry::member_incarnation(&self.epoch, brick).is_none()
    }

    /// Stops healing `brick`, cancels its pending join into the epoch, and returns the changes that
    /// it has not acknowledged to its heal log.
    pub(super) fn stop_syncing(&mut self, brick: BrickId, out: &mut Vec<Command>) {
        if let Some(replica) = self.syncing.remove(&brick) {
            self.mark_unacked_dirty(brick, replica, out);
        }
        if self.join.is_some_and(|join| join.brick == brick) {
            self.join = None;
        }
    }

    /// Suspends the heal of `brick` after its stream broke: returns its unacknowledged changes to
    /// its heal log, and cancels its pending join into the in-sync set. The replica remains a heal
    /// target, so the stream is reopened later.
    pub(super) fn pause_syncing(&mut self, brick: BrickId, now_ms: u64, out: &mut Vec<Command>) {
        let Some(replica) = self.syncing.remove(&brick) else {
            return;
        };
        let again = Syncing {
            incarnation: replica.incarnation,
            up: false,
            unacked: Default::default(),
            not_before_ms: replica.not_before_ms.max(now_ms),
            clean: false,
        };
        self.mark_unacked_dirty(brick, replica, out);
        self.syncing.insert(brick, again);
        if let Some(join) = self.join.filter(|join| join.brick == brick) {
            self.join = None;
            if join.stage == JoinStage::SendingSessionState {
                // Once the session state is sent, the stream counts as that of an in-sync replica
                // and would be refused forever. Close it, so that a new one is opened.
                out.push(Command::CloseStream(brick));
            }
        }
    }

    /// Aborts the heal of `brick`, closes its stream, and schedules a retry after `HEAL_RETRY_MS`.
    pub(super) fn abort_heal(&mut self, brick: BrickId, now_ms: u64, out: &mut Vec<Command>) {
        if !self.syncing.contains_key(&brick) {
            return;
        }
        self.pause_syncing(brick, now_ms, out);
        if let Some(replica) = self.syncing.get_mut(&brick) {
            replica.not_before_ms = now_ms + HEAL_RETRY_MS;
        }
        out.push(Command::CloseStream(brick));
    }

    fn mark_unacked_dirty(&mut self, brick: BrickId, replica: Syncing, out: &mut Vec<Command>) {
        if replica.up {
            if !replica.unacked.is_empty() {
                out.push(Command::MarkDirty {
                    brick,
                    incarnation: replica.incarnation,
                    epoch: epoch_ref(&self.epoch),
                    unacked: replica.unacked.into_keys().collect(),
                });
            }
            out.push(Command::StopHeal(brick));
        }
    }

    pub(super) fn remember_dead(&mut self, brick: BrickId, incarnation: Incarnation, death: Death) {
        if (brick, incarnation) == (self.me, self.incarnation) {
            return;
        }
        // Keep the first report: a later, weaker one must not hide that the process and its vote
        // are gone.
        self.dead.entry((brick, incarnation)).or_insert(death);
        if self.dead.len() > DEAD_MAX {
            let (epoch, links) = (&self.epoch, &self.links);
            self.dead.retain(|(brick, incarnation), _| {
                ancestry::member_incarnation(epoch, *brick) == Some(*incarnation)
                    || links
                        .get(brick)
                        .is_some_and(|link| link.incarnation == *incarnation)
            });
        }
    }

    /// Returns how and when `incarnation` (one run) of replica `brick` ended, or `None` if it is
    /// not known to have ended.
    pub(super) fn death_of(&self, brick: BrickId, incarnation: Incarnation) -> Option<&Death> {
        let ended = self.ended_processes.get(&brick);
        let with_it = ended.filter(|(process, _)| incarnation.belongs_to(*process));
        let known = self.dead.get(&(brick, incarnation));
        known.or(with_it.map(|(_, death)| death))
    }

    /// Returns whether `incarnation` (one run) of replica `brick` is known to have ended.
    pub(super) fn is_dead(&self, brick: BrickId, incarnation: Incarnation) -> bool {
        self.death_of(brick, incarnation).is_some()
    }

    /// Returns whether replica `brick` died because its whole brickd process ended, which means
    /// that the registry has lost that host's Raft vote too. `incarnation` identifies one run of
    /// the replica, from start to stop.
    pub(super) fn died_with_its_vote(&self, brick: BrickId, incarnation: Incarnation) -> bool {
        self.death_of(brick, incarnation).is_some_and(|death| {
            matches!(
                death.how,
                DeathCause::ProcessDied | DeathCause::Goodbye { process: true }
            )
        })
    }
}
