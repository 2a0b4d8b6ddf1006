//! Wire version negotiation and feature levels.
//!
//! Servers and clients are upgraded one at a time, so different releases must interoperate. Each
//! side announces the oldest and the newest wire version that it supports, and both use the newest
//! common one ([`negotiate`]). All releases so far speak version 1, so the level tells them apart:
//! a program below [`OLDEST_LEVEL`] is refused.
//!
//! Rules for changing the protocol:
//!
//! - A new field that an old release can safely ignore needs no new version.
//! - A message, operation or value that an old release would misinterpret needs a new version.
//!   Increment [`NEWEST`], and send it only on connections for which [`negotiate`] returned that
//!   version.
//! - A feature that *all* peers of a pool must understand, such as a registry command, needs a new
//!   [`LEVEL`]. It is used only once every peer supports that level.
//! - Increment [`OLDEST`] or [`OLDEST_LEVEL`] when support for a version or a release is dropped.
//!   Hosts that support nothing newer are then rejected with an explanation.

use crate::Program;
use crate::control::{Identity, JoinRequest};
use crate::data::{Hello, Role};

/// The newest wire version that this release supports.
pub const NEWEST: u32 = 1;
/// The oldest wire version that this release supports. Sent as `wire_version` in every handshake.
pub const OLDEST: u32 = 1;
/// The highest pool level that this release supports.
pub const LEVEL: u32 = 35;
/// The lowest level of the peers and clients that this release works with. It never applies to the
/// level of a pool, which only registry commands raise.
pub const OLDEST_LEVEL: u32 = 35;
/// The first release with [`OLDEST_LEVEL`].
pub const OLDEST_RELEASE: &str = "0.5.0";
/// The release that sends no [`Program`].
const FIRST_RELEASE: &str = "0.1.0";

/// The wire versions and the pool level that one side of a handshake supports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionSupport {
    /// The oldest supported wire version.
    pub oldest: u32,
    /// The newest supported wire version.
    pub newest: u32,
    /// The release number, such as `0.1.0`.
    pub release: String,
    /// The highest supported pool level; see [`LEVEL`].
    pub level: u32,
}

impl VersionSupport {
    /// Returns the wire versions and the highest pool level (cluster feature level, like
    /// GlusterFS's op-version) that this release supports.
    pub fn ours() -> Self {
        Self::from_handshake(OLDEST, Some(&ours()))
    }

    fn from_handshake(wire_version: u32, program: Option<&Program>) -> Self {
        let newest = program.map_or(wire_version, |program| program.newest_wire);
        VersionSupport {
            oldest: wire_version,
            newest: newest.max(wire_version),
            release: program.map_or_else(|| FIRST_RELEASE.to_owned(), |it| it.release.clone()),
            level: program.map_or(0, |program| program.level),
        }
    }

    /// Returns whether this release refuses a program with this level.
    pub fn is_too_old(&self) -> bool {
        self.level < OLDEST_LEVEL
    }

    fn versions(&self) -> String {
        match (self.oldest, self.newest) {
            (oldest, newest) if oldest == newest => format!("wire version {oldest}"),
            (oldest, newest) => format!("wire versions {oldest} to {newest}"),
        }
    }
}

