//! Three mounts race for a few names. Their results must fit one order of the calls, in which no call
//! precedes one that returned before it began.

use std::time::Duration;

use mortar_common::FsError;

use crate::episodes::excuses::Excuses;
use crate::kernel::{App, Failed};
use crate::os::scheduler::{now, sleep};
use crate::random::Random;
use crate::world::World;

/// The directories may be in different replica sets.
pub const DIRECTORIES: [&str; 2] = ["/top/left", "/top/right"];
const PATHS: [&str; 5] = [
    "/top/left/a",
    "/top/left/b",
    "/top/left/c",
    "/top/right/a",
    "/top/right/b",
];
const CALLS_PER_MOUNT: usize = 6;

/// The inode number at each of the [`PATHS`].
type Names = [Option<u64>; PATHS.len()];

/// A call on indexes into [`PATHS`], with its result.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Call {
    Created(usize, u64),
    /// An exclusive create has failed.
    Existed(usize),
    /// A stat, a removal or a rename has found nothing.
    Missed(usize),
    Found(usize, u64),
    Removed(usize),
    Renamed(usize, usize),
    /// The second half of a rename between replica sets.
    Left(usize, u64),
}

/// How a rename between the two directories takes effect.
#[derive(Clone, Copy, PartialEq)]
enum Renames {
    Atomic,
    /// As docs/reference/caching-and-locks.md allows between replica sets, the new name appears before the old one goes.
    Overlapping,
}

#[derive(Clone, Copy, Debug)]
struct Timed {
    call: Call,
    began: Duration,
    returned: Duration,
}

impl Call {
    /// Most calls concern the path `favourite`. Every other `turn` mostly creates, so that the next finds a file.
    fn make(app: &App, favourite: usize, turn: usize, random: &mut Random) -> Result<Call, Failed> {
        let any = random.below(PATHS.len());
        let at = random.pick(&[favourite, favourite, any]);
        let next = (at + 1 + random.below(PATHS.len() - 1)) % PATHS.len();
        let opposite = if PATHS[at].starts_with(DIRECTORIES[0]) {
            PATHS.len() - 1
        } else {
            0
        };
        let other = random.pick(&[next, opposite]);
        let usual = if turn.is_multiple_of(2) { 0 } else { 5 };
        let any = random.below(7);
        let outcome = match random.pick(&[usual, any]) {
            0..3 => app
                .open(PATHS[at], libc::O_CREAT | libc::O_EXCL)
                .and_then(|it| it.stat())
                .map(|it| Call::Created(at, it.ino)),
            3 => app.remove(PATHS[at]).map(|()| Call::Removed(at)),
            4 => app.stat(PATHS[at]).map(|it| Call::Found(at, it.ino)),
            _ => app
                .rename(PATHS[at], PATHS[other])
                .map(|()| Call::Renamed(at, other)),
        };
        outcome.or_else(|failed| match failed.error {
            FsError::Exists => Ok(Call::Existed(at)),
            FsError::NotFound => Ok(Call::Missed(at)),
            _ => Err(failed),
        })
    }

    /// Returns the names after this call, or `None` if it cannot have had its result on `names`.
    fn apply(self, mut names: Names) -> Option<Names> {
        let is_possible = match self {
            Call::Created(at, ino) => names[at].replace(ino).is_none(),
            Call::Existed(at) => names[at].is_some(),
            Call::Missed(at) => names[at].is_none(),
            Call::Found(at, ino) => names[at] == Some(ino),
            Call::Removed(at) => names[at].take().is_some(),
            Call::Left(at, ino) => names[at].take() == Some(ino),
            Call::Renamed(from, to) if names[from] == names[to] => names[to].is_some(),
            Call::Renamed(from, to) => {
                names[to] = names[from].take();
                names[to].is_some()
            }
        };
        is_possible.then_some(names)
    }

    /// For a rename between the two directories, returns the names after its first half, and its second half.
    fn begin_crossing(self, mut names: Names) -> Option<(Names, Call)> {
        let Call::Renamed(from, to) = self else {
            return None;
        };
        let [from_left, to_left] = [from, to].map(|it| PATHS[it].starts_with(DIRECTORIES[0]));
        let ino = names[from].filter(|_| from_left != to_left)?;
        names[to] = Some(ino);
        Some((names, Call::Left(from, ino)))
    }
}

/// Returns whether the calls that are `left` have an order that explains their results.
fn has_order(names: Names, left: &[Timed], all: &[Timed], renames: Renames) -> bool {
    let Some(first_return) = left.iter().map(|it| it.returned).min() else {
        return true;
    };
    let mut candidates = (0..left.len()).filter(|at| left[*at].began <= first_return);
    candidates.any(|at| {
        let (next, rest) = (left[at], [&left[..at], &left[at + 1..]].concat());
        // docs/reference/caching-and-locks.md: two mounts that make the same rename at the same moment both succeed.
        let twins = all.iter().filter(|it| {
            it.call == next.call && it.began < next.returned && next.began < it.returned
        });
        let is_repeated = matches!(next.call, Call::Renamed(..)) && twins.count() > 1;
        let after = next.call.apply(names).or(is_repeated.then_some(names));
        let overlaps = |(names, call)| {
            let rest = [&rest[..], &[Timed { call, ..next }]].concat();
            has_order(names, &rest, all, renames)
        };
        after.is_some_and(|it| has_order(it, &rest, all, renames))
            || renames == Renames::Overlapping
                && next.call.begin_crossing(names).is_some_and(overlaps)
    })
}

/// Runs one race on the empty [`DIRECTORIES`], and checks it unless a fault may have lost a change.
pub fn run(world: &World, excuses: &Excuses, mut random: Random) {
    let favourite = random.below(PATHS.len());
    let race = |app: App, mut random: Random| {
        let mut calls = Vec::new();
        for turn in 0..CALLS_PER_MOUNT {
            sleep(Duration::from_micros(random.within(0..2_000)));
            world.wait_until_current(&app);
            let began = now();
            match Call::make(&app, favourite, turn, &mut random) {
                Ok(call) => calls.push(Timed {
                    call,
                    began,
                    returned: now(),
                }),
                Err(failed) => {
                    let is_excused = excuses.losses().interrupted.contains(&failed.host);
                    assert!(is_excused, "{failed:?}");
                }
            }
        }
        calls
    };
    let mut calls = std::thread::scope(|scope| {
        let racers = world.apps().map(|app| {
            let random = random.fork();
            scope.spawn(move || race(app, random))
        });
        racers.map(|it| it.join().unwrap()).concat()
    });
    calls.sort_by_key(|it| it.began);
    let is_explained = |renames| has_order(Names::default(), &calls, &calls, renames);
    let spans_sets = || world.set_of(DIRECTORIES[0]) != world.set_of(DIRECTORIES[1]);
    assert!(
        !excuses.losses().is_empty()
            || is_explained(Renames::Atomic)
            || spans_sets() && is_explained(Renames::Overlapping),
        "no order explains {calls:?}"
    );
}
