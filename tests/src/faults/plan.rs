//! The fault schedule of a round, derived from the seed alone. Roles such as "primary" are resolved
//! to hosts only when a fault is injected.

use std::fmt;

use crate::random::Random;

/// The role by which a fault selects its target peer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PeerRole {
    /// The host of the primary replica.
    Primary,
    /// The host of an in-sync replica other than the primary.
    Backup,
    /// The registry leader.
    Leader,
    /// The third peer: a witness, or the third replica.
    Third,
    /// The host of the replica that is being healed.
    Healing,
}

/// The direction in which a network partition drops packets.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Direction {
    /// Both directions.
    Both,
    /// Incoming packets only.
    In,
    /// Outgoing packets only.
    Out,
}

/// A fault that the nemesis can inject.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Fault {
    /// SIGKILL of a brickd, which is restarted when the fault is cleared.
    Kill(PeerRole),
    /// SIGTERM of a brickd, which is restarted when the fault is cleared.
    Stop(PeerRole),
    /// SIGSTOP of a brickd, with SIGCONT when the fault is cleared.
    Freeze(PeerRole),
    /// Partitions a host from the whole network.
    Cut(PeerRole, Direction),
    /// Partitions a peer from all other peers. Clients still reach it.
    Isolate(PeerRole),
    /// Partitions two peers from each other.
    CutPair(PeerRole, PeerRole, Direction),
    /// SIGKILL of every peer's brickd at once.
    KillAll,
    /// SIGSTOP of every peer's brickd at once.
    FreezeAll,
    /// SIGKILL of a client, which is mounted again when the fault is cleared.
    KillClient(usize),
    /// SIGSTOP of a client.
    FreezeClient(usize),
    /// Partitions a client's host from the whole network.
    CutClient(usize, Direction),
    /// Partitions a client from the primary's host.
    CutClientFromPrimary(usize),
}

/// A fault with its start time and duration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimedFault {
    /// The fault to inject.
    pub fault: Fault,
    /// Delay from the start of the phase, in ms.
    pub after_ms: u64,
    /// Minimum duration, in ms.
    pub for_ms: u64,
}

/// Faults that are injected together, and those injected during the heals that follow.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultGroup {
    /// The first phase starts with the group; each later one as soon as a replica is being healed.
    pub phases: Vec<Vec<TimedFault>>,
    /// Whether to wait for the heal before the next group.
    pub then: AfterGroup,
}

/// What the nemesis does after a fault group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AfterGroup {
    /// Waits until all replicas are in sync.
    WaitForHeal,
    /// Starts the next group without waiting for the heal.
    Continue,
}

/// The fault schedule of one round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The fault groups, in execution order.
    pub groups: Vec<FaultGroup>,
    /// The evictions, in execution order.
    pub evictions: Vec<Eviction>,
}

/// Silences a client until another has taken over the locks that it holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Eviction {
    /// The index of the fault group that it precedes.
    pub before_group: usize,
    /// The index of the client.
    pub client: usize,
    /// The partition that silences the client. Without one, the client is frozen.
    pub cut: Option<Direction>,
    /// What the client finds when it returns.
    pub absence: Absence,
    /// A host fault that begins just before the client returns.
    pub at_return: Option<TimedFault>,
}

/// How long an evicted client stays silent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Absence {
    /// Until its locks are taken.
    UntilTakeover,
    /// Until its locks are taken, and a replica set has been drained and removed without it.
    UntilSetRemoved,
}

/// Range of the number of groups per round, not counting the one that isolates the primary.
const GROUPS: (u64, u64) = (2, 3);
/// Range of the number of evictions per round.
const EVICTIONS: (u64, u64) = (1, 2);
/// Shorter than the 5 s after which a silent host is evicted.
const SHORT_MS: (u64, u64) = (200, 4_000);
const LONG_MS: (u64, u64) = (6_000, 11_000);

impl Plan {
    /// Generates the fault schedule for round number `round` of `seed`. `clients` is the number of
    /// mounts.
    pub fn new(seed: u64, round: u64, clients: usize) -> Self {
        let mut random = Random::new(seed.rotate_left(32) ^ round.wrapping_mul(0x9e37_79b9));
        let count = random.between(GROUPS.0, GROUPS.1);
        let mut groups: Vec<FaultGroup> = (0..count).map(|_| group(&mut random, clients)).collect();
        // Only isolation reliably exposes a primary that acknowledges without its backups.
        let at = random.below(groups.len() + 1);
        groups.insert(at, isolation(&mut random));
        if let Some(last) = groups.last_mut() {
            last.then = AfterGroup::WaitForHeal;
        }
        Plan {
            groups,
            evictions: Vec::new(),
        }
    }

