//! The entry point of client requests: passes each operation down to the replica, and adds to the
//! reply what only a distributed volume needs.

use brickd_namespace::plan;
use brickd_replica::{Executed, NotServed, Operation, Pipeline, RequestHandler};
use brickd_store::brick::offline::handle_path;
use bytes::Bytes;
use mortar_common::name::PATHINFO_XATTR;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::OpClass;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Request};
use mortar_proto::service_locks::ServiceLockStanding;

use super::Distributor;
use super::core::{generation, invalidation, location, migration, operation, other_sets, recovery};

/// Maximum number of directory entries read to find the name of a file for `PATHINFO_XATTR`.
const PATHINFO_ENTRIES_MAX: usize = 20_000;

impl RequestHandler for Distributor {
    fn layout_version(&self) -> u64 {
        self.layout.version()
    }

    fn owns(&self, gfid: Gfid, object: &data::Object) -> bool {
        self.layout.get().is_none_or(|layout| {
            let home = match layout.has_migrated() {
                true => SetIndex::from_home(object.home),
                false => Some(layout.home_of(gfid)),
            };
            home == Some(self.index()) && self.migrations.record_of(gfid).is_none()
        })
    }

    fn handle(
        &self,
        request: &Request,
        input: Bytes,
        output: &mut Vec<u8>,
    ) -> Result<Vec<data::Result>, NotServed> {
        let layout = self.layout.at_least(request.layout_version);
        let layout = layout.map_err(NotServed::without_effect)?;
        let is_internal = |op| plan::is_inter_set_op(op) || plan::addresses_internal_object(op);
        if !request.for_set && request.ops.iter().any(is_internal) {
            return Ok(vec![plan::error_reply(FsError::NotPermitted)]);
        }
        if let Some(counter) = request.backup_counter {
            return Ok(vec![self.replica.read_as_backup(request, counter, output)?]);
        }
        // If the volume gets a layout meanwhile, 0 makes every link count suspect.
        let unlink_count = layout.map_or(0, |_| {
            self.replica.lock_session_state().completed_unlink_count()
        });
        let mut pipeline = Pipeline::new(&self.replica);
        let execute = move |operation: &Operation<'_>| match operation.logged() {
            Some(_) => self.execute_logged(operation, &mut pipeline),
            None if request.service_locks.is_empty() => self.execute(operation, output),
            None => self.execute_for_service(operation, output),
        };
        self.replica
            .run_request(request, input, execute, |results| {
                if !request.logged.is_empty() {
                    plan::describe_batch(&request.ops, results, self.store());
                }
                self.attach_delegation_terms(&request.ops, results);
                if let Some(layout) = self.layout.get() {
                    self.fix_link_counts(&layout, results, unlink_count);
                    self.attach_placement_hints(&layout, &request.ops, results);
                    location::attach_homes(self, &layout, request, results);
                }
            })
    }
}

impl Distributor {
    /// Executes `operation` for a process that runs under `mortar lock`. A change fails with EIO if
    /// one of the process's service locks has ended. Otherwise the next holders of those locks wait
    /// for the change. See `registry/src/service_locks/fences.rs`.
    fn execute_for_service(
        &self,
        operation: &Operation<'_>,
        output: &mut Vec<u8>,
    ) -> Result<Executed, NotServed> {
        let is_change = operation.op.op.as_ref().map(OpClass::of) == Some(OpClass::Change);
        if !is_change || self.was_executed(operation) {
            return self.execute(operation, output);
        }
        let mut passes = Vec::new();
        for service_lock in &operation.request.service_locks {
            match self.replica.standing_of(*service_lock) {
                ServiceLockStanding::Held(pass) => passes.push(pass),
                ServiceLockStanding::Foreign => {}
                ServiceLockStanding::Ended => {
                    tracing::debug!(
                        "refusing a change with EIO: it comes from a process run \
                        under 'mortar lock' whose service lock has ended"
                    );
                    return Ok(Executed::unconfirmed(plan::error_reply(FsError::Io)));
                }
                ServiceLockStanding::Unknown(why) => {
                    let why = format!("cannot confirm the service lock of the caller: {why}");
                    return Err(NotServed::not_ready(why).without_effect());
                }
            }
        }
        let confirmed = Operation {
            passes: &passes,
            payload: operation.payload.clone(),
            ..*operation
        };
        self.execute(&confirmed, output)
    }

