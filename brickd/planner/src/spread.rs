//! Keeps the replicas of a set on different hosts, and spreads them over the zones.

use std::collections::BTreeSet;

use mortar_proto::registry::View;

/// Hosts that can fail together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Zone<'a> {
    Named(&'a str),
    Host(u64),
}

/// The zones of a pool.
#[derive(Clone, Copy)]
pub(crate) struct Spread<'a> {
    view: &'a View,
    /// The zones that have disks, also dead ones. Otherwise the loss of a zone would put all copies in another.
    zones: usize,
}

impl<'a> Spread<'a> {
    pub fn of(view: &'a View) -> Self {
        let disks = view.disks().filter(|it| !it.is_retiring);
        let zones = BTreeSet::from_iter(disks.map(|it| zone_of(view, it.peer)));
        Spread {
            view,
            zones: zones.len().max(1),
        }
    }

    fn is_full(self, peer: u64, others: &[u64]) -> bool {
        let zone = zone_of(self.view, peer);
        let beside = others.iter().filter(|it| zone_of(self.view, **it) == zone);
        beside.count() >= (others.len() + 1).div_ceil(self.zones)
            && !mortar_sys::is_planted("ignore-zones")
    }

    /// Returns whether a replica may be on `peer`, if the rest of its set is on the peers `others`.
    pub fn allows(self, peer: u64, others: &[u64]) -> bool {
        !others.contains(&peer) && !self.is_full(peer, others)
    }

    /// Like [`Self::allows`], while only some of the `replica` bricks of a new set are `placed`.
    pub fn allows_in_new_set(self, peer: u64, placed: &[u64], replica: usize) -> bool {
        let zone = zone_of(self.view, peer);
        let beside = placed.iter().filter(|it| zone_of(self.view, **it) == zone);
        !placed.contains(&peer) && beside.count() < replica.div_ceil(self.zones)
    }

    /// Returns words for the places that [`Self::allows`], such as " outside rack1".
    pub fn describe(self, others: &[u64]) -> String {
        let name = |peer: &u64| match zone_of(self.view, *peer) {
            Zone::Named(zone) if self.is_full(*peer, others) => zone,
            Zone::Named(_) | Zone::Host(_) => self.view.host_of(*peer),
        };
        match Vec::from_iter(BTreeSet::from_iter(others.iter().map(name))) {
            names if names.is_empty() => String::new(),
            names => format!(" outside {}", names.join(" and ")),
        }
    }
}

fn zone_of(view: &View, peer: u64) -> Zone<'_> {
    view.zone_of(peer).map_or(Zone::Host(peer), Zone::Named)
}
