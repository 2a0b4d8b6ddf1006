//! Deletes the volume of a clone that has failed.
//!
//! Old peers: while a peer runs release 0.4.0, a clone job that has given up only empties its
//! volume. Otherwise the job normally deletes the volume itself.
//!
//! No test is known to run this.

use mortar_proto::control::VolumeName;

use crate::session::Session;

/// Deletes the volume `clone`, which a failed clone job has left empty. Returns whether the
/// deletion succeeded.
pub async fn delete_failed_clone(clone: &str, session: &Session<'_>) -> bool {
    let Ok(mut client) = session.client().await else {
        return false;
    };
    let volume = clone.to_owned();
    let deleted = session
        .call(client.volume_delete(VolumeName { volume }))
        .await;
    deleted.is_ok_and(|it| !it.failed)
}
