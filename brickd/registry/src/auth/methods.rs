//! The identity that each gRPC method requires. A method that is not listed is only for peers.

use mortar_proto::registry::Right;
use mortar_proto::security::ALL_VOLUMES;

use super::Principal;

/// Who may call a method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Requirement {
    /// Anybody.
    Nothing,
    /// Any client. The handler checks the volume, if there is one.
    Client,
    /// A client with this right on some volume.
    AnyVolume(Right),
    /// An administrator of the volume that the request names in field 1.
    VolumeAdmin,
    /// An administrator of all volumes.
    PoolAdmin,
    /// The same, and with a key even while TLS is optional, because the call carries secrets.
    AuthenticatedAdmin,
    /// A peer, also after it was detached.
    FormerPeer,
    /// A peer.
    Peer,
}

impl Requirement {
    /// Returns the identity or right that a caller needs for the gRPC method with the HTTP `path`.
    /// A method that is not listed is only for peers.
    pub fn of(path: &str) -> Self {
        match path
            .strip_prefix("/mortar.control.")
            .and_then(|it| it.split_once('/'))
            .unwrap_or_default()
        {
            // Peers that a registry recovery has separated find each other with `Identify`.
            ("Pool", "Identify") | ("Security", "Introduce" | "GetAuthority" | "RedeemToken") => {
                Requirement::Nothing
            }
            ("Pool", "WatchView" | "Barrier" | "GetRootNames")
            | ("Clients", "KeepAlive")
            | ("Security", "Enroll")
            | ("Claims", "List") => Requirement::Client,
            ("Claims", "Take" | "Renew" | "Release" | "FenceFormerHolders" | "FenceOnPeer") => {
                Requirement::AnyVolume(Right::ReadWrite)
            }
            ("Admin", "GetView") => Requirement::AnyVolume(Right::Admin),
            // The other commands choose directories on the peers, or delete the volume.
            (
                "Admin",
                "VolumeStart" | "VolumeStop" | "VolumeSet" | "VolumeReset" | "VolumeQuota",
            ) => Requirement::VolumeAdmin,
            (
                "Admin",
                "VolumeStatus" | "VolumeHeal" | "VolumeCheck" | "VolumeRebalance"
                | "VolumeSessions" | "VolumeSnapshot" | "SnapshotDiff",
            ) => Requirement::VolumeAdmin,
            ("Admin", _) | ("Security", "GetSettings") => Requirement::PoolAdmin,
            ("Security", "Report" | "GetPolicy") => Requirement::Peer,
            ("Security", _) => Requirement::AuthenticatedAdmin,
            // The handler compares the key with those of the other site.
            ("Geo", _) => Requirement::Nothing,
            ("Pool", "Recall") => Requirement::FormerPeer,
            _ => Requirement::Peer,
        }
    }

    /// Checks that `caller` meets this access requirement. `volume` is used only for
    /// [`Self::VolumeAdmin`]. The error is the denial message for the caller.
    pub fn check(self, caller: &Principal, volume: &str) -> Result<(), String> {
        let unless =
            |is_met: bool, needed: &str| is_met.then_some(()).ok_or_else(|| caller.denial(needed));
        match self {
            Requirement::Nothing => Ok(()),
            Requirement::Client => unless(caller.is_trusted() || caller.is_registered(), "a key"),
            Requirement::AnyVolume(right) => unless(
                caller.highest_right() >= right,
                &format!("the right {} on any volume", right.name()),
            ),
            Requirement::VolumeAdmin => caller.require(Right::Admin, volume),
            Requirement::PoolAdmin => caller.require(Right::Admin, ALL_VOLUMES),
            Requirement::AuthenticatedAdmin => {
                unless(caller.is_registered(), "an authenticated connection")
                    .and(caller.require(Right::Admin, ALL_VOLUMES))
            }
            Requirement::FormerPeer if *caller == Principal::FormerPeer => Ok(()),
            Requirement::FormerPeer | Requirement::Peer => {
                unless(caller.is_trusted(), "a peer's key")
            }
        }
    }
}
