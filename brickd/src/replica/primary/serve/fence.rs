//! Holds creates back while the volume's layout is fenced.
//!
//! An object lives where the layout of its gfid's clock says. So a new layout must begin after every
//! gfid that any set has accepted, whatever the clocks of clients and hosts say.

use std::sync::{Arc, Mutex};

use mortar_common::Gfid;
use mortar_common::ids::later;
use mortar_common::placement::Layout;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Op, ReplyStatus};

use super::Unanswered;
use crate::replica::{Replica, lock};

/// The latest clock in the gfid of a create that this copy has begun. It may be on no disk yet.
#[derive(Default)]
pub struct NewestCreate(Mutex<Option<u64>>);

impl Replica {
    /// The layout by which an operation is to be planned.
    pub(super) fn layout_for(&self, op: &Op) -> Result<Option<Arc<Layout>>, Unanswered> {
        let Some(gfid) = created_by(op).filter(|gfid| gfid.is_placed()) else {
            return Ok(self.layout());
        };
        loop {
            // Under this lock, a create either sees the fence or is seen by who asks behind it.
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
                Unanswered::new(
                    ReplyStatus::ReplyNotReady,
                    "the volume is getting more bricks",
                )
            })?;
        }
    }

    /// The latest clock of a create that was begun before this version of the layout.
    ///
    /// # Errors
    /// This copy does not know that version yet.
    pub fn newest_create_us(&self, layout_version: u64) -> Result<Option<u64>, String> {
        self.wait_for_layout(layout_version)
            .map_err(|it| it.reason)?;
        Ok(*lock(&self.newest_create.0))
    }
}

/// What another set asks for was counted there.
fn created_by(op: &Op) -> Option<Gfid> {
    match &op.op {
        Some(OpKind::Create(create)) => create.gfid,
        _ => None,
    }
}
