//! Finds the replica set that stores an object.
//!
//! An object can migrate while the sets are asked for it, and sets can be added, removed or down.
//! So a search tells *absent* from *unknown*. Only an absent object may count as removed.
//!
//! The search does no I/O of its own: its caller lists the sets, and asks them.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use mortar_common::placement::SetIndex;

/// How often each set is asked for an object that may migrate. To evade a pass, the object must move
/// to a set that the pass has already asked.
const PASSES: u32 = 3;
/// Maximum number of times that a search follows a set's hint at another one.
const HINTS_MAX: u32 = 8;
/// Maximum number of times that a search starts over because the candidates have changed.
const RESTARTS_MAX: u32 = 8;

/// The replica sets that may store an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidates {
    /// The sets, in the order in which they are asked.
    pub sets: Vec<SetIndex>,
    /// How often they are asked.
    pub passes: Passes,
}

/// How often a search asks each replica set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Passes {
    /// Once: the object cannot migrate, or the set that it leaves replies with [`Reply::MovedTo`].
    One,
    /// Several times, because the object may migrate without a trace.
    Several,
}

/// What a request does if its replica set is down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IfDown {
    /// It gives up, so that this set does not delay what another one has.
    Skip,
    /// It waits for the set.
    Wait,
}

/// What one replica set says about the object.
#[derive(Debug)]
pub enum Reply<T> {
    /// The set has it. Holds the outcome of the caller's request.
    Here(T),
    /// The set does not have it.
    Lacks,
    /// The set does not have it any more, and names its destination.
    MovedTo(SetIndex),
    /// The set has not answered.
    Down,
}

/// The outcome of a search.
#[derive(PartialEq, Eq, Debug)]
pub enum Location<T> {
    /// This set has the object. Holds what its [`Reply::Here`] held.
    Found(SetIndex, T),
    /// Every candidate has answered in every pass that it lacks the object.
    Absent,
    /// The object was not found, but a set was down, or the volume kept changing.
    Unknown,
}

/// The settings of a search.
#[derive(Clone, Copy, Debug)]
pub struct Locator {
    /// The set to ask first, if it is among the candidates.
    pub likely: Option<SetIndex>,
    /// Whether the sets that were down are awaited at the end of a pass.
    pub if_down: IfDown,
}

impl Locator {
    /// Calls `ask` for one replica set after another, until one has the object.
    ///
    /// `candidates` is called again after each miss. If its result has changed, the search starts over:
    /// a set that is removed leaves no hint of where its objects went.
    ///
    /// # Errors
    /// The first error of either function.
    pub fn search<T, Error>(
        self,
        mut candidates: impl FnMut() -> Result<Candidates, Error>,
        mut ask: impl FnMut(SetIndex, IfDown) -> Result<Reply<T>, Error>,
    ) -> Result<Location<T>, Error> {
        let mut search = Search::new(self, candidates()?);
        let mut restarts = 0;
        while let Some((set, if_down)) = search.next() {
            match ask(set, if_down)? {
                Reply::Here(found) => return Ok(Location::Found(set, found)),
                Reply::Lacks => {}
                Reply::MovedTo(destination) => search.follow(destination),
                Reply::Down => search.record_down(set, if_down),
            }
            let current = candidates()?;
            if current != search.candidates {
                if restarts == RESTARTS_MAX {
                    return Ok(Location::Unknown);
                }
                restarts += 1;
                search = Search::new(self, current);
            }
        }
        let is_proven = search.is_complete && !search.candidates.sets.is_empty();
        Ok(match is_proven {
            true => Location::Absent,
            false => Location::Unknown,
        })
    }
}

/// The progress of a search among unchanged candidates.
struct Search {
    if_down: IfDown,
    candidates: Candidates,
    /// The requests that the current pass has yet to send.
    queue: VecDeque<(SetIndex, IfDown)>,
    /// The sets that are down for the rest of the search.
    abandoned: Vec<SetIndex>,
    passes_left: u32,
    hints_left: u32,
    /// Whether no set was abandoned, and no hint ignored.
    is_complete: bool,
}

impl Search {
    fn new(locator: Locator, candidates: Candidates) -> Self {
        let mut first_pass = candidates.sets.clone();
        first_pass.sort_by_key(|set| Some(*set) != locator.likely);
        Search {
            if_down: locator.if_down,
            queue: VecDeque::from_iter(first_pass.into_iter().map(|set| (set, IfDown::Skip))),
            abandoned: Vec::new(),
            passes_left: match candidates.passes {
                Passes::One => 0,
                Passes::Several => PASSES - 1,
            },
            hints_left: HINTS_MAX,
            is_complete: true,
            candidates,
        }
    }

    /// Returns the next replica set to ask for the object, or `None` once the search has finished
    /// its last pass over the sets.
    fn next(&mut self) -> Option<(SetIndex, IfDown)> {
        if self.queue.is_empty() && self.passes_left > 0 {
            self.passes_left -= 1;
            let sets = self.candidates.sets.iter();
            let reachable = sets.filter(|set| !self.abandoned.contains(set));
            self.queue.extend(reachable.map(|set| (*set, IfDown::Skip)));
        }
        self.queue.pop_front()
    }

    /// Makes the search ask the replica set `destination` next, even if it has been asked before.
    fn follow(&mut self, destination: SetIndex) {
        match self.hints_left.checked_sub(1) {
            Some(left) => {
                self.hints_left = left;
                self.queue.push_front((destination, IfDown::Skip));
            }
            None => self.is_complete = false,
        }
    }

    /// Records that `set` has not answered a request that was sent with `sent`.
    fn record_down(&mut self, set: SetIndex, sent: IfDown) {
        if sent == IfDown::Skip && self.if_down == IfDown::Wait {
            self.queue.push_back((set, IfDown::Wait));
        } else {
            self.abandoned.push(set);
            self.is_complete = false;
        }
    }
}
