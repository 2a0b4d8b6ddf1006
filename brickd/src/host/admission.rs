//! Access control for data connections and for remote administration of the pool.
//!
//! The identity in a peer's Hello is trusted, because there are no certificates. Source addresses
//! are checked only where an administrator has restricted them.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::{BrickId, PeerId};
use mortar_proto::data::{Hello, Role};
use mortar_proto::registry::View;
use mortar_proto::wire::LEVEL_SERVICES;
use tracing::{info, warn};

use super::BrickHost;
use crate::options::{Clients, HostList, squashes_root};
use crate::replica::Replica;

/// Minimum interval between log lines about denials for the same caller.
const SAY_AGAIN: Duration = Duration::from_secs(60);
/// Maximum number of callers tracked for log rate limiting. The table is cleared when it is full.
const REFUSED_MAX: usize = 256;

/// Identity that a caller claims in its Hello.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Who {
    /// Peer ID, or 0 for a client. A peer gets a new random ID in each pool it joins, so the ID
    /// also identifies the pool.
    pub peer: PeerId,
    /// Brick that the caller acts for, or 0 for none.
    pub brick: BrickId,
}

impl Who {
    /// Returns the peer and brick IDs that the sender of `hello` claims.
    pub fn of(hello: &Hello) -> Self {
        Who {
            peer: PeerId(hello.from_peer),
            brick: BrickId(hello.from_brick),
        }
    }
}

/// Kind of access that a caller requests.
#[derive(Clone, Copy, Debug)]
pub enum Wants<'a> {
    /// A data connection with the given role to bricks of the volume with the given ID.
    Data(Role, &'a [u8]),
    /// Remote administration of the pool.
    Administration,
    /// Claims in the registry: named locks and group membership.
    Claims,
}

/// Network origin of a request.
pub struct Origin<'a> {
    /// Source IP address.
    pub address: IpAddr,
    /// Resolves a host name. May block on DNS.
    pub resolve: &'a dyn Fn(&str) -> Vec<IpAddr>,
    /// Returns whether the source is this host or another peer of the pool. May block on DNS.
    pub is_of_pool: &'a dyn Fn() -> bool,
}

/// Reason why access was denied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotAdmitted {
    /// The caller's claimed identity is wrong or not yet known.
    #[error("{0}")]
    Stranger(String),
    /// An access list set by the administrator excludes the caller.
    #[error("{0}")]
    NotAllowed(String),
}

/// Checks whether the caller `who`, connecting from `from`, is allowed the requested access
/// according to the registry `view`.
///
/// # Errors
/// Returns the reason for the denial.
pub fn may(wants: Wants<'_>, who: Who, from: &Origin<'_>, view: &View) -> Result<(), NotAdmitted> {
    let stranger = |words: &str| Err(NotAdmitted::Stranger(words.to_owned()));
    let (role, volume) = match wants {
        Wants::Data(role, volume) => (role, volume),
        Wants::Administration => return may_administer(from, view),
        Wants::Claims => return may_claim(from, view),
    };
    let is_member = view.peers.contains_key(&who.peer.0);
    match role {
        Role::Unspecified => stranger("the connection handshake specifies no role"),
        Role::Client => may_mount(volume, from, view),
        _ if !is_member => stranger("the connecting peer is not a member of this pool"),
        Role::Link | Role::Watch => Ok(()),
        Role::Stream | Role::Tail | Role::Peer => {
            let mut bricks = view.volumes.values().flat_map(|volume| &volume.bricks);
            match bricks.any(|brick| brick.id == who.brick.0 && brick.peer == who.peer.0) {
                true => Ok(()),
                false => stranger(&format!("brick {} does not belong to the connecting peer", who.brick)),
            }
        }
    }
}

fn may_mount(volume: &[u8], from: &Origin<'_>, view: &View) -> Result<(), NotAdmitted> {
    let volume = view.volumes.values().find(|it| it.id[..] == *volume);
    let Some((volume, clients)) = volume.and_then(|it| Some((it, Clients::of(it)?))) else {
        return Ok(());
    };
    let has = |list: &HostList| list.contains(from.address, from.resolve);
    if has(&clients.allow) && !has(&clients.reject) || (from.is_of_pool)() {
        return Ok(());
    }
    Err(NotAdmitted::NotAllowed(format!(
        "{} is not allowed to mount volume {}: check the volume options auth.allow and auth.reject",
        from.address.to_canonical(),
        volume.name
    )))
}