    /// Appends a group that kills `client`.
    pub fn add_kill_of(&mut self, client: usize) {
        let kill = TimedFault {
            fault: Fault::KillClient(client),
            after_ms: 0,
            for_ms: SHORT_MS.0,
        };
        self.groups.push(FaultGroup {
            phases: vec![vec![kill]],
            then: AfterGroup::WaitForHeal,
        });
    }

    /// Like [`Plan::new`], with evictions. They all hit one client, so that the other stays healthy.
    ///
    /// Round 0 is short. It has the two faults that involve the most features: a frozen primary, and
    /// an eviction during which a replica set is removed.
    pub fn with_evictions(seed: u64, round: u64, clients: usize) -> Self {
        let mut random = Random::new(seed ^ round.wrapping_mul(0x85eb_ca6b));
        let client = random.below(clients);
        if round == 0 {
            let freeze = TimedFault {
                fault: Fault::Freeze(PeerRole::Primary),
                after_ms: 0,
                for_ms: LONG_MS.0,
            };
            return Plan {
                groups: vec![FaultGroup {
                    phases: vec![vec![freeze]],
                    then: AfterGroup::WaitForHeal,
                }],
                evictions: vec![Eviction {
                    before_group: 0,
                    client,
                    cut: Some(Direction::Both),
                    absence: Absence::UntilSetRemoved,
                    at_return: None,
                }],
            };
        }
        let mut plan = Plan::new(seed, round, clients);
        for _ in 0..random.between(EVICTIONS.0, EVICTIONS.1) {
            let before_group = random.below(plan.groups.len() + 1);
            plan.evictions
                .push(eviction(&mut random, before_group, client));
        }
        plan.evictions.sort_by_key(|it| it.before_group);
        plan
    }
}

fn eviction(random: &mut Random, before_group: usize, client: usize) -> Eviction {
    let fault = [
        Fault::Kill(PeerRole::Primary),
        Fault::Freeze(PeerRole::Primary),
        Fault::CutClientFromPrimary(client),
        Fault::KillAll,
    ][random.below(4)];
    let at_return = TimedFault {
        fault,
        after_ms: 0,
        for_ms: random.between(SHORT_MS.0, SHORT_MS.1),
    };
    Eviction {
        before_group,
        client,
        cut: [None, None, Some(Direction::Both), Some(Direction::Out)][random.below(4)],
        absence: [Absence::UntilTakeover, Absence::UntilSetRemoved][random.below(2)],
        at_return: random.chance(30).then_some(at_return),
    }
}

impl Eviction {
    /// Returns the fault that silences the client.
    pub fn silence(self) -> Fault {
        self.cut
            .map_or(Fault::FreezeClient(self.client), |direction| {
                Fault::CutClient(self.client, direction)
            })
    }
}

fn group(random: &mut Random, clients: usize) -> FaultGroup {
    let then = if random.chance(75) {
        AfterGroup::WaitForHeal
    } else {
        AfterGroup::Continue
    };
    let phases = match random.below(100) {
        0..50 => vec![vec![timed(random, clients, 0)]],
        50..72 => {
            let second_after = random.between(0, 3_000);
            vec![vec![
                timed(random, clients, 0),
                timed(random, clients, second_after),
            ]]
        }
        kind => {
            let lost = [
                Fault::Kill(PeerRole::Backup),
                Fault::Kill(PeerRole::Primary),
            ][random.below(2)];
            let mut phases = vec![vec![TimedFault {
                fault: lost,
                after_ms: 0,
                for_ms: random.between(2_000, 6_000),
            }]];
            phases.push(vec![during_heal(random)]);
            if kind >= 86 {
                phases.push(vec![during_heal(random)]);
            }
            phases
        }
    };
    FaultGroup { phases, then }
}

