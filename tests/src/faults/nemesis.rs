//! The nemesis: injects the faults of a plan into a cluster and records what it did and when.

mod eviction;
mod failed_mounts;
mod injection;
mod roles;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Counts;
use super::check::{ClientInterval, ErrorCause, ErrorWindow};
use super::clients::Client;
use super::history::{History, Time};
use super::maintenance::Drains;
use super::plan::{AfterGroup, Fault, FaultGroup, PeerRole, Plan, TimedFault};
use crate::cluster::{Cluster, VOLUME};

use failed_mounts::FailedMount;
use injection::ActiveFault;
use roles::Roles;

/// Timeout for I/O to resume once all faults are cleared, even on a slow machine.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a heal to finish once all faults are cleared.
const HEAL_TIMEOUT: Duration = Duration::from_secs(240);
/// A heal that is not observed within this time is assumed to have finished already.
const HEAL_START_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of operations that each client must complete to count as making progress.
const PROGRESS_OPS: u64 = 12;
/// If a fault lasts at least this long, I/O must resume while it is still active.
const LONG_FAULT: Duration = Duration::from_secs(6);
/// A client that is silent for this long may be evicted (8 s, less a margin for in-flight
/// messages).
const EVICTION_SILENCE: Duration = Duration::from_secs(5);
/// How long a client may still see errors after a fault is cleared.
const AFTERMATH: Duration = Duration::from_secs(30);
/// A mount learns of a lost lock within a second after the volume serves again. The rest is a margin
/// for a slow machine.
const LEARNING_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The record of an executed fault group.
#[derive(Clone, Debug)]
pub(super) struct GroupRecord {
    /// Description of the group, for the table of stalls.
    pub label: String,
    pub from: Time,
    /// When the cluster was healthy again, or the next group began.
    pub to: Time,
    /// Clients that were themselves killed, frozen or partitioned.
    pub hit: Vec<usize>,
}

/// The record of what the nemesis did in one round.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub groups: Vec<GroupRecord>,
    /// Each injected fault, with the names of its hosts.
    pub faults: Vec<(Fault, String)>,
    pub error_windows: Vec<ErrorWindow>,
    /// Intervals in which clients were frozen.
    pub pauses: Vec<ClientInterval>,
    /// Intervals in which clients were frozen or partitioned, however briefly.
    pub silences: Vec<ClientInterval>,
    /// Intervals in which clients may not have known of a lost lock.
    pub unaware: Vec<ClientInterval>,
    /// The mounts that had lost logged changes, and were replaced.
    pub failed_mounts: Vec<FailedMount>,
    /// The evictions, drains and other events of the round, by kind.
    pub counts: Counts,
    /// Number of heals that finished before a fault could interrupt them.
    pub heals_missed: u64,
    /// Liveness guarantees that were violated.
    pub violations: Vec<String>,
    /// One line per action taken.
    pub log: Vec<String>,
}

impl Report {
    /// Records the intervals in which the whole machine stalled, as if every client had been frozen.
    pub fn add_machine_stalls(&mut self, stalls: &[(Time, Time)], clients: &[Arc<Client>]) {
        self.counts
            .add("stalls of the machine", stalls.len() as u64);
        for &(from, to) in stalls {
            self.log
                .push(format!("{from} the machine stalled until {to}"));
            for client in clients {
                let span = ClientInterval {
                    client: client.id,
                    from,
                    to,
                };
                self.pauses.push(span);
                self.silences.push(span);
                if to.since(from) > EVICTION_SILENCE {
                    let span = ClientInterval {
                        to: to.after(AFTERMATH),
                        ..span
                    };
                    self.unaware.push(span);
                    self.error_windows.push(ErrorWindow {
                        span,
                        cause: ErrorCause::SessionLost,
                    });
                }
            }
        }
    }
}

pub(super) struct Nemesis<'a> {
    cluster: &'a Cluster,
    clients: &'a [Arc<Client>],
    history: &'a History,
    drains: &'a Drains,
    report: Report,
    replicas: usize,
    disrupted: DisruptedReplicas,
    /// Time of the first fault since the cluster was last healthy; `None` while it is healthy.
    degraded_since: Option<Time>,
    /// When no mount was last known to have lost logged changes.
    mounts_checked: Time,
}

