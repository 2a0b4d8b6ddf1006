//! Splits the session state (sessions, opens, locks and reply caches) into parts for transfer to a
//! joining replica. Each part fits into one frame, regardless of how many files clients have open.
//!
//! The replica also receives the last sequence number of every slot, even if its result was
//! dropped.

use mortar_proto::data::{Ordered, Recorded, SessionState};
use prost::Message;

/// Target size of a part, which it exceeds by at most one session chunk.
const PART_BYTES_MAX: usize = 1 << 20;
/// Maximum number of opens, locks or slots in one session chunk; each takes at most about 100
/// bytes.
const CHUNK_ITEMS_MAX: usize = 4_096;
/// Upper bound for the protobuf tag and length prefix of one element.
const ELEMENT_BYTES: usize = 8;

/// Splits exported `sessions`, cached `results` and `pointers` into frame-sized messages for a
/// joining replica. `pointers` holds the pending unlinks and the unsynced pointers (entries that
/// stand for files in other replica sets).
///
/// Sessions come first, as [`brickd_namespace::session_state::SessionTable::import`] requires. The
/// first and last messages are flagged as the start and end of the transfer.
pub fn split_into_parts(
    results: Vec<Recorded>,
    sessions: Vec<SessionState>,
    pointers: Ordered,
) -> Vec<Ordered> {
    let mut parts = Parts::default();
    for piece in sessions.into_iter().flat_map(split_session) {
        let bytes = piece.encoded_len();
        parts.part_for(bytes).sessions.push(piece);
    }
    for recorded in results {
        let bytes = recorded.encoded_len();
        parts.part_for(bytes).table.push(recorded);
    }
    for lost in pointers.pending_unlinks {
        let bytes = lost.encoded_len();
        parts.part_for(bytes).pending_unlinks.push(lost);
    }
    for pointer in pointers.unsynced_pointers {
        let bytes = pointer.encoded_len();
        parts.part_for(bytes).unsynced_pointers.push(pointer);
    }
    parts.finish()
}

#[derive(Default)]
struct Parts {
    full: Vec<Ordered>,
    last: Ordered,
    last_bytes: usize,
}

impl Parts {
    fn part_for(&mut self, bytes: usize) -> &mut Ordered {
        if self.last_bytes >= PART_BYTES_MAX {
            self.full.push(std::mem::take(&mut self.last));
            self.last_bytes = 0;
        }
        self.last_bytes += bytes + ELEMENT_BYTES;
        &mut self.last
    }

    fn finish(mut self) -> Vec<Ordered> {
        self.last.table_ends = true;
        self.full.push(self.last);
        if let Some(first) = self.full.first_mut() {
            first.table_begins = true;
        }
        self.full
    }
}

/// Splits one session's opens, locks and request slots into bounded chunks, each of which repeats
/// the session's identity. A session that has none of these yields one chunk.
fn split_session(state: SessionState) -> Vec<SessionState> {
    let identity = SessionState {
        opens: Vec::new(),
        locks: Vec::new(),
        slots: Vec::new(),
        ..state.clone()
    };
    let mut pieces = Vec::new();
    for opens in state.opens.chunks(CHUNK_ITEMS_MAX) {
        pieces.push(SessionState {
            opens: opens.to_vec(),
            ..identity.clone()
        });
    }
    for locks in state.locks.chunks(CHUNK_ITEMS_MAX) {
        pieces.push(SessionState {
            locks: locks.to_vec(),
            ..identity.clone()
        });
    }
    for slots in state.slots.chunks(CHUNK_ITEMS_MAX) {
        pieces.push(SessionState {
            slots: slots.to_vec(),
            ..identity.clone()
        });
    }
    if pieces.is_empty() {
        pieces.push(identity);
    }
    pieces
}

#[cfg(test)]
mod tests {
    use mortar_common::link_dir::LinkDir;
    use mortar_common::placement::SetIndex;
    use mortar_common::pointer::build_remote_name;
    use mortar_common::{Gfid, SessionId};
    use mortar_proto::data::LinkStep;
    use mortar_proto::data::change::Step;
    use mortar_proto::data::{
        Change, HeldLock, Lock, LockType, OpenStep, SessionOpenStep, SlotSeq,
    };
    use mortar_proto::frame::HEADER_BYTES_MAX;