/// Generates a group that partitions the primary from its peers while clients still reach it.
/// Usually the primary is then killed or frozen until another replica has taken over and served
/// reads.
fn isolation(random: &mut Random) -> FaultGroup {
    let timed = |fault, after_ms, for_ms| TimedFault {
        fault,
        after_ms,
        for_ms,
    };
    let lasts = random.between(LONG_MS.0, LONG_MS.1);
    let mut faults = vec![timed(Fault::Isolate(PeerRole::Primary), 0, lasts)];
    // An isolated primary serves until its lease expires, after at most 3 s.
    let later = random.between(200, 2_800);
    faults.extend(match random.below(5) {
        0 => None,
        1 | 2 => Some(timed(Fault::Kill(PeerRole::Primary), later, lasts)),
        3 => Some(timed(Fault::Freeze(PeerRole::Primary), later, lasts)),
        _ => Some(timed(Fault::Kill(PeerRole::Primary), later, 0)),
    });
    FaultGroup {
        phases: vec![faults],
        then: AfterGroup::WaitForHeal,
    }
}

fn during_heal(random: &mut Random) -> TimedFault {
    let target = [
        PeerRole::Healing,
        PeerRole::Healing,
        PeerRole::Primary,
        PeerRole::Leader,
    ][random.below(4)];
    let direction = [Direction::Both, Direction::In, Direction::Out][random.below(3)];
    let fault = match random.below(6) {
        0..3 => Fault::Kill(target),
        3 => Fault::Freeze(target),
        4 => Fault::Cut(target, direction),
        _ => Fault::CutPair(PeerRole::Primary, PeerRole::Healing, direction),
    };
    TimedFault {
        fault,
        after_ms: random.between(0, 150),
        for_ms: random.between(0, 3_000),
    }
}

fn timed(random: &mut Random, clients: usize, after_ms: u64) -> TimedFault {
    const PEERS: [PeerRole; 4] = [
        PeerRole::Primary,
        PeerRole::Backup,
        PeerRole::Leader,
        PeerRole::Third,
    ];
    const PAIRS: [(PeerRole, PeerRole); 4] = [
        (PeerRole::Primary, PeerRole::Backup),
        (PeerRole::Primary, PeerRole::Third),
        (PeerRole::Backup, PeerRole::Third),
        (PeerRole::Primary, PeerRole::Leader),
    ];
    const WAYS: [Direction; 3] = [Direction::Both, Direction::In, Direction::Out];
    let peer = PEERS[random.below(PEERS.len())];
    let (a, b) = PAIRS[random.below(PAIRS.len())];
    let direction = WAYS[random.below(WAYS.len())];
    let client = random.below(clients);
    let fault = match random.below(100) {
        0..25 => Fault::Kill(peer),
        25..29 => Fault::Stop(peer),
        29..42 => Fault::Freeze(peer),
        42..58 => Fault::Cut(peer, direction),
        58..62 => Fault::Isolate(peer),
        62..70 => Fault::CutPair(a, b, direction),
        70..75 => Fault::KillAll,
        75..78 => Fault::FreezeAll,
        78..85 => Fault::KillClient(client),
        85..90 => Fault::FreezeClient(client),
        90..95 => Fault::CutClient(client, direction),
        _ => Fault::CutClientFromPrimary(client),
    };
    let (low, high) = if random.chance(50) { SHORT_MS } else { LONG_MS };
    // A restart within 200 ms is a separate case.
    let at_once = matches!(fault, Fault::Kill(_) | Fault::KillAll) && random.chance(30);
    TimedFault {
        fault,
        after_ms,
        for_ms: if at_once {
            0
        } else {
            random.between(low, high)
        },
    }
}

impl FaultGroup {
    /// Returns the faults of all phases of the group.
    pub fn faults(&self) -> impl Iterator<Item = &TimedFault> {
        self.phases.iter().flatten()
    }

    /// Returns whether the group starts by partitioning the primary from its peers.
    pub fn is_isolation(&self) -> bool {
        let first = self.faults().next();
        first.is_some_and(|one| one.fault == Fault::Isolate(PeerRole::Primary))
    }

    /// Returns the group's only fault, or `None` if it has several.
    pub fn single(&self) -> Option<Fault> {
        match self.phases.as_slice() {
            [phase] => match phase.as_slice() {
                [one] => Some(one.fault),
                _ => None,
            },
            _ => None,
        }
    }
}