impl<'a> Nemesis<'a> {
    pub fn new(
        cluster: &'a Cluster,
        clients: &'a [Arc<Client>],
        history: &'a History,
        drains: &'a Drains,
        replicas: usize,
    ) -> Self {
        Nemesis {
            cluster,
            clients,
            history,
            drains,
            report: Report::default(),
            replicas,
            disrupted: DisruptedReplicas::default(),
            degraded_since: None,
            mounts_checked: history.now(),
        }
    }

    /// Injects the fault groups and evictions of `plan` in order, stopping at the first liveness violation.
    pub fn execute(mut self, plan: &Plan) -> Report {
        self.wait_for_progress("at the start", &[]);
        for at in 0..=plan.groups.len() {
            for eviction in plan.evictions.iter().filter(|it| it.before_group == at) {
                if self.report.violations.is_empty() {
                    self.evict(*eviction);
                    self.replace_failed_mounts();
                }
            }
            if let Some(group) = plan
                .groups
                .get(at)
                .filter(|_| self.report.violations.is_empty())
            {
                self.run_group(group);
                self.replace_failed_mounts();
            }
        }
        self.report
    }

    /// Starts a group of faults, and returns the time.
    fn begin_group(&mut self) -> Time {
        self.cluster.reset_watchdog();
        let from = self.history.now();
        self.degraded_since.get_or_insert(from);
        from
    }

    fn run_group(&mut self, group: &FaultGroup) {
        let from = self.begin_group();
        let mut label = String::new();
        let mut hit = Vec::new();
        for (number, phase) in group.phases.iter().enumerate() {
            if number > 0 {
                self.wait_for_heal_start();
            }
            let roles = Roles::find(self.cluster);
            // A replica that is not yet healed cannot take over, so I/O may block for the whole fault.
            let is_in_sync = number == 0 && self.is_in_sync();
            if number == 0 {
                label = label_of(group, &roles);
                if !is_in_sync {
                    label += ", while a replica is out of sync";
                }
            }
            hit.extend(phase.iter().filter_map(|one| one.fault.client()));
            let single = group.single().filter(|_| is_in_sync);
            self.run_phase(phase, &roles, single);
        }
        self.end_group(label, from, hit, group.then);
    }

    /// Waits for the cluster to recover from the faults since `from`, and records what they excuse.
    fn end_group(&mut self, label: String, from: Time, hit: Vec<usize>, then: AfterGroup) {
        self.wait_for_progress(&label, &[]);
        if then == AfterGroup::WaitForHeal {
            self.wait_until_healed(&label);
        }
        let to = self.history.now();
        self.report
            .unaware
            .extend(self.clients.iter().map(|client| ClientInterval {
                client: client.id,
                from,
                to: to.after(LEARNING_TIME),
            }));
        if self.disrupted.may_have_lost_sessions() {
            let since = self.degraded_since.unwrap_or(from);
            for client in self.clients {
                let span = ClientInterval {
                    client: client.id,
                    from: since,
                    to: to.after(AFTERMATH),
                };
                self.report.error_windows.push(ErrorWindow {
                    span,
                    cause: ErrorCause::SessionLost,
                });
            }
        }
        if then == AfterGroup::WaitForHeal {
            self.disrupted = DisruptedReplicas::default();
            self.degraded_since = None;
        }
        self.report.groups.push(GroupRecord {
            label,
            from,
            to,
            hit,
        });
    }

    /// Injects and clears each fault of `phase` at its scheduled time. `single` is set if the phase
    /// is a lone fault on a healthy cluster, in which case I/O may have to resume during the fault.
    fn run_phase(&mut self, phase: &[TimedFault], roles: &Roles, single: Option<Fault>) {
        let start = Instant::now();
        let mut holds: Vec<Option<ActiveFault>> = phase.iter().map(|_| None).collect();
        let mut events: Vec<(u64, u8, usize)> = Vec::new();
        for (at, one) in phase.iter().enumerate() {
            events.push((one.after_ms, 0, at));
            events.push((end_ms(one, phase), 1, at));
        }
        events.sort_unstable();
        for (ms, kind, at) in events {
            let due = Duration::from_millis(ms);
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            let one = &phase[at];
            if kind == 0 {
                holds[at] = self.inject(one.fault, roles);
                continue;
            }
            let long = one.for_ms >= u64::try_from(LONG_FAULT.as_millis()).unwrap_or(u64::MAX);
            if long && single.is_some_and(Fault::requires_progress) {
                self.wait_for_progress(&format!("during the fault: {}", one.fault), &[]);
            }
            if let Some(hold) = holds[at].take() {
                self.clear(hold, roles);
            }
        }
    }

