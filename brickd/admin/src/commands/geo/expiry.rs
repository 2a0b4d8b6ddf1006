//! Decides when the snapshots of geo-replication are deleted: superseded ones on a secondary, and
//! those of deleted sessions.

use std::collections::BTreeMap;

use mortar_proto::registry::{Snapshot, Volume};

/// How long a secondary keeps a snapshot after a newer transfer has superseded it, for the readers
/// that still use it.
const GRACE_MS: u64 = 600_000;
/// Maximum number of superseded snapshots that a secondary keeps. Only a short interval between
/// transfers reaches it.
const SUPERSEDED_MAX: usize = 64;

/// Tracks when geo-replication snapshots expire: for each snapshot id, the time in ms at which this
/// host first saw it superseded.
#[derive(Default)]
pub struct Expiry(BTreeMap<u64, u64>);

/// Returns whether the internal geo-replication snapshot `round` has no alias in `volume`. An alias
/// is a user-visible snapshot that shares the data of `round` and prevents its deletion.
pub(super) fn is_unnamed(volume: &Volume, round: &Snapshot) -> bool {
    volume.aliases_of(round.id).next().is_none()
}

/// Returns the snapshots of the geo-replication session `id` that are only kept for their readers,
/// newest first. The other site is known to have the newest copy, so no older round is needed as a
/// base.
pub(super) fn superseded(volume: &Volume, id: u64) -> impl Iterator<Item = &Snapshot> {
    let newest_first = volume.rounds(id).rev();
    let from_newest_copy = newest_first.skip_while(|it| it.round.is_some_and(|it| !it.is_copy));
    from_newest_copy.skip(1).filter(|it| is_unnamed(volume, it))
}

impl Expiry {
    /// Returns the ids of the geo-replication snapshots of `volume` that are to be deleted now:
    /// those of deleted sessions, and those that have been superseded for long enough.
    pub fn expired(&mut self, volume: &Volume, now_ms: u64) -> Vec<u64> {
        let ended = volume.stored_snapshots().filter(|it| {
            it.round
                .is_some_and(|it| volume.geo_session(it.session).is_none())
                && is_unnamed(volume, it)
        });
        let mut expired = Vec::from_iter(ended.map(|it| it.id));
        let seen = std::mem::take(&mut self.0);
        for session in volume.geo_sessions() {
            for (newer, round) in superseded(volume, session.id).enumerate() {
                let since_ms = seen.get(&round.id).copied().unwrap_or(now_ms);
                self.0.insert(round.id, since_ms);
                expired.extend(
                    (newer >= SUPERSEDED_MAX || now_ms >= since_ms + GRACE_MS).then_some(round.id),
                );
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::{GeoSession, Round, SnapshotState, Snapshots};

    use super::*;

    #[test]
    fn only_unnamed_rounds_before_the_newest_copy_expire_after_the_grace_period() {
        let round = |id: u64, is_copy| Snapshot {
            id,
            number: id as u32,
            state: SnapshotState::SnapshotReady.into(),
            round: Some(Round {
                is_copy,
                ..Round::default()
            }),
            ..Snapshot::default()
        };
        let alias = Snapshot {
            round: None,
            alias_of: Some(round(2, true).folder()),
            ..round(5, true)
        };
        let list = vec![
            round(1, true),
            round(2, true),
            round(3, true),
            round(4, false),
            alias,
        ];
        let volume = Volume {
            snapshots: Some(Snapshots {
                list,
                sessions: vec![GeoSession::default()],
                ..Snapshots::default()
            }),
            ..Volume::default()
        };
        let mut expiry = Expiry::default();
        assert_eq!(
            [1, GRACE_MS, GRACE_MS + 1].map(|it| expiry.expired(&volume, it)),
            [vec![], vec![], vec![1]]
        );
    }
}
