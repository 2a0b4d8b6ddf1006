//! The convergence checks that run after the last fault, and the linearizability checker.

use std::collections::HashSet;

use brickd_replica::core::{Core, Role};
use mortar_proto::data::Recorded;

use super::faults::CLIENT_RUNOUT_MS;
use super::message::{ClientOp, Event, HostNo, Key, Outcome};
use super::migration::MigrationStage;
use super::world::{KEYS, LOCKS, World};

/// Timeout after the last fault for all replicas to be in sync and all requests to complete.
const CONVERGE_MS: u64 = 90_000;
/// A fenced replica normally merges well within this time. After it, the operator chooses a
/// replica.
const OPERATOR_MS: u64 = 40_000;

/// One client operation, with the logical timestamps of its call and return, and its outcome.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub op: ClientOp,
    pub start: u64,
    pub end: Option<(u64, Outcome)>,
}

/// The reason why the replica set has not converged yet; empty once it has.
type PendingReason = String;

impl World {
    /// Ends the run if the cluster has converged, or fails it on timeout. Otherwise performs any
    /// operator actions that are due and schedules the next check.
    pub fn check_convergence(&mut self) {
        let reason = self.pending_reason();
        if reason.is_empty() {
            self.finished = true;
            return;
        }
        if self.now > self.faults_end_at + CONVERGE_MS {
            return self.fail(format!("the cluster did not converge: {reason}"));
        }
        self.resolve_stuck_split_brain();
        self.restart_stopped_bricks();
        self.schedule(self.now + 250, Event::CheckConvergence);
    }

    fn role(&self, host: HostNo) -> Option<&Role> {
        self.replicas[host].core.as_ref().map(Core::role)
    }

    fn pending_reason(&self) -> PendingReason {
        if self.now < self.faults_end_at + CLIENT_RUNOUT_MS {
            return "clients are still running".to_owned();
        }
        if self
            .migration
            .is_some_and(|stage| stage != MigrationStage::Done)
        {
            return format!("migration in progress: {:?}", self.migration);
        }
        let primaries: Vec<HostNo> = (0..self.replicas.len())
            .filter(|host| self.role(*host) == Some(&Role::Primary))
            .collect();
        let roles = || {
            let each = (0..self.replicas.len()).map(|host| {
                let epoch = self.replicas[host]
                    .core
                    .as_ref()
                    .map_or(0, |core| core.epoch().number);
                format!("host {host} {:?} in epoch {epoch}", self.role(host))
            });
            each.collect::<Vec<_>>().join("; ")
        };
        let &[primary] = &primaries[..] else {
            return roles();
        };
        let Some(core) = &self.replicas[primary].core else {
            return roles();
        };
        let in_sync = core.in_sync();
        for host in self.registry.bricks.iter().copied() {
            let replica = &self.replicas[host];
            let Some(theirs) = &replica.core else {
                return roles();
            };
            let listed = in_sync.iter().any(|(brick, incarnation)| {
                *brick == World::brick(host) && incarnation.0 == replica.incarnation
            });
            let follows = host == primary || *theirs.role() == Role::Backup;
            if !listed || !follows || theirs.epoch_ref() != core.epoch_ref() {
                return roles();
            }
            if !replica.memory.jobs.is_empty() {
                return format!("host {host} is still applying changes");
            }
        }
        if let Some(client) = self
            .clients
            .iter()
            .position(|client| client.pending.is_some())
        {
            return format!("client {client} is waiting for a reply; {}", roles());
        }
        if core.oldest_pending_ms().is_some() {
            "changes are pending".to_owned()
        } else {
            String::new()
        }
    }

    /// Restarts, as an operator would, each brick that stopped itself after its disk hung for too
    /// long.
    fn restart_stopped_bricks(&mut self) {
        for host in 0..self.replicas.len() {
            if matches!(self.role(host), Some(Role::Stopped(_))) {
                self.end_host(host, true);
                self.start_host(host);
            }
        }
    }