impl Fault {
    /// Returns whether every client must keep making progress while this is the only active fault.
    pub fn requires_progress(self) -> bool {
        !matches!(self, Fault::KillAll | Fault::FreezeAll) && self.client().is_none()
    }

    /// Returns the peer that the fault targets, or `None` unless it targets exactly one peer.
    pub fn peer(self) -> Option<PeerRole> {
        match self {
            Fault::Kill(peer)
            | Fault::Stop(peer)
            | Fault::Freeze(peer)
            | Fault::Cut(peer, _)
            | Fault::Isolate(peer) => Some(peer),
            _ => None,
        }
    }

    /// Returns the index of the client that the fault kills, freezes or partitions from the whole
    /// network, or `None` for any other fault.
    pub fn client(self) -> Option<usize> {
        match self {
            Fault::KillClient(client)
            | Fault::FreezeClient(client)
            | Fault::CutClient(client, _) => Some(client),
            _ => None,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Kill(peer) => write!(f, "kill {peer}"),
            Fault::Stop(peer) => write!(f, "stop {peer}"),
            Fault::Freeze(peer) => write!(f, "freeze {peer}"),
            Fault::Cut(peer, direction) => write!(f, "cut {peer}, {direction}"),
            Fault::Isolate(peer) => write!(f, "cut {peer} from all peers"),
            Fault::CutPair(one, other, direction) => {
                write!(f, "cut {one} from {other}, {direction}")
            }
            Fault::KillAll => f.write_str("kill all brickds"),
            Fault::FreezeAll => f.write_str("freeze all brickds"),
            Fault::KillClient(_) => f.write_str("kill a client"),
            Fault::FreezeClient(_) => f.write_str("freeze a client"),
            Fault::CutClient(_, direction) => write!(f, "cut a client, {direction}"),
            Fault::CutClientFromPrimary(_) => f.write_str("cut a client from the primary"),
        }
    }
}

impl fmt::Display for PeerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PeerRole::Primary => "primary",
            PeerRole::Backup => "backup",
            PeerRole::Leader => "leader",
            PeerRole::Third => "third peer",
            PeerRole::Healing => "healed copy",
        })
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Direction::Both => "both ways",
            Direction::In => "incoming",
            Direction::Out => "outgoing",
        })
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, group) in self.groups.iter().enumerate() {
            write!(f, "  {number}:")?;
            for (phase, faults) in group.phases.iter().enumerate() {
                if phase > 0 {
                    f.write_str(" | during the heal:")?;
                }
                for one in faults {
                    write!(
                        f,
                        " [{} +{} ms for {} ms]",
                        one.fault, one.after_ms, one.for_ms
                    )?;
                }
            }
            writeln!(f, " then {:?}", group.then)?;
        }
        self.evictions
            .iter()
            .try_for_each(|it| writeln!(f, "  {it:?}"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn plans_are_deterministic_and_cover_all_faults() {
        assert_eq!(Plan::new(7, 3, 2), Plan::new(7, 3, 2));
        assert_ne!(Plan::new(7, 3, 2), Plan::new(7, 4, 2));
        assert_ne!(Plan::new(7, 3, 2), Plan::new(8, 3, 2));
        let mut kinds = HashSet::new();
        let (mut together, mut heals_of_heals, mut isolations) = (0, 0, 0);
        for round in 0..500 {
            for group in Plan::new(1, round, 2).groups {
                kinds.extend(group.faults().map(|one| one.fault.to_string()));
                together += usize::from(group.phases[0].len() > 1);
                isolations += usize::from(group.is_isolation());
                heals_of_heals += usize::from(group.phases.len() > 2);
            }
        }
        let wanted = [
            "kill primary",
            "kill leader",
            "kill healed copy",
            "kill all brickds",
            "freeze backup",
            "stop third peer",
            "cut primary, incoming",
            "cut leader, both ways",
            "cut primary from backup, outgoing",
            "kill a client",
            "freeze a client",
            "cut a client, outgoing",
            "cut a client from the primary",
            "cut backup from all peers",
        ];
        for kind in wanted {
            assert!(kinds.contains(kind), "{kind} is never planned");
        }
        assert!(
            isolations >= 500,
            "{isolations} isolations, expected one per round"
        );
        assert!(
            together > 100 && heals_of_heals > 50,
            "{together}, {heals_of_heals}"
        );
    }
}
