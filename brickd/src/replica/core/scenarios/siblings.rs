//! Two hosts, two voters and several replica sets: no network partition may leave the sets of a
//! volume with survivors on different hosts.
//!
//! The test partitions the hosts and restarts them at random times. The registry must never commit
//! standalone epochs of both hosts.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::replica::core::{AloneWork, Core, Pairing, RegistryView, Siblings};

const SETS: usize = 3;
const SEEDS: u64 = 30;
const TICK_MS: u64 = 50;
/// Time within which every replica that may go standalone has done so.
const ALONE_WITHIN_MS: u64 = 12_000;
/// Time after a partition within which every set without a split-brain is in sync again.
const SETTLED_WITHIN_MS: u64 = 30_000;

/// The registry's state for one replica set.
#[derive(Default)]
struct Known {
    epoch: Epoch,
    history: Vec<EpochRef>,
}

/// Two simulated hosts, each with one replica of every set. Commands complete instantly; the
/// network delays messages by one tick.
struct Pool {
    now: u64,
    seed: u64,
    /// Indexed by `[set][host]`.
    copies: Vec<Vec<Core>>,
    registry: Vec<Known>,
    is_cut: bool,
    /// Whether each host made changes during the current partition.
    changed: [AloneWork; 2],
    /// Whether each host has clients. A partition separates clients from the other host too.
    clients: [bool; 2],
    /// Number of partitions and restarts so far, the events that make replicas go standalone.
    events: u32,
    /// Standalone epochs that were stored: event count, set, host and epoch.
    alone: Vec<(u32, usize, usize, EpochRef)>,
    later: Vec<(usize, usize, Command)>,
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
        let mut copies = Vec::new();
        for set in 0..SETS {
            let of_host = |host: usize| {
                let me = brick(set, host);
                let (stored, timing) = (StoredState::default(), Timing::default());
                let (core, commands) =
                    Core::start(me, life(me.0), &stored, timing, seed * 100 + me.0, now);
                first.extend(commands.into_iter().map(|command| (set, host, command)));
                core
            };
            copies.push([0, 1].map(of_host).into());
        }
        let mut pool = Pool {
            now,
            seed,
            copies,
            registry: (0..SETS).map(|_| Known::default()).collect(),
            is_cut: false,
            changed: [AloneWork::Some; 2],
            clients: [true; 2],
            events: 0,
            alone: Vec::new(),
            later: first,
            restarts: [0; 2],
            stored: BTreeMap::new(),
        };
        pool.pass(10_000);
        assert!(pool.is_whole(), "{}", pool.words());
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
    fn life(&self, brick: BrickId) -> Incarnation {
        let host = (brick.0 + 1) % 2;
        Incarnation(life(brick.0).0 + 1_000 * self.restarts[host as usize])
    }

    /// Kills and restarts the process of `host`. The other host gets proof of death unless it is
    /// partitioned.
    fn restart(&mut self, host: usize) {
        for set in 0..SETS {
            let (me, old) = (brick(set, host), self.life(brick(set, host)));
            if !self.is_cut {
                self.at(set, 1 - host, |core, now| {
                    core.gone(me, old, Gone::ProcessDied, now)
                });
            }
        }
        self.restarts[host] += 1;
        self.events += 1;
        self.later.retain(|(_, at, _)| *at != host);
        for set in 0..SETS {
            let me = brick(set, host);
            let stored = self.stored.get(&(set, host)).cloned().unwrap_or_default();
            let seed = self.random(u64::MAX >> 34);
            let (timing, now) = (Timing::default(), self.now);
            let (core, commands) = Core::start(me, self.life(me), &stored, timing, seed, now);
            self.copies[set][host] = core;
            let commands = commands.into_iter().map(|command| (set, host, command));
            self.later.extend(commands);
        }
        for set in 0..SETS {
            let siblings = self.siblings(set, host);
            self.at(set, host, |core, now| core.siblings(siblings, now));
            let view = self.pushed(set);
            self.at(set, host, |core, now| core.view(view, now));
        }
    }

    fn pairings(&self, host: usize) -> Vec<Pairing> {
        self.copies.iter().map(|set| set[host].pairing()).collect()
    }

    fn is_whole(&self) -> bool {
        (0..2).all(|host| self.pairings(host).iter().all(|it| *it == Pairing::Paired))
    }

    fn words(&self) -> String {
        let roles = |set: &Vec<Core>| {
            let role = |core: &Core| format!("{:?} in {}", core.role(), core.epoch().number);
            set.iter().map(role).collect::<Vec<_>>()
        };
        format!("{:?}", self.copies.iter().map(roles).collect::<Vec<_>>())
    }

    /// Computes the sibling input for the replica of `set` on `host`, as brickd does.
    fn siblings(&self, set: usize, host: usize) -> Siblings {
        let all = self.pairings(host);
        match set {
            0 => Siblings::to_lead(all[1..].iter().copied(), self.changed[host]),
            _ => Siblings::Follow(all[0]),
        }
    }

