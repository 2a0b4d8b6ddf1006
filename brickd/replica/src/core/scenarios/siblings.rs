//! Two hosts, two voters and several replica sets: no network partition may leave the sets of a
//! volume with survivors on different hosts.
//!
//! The test partitions the hosts and restarts them at random times. The registry must never commit
//! standalone epochs of both hosts.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::core::{Core, Pairing, RegistryView, Siblings, StandaloneChanges};

const SETS: usize = 3;
const SEEDS: u64 = 30;
const TICK_MS: u64 = 50;
/// Time within which every replica that may go standalone has done so.
const STANDALONE_WITHIN_MS: u64 = 12_000;
/// Time after a partition within which every set without a split-brain is in sync again.
const SETTLED_WITHIN_MS: u64 = 30_000;

/// The registry's state for one replica set.
#[derive(Default)]
struct RegistryEntry {
    epoch: Epoch,
    ancestry: Vec<EpochRef>,
}

/// Two simulated hosts, each with one replica of every set. Commands complete instantly; the
/// network delays messages by one tick.
struct Pool {
    now: u64,
    seed: u64,
    /// Indexed by `[set][host]`.
    replicas: Vec<Vec<Core>>,
    registry: Vec<RegistryEntry>,
    partitioned: bool,
    /// Whether each host made changes during the current partition.
    changed: [StandaloneChanges; 2],
    /// Whether each host has clients. A partition separates clients from the other host too.
    clients: [bool; 2],
    /// Number of partitions and restarts so far, the events that make replicas go standalone.
    events: u32,
    /// Standalone epochs that were stored: event count, set, host and epoch.
    standalone_epochs: Vec<(u32, usize, usize, EpochRef)>,
    queued: Vec<(usize, usize, Command)>,
    /// Number of restarts of each host.
    restarts: [u64; 2],
    stored: BTreeMap<(usize, usize), StoredState>,
}

fn brick(set: usize, host: usize) -> BrickId {
    BrickId((set * 2 + host + 1) as u64)
}

impl Pool {
    fn new(seed: u64) -> Pool {
        let now = 1_000_000;
        let mut first = Vec::new();
        let mut replicas = Vec::new();
        for set in 0..SETS {
            let of_host = |host: usize| {
                let me = brick(set, host);
                let (stored, timing) = (StoredState::default(), Timing::default());
                let (core, commands) = Core::start(
                    me,
                    incarnation_of(me.0),
                    &stored,
                    timing,
                    seed * 100 + me.0,
                    now,
                );
                first.extend(commands.into_iter().map(|command| (set, host, command)));
                core
            };
            replicas.push([0, 1].map(of_host).into());
        }
        let mut pool = Pool {
            now,
            seed,
            replicas,
            registry: (0..SETS).map(|_| RegistryEntry::default()).collect(),
            partitioned: false,
            changed: [StandaloneChanges::Some; 2],
            clients: [true; 2],
            events: 0,
            standalone_epochs: Vec::new(),
            queued: first,
            restarts: [0; 2],
            stored: BTreeMap::new(),
        };
        pool.advance(10_000);
        assert!(pool.is_in_sync(), "{}", pool.describe());
        pool
    }

