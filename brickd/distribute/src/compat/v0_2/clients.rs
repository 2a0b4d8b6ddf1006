//! Decides whether a client that cannot find every object may mount a distributed volume.
//!
//! Old clients: those of release 0.1.0 do not support added replica sets or migrated objects, and
//! those of release 0.2.0 cannot follow a directory that migrates.
//!
//! Test: `a_whole_set_moves_to_other_disks_while_an_old_client_is_mounted`.

use mortar_common::placement::Layout;
use mortar_proto::wire::{LEVEL_MIGRATIONS, LEVEL_SETS};

use crate::Distributor;

/// Returns the reason to refuse a client of the feature level `level`, if it is too old to find all
/// files of the volume. An old client that is admitted is first recorded in the registry.
pub fn admit_or_refuse_client(
    set: &Distributor,
    layout: &Layout,
    level: u32,
) -> Option<&'static str> {
    if level < LEVEL_SETS && (layout.has_changed() || layout.has_migrated()) {
        return Some(
            "this volume has been expanded with more replica sets, which this client does not \
             support: upgrade Mortar on the client",
        );
    }
    if level >= LEVEL_MIGRATIONS || layout.admits_old_clients() {
        return None;
    }
    if layout.moves_directories() {
        return Some(
            "this volume migrates directories between replica sets, which this client does not \
             support: upgrade Mortar on the client",
        );
    }
    let is_admitted =
        set.ports.admit_old_clients().is_ok() && set.layout.wait_for(Layout::admits_old_clients);
    (!is_admitted).then_some(
        "the first mount by an older release needs a registry quorum: see 'mortar registry \
         status', or upgrade Mortar on the client",
    )
}
