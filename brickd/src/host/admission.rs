//! Access control for data connections and for remote administration of the pool.
//!
//! Source addresses are checked only where an administrator has restricted them. In a secured pool,
//! these checks follow that of the caller's key.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use brickd_options::{HostList, MountAccess};
use brickd_registry::auth::Principal;
use brickd_replica::Replica;
use brickd_replica::clients::privilege::Privilege;
use mortar_common::{BrickId, PeerId};
use mortar_net::Socket;
use mortar_proto::data::{Hello, Role};
use mortar_proto::registry::View;
use mortar_proto::wire::{self, VersionSupport};
use mortar_sys::Mutex;
use tracing::{info, warn};

use super::BrickHost;

/// Minimum interval between log lines about denials for the same caller.
const DENIAL_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of callers tracked for log rate limiting. The table is cleared when it is full.
const DENIALS_TRACKED_MAX: usize = 256;

/// Identity that a caller claims in its Hello.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct CallerIdentity {
    /// Peer ID, or 0 for a client. A peer gets a new random ID in each pool it joins, so the ID
    /// also identifies the pool.
    pub peer: PeerId,
    /// Brick that the caller acts for, or 0 for none.
    pub brick: BrickId,
}

impl CallerIdentity {
    /// Returns the peer and brick IDs that the sender states in its handshake `hello`. They are not
    /// verified.
    pub fn of(hello: &Hello) -> Self {
        CallerIdentity {
            peer: PeerId(hello.from_peer),
            brick: BrickId(hello.from_brick),
        }
    }
}

/// Kind of access that a caller requests.
#[derive(Clone, Copy, Debug)]
pub enum Access<'a> {
    /// A data connection with the given role to bricks of the volume with the given ID.
    Data(Role, &'a [u8]),
    /// Remote administration of the pool.
    Administration,
    /// Service locks and group memberships.
    ServiceLocks,
}

/// Network origin of a request.
pub struct Origin<'a> {
    /// Source IP address.
    pub address: IpAddr,
    /// Resolves a host name. May block on DNS.
    pub resolve: &'a dyn Fn(&str) -> Vec<IpAddr>,
    /// Returns whether the source is this host or another peer of the pool. May block on DNS.
    pub is_pool_member: &'a dyn Fn() -> bool,
}

/// Reason why access was denied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AccessDenied {
    /// The caller's claimed identity is wrong or not yet known.
    #[error("{0}")]
    Unrecognized(String),
    /// An access list set by the administrator excludes the caller, or its release is incompatible.
    #[error("{0}")]
    NotAllowed(String),
}

/// Checks the requested access against the registry `view`. Mounts, administration and registry
/// locks are checked by the source address in `from`. Connections between servers are checked by
/// the peer and brick IDs that the caller states in `who`.
///
/// # Errors
/// Returns the reason for the denial.
pub fn may(
    access: Access<'_>,
    who: CallerIdentity,
    from: &Origin<'_>,
    view: &View,
) -> Result<(), AccessDenied> {
    let stranger = |message: &str| Err(AccessDenied::Unrecognized(message.to_owned()));
    let (role, volume) = match access {
        Access::Data(role, volume) => (role, volume),
        Access::Administration => return check_admin_access(from, view),
        Access::ServiceLocks => return check_service_lock_access(from, view),
    };
    let is_member = view.peers.contains_key(&who.peer.0);
    match role {
        Role::Unspecified => stranger("the connection handshake specifies no role"),
        Role::Client => check_mount_access(volume, from, view),
        _ if !is_member => {
            stranger("the connecting peer is not in this host's list of pool members")
        }
        Role::Link | Role::Watch => Ok(()),
        Role::Stream | Role::Tail | Role::Peer => {
            let mut bricks = view.volumes.values().flat_map(|volume| &volume.bricks);
            match bricks.any(|brick| brick.id == who.brick.0 && brick.peer == who.peer.0) {
                true => Ok(()),
                false => stranger(&format!(
                    "brick {} is not registered as a brick of the connecting peer",
                    who.brick
                )),
            }
        }
    }
}