fn may_administer(from: &Origin<'_>, view: &View) -> Result<(), NotAdmitted> {
    let allowed = |hosts: &String| {
        let list = hosts.parse::<HostList>();
        list.is_ok_and(|list| list.contains(from.address, from.resolve))
    };
    if view.admin_allow.is_empty() || view.admin_allow.iter().any(allowed) || (from.is_of_pool)() {
        return Ok(());
    }
    Err(NotAdmitted::NotAllowed(format!(
        "{} may not administer this pool: run the command on a host in the pool, or check \
         'mortar pool admin-allow' there",
        from.address.to_canonical()
    )))
}

/// Checks whether a host may use claims (named locks and groups in the registry). Administrators
/// may, and so may any host allowed to mount a volume, because services run where volumes are
/// mounted.
fn may_claim(from: &Origin<'_>, view: &View) -> Result<(), NotAdmitted> {
    let mut volumes = view.volumes.values();
    if volumes.any(|it| may_mount(&it.id, from, view).is_ok()) {
        return Ok(());
    }
    may_administer(from, view)
}

impl BrickHost {
    /// Checks whether the sender of `hello` may open a data connection with the requested role.
    /// Denials are logged with rate limiting.
    ///
    /// # Errors
    /// Returns the reason for the denial.
    pub fn admit(&self, hello: &Hello, connection: &TcpStream) -> Result<(), NotAdmitted> {
        let (role, who) = (hello.role(), Who::of(hello));
        let view = self.registry.view();
        let ends = ends_of(connection).map_err(|error| NotAdmitted::Stranger(error.to_string()))?;
        let wants = Wants::Data(role, &hello.volume);
        let admitted = self.may(wants, who, ends, &view);
        let admitted = admitted.and_then(|()| self.heeds_options(hello, ends, &view));
        // A peer that has just joined knows no other peers yet. They will retry, so do not log.
        let knows_others = !view.peers.is_empty();
        match &admitted {
            Ok(()) if matches!(role, Role::Link | Role::Watch) => {
                self.peer_addresses.hear(who.peer, ends.0);
            }
            Err(refusal) if knows_others && self.refused.is_news(role, who) => {
                info!(address = %ends.0, peer = %who.peer, ?role, %refusal, "connection refused by access control");
            }
            Ok(()) | Err(_) => {}
        }
        admitted
    }

    /// Rejects a client that is too old to enforce `server.root-squash` if the volume has that
    /// option set. Clients on hosts of the pool are exempt.
    fn heeds_options(
        &self,
        hello: &Hello,
        (address, ours): (IpAddr, IpAddr),
        view: &View,
    ) -> Result<(), NotAdmitted> {
        if hello.role() != Role::Client || hello.speaks().level >= LEVEL_SERVICES {
            return Ok(());
        }
        let volume = view.volumes.values().find(|it| it.id == hello.volume);
        let squashes = volume.is_some_and(squashes_root);
        if !squashes || address == ours || self.peer_addresses.contain(address, view) {
            return Ok(());
        }
        Err(NotAdmitted::Stranger(
            "this volume has server.root-squash enabled, which this client does not support: \
             upgrade Mortar on the client"
                .to_owned(),
        ))
    }

    /// Checks whether a control plane request is allowed, based only on the (remote, local) IP
    /// addresses of its connection. May block on DNS.
    ///
    /// # Errors
    /// Returns the reason for the denial.
    pub fn admit_command(
        &self,
        wants: Wants<'_>,
        ends: (IpAddr, IpAddr),
    ) -> Result<(), NotAdmitted> {
        let nobody = Who::of(&Hello::default());
        let view = self.registry.view();
        self.may(wants, nobody, ends, &view).or_else(|refusal| {
            // A peer that was offline does not know a leader that joined in the meantime.
            let newer = self.registry.newer_view().ok_or(refusal)?;
            self.may(wants, nobody, ends, &newer)
        })
    }

    /// Returns whether any host may administer the pool, which is the default (no `admin-allow`
    /// list).
    pub fn is_open_to_all(&self) -> bool {
        self.registry.view().admin_allow.is_empty()
    }

    fn may(
        &self,
        wants: Wants<'_>,
        who: Who,
        (address, ours): (IpAddr, IpAddr),
        view: &View,
    ) -> Result<(), NotAdmitted> {
        let is_of_pool = || address == ours || self.peer_addresses.contain(address, view);
        let from = Origin {
            address,
            resolve: &|name| self.peer_addresses.of_name(name),
            is_of_pool: &is_of_pool,
        };
        may(wants, who, &from, view)
    }

