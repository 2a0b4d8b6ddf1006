//! Builds the lease part of a reply: the outstanding recalls, the renewal and the grants.

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::{LeaseReply, LeaseStatus};
use mortar_proto::lease::LeaseKey;
use mortar_proto::lease::facts::{Binding, Fact};

use super::{Author, KEYS_MAX, KEYS_PER_SESSION_MAX, LEASE_WAIT_MS, LeaseTable, Stamp};

/// A request that has been executed, and whose reply states `facts`.
pub struct Served<'a> {
    /// The session that has sent the request.
    pub session: SessionId,
    /// The request.
    pub author: Author,
    /// The table's time before the request read anything.
    pub began: Stamp,
    /// Only facts about objects that this replica set owns.
    pub facts: &'a [Fact<'a>],
    /// The file for which the session may get the `Write` key, if nobody else caches it.
    pub writable: Option<Gfid>,
    /// Whether the lease is renewed. Only then are keys granted.
    pub status: LeaseStatus,
}

struct Granting<'a> {
    table: &'a mut LeaseTable,
    served: &'a Served<'a>,
    index: usize,
    now_ms: u64,
    granted: Vec<u64>,
}

impl LeaseTable {
    /// Builds the lease part of the reply to the request `served`: the recalls that its session has
    /// not seen and, if the session's lease was renewed, the new grants.
    pub fn reply(&mut self, served: &Served<'_>, now_ms: u64) -> LeaseReply {
        let index = self.index_of(served.session);
        let mut grants = Vec::new();
        if served.status == LeaseStatus::LeaseRenewed {
            self.make_room(index);
            self.holders[index].lease_ms = now_ms + LEASE_WAIT_MS;
            grants = Granting {
                table: self,
                served,
                index,
                now_ms,
                granted: grants,
            }
            .run();
        }
        let holder = &self.holders[index];
        let unseen = holder
            .recalls
            .iter()
            .map(|it| it.recall)
            .filter(|it| it.number > holder.acked.seen);
        LeaseReply {
            id: holder.acked.id,
            time: None,
            status: served.status.into(),
            last_recall: holder.last_recall,
            recalls: unseen.collect(),
            grants,
        }
    }

    /// Frees space in the lease table before a grant to the session with the number `index`.
    /// Recalls all leases of that session if it is at its limit. If the table is full, recalls
    /// those of the session with the most leases, so that one scan does not evict everybody.
    fn make_room(&mut self, index: usize) {
        if self.holders[index].keys >= KEYS_PER_SESSION_MAX {
            self.recall_all(index);
        }
        if self.keys.len() >= KEYS_MAX
            && let Some(largest) = (0..self.holders.len()).max_by_key(|it| self.holders[*it].keys)
        {
            self.recall_all(largest);
        }
    }
}

impl Granting<'_> {
    fn run(mut self) -> Vec<u64> {
        let Served {
            session,
            author,
            began,
            facts,
            ..
        } = *self.served;
        if !self.is_stable(LeaseKey::ALL)
            || self.table.changes.is_contended(LeaseKey::ALL, self.now_ms)
        {
            return Vec::new();
        }
        let key_of = |it: &Binding<'_>| LeaseKey::name(it.parent, it.name);
        let has_changed_names = facts.iter().all(|fact| match fact {
            Fact::Changed(it) | Fact::NewDirectory(it) => {
                self.table.changes.is_changed_by(key_of(it), author, began)
            }
            Fact::Attributes(..) | Fact::Found(_) | Fact::Page(..) => true,
        });
        for fact in facts {
            match fact {
                Fact::Attributes(gfid, object) => {
                    if self.table.has_other_writer(*gfid, Some(session))
                        || !self.grant_uncontended(LeaseKey::object(*gfid))
                    {
                        continue;
                    }
                    if object.is_dir() {
                        self.grant_uncontended(LeaseKey::entries(*gfid));
                    } else if self.served.writable == Some(*gfid)
                        && self.table.grant_write(*gfid, session, self.now_ms)
                    {
                        let key = LeaseKey::write(*gfid);
                        self.granted.extend([key.scope, key.item]);
                    }
                }
                Fact::Found(it) => {
                    if self.grant(LeaseKey::names(it.parent)) {
                        self.grant_uncontended(key_of(it));
                    }
                }
                // Even a contended name is granted: a renamed dentry keeps its timeout in the kernel.
                Fact::Changed(it) | Fact::NewDirectory(it) => {
                    if has_changed_names && self.grant(LeaseKey::names(it.parent)) {
                        self.grant(key_of(it));
                    }
                }
                Fact::Page(directory, _, page) => {
                    if self.grant(LeaseKey::names(*directory)) {
                        for entry in &page.entries {
                            self.grant_uncontended(LeaseKey::name(*directory, &entry.name));
                        }
                    }
                }
            }
        }
        self.granted
    }

    fn is_stable(&self, key: LeaseKey) -> bool {
        self.table
            .changes
            .is_stable(key, self.served.author, self.served.began)
    }

    /// Grants the session a lease on `key`, unless the key is contended. Returns whether it was
    /// granted. A session that still holds a contended key is its only writer, and keeps it.
    fn grant_uncontended(&mut self, key: LeaseKey) -> bool {
        let is_held = || {
            self.table
                .keys
                .get(&key)
                .is_some_and(|it| it.contains(self.index))
        };
        (!self.table.changes.is_contended(key, self.now_ms) || is_held()) && self.grant(key)
    }

    fn grant(&mut self, key: LeaseKey) -> bool {
        let is_stable = self.is_stable(key);
        if is_stable {
            let is_new = self.table.keys.entry(key).or_default().insert(self.index);
            self.table.holders[self.index].keys += usize::from(is_new);
            self.granted.extend([key.scope, key.item]);
        }
        is_stable
    }
}
