//! The recent events of this process that the status page lists. They are kept only in memory.

use std::collections::VecDeque;
use std::time::Instant;

use mortar_sys::{Mutex, ProcessLocal};

/// Maximum number of events that are kept.
pub const EVENTS_MAX: usize = 200;
const TEXT_CHARS_MAX: usize = 300;

static EVENTS: ProcessLocal<Mutex<VecDeque<Event>>> = ProcessLocal::new(Mutex::default);

/// What has happened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Another replica has become primary.
    Failover,
    /// A replica is in sync again.
    Heal,
    /// A replica has left its set, or a session was ended for its client.
    Eviction,
    /// An administrator has changed something.
    Command,
    /// The disk planner has taken a step.
    Planner,
}

impl Kind {
    /// Returns the name under which the status page shows this kind of event.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Failover => "failover",
            Kind::Heal => "heal",
            Kind::Planner => "planner",
            Kind::Eviction => "eviction",
            Kind::Command => "command",
        }
    }
}

/// One event.
#[derive(Clone, Debug)]
pub struct Event {
    /// When it happened.
    pub at: Instant,
    /// Its kind.
    pub kind: Kind,
    /// Its description, which holds no secret.
    pub text: String,
}

/// Adds an event of `kind` with the description `text` to the recent events on the status page.
pub fn record(kind: Kind, text: &str) {
    let (at, text) = (
        mortar_sys::now(),
        text.chars().take(TEXT_CHARS_MAX).collect(),
    );
    let mut events = EVENTS.lock();
    events.push_front(Event { at, kind, text });
    events.truncate(EVENTS_MAX);
}

/// Returns the events, the latest first.
pub fn recent() -> Vec<Event> {
    EVENTS.lock().iter().cloned().collect()
}
