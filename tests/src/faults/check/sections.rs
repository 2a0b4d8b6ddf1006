//! Checks locks: critical sections do not overlap, and each holder reads the previous holder's
//! write.

use std::collections::HashMap;
use std::time::Duration;

use super::{Rules, Violation};
use crate::faults::history::{Entry, Lock, LockHold, Op, OpResult, Time, Token};

const CONTEXT_WINDOW: Duration = Duration::from_secs(1);

struct Section<'a> {
    held: LockHold,
    wrote: Token,
    entry: &'a Entry,
}

pub(super) fn check_locks(entries: &[Entry], rules: &Rules) -> Vec<Violation> {
    let locks = [Lock::Flock, Lock::Fcntl];
    locks
        .iter()
        .flat_map(|lock| check_lock(entries, rules, *lock))
        .collect()
}

fn check_lock(entries: &[Entry], rules: &Rules, lock: Lock) -> Vec<Violation> {
    let mut sections: Vec<Section> = Vec::new();
    let mut unknown: HashMap<Token, &Entry> = HashMap::new();
    for entry in entries {
        match (&entry.op, entry.result()) {
            (Op::CriticalSection(of, wrote), Some(OpResult::Section(held))) if *of == lock => {
                let until = rules.held_until(entry.client, *held);
                sections.push(Section {
                    held: LockHold { until, ..*held },
                    wrote: *wrote,
                    entry,
                });
            }
            (Op::CriticalSection(of, wrote), None) if *of == lock => {
                unknown.insert(*wrote, entry);
            }
            _ => {}
        }
    }
    sections.sort_by_key(|section| section.held.since);
    let related = |entry: &Entry| matches!(entry.op, Op::CriticalSection(of, _) if of == lock);
    let mut found = Vec::new();
    for entry in entries.iter().filter(|entry| related(entry)) {
        if let Some(OpResult::Torn(what)) = entry.result() {
            let near = (
                entry.start.before(CONTEXT_WINDOW),
                entry.start.after(CONTEXT_WINDOW),
            );
            let what = format!("{lock:?}: a torn number was read under the lock ({what})");
            found.push(Violation::new(what, entries, near, related));
        }
    }
    for pair in sections.windows(2) {
        let [first, second] = pair else { continue };
        if let Some(what) = find_violation(lock, first, second, &unknown) {
            let from = first.entry.start.before(CONTEXT_WINDOW);
            let to = second.held.until.after(CONTEXT_WINDOW);
            found.push(Violation::new(what, entries, (from, to), related));
        }
    }
    found
}

/// Describes the violation between two consecutive critical sections: an overlap or a lost write.
/// Returns `None` if there is none. `unknown` holds the sections whose outcome is unknown.
fn find_violation(
    lock: Lock,
    first: &Section<'_>,
    second: &Section<'_>,
    unknown: &HashMap<Token, &Entry>,
) -> Option<String> {
    if second.held.since < first.held.until {
        return Some(format!(
            "{lock:?}: client {} held the lock from {} until {}, and client {} from {} on",
            first.entry.client.0,
            first.held.since,
            first.held.until,
            second.entry.client.0,
            second.held.since
        ));
    }
    let read = second.held.read;
    // A failed section may have written at any time after its call.
    let may_be = |entry: &&Entry| entry.start < second.held.until;
    if read == first.wrote || unknown.get(&read).is_some_and(may_be) {
        return None;
    }
    let (wrote, at): (Token, Time) = (first.wrote, first.held.until);
    Some(format!(
        "{lock:?}: {wrote:?} was written at {at} under the lock, the next holder read {read:?}"
    ))
}
