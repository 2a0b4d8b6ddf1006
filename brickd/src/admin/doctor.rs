//! `mortar doctor`: diagnoses common problems and suggests a fix for each.

mod network;

use std::time::{Duration, Instant};

use futures::future::join_all;
use mortar_proto::control::{BrickState, CopyRole, DoctorReply, Examined, Finding, PeerState};
use mortar_proto::registry::{Peer, View};

use super::picture::{Picture, PicturedVolume};
use super::troubles::{self, brick_name};
use super::{AdminService, exposure, lost_set};
use crate::options::Clients;
use network::Host;

/// Timeout of a host name lookup.
const LOOKUP_MAX: Duration = Duration::from_secs(1);
/// Minimum number of voters with which a tie can be broken.
const VOTERS_SAFE: usize = 3;

impl AdminService {
    pub(super) async fn doctor(&self) -> DoctorReply {
        let view = self.registry.view();
        if view.peers.is_empty() {
            let me = self.registry.local().host;
            let cure = format!(
                "run 'mortar peer probe {me}' on a host of the pool, or 'mortar peer probe HOST' \
                 on this host"
            );
            return DoctorReply {
                findings: vec![hint("this host belongs to no pool", &cure)],
                who_may: exposure::who_may(&view, view.volumes.values()),
            };
        }
        let examined = self.examine_all(view.peers.values());
        let (hosts, picture) = tokio::join!(examined, self.picture());
        let (dead, misled) = network::findings(&hosts);
        let is_network = !misled.is_empty();
        let mut findings = [dead, misled, network::clocks(&hosts)].concat();
        findings.extend(of_pool(&picture));
        findings.extend(unknown_clients(&view).await);
        let silent: Vec<&str> = silent(&picture);
        for volume in &picture.volumes {
            findings.extend(of_volume(volume, &silent, is_network));
        }
        findings.extend(of_releases(&hosts));
        if view.peers.len() + 1 == VOTERS_SAFE && !view.volumes.is_empty() {
            findings.push(hint(
                "a two-peer pool cannot distinguish a host failure from a network partition, so \
                 split-brain is possible",
                "add a third peer, which needs no brick, with 'mortar peer probe HOST'",
            ));
        }
        DoctorReply {
            findings,
            who_may: exposure::who_may(&view, view.volumes.values()),
        }
    }

    async fn examine_all(&self, peers: impl Iterator<Item = &Peer>) -> Vec<Host> {
        join_all(peers.map(|peer| async move {
            let began = Instant::now();
            let examined = self.examine(peer).await;
            let local = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
            Host {
                peer: peer.clone(),
                clock_off: examined.as_ref().map(|it| off(it, local, began.elapsed())),
                examined,
            }
        }))
        .await
    }
}

/// Returns the smallest possible offset of a peer's clock from the local clock, in milliseconds
/// (positive: the peer is ahead). The peer read its clock during the round trip of length `took`
/// that ended at `now`.
fn off(examined: &Examined, now: Duration, took: Duration) -> i64 {
    let theirs_ms = (examined.now_us / 1000) as i64;
    let (latest_ms, earliest_ms) = (now.as_millis() as i64, (now - took).as_millis() as i64);
    match theirs_ms {
        ahead if ahead > latest_ms => ahead - latest_ms,
        behind if behind < earliest_ms => behind - earliest_ms,
        _ => 0,
    }
}

/// Returns the pool-wide faults: a lost registry quorum, and peers that refuse connections.
fn of_pool(picture: &Picture) -> Vec<Finding> {
    let no_quorum = picture.no_quorum.iter().map(|why| {
        let cure = "bring the offline peers back ('mortar registry status' lists the voters); if they \
             are permanently lost, run 'mortar registry recover --force' on this host and probe \
             the remaining peers";
        fault(&format!("the registry has no quorum ({why})"), cure)
    });
    let overloaded = picture.peers.iter().filter(|peer| peer.connected);
    let overloaded = overloaded.filter_map(troubles::of_peer).map(|words| {
        let cure = "the host's brickd log shows which limit was reached; 'ss -tn sport = :24017' on \
             that host shows which clients hold the connections";
        fault(&words, cure)
    });
    no_quorum.chain(overloaded).collect()
}

fn silent(picture: &Picture) -> Vec<&str> {
    let silent = picture.peers.iter().filter(|peer| !peer.connected);
    let host = |state: &'_ PeerState| state.peer.is_some();
    { silent }
        .filter(|state| host(state))
        .filter_map(|state| state.peer.as_ref().map(|peer| peer.host.as_str()))
        .collect()
}

