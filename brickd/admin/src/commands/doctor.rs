//! `mortar doctor`: diagnoses common problems and suggests a fix for each.

mod mounts;
mod network;

use std::time::Duration;

use brickd_options::MountAccess;
use mortar_admin_common::health::{self, brick_name};
use mortar_admin_common::overview::VolumeOverview;
use mortar_admin_common::snapshots::timetable;
use mortar_proto::control::{BrickState, CopyRole, DoctorReply, Examined, Finding, PeerState};
use mortar_proto::registry::View;
use mortar_sys::task::join_all;

use super::overview::PoolOverview;
use super::{AdminService, access_summary, lost_set};
use network::PeerReport;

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
                 on this host. If all hosts have lost their data directories, run 'mortar registry \
                 restore FILE' instead"
            );
            return DoctorReply {
                findings: vec![hint("this host belongs to no pool", &cure)],
                who_may: access_summary::describe_access(&view, view.volumes.values()),
            };
        }
        // The other checks would take such a peer for dead, and advise giving up its data.
        let findings = self.registry.key_faults().await;
        if !findings.is_empty() {
            let who_may = access_summary::describe_access(&view, view.volumes.values());
            return DoctorReply { findings, who_may };
        }
        let with_quotas = view
            .volumes
            .values()
            .filter(|it| it.enabled_quotas().is_some());
        // The causes of a failure are reported below.
        let _ = tokio::time::timeout(
            health::QUOTA_REFRESH_TIMEOUT,
            join_all(with_quotas.map(|it| self.refresh_all(&it.name))),
        )
        .await;
        let examined = self.diagnose_peers(&view);
        let (hosts, overview, failed_peers, of_disks) = tokio::join!(
            examined,
            self.pool_overview(),
            self.registry.failed_peers(),
            Box::pin(self.disk_findings())
        );
        let (dead, network_faults) = network::findings(&hosts);
        let has_network_fault = !network_faults.is_empty();
        let mut findings = [dead, network_faults, network::clock_skew_findings(&hosts)].concat();
        findings.extend(pool_findings(&overview, &failed_peers));
        findings.extend(unresolvable_auth_entries(&view).await);
        let unreachable: Vec<&str> = unreachable_hosts(&overview);
        for volume in &overview.volumes {
            findings.extend(volume_findings(volume, &unreachable, has_network_fault));
            findings.extend(mounts::findings(&volume.status));
        }

        findings.extend(of_disks);
        findings.extend(mixed_releases_hint(&hosts));
        if view.peers.len() + 1 == VOTERS_SAFE && !view.volumes.is_empty() {
            findings.push(hint(
                "a two-peer pool cannot distinguish a host failure from a network partition, so \
                 split-brain is possible",
                "add a third peer, which needs no brick, with 'mortar peer probe HOST'",
            ));
        }
        DoctorReply {
            findings,
            who_may: access_summary::describe_access(&view, view.volumes.values()),
        }
    }

    async fn diagnose_peers(&self, view: &View) -> Vec<PeerReport> {
        join_all(view.peers.values().map(|peer| async move {
            let began = mortar_sys::now();
            let examined = self.test_connectivity_from(peer).await;
            let local = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
            PeerReport {
                peer: peer.clone(),
                clock_offset_ms: examined
                    .as_ref()
                    .map(|it| clock_offset_ms(it, local, began.elapsed())),
                examined,
                is_in_maintenance: view.maintenance_of(peer.id).is_some(),
            }
        }))
        .await
    }
}

/// Estimates the offset of a peer's clock from the local clock, in milliseconds (positive: the peer
/// is ahead). The peer read its clock during the `round_trip` that ended at local time `now`.
/// Returns 0 if its reading lies within that interval, otherwise the distance to the nearer end.
fn clock_offset_ms(examined: &Examined, now: Duration, round_trip: Duration) -> i64 {
    let theirs_ms = (examined.now_us / 1000) as i64;
    let (latest_ms, earliest_ms) = (
        now.as_millis() as i64,
        (now - round_trip).as_millis() as i64,
    );
    match theirs_ms {
        ahead if ahead > latest_ms => ahead - latest_ms,
        behind if behind < earliest_ms => behind - earliest_ms,
        _ => 0,
    }
}

