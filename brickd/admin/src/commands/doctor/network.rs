//! Diagnoses problems between hosts: name resolution, firewalls and clock skew.

use mortar_proto::control::{Examined, Finding, WayToPeer};
use mortar_proto::registry::Peer;

use super::fault;
use brickd_registry::{ANOTHER_PEER, NEW_PEER};

/// Maximum tolerated clock skew. More makes file timestamps jump, and locks and leases wait longer.
const CLOCK_SKEW_MS_MAX: i64 = 1000;

/// One peer and the result of its connectivity test.
pub struct PeerReport {
    pub peer: Peer,
    /// The peer's report; `None` if it did not reply to the peer that runs `doctor`.
    pub examined: Option<Examined>,
    /// Offset of the peer's clock in milliseconds; positive if it is ahead.
    pub clock_offset_ms: Option<i64>,
    pub is_in_maintenance: bool,
}

impl PeerReport {
    fn name(&self) -> &str {
        &self.peer.host
    }

    fn route_to(&self, other: &PeerReport) -> Option<&WayToPeer> {
        let routes = &self.examined.as_ref()?.ways;
        routes.iter().find(|route| route.peer == other.peer.id)
    }

    fn reaches(&self, other: &PeerReport) -> bool {
        self.route_to(other)
            .is_some_and(|route| route.problem.is_empty())
    }
}

/// Analyzes the connectivity reports of all peers. Returns two lists of findings: hosts that are
/// down, and other network faults (name resolution, firewalls, unknown peers).
pub fn findings(hosts: &[PeerReport]) -> (Vec<Finding>, Vec<Finding>) {
    let (mut dead, mut findings) = (Vec::new(), Vec::new());
    for to in hosts {
        let others = || hosts.iter().filter(|from| from.peer.id != to.peer.id);
        let mut all = others().filter_map(|from| from.route_to(to));
        if let Some(route) = all.find(|route| route.problem == NEW_PEER) {
            findings.push(unknown_peer_fault(to, route));
            continue;
        }
        let one = others().find(|from| from.reaches(to));
        let is_misresolved =
            |route: &WayToPeer| route.problem == ANOTHER_PEER || !resolves_to_remote_address(route);
        let mut routes = others().filter_map(|from| Some((from, from.route_to(to)?)));
        // No peer reaches the host and it sent no report: report it once, as down.
        if one.is_none() && to.examined.is_none() && !routes.any(|(_, route)| is_misresolved(route))
        {
            if others().any(|from| from.route_to(to).is_some()) {
                dead.push(host_down_fault(to));
            }
            continue;
        }
        for from in others().filter(|from| !from.reaches(to)) {
            findings.extend(
                from.route_to(to)
                    .map(|route| unreachable_fault(from, to, route, one)),
            );
        }
    }
    (dead, findings)
}

/// Returns a fault for each host whose clock is more than one second off the median. Hosts that did
/// not reply are ignored. With only two hosts the correct clock is unknown, so one fault names
/// both.
pub fn clock_skew_findings(hosts: &[PeerReport]) -> Vec<Finding> {
    let known = hosts
        .iter()
        .filter_map(|host| Some((host, host.clock_offset_ms?)));
    let mut known: Vec<(&PeerReport, i64)> = known.collect();
    known.sort_by_key(|(_, off_ms)| *off_ms);
    if let [(one, first_ms), (other, last_ms)] = known[..] {
        let skew_ms = last_ms - first_ms;
        let words = format!(
            "the clocks of {} and {} differ by {} s",
            one.name(),
            other.name(),
            skew_ms / 1000
        );
        let finding = fault(&words, "run 'timedatectl set-ntp true' on both hosts");
        return (skew_ms > CLOCK_SKEW_MS_MAX)
            .then_some(finding)
            .into_iter()
            .collect();
    }
    let Some((_, median_ms)) = known.get(known.len() / 2).copied() else {
        return Vec::new();
    };
    let wrong = known
        .into_iter()
        .map(|(host, off_ms)| (host, off_ms - median_ms));
    let wrong = wrong.filter(|(_, off_ms)| off_ms.abs() > CLOCK_SKEW_MS_MAX);
    let findings = wrong.map(|(host, off_ms)| {
        let side = if off_ms > 0 { "ahead" } else { "behind" };
        let words = format!(
            "the clock of {} is {} s {side}",
            host.name(),
            off_ms.abs() / 1000
        );
        fault(
            &words,
            &format!("run 'timedatectl set-ntp true' on {}", host.name()),
        )
    });
    findings.collect()
}

fn host_down_fault(host: &PeerReport) -> Finding {
    let (name, port) = (host.name(), host.peer.port);
    if host.is_in_maintenance {
        let cure = format!("when it is back, run 'mortar peer maintenance {name} stop'");
        return fault(&format!("{name} is down for maintenance"), &cure);
    }
    let cure = format!(
        "run 'systemctl status brickd' on {name}; if brickd is running, open port {port}/tcp to \
         the other hosts in the firewall"
    );
    fault(&format!("{name} does not respond"), &cure)
}

/// Returns the fault for a peer address at which an unknown brickd replies: either the peer has
/// lost its data directory, or the address belongs to another host.
fn unknown_peer_fault(host: &PeerReport, route: &WayToPeer) -> Finding {
    let (name, addresses) = (host.name(), route.addresses.join(", "));
    fault(
        &format!("the brickd at {name} ({addresses}) is not a known peer of the pool"),
        &format!(
            "if that host really is {name}, it has lost its data directory: run 'mortar peer \
             probe {name}' on another host to let it rejoin (in a two-host pool, run 'mortar \
             registry recover --force' there first). Otherwise correct the address in /etc/hosts \
             or DNS"
        ),
    )
}