fn check_mount_access(volume: &[u8], from: &Origin<'_>, view: &View) -> Result<(), AccessDenied> {
    let volume = view.volumes.values().find(|it| it.id[..] == *volume);
    let Some((volume, clients)) = volume.and_then(|it| Some((it, MountAccess::of(it)?))) else {
        return Ok(());
    };
    let has = |list: &HostList| list.contains(from.address, from.resolve);
    if has(&clients.allow) && !has(&clients.reject) || (from.is_pool_member)() {
        return Ok(());
    }
    Err(AccessDenied::NotAllowed(format!(
        "{} is not allowed to mount volume {}: check the volume options auth.allow and auth.reject",
        from.address.to_canonical(),
        volume.name
    )))
}

fn check_admin_access(from: &Origin<'_>, view: &View) -> Result<(), AccessDenied> {
    let allowed = |hosts: &String| {
        let list = hosts.parse::<HostList>();
        list.is_ok_and(|list| list.contains(from.address, from.resolve))
    };
    if view.admin_allow.is_empty()
        || view.admin_allow.iter().any(allowed)
        || (from.is_pool_member)()
    {
        return Ok(());
    }
    Err(AccessDenied::NotAllowed(format!(
        "{} may not administer this pool: run the command on a host in the pool, or check \
         'mortar pool admin-allow' there",
        from.address.to_canonical()
    )))
}

/// Checks whether the host `from` may use the registry's lock and group membership service. Any
/// host that may administer the pool or mount a volume is allowed, because the services that use
/// these locks run where volumes are mounted.
fn check_service_lock_access(from: &Origin<'_>, view: &View) -> Result<(), AccessDenied> {
    let mut volumes = view.volumes.values();
    if volumes.any(|it| check_mount_access(&it.id, from, view).is_ok()) {
        return Ok(());
    }
    check_admin_access(from, view)
}

impl BrickHost {
    /// Checks whether the sender of the handshake `hello` may open a data connection in the role it
    /// requests (client, peer link, replication). Remembers the source address of an admitted peer
    /// link. Logs denials with rate limiting, once this host knows its pool. May block on DNS.
    ///
    /// # Errors
    /// Returns the reason for the denial.
    pub fn admit(
        &self,
        caller: &Principal,
        hello: &Hello,
        connection: &Socket,
    ) -> Result<Privilege, AccessDenied> {
        let (role, who) = (hello.role(), CallerIdentity::of(hello));
        let view = self.registry.view();
        let endpoints = endpoints_of(connection)
            .map_err(|error| AccessDenied::Unrecognized(error.to_string()))?;
        let access = Access::Data(role, &hello.volume);
        let admitted = self.check_release(hello, endpoints.0).and_then(|()| {
            let privilege = self.privilege(caller, hello)?;
            self.may(access, who, endpoints, &view).map(|()| privilege)
        });
        // A peer that has just joined knows no other peers yet. They will retry, so do not log.
        let knows_others = !view.peers.is_empty();
        match &admitted {
            Ok(_) if matches!(role, Role::Link | Role::Watch) => {
                self.peer_addresses
                    .record_link_source(who.peer, endpoints.0);
                if let Some(peer) = view.peers.get(&who.peer.0) {
                    self.greet_in_turn(peer, mortar_common::Incarnation(hello.from_incarnation));
                }
            }
            Err(refusal) if knows_others && self.denial_log.should_log(role, who) => {
                info!(address = %endpoints.0, peer = %who.peer, ?role, %refusal, "connection refused by access control");
            }
            Ok(_) | Err(_) => {}
        }
        admitted
    }

    /// Checks that this release works with the program that has sent `hello` from `address`. The
    /// denial is final, so that the applications of a mount get an error instead of waiting.
    pub fn check_release(&self, hello: &Hello, address: IpAddr) -> Result<(), AccessDenied> {
        let them = match hello.role() {
            Role::Client => format!("the client {address}"),
            _ => format!("the peer {address}"),
        };
        let (ours, theirs) = (VersionSupport::ours(), hello.version_support());
        let version = wire::negotiate((&self.name(), &ours), (&them, &theirs));
        version.map(drop).map_err(AccessDenied::NotAllowed)
    }

    /// Returns whether a connection with these remote and local addresses comes from a host of the pool.
    pub fn is_from_pool(&self, (address, local_address): (IpAddr, IpAddr)) -> bool {
        address == local_address
            || self
                .peer_addresses
                .is_link_source(address, &self.registry.view())
    }