/// Returns the pool-wide faults: peers whose Raft node has failed (`failed_peers`, as host name and
/// error), peers that are too old, a lost registry quorum, and peers that recently refused
/// connections because they reached a resource limit.
fn pool_findings(overview: &PoolOverview, failed_peers: &[(String, String)]) -> Vec<Finding> {
    let failed = failed_peers.iter().map(|(host, error)| {
        let cure = format!(
            "free space on the disk of the data directory on {host}, or repair that disk, and then \
             restart brickd there"
        );
        fault(
            &format!("the registry has stopped on {host}: {error}"),
            &cure,
        )
    });
    let connected = overview.peers.iter().filter(|peer| peer.connected);
    let (old, supported): (Vec<_>, Vec<_>) = connected.partition(|it| health::is_too_old(it));
    let too_old = old.iter().map(|peer| {
        let (words, cure) = peer.state.rsplit_once(": ").unwrap_or((&peer.state, ""));
        fault(words, cure)
    });
    let no_quorum = overview.no_quorum.iter().map(|why| {
        let cure = if !old.is_empty() {
            "a peer that is too old has no vote, so upgrade it first"
        } else if failed_peers.is_empty() && unreachable_hosts(overview).is_empty() {
            "all peers answer, so wait for the election of a leader; if it lasts, check their load \
             and the disks of their data directories"
        } else if failed_peers.is_empty() {
            "bring the offline peers back ('mortar registry status' lists the voters); if they \
             are permanently lost, run 'mortar registry recover --force' on this host and probe \
             the remaining peers"
        } else {
            "fix the stopped registry above first"
        };
        fault(&format!("the registry has no quorum ({why})"), cure)
    });
    let overloaded = supported.into_iter().filter_map(health::peer_problem).map(|words| {
        let cure = "the host's brickd log shows which limit was reached; 'ss -tn sport = :24017' on \
             that host shows which clients hold the connections";
        fault(&words, cure)
    });
    failed
        .chain(too_old)
        .chain(no_quorum)
        .chain(overloaded)
        .collect()
}

fn unreachable_hosts(overview: &PoolOverview) -> Vec<&str> {
    let unreachable = overview.peers.iter().filter(|peer| !peer.connected);
    let host = |state: &'_ PeerState| state.peer.is_some();
    { unreachable }
        .filter(|state| host(state))
        .filter_map(|state| state.peer.as_ref().map(|peer| peer.host.as_str()))
        .collect()
}

/// Returns the `mortar doctor` findings for one volume, or only a hint if it is not started. Skips
/// the state of bricks on `unreachable` hosts, which are reported separately. With
/// `has_network_fault`, omits the advice for permanently lost hosts, which is unsafe during a
/// partition.
fn volume_findings(
    volume: &VolumeOverview,
    unreachable: &[&str],
    has_network_fault: bool,
) -> Vec<Finding> {
    let Some(known) = &volume.status.volume else {
        return Vec::new();
    };
    let name = &known.name;
    if let Some(problem) = &volume.status.problem {
        if let Some(job) = known.running_restores().next() {
            return vec![fault(
                &format!(
                    "{name}: {} is stalled, because the volume is stopped",
                    job.title()
                ),
                &format!("run 'mortar volume start {name}'"),
            )];
        }
        let cure = format!("run 'mortar volume start {name}' if you want to use the volume");
        let behind = health::stopped_volume_problems(&volume.status).into_iter();
        return behind
            .map(|it| fault(&it, ""))
            .chain([hint(&problem.message, &cure)])
            .collect();
    }
    let mut findings = Vec::new();
    let bricks = health::expected_bricks(&volume.status);
    let has_primary = |brick: &BrickState| {
        let mut all = volume.status.bricks.iter();
        all.any(|it| {
            it.role() == CopyRole::CopyPrimary && known.set_of(it.id) == known.set_of(brick.id)
        })
    };
    let reachable = bricks.filter(|brick| !unreachable.contains(&brick.host.as_str()));
    for (brick, issue) in health::problems_of_bricks(reachable) {
        // The advice for a permanently lost host must not be followed during a network
        // partition.
        let (issue, cure) = match issue.split_once(". If ") {
            Some((issue, _)) if has_network_fault => (
                issue.to_owned(),
                "fix the network fault above first".to_owned(),
            ),
            _ if brickd_options::is_managed(known) && issue.starts_with("the disk of") => (
                issue.clone(),
                format!(
                    "remove files, or run 'mortar disk add HOST:/PATH' and 'mortar volume grow {name}'"
                ),
            ),
            _ if brickd_options::is_managed(known)
                && brick.role() == CopyRole::CopyDown
                && !issue.contains("'mortar ") =>
            {
                (
                    issue.clone(),
                    "bring its disk back, or let the pool rebuild it: see 'mortar disk plan'"
                        .to_owned(),
                )
            }
            _ if brick.role() == CopyRole::CopyOut
                && !has_primary(brick)
                && !issue.contains("'mortar ") =>
            {
                (
                    issue.clone(),
                    format!(
                        "no brick can heal it: bring the in-sync ones back; if they are lost, 'mortar \
                     volume start {name} force' says how to go on with older data"
                    ),
                )
            }
            _ => (issue.clone(), suggested_fix(name, brick, &issue)),
        };
        findings.push(fault(&format!("{name}: {issue}"), &cure));
    }
    for issue in health::sets_without_primary(&volume.status) {
        let mut cure = format!(
            "bring one of the set's bricks back online ('mortar volume status {name}' shows why \
             they are not serving)"
        );
        let is_running = |it: &BrickState| it.role() != CopyRole::CopyDown;
        if known.sets.len() > 1
            && !has_network_fault
            && !volume.status.bricks.iter().all(is_running)
        {
            cure += &format!("; {}", lost_set::recovery_advice(name));
        }
        findings.push(fault(&format!("{name}: {issue}"), &cure));
    }
    for (issue, cure) in health::restore_problems(&volume.status) {
        findings.push(fault(&format!("{name}: {issue}"), &cure));
    }
    findings.extend(
        health::quota_problems(known)
            .chain(health::snapshot_problems(&volume.status))
            .chain(health::mount_problems(&volume.status))
            .chain(health::damage_without_replicas(
                &volume.status,
                &volume.heals,
            ))
            .map(|it| fault(&format!("{name}: {it}"), "")),
    );
    for issue in volume
        .status
        .bricks
        .iter()
        .filter_map(health::repaired_damage)
    {
        let cure = format!(
            "check that disk and the host's memory, and run 'mortar volume bitrot {name} scrub ondemand'. A \
             restart of the brick clears this report"
        );
        findings.push(hint(&format!("{name}: {issue}"), &cure));
    }
    for issue in volume
        .status
        .bricks
        .iter()
        .filter_map(health::set_aside_files)
    {
        let cure = "they were being created or removed, or the other replica has lost them: copy those that \
             you miss into a mount, and then delete that directory";
        findings.push(hint(&format!("{name}: {issue}"), cure));
    }
    for schedule in known.schedules() {
        if !schedule.needs_both_days && timetable::needs_both_days(&schedule.cron) {
            let (job, cron) = (&schedule.name, &schedule.cron);
            findings.push(hint(
                &format!("{name}: the schedule {job} runs whenever one of the two days in '{cron}' matches, but cron(8) needs both"),
                "delete the schedule and add it again, to follow cron",
            ));
        }
    }
    for issue in volume.heals.iter().flat_map(health::heal_problems) {
        let which = match issue.ends_with("in conflict") {
            true => "info split-brain",
            false => "info",
        };
        let cure = format!("'mortar volume heal {name} {which}' lists the affected files");
        findings.push(fault(&format!("{name}: {issue}"), &cure));
    }
    findings
}