fn is_loopback(address: &str) -> bool {
    let address = address.parse::<std::net::IpAddr>();
    address.is_ok_and(|address| address.is_loopback())
}

/// Returns whether the peer's host name resolves to at least one address, and to no loopback
/// address.
fn resolves_to_remote_address(route: &WayToPeer) -> bool {
    !route.addresses.is_empty() && !route.addresses.iter().any(|it| is_loopback(it))
}

fn unreachable_fault(
    from: &PeerReport,
    to: &PeerReport,
    route: &WayToPeer,
    one: Option<&PeerReport>,
) -> Finding {
    let (there, name, port) = (from.name(), to.name(), to.peer.port);
    let looped = route.addresses.iter().find(|it| is_loopback(it));
    let addresses = route.addresses.join(", ");
    match looped {
        Some(address) => fault(
            &format!(
                "on {there}, host name {name} resolves to {address}, a loopback address of \
                 {there} itself"
            ),
            &format!("correct the entry for {name} in /etc/hosts on {there}"),
        ),
        None if route.addresses.is_empty() => fault(
            &format!("{there} cannot resolve host name {name}"),
            &format!("add the host name to /etc/hosts on {there}, or to DNS"),
        ),
        None if route.problem == ANOTHER_PEER => fault(
            &format!(
                "on {there}, host name {name} resolves to {addresses}, which belongs to a \
                 different peer"
            ),
            &format!("correct the entry for {name} in /etc/hosts on {there}, or in DNS"),
        ),
        None => fault(
            &format!(
                "{there} cannot reach {name} at {addresses}, but {}",
                one.map_or_else(
                    || "that host is running".to_owned(),
                    |one| format!("{} can", one.name())
                )
            ),
            &format!("allow connections from {there} to port {port}/tcp in the firewall of {name}"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds reports for `count` fully connected hosts, except for the failing connections in
    /// `fails`: (from, to, resolved addresses).
    fn hosts(count: u64, fails: &[(u64, u64, &str)]) -> Vec<PeerReport> {
        let route = |from: u64, to: u64| {
            let failure = fails.iter().find(|it| (it.0, it.1) == (from, to));
            WayToPeer {
                peer: to,
                addresses: failure
                    .map_or("10.0.0.1", |it| it.2)
                    .split_whitespace()
                    .map(str::to_owned)
                    .collect(),
                problem: failure.map_or("", |_| "no answer").to_owned(),
            }
        };
        let host = |id| PeerReport {
            peer: Peer {
                id,
                host: format!("gfs0{id}"),
                port: 24017,
                ..Peer::default()
            },
            examined: Some(Examined {
                ways: (1..=count)
                    .filter(|to| *to != id)
                    .map(|to| route(id, to))
                    .collect(),
                ..Examined::default()
            }),
            clock_offset_ms: Some(0),
            is_in_maintenance: false,
        };
        (1..=count).map(host).collect()
    }

    fn messages(hosts: &[PeerReport]) -> Vec<String> {
        let (dead, misresolved) = findings(hosts);
        let all = [dead, misresolved, clock_skew_findings(hosts)].concat();
        all.into_iter().map(|it| it.words).collect()
    }

    #[test]
    fn each_kind_of_connectivity_failure_is_reported() {
        assert!(messages(&hosts(3, &[])).is_empty());
        assert_eq!(
            messages(&hosts(3, &[(2, 1, "10.0.0.1")])),
            ["gfs02 cannot reach gfs01 at 10.0.0.1, but gfs03 can"]
        );
        assert_eq!(
            messages(&hosts(3, &[(2, 1, "127.0.1.1")])),
            [
                "on gfs02, host name gfs01 resolves to 127.0.1.1, a loopback address of gfs02 \
                 itself"
            ]
        );
        assert_eq!(
            messages(&hosts(3, &[(2, 1, "")])),
            ["gfs02 cannot resolve host name gfs01"]
        );
        // With two hosts, only the unreachable host itself can confirm that it is running.
        assert_eq!(
            messages(&hosts(2, &[(1, 2, "10.0.0.2")])),
            ["gfs01 cannot reach gfs02 at 10.0.0.2, but that host is running"]
        );
        let mut misresolved = hosts(2, &[(1, 2, "10.0.0.3")]);
        misresolved[1].examined = None;
        misresolved[0].examined.as_mut().unwrap().ways[0].problem = ANOTHER_PEER.to_owned();
        assert_eq!(
            messages(&misresolved),
            ["on gfs01, host name gfs02 resolves to 10.0.0.3, which belongs to a different peer"]
        );
        misresolved[0].examined.as_mut().unwrap().ways[0].problem = NEW_PEER.to_owned();
        assert_eq!(
            messages(&misresolved),
            ["the brickd at gfs02 (10.0.0.3) is not a known peer of the pool"]
        );
        let mut dead = hosts(3, &[(1, 3, "10.0.0.3"), (2, 3, "10.0.0.3")]);
        dead[2].examined = None;
        assert_eq!(messages(&dead), ["gfs03 does not respond"]);
    }

    #[test]
    fn clock_skew_is_reported() {
        let mut three = hosts(3, &[]);
        three[1].clock_offset_ms = Some(-90_000);
        assert_eq!(messages(&three), ["the clock of gfs02 is 90 s behind"]);
        // As seen from the host whose clock is wrong.
        [three[0].clock_offset_ms, three[2].clock_offset_ms] = [Some(0), Some(90_000)];
        three[1].clock_offset_ms = Some(90_000);
        assert_eq!(messages(&three), ["the clock of gfs01 is 90 s behind"]);
        let mut two = hosts(2, &[]);
        two[1].clock_offset_ms = Some(-90_000);
        assert_eq!(
            messages(&two),
            ["the clocks of gfs02 and gfs01 differ by 90 s"]
        );
    }
}