    /// Returns `None` if every host may mount the volume with the id `volume`, or it does not
    /// exist. Otherwise returns the registry version, so that callers can notice when the volume's
    /// access lists may have changed.
    pub fn mount_restriction(&self, volume: &[u8]) -> Option<u64> {
        let view = self.registry.view();
        let volume = view.volumes.values().find(|it| it.id == volume)?;
        MountAccess::of(volume).map(|_| view.index)
    }

    /// Checks whether a control plane request is allowed, based only on the (remote, local) IP
    /// addresses of its connection. A denial is rechecked against a newer copy of the registry, if
    /// one is available. May block on DNS.
    ///
    /// # Errors
    /// Returns the reason for the denial.
    pub fn admit_command(
        &self,
        access: Access<'_>,
        endpoints: (IpAddr, IpAddr),
    ) -> Result<(), AccessDenied> {
        let anonymous = CallerIdentity::of(&Hello::default());
        let view = self.registry.view();
        self.may(access, anonymous, endpoints, &view)
            .or_else(|refusal| {
                // A peer that was offline does not know a leader that joined in the meantime.
                let newer = self.registry.newer_view().ok_or(refusal)?;
                self.may(access, anonymous, endpoints, &newer)
            })
    }

    /// Returns whether any host may administer the pool, which is the default (no `admin-allow`
    /// list).
    pub fn is_admin_unrestricted(&self) -> bool {
        self.registry.view().admin_allow.is_empty()
    }

    fn may(
        &self,
        access: Access<'_>,
        who: CallerIdentity,
        (address, local_address): (IpAddr, IpAddr),
        view: &View,
    ) -> Result<(), AccessDenied> {
        let is_pool_member =
            || address == local_address || self.peer_addresses.is_peer_address(address, view);
        let from = Origin {
            address,
            resolve: &|name| self.peer_addresses.resolve_cached(name),
            is_pool_member: &is_pool_member,
        };
        may(access, who, &from, view)
    }

    /// Disconnects clients that `auth.allow` or `auth.reject` no longer permit to mount their
    /// volume. Works on a background thread because it may block on DNS. Does nothing if no volume
    /// in `view` has these options, or if the previous check is still running.
    pub(super) fn disconnect_denied_clients(self: &Arc<Self>, view: &View) {
        let is_restricted = view
            .volumes
            .values()
            .any(|it| MountAccess::of(it).is_some());
        // If a check is already running, the next call covers any client that it misses.
        if !is_restricted || self.disconnecting_clients.swap(true, Ordering::SeqCst) {
            return;
        }
        let host = Arc::clone(self);
        let spawned = mortar_sys::spawn("parting", move || {
            let view = host.registry.view();
            let running = host.running_replicas();
            for replica in running {
                host.disconnect_denied_clients_of(&replica, &view);
            }
            host.disconnecting_clients.store(false, Ordering::SeqCst);
        });
        if let Err(error) = spawned {
            self.disconnecting_clients.store(false, Ordering::SeqCst);
            warn!(%error, "cannot spawn the thread that checks connected clients against auth.allow and \
                 auth.reject");
        }
    }

    fn disconnect_denied_clients_of(&self, replica: &Replica, view: &View) {
        let anonymous = CallerIdentity::of(&Hello::default());
        let access = Access::Data(Role::Client, &replica.setting().volume.0);
        replica.disconnect_clients(|connection| {
            let endpoints = endpoints_of(connection);
            endpoints.is_ok_and(|endpoints| self.may(access, anonymous, endpoints, view).is_err())
        });
    }
}

/// Returns the remote and local IP addresses of `connection`.
fn endpoints_of(connection: &Socket) -> io::Result<(IpAddr, IpAddr)> {
    Ok((
        connection.tcp().peer_addr()?.ip(),
        connection.tcp().local_addr()?.ip(),
    ))
}

/// Rate limiter for logging access denials. A denied caller retries many times per second.
#[derive(Default)]
pub struct DenialLog(Mutex<HashMap<(CallerIdentity, i32), Instant>>);