    fn execute(
        &self,
        operation: &Operation<'_>,
        output: &mut Vec<u8>,
    ) -> Result<Executed, NotServed> {
        if operation.request.for_set && matches!(operation.op.op, Some(OpKind::Delegate(_))) {
            return self
                .replica
                .delegations()
                .drain_mounts()
                .map(|()| Executed::unconfirmed(data::Result::default()));
        }
        if matches!(
            operation.op.op,
            Some(OpKind::Setlock(_) | OpKind::Getlock(_))
        ) && self.layout.get().is_some_and(|it| it.sets().count() > 1)
            && let Some(postponed) = self.replica.postpone_for_lock_grace(operation)
        {
            return postponed;
        }
        if self.is_write_protected(operation) {
            return Ok(Executed::unconfirmed(plan::error_reply(FsError::ReadOnly)));
        }
        let _passage = self.gate.enter(operation);
        if let Some(error) = self
            .fence_refusal(operation)
            .map_err(NotServed::without_effect)?
        {
            return Ok(Executed::unconfirmed(plan::error_reply(error)));
        }
        let executed = self.execute_once(operation, output);
        let Some(id) = executed.as_ref().err().and_then(|it| it.frozen) else {
            return executed;
        };
        // A cutover normally ends well before the client would retry.
        migration::wait_for_cutover(self, id);
        self.execute_once(operation, output)
    }

    /// Delays `operation` until this primary knows which objects it serves. The caller must hold
    /// none of the locks that order changes (conflict keys).
    pub(super) fn admit(&self, operation: &Operation<'_>) -> Result<(), NotServed> {
        if self.layout.get().is_some_and(|it| it.has_migrated()) {
            migration::load_table(self)?;
        }
        generation::admit(self, operation.op)
    }

    fn execute_once(
        &self,
        operation: &Operation<'_>,
        output: &mut Vec<u8>,
    ) -> Result<Executed, NotServed> {
        self.admit(operation)?;
        if let Some(served) = self.serve_snapshots(operation, output) {
            return served;
        }
        if !plan::is_read(operation.op) {
            let layout = self.layout.for_change(operation)?;
            let is_compound = layout.is_some()
                && !operation.request.for_set
                && match operation.op.op {
                    Some(OpKind::Rename(_) | OpKind::Rmdir(_)) => true,
                    // A snapshot waits for the logs, and no logged change needs a second set.
                    Some(OpKind::Link(_) | OpKind::Unlink(_)) => operation.logged().is_none(),
                    _ => false,
                };
            let _pass = is_compound.then(|| self.replica.snapshots().begin_compound_change());
            let executed = operation::execute(self, layout.as_deref(), operation)?;
            if layout.is_some() {
                self.watch_growth(operation, &executed.result)?;
            }
            return Ok(executed);
        }
        invalidation::receive(self, operation.op)?;
        let layout = self.layout.get();
        if let Some(OpKind::Getattr(get)) = &operation.op.op
            && let Some((file, session)) = get.gfid.zip(operation.requester())
            && layout.is_some()
            && !operation.request.for_set
        {
            recovery::check_pending_unlinks(self, file, session)?;
        }
        let others = other_sets(self, layout.as_deref(), operation, &[]);
        let mut result = self.replica.execute_read(operation, others, output)?;
        if let Some(OpKind::ListUsage(request)) = &operation.op.op
            && result.errno == 0
        {
            result.ok = Some(self.answer_usage_request(request));
        }
        if let Some(OpKind::Getxattr(get)) = &operation.op.op
            && get.name == PATHINFO_XATTR
            && matches!(result.errno, 0 | libc::ENODATA)
            && let Some(gfid) = get.gfid.or(operation.previous)
        {
            let path = self.brick_path(gfid);
            (result.errno, result.ok) = (0, Some(data::result::Ok::Bytes(path.into())));
        }
        Ok(Executed::unconfirmed(result))
    }

    /// Returns a path of `gfid` within the brick. That is a named path if a short search finds one
    /// that is valid UTF-8, and otherwise the path by which the brick addresses the gfid.
    fn brick_path(&self, gfid: Gfid) -> String {
        let mut found = self.store().find_paths(&[gfid], PATHINFO_ENTRIES_MAX);
        let path = found.remove(&gfid);
        let path = path.filter(|path| !path.contains(char::REPLACEMENT_CHARACTER));
        path.unwrap_or_else(|| handle_path(gfid))
    }
}
