//! Checks that applications see errors only where the design allows them.

use std::time::Duration;

use super::{Rules, Violation};
use crate::faults::history::{Entry, Op, Outcome};

const AROUND: Duration = Duration::from_millis(500);
/// The messages by which `SQLite` reports EIO. If opening a file for writing fails, it retries
/// read-only, and the resulting message hides the original EIO.
const OF_SQLITE: [&str; 4] = [
    "disk I/O error",
    "os error 5)",
    "unable to open database file",
    "attempt to write a readonly database",
];

pub(super) fn judge(entries: &[Entry], rules: &Rules) -> Vec<Violation> {
    let mut found = Vec::new();
    for entry in entries {
        let what = match &entry.outcome {
            Outcome::Answered(_) => continue,
            Outcome::Pending => "an operation was never answered".to_owned(),
            Outcome::Failed(_) if rules.excused(entry) => continue,
            Outcome::Failed(error) => {
                format!("an application saw an error without reason: {error}")
            }
        };
        let near = (entry.start.before(AROUND), entry.start.after(AROUND));
        let of_it = |other: &Entry| other.client == entry.client;
        found.push(Violation::new(
            format!("{what}\n    {entry}"),
            entries,
            near,
            of_it,
        ));
    }
    found
}

/// Returns whether `entry` failed with an error that a lost session explains: EIO, or one of
/// `SQLite`'s messages for it ([`OF_SQLITE`]).
///
/// `SQLite` also reports a read that fails with EIO as a malformed database. In that case, and only
/// then, its database descriptor returns EIO afterwards, which [`crate::sqlite`] appends to the
/// message. The database itself gets an integrity check at the end of each round.
pub(super) fn is_of_a_lost_session(entry: &Entry) -> bool {
    match &entry.outcome {
        Outcome::Failed(error) if matches!(entry.op, Op::Insert(_)) => {
            OF_SQLITE.iter().any(|word| error.contains(word))
        }
        Outcome::Failed(error) => error.contains("os error 5)"),
        Outcome::Pending | Outcome::Answered(_) => false,
    }
}
