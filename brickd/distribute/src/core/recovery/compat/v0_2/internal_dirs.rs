//! Makes the internal directories of a brick private.
//!
//! Stored state: releases up to 0.2.0 created them world-readable.
//!
//! Test: `hidden_directories_are_private_and_do_not_collide_with_users_names`.

use brickd_namespace::plan::INTERNAL_DIR_MODE;
use brickd_replica::NotServed;
use mortar_common::Gfid;
use mortar_proto::data::SetAttrStep;
use mortar_proto::data::change::Step;
use tracing::debug;

use crate::Distributor;
use crate::core::order_if;

/// Sets the internal directories `Gfid::REMOTE` and `Gfid::POINTERS` to mode 0700 on all replicas.
/// After a failure, the next primary retries.
pub fn restrict_internal_dirs(set: &Distributor) {
    for gfid in [Gfid::REMOTE, Gfid::POINTERS] {
        let chmod = Step::Setattr(SetAttrStep {
            gfid: Some(gfid),
            mode: Some(INTERNAL_DIR_MODE),
            ..SetAttrStep::default()
        });
        let is_open = || {
            let found = set.store().object(gfid);
            found.is_ok_and(|dir| dir.mode & 0o777 != INTERNAL_DIR_MODE)
        };
        if is_open()
            && let Err(NotServed { reason, .. }) = order_if(set, chmod, is_open)
        {
            debug!(
                reason,
                "cannot restrict one of Mortar's hidden directories on the brick to mode 0700: \
                 it keeps its permissions until the next primary retries"
            );
        }
    }
}