/// Returns the newest wire protocol version that both sides support. Each side is given as its
/// name, for the error message, and its supported versions.
///
/// # Errors
/// If there is no common version, a side announced none, or a side is too old, returns a message
/// that names the host to upgrade.
pub fn negotiate(
    one: (&str, &VersionSupport),
    other: (&str, &VersionSupport),
) -> Result<u32, String> {
    let newest = one.1.newest.min(other.1.newest);
    // Version 0 means that the sender announced no version.
    let both_announced = one.1.oldest > 0 && other.1.oldest > 0;
    if both_announced && newest >= one.1.oldest.max(other.1.oldest) {
        return match [(one, other), (other, one)]
            .into_iter()
            .find(|it| it.0.1.is_too_old())
        {
            Some(((old, support), (new, _))) => Err(format!(
                "{old} runs Mortar {}, but {new} works only with Mortar {OLDEST_RELEASE} or later: \
                 upgrade Mortar on {old}",
                support.release
            )),
            None => Ok(newest),
        };
    }
    let (older, newer) = match one.1.newest <= other.1.newest {
        true => (one, other),
        false => (other, one),
    };
    Err(format!(
        "{} runs Mortar {} ({}) and {} runs Mortar {} ({}), which are incompatible: upgrade \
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

/// Returns the release number, newest wire version and highest pool level (like GlusterFS's
/// op-version) that this binary announces in handshakes.
pub fn ours() -> Program {
    Program {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        newest_wire: NEWEST,
        level: LEVEL,
    }
}

impl Hello {
    /// Creates a handshake message with `role` and this release's version fields. The caller fills
    /// in the role-specific fields.
    pub fn new(role: Role) -> Self {
        Hello {
            wire_version: OLDEST,
            role: role.into(),
            program: Some(ours()),
            ..Hello::default()
        }
    }

    /// Returns the wire versions and the highest pool level (like GlusterFS's op-version) that the
    /// sender of this handshake supports.
    pub fn version_support(&self) -> VersionSupport {
        VersionSupport::from_handshake(self.wire_version, self.program.as_ref())
    }
}

impl Identity {
    /// Returns the wire versions and the highest pool level (like GlusterFS's op-version) that the
    /// peer in this identity reply supports.
    pub fn version_support(&self) -> VersionSupport {
        VersionSupport::from_handshake(self.wire_version, self.program.as_ref())
    }
}

impl JoinRequest {
    /// Returns the wire versions and the highest pool level (like GlusterFS's op-version) that the
    /// sender of this invitation to join a pool supports.
    pub fn version_support(&self) -> VersionSupport {
        VersionSupport::from_handshake(self.wire_version, self.program.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speaks(oldest: u32, newest: u32, release: &str) -> VersionSupport {
        let program = Program {
            release: release.to_owned(),
            newest_wire: newest,
            level: LEVEL,
        };
        VersionSupport::from_handshake(oldest, Some(&program))
    }

    fn agreed(one: &VersionSupport, other: &VersionSupport) -> Option<u32> {
        let there = negotiate(("gfs01", one), ("gfs02", other)).ok();
        let back = negotiate(("gfs02", other), ("gfs01", one)).ok();
        assert_eq!(there, back, "both sides negotiate the same version");
        there
    }

    #[test]
    fn newest_common_version_is_negotiated() {
        let first = speaks(1, 1, "0.5.0");
        assert_eq!(agreed(&first, &VersionSupport::ours()), Some(1));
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
    fn version_mismatch_names_the_host_to_upgrade() {
        let old = speaks(1, 1, "0.1.0");
        let new = speaks(3, 4, "0.5.0");
        let message = negotiate(("gfs02", &new), ("this client", &old)).unwrap_err();
        assert_eq!(
            message,
            "this client runs Mortar 0.1.0 (wire version 1) and gfs02 runs Mortar 0.5.0 (wire \
             versions 3 to 4), which are incompatible: upgrade Mortar on this client"
        );
    }

    #[test]
    fn invalid_handshake_fails_negotiation() {
        let nothing = Hello::default().version_support();
        assert_eq!(agreed(&nothing, &VersionSupport::ours()), None);
        assert_eq!(agreed(&nothing, &nothing), None);
        assert_eq!(
            agreed(&speaks(u32::MAX, 0, ""), &VersionSupport::ours()),
            None
        );
    }

    #[test]
    fn a_program_below_the_oldest_level_is_told_to_upgrade() {
        let ours = VersionSupport::ours();
        let at = |level| VersionSupport {
            level,
            ..speaks(1, 1, "0.4.0")
        };
        assert_eq!(agreed(&ours, &at(OLDEST_LEVEL)), Some(1));
        assert_eq!(agreed(&ours, &at(OLDEST_LEVEL - 1)), None);
        assert_eq!(
            negotiate(("gfs01", &ours), ("gfs02", &at(27))).unwrap_err(),
            "gfs02 runs Mortar 0.4.0, but gfs01 works only with Mortar 0.5.0 or later: upgrade \
             Mortar on gfs02"
        );
        let without_program = VersionSupport::from_handshake(1, None);
        let refusal = negotiate(("gfs02", &without_program), ("gfs01", &ours)).unwrap_err();
        assert!(refusal.starts_with("gfs02 runs Mortar 0.1.0"), "{refusal}");
    }
}
