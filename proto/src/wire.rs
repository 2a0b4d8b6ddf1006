//! Which version of the wire two sides speak, and what a release can do.
//!
//! Hosts and clients are upgraded one at a time, so releases meet. Each says the oldest version of the
//! wire that it still understands and the newest that it speaks, and both use the newest that both
//! speak ([`agree`]). Version 1 is the first release's, 0.1.0, which takes only who says exactly 1.
//!
//! What changes how:
//!
//! - A new field that an old release may overlook changes no version.
//! - A message, operation or value that an old release would misread is a new version: [`NEWEST`]
//!   grows, and it is sent only over a connection on which [`agree`] gave that version.
//! - What *all* peers of a pool must understand, such as a command of the registry, is a new
//!   [`LEVEL`]: it is used only when every one of them has it.
//! - [`OLDEST`] grows when a version is no longer understood. From then on hosts that know nothing
//!   newer are refused with a sentence.

use crate::Program;
use crate::control::{Identity, JoinRequest};
use crate::data::{Hello, Role};

/// The newest version of the wire that this release speaks.
pub const NEWEST: u32 = 1;
/// The oldest that it still understands; what `wire_version` says in every greeting.
pub const OLDEST: u32 = 1;
/// What this release can do. 0: the first release, 0.1.0. 1: it says what it can do. [`LEVEL_PLACEMENT`],
/// [`LEVEL_COPIES`], [`LEVEL_SETS`], [`LEVEL_MOVES`], [`LEVEL_OPEN_FILES`], [`LEVEL_ACCESS`], [`LEVEL_SERVICES`],
/// [`LEVEL_RECOVERY`], [`LEVEL_INTEGRITY`], [`LEVEL_LOSE`].
pub const LEVEL: u32 = LEVEL_LOSE;
/// A new folder takes over where its parent's files begin: `CreateStep.placement`.
pub const LEVEL_PLACEMENT: u32 = 2;
/// The number of copies of a volume changes: the command `ChangeCopies` of the registry.
pub const LEVEL_COPIES: u32 = 3;
/// A volume gets more replica sets while it is used: the command `AddSets` of the registry. Clients and bricks
/// wait for each other until both know the same layout.
pub const LEVEL_SETS: u32 = 4;
/// A replica set moves to other disks: the command `MoveSet` of the registry.
pub const LEVEL_MOVES: u32 = 5;
/// A file moves to another replica set although it is open (`TakeOver.sessions`), or has its name in a third one
/// (`Repoint`).
pub const LEVEL_OPEN_FILES: u32 = 6;
/// It is decided which hosts may mount a volume and administer the pool: `auth.allow`, and the command
/// `SetAdminAllow` of the registry.
pub const LEVEL_ACCESS: u32 = 7;
/// Locks and groups of services: the commands `TakeClaim` and `EndClaim` of the registry. Clients heed
/// `server.root-squash`.
pub const LEVEL_SERVICES: u32 = 8;
/// The commands `FenceLayout`, `GiveUpSet` and `AdoptDefinition` of the registry.
pub const LEVEL_RECOVERY: u32 = 9;
/// Bricks record lost ranges (`HealDataStep.lost`) and store checksums (`StoreSums`). The commands
/// `AddMisplaced` and `SetSoleSync` of the registry.
pub const LEVEL_INTEGRITY: u32 = 10;
/// An ordered change records a range as lost on all replicas: `FallocateStep.lose`.
pub const LEVEL_LOSE: u32 = 11;
/// The release that sends no [`Program`].
const FIRST_RELEASE: &str = "0.1.0";

/// What one side of a greeting speaks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Speaks {
    /// The oldest version that it understands.
    pub oldest: u32,
    /// The newest that it speaks.
    pub newest: u32,
    /// Its release, as people know it.
    pub release: String,
    /// What it can do; see [`LEVEL`].
    pub level: u32,
}

impl Speaks {
    /// This release.
    pub fn ours() -> Self {
        Self::said(OLDEST, Some(&ours()))
    }

    fn said(wire_version: u32, program: Option<&Program>) -> Self {
        let newest = program.map_or(wire_version, |program| program.newest_wire);
        Speaks {
            oldest: wire_version,
            newest: newest.max(wire_version),
            release: program.map_or_else(|| FIRST_RELEASE.to_owned(), |it| it.release.clone()),
            level: program.map_or(0, |program| program.level),
        }
    }

    fn versions(&self) -> String {
        match (self.oldest, self.newest) {
            (oldest, newest) if oldest == newest => format!("wire version {oldest}"),
            (oldest, newest) => format!("wire versions {oldest} to {newest}"),
        }
    }
}

