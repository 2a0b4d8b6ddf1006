//! Checks processes that write under a lock, and go on writing after they have lost it.
//!
//! - The records of a hold directly follow those that its holder read from the locked file. So nobody
//!   else wrote in between, and the read was not stale.
//! - A write that begins after another process has taken the lock fails and changes nothing. Only a
//!   write to another file may succeed, and only until the mount knows that the lock is lost.
//! - Each acknowledged record is in its file exactly once.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::{Rules, Violation};
use crate::faults::Counts;
use crate::faults::history::{Access, Entry, Guard, Hold, Op, OpResult, Time, Token};

const CONTEXT_WINDOW: Duration = Duration::from_secs(1);

/// The operations of one hold.
struct Turn<'a> {
    acquire: &'a Entry,
    writes: Vec<Write<'a>>,
}

#[derive(Clone, Copy)]
struct Write<'a> {
    entry: &'a Entry,
    access: Access,
    record: Token,
}

/// The positions of the records in the final content of a guard's two shared files.
type Positions = HashMap<Token, u64>;

pub(super) fn check_holders(entries: &[Entry], rules: &Rules) -> Vec<Violation> {
    let mut found = Vec::new();
    for (guard, turns) in turns_by_guard(entries) {
        let mut problems = Vec::new();
        let positions = final_positions(entries, guard, &turns, &mut problems);
        for turn in &turns {
            problems.extend(turn.interleaved_write(&positions));
            problems.extend(turn.unfenced_write(&turns, &positions, rules));
        }
        let related = |entry: &Entry| matches!(entry.op, Op::Acquire(Hold(of, _)) | Op::Guarded(Hold(of, _), ..) if of == guard);
        found.extend(problems.into_iter().map(|(what, entry)| {
            let near = (
                entry.start.before(CONTEXT_WINDOW),
                entry.end.unwrap_or(entry.start),
            );
            Violation::new(format!("{what}\n    {entry}"), entries, near, related)
        }));
    }
    found
}

/// Counts the writes that began after another process had taken the lock, by their outcome.
pub(in crate::faults) fn count_late_writes(entries: &[Entry]) -> Counts {
    let mut counts = Counts::default();
    for turns in turns_by_guard(entries).values() {
        for write in turns.iter().flat_map(|turn| turn.late_writes(turns)) {
            let what = match (write.entry.result(), write.access) {
                (Some(_), _) => "writes to another file before the mount knew of a lost lock",
                (None, Access::Locked) => "fenced writes to a locked file",
                (None, Access::SecondOpen | Access::SecondByPath | Access::Private) => {
                    "fenced writes to another file"
                }
            };
            counts.add(what, 1);
        }
    }
    counts
}

fn turns_by_guard(entries: &[Entry]) -> BTreeMap<Guard, Vec<Turn<'_>>> {
    let mut turns: BTreeMap<Hold, Turn> = BTreeMap::new();
    for entry in entries {
        if let Op::Acquire(hold) = entry.op {
            turns.insert(
                hold,
                Turn {
                    acquire: entry,
                    writes: Vec::new(),
                },
            );
        } else if let Op::Guarded(hold, access, record) = entry.op
            && let Some(turn) = turns.get_mut(&hold)
        {
            turn.writes.push(Write {
                entry,
                access,
                record,
            });
        }
    }
    let mut by_guard: BTreeMap<Guard, Vec<Turn>> = BTreeMap::new();
    for (Hold(guard, _), turn) in turns {
        by_guard.entry(guard).or_default().push(turn);
    }
    by_guard
}