    fn pass(&mut self, ms: u64) {
        let until = self.now + ms;
        while self.now < until {
            self.now += TICK_MS;
            for (set, host, command) in std::mem::take(&mut self.later) {
                self.carry_out(set, host, command);
            }
            for (set, host) in (0..SETS).flat_map(|set| [(set, 0), (set, 1)]) {
                self.at(set, host, |core, now| core.tick(now));
                let siblings = self.siblings(set, host);
                self.at(set, host, |core, now| core.siblings(siblings, now));
                self.be_clients(set, host);
            }
        }
    }

    /// Simulates clients: they send requests to each replica they can reach, and report to it when
    /// its partner is serving them.
    fn be_clients(&mut self, set: usize, host: usize) {
        let now = self.now;
        let serves = |core: &Core| core.may_read(now).is_ok();
        for seat in [0, 1].into_iter().filter(|seat| self.clients[*seat]) {
            let reaches = |host: usize| host == seat || !self.is_cut;
            let hears_other = reaches(1 - host) && serves(&self.copies[set][1 - host]);
            if reaches(host) {
                self.copies[set][host].client_here(now);
                if hears_other {
                    self.copies[set][host].client_heard(now);
                }
            }
        }
    }

    fn at(&mut self, set: usize, host: usize, event: impl FnOnce(&mut Core, u64) -> Vec<Command>) {
        let commands = event(&mut self.copies[set][host], self.now);
        let commands = commands.into_iter().map(|command| (set, host, command));
        self.later.extend(commands);
    }

    fn view(&self, set: usize) -> RegistryView {
        let known = &self.registry[set];
        RegistryView {
            synced: 0,
            epoch: known.epoch.clone(),
            history: known.history.clone(),
            bricks: vec![brick(set, 0), brick(set, 1)],
            votes: Votes::Two,
            linearizable: true,
        }
    }

    /// Returns the non-linearizable view of `set` that the registry pushes to peers.
    fn pushed(&self, set: usize) -> RegistryView {
        RegistryView {
            linearizable: false,
            ..self.view(set)
        }
    }

    fn carry_out(&mut self, set: usize, host: usize, command: Command) {
        let (me, partner) = (brick(set, host), brick(set, 1 - host));
        let here = self.copies[set][host].epoch_ref();
        match command {
            Command::ReadRegistry if !self.is_cut => {
                let view = self.view(set);
                self.at(set, host, |core, now| core.view(view, now));
            }
            Command::Propose { expect, next, lone } => {
                let known = &mut self.registry[set];
                let current = named(&known.epoch);
                let what = if self.is_cut {
                    Proposed::NoQuorum
                } else if current != expect {
                    Proposed::Refused(known.epoch.clone())
                } else {
                    let before = [current].into_iter().chain(lone.iter().map(named));
                    known
                        .history
                        .extend(before.filter(|epoch| epoch.number > 0));
                    known.epoch = next;
                    Proposed::Committed
                };
                self.at(set, host, |core, now| core.proposed(expect, what, now));
                let told = if self.is_cut { 0..0 } else { 0..2 };
                for host in told {
                    let view = self.pushed(set);
                    self.at(set, host, |core, now| core.view(view, now));
                }
            }
            Command::Store {
                epoch,
                history,
                alone,
            } => {
                let stored = StoredState {
                    epoch: Some(epoch.clone()),
                    history,
                    alone: alone.then(|| named(&epoch)),
                    ..StoredState::default()
                };
                self.stored.insert((set, host), stored);
                if alone {
                    self.alone.push((self.events, set, host, named(&epoch)));
                }
                self.at(set, host, |core, now| core.stored(named(&epoch), now));
            }
            Command::Query(_) if !self.is_cut => {
                let other = &self.copies[set][1 - host];
                let state = mortar_proto::data::CopyState {
                    brick: partner.0,
                    incarnation: self.life(partner).0,
                    epoch: Some(other.epoch_ref()),
                    history: other.history().to_vec(),
                    alone: other.alone(),
                    changed_nothing: other.alone_work() == AloneWork::None,
                    ..Default::default()
                };
                self.at(set, host, |core, now| core.copy_state(state, now));
            }
            Command::Beacon { sent, .. } if !self.is_cut => {
                self.at(set, 1 - host, |core, now| core.beacon(me, here, sent, now));
            }
            Command::AnswerBeacon { sent, .. } if !self.is_cut => {
                self.at(set, 1 - host, |core, now| {
                    core.beacon_answer(me, here, sent, now)
                });
            }
            Command::OpenStream { joined, .. } => self.open_stream(set, host, joined),
            Command::Recover => self.at(set, host, |core, now| core.recovered(0, now)),
            Command::StartHeal(_) => self.at(set, host, |core, now| core.heal_quiet(partner, now)),
            Command::SendTable(_) => self.at(set, host, |core, now| core.table_held(partner, now)),
            _ => {}
        }
    }

