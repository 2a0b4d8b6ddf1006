//! Host name matching, shared by all lookups of a peer by name.

use mortar_proto::registry::Peer;

/// Returns whether two host names are equal, ignoring case as DNS does.
pub fn same_host(one: &str, other: &str) -> bool {
    one.eq_ignore_ascii_case(other)
}

/// Returns whether `host` matches the primary host name or an alias of `peer`, ignoring case.
pub fn has_host_name(peer: &Peer, host: &str) -> bool {
    names(peer).any(|name| same_host(name, host))
}

/// Returns all host names of `peer`: the primary name first, then its aliases.
pub fn names(peer: &Peer) -> impl Iterator<Item = &str> {
    let others = peer.other_names.iter().map(String::as_str);
    std::iter::once(peer.host.as_str()).chain(others)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_matches_each_of_its_names_ignoring_case() {
        let peer = Peer {
            host: "gfs01".to_owned(),
            other_names: vec!["gfs01.example.org".to_owned()],
            ..Peer::default()
        };
        assert!(has_host_name(&peer, "gfs01") && has_host_name(&peer, "GFS01"));
        assert!(has_host_name(&peer, "gfs01.Example.ORG"));
        assert!(!has_host_name(&peer, "gfs02") && !has_host_name(&peer, "gfs01.example"));
    }
}
