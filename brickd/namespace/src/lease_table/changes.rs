//! The running and recent changes of each key, which decide whether it may be granted.

use mortar_common::SessionId;
use mortar_proto::lease::LeaseKey;
use mortar_sys::HashMap;

/// A recalled key is not granted until it has been unchanged for this long. Otherwise each append
/// under `tail -f` would cost a recall. Older changes are forgotten, which bounds the table.
const COOLDOWN_MS: u64 = 1_000;

/// A logical time, which advances when a change ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Stamp(u64);

/// Who makes a change or a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Author {
    /// This or another replica set, possibly for a client that is unknown here.
    #[default]
    Server,
    /// A client, which does not learn of the change from a reply.
    Session(SessionId),
    /// A client's request, with its slot and sequence number. The reply describes the change.
    Request(SessionId, u32, u64),
}

impl Author {
    /// Returns the client's session.
    pub fn session(self) -> Option<SessionId> {
        match self {
            Author::Server => None,
            Author::Session(session) | Author::Request(session, ..) => Some(session),
        }
    }
}

#[derive(Debug, Default)]
struct RecentChanges {
    running: u32,
    author: Author,
    ended: Stamp,
    /// The end of the last change by anyone but `author`.
    other_ended: Stamp,
    ended_ms: u64,
    is_contended: bool,
}

impl RecentChanges {
    fn is_recent(&self, now_ms: u64) -> bool {
        self.running > 0 || now_ms < self.ended_ms + COOLDOWN_MS
    }

    fn is_last_by(&self, author: Author) -> bool {
        self.author == author && matches!(author, Author::Request(..))
    }
}

#[derive(Debug, Default)]
pub(super) struct Changes {
    keys: HashMap<LeaseKey, RecentChanges>,
    now: Stamp,
    /// The latest forgotten change.
    horizon: Stamp,
    swept_ms: u64,
}

impl Changes {
    pub fn now(&self) -> Stamp {
        self.now
    }

    pub fn begin(&mut self, key: LeaseKey, now_ms: u64) {
        let recent = self.keys.entry(key).or_default();
        recent.is_contended &= recent.is_recent(now_ms);
        recent.running += 1;
    }

    /// Records an instantaneous change to the state that the lease key `key` covers, by the server,
    /// so that no read that began earlier is granted a lease on it.
    pub fn touch(&mut self, key: LeaseKey) {
        self.begin(key, self.swept_ms);
        self.end(key, Author::Server, self.swept_ms);
    }

    /// Returns when the last change of the lease key `key` ended: `now_ms` if one is still running,
    /// and 0 if none is recorded.
    pub fn last_change_ms(&self, key: LeaseKey, now_ms: u64) -> u64 {
        self.keys
            .get(&key)
            .map_or(0, |it| if it.running > 0 { now_ms } else { it.ended_ms })
    }

    pub fn mark_contended(&mut self, key: LeaseKey) {
        self.keys.entry(key).or_default().is_contended = true;
    }

    pub fn end(&mut self, key: LeaseKey, author: Author, now_ms: u64) {
        let Some(recent) = self.keys.get_mut(&key) else {
            return;
        };
        self.now.0 += 1;
        recent.running -= 1;
        if std::mem::replace(&mut recent.author, author) != author {
            recent.other_ended = recent.ended;
        }
        (recent.ended, recent.ended_ms) = (self.now, now_ms);
    }

    /// Returns whether no change of the lease key `key` is running, and nobody but `reader` has
    /// changed it since the logical time `began`. Returns `false` if the records do not reach back
    /// to `began`.
    pub fn is_stable(&self, key: LeaseKey, reader: Author, began: Stamp) -> bool {
        self.horizon <= began
            && self.keys.get(&key).is_none_or(|it| {
                let ended = if it.is_last_by(reader) {
                    it.other_ended
                } else {
                    it.ended
                };
                it.running == 0 && ended <= began
            })
    }

    pub fn is_changed_by(&self, key: LeaseKey, author: Author, began: Stamp) -> bool {
        self.keys
            .get(&key)
            .is_some_and(|it| it.is_last_by(author) && it.ended > began)
    }

    pub fn is_contended(&self, key: LeaseKey, now_ms: u64) -> bool {
        self.keys
            .get(&key)
            .is_some_and(|it| it.is_contended && it.is_recent(now_ms))
    }

    pub fn forget_old(&mut self, now_ms: u64) {
        self.swept_ms = now_ms;
        let old = self.keys.extract_if(|_, it| !it.is_recent(now_ms));
        self.horizon = old.fold(self.horizon, |latest, (_, it)| latest.max(it.ended));
    }
}