/// The newest version that both sides speak; each is given with its name.
///
/// # Errors
/// There is none: the sentence names both releases and which host to upgrade.
pub fn agree(one: (&str, &Speaks), other: (&str, &Speaks)) -> Result<u32, String> {
    let newest = one.1.newest.min(other.1.newest);
    // 0 is said by who does not know what a version is.
    let both_say = one.1.oldest > 0 && other.1.oldest > 0;
    if both_say && newest >= one.1.oldest.max(other.1.oldest) {
        return Ok(newest);
    }
    let (older, newer) = match one.1.newest <= other.1.newest {
        true => (one, other),
        false => (other, one),
    };
    Err(format!(
        "{} runs Mortar {} ({}), {} runs Mortar {} ({}), and neither understands the other: upgrade \
         Mortar on {}",
        older.0,
        older.1.release,
        older.1.versions(),
        newer.0,
        newer.1.release,
        newer.1.versions(),
        older.0,
    ))
}

/// What this release says of itself wherever it greets.
pub fn ours() -> Program {
    Program {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        newest_wire: NEWEST,
        level: LEVEL,
    }
}

impl Hello {
    /// A greeting of this release; the caller adds what the role needs.
    pub fn new(role: Role) -> Self {
        Hello {
            wire_version: OLDEST,
            role: role.into(),
            program: Some(ours()),
            ..Hello::default()
        }
    }

    /// What its sender speaks.
    pub fn speaks(&self) -> Speaks {
        Speaks::said(self.wire_version, self.program.as_ref())
    }
}

impl Identity {
    /// What its sender speaks.
    pub fn speaks(&self) -> Speaks {
        Speaks::said(self.wire_version, self.program.as_ref())
    }
}

impl JoinRequest {
    /// What its sender speaks.
    pub fn speaks(&self) -> Speaks {
        Speaks::said(self.wire_version, self.program.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speaks(oldest: u32, newest: u32, release: &str) -> Speaks {
        let program = Program {
            release: release.to_owned(),
            newest_wire: newest,
            level: 0,
        };
        Speaks::said(oldest, Some(&program))
    }

    fn agreed(one: &Speaks, other: &Speaks) -> Option<u32> {
        let there = agree(("gfs01", one), ("gfs02", other)).ok();
        let back = agree(("gfs02", other), ("gfs01", one)).ok();
        assert_eq!(there, back, "both sides decide alike");
        there
    }

    #[test]
    fn both_use_the_newest_that_both_speak() {
        let first = Hello {
            wire_version: 1,
            ..Hello::default()
        };
        let first = first.speaks();
        assert_eq!((first.oldest, first.newest, first.level), (1, 1, 0));
        assert_eq!(agreed(&first, &Speaks::ours()), Some(1));
        assert_eq!(agreed(&first, &speaks(1, 4, "0.5.0")), Some(1));
        assert_eq!(
            agreed(&speaks(1, 3, "0.4.0"), &speaks(2, 4, "0.5.0")),
            Some(3)
        );
        assert_eq!(
            agreed(&speaks(1, 2, "0.4.0"), &speaks(2, 4, "0.5.0")),
            Some(2)
        );
        assert_eq!(agreed(&first, &speaks(2, 4, "0.5.0")), None);
        assert_eq!(agreed(&first, &speaks(0, 1, "0.2.0")), None);
    }

    #[test]
    fn who_has_nothing_in_common_is_told_whom_to_upgrade() {
        let old = speaks(1, 1, "0.1.0");
        let new = speaks(3, 4, "0.5.0");
        let told = agree(("gfs02", &new), ("this client", &old)).unwrap_err();
        assert_eq!(
            told,
            "this client runs Mortar 0.1.0 (wire version 1), gfs02 runs Mortar 0.5.0 (wire versions \
             3 to 4), and neither understands the other: upgrade Mortar on this client"
        );
    }

    #[test]
    fn a_greeting_that_makes_no_sense_agrees_with_nobody() {
        let nothing = Hello::default().speaks();
        assert_eq!(agreed(&nothing, &Speaks::ours()), None);
        assert_eq!(agreed(&nothing, &nothing), None);
        assert_eq!(agreed(&speaks(u32::MAX, 0, ""), &Speaks::ours()), None);
    }

    /// The first release compares this number for equality.
    #[test]
    fn the_first_release_is_greeted_with_its_own_version() {
        assert_eq!(Hello::new(Role::Link).wire_version, 1);
    }
}
