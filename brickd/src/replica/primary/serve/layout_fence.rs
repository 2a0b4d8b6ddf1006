//! Blocks creates while the volume's layout is fenced for a layout change.
//!
//! An object's home follows from the layout that was in effect at its gfid's timestamp. A new
//! layout must therefore start after the timestamp of every gfid that any set has accepted,
//! regardless of clock skew between clients and hosts.

use std::sync::{Arc, Mutex};

use mortar_common::Gfid;
use mortar_common::ids::later;
use mortar_common::placement::Layout;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Op, ReplyStatus};

use super::NotServed;
use crate::replica::{Replica, lock};

/// The latest gfid timestamp of any create that this replica has started. That create may not be on
/// disk yet.
#[derive(Default)]
pub struct NewestCreate(Mutex<Option<u64>>);

impl Replica {
    /// Returns the layout (the mapping of objects to replica sets) to use for `op`, or `None` if
    /// the volume has only one set.
    ///
    /// If `op` is a create, first waits for any layout change in progress, and fails on a timeout.
    /// Then records the create's timestamp for [`Self::newest_create_us`].
    pub(super) fn layout_for(&self, op: &Op) -> Result<Option<Arc<Layout>>, NotServed> {
        let Some(gfid) = created_by(op).filter(|gfid| gfid.is_placed()) else {
            return Ok(self.layout());
        };
        loop {
            // This lock ensures that a create either sees the fence or is seen by a query made
            // after the fence.
            let mut newest_us = lock(&self.newest_create.0);
            let version = self.layout_version();
            let layout = self.layout();
            if !layout.as_ref().is_some_and(|layout| layout.is_fenced()) {
                *newest_us = newest_us
                    .iter()
                    .copied()
                    .chain([gfid.clock_us()])
                    .reduce(later);
                return Ok(layout);
            }
            drop(newest_us);
            self.wait_for_layout(version + 1).map_err(|_| {
                NotServed::new(
                    ReplyStatus::ReplyNotReady,
                    "creates are paused while the volume's layout is being changed",
                )
            })?;
        }
    }

    /// Returns the timestamp (µs) of the newest create that this replica has started, if any. First
    /// waits for `layout_version`, which pauses creates during a layout change.
    ///
    /// The new layout must take effect after this timestamp, because clients find an object through
    /// the layout that was in effect when the object was created.
    ///
    /// # Errors
    /// Fails if `layout_version` does not arrive in time.
    pub fn newest_create_us(&self, layout_version: u64) -> Result<Option<u64>, String> {
        self.wait_for_layout(layout_version)
            .map_err(|it| it.reason)?;
        Ok(*lock(&self.newest_create.0))
    }
}

/// Returns the gfid of the new object if `op` is a create sent by a client, otherwise `None`.
///
/// A create forwarded by another replica set yields `None`, because the forwarding set has already
/// ordered the create against layout changes.
fn created_by(op: &Op) -> Option<Gfid> {
    match &op.op {
        Some(OpKind::Create(create)) => create.gfid,
        _ => None,
    }
}