    fn open_stream(&mut self, set: usize, host: usize, joined: bool) {
        let (me, partner) = (brick(set, host), brick(set, 1 - host));
        let (here, now) = (self.copies[set][host].epoch_ref(), self.now);
        let [mine, theirs] = [me, partner].map(|brick| self.life(brick));
        let other = &mut self.copies[set][1 - host];
        let taken = !self.is_cut && other.accepts_stream(me, mine, here, joined, now).is_ok();
        match taken {
            true => self.at(set, host, |core, now| {
                core.stream_up(partner, theirs, 0, now)
            }),
            false => {
                let again = Command::OpenStream {
                    to: partner,
                    incarnation: self.life(partner),
                    joined,
                };
                let links = self.copies[set][host].required();
                if links.contains(&partner) {
                    self.later.push((set, host, again));
                }
            }
        }
    }

    fn cut(&mut self, is_cut: bool) {
        self.is_cut = is_cut;
        self.events += u32::from(is_cut);
        if is_cut {
            for (set, host) in (0..SETS).flat_map(|set| [(set, 0), (set, 1)]) {
                let partner = brick(set, 1 - host);
                self.at(set, host, |core, now| core.stream_down(partner, now));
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
    fn sides_taken(&self, event: u32) -> BTreeSet<usize> {
        let taken = |set: usize, epoch: &EpochRef| {
            let known = &self.registry[set];
            named(&known.epoch) == *epoch || known.history.contains(epoch)
        };
        let after = self.alone.iter().filter(|(it, ..)| *it == event);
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
fn cut_once(pool: &mut Pool, restarts: Restarts) -> (usize, usize) {
    let clients = [[true, true], [true, false], [false, true]];
    pool.clients = clients[pool.random(3) as usize];
    for host in 0..2 {
        pool.changed[host] = [AloneWork::None, AloneWork::Some][pool.random(2) as usize];
    }
    pool.cut(true);
    let before = pool.events;
    // Most partitions end at about the time when replicas go standalone.
    let ms = match pool.random(4) {
        0 => ALONE_WITHIN_MS,
        _ => 4_500 + pool.random(4_000),
    };
    let host = pool.random(2) as usize;
    match (restarts, pool.random(2)) {
        (Restarts::Never, _) => pool.pass(ms),
        (Restarts::Once, 0) => {
            let first = pool.random(ms);
            pool.pass(first);
            pool.restart(host);
            pool.pass(ms - first);
        }
        (Restarts::Once, _) => pool.pass(ms),
    }
    if ms == ALONE_WITHIN_MS && restarts == Restarts::Never {
        for host in (0..2).filter(|host| pool.clients[*host]) {
            let serves = |set: &Vec<Core>| set[host].may_read(pool.now).is_ok();
            assert!(
                pool.copies.iter().all(serves),
                "host {host}: {}",
                pool.words()
            );
        }
    }
    pool.cut(false);
    if restarts == Restarts::Once {
        let soon = pool.random(1_000);
        pool.pass(soon);
        pool.restart(host);
    }
    pool.pass(SETTLED_WITHIN_MS);
    let sides = (before..=pool.events).map(|event| pool.sides_taken(event).len());
    let sides = sides.max().unwrap_or(0);
    assert!(sides <= 1, "{}", pool.words());
    let is_closed = |host: &usize| pool.pairings(*host).contains(&Pairing::Closed);
    let closed: Vec<usize> = (0..2).filter(is_closed).collect();
    if let [closed] = closed[..] {
        let all = |host: usize, pairing| pool.pairings(host).iter().all(|it| *it == pairing);
        let apart = all(closed, Pairing::Closed) && all(1 - closed, Pairing::Sole);
        assert!(apart, "{}", pool.words());
        let [lost, kept] = [closed, 1 - closed].map(|host| pool.changed[host]);
        let in_vain = (lost, kept) == (AloneWork::Some, AloneWork::None);
        assert!(
            !in_vain || restarts == Restarts::Once,
            "the host with changes was fenced in favor of the host without any"
        );
        let chosen = pool.random(2) as usize;
        for set in 0..SETS {
            pool.at(set, chosen, |core, now| core.operator_trusts_me(now));
        }
        pool.pass(SETTLED_WITHIN_MS);
    }
    assert!(pool.is_whole(), "{}", pool.words());
    (sides, closed.len())
}

#[test]
fn all_sets_go_on_with_the_copies_of_one_host() {
    let mut seen = BTreeSet::new();
    for (seed, restarts) in
        (1..=SEEDS).flat_map(|seed| [(seed, Restarts::Never), (seed, Restarts::Once)])
    {
        let ran = std::panic::catch_unwind(|| {
            let mut pool = Pool::new(seed);
            [(); 3].map(|()| cut_once(&mut pool, restarts))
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
