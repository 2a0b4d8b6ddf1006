//! Recovery of a new primary. Before it orders new changes, it applies everything it has received
//! and, with more than two replicas, distributes the longest tail that any of them holds.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use brickd_store::brick::BrickError;
use mortar_common::BrickId;
use mortar_net::Socket;
use mortar_proto::data::{EpochRef, Hello, Ordered, Role as HelloRole};
use mortar_proto::frame::{self, FrameError, Kind};
use mortar_proto::registry::Epoch;
use mortar_sys::Mutex;
use tracing::{debug, info};

use super::streams::OrderedChange;
use crate::Replica;
use crate::core::Role;

/// Delay before a failed tail request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// I/O timeout of a tail transfer, after which the request is retried.
const TAIL_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of changes in the tail. The oldest are dropped first.
const KEPT_MAX: usize = 4096;

/// Recent changes that some in-sync replica may lack, retained until all have applied them.
#[derive(Default)]
pub struct Tail {
    changes: Mutex<BTreeMap<u64, Arc<OrderedChange>>>,
}

impl Tail {
    /// Retains a change in memory for retransmission after a failover. Drops the changes up to
    /// number `complete`, which all in-sync replicas have applied, and the oldest ones beyond
    /// `KEPT_MAX`.
    pub fn push(&self, numbered: &Arc<OrderedChange>, complete: u64) {
        let mut changes = self.changes.lock();
        changes.insert(numbered.change.number, Arc::clone(numbered));
        while changes
            .first_key_value()
            .is_some_and(|(first, _)| *first <= complete)
            || changes.len() > KEPT_MAX
        {
            changes.pop_first();
        }
    }

    /// Returns those of the changes with the given `numbers` that are still retained in memory.
    pub fn get(&self, numbers: &[u64]) -> Vec<Arc<OrderedChange>> {
        let changes = self.changes.lock();
        numbers
            .iter()
            .filter_map(|number| changes.get(number).cloned())
            .collect()
    }

    /// Returns the retained changes numbered above `number`, in order.
    pub fn above(&self, number: u64) -> Vec<Arc<OrderedChange>> {
        let changes = self.changes.lock();
        changes
            .range((Bound::Excluded(number), Bound::Unbounded))
            .map(|(_, numbered)| Arc::clone(numbered))
            .collect()
    }

    /// Returns the changes to record in the heal log of a replica that is being evicted. The list
    /// may contain duplicates. It consists of:
    /// - the recent changes whose sequence numbers are in `named`;
    /// - all recent changes above number `after` that are still retained in memory;
    /// - `unacked`, the changes that the evicted replica has not acknowledged.
    ///
    /// Even an acknowledged change can make the replicas differ, if this replica crashes before
    /// applying it locally.
    pub fn possibly_divergent(
        &self,
        named: &[u64],
        after: u64,
        unacked: impl IntoIterator<Item = Arc<OrderedChange>>,
    ) -> Vec<Arc<OrderedChange>> {
        let mut concerned = self.get(named);
        concerned.extend(self.above(after));
        concerned.extend(unacked);
        concerned
    }
}

impl Replica {
    /// Prepares this replica to serve as primary. Applies every change that it or another in-sync
    /// replica received from the old primary, creates missing heal logs, and notifies the state
    /// machine.
    ///
    /// Executes [`crate::core::Command::Recover`] on a dedicated thread. Returns early if
    /// the replica stops, its disk fails, or a new epoch supersedes the recovery.
    pub(crate) fn recover(&self) {
        self.follower_state.disconnect();
        let (_, epoch) = self.role();
        while !self
            .follower_state
            .wait_until_applied(Duration::from_millis(100))
        {
            if self.is_stopped() {
                return;
            }
        }
        for member in &epoch.in_sync {
            let from = BrickId(member.brick);
            if from != self.setting().me && !self.fetch_tail(from, &epoch) {
                return;
            }
        }
        match self
            .ensure_heal_logs()
            .and_then(|()| self.refusals().inherit())
        {
            Ok(true) => {}
            Ok(false) => return,
            Err(failure) => return self.disk_failed(&failure),
        }
        let last = self
            .lock_core()
            .last_number()
            .max(self.follower_state.received_max());
        info!(
            volume = self.setting().volume_name,
            last, "primary recovery complete: all received changes are applied"
        );
        self.event(|core, now| core.on_recovered(last, now));
    }

