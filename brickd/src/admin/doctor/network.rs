//! Diagnoses problems between hosts: name resolution, firewalls and clock skew.

use mortar_proto::control::{Examined, Finding, WayToPeer};
use mortar_proto::registry::Peer;

use super::fault;
use crate::registry::{ANOTHER_PEER, NEW_PEER};

/// Maximum tolerated clock skew. More makes file timestamps jump, and locks and leases wait longer.
const CLOCK_OFF_MS_MAX: i64 = 1000;

/// One peer and the result of its connectivity test.
pub struct Host {
    pub peer: Peer,
    /// The peer's report; `None` if it did not reply to the peer that runs `doctor`.
    pub examined: Option<Examined>,
    /// Offset of the peer's clock in milliseconds; positive if it is ahead.
    pub clock_off: Option<i64>,
}

impl Host {
    fn name(&self) -> &str {
        &self.peer.host
    }

    fn way_to(&self, other: &Host) -> Option<&WayToPeer> {
        let ways = &self.examined.as_ref()?.ways;
        ways.iter().find(|way| way.peer == other.peer.id)
    }

    fn reaches(&self, other: &Host) -> bool {
        self.way_to(other).is_some_and(|way| way.problem.is_empty())
    }
}

/// Analyzes the connectivity reports of all peers. Returns two lists of findings: hosts that are
/// down, and other network faults (name resolution, firewalls, unknown peers).
pub fn findings(hosts: &[Host]) -> (Vec<Finding>, Vec<Finding>) {
    let (mut dead, mut findings) = (Vec::new(), Vec::new());
    for to in hosts {
        let others = || hosts.iter().filter(|from| from.peer.id != to.peer.id);
        let mut all = others().filter_map(|from| from.way_to(to));
        if let Some(way) = all.find(|way| way.problem == NEW_PEER) {
            findings.push(unknown(to, way));
            continue;
        }
        let one = others().find(|from| from.reaches(to));
        let is_misled = |way: &WayToPeer| way.problem == ANOTHER_PEER || !leads_out(way);
        let mut ways = others().filter_map(|from| Some((from, from.way_to(to)?)));
        // No peer reaches the host and it sent no report: report it once, as down.
        if one.is_none() && to.examined.is_none() && !ways.any(|(_, way)| is_misled(way)) {
            if others().any(|from| from.way_to(to).is_some()) {
                dead.push(silent(to));
            }
            continue;
        }
        for from in others().filter(|from| !from.reaches(to)) {
            findings.extend(from.way_to(to).map(|way| one_way(from, to, way, one)));
        }
    }
    (dead, findings)
}

