//! Replicates the steps of an `Update` in one round trip. The backups apply them in order, because they
//! share a conflict key.

use std::sync::Arc;
use std::time::Duration;

use brickd_namespace::plan::Planned;
use mortar_proto::data::change::Step;

use super::{Operation, READY_TIMEOUT};
use crate::Replica;
use crate::core::WaitFor;
use crate::primary::conflict_scheduler::KeyGuard;
use crate::primary::order::ChangeError;
use crate::primary::pending::Waiter;
use crate::primary::streams::OrderedChange;

impl Replica {
    /// Blocks until all in-sync replicas have applied the steps of `planned`. Releases `guard` once the
    /// last is applied locally.
    pub(super) fn order_pipelined(
        self: &Arc<Self>,
        planned: &Planned,
        operation: &Operation<'_>,
        guard: KeyGuard<'_>,
    ) -> Result<(), ChangeError> {
        let _charge = self.charge_space(planned);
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
                self.complete_all(&std::mem::take(&mut in_flight), None)?;
                order(READY_TIMEOUT)
            });
            in_flight.push(ordered?);
        }
        self.complete_all(&in_flight, Some(guard))
    }

    /// Completes `changes` in sequence. Releases `guard` once the last is applied locally.
    fn complete_all(
        self: &Arc<Self>,
        changes: &[(Arc<OrderedChange>, Arc<Waiter>)],
        mut guard: Option<KeyGuard<'_>>,
    ) -> Result<(), ChangeError> {
        for (done, (change, waiter)) in (1..).zip(changes) {
            match self.complete_change(change, waiter, guard.take_if(|_| done == changes.len())) {
                Ok(()) => {}
                Err(ChangeError::NoSpace) => {
                    // The last change would record a success in the reply cache.
                    let mut rest = changes[done..].iter();
                    rest.try_for_each(|(change, _)| self.discard_when_possible(change))?;
                    return Err(ChangeError::NoSpace);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
