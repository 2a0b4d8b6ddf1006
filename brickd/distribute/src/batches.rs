//! Executes the batches of change logs. Their entries have been acknowledged, so they pass the read-only option
//! and all fences. Those stop the grants of delegations instead.

use brickd_namespace::plan;
use brickd_replica::{Executed, HistoryFailure, NotServed, Operation, Pipeline, PrimaryProof};
use mortar_proto::data::op::Op;
use mortar_proto::data::{self, RmDir};

use super::Distributor;
use super::core::{operation, other_sets};

impl Distributor {
    /// Keeps `directory`, which has just migrated here, from being delegated to a client for local
    /// changes until other clients' cached entries of it have expired.
    pub(crate) fn expect_cached_names(&self, directory: mortar_common::Gfid) {
        self.replica.leases().expect_cached_names(directory);
    }

    /// Executes `entry`, one of a batch of changes that a mount has made under a directory
    /// delegation. Unless it fails or is the last of the batch, its replication may still be in
    /// flight in `pipeline` on return.
    pub(super) fn execute_logged(
        &self,
        entry: &Operation<'_>,
        pipeline: &mut Pipeline<'_>,
    ) -> Result<Executed, NotServed> {
        match self.add_entry(entry, pipeline) {
            Ok(executed) => Ok(executed),
            Err(HistoryFailure::Refused(error)) => {
                Ok(Executed::unconfirmed(plan::error_reply(error)))
            }
            Err(HistoryFailure::NotServed(status)) => Err(status),
        }
    }

    fn add_entry(
        &self,
        entry: &Operation<'_>,
        pipeline: &mut Pipeline<'_>,
    ) -> Result<Executed, HistoryFailure> {
        if !matches!(
            entry.op.op,
            Some(
                Op::Create(_)
                    | Op::Write(_)
                    | Op::Setattr(_)
                    | Op::Link(_)
                    | Op::Unlink(_)
                    | Op::Rmdir(_)
                    | Op::Rename(_)
            )
        ) {
            pipeline.complete()?;
            return Err(mortar_common::FsError::Invalid.into());
        }
        let layout = self.layout.for_change(entry)?;
        let others = other_sets(self, layout.as_deref(), entry, &[]);
        if pipeline.is_empty() || !pipeline.try_add(entry, others)? {
            pipeline.complete()?;
            self.admit(entry)?;
            if !pipeline.try_add(entry, others)? {
                let execute = || operation::execute(self, layout.as_deref(), entry);
                if let Some(Op::Rmdir(RmDir {
                    gfid: Some(directory),
                    ..
                })) = entry.op.op
                {
                    return Ok(self
                        .replica
                        .delegations()
                        .while_removing(directory, execute)?);
                }
                return Ok(execute()?);
            }
        }
        if entry.origin.index as usize + 1 == entry.request.ops.len() {
            pipeline.complete()?;
        }
        Ok(Executed {
            result: data::Result::default(),
            lease: PrimaryProof::Confirmed,
        })
    }
}