    /// Has the operator choose a random surviving replica once a two-voter split-brain has stayed
    /// unresolved for too long.
    fn resolve_stuck_split_brain(&mut self) {
        let fenced =
            (0..self.replicas.len()).any(|host| self.role(host) == Some(&Role::SplitBrain));
        if !fenced || self.registry.voters != 2 {
            self.stuck_since = None;
            return;
        }
        let since = *self.stuck_since.get_or_insert(self.now);
        if self.now < since + OPERATOR_MS {
            return;
        }
        self.stuck_since = None;
        let chosen = self.random.below(self.replicas.len());
        self.summary.operator = true;
        self.trace(|| format!("the operator chooses host {chosen} as the survivor"));
        self.with_core(chosen, |core, now| core.choose_as_survivor(now));
    }

    /// Records a rollback: `host` takes over after losing unsynced changes, because no other
    /// replica survived. Fails the run if fsynced data is missing.
    pub fn roll_back(&mut self, host: HostNo) {
        self.replicas[host].lost = false;
        if self.has_diverged() {
            return;
        }
        for (key, version) in self.fsynced.clone() {
            let held = self.replicas[host].disk.cells[key as usize].version;
            if held < version {
                self.fail(format!(
                    "host {host} takes over with version {held} of register {key}, but version \
                     {version} was fsynced"
                ));
            }
        }
        self.summary.rolled_back = true;
        self.stamp += 1;
        let held = self.replicas[host]
            .disk
            .cells
            .iter()
            .map(|cell| cell.value)
            .collect();
        self.trace(|| format!("host {host} takes over after losing unsynced changes"));
        self.rollbacks.push((self.stamp, held));
    }

    pub fn check_final_state(&mut self) {
        self.summary.split_brain = self.is_split_brain();
        self.summary.migrations += usize::from(self.migration.is_some());
        let bricks = self.registry.bricks.clone();
        let first = bricks[0];
        for host in bricks.into_iter().skip(1) {
            if let Some(what) = self.sessions_differ(first, host) {
                return self.fail(what);
            }
            if self.replicas[host].disk != self.replicas[first].disk {
                let (a, b) = (&self.replicas[first].disk, &self.replicas[host].disk);
                return self.fail(format!(
                    "the replicas differ:\n  {first}: {a:?}\n  {host}: {b:?}"
                ));
            }
        }
        if self.summary.operator {
            return;
        }
        self.check_nothing_lost();
        if self.has_diverged() {
            return;
        }
        for key in 0..KEYS + LOCKS {
            if let Some(segment) = self.non_linearizable_segment(key) {
                return self.fail(format!("register {key} is not linearizable:\n{segment}"));
            }
        }
    }

    /// Compares the sessions and reply caches of the replicas `first` and `host`. Returns a
    /// description if they differ.
    fn sessions_differ(&self, first: HostNo, host: HostNo) -> Option<String> {
        let replicated = |host: HostNo| {
            let (table, mut states) = self.replicas[host].memory.sessions.export();
            // Only the primary knows a slot's sequence number if no change has used the slot since.
            states.iter_mut().for_each(|state| state.slots.clear());
            // Two sessions may end in either order.
            states.sort_by_key(|state| (state.ended, state.session));
            (table, states)
        };
        let (a, b) = (replicated(first), replicated(host));
        let primary = if self.role(first) == Some(&Role::Primary) {
            &a.0
        } else {
            &b.0
        };
        let both = |result: &&Recorded| a.0.contains(result) && b.0.contains(result);
        let concerned = [first, host].map(|host| self.role(host) == Some(&Role::Primary));
        // The primary drops a cached reply at the client's next request; a backup drops it later.
        let is_needed = |result: &&Recorded| {
            let mut clients = self.clients.iter();
            clients.any(|client| client.session == result.session && client.seq <= result.seq)
        };
        let mut needed = primary.iter().filter(is_needed);
        let lacks = concerned.contains(&true) && !needed.all(|result| both(&result));
        (lacks || a.1 != b.1).then(|| {
            format!("the session state of the replicas differs:\n  {first}: {a:?}\n  {host}: {b:?}")
        })
    }

