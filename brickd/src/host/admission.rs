//! Who may open which kind of data connection, and who may administer the pool over the network.
//!
//! Peers are believed what their greeting says: there are no certificates yet. Addresses are looked at only where an
//! administrator has restricted them.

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

/// A refusal of one peer is logged again after this.
const SAY_AGAIN: Duration = Duration::from_secs(60);
/// Peers whose last refusal is remembered; beyond them all are forgotten.
const REFUSED_MAX: usize = 256;

/// Who asks.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Who {
    /// 0 of a client. A peer's is random and new with every pool that it joins, so it names the pool
    /// as well.
    pub peer: PeerId,
    /// The brick that it speaks for; 0 = none.
    pub brick: BrickId,
}

impl Who {
    /// As the greeting says.
    pub fn of(hello: &Hello) -> Self {
        Who {
            peer: PeerId(hello.from_peer),
            brick: BrickId(hello.from_brick),
        }
    }
}

/// What somebody wants.
#[derive(Clone, Copy, Debug)]
pub enum Wants<'a> {
    /// A data connection of this role, with bricks of the volume that has this id.
    Data(Role, &'a [u8]),
    /// To administer the pool over the network.
    Administration,
    /// To hold locks, and to be a member of groups.
    Claims,
}

/// Where somebody asks from.
pub struct Origin<'a> {
    /// The address.
    pub address: IpAddr,
    /// The addresses of a name. May wait for them to be looked up.
    pub resolve: &'a dyn Fn(&str) -> Vec<IpAddr>,
    /// Whether it is this host, or another one of the pool. May wait for names to be looked up.
    pub is_of_pool: &'a dyn Fn() -> bool,
}

/// Why somebody may not.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotAdmitted {
    /// It is not what it says, or is not known yet.
    #[error("{0}")]
    Stranger(String),
    /// An administrator has decided so.
    #[error("{0}")]
    NotAllowed(String),
}

/// Whether `who` may have what it wants. `view` is what this peer knows of its pool.
///
/// # Errors
/// The sentence that refuses it.
pub fn may(wants: Wants<'_>, who: Who, from: &Origin<'_>, view: &View) -> Result<(), NotAdmitted> {
    let stranger = |words: &str| Err(NotAdmitted::Stranger(words.to_owned()));
    let (role, volume) = match wants {
        Wants::Data(role, volume) => (role, volume),
        Wants::Administration => return may_administer(from, view),
        Wants::Claims => return may_claim(from, view),
    };
    let is_member = view.peers.contains_key(&who.peer.0);
    match role {
        Role::Unspecified => stranger("a connection needs a role"),
        Role::Client => may_mount(volume, from, view),
        _ if !is_member => stranger("this pool knows no such peer"),
        Role::Link | Role::Watch => Ok(()),
        Role::Stream | Role::Tail | Role::Peer => {
            let mut bricks = view.volumes.values().flat_map(|volume| &volume.bricks);
            match bricks.any(|brick| brick.id == who.brick.0 && brick.peer == who.peer.0) {
                true => Ok(()),
                false => stranger(&format!("brick {} is not on that peer", who.brick)),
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
        "{} may not mount {}: see its options auth.allow and auth.reject",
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
        "{} may not administer this pool: type the command on a host of the pool, or see 'mortar pool admin-allow' \
         there",
        from.address.to_canonical()
    )))
}

/// Services run where a volume is mounted.
fn may_claim(from: &Origin<'_>, view: &View) -> Result<(), NotAdmitted> {
    let mut volumes = view.volumes.values();
    if volumes.any(|it| may_mount(&it.id, from, view).is_ok()) {
        return Ok(());
    }
    may_administer(from, view)
}

impl BrickHost {
    /// Whether who greets so may open a connection of its role. A refusal is logged once.
    ///
    /// # Errors
    /// The sentence that refuses it.
    pub fn admit(&self, hello: &Hello, connection: &TcpStream) -> Result<(), NotAdmitted> {
        let (role, who) = (hello.role(), Who::of(hello));
        let view = self.registry.view();
        let ends = ends_of(connection).map_err(|error| NotAdmitted::Stranger(error.to_string()))?;
        let wants = Wants::Data(role, &hello.volume);
        let admitted = self.may(wants, who, ends, &view);
        let admitted = admitted.and_then(|()| self.heeds_options(hello, ends, &view));
        // Who has just joined a pool knows nobody yet: the others come again.
        let knows_others = !view.peers.is_empty();
        match &admitted {
            Ok(()) if matches!(role, Role::Link | Role::Watch) => {
                self.peer_addresses.hear(who.peer, ends.0);
            }
            Err(refusal) if knows_others && self.refused.is_news(role, who) => {
                info!(address = %ends.0, peer = %who.peer, ?role, %refusal, "a connection is refused");
            }
            Ok(()) | Err(_) => {}
        }
        admitted
    }

    /// Root of an older client would do what he may not.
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
            "this volume has server.root-squash, which this client does not know: upgrade Mortar on the client"
                .to_owned(),
        ))
    }

    /// Whether somebody with a connection between these addresses, his and ours, may have this. May wait for names to
    /// be looked up.
    ///
    /// # Errors
    /// The sentence that refuses it.
    pub fn admit_command(
        &self,
        wants: Wants<'_>,
        ends: (IpAddr, IpAddr),
    ) -> Result<(), NotAdmitted> {
        let nobody = Who::of(&Hello::default());
        let view = self.registry.view();
        self.may(wants, nobody, ends, &view).or_else(|refusal| {
            // A peer that was away does not know a leader that has joined since.
            let newer = self.registry.newer_view().ok_or(refusal)?;
            self.may(wants, nobody, ends, &newer)
        })
    }

    /// Whether every host may administer the pool, as it may by default.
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

    /// Ends the connections of clients that may not mount their volume any more. A thread of its own does it, because
    /// it may wait for names to be looked up.
    pub(super) fn part_with_clients(self: &Arc<Self>, view: &View) {
        let is_restricted = view.volumes.values().any(|it| Clients::of(it).is_some());
        // One that is left out now is looked at the next time.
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
            warn!(%error, "no thread to look at the clients' addresses");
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

/// The addresses of a connection: of who is there, and ours.
fn ends_of(connection: &TcpStream) -> io::Result<(IpAddr, IpAddr)> {
    Ok((connection.peer_addr()?.ip(), connection.local_addr()?.ip()))
}

/// Which refusals were logged lately: who is refused comes again many times a second.
#[derive(Default)]
pub struct Refused(Mutex<HashMap<(Who, i32), Instant>>);

impl Refused {
    /// Whether this one is to be logged.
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

    /// Peers 1 and 2, of which 1 has brick 11 and 2 has brick 12.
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
