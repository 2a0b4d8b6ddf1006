//! A view as JSON, the form of a registry backup and of the volume definition in a brick.
//!
//! serde's code for a view is large, and is compiled into every crate that calls it. Other crates
//! therefore call these functions, which share that code with the registry's own storage.

use mortar_proto::registry::View;

/// Returns `view` as JSON.
#[inline(never)]
pub fn encode(view: &View) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(view)
}

/// Parses a view, and ignores fields that it does not know.
#[inline(never)]
pub fn decode(json: &[u8]) -> serde_json::Result<View> {
    serde_json::from_slice(json)
}