    /// Fetches and applies the changes that in-sync replica `from` has received and this one has
    /// not, retrying until it replies. Returns `false` if the epoch changes first, or if this
    /// replica stops or its disk fails.
    fn fetch_tail(&self, from: BrickId, epoch: &Epoch) -> bool {
        while !self.is_stopped() && self.role() == (Role::Recovering, epoch.clone()) {
            match self.request_tail(from, epoch) {
                Ok(changes) => {
                    for numbered in changes {
                        if let Err(failure) = self.apply_fetched(&numbered) {
                            self.disk_failed(&failure);
                            return false;
                        }
                    }
                    return true;
                }
                Err(error) => {
                    debug!(copy = self.ports.name_of(from), %error, "primary recovery: cannot fetch a backup's latest changes; retrying")
                }
            }
            if self.stop.sleep(RETRY_DELAY) {
                return false;
            }
        }
        false
    }

    fn request_tail(
        &self,
        from: BrickId,
        epoch: &Epoch,
    ) -> Result<Vec<Arc<OrderedChange>>, FrameError> {
        let hello = Hello {
            volume: self.volume_bytes(),
            to_brick: from.0,
            from_brick: self.setting().me.0,
            epoch: Some(EpochRef {
                number: epoch.number,
                id: epoch.id,
            }),
            last_number: self.follower_state.received_max(),
            ..Hello::new(HelloRole::Tail)
        };
        let (mut connection, answer) = self.ports.connect(from, hello)?;
        if !answer.refusal.is_empty() {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, answer.refusal).into());
        }
        connection.set_read_timeout(Some(TAIL_TIMEOUT))?;
        let mut changes = Vec::new();
        loop {
            let frame = frame::receive(&mut connection)?;
            let ordered: Ordered = frame.decode()?;
            let Some(change) = ordered.change else {
                return Ok(changes);
            };
            let payload = frame.payload;
            changes.push(Arc::new(OrderedChange {
                change,
                payload,
                restore: None,
            }));
        }
    }

    fn apply_fetched(&self, numbered: &Arc<OrderedChange>) -> Result<(), BrickError> {
        if self.follower_state.note_fetched(numbered.change.number) {
            self.apply_locally(numbered)?;
            self.tail.push(numbered, 0);
        }
        Ok(())
    }

    /// Sends a recovering primary the retained changes after `hello.last_number`, on the calling
    /// thread.
    ///
    /// Refuses unless this replica is a backup in the epoch that `hello` names, which guarantees
    /// that it accepts no more changes from the old primary.
    pub fn serve_tail(&self, mut to: Socket, hello: &Hello) -> Result<(), FrameError> {
        let refusal = {
            let core = self.lock_core();
            let known = Some(core.epoch_ref()) == hello.epoch;
            if known && *core.role() == Role::Backup {
                String::new()
            } else {
                format!(
                    "cannot send recent changes to the new primary: this replica is not a backup \
                     in the requested epoch (it is {:?} in epoch {})",
                    core.role(),
                    core.epoch().number
                )
            }
        };
        let accepted = refusal.is_empty();
        let answer = Hello {
            from_brick: self.setting().me.0,
            from_incarnation: self.setting().incarnation.0,
            refusal,
            ..Hello::new(HelloRole::Tail)
        };
        frame::send(&mut to, Kind::Hello, &answer, &[])?;
        if !accepted {
            return Ok(());
        }
        to.set_write_timeout(Some(TAIL_TIMEOUT))?;
        for numbered in self.tail.above(hello.last_number) {
            let change = Some(numbered.change.clone());
            let ordered = Ordered {
                change,
                ..Default::default()
            };
            frame::send(&mut to, Kind::Ordered, &ordered, &[&numbered.payload])?;
        }
        frame::send(&mut to, Kind::Ordered, &Ordered::default(), &[])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::Change;

    fn numbered(number: u64) -> Arc<OrderedChange> {
        Arc::new(OrderedChange {
            change: Change {
                number,
                ..Default::default()
            },
            payload: bytes::Bytes::new(),
            restore: None,
        })
    }

    fn numbers(changes: Vec<Arc<OrderedChange>>) -> Vec<u64> {
        let mut numbers: Vec<u64> = changes.iter().map(|kept| kept.change.number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        numbers
    }

    #[test]
    fn changes_applied_on_all_replicas_are_dropped() {
        let tail = Tail::default();
        (1..=5).for_each(|number| tail.push(&numbered(number), number.saturating_sub(3)));
        assert_eq!(numbers(tail.above(0)), [3, 4, 5]);
        assert_eq!(numbers(tail.above(4)), [5]);
        assert_eq!(numbers(tail.get(&[1, 3, 9])), [3]);
    }

    /// The evicted replica acknowledged change 4 as applied, but this one has not applied it. The
    /// core does not name it, yet it must be marked dirty.
    #[test]
    fn change_acked_only_by_an_evicted_replica_is_marked_dirty() {
        let tail = Tail::default();
        (3..=5).for_each(|number| tail.push(&numbered(number), 2));
        let concerned = tail.possibly_divergent(&[5], 0, [numbered(7)]);
        assert_eq!(numbers(concerned), [3, 4, 5, 7]);
    }
}
