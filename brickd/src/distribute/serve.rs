//! The entry point of client requests: passes each operation down to the replica, and adds to the
//! reply what only a distributed volume needs.

use bytes::Bytes;
use mortar_common::name::PATHINFO_XATTR;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Hello, Request, Role};
use mortar_proto::wire::LEVEL_SETS;

use super::core::{LocalSet, handover, invalidation, location, operation, other_sets};
use super::{Distributor, run};
use crate::brick::offline::handle_path;
use crate::replica::keys::{Key, Keys, Mode};
use crate::replica::primary::plan;
use crate::replica::{Executed, NotServed, Operation, RequestHandler};

/// Maximum number of directory entries read to find the name of a file for `PATHINFO_XATTR`.
const PATHINFO_ENTRIES_MAX: usize = 20_000;

impl RequestHandler for Distributor {
    /// Refuses clients that are too old to support added replica sets, once the layout has changed
    /// or files have migrated. Such a client would miss files.
    fn refusal(&self, hello: &Hello) -> Option<&'static str> {
        let layout = self.layout.get()?;
        let is_too_old = hello.role() == Role::Client && hello.version_support().level < LEVEL_SETS;
        (is_too_old && (layout.has_changed() || layout.has_migrated())).then_some(
            "this volume has been expanded with more replica sets, which this client does not \
             support: upgrade Mortar on the client",
        )
    }

    fn layout_version(&self) -> u64 {
        self.layout.version()
    }

    fn handle(
        &self,
        request: &Request,
        input: Bytes,
        output: &mut Vec<u8>,
    ) -> Result<Vec<data::Result>, NotServed> {
        let layout = self.layout.at_least(request.layout_version);
        let is_distributed = layout.map_err(NotServed::without_effect)?.is_some();
        if is_distributed && !request.for_set && request.ops.iter().any(plan::is_internal_op) {
            return Ok(vec![plan::error_reply(FsError::NotPermitted)]);
        }
        let unlink_count = self.replica.lock_session_state().completed_unlink_count();
        let execute = |operation: &Operation<'_>| self.execute(operation, output);
        self.replica
            .run_request(request, input, execute, |results| {
                if let Some(layout) = self.layout.get() {
                    self.fix_link_counts(&layout, results, unlink_count);
                    self.attach_placement_hints(&layout, &request.ops, results);
                    run(location::attach_homes(self, &layout, &request.ops, results));
                }
            })
    }
}

impl Distributor {
    fn execute(
        &self,
        operation: &Operation<'_>,
        output: &mut Vec<u8>,
    ) -> Result<Executed, NotServed> {
        let executed = self.execute_once(operation, output);
        let Some(file) = executed.as_ref().err().and_then(|it| it.frozen) else {
            return executed;
        };
        // A handover normally ends well before the client would retry.
        drop(run(handover::lock(self, file)));
        self.execute_once(operation, output)
    }

    fn execute_once(
        &self,
        operation: &Operation<'_>,
        output: &mut Vec<u8>,
    ) -> Result<Executed, NotServed> {
        if !plan::is_read(operation.op) {
            let layout = self.layout.for_change(operation.op)?;
            return run(operation::execute(self, layout.as_deref(), operation));
        }
        run(invalidation::receive(self, operation.op))?;
        let layout = self.layout.get();
        let others = other_sets(self, layout.as_deref(), operation, &[]);
        let mut result = self.replica.execute_read(operation, others, output)?;
        if layout.is_some()
            && let Some(keys) = self.keys_to_repeat_under(operation, &result)
        {
            let _guard = self.replica.lock_keys(keys);
            result = self.replica.execute_read(operation, others, output)?;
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

    /// Returns a path of `gfid` within the brick. That is its handle, unless a short search finds a
    /// name that is valid UTF-8.
    fn brick_path(&self, gfid: Gfid) -> String {
        let mut found = self.store().find_paths(&[gfid], PATHINFO_ENTRIES_MAX);
        let path = found.remove(&gfid);
        let path = path.filter(|path| !path.contains(char::REPLACEMENT_CHARACTER));
        path.unwrap_or_else(|| handle_path(gfid))
    }

    /// Returns the conflict keys under which a lookup or listing must be repeated, if its `result`
    /// may lack an entry. Both read a directory and then its pointers, so they miss a pointer that a
    /// local object replaces in between.
    fn keys_to_repeat_under(
        &self,
        operation: &Operation<'_>,
        result: &data::Result,
    ) -> Option<Keys> {
        let (directory, keys) = match &operation.op.op {
            Some(OpKind::Lookup(lookup)) if result.errno == libc::ENOENT => {
                let parent = lookup.parent.or(operation.previous)?;
                (parent, Keys::for_entry(parent, &lookup.name))
            }
            Some(OpKind::Readdir(_)) => {
                let before = result.objects.first()?;
                let directory = before.gfid?;
                if self.store().object(directory).ok()?.data_counter == before.data_counter {
                    return None;
                }
                let mut keys = Keys::none();
                keys.add(Key::Object(directory), Mode::Change);
                (directory, keys)
            }
            _ => return None,
        };
        let pointers = plan::pointer_dir_of(directory);
        (!plan::is_internal(directory) && self.store().object(pointers).is_ok()).then_some(keys)
    }
}
