//! Checks that the operations on a namespace are linearizable.
//!
//! Uses just-in-time linearization (Lowe). The search walks calls and returns in time order and
//! keeps every possible state of the namespace, each with the in-flight operations already applied
//! to it. At a return, only the states that include the operation survive. A read-only operation is
//! linearized as soon as a state matches its result, since that rules out nothing later.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use super::{Rules, Verdict, Violation};
use crate::faults::history::{Entry, Name, Namespace, Op, OpResult, Time, Token};

const BEFORE: Duration = Duration::from_secs(4);
const AFTER: Duration = Duration::from_millis(500);
/// Maximum number of states explored for one return. Beyond it the namespace is left unchecked.
const STATES_MAX: usize = 50_000;

pub(super) fn check_names(entries: &[Entry], rules: &Rules) -> Verdict {
    let mut verdict = Verdict::default();
    for space in [Namespace::Files, Namespace::Trees] {
        match Search::new(entries, rules, space).run() {
            Ok(()) => {}
            Err(Failed::TooMany) => verdict.undecided += 1,
            Err(Failed::At(index)) => {
                let entry = &entries[index];
                let end = entry.end.unwrap_or(entry.start);
                let near = (entry.start.before(BEFORE), end.after(AFTER));
                let names = names_of(&entry.op);
                let related =
                    |other: &Entry| names_of(&other.op).iter().any(|name| names.contains(name));
                let what = format!("no order of the changes explains\n    {entry}");
                verdict
                    .violations
                    .push(Violation::new(what, entries, near, related));
            }
        }
        verdict.violations.extend(listings(entries, rules, space));
        verdict.violations.extend(torn(entries, space));
    }
    verdict
}

fn names_of(op: &Op) -> Vec<Name> {
    match op {
        Op::Create(name, _) | Op::Replace(name, _) | Op::Remove(name) | Op::Lookup(name) => {
            vec![*name]
        }
        Op::Rename(from, to) => vec![*from, *to],
        _ => Vec::new(),
    }
}

/// The content of each existing name, by name index.
type State = BTreeMap<u8, Token>;

/// A possible state, with the in-flight operations that are already applied to it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Candidate {
    state: State,
    /// Sorted indexes into the list of steps.
    applied: Vec<usize>,
}

/// An operation, prepared for the search.
struct Step<'a> {
    index: usize,
    entry: &'a Entry,
    names: Vec<Name>,
    call: Time,
    /// Return time, or `None` if it is unknown whether the operation took effect.
    ret: Option<Time>,
    changes: Changes,
    /// Whether this is a rename that another client's rename to the same name may have preempted.
    may_be_noop: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Changes {
    Yes,
    No,
}

enum Failed {
    At(usize),
    TooMany,
}

struct Search<'a> {
    steps: Vec<Step<'a>>,
    /// The time by which each file's content had been written.
    filled: HashMap<Token, Time>,
    space: Namespace,
}