/// Returns the doctor findings for one volume. Skips bricks on the unreachable hosts in `silent`,
/// which are reported per host. If `is_network` is set, a network fault was found, and advice meant
/// for permanently lost hosts is withheld.
fn of_volume(volume: &PicturedVolume, silent: &[&str], is_network: bool) -> Vec<Finding> {
    let Some(known) = &volume.status.volume else {
        return Vec::new();
    };
    let name = &known.name;
    if let Some(problem) = &volume.status.problem {
        let cure = format!("run 'mortar volume start {name}' if you want to use the volume");
        return vec![hint(&problem.message, &cure)];
    }
    let mut findings = Vec::new();
    let bricks = volume.status.bricks.iter();
    for brick in bricks.filter(|brick| !silent.contains(&brick.host.as_str())) {
        for trouble in troubles::of_brick(brick) {
            // The advice for a permanently lost host must not be followed during a network
            // partition.
            let (trouble, cure) = match trouble.split_once(". If ") {
                Some((trouble, _)) if is_network => {
                    (trouble.to_owned(), "fix the network fault above first".to_owned())
                }
                _ => (trouble.clone(), cure_of(name, brick, &trouble)),
            };
            findings.push(fault(&format!("{name}: {trouble}"), &cure));
        }
    }
    for trouble in troubles::unserved_sets(&volume.status) {
        let mut cure = format!(
            "bring one of the set's bricks back online ('mortar volume status {name}' shows why \
             they are not serving)"
        );
        if known.sets.len() > 1 && !is_network {
            cure += &format!("; {}", lost_set::cure(name));
        }
        findings.push(fault(&format!("{name}: {trouble}"), &cure));
    }
    for (trouble, cure) in troubles::quarantines(&volume.status) {
        findings.push(fault(&format!("{name}: {trouble}"), &cure));
    }
    for trouble in volume.heals.iter().flat_map(troubles::of_heal) {
        let which = match trouble.ends_with("in conflict") {
            true => "info split-brain",
            false => "info",
        };
        let cure = format!("'mortar volume heal {name} {which}' lists the affected files");
        findings.push(fault(&format!("{name}: {trouble}"), &cure));
    }
    findings
}

/// Returns the suggested fix for the brick problem described by `trouble`, or "" if the description
/// already contains a command.
fn cure_of(volume: &str, brick: &BrickState, trouble: &str) -> String {
    let is_of_disk = trouble.starts_with("the disk of");
    let place = brick_name(&brick.host, &brick.path);
    match brick.role() {
        _ if is_of_disk => format!(
            "remove files, or expand the volume with 'mortar volume add-brick {volume} \
             HOST:/PATH...' and 'mortar volume rebalance {volume} start'"
        ),
        _ if trouble.contains("'mortar ") => String::new(),
        CopyRole::CopySyncing | CopyRole::CopyOut | CopyRole::CopyStarting => {
            format!("wait for the heal to finish: 'mortar volume heal {volume} info' shows its \
                 progress")
        }
        CopyRole::CopyDown if trouble.contains("it has no .mortar") => format!(
            "mount the brick's disk and run 'mortar volume start {volume} force'; if the disk \
             was replaced, rebuild the brick with 'mortar volume reset-brick {volume} {place} \
             start' and 'mortar volume reset-brick {volume} {place} {place} commit force'"
        ),
        CopyRole::CopyDown => format!(
            "run 'mortar volume start {volume} force'; if that does not help, check the log of \
             brickd on {}",
            brick.host
        ),
        CopyRole::CopyWaiting | CopyRole::CopyPrimary | CopyRole::CopyBackup => {
            format!("check the state of {place} in 'mortar volume status {volume}'")
        }
    }
}

/// Returns a fault for each `auth.allow` or `auth.reject` entry that can match no host: an
/// unresolvable host name or an impossible address pattern.
async fn unknown_clients(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    for volume in view.volumes.values() {
        let Some(clients) = Clients::of(volume) else {
            continue;
        };
        for (key, list) in [
            ("auth.allow", clients.allow),
            ("auth.reject", clients.reject),
        ] {
            let patterns = list.patterns_without_match();
            let mut unknown: Vec<String> = patterns.map(|it| format!("{it}*")).collect();
            for name in list.names() {
                let found = tokio::net::lookup_host((name, 0));
                let found = tokio::time::timeout(LOOKUP_MAX, found).await;
                if !found.is_ok_and(|it| it.is_ok_and(|mut all| all.next().is_some())) {
                    unknown.push(name.to_owned());
                }
            }
            let volume = &volume.name;
            findings.extend(unknown.iter().map(|entry| {
                fault(
                    &format!("{key} of volume {volume}: entry '{entry}' does not resolve to any \
                         address on this host"),
                    &format!("correct the list with 'mortar volume set {volume} {key} HOST,...'"),
                )
            }));
        }
    }
    findings
}

fn of_releases(hosts: &[Host]) -> Option<Finding> {
    let releases = hosts.iter().filter_map(|host| {
        let release = &host.examined.as_ref()?.release;
        Some((host.peer.host.as_str(), release.as_str()))
    });
    let releases: Vec<(&str, &str)> = releases.collect();
    let (_, first) = releases.first()?;
    let differ = releases.iter().any(|(_, release)| release != first);
    let all: Vec<String> = releases
        .iter()
        .map(|(host, release)| format!("{host} runs {release}"))
        .collect();
    let words = format!("the peers run different releases: {}", all.join(", "));
    differ.then(|| hint(&words, "upgrade the peers one at a time"))
}

fn fault(words: &str, cure: &str) -> Finding {
    Finding {
        words: words.to_owned(),
        cure: cure.to_owned(),
        is_fault: true,
    }
}

fn hint(words: &str, cure: &str) -> Finding {
    Finding {
        is_fault: false,
        ..fault(words, cure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_off_only_as_far_as_is_certain() {
        let examined = |now_ms: u64| Examined {
            now_us: now_ms * 1000,
            ..Examined::default()
        };
        let (now, took) = (Duration::from_secs(100), Duration::from_secs(1));
        assert_eq!(off(&examined(99_500), now, took), 0);
        assert_eq!(off(&examined(103_000), now, took), 3_000);
        assert_eq!(off(&examined(90_000), now, took), -9_000);
    }
}