/// Returns where the final reads found the records of `guard`. Adds lost, repeated, unknown and torn
/// records to `problems`.
fn final_positions<'a>(
    entries: &'a [Entry],
    guard: Guard,
    turns: &[Turn<'a>],
    problems: &mut Vec<(String, &'a Entry)>,
) -> Positions {
    let mut all = Positions::new();
    let files: [(Op, &[Access]); 2] = [
        (Op::ReadLocked(guard), &[Access::Locked]),
        (
            Op::ReadSecond(guard),
            &[Access::SecondOpen, Access::SecondByPath],
        ),
    ];
    for (op, accesses) in files {
        let writes = turns.iter().flat_map(|turn| &turn.writes);
        let writes = Vec::from_iter(writes.filter(|it| accesses.contains(&it.access)));
        for read in entries.iter().filter(|entry| entry.op == op) {
            let records = match read.result() {
                Some(OpResult::Records(records)) => records,
                Some(_) => {
                    problems.push(("a guarded file has a torn record".to_owned(), read));
                    continue;
                }
                None => continue,
            };
            let positions: Positions = records.iter().copied().zip(0..).collect();
            let (present, absent): (Vec<&Write>, Vec<&Write>) = writes
                .iter()
                .partition(|it| positions.contains_key(&it.record));
            if present.len() != records.len() {
                problems.push((
                    "a guarded file has a repeated or unknown record".to_owned(),
                    read,
                ));
            }
            if let Some(lost) = absent.iter().find(|it| it.entry.result().is_some()) {
                problems.push((
                    "a write under a lock was acknowledged and is lost".to_owned(),
                    lost.entry,
                ));
            }
            all.extend(positions);
        }
    }
    all
}

impl<'a> Turn<'a> {
    fn locked_writes(&self) -> impl Iterator<Item = &Write<'a>> {
        self.writes.iter().filter(|it| it.access == Access::Locked)
    }

    /// Finds a record in the locked file that does not follow what its holder last saw there.
    fn interleaved_write(&self, positions: &Positions) -> Option<(String, &'a Entry)> {
        let Some(&OpResult::Number(read)) = self.acquire.result() else {
            return None;
        };
        let stored = self
            .locked_writes()
            .filter_map(|it| Some((it, *positions.get(&it.record)?)));
        let ((write, position), expected) = stored.zip(read..).find(|((_, at), due)| at != due)?;
        let what = format!(
            "a record is at {position} in the locked file, not at {expected}: two holders wrote at once, or \
             the read under the lock was stale"
        );
        Some((what, write.entry))
    }

    /// Returns the writes that began after another of `turns` had certainly taken the lock.
    ///
    /// A grant may reach its process after it was revoked, so only an acknowledged write to the locked
    /// file proves that a process held the lock.
    fn late_writes(&self, turns: &[Turn<'_>]) -> impl Iterator<Item = Write<'a>> {
        let granted = self.acquire.effect_until();
        let others = turns.iter().filter(|it| it.acquire.op != self.acquire.op);
        let proofs = others
            .flat_map(Turn::locked_writes)
            .filter(|it| it.entry.start > granted);
        let lost_by = proofs
            .map(|it| it.entry.effect_until())
            .min()
            .unwrap_or(Time::NEVER);
        self.writes
            .iter()
            .copied()
            .filter(move |it| it.entry.start > lost_by)
    }

    /// Finds a late write that took effect although the mount must have known that the lock was lost.
    fn unfenced_write(
        &self,
        turns: &[Turn<'_>],
        positions: &Positions,
        rules: &Rules,
    ) -> Option<(String, &'a Entry)> {
        let refused = self.locked_writes().find(|it| it.entry.result().is_none());
        let known_at = refused.and_then(|it| it.entry.end).unwrap_or(Time::NEVER);
        let is_excused = |write: &Write<'_>| {
            let Entry {
                client, start, end, ..
            } = *write.entry;
            write.access != Access::Locked
                && start < known_at
                && rules
                    .unaware
                    .iter()
                    .any(|it| it.overlaps(client, start, end.unwrap_or(Time::NEVER)))
        };
        let took_effect =
            |it: &Write<'_>| it.entry.result().is_some() || positions.contains_key(&it.record);
        let write = self
            .late_writes(turns)
            .find(|it| took_effect(it) && !is_excused(it))?;
        Some((
            "a former holder wrote after another had taken the lock".to_owned(),
            write.entry,
        ))
    }
}