    fn random(&mut self, below: u64) -> u64 {
        self.seed = self
            .seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.seed >> 33) % below
    }

    /// Returns the current incarnation of `brick`, which changes with each restart of its host.
    fn incarnation(&self, brick: BrickId) -> Incarnation {
        let host = (brick.0 + 1) % 2;
        Incarnation(incarnation_of(brick.0).0 + 1_000 * self.restarts[host as usize])
    }

    /// Kills and restarts the process of `host`. The other host gets proof of death unless it is
    /// partitioned.
    fn restart(&mut self, host: usize) {
        for set in 0..SETS {
            let (me, old) = (brick(set, host), self.incarnation(brick(set, host)));
            if !self.partitioned {
                self.deliver(set, 1 - host, |core, now| {
                    core.on_replica_gone(me, old, DeathCause::ProcessDied, now)
                });
            }
        }
        self.restarts[host] += 1;
        self.events += 1;
        self.queued.retain(|(_, at, _)| *at != host);
        for set in 0..SETS {
            let me = brick(set, host);
            let stored = self.stored.get(&(set, host)).cloned().unwrap_or_default();
            let seed = self.random(u64::MAX >> 34);
            let (timing, now) = (Timing::default(), self.now);
            let (core, commands) =
                Core::start(me, self.incarnation(me), &stored, timing, seed, now);
            self.replicas[set][host] = core;
            let commands = commands.into_iter().map(|command| (set, host, command));
            self.queued.extend(commands);
        }
        for set in 0..SETS {
            let siblings = self.siblings(set, host);
            self.deliver(set, host, |core, now| core.siblings(siblings, now));
            let view = self.pushed_view(set);
            self.deliver(set, host, |core, now| core.view(view, now));
        }
    }

    fn pairings(&self, host: usize) -> Vec<Pairing> {
        self.replicas
            .iter()
            .map(|set| set[host].pairing())
            .collect()
    }

    fn is_in_sync(&self) -> bool {
        (0..2).all(|host| self.pairings(host).iter().all(|it| *it == Pairing::Paired))
    }

    fn describe(&self) -> String {
        let roles = |set: &Vec<Core>| {
            let role = |core: &Core| format!("{:?} in {}", core.role(), core.epoch().number);
            set.iter().map(role).collect::<Vec<_>>()
        };
        format!("{:?}", self.replicas.iter().map(roles).collect::<Vec<_>>())
    }

    /// Computes the sibling input for the replica of `set` on `host`, as brickd does.
    fn siblings(&self, set: usize, host: usize) -> Siblings {
        let all = self.pairings(host);
        match set {
            0 => Siblings::for_lead(all[1..].iter().copied(), self.changed[host]),
            _ => Siblings::Follow(all[0]),
        }
    }

    fn advance(&mut self, ms: u64) {
        let until = self.now + ms;
        while self.now < until {
            self.now += TICK_MS;
            for (set, host, command) in std::mem::take(&mut self.queued) {
                self.execute(set, host, command);
            }
            for (set, host) in (0..SETS).flat_map(|set| [(set, 0), (set, 1)]) {
                self.deliver(set, host, |core, now| core.tick(now));
                let siblings = self.siblings(set, host);
                self.deliver(set, host, |core, now| core.siblings(siblings, now));
                self.run_clients(set, host);
            }
        }
    }

    /// Simulates clients: they send requests to each replica they can reach, and report to it when
    /// its partner is serving them.
    fn run_clients(&mut self, set: usize, host: usize) {
        let now = self.now;
        let serves = |core: &Core| core.may_read(now).is_ok();
        for client_host in [0, 1]
            .into_iter()
            .filter(|client_host| self.clients[*client_host])
        {
            let reaches = |host: usize| host == client_host || !self.partitioned;
            let hears_other = reaches(1 - host) && serves(&self.replicas[set][1 - host]);
            if reaches(host) {
                self.replicas[set][host].note_client_request(now);
                if hears_other {
                    self.replicas[set][host].note_client_reached_primary(now);
                }
            }
        }
    }

    fn deliver(
        &mut self,
        set: usize,
        host: usize,
        event: impl FnOnce(&mut Core, u64) -> Vec<Command>,
    ) {
        let commands = event(&mut self.replicas[set][host], self.now);
        let commands = commands.into_iter().map(|command| (set, host, command));
        self.queued.extend(commands);
    }

    fn view(&self, set: usize) -> RegistryView {
        let known = &self.registry[set];
        RegistryView {
            synced: 0,
            restores: Vec::new(),
            last_in_sync: Vec::new(),
            epoch: known.epoch.clone(),
            ancestry: known.ancestry.clone(),
            bricks: vec![brick(set, 0), brick(set, 1)],
            votes: VotingMode::Two,
            linearizable: true,
        }
    }

    /// Returns the non-linearizable view of `set` that the registry pushes to peers.
    fn pushed_view(&self, set: usize) -> RegistryView {
        RegistryView {
            linearizable: false,
            ..self.view(set)
        }
    }

    fn execute(&mut self, set: usize, host: usize, command: Command) {
        let (me, partner) = (brick(set, host), brick(set, 1 - host));
        let here = self.replicas[set][host].epoch_ref();
        match command {
            Command::ReadRegistry if !self.partitioned => {
                let view = self.view(set);
                self.deliver(set, host, |core, now| core.view(view, now));
            }
            Command::Propose {
                expect,
                next,
                unregistered_ancestors: lone,
            } => {
                let known = &mut self.registry[set];
                let current = ref_of(&known.epoch);
                let outcome = if self.partitioned {
                    ProposalOutcome::NoQuorum
                } else if current != expect {
                    ProposalOutcome::Refused(known.epoch.clone())
                } else {
                    let before = [current].into_iter().chain(lone.iter().map(ref_of));
                    known
                        .ancestry
                        .extend(before.filter(|epoch| epoch.number > 0));
                    known.epoch = next;
                    ProposalOutcome::Committed
                };
                self.deliver(set, host, |core, now| {
                    core.on_proposal_outcome(expect, outcome, now)
                });
                let notified = if self.partitioned { 0..0 } else { 0..2 };
                for host in notified {
                    let view = self.pushed_view(set);
                    self.deliver(set, host, |core, now| core.view(view, now));
                }
            }
            Command::Store {
                epoch,
                ancestry,
                standalone: alone,
            } => {
                let stored = StoredState {
                    epoch: Some(epoch.clone()),
                    ancestry,
                    alone: alone.then(|| ref_of(&epoch)),
                    ..StoredState::default()
                };
                self.stored.insert((set, host), stored);
                if alone {
                    self.standalone_epochs
                        .push((self.events, set, host, ref_of(&epoch)));
                }
                self.deliver(set, host, |core, now| {
                    core.on_epoch_stored(ref_of(&epoch), now)
                });
            }
            Command::Query(_) if !self.partitioned => {
                let other = &self.replicas[set][1 - host];
                let state = mortar_proto::data::CopyState {
                    brick: partner.0,
                    incarnation: self.incarnation(partner).0,
                    epoch: Some(other.epoch_ref()),
                    ancestry: other.ancestry().to_vec(),
                    alone: other.standalone(),
                    changed_nothing: other.standalone_changes() == StandaloneChanges::None,
                    ..Default::default()
                };
                self.deliver(set, host, |core, now| core.on_partner_state(state, now));
            }
            Command::Heartbeat { sent, .. } if !self.partitioned => {
                self.deliver(set, 1 - host, |core, now| {
                    core.on_heartbeat(me, here, sent, now)
                });
            }
            Command::HeartbeatReply { sent, .. } if !self.partitioned => {
                self.deliver(set, 1 - host, |core, now| {
                    core.on_heartbeat_reply(me, here, sent, now)
                });
            }
            Command::OpenStream { joined, .. } => self.open_stream(set, host, joined),
            Command::Recover => self.deliver(set, host, |core, now| core.on_recovered(0, now)),
            Command::StartHeal(_) => {
                self.deliver(set, host, |core, now| core.on_heal_complete(partner, now))
            }
            Command::SendSessionState(_) => self.deliver(set, host, |core, now| {
                core.on_session_state_acked(partner, now)
            }),
            _ => {}
        }
    }

    fn open_stream(&mut self, set: usize, host: usize, joined: bool) {
        let (me, partner) = (brick(set, host), brick(set, 1 - host));
        let (here, now) = (self.replicas[set][host].epoch_ref(), self.now);
        let [mine, theirs] = [me, partner].map(|brick| self.incarnation(brick));
        let other = &mut self.replicas[set][1 - host];
        let taken = !self.partitioned && other.accept_stream(me, mine, here, joined, now).is_ok();
        match taken {
            true => self.deliver(set, host, |core, now| {
                core.stream_up(partner, theirs, 0, now)
            }),
            false => {
                let again = Command::OpenStream {
                    to: partner,
                    incarnation: self.incarnation(partner),
                    joined,
                };
                let links = self.replicas[set][host].required_replicas();
                if links.contains(&partner) {
                    self.queued.push((set, host, again));
                }
            }
        }
    }

    fn set_partitioned(&mut self, partitioned: bool) {
        self.partitioned = partitioned;
        self.events += u32::from(partitioned);
        if partitioned {
            for (set, host) in (0..SETS).flat_map(|set| [(set, 0), (set, 1)]) {
                let partner = brick(set, 1 - host);
                self.deliver(set, host, |core, now| core.stream_down(partner, now));
            }
        } else {
            for set in 0..SETS {
                self.open_stream(set, 0, true);
                self.open_stream(set, 1, true);
            }
        }
    }

    /// Returns the hosts with a standalone epoch, created after `event` in any set, that the
    /// registry has committed.
    fn hosts_committed(&self, event: u32) -> BTreeSet<usize> {
        let taken = |set: usize, epoch: &EpochRef| {
            let known = &self.registry[set];
            ref_of(&known.epoch) == *epoch || known.ancestry.contains(epoch)
        };
        let after = self
            .standalone_epochs
            .iter()
            .filter(|(it, ..)| *it == event);
        after
            .filter(|(_, set, _, epoch)| taken(*set, epoch))
            .map(|(_, _, host, _)| *host)
            .collect()
    }
}

