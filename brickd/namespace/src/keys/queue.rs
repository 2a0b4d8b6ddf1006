//! A queue in which tickets with conflicting keys run in admission order.

use std::collections::VecDeque;
use std::hash::Hash;

use mortar_sys::HashMap;

use super::{Key, Keys, Mode};

/// A FIFO per conflict key. A ticket is queued on all its keys at once, and runs when all of them
/// are granted. A key is granted when every earlier ticket has been granted it and no current
/// holder blocks the requested mode ([`Mode::blocks`]), so no ticket overtakes another.
///
/// The cost of an operation is proportional to the number of keys of the tickets that it affects.
/// The caller bounds the number of tickets.
#[derive(Debug)]
pub struct KeyQueue<T> {
    /// The only ticket. It needs no lanes until a second one is admitted.
    sole: Option<(T, Keys)>,
    tickets: HashMap<T, Ticket>,
    lanes: HashMap<Key, Lane<T>>,
}

#[derive(Debug)]
struct Ticket {
    keys: Keys,
    /// Number of keys not granted yet.
    missing: usize,
}

#[derive(Debug)]
struct Lane<T> {
    /// Number of current holders of the key, by mode.
    running: [usize; Mode::ALL.len()],
    waiting: VecDeque<(T, Mode)>,
}

impl<T> Lane<T> {
    fn is_free_for(&self, mode: Mode) -> bool {
        Mode::ALL
            .iter()
            .all(|held| self.running[held.index()] == 0 || !held.blocks(mode))
    }
}

impl<T> Default for KeyQueue<T> {
    fn default() -> Self {
        KeyQueue {
            sole: None,
            tickets: HashMap::default(),
            lanes: HashMap::default(),
        }
    }
}

impl<T: Clone + Eq + Hash> KeyQueue<T> {
    /// Creates an empty queue.
    pub fn new() -> Self {
        Self::default()
    }

    /// Queues the request `ticket` for the locks `keys`, behind earlier requests for the same
    /// locks. Returns `true` if it can run immediately; otherwise a later [`KeyQueue::done`]
    /// returns it. A ticket must not be admitted again before it is done.
    pub fn admit(&mut self, ticket: T, keys: Keys) -> bool {
        if let Some((first, its_keys)) = self.sole.take() {
            self.enqueue(first, its_keys);
        } else if self.tickets.is_empty() {
            self.sole = Some((ticket, keys));
            return true;
        }
        self.enqueue(ticket, keys)
    }

    fn enqueue(&mut self, ticket: T, keys: Keys) -> bool {
        debug_assert!(!self.tickets.contains_key(&ticket), "ticket admitted twice");
        let mut missing = 0;
        for (key, mode) in keys.iter() {
            let lane = self.lanes.entry(key).or_insert_with(|| Lane {
                running: [0; 4],
                waiting: VecDeque::new(),
            });
            if lane.waiting.is_empty() && lane.is_free_for(mode) {
                lane.running[mode.index()] += 1;
            } else {
                lane.waiting.push_back((ticket.clone(), mode));
                missing += 1;
            }
        }
        self.tickets.insert(ticket, Ticket { keys, missing });
        missing == 0
    }

    /// Releases the locks of the finished request `ticket`, or cancels it if it is still waiting.
    /// Returns the requests that can now run, in the order in which they were unblocked. Ignores an
    /// unknown ticket.
    pub fn done(&mut self, ticket: &T) -> Vec<T> {
        if self.sole.take_if(|it| it.0 == *ticket).is_some() {
            return Vec::new();
        }
        let Some(finished) = self.tickets.remove(ticket) else {
            return Vec::new();
        };
        let mut ready = Vec::new();
        for (key, mode) in finished.keys.iter() {
            let Some(lane) = self.lanes.get_mut(&key) else {
                continue;
            };
            let waits = match finished.missing {
                0 => None,
                _ => lane.waiting.iter().position(|(other, _)| other == ticket),
            };
            match waits {
                Some(at) => drop(lane.waiting.remove(at)),
                None => lane.running[mode.index()] -= 1,
            }
            while let Some((_, mode)) = lane.waiting.front() {
                if !lane.is_free_for(*mode) {
                    break;
                }
                let Some((next, mode)) = lane.waiting.pop_front() else {
                    break;
                };
                lane.running[mode.index()] += 1;
                if let Some(state) = self.tickets.get_mut(&next) {
                    state.missing -= 1;
                    if state.missing == 0 {
                        ready.push(next);
                    }
                }
            }
            if lane.waiting.is_empty() && lane.running.iter().all(|count| *count == 0) {
                self.lanes.remove(&key);
            }
        }
        ready
    }

    /// Returns whether the request `ticket` has been granted all its locks and has not released
    /// them yet.
    pub fn is_running(&self, ticket: &T) -> bool {
        match &self.sole {
            Some((sole, _)) => sole == ticket,
            None => self.tickets.get(ticket).is_some_and(|it| it.missing == 0),
        }
    }

    /// Returns the number of tickets that are running or waiting.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.tickets.len() + usize::from(self.sole.is_some())
    }

    /// Returns whether no ticket is running or waiting.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of keys that are held or waited for.
    #[cfg(test)]
    pub(super) fn active_keys(&self) -> usize {
        self.lanes.len() + self.sole.as_ref().map_or(0, |it| it.1.iter().count())
    }
}