/// Returns the suggested fix for the brick problem described by `issue`. A full disk always gets
/// advice. For other problems, returns "" if `issue` already contains a `mortar` command.
fn suggested_fix(volume: &str, brick: &BrickState, issue: &str) -> String {
    let is_of_disk = issue.starts_with("the disk of");
    let place = brick_name(&brick.host, &brick.path);
    match brick.role() {
        _ if is_of_disk => format!(
            "remove files, or expand the volume with 'mortar volume add-brick {volume} \
             HOST:/PATH...' and 'mortar volume rebalance {volume} start'; the space of \
             storage.reserve does not count as free"
        ),
        _ if issue.contains("'mortar ") => String::new(),
        CopyRole::CopySyncing | CopyRole::CopyOut | CopyRole::CopyStarting => {
            format!(
                "wait for the heal to finish: 'mortar volume heal {volume} info' shows its \
                 progress"
            )
        }
        CopyRole::CopyDown if issue.contains("is its disk mounted?") => format!(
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

/// Returns a fault for each `auth.allow` or `auth.reject` entry, in any volume, that can match no
/// host. That is an impossible address pattern, or a host name that this host cannot resolve within
/// `LOOKUP_MAX`.
async fn unresolvable_auth_entries(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    for volume in view.volumes.values() {
        let Some(clients) = MountAccess::of(volume) else {
            continue;
        };
        for (key, list) in [
            ("auth.allow", clients.allow),
            ("auth.reject", clients.reject),
        ] {
            let patterns = list.unmatchable_patterns();
            let mut unknown: Vec<String> = patterns.map(str::to_owned).collect();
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
                    &format!(
                        "{key} of volume {volume}: entry '{entry}' does not resolve to any \
                         address on this host"
                    ),
                    &format!("correct the list with 'mortar volume set {volume} {key} HOST,...'"),
                )
            }));
        }
    }
    findings
}

fn mixed_releases_hint(hosts: &[PeerReport]) -> Option<Finding> {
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
    fn lost_quorum_is_blamed_on_a_peer_that_is_too_old() {
        let overview = PoolOverview {
            host: "gfs01".to_owned(),
            peers: vec![PeerState {
                connected: true,
                state: health::too_old_state("gfs02", "0.4.0"),
                ..PeerState::default()
            }],
            volumes: Vec::new(),
            no_quorum: Some("1 of 2 voters".to_owned()),
            problems: Vec::new(),
        };
        let findings = pool_findings(&overview, &[]);
        assert_eq!(findings.len(), 2, "{findings:?}");
        assert!(
            findings[1].cure.contains("upgrade it first"),
            "{findings:?}"
        );
    }

    #[test]
    fn clock_offset_excludes_round_trip_uncertainty() {
        let examined = |now_ms: u64| Examined {
            now_us: now_ms * 1000,
            ..Examined::default()
        };
        let (now, round_trip) = (Duration::from_secs(100), Duration::from_secs(1));
        assert_eq!(clock_offset_ms(&examined(99_500), now, round_trip), 0);
        assert_eq!(clock_offset_ms(&examined(103_000), now, round_trip), 3_000);
        assert_eq!(clock_offset_ms(&examined(90_000), now, round_trip), -9_000);
    }
}
