//! Keeps clients that predate geo-replication away from a secondary volume.
//!
//! Old clients: those of releases up to 0.3.0 would ask a secondary for its live files, which may
//! be in the middle of a round.
//!
//! Test: `wrong_tokens_and_old_clients_get_one_clear_message`.

use mortar_proto::data::{Hello, Role};
use mortar_proto::registry::View;
use mortar_proto::wire::LEVEL_GEO;

use crate::host::admission::AccessDenied;

/// Rejects a client that is too old for geo-replication if the volume is a secondary.
pub fn check_secondary_support(hello: &Hello, view: &View) -> Result<(), AccessDenied> {
    let is_old = hello.role() == Role::Client && hello.version_support().level < LEVEL_GEO;
    match is_old
        && view
            .volumes
            .values()
            .any(|it| it.id == hello.volume && it.as_secondary().is_some())
    {
        true => Err(AccessDenied::NotAllowed(
            "this volume is a secondary of geo-replication, which this client does not support: \
             upgrade Mortar on the client"
                .to_owned(),
        )),
        false => Ok(()),
    }
}
