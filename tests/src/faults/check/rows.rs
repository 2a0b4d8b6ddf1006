//! Checks the database: each acknowledged transaction is present exactly once, and transaction
//! numbers follow real-time order.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use super::Violation;
use crate::faults::history::{Entry, Op, OpResult, Time, Token};

const CONTEXT_WINDOW: Duration = Duration::from_secs(1);

pub(super) fn check_rows(entries: &[Entry]) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut report = |what: String, at: &Entry| {
        let near = (
            at.start.before(CONTEXT_WINDOW),
            at.end.unwrap_or(at.start).after(CONTEXT_WINDOW),
        );
        let related = |entry: &Entry| matches!(entry.op, Op::Insert(_));
        found.push(Violation::new(what, entries, near, related));
    };
    let mut numbered: Vec<(u64, &Entry)> = Vec::new();
    let mut tried: HashMap<Token, &Entry> = HashMap::new();
    for entry in entries {
        if let Op::Insert(row) = entry.op {
            tried.insert(row, entry);
            if let Some(OpResult::Number(number)) = entry.result() {
                numbered.push((*number, entry));
            }
        }
    }
    numbered.sort_by_key(|(number, _)| *number);
    let mut begun = Time(0);
    for pair in numbered.windows(2) {
        let [(first, one), (second, other)] = pair else {
            continue;
        };
        begun = begun.max(one.start);
        if first == second {
            report(format!("two transactions were number {first}"), other);
        } else if other.end.unwrap_or(Time::NEVER) < begun {
            report(
                format!("transaction {second} ended before one of a lower number began"),
                other,
            );
        }
    }
    for entry in entries {
        let (rows, count) = match entry.result() {
            Some(OpResult::Rows(rows, count)) => (rows, count),
            Some(OpResult::Torn(what)) if entry.op == Op::ReadRows => {
                report(format!("the database is damaged: {what}"), entry);
                continue;
            }
            _ => continue,
        };
        let present: BTreeSet<Token> = rows.iter().copied().collect();
        let lost = tried
            .iter()
            .find(|(row, of)| of.result().is_some() && !present.contains(row));
        if let Some((row, of)) = lost {
            report(format!("{row:?} was committed and is lost"), of);
        }
        if present.len() != rows.len() || rows.len() as u64 != *count {
            let what = format!(
                "{} rows, {} distinct, but {count} were counted",
                rows.len(),
                present.len()
            );
            report(what, entry);
        }
        if let Some(row) = present.iter().find(|row| !tried.contains_key(row)) {
            report(format!("{row:?} was never inserted"), entry);
        }
    }
    found
}
