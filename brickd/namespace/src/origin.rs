//! The client operation behind a change.

use mortar_common::Gfid;
use mortar_common::placement::name_hash;

/// Identifies the client operation that caused a change. All zero for an internal change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// ID of the client's session.
    pub session: u64,
    /// The session slot that the request uses.
    pub slot: u32,
    /// Sequence number of the request within its slot.
    pub seq: u64,
    /// Index of the operation within the request.
    pub index: u32,
}

impl Origin {
    /// Returns a hash that identifies the client operation and is the same for every
    /// retransmission.
    pub fn stable_hash(&self) -> u64 {
        let Origin {
            session,
            slot,
            seq,
            index,
        } = *self;
        let parts = [session, u64::from(slot) << 32 | u64::from(index), seq];
        let bytes: Vec<u8> = parts.iter().flat_map(|part| part.to_le_bytes()).collect();
        name_hash(Gfid::POINTERS, &bytes)
    }
}