    /// Checks that the history of register `key` is linearizable between rollbacks. Returns the
    /// operations of the first segment that is not, or `None`.
    fn non_linearizable_segment(&self, key: Key) -> Option<String> {
        let mut initial = None;
        let mut from = 0;
        let cuts = self
            .rollbacks
            .iter()
            .map(|(stamp, held)| (*stamp, held.get(key as usize).copied().flatten()));
        let last = (u64::MAX, None);
        for (until, held) in cuts.chain([last]) {
            let mut operations: Vec<Operation> = self
                .operations
                .iter()
                .filter(|operation| operation.op.key() == key && operation.start < until)
                .filter(|operation| operation.end.is_none_or(|end| end.0 > from))
                .map(|operation| {
                    // An operation that spans a rollback may have been applied, undone and applied
                    // again.
                    let spans =
                        operation.start < from || operation.end.is_some_and(|end| end.0 > until);
                    let end = operation.end.filter(|_| !spans);
                    Operation { end, ..*operation }
                })
                .collect();
            if until == u64::MAX && key < KEYS {
                let first = self.registry.bricks[0];
                let value = self.replicas[first].disk.cells[key as usize].value;
                let (start, end) = (self.stamp + 1, self.stamp + 2);
                let op = ClientOp::Read(key);
                let end = Some((end, Outcome::Value(value)));
                operations.push(Operation { op, start, end });
            }
            if !is_linearizable(&operations, initial) {
                let lines = operations
                    .iter()
                    .map(|operation| format!("  {operation:?}"));
                let lines: Vec<String> = lines.collect();
                return Some(format!("  initially {initial:?}\n{}", lines.join("\n")));
            }
            initial = held;
            from = until;
        }
        None
    }
}

/// Returns whether `operations` on one register with the value `initial` are linearizable. An
/// operation without a reply may or may not have taken effect.
pub fn is_linearizable(operations: &[Operation], initial: Option<u64>) -> bool {
    let words = operations.len().div_ceil(64);
    let required: Vec<usize> = (0..operations.len())
        .filter(|at| operations[*at].end.is_some())
        .collect();
    let mut stack = vec![(vec![0_u64; words], initial)];
    let mut visited = HashSet::new();
    while let Some((done, held)) = stack.pop() {
        let is_done = |at: usize| done[at / 64] >> (at % 64) & 1 == 1;
        let open = required.iter().filter(|at| !is_done(**at));
        let Some(first_end) = open
            .filter_map(|at| operations[*at].end)
            .map(|end| end.0)
            .min()
        else {
            return true;
        };
        for (at, operation) in operations.iter().enumerate() {
            if is_done(at) || operation.start > first_end {
                continue;
            }
            let (mut outcome, mut after) = Outcome::of(operation.op, held);
            if operation.end.is_some_and(|end| end.1 == Outcome::NoSpace) {
                (outcome, after) = (Outcome::NoSpace, held);
            }
            let fits = operation
                .end
                .is_none_or(|(_, reported)| reported == outcome);
            let idle = operation.end.is_none() && after == held;
            if !fits || idle {
                continue;
            }
            let mut next = done.clone();
            next[at / 64] |= 1 << (at % 64);
            if visited.insert((next.clone(), after)) {
                stack.push((next, after));
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(op: ClientOp, start: u64, end: u64, outcome: Outcome) -> Operation {
        Operation {
            op,
            start,
            end: Some((end, outcome)),
        }
    }

    #[test]
    fn stale_read_is_not_linearizable() {
        let write = operation(ClientOp::Write(0, 7), 1, 2, Outcome::Done);
        let fresh = operation(ClientOp::Read(0), 3, 4, Outcome::Value(Some(7)));
        let stale = operation(ClientOp::Read(0), 3, 4, Outcome::Value(None));
        assert!(is_linearizable(&[write, fresh], None));
        assert!(!is_linearizable(&[write, stale], None));
        let beside = Operation { start: 1, ..stale };
        assert!(is_linearizable(&[write, beside], None));
    }

    #[test]
    fn unacknowledged_write_may_or_may_not_take_effect() {
        let write = Operation {
            end: None,
            ..operation(ClientOp::Write(0, 7), 1, 2, Outcome::Done)
        };
        for value in [None, Some(7)] {
            let read = operation(ClientOp::Read(0), 3, 4, Outcome::Value(value));
            assert!(is_linearizable(&[write, read], None));
        }
    }

    #[test]
    fn create_applied_twice_is_not_linearizable() {
        let create = operation(ClientOp::Create(0, 7), 1, 2, Outcome::Exists);
        assert!(!is_linearizable(&[create], None));
    }
}