/// Returns a fault for each host whose clock is skewed from the median. With only two hosts the
/// correct clock is unknown, so one fault names both.
pub fn clocks(hosts: &[Host]) -> Vec<Finding> {
    let known = hosts
        .iter()
        .filter_map(|host| Some((host, host.clock_off?)));
    let mut known: Vec<(&Host, i64)> = known.collect();
    known.sort_by_key(|(_, off_ms)| *off_ms);
    if let [(one, first_ms), (other, last_ms)] = known[..] {
        let apart_ms = last_ms - first_ms;
        let words = format!(
            "the clocks of {} and {} differ by {} s",
            one.name(),
            other.name(),
            apart_ms / 1000
        );
        let finding = fault(&words, "run 'timedatectl set-ntp true' on both hosts");
        return (apart_ms > CLOCK_OFF_MS_MAX)
            .then_some(finding)
            .into_iter()
            .collect();
    }
    let Some((_, right_ms)) = known.get(known.len() / 2).copied() else {
        return Vec::new();
    };
    let wrong = known
        .into_iter()
        .map(|(host, off_ms)| (host, off_ms - right_ms));
    let wrong = wrong.filter(|(_, off_ms)| off_ms.abs() > CLOCK_OFF_MS_MAX);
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

fn silent(host: &Host) -> Finding {
    let (name, port) = (host.name(), host.peer.port);
    let cure = format!(
        "run 'systemctl status brickd' on {name}; if brickd is running, open port {port}/tcp to \
         the other hosts in the firewall"
    );
    fault(&format!("{name} does not respond"), &cure)
}

/// Returns the fault for a peer address at which an unknown brickd replies: either the peer has
/// lost its data directory, or the address belongs to another host.
fn unknown(host: &Host, way: &WayToPeer) -> Finding {
    let (name, addresses) = (host.name(), way.addresses.join(", "));
    fault(
        &format!("the brickd at {name} ({addresses}) is not a known peer of the pool"),
        &format!(
            "if that host is {name}, it has lost its data directory: run 'mortar peer probe \
             {name}' on another host to let it rejoin (in a two-host pool, run 'mortar registry \
             recover --force' there first). Otherwise correct the address"
        ),
    )
}

fn is_loopback(address: &str) -> bool {
    let address = address.parse::<std::net::IpAddr>();
    address.is_ok_and(|address| address.is_loopback())
}

/// Returns whether the peer's host name resolves to at least one address, and to no loopback
/// address.
fn leads_out(way: &WayToPeer) -> bool {
    !way.addresses.is_empty() && !way.addresses.iter().any(|it| is_loopback(it))
}

fn one_way(from: &Host, to: &Host, way: &WayToPeer, one: Option<&Host>) -> Finding {
    let (there, name, port) = (from.name(), to.name(), to.peer.port);
    let looped = way.addresses.iter().find(|it| is_loopback(it));
    let addresses = way.addresses.join(", ");
    match looped {
        Some(address) => fault(
            &format!("on {there}, host name {name} resolves to {address}, a loopback address of \
                 {there} itself"),
            &format!("correct the entry for {name} in /etc/hosts on {there}"),
        ),
        None if way.addresses.is_empty() => fault(
            &format!("{there} cannot resolve host name {name}"),
            &format!("add the host name to /etc/hosts on {there}, or to DNS"),
        ),
        None if way.problem == ANOTHER_PEER => fault(
            &format!("on {there}, host name {name} resolves to {addresses}, which belongs to a \
                 different peer"),
            &format!("correct the entry for {name} in /etc/hosts on {there}, or in DNS"),
        ),
        None => fault(
            &format!(
                "{there} cannot reach {name} at {addresses}, but {}",
                one.map_or_else(|| "that host is running".to_owned(), |one| format!("{} can", one.name()))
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
    fn hosts(count: u64, fails: &[(u64, u64, &str)]) -> Vec<Host> {
        let way = |from: u64, to: u64| {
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
        let host = |id| Host {
            peer: Peer {
                id,
                host: format!("gfs0{id}"),
                port: 24017,
                ..Peer::default()
            },
            examined: Some(Examined {
                ways: (1..=count)
                    .filter(|to| *to != id)
                    .map(|to| way(id, to))
                    .collect(),
                ..Examined::default()
            }),
            clock_off: Some(0),
        };
        (1..=count).map(host).collect()
    }

    fn words(hosts: &[Host]) -> Vec<String> {
        let (dead, misled) = findings(hosts);
        let all = [dead, misled, clocks(hosts)].concat();
        all.into_iter().map(|it| it.words).collect()
    }

    #[test]
    fn each_kind_of_way_that_fails_is_named() {
        assert!(words(&hosts(3, &[])).is_empty());
        assert_eq!(
            words(&hosts(3, &[(2, 1, "10.0.0.1")])),
            ["gfs02 cannot reach gfs01 at 10.0.0.1, but gfs03 can"]
        );
        assert_eq!(
            words(&hosts(3, &[(2, 1, "127.0.1.1")])),
            ["on gfs02, host name gfs01 resolves to 127.0.1.1, a loopback address of gfs02 \
                 itself"]
        );
        assert_eq!(
            words(&hosts(3, &[(2, 1, "")])),
            ["gfs02 cannot resolve host name gfs01"]
        );
        // With two hosts, only the unreachable host itself can confirm that it is running.
        assert_eq!(
            words(&hosts(2, &[(1, 2, "10.0.0.2")])),
            ["gfs01 cannot reach gfs02 at 10.0.0.2, but that host is running"]
        );
        let mut misled = hosts(2, &[(1, 2, "10.0.0.3")]);
        misled[1].examined = None;
        misled[0].examined.as_mut().unwrap().ways[0].problem = ANOTHER_PEER.to_owned();
        assert_eq!(
            words(&misled),
            ["on gfs01, host name gfs02 resolves to 10.0.0.3, which belongs to a different peer"]
        );
        misled[0].examined.as_mut().unwrap().ways[0].problem = NEW_PEER.to_owned();
        assert_eq!(
            words(&misled),
            ["the brickd at gfs02 (10.0.0.3) is not a known peer of the pool"]
        );
        let mut dead = hosts(3, &[(1, 3, "10.0.0.3"), (2, 3, "10.0.0.3")]);
        dead[2].examined = None;
        assert_eq!(words(&dead), ["gfs03 does not respond"]);
    }

    #[test]
    fn a_clock_that_is_off_is_named() {
        let mut three = hosts(3, &[]);
        three[1].clock_off = Some(-90_000);
        assert_eq!(words(&three), ["the clock of gfs02 is 90 s behind"]);
        // As seen from the host whose clock is wrong.
        [three[0].clock_off, three[2].clock_off] = [Some(0), Some(90_000)];
        three[1].clock_off = Some(90_000);
        assert_eq!(words(&three), ["the clock of gfs01 is 90 s behind"]);
        let mut two = hosts(2, &[]);
        two[1].clock_off = Some(-90_000);
        assert_eq!(
            words(&two),
            ["the clocks of gfs02 and gfs01 differ by 90 s"]
        );
    }
}