    fn inject(&mut self, fault: Fault, roles: &Roles) -> Option<ActiveFault> {
        let from = self.history.now();
        let hold = injection::inject(self.cluster, self.clients, fault, roles, from);
        self.drains.may_start.store(true, Ordering::Relaxed);
        match &hold {
            Some(hold) => {
                let bricks = hold.hosts.iter().filter(|host| self.has_brick(host));
                let bricks: Vec<String> = bricks.cloned().collect();
                self.disrupted.add(fault, bricks);
                self.report
                    .log
                    .push(format!("{from} {fault}: {}", hold.targets));
                self.report.faults.push((fault, hold.targets.clone()));
            }
            None => self
                .report
                .log
                .push(format!("{from} {fault}: already down")),
        }
        hold
    }

    fn has_brick(&self, host: &str) -> bool {
        let with_bricks = &self.cluster.hosts()[..self.replicas];
        with_bricks.iter().any(|one| one.name == host)
    }

    fn clear(&mut self, hold: ActiveFault, roles: &Roles) {
        let (from, fault) = (hold.from, hold.fault);
        if let Err(why) = injection::clear(self.cluster, self.clients, &hold) {
            self.report
                .violations
                .push(format!("after {fault} of {}: {why}", hold.targets));
        }
        let to = self.history.now();
        self.report.log.push(format!("{to} … cleared"));
        if let Fault::FreezeClient(at) | Fault::CutClient(at, _) | Fault::CutClientFromPrimary(at) =
            fault
        {
            let client = self.clients[at].id;
            self.report
                .silences
                .push(ClientInterval { client, from, to });
        }
        let silenced = self
            .disrupted
            .silenced_client(fault, roles.host(PeerRole::Primary));
        let Some(client) = silenced.map(|at| self.clients[at].id) else {
            return;
        };
        let span = ClientInterval {
            client,
            from,
            to: to.after(AFTERMATH),
        };
        match fault {
            Fault::KillClient(_) => {
                self.report.error_windows.push(ErrorWindow {
                    span: ClientInterval { to, ..span },
                    cause: ErrorCause::ClientKilled,
                });
            }
            _ if to.since(from) > EVICTION_SILENCE => {
                self.report.error_windows.push(ErrorWindow {
                    span,
                    cause: ErrorCause::SessionLost,
                });
            }
            _ => {}
        }
        if matches!(fault, Fault::FreezeClient(_)) {
            self.report.pauses.push(ClientInterval { client, from, to });
        }
    }

    /// Waits until every client not listed in `but` has completed some more operations. On timeout,
    /// records a violation labelled with `when`.
    fn wait_for_progress(&mut self, when: &str, but: &[usize]) {
        let others = || {
            self.clients
                .iter()
                .enumerate()
                .filter(|(at, _)| !but.contains(at))
        };
        let before: Vec<u64> = others().map(|(_, client)| client.completed()).collect();
        let progressed = || {
            others()
                .zip(&before)
                .all(|((_, client), before)| client.completed() >= before + PROGRESS_OPS)
        };
        if !self.wait(PROGRESS_TIMEOUT, progressed) {
            self.report.violations.push(format!(
                "I/O did not resume within {PROGRESS_TIMEOUT:?} ({when})"
            ));
        }
    }

    /// Returns whether every replica is in sync.
    fn is_in_sync(&self) -> bool {
        roles::running_peers(self.cluster)
            .next()
            .is_some_and(|host| host.in_sync(VOLUME).is_ok())
    }

