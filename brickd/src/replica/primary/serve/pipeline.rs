//! Replicates the steps of an `Update` in one round trip. The backups apply them in order, because they
//! share a conflict key.

use std::sync::Arc;
use std::time::Duration;

use mortar_proto::data::change::Step;

use super::{NotServed, Operation, READY_TIMEOUT};
use crate::replica::Replica;
use crate::replica::core::WaitFor;
use crate::replica::primary::conflict_scheduler::KeyGuard;
use crate::replica::primary::plan::Planned;

impl Replica {
    /// Blocks until all in-sync replicas have applied the steps of `planned`. Releases `guard` once the
    /// last is applied locally.
    pub(super) fn order_pipelined(
        self: &Arc<Self>,
        planned: &Planned,
        operation: &Operation<'_>,
        guard: KeyGuard<'_>,
    ) -> Result<(), NotServed> {
        self.space
            .charge(planned.space_bytes, planned.space_objects);
        let (mut input, mut in_flight) = (operation.payload.clone(), Vec::new());
        for (at, step) in planned.steps().enumerate() {
            let payload = input.split_to(if let Step::Write(write) = step {
                write.len as usize
            } else {
                0
            });
            let origin = planned.origin_of_step(at, operation.origin);
            if origin != operation.origin {
                self.usage.add_written(payload.len() as u64);
            }
            let order = |timeout| {
                self.order(
                    &mut |_| Some(step.clone()),
                    payload.clone(),
                    origin,
                    WaitFor::Everyone,
                    timeout,
                )
            };
            let ordered = order(Duration::ZERO).or_else(|_| {
                // A joining replica waits for the changes in flight.
                in_flight.drain(..).try_for_each(|(change, waiter)| {
                    self.complete_change(&change, &waiter, None)
                })?;
                order(READY_TIMEOUT)
            });
            in_flight.push(ordered?);
        }
        let mut guard = Some(guard);
        for (at, (change, waiter)) in (1..).zip(&in_flight) {
            self.complete_change(change, waiter, guard.take_if(|_| at == in_flight.len()))?;
        }
        Ok(())
    }
}
