//! Checks the append-only journal. Each acknowledged record appears exactly once, in real-time
//! order, and each read returns a prefix with all the records acknowledged before it.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::{Rules, Violation};
use crate::faults::history::{Entry, Op, OpResult, Time, Token, extend_checksum};

const CONTEXT_WINDOW: Duration = Duration::from_millis(500);

pub(super) fn check_journal(entries: &[Entry], rules: &Rules) -> Vec<Violation> {
    let final_reads = entries.iter().filter_map(|entry| match entry.result() {
        Some(OpResult::Records(records)) if entry.op == Op::ReadJournal => Some(records),
        _ => None,
    });
    let final_reads: Vec<&Vec<Token>> = final_reads.collect();
    let appends: HashMap<Token, &Entry> = entries
        .iter()
        .filter_map(|entry| match entry.op {
            Op::Append(record) => Some((record, entry)),
            _ => None,
        })
        .collect();
    let mut found = Vec::new();
    let Some(journal) = final_reads.first() else {
        let torn = |entry: &&Entry| {
            entry.op == Op::ReadJournal && matches!(entry.result(), Some(OpResult::Torn(_)))
        };
        found.extend(entries.iter().find(torn).map(|entry| Violation {
            message: format!("a torn record in the journal\n    {entry}"),
            context: Vec::new(),
        }));
        return found;
    };
    let mut report = |what: String, from: Time, to: Time| {
        let related = |entry: &Entry| {
            matches!(
                entry.op,
                Op::Append(_) | Op::ReadJournal | Op::FollowJournal
            )
        };
        let near = (from.before(CONTEXT_WINDOW), to.after(CONTEXT_WINDOW));
        found.push(Violation::new(what, entries, near, related));
    };
    if final_reads.iter().any(|other| other != journal) {
        report(
            "two readers of the finished journal differ".to_owned(),
            Time::NEVER,
            Time::NEVER,
        );
    }
    let mut positions: BTreeMap<Token, usize> = BTreeMap::new();
    for (position, record) in journal.iter().enumerate() {
        match (appends.get(record), positions.insert(*record, position)) {
            (None, _) => {
                report(
                    format!("record {position} {record:?} was never appended"),
                    Time(0),
                    Time(0),
                );
            }
            (Some(entry), Some(first)) => {
                let what = format!("{record:?} is in the journal twice, at {first} and {position}");
                report(what, entry.start, entry.end.unwrap_or(entry.start));
            }
            (Some(_), None) => {}
        }
    }
    for (record, entry) in &appends {
        if entry.result().is_some() && !positions.contains_key(record) {
            report(
                format!("{record:?} was acknowledged and is lost"),
                entry.start,
                entry.effect_until(),
            );
        }
    }
    if let Some((what, at)) = out_of_order(journal, &appends) {
        report(what, at, at);
    }
    for (what, entry) in invalid_reads(entries, rules, journal, &positions) {
        report(what, entry.start, entry.end.unwrap_or(entry.start));
    }
    found
}

/// Finds a record that follows another in the journal although it was acknowledged before the
/// other's append began. Returns a description and the time, or `None` if the order is valid.
fn out_of_order(journal: &[Token], appends: &HashMap<Token, &Entry>) -> Option<(String, Time)> {
    let mut latest: Option<&Entry> = None;
    for record in journal {
        let entry = appends.get(record)?;
        if let Some(before) = latest.filter(|before| entry.effect_until() < before.start) {
            let what = format!(
                "{record:?} was acknowledged at {} and lies behind {:?}, begun at {}",
                entry.effect_until(),
                before.op,
                before.start
            );
            return Some((what, entry.start));
        }
        if latest.is_none_or(|latest| entry.start > latest.start) {
            latest = Some(entry);
        }
    }
    None
}

fn invalid_reads<'a>(
    entries: &'a [Entry],
    rules: &Rules,
    journal: &[Token],
    positions: &BTreeMap<Token, usize>,
) -> Vec<(String, &'a Entry)> {
    let mut sums = vec![0];
    for record in journal {
        sums.push(extend_checksum(sums[sums.len() - 1], *record));
    }
    // The minimum journal length implied by each acknowledgement, in time order.
    let mut acknowledged: Vec<(Time, usize)> = Vec::new();
    for entry in entries {
        if let (Op::Append(record), Some(_)) = (&entry.op, entry.result())
            && let Some(position) = positions.get(record)
        {
            acknowledged.push((entry.effect_until(), position + 1));
        }
    }
    acknowledged.sort();
    let mut most = 0;
    for (_, records) in &mut acknowledged {
        most = most.max(*records);
        *records = most;
    }
    let mut found = Vec::new();
    for entry in entries {
        match entry.result() {
            Some(OpResult::Prefix { records, sum }) => {
                // Only an open refreshes the size that a pause has made stale.
                let since = match entry.op {
                    Op::FollowJournal => entry
                        .start
                        .before(rules.staleness(entry.client, entry.start)),
                    _ => entry.start,
                };
                let known = acknowledged.partition_point(|(at, _)| *at < since);
                let least = known.checked_sub(1).map_or(0, |at| acknowledged[at].1);
                if sums.get(*records) != Some(sum) {
                    found.push((
                        format!("{records} records were read that are not its beginning"),
                        entry,
                    ));
                } else if *records < least {
                    let what =
                        format!("{records} records were read when {least} were acknowledged");
                    found.push((what, entry));
                }
            }
            Some(OpResult::Torn(what))
                if matches!(entry.op, Op::ReadJournal | Op::FollowJournal) =>
            {
                found.push((format!("a torn record in the journal: {what}"), entry));
            }
            _ => {}
        }
    }
    found
}
