//! Replicates many steps in one round trip: those of an `Update`, or of the entries of a change
//! log. The backups apply them in order, because they share a conflict key.
//!
//! An entry joins the pipeline only if its conflict keys are free at once. Otherwise a create would
//! be planned before its directory exists, or two batches would wait for each other's keys.
//!
//! When a step fails, later entries may already count as successful. So its errno goes into the
//! reply cache, and the client is told to retransmit the request, which then stops at the right
//! entry.

use std::sync::Arc;
use std::time::Duration;

use brickd_namespace::Origin;
use brickd_namespace::plan::{OtherSets, Planned};
use mortar_common::FsError;
use mortar_proto::data::change::Step;
use mortar_proto::data::{LogStamp, SettledStep};

use super::{Operation, READY_TIMEOUT};
use crate::Replica;
use crate::core::{NotServing, WaitFor};
use crate::primary::conflict_scheduler::KeyGuard;
use crate::primary::leases::Recalled;
use crate::primary::order::{ChangeError, Provenance};
use crate::primary::pending::Waiter;
use crate::primary::snapshots::{HistoryFailure, Pass};
use crate::primary::space::Charge;
use crate::primary::streams::OrderedChange;

/// Makes the client send its request again.
const RETRANSMIT: ChangeError = ChangeError::NotNow(NotServing::Wait);

/// What an operation holds until its steps are applied locally.
pub(super) struct Guards<'a> {
    pub _keys: KeyGuard<'a>,
    pub _recalled: Option<Recalled<'a>>,
    pub _pass: Option<Pass>,
}

/// The steps that one request has in flight. Dropping it completes them.
pub struct Pipeline<'a> {
    replica: &'a Replica,
    /// Each with the operation that fails with it. There is none for a step that only cleans up.
    in_flight: Vec<(Arc<OrderedChange>, Arc<Waiter>, Origin)>,
    held: Vec<(Guards<'a>, Charge<'a>)>,
}

impl<'a> Pipeline<'a> {
    /// Creates an empty pipeline, which replicates a client's logged changes on `replica` without
    /// waiting for each one's acks.
    pub fn new(replica: &'a Replica) -> Self {
        Pipeline {
            replica,
            in_flight: Vec::new(),
            held: Vec::new(),
        }
    }

    /// Returns whether the pipeline is idle: it holds no conflict key (request lock) for a change
    /// in flight.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Starts replicating `operation`, an entry of a client's change log, without waiting for acks.
    /// Returns `false`, without starting it, if the operation would have to wait or needs special
    /// handling.
    ///
    /// # Errors
    /// The failure of this or an earlier operation.
    pub fn try_add(
        &mut self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
    ) -> Result<bool, HistoryFailure> {
        let Some((planned, guards)) = self.replica.admit_at_once(operation, others) else {
            return Ok(false);
        };
        self.order(&planned, operation, guards)?;
        Ok(true)
    }

    /// Blocks until all in-sync replicas have applied the steps in flight.
    ///
    /// # Errors
    /// The failure of one of them.
    pub fn complete(&mut self) -> Result<(), HistoryFailure> {
        Ok(self.drain()?)
    }

    pub(super) fn order(
        &mut self,
        planned: &Planned,
        operation: &Operation<'_>,
        guards: Guards<'a>,
    ) -> Result<(), ChangeError> {
        let replica = self.replica;
        let mut input = operation.payload.clone();
        let charge = replica.space().charge_plan(planned);
        for (at, step) in planned.steps().enumerate() {
            let payload = input.split_to(if let Step::Write(write) = step {
                write.len as usize
            } else {
                0
            });
            let origin = planned.origin_of_step(at, operation.origin);
            if origin != operation.origin {
                replica.usage.add_written(payload.len() as u64);
            }
            let stamp = operation.logged().map(|it| LogStamp {
                session: operation.origin.session,
                time: it
                    .amended
                    .filter(|_| !matches!(step, Step::Create(_)))
                    .or(it.time),
            });
            let order = |timeout| {
                replica.order_with(
                    &mut |_| Some(step.clone()),
                    payload.clone(),
                    Provenance {
                        origin,
                        logged: stamp,
                        revocation: None,
                        restore: None,
                    },
                    WaitFor::Everyone,
                    timeout,
                )
            };
            // A joining replica waits for the changes in flight.
            let (change, waiter) = order(Duration::ZERO)
                .or_else(|_| self.drain().and_then(|()| order(READY_TIMEOUT)))?;
            let fails = (at <= planned.commit_step).then_some(operation.origin);
            self.in_flight
                .push((change, waiter, fails.unwrap_or_default()));
        }
        self.held.push((guards, charge));
        Ok(())
    }

    pub(super) fn drain(&mut self) -> Result<(), ChangeError> {
        let replica = self.replica;
        let changes = std::mem::take(&mut self.in_flight);
        let (guards, _charges): (Vec<_>, Vec<_>) = self.held.drain(..).unzip();
        replica.streams.flush();
        for (done, (change, waiter, fails)) in (1..).zip(&changes) {
            let applied = replica.apply_when_held(change, waiter);
            if let Err(ChangeError::NoSpace) = applied {
                // A later change would record a success in the reply cache.
                changes[done..]
                    .iter()
                    .try_for_each(|it| replica.space().discard_when_possible(&it.0))?;
                if change.change.logged.is_some() {
                    return Err(self.fail_at(*fails, FsError::NoSpace));
                }
            }
            applied?;
        }
        let numbers = changes.iter().map(|it| (it.0.change.number, it.2));
        let is_declined = |(number, _): (u64, Origin)| replica.refusals().own(number).is_some();
        let _guards = Some(guards).filter(|_| numbers.clone().any(is_declined));
        changes
            .iter()
            .rev()
            .try_for_each(|it| replica.wait_for_backups(&it.1))?;
        match replica.refusals().decide(numbers) {
            Err(ChangeError::Declined(_)) => Err(RETRANSMIT),
            decided => decided,
        }
    }

    /// Records `error` in the reply cache as the result of the operation `origin`, and returns the
    /// failure that makes the client retransmit. The retransmission then gets `error`.
    fn fail_at(&self, origin: Origin, error: FsError) -> ChangeError {
        let settled = Step::Settled(SettledStep {
            errno: error.errno(),
            ..SettledStep::default()
        });
        // If this fails, the retransmission executes the operation again.
        let _ = self.replica.order_step(settled, origin, None);
        RETRANSMIT
    }
}

impl Drop for Pipeline<'_> {
    fn drop(&mut self) {
        // The request has failed if anything is left.
        if !self.in_flight.is_empty() {
            let _ = self.drain();
        }
    }
}