impl<'a> Search<'a> {
    fn new(entries: &'a [Entry], rules: &Rules, space: Namespace) -> Self {
        let mut filled = HashMap::new();
        let mut steps: Vec<Step> = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            if let Op::Fill(token) = entry.op {
                filled.insert(token, entry.effect_until());
            }
            let names = names_of(&entry.op);
            if names.iter().all(|name| name.space != space) {
                continue;
            }
            if let Op::Create(_, token) = entry.op {
                filled.entry(token).or_insert(Time::NEVER);
            }
            let changes = changes(entry);
            let ret = entry.result().and(entry.end);
            // Torn reads are checked separately, and a failed read carries no information.
            let is_uninformative = ret.is_none() && changes == Changes::No;
            if is_uninformative || matches!(entry.result(), Some(OpResult::Torn(_))) {
                continue;
            }
            let call = earliest_effect(entry, &names, rules, &steps);
            steps.push(Step {
                index,
                entry,
                names,
                call,
                ret,
                changes,
                may_be_noop: races_with_same_rename(entry, entries, rules),
            });
        }
        Search {
            steps,
            filled,
            space,
        }
    }

    fn run(&self) -> Result<(), Failed> {
        let mut events: Vec<(Time, u8, usize)> = Vec::new();
        for (at, step) in self.steps.iter().enumerate() {
            events.push((step.call, 0, at));
            events.extend(step.ret.map(|ret| (ret, 1, at)));
        }
        events.sort_unstable();
        let nothing = Candidate {
            state: State::new(),
            applied: Vec::new(),
        };
        let mut possible = HashSet::from([nothing]);
        let mut in_flight: Vec<usize> = Vec::new();
        for (_, kind, at) in events {
            if kind == 0 {
                in_flight.push(at);
                continue;
            }
            possible = self.after_return(possible, &in_flight, at)?;
            in_flight.retain(|other| *other != at);
            if possible.is_empty() {
                return Err(Failed::At(self.steps[at].index));
            }
        }
        Ok(())
    }

    /// Returns all candidate states that remain possible once step `at` has returned.
    fn after_return(
        &self,
        possible: HashSet<Candidate>,
        in_flight: &[usize],
        at: usize,
    ) -> Result<HashSet<Candidate>, Failed> {
        let mut next = HashSet::new();
        let mut seen: HashSet<Candidate> = HashSet::new();
        let mut open: Vec<Candidate> = possible.into_iter().collect();
        while let Some(mut one) = open.pop() {
            self.observe(&mut one, in_flight);
            if let Ok(place) = one.applied.binary_search(&at) {
                one.applied.remove(place);
                next.insert(one);
            } else if seen.insert(one.clone()) {
                for other in in_flight {
                    if self.steps[*other].changes == Changes::Yes {
                        open.extend(self.linearize(&one, *other, in_flight));
                        open.extend(self.linearize_as_noop(&one, *other, in_flight));
                    }
                }
            }
            if seen.len() + next.len() > STATES_MAX {
                return Err(Failed::TooMany);
            }
        }
        Ok(next)
    }

    /// Linearizes into `one` every in-flight read-only operation whose result matches its state.
    fn observe(&self, one: &mut Candidate, in_flight: &[usize]) {
        let mut progressed = true;
        // A client's operations on one name stay in order, so one step may unblock another.
        while progressed {
            progressed = false;
            for at in in_flight {
                if self.steps[*at].changes == Changes::No
                    && let Some(with) = self.linearize(one, *at, in_flight)
                {
                    *one = with;
                    progressed = true;
                }
            }
        }
    }

    fn linearize(&self, one: &Candidate, at: usize, in_flight: &[usize]) -> Option<Candidate> {
        let contains = self.applied_with(one, at, in_flight)?;
        let state = self.apply(&one.state, &self.steps[at])?;
        Some(Candidate {
            state,
            applied: contains,
        })
    }

    /// Linearizes step `at` as a no-op rename, or returns `None` if it cannot be one.
    ///
    /// A rename does nothing if both names refer to the same file. The kernel decides that locally
    /// when another client moves the file between its lookups of the old and the new name.
    fn linearize_as_noop(
        &self,
        one: &Candidate,
        at: usize,
        in_flight: &[usize],
    ) -> Option<Candidate> {
        let step = &self.steps[at];
        let Op::Rename(_, to) = step.entry.op else {
            return None;
        };
        let may_be = step.may_be_noop && one.state.contains_key(&to.index);
        let contains = self.applied_with(one, at, in_flight).filter(|_| may_be)?;
        let state = one.state.clone();
        Some(Candidate {
            state,
            applied: contains,
        })
    }

    /// Returns the applied steps of `one` plus step `at`. Returns `None` if `at` is already applied
    /// or must wait for an earlier step of its client.
    fn applied_with(&self, one: &Candidate, at: usize, in_flight: &[usize]) -> Option<Vec<usize>> {
        let place = one.applied.binary_search(&at).err()?;
        let step = &self.steps[at];
        let waits = in_flight.iter().any(|other| {
            let earlier = &self.steps[*other];
            precedes(earlier, step.entry, &step.names) && one.applied.binary_search(other).is_err()
        });
        if waits {
            return None;
        }
        let mut contains = one.applied.clone();
        contains.insert(place, at);
        Some(contains)
    }

    /// Returns the state after applying `step`, or `None` if the step's result is impossible in
    /// `state`.
    fn apply(&self, state: &State, step: &Step<'_>) -> Option<State> {
        let done = OpResult::Done;
        let answer = step.entry.result().unwrap_or(&done);
        let mut after = state.clone();
        match (&step.entry.op, answer) {
            (Op::Create(name, token), OpResult::Done) => {
                (after.insert(name.index, *token).is_none()).then_some(after)
            }
            (Op::Create(name, _), OpResult::Exists) => {
                state.contains_key(&name.index).then_some(after)
            }
            (Op::Replace(name, token), OpResult::Done) => {
                after.insert(name.index, *token);
                Some(after)
            }
            (Op::Remove(name), OpResult::Done) => after.remove(&name.index).map(|_| after),
            (Op::Remove(name), OpResult::Token(token)) => {
                (after.remove(&name.index) == Some(*token)).then_some(after)
            }
            (Op::Rename(from, to), OpResult::Done) => {
                let moved = after.remove(&from.index)?;
                let replaced = after.insert(to.index, moved);
                (replaced.is_none() || self.space == Namespace::Files).then_some(after)
            }
            (Op::Rename(from, to), OpResult::Exists) => {
                let both = state.contains_key(&from.index) && state.contains_key(&to.index);
                (both && self.space == Namespace::Trees).then_some(after)
            }
            (Op::Remove(name) | Op::Rename(name, _) | Op::Lookup(name), OpResult::NotFound) => {
                (!state.contains_key(&name.index)).then_some(after)
            }
            (Op::Lookup(name), OpResult::Token(token)) => {
                (state.get(&name.index) == Some(token)).then_some(after)
            }
            (Op::Lookup(name), OpResult::Empty) => {
                let token = state.get(&name.index)?;
                let filled = self.filled.get(token).copied().unwrap_or(Time(0));
                (filled >= step.entry.start).then_some(after)
            }
            _ => None,
        }
    }
}

