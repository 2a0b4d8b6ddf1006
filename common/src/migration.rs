//! Migration records: the durable state of a migration between two replica sets.
//!
//! Each of the two sets keeps a directory in [`Gfid::MIGRATIONS`]. Its name holds the phase, so one
//! rename advances the whole migration. Its entries are the links of the migrating objects.

use std::fmt;

use crate::Gfid;
use crate::placement::SetIndex;

/// The name of [`Gfid::MIGRATIONS`].
pub const MIGRATIONS_DIR: &str = "migrations";

/// The state of a migration in one of its two sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Source: the objects are being copied. A failure aborts the migration.
    Copying,
    /// Source: the copies are durable, and the target may be serving them.
    Committed,
    /// Source: the target serves the objects. The originals only redirect requests.
    Sent,
    /// Target: the copies are incomplete.
    Staging,
    /// Target: the copies are complete, and wait for the source's decision.
    Sealed,
    /// Target: the copies have replaced the originals.
    Active,
}

impl Phase {
    const ALL: [Phase; 6] = [
        Phase::Copying,
        Phase::Committed,
        Phase::Sent,
        Phase::Staging,
        Phase::Sealed,
        Phase::Active,
    ];

    /// Returns whether a replica set whose part of a migration is in this phase is the source of
    /// that migration.
    pub fn is_outgoing(self) -> bool {
        match self {
            Phase::Copying | Phase::Committed | Phase::Sent => true,
            Phase::Staging | Phase::Sealed | Phase::Active => false,
        }
    }

    fn word(self) -> &'static str {
        match self {
            Phase::Copying => "copying",
            Phase::Committed => "committed",
            Phase::Sent => "sent",
            Phase::Staging => "staging",
            Phase::Sealed => "sealed",
            Phase::Active => "active",
        }
    }
}

/// One set's record of a migration. It displays as the name of its directory:
/// `ID.PHASE.PEER`, followed by `.root` if the root directory migrates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    /// The gfid of the record's directory, which is the same in both sets.
    pub id: Gfid,
    /// How far the migration has got in this set.
    pub phase: Phase,
    /// The other set.
    pub peer: SetIndex,
    /// Whether the root directory migrates. It has no link that the record could hold.
    pub moves_root: bool,
}

impl Record {
    /// Parses the name of the directory that tracks a migration between replica sets. Returns
    /// `None` if it is malformed.
    pub fn from_name(name: &[u8]) -> Option<Record> {
        let words: Vec<&str> = str::from_utf8(name).ok()?.split('.').collect();
        let ([id, phase, peer] | [id, phase, peer, "root"]) = words[..] else {
            return None;
        };
        Some(Record {
            id: id.parse().ok()?,
            phase: Phase::ALL.into_iter().find(|it| it.word() == phase)?,
            peer: SetIndex(peer.parse().ok()?),
            moves_root: words.len() == 4,
        })
    }

    /// Returns a copy of this migration record with its phase set to `phase`.
    #[must_use]
    pub fn in_phase(self, phase: Phase) -> Record {
        Record { phase, ..self }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let root = if self.moves_root { ".root" } else { "" };
        write!(f, "{}.{}.{}{root}", self.id, self.phase.word(), self.peer.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_through_its_name() {
        for (phase, moves_root) in Phase::ALL
            .into_iter()
            .zip([true, false].into_iter().cycle())
        {
            let record = Record {
                id: Gfid::MIGRATIONS.pointer(77),
                phase,
                peer: SetIndex(12),
                moves_root,
            };
            let name = record.to_string();
            assert_eq!(Record::from_name(name.as_bytes()), Some(record));
            for bad in [&name[1..], &format!("{name}.x"), &name.replace("12", "-")] {
                assert_eq!(Record::from_name(bad.as_bytes()), None, "{bad}");
            }
        }
    }
}
