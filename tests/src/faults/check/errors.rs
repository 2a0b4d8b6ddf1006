//! Checks that applications see errors only where the design allows them.

use std::collections::HashMap;
use std::time::Duration;

use super::{ErrorCause, Rules, Violation};
use crate::faults::history::{Batch, Entry, Hold, Op, Outcome, Time, Token};

const CONTEXT_WINDOW: Duration = Duration::from_millis(500);
/// The messages by which `SQLite` reports EIO. If opening a file for writing fails, it retries
/// read-only, and the resulting message hides the original EIO.
const SQLITE_EIO_MESSAGES: [&str; 4] = [
    "disk I/O error",
    "os error 5)",
    "unable to open database file",
    "attempt to write a readonly database",
];

pub(super) fn check_errors(entries: &[Entry], rules: &Rules) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut first_use: HashMap<Token, Time> = HashMap::new();
    for entry in entries {
        // A lost lock or write is reported by any later use of the descriptor.
        let since = descriptor_of(&entry.op).map_or(entry.start, |descriptor| {
            *first_use.entry(descriptor).or_insert(entry.start)
        });
        let what = match &entry.outcome {
            Outcome::Completed(_) => continue,
            Outcome::Pending => "an operation was never answered".to_owned(),
            Outcome::Failed(_) if is_allowed(entry, since, rules) => continue,
            Outcome::Failed(error) => {
                format!("an application saw an error without reason: {error}")
            }
        };
        let near = (
            entry.start.before(CONTEXT_WINDOW),
            entry.start.after(CONTEXT_WINDOW),
        );
        let same_client = |other: &Entry| other.client == entry.client;
        found.push(Violation::new(
            format!("{what}\n    {entry}"),
            entries,
            near,
            same_client,
        ));
    }
    found
}

/// Identifies the hold or batch that `op` belongs to.
fn descriptor_of(op: &Op) -> Option<Token> {
    match op {
        Op::Acquire(Hold(_, id)) | Op::Guarded(Hold(_, id), ..) => Some(*id),
        Op::BufferedWrite(Batch(id), ..) | Op::Flush(Batch(id)) => Some(*id),
        _ => None,
    }
}

/// Returns whether a fault between `since` and the end of `entry` explains its error.
fn is_allowed(entry: &Entry, since: Time, rules: &Rules) -> bool {
    let may_buffer = matches!(
        entry.op,
        Op::Write(..) | Op::Fill(_) | Op::BufferedWrite(..) | Op::Flush(_) | Op::Other(_)
    );
    let mut causes = rules.causes(entry.client, since, entry.end.unwrap_or(Time::NEVER));
    causes.any(|cause| match cause {
        ErrorCause::ClientKilled => true,
        ErrorCause::SessionLost => is_lost_session_error(entry),
        ErrorCause::Stalled => may_buffer && is_lost_session_error(entry),
    })
}

/// Returns whether `entry` failed with an error that a lost session explains: EIO, or one of
/// `SQLite`'s messages for it ([`SQLITE_EIO_MESSAGES`]).
///
/// `SQLite` also reports a read that fails with EIO as a malformed database. In that case, and only
/// then, its database descriptor returns EIO afterwards, which [`crate::sqlite`] appends to the
/// message. The database itself gets an integrity check at the end of each round.
fn is_lost_session_error(entry: &Entry) -> bool {
    match &entry.outcome {
        Outcome::Failed(error) if matches!(entry.op, Op::Insert(_)) => {
            SQLITE_EIO_MESSAGES.iter().any(|word| error.contains(word))
        }
        Outcome::Failed(error) => error.contains("os error 5)"),
        Outcome::Pending | Outcome::Completed(_) => false,
    }
}