fn races_with_same_rename(entry: &Entry, entries: &[Entry], rules: &Rules) -> bool {
    let Op::Rename(_, to) = entry.op else {
        return false;
    };
    let from = entry
        .start
        .before(rules.staleness(entry.client, entry.start));
    let overlaps =
        |other: &Entry| from <= other.effect_until() && other.start <= entry.effect_until();
    entries.iter().any(|it| {
        it.client != entry.client
            && matches!(it.op, Op::Rename(_, name) if name == to)
            && overlaps(it)
    })
}

fn changes(entry: &Entry) -> Changes {
    match (&entry.op, entry.result()) {
        (Op::Lookup(_), _) | (_, Some(OpResult::Exists | OpResult::NotFound)) => Changes::No,
        _ => Changes::Yes,
    }
}

/// Returns the earliest time at which `entry` may be linearized. That is its call, except that a
/// read may be stale just after a pause, though never older than the client's own earlier
/// operations on `names`.
fn earliest_effect(entry: &Entry, names: &[Name], rules: &Rules, earlier: &[Step<'_>]) -> Time {
    if changes(entry) == Changes::Yes {
        return entry.start;
    }
    let staleness = rules.staleness(entry.client, entry.start);
    if staleness.is_zero() {
        return entry.start;
    }
    let oldest = entry.start.before(staleness);
    let own = earlier.iter().filter(|step| precedes(step, entry, names));
    own.map(|step| step.call)
        .max()
        .map_or(oldest, |own| own.max(oldest))
}

/// Returns whether `earlier` is a completed operation of the same client on one of `names`, which
/// `entry` must therefore observe. A rename that the kernel may have treated as a no-op does not
/// count.
fn precedes(earlier: &Step<'_>, entry: &Entry, names: &[Name]) -> bool {
    earlier.entry.client == entry.client
        && !earlier.may_be_noop
        && earlier.ret.is_some_and(|ret| ret < entry.start)
        && earlier.names.iter().any(|name| names.contains(name))
}

/// Reports torn reads in `space`, except file reads that overlap a write.
fn torn(entries: &[Entry], space: Namespace) -> Vec<Violation> {
    let torn = entries
        .iter()
        .filter_map(|entry| match (&entry.op, entry.result()) {
            (Op::Lookup(name), Some(OpResult::Torn(what))) if name.space == space => {
                Some((entry, what))
            }
            _ => None,
        });
    let torn = torn.filter(|(look, _)| {
        let filling = |fill: &Entry| {
            matches!(fill.op, Op::Fill(_))
                && Some(fill.start) <= look.end
                && fill.effect_until() >= look.start
        };
        space == Namespace::Trees || !entries.iter().any(filling)
    });
    torn.map(|(entry, what)| {
        let near = (entry.start.before(AFTER), entry.start.after(AFTER));
        let what = format!("a torn file was read ({what})\n    {entry}");
        Violation::new(what, entries, near, |other| !names_of(&other.op).is_empty())
    })
    .collect()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Presence {
    Present,
    Absent,
}

fn agrees(listed: &BTreeSet<Name>, (name, presence): &(Name, Presence)) -> bool {
    listed.contains(name) == (*presence == Presence::Present)
}

/// Checks that no listing has duplicate names, and that listings after the last change agree with
/// the final lookups.
fn listings(entries: &[Entry], rules: &Rules, space: Namespace) -> Vec<Violation> {
    let of_space = |entry: &&Entry| names_of(&entry.op).iter().any(|name| name.space == space);
    let changed = entries
        .iter()
        .filter(of_space)
        .filter(|entry| changes(entry) == Changes::Yes);
    let last_change = changed.map(|entry| entry.end.unwrap_or(entry.start)).max();
    let after = |entry: &Entry| last_change.is_none_or(|last| last < entry.start);
    // A lookup may return the state before the last change just after a pause.
    let is_fresh = |entry: &&Entry| {
        let oldest = entry
            .start
            .before(rules.staleness(entry.client, entry.start));
        last_change.is_none_or(|last| last < oldest)
    };
    let seen: Vec<(Name, Presence)> = entries
        .iter()
        .filter(of_space)
        .filter(is_fresh)
        .filter_map(|entry| match (&entry.op, entry.result()) {
            (Op::Lookup(name), Some(OpResult::Token(_) | OpResult::Empty)) => {
                Some((*name, Presence::Present))
            }
            (Op::Lookup(name), Some(OpResult::NotFound)) => Some((*name, Presence::Absent)),
            _ => None,
        })
        .collect();
    let mut found = Vec::new();
    for entry in entries.iter().filter(|entry| entry.op == Op::List(space)) {
        let Some(OpResult::Names(names)) = entry.result() else {
            continue;
        };
        let listed: BTreeSet<Name> = names.iter().copied().collect();
        let what = if listed.len() < names.len() {
            "a listing shows a name twice".to_owned()
        } else if after(entry) && seen.iter().any(|it| !agrees(&listed, it)) {
            format!("the last listing is not what is there: {seen:?}")
        } else {
            continue;
        };
        let near = (entry.start.before(AFTER), entry.start.after(AFTER));
        let related = |other: &Entry| names_of(&other.op).iter().any(|name| name.space == space);
        found.push(Violation::new(
            format!("{what}\n    {entry}"),
            entries,
            near,
            related,
        ));
    }
    found
}
