//! The history checker. It is pure, so it can be tested with invalid histories.
//!
//! Operations must be linearizable: each takes effect at one point between its call and its return,
//! in one order for all clients. [`Rules`] holds the documented exceptions: a dentry may be stale
//! just after a pause, and errors are allowed where the design permits them. A failed operation may
//! have taken effect at most once, at any time after its call.

mod buffered;
mod cells;
mod errors;
mod holders;
mod journal;
mod names;
mod rows;
mod sections;

use std::fmt;
use std::time::Duration;

use super::history::{ClientId, Entry, LockHold, Time};

pub(super) use holders::count_late_writes;

/// Maximum number of operations shown as context for a violation.
const SHOWN_MAX: usize = 40;
/// The longest timeout of the kernel's cache, as the primary counts it.
const LEASE_TERM: Duration = Duration::from_millis(550);

/// The ways in which a client may deviate from a local file system.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// Intervals in which a client was paused, so that its cache went stale.
    pub pauses: Vec<ClientInterval>,
    /// Intervals in which a client may see errors.
    pub error_windows: Vec<ErrorWindow>,
    /// Intervals in which a client may have lost a lock without knowing it. Its processes can then
    /// still change files in other replica sets.
    pub unaware: Vec<ClientInterval>,
}

/// A time interval that applies to one client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientInterval {
    /// The client that the interval applies to.
    pub client: ClientId,
    /// Start of the interval.
    pub from: Time,
    /// End of the interval.
    pub to: Time,
}

/// The reason why an error is not a violation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorCause {
    /// The client was killed, so its operations may fail with any error from the kernel.
    ClientKilled,
    /// The client may have been evicted after a timeout, or all replicas restarted. An in-flight
    /// change then returns EIO, and so does a file whose lock was lost.
    SessionLost,
    /// The client may have been silent for a lease term, on a volume with write-behind. Other mounts
    /// may miss its buffered writes, and those writes may be refused with EIO.
    Stalled,
}

/// A time window in which a client may see errors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ErrorWindow {
    /// The client and the interval.
    pub span: ClientInterval,
    /// The cause, which determines the errors that are allowed.
    pub cause: ErrorCause,
}

/// A broken consistency guarantee.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// One-sentence description of the violation.
    pub message: String,
    /// The related operations around the time of the violation.
    pub context: Vec<String>,
}

impl Violation {
    /// Creates a violation whose context is the `related` operations of `entries` that overlap the
    /// interval `from` to `to`.
    fn new(
        what: String,
        entries: &[Entry],
        (from, to): (Time, Time),
        related: impl Fn(&Entry) -> bool,
    ) -> Self {
        let near = |entry: &&Entry| {
            entry.start <= to && entry.end.unwrap_or(Time::NEVER) >= from && related(entry)
        };
        let mut around: Vec<String> = entries.iter().filter(near).map(Entry::to_string).collect();
        let skipped = around.len().saturating_sub(SHOWN_MAX);
        if skipped > 0 {
            around.drain(..skipped);
            around.insert(0, format!("({skipped} earlier operations omitted)"));
        }
        Violation {
            message: what,
            context: around,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.message)?;
        self.context
            .iter()
            .try_for_each(|line| write!(f, "\n    {line}"))
    }
}

/// The result of checking a history.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Verdict {
    /// The broken guarantees.
    pub violations: Vec<Violation>,
    /// Number of namespaces left unchecked because they have too many possible orders.
    pub undecided: usize,
}

/// Runs all checks on a history. The history must end by reading everything after the last change
/// has finished.
pub fn check_history(entries: &[Entry], rules: &Rules) -> Verdict {
    let mut verdict = names::check_names(entries, rules);
    for found in [
        errors::check_errors(entries, rules),
        cells::check_cells(&buffered::as_plain_writes(entries, rules)),
        holders::check_holders(entries, rules),
        journal::check_journal(entries, rules),
        sections::check_locks(entries, rules),
        rows::check_rows(entries),
    ] {
        verdict.violations.extend(found);
    }
    verdict
}

impl Rules {
    /// Returns how stale the dentries of `client` may be at time `at`. A reply that a pause has delayed
    /// reaches the kernel with a timeout of up to one term.
    fn staleness(&self, client: ClientId, at: Time) -> Duration {
        let has_resumed = |span: &&ClientInterval| {
            span.client == client && span.to <= at && at <= span.to.after(LEASE_TERM)
        };
        self.pauses
            .iter()
            .filter(has_resumed)
            .map(|span| at.since(span.from))
            .max()
            .unwrap_or_default()
    }

    /// Returns the last time at which `client` certainly held the lock. That is when its write was
    /// acknowledged, unless the client was paused before then: the acknowledgement may have been
    /// delivered late, after the lock was lost.
    fn held_until(&self, client: ClientId, held: LockHold) -> Time {
        let overlaps = |span: &&ClientInterval| {
            span.client == client && held.since < span.to && span.from < held.until
        };
        let pauses = self.pauses.iter().filter(overlaps);
        let from = pauses.map(|span| span.from.max(held.since)).min();
        from.unwrap_or(held.until)
    }

    /// Returns the causes of the error windows that `client` had between `from` and `to`.
    fn causes(&self, client: ClientId, from: Time, to: Time) -> impl Iterator<Item = ErrorCause> {
        let windows = self.error_windows.iter();
        windows
            .filter(move |it| it.span.overlaps(client, from, to))
            .map(|it| it.cause)
    }
}

impl ClientInterval {
    fn overlaps(&self, client: ClientId, from: Time, to: Time) -> bool {
        self.client == client && self.from <= to && from <= self.to
    }
}

#[cfg(test)]
mod tests;
