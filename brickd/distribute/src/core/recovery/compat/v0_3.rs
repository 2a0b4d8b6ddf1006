//! Corrects the name of the root's pointer directory.
//!
//! Stored state: releases up to 0.3.0 named it after the versions directory, if that got a pointer
//! first.
//!
//! Test: `a_pointer_directory_that_was_named_after_the_versions_directory_is_renamed`.

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::unseen_rename;
use bytes::Bytes;
use mortar_common::Gfid;
use tracing::debug;

use crate::Distributor;
use crate::core::order_planned;

/// Renames the hidden directory for the root's cross-set entries to the root's gfid, if an older
/// release has misnamed it. After a failure, the next primary retries.
pub fn rename_root_pointer_dir(set: &Distributor) {
    let wrong = Bytes::from(Gfid::SPLIT.to_string());
    let right = Bytes::from(Gfid::ROOT.to_string());
    let misnamed = || {
        let found = set.store().lookup(Gfid::POINTERS, &wrong).ok();
        found.filter(|it| it.gfid == Some(Gfid::ROOT.pointer_dir()))
    };
    if misnamed().is_none() {
        return;
    }
    let rename = |it| unseen_rename(&it, (Gfid::POINTERS, &wrong), (Gfid::POINTERS, &right));
    let renamed = order_planned(set, None, Keys::none(), |_| {
        Ok(Vec::from_iter(misnamed().map(rename)))
    });
    if let Err(error) = renamed {
        debug!(%error, "cannot correct the name that an older release gave to a hidden \
            directory on the brick (it holds the root directory's entries for objects in other \
            replica sets); the next primary will retry");
    }
}