impl DenialLog {
    /// Returns whether a denial for this caller and role should be logged, and if so records the
    /// time. Each pair is logged at most once a minute.
    pub fn should_log(&self, role: Role, who: CallerIdentity) -> bool {
        let mut logged_at = self.0.lock();
        let now = mortar_sys::now();
        let last = logged_at.get(&(who, role.into()));
        if last.is_some_and(|last| now.duration_since(*last) < DENIAL_LOG_INTERVAL) {
            return false;
        }
        if logged_at.len() >= DENIALS_TRACKED_MAX {
            logged_at.clear();
        }
        logged_at.insert((who, role.into()), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::registry::{Brick, Peer, Volume};

    const ROLES: [Role; 7] = [
        Role::Unspecified,
        Role::Client,
        Role::Stream,
        Role::Link,
        Role::Watch,
        Role::Tail,
        Role::Peer,
    ];

    /// Builds a registry view in which peer 1 owns brick 11 and peer 2 owns brick 12.
    fn view() -> View {
        let brick = |id, peer| Brick {
            id,
            peer,
            ..Brick::default()
        };
        let volume = Volume {
            bricks: vec![brick(11, 1), brick(12, 2)],
            ..Volume::default()
        };
        View {
            peers: [(1, Peer::default()), (2, Peer::default())].into(),
            volumes: [("v01".to_owned(), volume)].into(),
            ..View::default()
        }
    }

    fn from(address: &str, is_pool_member: bool) -> Origin<'static> {
        Origin {
            address: address.parse().unwrap(),
            resolve: &|_| Vec::new(),
            is_pool_member: if is_pool_member { &|| true } else { &|| false },
        }
    }

    #[test]
    fn access_lists_restrict_mounting_and_administration() {
        let anonymous = CallerIdentity {
            peer: PeerId(0),
            brick: BrickId(0),
        };
        let mut view = view();
        let volume = view.volumes.get_mut("v01").unwrap();
        volume.id = b"v01".as_slice().into();
        let set = [("auth.allow", "10.0.0.*"), ("auth.reject", "10.0.0.9")];
        volume.options = set
            .map(|(key, hosts)| (key.to_owned(), hosts.to_owned()))
            .into();
        view.admin_allow = vec!["peers".to_owned(), "10.0.0.8".to_owned()];
        for (address, is_pool_member, mounts, administers) in [
            ("10.0.0.7", false, true, false),
            ("10.0.0.8", false, true, true),
            ("10.0.0.9", false, false, false),
            ("10.0.1.1", false, false, false),
            ("10.0.0.9", true, true, true),
        ] {
            let from = from(address, is_pool_member);
            let may = |access| may(access, anonymous, &from, &view).is_ok();
            assert_eq!(may(Access::Data(Role::Client, b"v01")), mounts, "{address}");
            assert!(
                may(Access::Data(Role::Client, b"v02")),
                "{address}: another volume"
            );
            assert_eq!(may(Access::Administration), administers, "{address}");
            assert_eq!(
                may(Access::ServiceLocks),
                mounts || administers,
                "{address}"
            );
        }
    }

    fn roles_of(peer: u64, brick: u64) -> Vec<Role> {
        let who = CallerIdentity {
            peer: PeerId(peer),
            brick: BrickId(brick),
        };
        let view = view();
        let from = from("10.0.0.9", false);
        let may = |role: &Role| may(Access::Data(*role, b"v01"), who, &from, &view).is_ok();
        ROLES.into_iter().filter(may).collect()
    }

    #[test]
    fn only_pool_members_may_use_non_client_roles() {
        assert_eq!(roles_of(0, 0), [Role::Client]);
        assert_eq!(roles_of(3, 11), [Role::Client]);
        assert_eq!(roles_of(0, 11), [Role::Client]);
        assert_eq!(roles_of(1, 0), [Role::Client, Role::Link, Role::Watch]);
        assert_eq!(roles_of(1, 12), [Role::Client, Role::Link, Role::Watch]);
        assert_eq!(roles_of(1, 11), ROLES[1..]);
        assert_eq!(roles_of(2, 12), ROLES[1..]);
    }

    #[test]
    fn repeated_denials_are_logged_once() {
        let refused = DenialLog::default();
        let who = |peer| CallerIdentity {
            peer: PeerId(peer),
            brick: BrickId(0),
        };
        assert!(refused.should_log(Role::Link, who(1)));
        assert!(!refused.should_log(Role::Link, who(1)));
        assert!(refused.should_log(Role::Watch, who(1)) && refused.should_log(Role::Link, who(2)));
        for peer in 0..4 * DENIALS_TRACKED_MAX as u64 {
            refused.should_log(Role::Link, who(peer));
        }
        assert!(refused.0.lock().len() <= DENIALS_TRACKED_MAX);
    }
}