    fn wait_until_healed(&mut self, label: &str) {
        let start = Instant::now();
        loop {
            match roles::running_peers(self.cluster)
                .next()
                .map(|host| host.in_sync(VOLUME))
            {
                Some(Ok(())) => return,
                why if start.elapsed() > HEAL_TIMEOUT => {
                    let what = format!("not healed within {HEAL_TIMEOUT:?} after {label}: {why:?}");
                    self.report.violations.push(what);
                    return;
                }
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn wait_for_heal_start(&mut self) {
        let start = Instant::now();
        loop {
            if roles::is_healing(self.cluster) {
                self.report
                    .log
                    .push(format!("{} heal in progress", self.history.now()));
                return;
            }
            if self.is_in_sync() || start.elapsed() > HEAL_START_TIMEOUT {
                self.report.heals_missed += 1;
                return;
            }
        }
    }

    fn wait(&self, within: Duration, mut holds: impl FnMut() -> bool) -> bool {
        let start = Instant::now();
        while !holds() {
            if start.elapsed() > within {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }
}

/// The replicas that were disrupted since the cluster was last healthy.
#[derive(Debug, Default)]
struct DisruptedReplicas {
    /// Hosts whose replica was restarted or may have been evicted.
    hosts: BTreeSet<String>,
    /// Number of partitioned pairs of replicas. One of each pair may have been evicted.
    pairs: usize,
}

impl DisruptedReplicas {
    fn add(&mut self, fault: Fault, bricks: Vec<String>) {
        match fault {
            Fault::CutPair(..) => self.pairs += usize::from(bricks.len() > 1),
            // When all hosts freeze together, no replica loses state through an eviction.
            Fault::FreezeAll => self.pairs += 1,
            _ => self.hosts.extend(bricks),
        }
    }

    /// Returns the client that `fault` may have kept from reaching `primary`. A client that is only
    /// partitioned from that host reaches it through another replica, unless that is disrupted too.
    fn silenced_client(&self, fault: Fault, primary: &str) -> Option<usize> {
        let has_lost_relay = self.pairs > 0 || self.hosts.iter().any(|host| host != primary);
        match fault {
            Fault::CutClientFromPrimary(client) => has_lost_relay.then_some(client),
            _ => fault.client(),
        }
    }

    /// Returns whether more than one replica was disrupted, so that every replica holding the
    /// sessions may have lost them.
    fn may_have_lost_sessions(&self) -> bool {
        self.hosts.len() + self.pairs > 1
    }
}

fn label_of(group: &FaultGroup, roles: &Roles) -> String {
    match (group.single(), group.phases.len()) {
        (Some(fault), _) => {
            let leads = fault
                .peer()
                .is_some_and(|peer| roles.host(peer) == roles.leader);
            let leads = if leads { " (registry leader)" } else { "" };
            format!("{fault}{leads}")
        }
        (None, 1) if group.is_isolation() => {
            let words: Vec<String> = group.faults().map(|one| one.fault.to_string()).collect();
            words.join(", then ")
        }
        (None, 1) => "two concurrent faults".to_owned(),
        (None, 2) => "fault during a heal".to_owned(),
        (None, _) => "faults during two successive heals".to_owned(),
    }
}

/// Returns when the fault `one` of `phase` is cleared. Remounting a killed client blocks the
/// nemesis, so it waits for the end of the faults under which no mount can succeed.
fn end_ms(one: &TimedFault, phase: &[TimedFault]) -> u64 {
    let planned = |it: &TimedFault| it.after_ms + it.for_ms;
    let Fault::KillClient(client) = one.fault else {
        return planned(one);
    };
    let prevents_mount = |it: &&TimedFault| {
        matches!(it.fault, Fault::KillAll | Fault::FreezeAll)
            || matches!(it.fault, Fault::CutClient(cut, _) if cut == client)
    };
    let ends = phase
        .iter()
        .filter(prevents_mount)
        .map(|it| planned(it) + 1);
    ends.fold(planned(one), u64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_cut_from_the_primary_is_silenced_only_without_a_relay() {
        let cut = Fault::CutClientFromPrimary(1);
        let mut disrupted = DisruptedReplicas::default();
        assert_eq!(disrupted.silenced_client(cut, "gfs01"), None);
        disrupted.add(Fault::Kill(PeerRole::Primary), vec!["gfs01".to_owned()]);
        assert_eq!(disrupted.silenced_client(cut, "gfs01"), None);
        disrupted.add(Fault::Kill(PeerRole::Backup), vec!["gfs02".to_owned()]);
        assert_eq!(disrupted.silenced_client(cut, "gfs01"), Some(1));
    }
}