    /// Disconnects clients that `auth.allow` or `auth.reject` no longer permit to mount their
    /// volume. Runs on a background thread because it may block on DNS.
    pub(super) fn part_with_clients(self: &Arc<Self>, view: &View) {
        let is_restricted = view.volumes.values().any(|it| Clients::of(it).is_some());
        // If a check is already running, the next call covers any client that it misses.
        if !is_restricted || self.parts.swap(true, Ordering::SeqCst) {
            return;
        }
        let host = Arc::clone(self);
        let parting = std::thread::Builder::new().name("parting".to_owned());
        let spawned = parting.spawn(move || {
            let view = host.registry.view();
            let running: Vec<Arc<Replica>> = host.lock_running().values().cloned().collect();
            for replica in running {
                host.part_with_clients_of(&replica, &view);
            }
            host.parts.store(false, Ordering::SeqCst);
        });
        if let Err(error) = spawned {
            self.parts.store(false, Ordering::SeqCst);
            warn!(%error, "cannot spawn the thread that checks connected clients against auth.allow and \
                 auth.reject");
        }
    }

    fn part_with_clients_of(&self, replica: &Replica, view: &View) {
        let nobody = Who::of(&Hello::default());
        let wants = Wants::Data(Role::Client, &replica.setting().volume.0);
        replica.part_with_clients(|connection| {
            let ends = ends_of(connection);
            ends.is_ok_and(|ends| self.may(wants, nobody, ends, view).is_err())
        });
    }
}

/// Returns the remote and local IP addresses of `connection`.
fn ends_of(connection: &TcpStream) -> io::Result<(IpAddr, IpAddr)> {
    Ok((connection.peer_addr()?.ip(), connection.local_addr()?.ip()))
}

/// Rate limiter for logging access denials. A denied caller retries many times per second.
#[derive(Default)]
pub struct Refused(Mutex<HashMap<(Who, i32), Instant>>);

impl Refused {
    /// Returns whether a denial for this caller and role should be logged, and if so records the
    /// time. Each pair is logged at most once a minute.
    pub fn is_news(&self, role: Role, who: Who) -> bool {
        let mut said = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let last = said.get(&(who, role.into()));
        if last.is_some_and(|last| now.duration_since(*last) < SAY_AGAIN) {
            return false;
        }
        if said.len() >= REFUSED_MAX {
            said.clear();
        }
        said.insert((who, role.into()), now);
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

    fn from(address: &str, is_of_pool: bool) -> Origin<'static> {
        Origin {
            address: address.parse().unwrap(),
            resolve: &|_| Vec::new(),
            is_of_pool: if is_of_pool { &|| true } else { &|| false },
        }
    }

    #[test]
    fn hosts_that_are_not_allowed_neither_mount_nor_administer() {
        let nobody = Who {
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
        for (address, is_of_pool, mounts, administers) in [
            ("10.0.0.7", false, true, false),
            ("10.0.0.8", false, true, true),
            ("10.0.0.9", false, false, false),
            ("10.0.1.1", false, false, false),
            ("10.0.0.9", true, true, true),
        ] {
            let from = from(address, is_of_pool);
            let may = |wants| may(wants, nobody, &from, &view).is_ok();
            assert_eq!(may(Wants::Data(Role::Client, b"v01")), mounts, "{address}");
            assert!(
                may(Wants::Data(Role::Client, b"v02")),
                "{address}: another volume"
            );
            assert_eq!(may(Wants::Administration), administers, "{address}");
            assert_eq!(may(Wants::Claims), mounts || administers, "{address}");
        }
    }

    fn roles_of(peer: u64, brick: u64) -> Vec<Role> {
        let who = Who {
            peer: PeerId(peer),
            brick: BrickId(brick),
        };
        let view = view();
        let from = from("10.0.0.9", false);
        let may = |role: &Role| may(Wants::Data(*role, b"v01"), who, &from, &view).is_ok();
        ROLES.into_iter().filter(may).collect()
    }

    #[test]
    fn only_members_are_more_than_clients() {
        assert_eq!(roles_of(0, 0), [Role::Client]);
        assert_eq!(roles_of(3, 11), [Role::Client]);
        assert_eq!(roles_of(0, 11), [Role::Client]);
        assert_eq!(roles_of(1, 0), [Role::Client, Role::Link, Role::Watch]);
        assert_eq!(roles_of(1, 12), [Role::Client, Role::Link, Role::Watch]);
        assert_eq!(roles_of(1, 11), ROLES[1..]);
        assert_eq!(roles_of(2, 12), ROLES[1..]);
    }

    #[test]
    fn a_refusal_is_news_once() {
        let refused = Refused::default();
        let who = |peer| Who {
            peer: PeerId(peer),
            brick: BrickId(0),
        };
        assert!(refused.is_news(Role::Link, who(1)));
        assert!(!refused.is_news(Role::Link, who(1)));
        assert!(refused.is_news(Role::Watch, who(1)) && refused.is_news(Role::Link, who(2)));
        for peer in 0..4 * REFUSED_MAX as u64 {
            refused.is_news(Role::Link, who(peer));
        }
        assert!(refused.0.lock().unwrap().len() <= REFUSED_MAX);
    }
}
