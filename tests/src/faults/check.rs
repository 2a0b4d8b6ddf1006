//! The history checker. It is pure, so it can be tested with invalid histories.
//!
//! Operations must be linearizable: each takes effect at one point between its call and its return,
//! in one order for all clients. [`Rules`] holds the documented exceptions: a mount may cache a
//! dentry for a while, and errors are allowed where the design permits them. A failed operation may
//! have taken effect at most once, at any time after its call.

mod cells;
mod errors;
mod journal;
mod names;
mod rows;
mod sections;

use std::fmt;
use std::time::Duration;

use super::history::{ClientId, Entry, Held, Time};

/// Maximum number of operations shown as context for a violation.
const SHOWN_MAX: usize = 40;

/// The ways in which a client may deviate from a local file system.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// Dentry cache TTL of each client, indexed by client number.
    pub believes_names: Vec<Duration>,
    /// Intervals in which a client was paused, so that its cache went stale.
    pub still: Vec<Span>,
    /// Intervals in which a client may see errors.
    pub excuses: Vec<Excuse>,
}

/// A time interval that applies to one client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// The client that the interval applies to.
    pub client: ClientId,
    /// Start of the interval.
    pub from: Time,
    /// End of the interval.
    pub to: Time,
}

/// The reason why an error is not a violation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Why {
    /// The client was killed, so its operations may fail with any error from the kernel.
    ClientKilled,
    /// The client may have been evicted after a timeout, or all replicas restarted. An in-flight
    /// change then returns EIO, and so does a file whose lock was lost.
    SessionLost,
}

/// A time window in which a client may see errors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Excuse {
    /// The client and the interval.
    pub span: Span,
    /// The cause, which determines the errors that are allowed.
    pub why: Why,
}

/// A broken consistency guarantee.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// One-sentence description of the violation.
    pub what: String,
    /// The related operations around the time of the violation.
    pub around: Vec<String>,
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
        Violation { what, around }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.what)?;
        self.around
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
pub fn judge(entries: &[Entry], rules: &Rules) -> Verdict {
    let mut verdict = names::judge(entries, rules);
    for found in [
        errors::judge(entries, rules),
        cells::judge(entries),
        journal::judge(entries),
        sections::judge(entries, rules),
        rows::judge(entries),
    ] {
        verdict.violations.extend(found);
    }
    verdict
}

impl Rules {
    fn believes(&self, client: ClientId) -> Duration {
        let believes = self.believes_names.get(usize::from(client.0));
        believes.copied().unwrap_or_default()
    }

    /// Returns how stale the dentry cache of `client` may be at time `at`, including its pauses.
    fn staleness(&self, client: ClientId, at: Time) -> Duration {
        let believes = self.believes(client);
        if believes.is_zero() {
            return believes;
        }
        // A dentry cached before a pause may be used for another full TTL after the pause.
        let mut reach = at.before(believes);
        for _ in 0..self.still.len() {
            let earlier = self.still.iter();
            let earlier = earlier.filter(|span| {
                span.client == client && span.from < reach && span.to.after(believes) >= reach
            });
            match earlier.map(|span| span.from.before(believes)).min() {
                Some(further) if further < reach => reach = further,
                _ => break,
            }
        }
        at.since(reach)
    }

    /// Returns the last time at which `client` certainly held the lock. That is when its write was
    /// acknowledged, unless the client was paused before then: the acknowledgement may have been
    /// delivered late, after the lock was lost.
    fn held_until(&self, client: ClientId, held: Held) -> Time {
        let meanwhile =
            |span: &&Span| span.client == client && held.since < span.to && span.from < held.until;
        let stood_still = self.still.iter().filter(meanwhile);
        let from = stood_still.map(|span| span.from.max(held.since)).min();
        from.unwrap_or(held.until)
    }

    fn excused(&self, entry: &Entry) -> bool {
        let end = entry.end.unwrap_or(Time::NEVER);
        self.excuses.iter().any(|Excuse { span, why }| {
            let within = span.client == entry.client && span.from <= end && entry.start <= span.to;
            within && (*why == Why::ClientKilled || errors::is_of_a_lost_session(entry))
        })
    }
}

#[cfg(test)]
mod tests;