/// Whether a host restarts around the time when replicas go standalone or reconnect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Restarts {
    Never,
    Once,
}

/// Partitions and reconnects the hosts, and checks which replicas survive. Returns the number of
/// hosts whose standalone epochs were committed and the number of hosts that were fenced.
fn partition_once(pool: &mut Pool, restarts: Restarts) -> (usize, usize) {
    let clients = [[true, true], [true, false], [false, true]];
    pool.clients = clients[pool.random(3) as usize];
    for host in 0..2 {
        pool.changed[host] =
            [StandaloneChanges::None, StandaloneChanges::Some][pool.random(2) as usize];
    }
    pool.set_partitioned(true);
    let before = pool.events;
    // Most partitions end at about the time when replicas go standalone.
    let ms = match pool.random(4) {
        0 => STANDALONE_WITHIN_MS,
        _ => 4_500 + pool.random(4_000),
    };
    let host = pool.random(2) as usize;
    match (restarts, pool.random(2)) {
        (Restarts::Never, _) => pool.advance(ms),
        (Restarts::Once, 0) => {
            let first = pool.random(ms);
            pool.advance(first);
            pool.restart(host);
            pool.advance(ms - first);
        }
        (Restarts::Once, _) => pool.advance(ms),
    }
    if ms == STANDALONE_WITHIN_MS && restarts == Restarts::Never {
        for host in (0..2).filter(|host| pool.clients[*host]) {
            let serves = |set: &Vec<Core>| set[host].may_read(pool.now).is_ok();
            assert!(
                pool.replicas.iter().all(serves),
                "host {host}: {}",
                pool.describe()
            );
        }
    }
    pool.set_partitioned(false);
    if restarts == Restarts::Once {
        let soon = pool.random(1_000);
        pool.advance(soon);
        pool.restart(host);
    }
    pool.advance(SETTLED_WITHIN_MS);
    let sides = (before..=pool.events).map(|event| pool.hosts_committed(event).len());
    let sides = sides.max().unwrap_or(0);
    assert!(sides <= 1, "{}", pool.describe());
    let is_fenced = |host: &usize| pool.pairings(*host).contains(&Pairing::Fenced);
    let fenced: Vec<usize> = (0..2).filter(is_fenced).collect();
    if let [fenced] = fenced[..] {
        let all = |host: usize, pairing| pool.pairings(host).iter().all(|it| *it == pairing);
        let apart = all(fenced, Pairing::Fenced) && all(1 - fenced, Pairing::Sole);
        assert!(apart, "{}", pool.describe());
        let [lost, kept] = [fenced, 1 - fenced].map(|host| pool.changed[host]);
        let fenced_needlessly = (lost, kept) == (StandaloneChanges::Some, StandaloneChanges::None);
        assert!(
            !fenced_needlessly || restarts == Restarts::Once,
            "the host with changes was fenced in favor of the host without any"
        );
        let chosen = pool.random(2) as usize;
        for set in 0..SETS {
            pool.deliver(set, chosen, |core, now| core.choose_as_survivor(now));
        }
        pool.advance(SETTLED_WITHIN_MS);
    }
    assert!(pool.is_in_sync(), "{}", pool.describe());
    (sides, fenced.len())
}

#[test]
fn all_sets_survive_on_the_same_host() {
    let mut seen = BTreeSet::new();
    for (seed, restarts) in
        (1..=SEEDS).flat_map(|seed| [(seed, Restarts::Never), (seed, Restarts::Once)])
    {
        let ran = std::panic::catch_unwind(|| {
            let mut pool = Pool::new(seed);
            [(); 3].map(|()| partition_once(&mut pool, restarts))
        });
        match ran {
            Ok(cases) => seen.extend(cases),
            Err(_) => panic!("seed {seed}, restarts: {restarts:?}"),
        }
    }
    // All cases occurred: no host standalone, one host standalone, and split-brain.
    assert!(
        [(0, 0), (1, 0), (1, 1)]
            .iter()
            .all(|case| seen.contains(case)),
        "{seen:?}"
    );
}