    use super::*;
    use brickd_namespace::session_state::SessionTable;

    fn gfid(number: u64) -> Gfid {
        Gfid { hi: 7, lo: number }
    }

    fn import_all(parts: &[Ordered]) -> SessionTable {
        let mut joiner = SessionTable::new();
        for part in parts {
            assert!(
                part.encoded_len() < HEADER_BYTES_MAX,
                "{}",
                part.encoded_len()
            );
            joiner.import(&part.table, &part.sessions);
        }
        joiner
    }

    /// Regression test: a replica could not join while clients had more files open than fit into
    /// one frame.
    #[test]
    fn any_number_of_opens_is_transferred_in_frame_sized_parts() {
        let mut memory = SessionTable::new();
        for session in [1, 2] {
            let opened = SessionOpenStep {
                session,
                host: "client".repeat(40),
                mount_point: "/mnt".repeat(1_000),
                ..Default::default()
            };
            memory.apply(&Change {
                step: Some(Step::SessionOpen(opened)),
                ..Default::default()
            });
        }
        for number in 0..300_000 {
            let open = OpenStep {
                session: 1,
                gfid: Some(gfid(number)),
            };
            memory.apply(&Change {
                session: 1,
                slot: (number % 500) as u32,
                seq: number,
                step: Some(Step::Open(open)),
                ..Default::default()
            });
        }
        let (results, sessions) = memory.export();
        let parts = split_into_parts(results, sessions, Ordered::default());
        assert!(parts.len() > 4, "{}", parts.len());
        let begins = parts.iter().map(|part| part.table_begins);
        assert_eq!(begins.filter(|begins| *begins).count(), 1);
        assert!(parts[0].table_begins && parts[parts.len() - 1].table_ends);
        let ends = parts.iter().map(|part| part.table_ends);
        assert_eq!(ends.filter(|ends| *ends).count(), 1);
        let joiner = import_all(&parts);
        assert_eq!(joiner.export(), memory.export());
        assert!(joiner.has_open(SessionId(1), gfid(299_999)));
    }

    #[test]
    fn a_joining_replica_learns_which_pointers_an_fsync_must_include() {
        let file = Gfid { hi: 3, lo: 6 };
        let name = build_remote_name(b"name", file.pointer(7), 2, LinkDir::Top);
        let link = LinkStep {
            gfid: Some(file),
            parent: Some(Gfid::link_dir_of(&name)),
            name: name.into(),
            ..Default::default()
        };
        let (mut primary, mut joining) = (SessionTable::new(), SessionTable::new());
        primary.apply(&Change {
            step: Some(Step::Link(link)),
            ..Default::default()
        });
        for part in split_into_parts(Vec::new(), Vec::new(), primary.export_pointers(0)) {
            joining.import_pointers(&part, 0);
        }
        assert_eq!(
            joining.unsynced_pointers(file),
            [(file.pointer(7), SetIndex(2))]
        );
    }

    #[test]
    fn locks_and_slots_are_chunked_and_empty_state_is_one_part() {
        let [nothing] = &split_into_parts(Vec::new(), Vec::new(), Ordered::default())[..] else {
            panic!("expected exactly one part");
        };
        assert!(nothing.table_begins && nothing.table_ends);
        let lock = |start: u64| HeldLock {
            gfid: Some(gfid(1)),
            lock: Some(Lock {
                session: 9,
                owner: 1,
                r#type: LockType::LockRead.into(),
                start: 2 * start,
                end: 2 * start,
                ..Default::default()
            }),
        };
        let slot = |slot| SlotSeq { slot, seq: 3 };
        let items = CHUNK_ITEMS_MAX as u64 + 1;
        let state = SessionState {
            session: 9,
            locks: (0..items).map(lock).collect(),
            slots: (0..items as u32).map(slot).collect(),
            ..Default::default()
        };
        let pieces = split_session(state.clone());
        assert_eq!(pieces.len(), 4);
        assert!(pieces.iter().all(|piece| piece.session == 9));
        let locks: Vec<_> = pieces
            .iter()
            .flat_map(|piece| piece.locks.clone())
            .collect();
        let slots: Vec<_> = pieces
            .iter()
            .flat_map(|piece| piece.slots.clone())
            .collect();
        assert_eq!((locks, slots), (state.locks, state.slots));
    }
}
