//! The event schedule of a two-host history, derived from the seed alone.

use std::fmt;
use std::time::Duration;

use super::HOSTS;
use crate::simulator::Random;

/// An injected event. Hosts are given by index. An event that needs a running brickd starts it
/// first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// Partitions the two hosts from each other. Each client stays with its host.
    Partition,
    /// Ends the partition.
    Reconnect,
    /// Sends SIGKILL to a brickd and leaves it down, or starts it if it is already down.
    Kill(usize),
    /// Stops a brickd gracefully and starts it again.
    Restart(usize),
    /// Cuts the power of a host and its client and leaves it down, or starts it if it is already
    /// down.
    PowerLoss(usize),
    /// Runs `registry recover --force`.
    Recover(usize),
    /// Runs `volume start V force BRICK` on the first host, naming the brick of the second.
    ForceStart(usize, usize),
    /// Runs `peer probe` for the other host.
    Probe(usize),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Partition => f.write_str("cut"),
            Event::Reconnect => f.write_str("join"),
            Event::Kill(at) => write!(f, "kill {}", HOSTS[*at]),
            Event::Restart(at) => write!(f, "restart {}", HOSTS[*at]),
            Event::PowerLoss(at) => write!(f, "power loss on {}", HOSTS[*at]),
            Event::Recover(at) => write!(f, "recover on {}", HOSTS[*at]),
            Event::ForceStart(at, whose) => write!(f, "trust {} on {}", HOSTS[*whose], HOSTS[*at]),
            Event::Probe(at) => write!(f, "probe on {}", HOSTS[*at]),
        }
    }
}

/// The events of one history, each with the delay that follows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    pub events: Vec<(Event, Duration)>,
}

impl Plan {
    /// Generates a random plan of 3 to 6 events.
    pub fn new(random: &mut Random) -> Self {
        let count = random.between(3, 6);
        let events = (0..count).map(|number| {
            let event = if number == 0 && random.chance(50) {
                Event::Partition
            } else {
                event(random)
            };
            (event, pause(random))
        });
        Plan {
            events: events.collect(),
        }
    }
}

fn event(random: &mut Random) -> Event {
    let at = random.below(HOSTS.len());
    match random.below(100) {
        0..18 => Event::Partition,
        18..34 => Event::Reconnect,
        34..50 => Event::Kill(at),
        50..66 => Event::Restart(at),
        66..80 => Event::PowerLoss(at),
        80..86 => Event::Recover(at),
        86..95 => Event::ForceStart(at, if random.chance(80) { at } else { 1 - at }),
        _ => Event::Probe(at),
    }
}

/// Picks the delay after an event: almost none, short enough to interrupt a transition, or the
/// several seconds that a host needs to continue standalone.
fn pause(random: &mut Random) -> Duration {
    Duration::from_millis(match random.below(3) {
        0 => random.between(0, 800),
        1 => random.between(800, 4_500),
        _ => random.between(4_500, 9_000),
    })
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, (event, then)) in self.events.iter().enumerate() {
            let comma = if number == 0 { "" } else { ", " };
            write!(f, "{comma}{event} (then {:.1} s)", then.as_secs_f64())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn plans_are_deterministic_and_cover_all_events() {
        let plan = |seed| Plan::new(&mut Random::new(seed));
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
        let events = (0..200).flat_map(|seed| plan(seed).events);
        let kinds: HashSet<String> = events.map(|(event, _)| event.to_string()).collect();
        // Five kinds occur on either host, and `ForceStart` runs on either host for either brick.
        assert_eq!(kinds.len(), 2 + 2 * 5 + 4, "{kinds:?}");
    }
}
