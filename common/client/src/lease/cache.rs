//! The names and attributes that one session caches under its lease.
//!
//! The primary limits the keys of a session, and with them the size of this cache.

mod logged;

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::placement::name_hash;
use mortar_proto::data::{
    LeaseReply, LeaseRequest, LeaseStatus, Object, ReadDir, ReadDirPage, Recall, RecallCause,
};
use mortar_proto::lease::facts::{Binding, Fact, Target};
use mortar_proto::lease::{KeyKind, LeaseKey, TERM_MS};
use mortar_sys::{HashMap, HashSet};

use super::directory::Directory;
use super::{BackupReads, KernelDentry, KernelView, LocalOpenId, LocalOpens, Overlay, ReadPermit};

/// Number of recalls remembered. A reply that more have overtaken grants nothing.
const RECALLS_KEPT: usize = 256;
/// Maximum number of files whose directory is remembered. At the limit, all are forgotten.
const POSITIONS_MAX: usize = 100_000;
/// The listing of a directory that is larger on disk is not prefetched.
const PREFETCH_DIRECTORY_BYTES_MAX: u64 = 128 << 10;

/// The state of the cache when a request was sent.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// The acknowledgements to send with the request.
    pub request: LeaseRequest,
    /// The time from which a renewal counts.
    pub sent_ms: u64,
    generation: u64,
}

/// How current the times, size and link count of a directory must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirTimes {
    /// They are covered by the `Entries` key.
    Exact,
    /// They may be one term old. Otherwise each path through a busy directory would cost a request.
    Recent,
}

/// Identifies one uninterrupted period in which a session holds an `Object` key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyTenure(u64);

#[derive(Debug)]
struct Attributes {
    tenure: KeyTenure,

    object: Object,
    /// Set for a directory without the `Entries` key.
    expires_ms: Option<u64>,
}

/// The cache of one session.
#[derive(Debug, Default)]
pub struct LeaseCache {
    /// What the kernel caches in turn.
    pub kernel: KernelView,
    /// The files that were opened under a key.
    pub opens: LocalOpens,
    /// The changes that the primary has yet to acknowledge.
    pub overlay: Overlay,
    /// The reads that go to a backup under a key.
    pub backup_reads: BackupReads,
    last_tenure: KeyTenure,
    /// By scope, where a file was last seen: the scope of the directory, and the hash of the name.
    positions: HashMap<u64, (u64, u64)>,
    id: u64,
    /// Counts the resets. The reply to a request from before a reset grants nothing.
    generation: u64,
    is_unsupported: bool,
    until_ms: u64,
    is_renewing: bool,
    seen: u64,
    recalls: VecDeque<(u64, LeaseKey)>,
    /// By scope.
    objects: HashMap<u64, Box<Attributes>>,
    /// By scope.
    directories: HashMap<u64, Box<Directory>>,
    /// By scope, the files that no other session has changed since their pages were validated, with
    /// their size at that time.
    undisturbed: HashMap<u64, u64>,
    /// The scopes of the `Write` keys.
    writable: HashSet<u64>,
    /// The files that have buffered changes, each with the first recall that waits for them.
    dirty: HashMap<Gfid, Option<u64>>,
}

impl LeaseCache {
    /// Returns `false` if the primary grants no leases. One of release 0.5.0 does not until it has
    /// learned the level of every peer.
    pub fn is_supported(&self) -> bool {
        !self.is_unsupported
    }

    /// Prepares the lease part of a request, and returns it as a ticket with which to process the
    /// reply. It acknowledges the recalls that this client has handled, and asks for no renewal.
    pub fn ticket(&self, now_ms: u64) -> Ticket {
        let before = |first: Option<u64>| first.map_or(u64::MAX, |it| it.saturating_sub(1));
        let flushed = before(self.dirty.values().flatten().min().copied()).min(self.seen);
        let dropped = before(self.kernel.first_unacknowledged(now_ms)).min(flushed);
        let settled = before(self.opens.first_unsettled()).min(dropped);
        Ticket {
            request: LeaseRequest {
                id: self.id,
                seen: self.seen,
                dropped,
                settled,
                renew: false,
            },
            sent_ms: now_ms,
            generation: self.generation,
        }
    }

    /// Updates the cache from the lease part of a primary's reply to the request of `ticket`.
    /// Applies the reply's recalls, then renews the lease, then caches those `facts` (attributes
    /// and names in the reply) for which a lease was granted.
    pub fn on_reply(
        &mut self,
        ticket: &Ticket,
        reply: Option<&LeaseReply>,
        facts: &[Fact<'_>],
        now_ms: u64,
    ) {
        self.kernel.sweep(now_ms);
        let is_current = ticket.generation == self.generation;
        let id = reply.map_or(0, |it| it.id);
        if id != self.id {
            // The reply may report a change, even if it comes from a former primary.
            self.reset(now_ms);
            if !is_current {
                return;
            }
            (self.id, self.seen) = (id, 0);
            self.recalls.clear();
        }
        self.is_unsupported = reply.is_none_or(|it| it.status() == LeaseStatus::LeaseUnsupported);
        let Some(reply) = reply else { return };
        for recall in &reply.recalls {
            if recall.number > self.seen {
                // A recall of all keys also stands for the recalls that it has replaced.
                let number = std::mem::replace(&mut self.seen, recall.number) + 1;
                self.recall(&Recall { number, ..*recall }, now_ms);
                self.recalls
                    .push_front((recall.number, LeaseKey::of(recall)));
            }
        }
        self.recalls.truncate(RECALLS_KEPT);
        self.seen = self.seen.max(reply.last_recall);
        if is_current && reply.status() == LeaseStatus::LeaseRenewed {
            self.until_ms = self.until_ms.max(ticket.sent_ms + TERM_MS);
            self.is_renewing = false;
            let keys = self.valid_grants(reply);
            for fact in facts {
                self.add(
                    fact,
                    &|key| keys.binary_search(&key).is_ok(),
                    ticket.sent_ms,
                );
            }
            facts.iter().for_each(|it| self.record_positions(it));
        }
    }

    /// Returns the lease keys that `reply` grants, sorted, without those that the primary has
    /// recalled since.
    fn valid_grants(&self, reply: &LeaseReply) -> Vec<LeaseKey> {
        if self.seen - reply.last_recall > RECALLS_KEPT as u64 {
            return Vec::new();
        }
        let later = self
            .recalls
            .iter()
            .take_while(|it| it.0 > reply.last_recall);
        let keys = reply.grants.chunks_exact(2).map(|it| LeaseKey {
            scope: it[0],
            item: it[1],
        });
        let mut keys: Vec<_> = keys
            .filter(|key| !later.clone().any(|it| it.1.covers(*key)))
            .collect();
        keys.sort_unstable();
        keys
    }

    /// Ends this client's lease, and drops everything that is cached under it.
    pub fn reset(&mut self, now_ms: u64) {
        self.generation += 1;
        self.until_ms = 0;
        // Number 0 holds up every acknowledgement, also those to the next primary.
        self.recall(&Recall::default(), now_ms);
    }

    fn recall(&mut self, recall: &Recall, now_ms: u64) {
        let key = LeaseKey::of(recall);
        let is_own = recall.cause() == RecallCause::RecallOwn;
        let directory = self.directories.get_mut(&key.scope);
        if !is_own {
            let target = directory.as_ref().and_then(|it| it.last_target(key.item));
            self.kernel.recall(recall, target, now_ms);
            self.opens.recall(key, recall.number);
            self.overlay.recall(key);
            self.backup_reads.recall(key);
            self.undisturbed.remove(&key.scope);
            for (_, first) in self
                .dirty
                .iter_mut()
                .filter(|it| key.covers(LeaseKey::write(*it.0)))
            {
                *first = Some(first.map_or(recall.number, |it| it.min(recall.number)));
            }
        }
        match key.kind() {
            KeyKind::All => {
                (
                    self.objects,
                    self.directories,
                    self.writable,
                    self.undisturbed,
                ) = Default::default()
            }
            KeyKind::Object => drop(self.objects.remove(&key.scope)),
            KeyKind::Entries => {
                self.objects.remove(&key.scope);
                // An own change recalls each name that it affects, whether cached or not.
                directory
                    .into_iter()
                    .filter(|_| !is_own)
                    .for_each(|it| it.drop_listing());
            }
            KeyKind::Write => {
                self.writable.remove(&key.scope);
            }
            KeyKind::Names => drop(self.directories.remove(&key.scope)),
            KeyKind::Name => directory.into_iter().for_each(|it| it.drop_name(key.item)),
        }
    }

    fn add(&mut self, fact: &Fact<'_>, is_granted: &dyn Fn(LeaseKey) -> bool, sent_ms: u64) {
        match *fact {
            Fact::Attributes(gfid, object) if is_granted(LeaseKey::object(gfid)) => {
                let scope = LeaseKey::object(gfid).scope;
                self.writable
                    .extend(is_granted(LeaseKey::write(gfid)).then_some(scope));
                let is_exact = !object.is_dir() || is_granted(LeaseKey::entries(gfid));
                let is_older = |known: &Attributes| object.attr_counter < known.object.attr_counter;
                if is_exact || !self.objects.get(&scope).is_some_and(|it| is_older(it)) {
                    let expires_ms = (!is_exact).then_some(sent_ms + TERM_MS);
                    self.last_tenure.0 += 1;
                    let tenure = self
                        .objects
                        .get(&scope)
                        .map_or(self.last_tenure, |it| it.tenure);
                    self.objects.insert(
                        scope,
                        Box::new(Attributes {
                            tenure,
                            object: *object,
                            expires_ms,
                        }),
                    );
                }
            }
            Fact::Found(binding) | Fact::Changed(binding) | Fact::NewDirectory(binding)
                if is_granted(LeaseKey::name(binding.parent, binding.name)) =>
            {
                let Binding {
                    parent,
                    name,
                    target,
                } = binding;
                self.directory_mut(parent).set(name, target);
                if let (Fact::NewDirectory(_), Some(new)) = (fact, target)
                    && is_granted(LeaseKey::entries(new.gfid))
                {
                    *self.directory_mut(new.gfid) = Directory::empty(new.gfid);
                }
            }
            Fact::Page(gfid, request, page) if is_granted(LeaseKey::names(gfid)) => {
                self.directory_mut(gfid).add_page(request, page, is_granted);
            }
            Fact::Attributes(..)
            | Fact::Found(_)
            | Fact::Changed(_)
            | Fact::NewDirectory(_)
            | Fact::Page(..) => {}
        }
    }

    fn record_positions(&mut self, fact: &Fact<'_>) {
        if self.positions.len() >= POSITIONS_MAX {
            self.positions.clear();
        }
        let mut record = |directory, file: Option<Gfid>, hash| {
            self.positions.extend(file.map(|it| {
                (
                    LeaseKey::object(it).scope,
                    (LeaseKey::object(directory).scope, hash),
                )
            }))
        };
        match *fact {
            Fact::Page(directory, _, page) => page
                .entries
                .iter()
                .for_each(|it| record(directory, it.gfid, it.hash)),
            Fact::Found(it) | Fact::Changed(it) => record(
                it.parent,
                it.target.map(|it| it.gfid),
                name_hash(it.parent, it.name),
            ),
            Fact::Attributes(..) | Fact::NewDirectory(_) => {}
        }
    }

    /// Returns the other cached entries of a directory that contains `file`, in listing order,
    /// beginning with those that follow `file`.
    pub fn neighbours(&self, file: Gfid) -> impl Iterator<Item = Gfid> {
        let (scope, hash) = self
            .positions
            .get(&LeaseKey::object(file).scope)
            .copied()
            .unwrap_or_default();
        self.directories
            .get(&scope)
            .into_iter()
            .flat_map(move |it| it.targets_from(hash))
            .map(|it| it.gfid)
            .filter(move |it| *it != file)
    }

    /// Returns the attributes of `file` that are cached under a lease, and a value that identifies
    /// the current grant of their lease key (its tenure). Returns `None` if none are cached, or
    /// this mount is changing the file.
    pub fn unchanged(&self, file: Gfid, now_ms: u64) -> Option<(&Object, KeyTenure)> {
        let is_changing = self.overlay.objects.contains_key(&file)
            || self.is_dirty(file)
            || self.opens.is_changing(file);
        let object = self
            .attributes(file, DirTimes::Exact, now_ms)
            .filter(|_| !is_changing)?;
        Some((
            object,
            self.objects.get(&LeaseKey::object(file).scope)?.tenure,
        ))
    }

    fn directory_mut(&mut self, gfid: Gfid) -> &mut Directory {
        let directory = self
            .directories
            .entry(LeaseKey::object(gfid).scope)
            .or_default();
        if directory.gfid != gfid {
            **directory = Directory::new(gfid);
        }
        directory
    }

    fn directory(&self, gfid: Gfid, now_ms: u64) -> Option<&Directory> {
        let directory = self.directories.get(&LeaseKey::object(gfid).scope)?;
        (directory.gfid == gfid && now_ms < self.until_ms).then_some(directory)
    }

    /// Returns whether the caller must renew the lease, by sending its request instead of using the
    /// cache. Only one caller gets `true`, in the second half of the lease term.
    pub fn claim_renewal(&mut self, now_ms: u64) -> bool {
        now_ms + TERM_MS / 2 > self.until_ms && !std::mem::replace(&mut self.is_renewing, true)
    }

    /// Returns whether the lease runs.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    /// Begins a read of `bytes` in `file` from a backup, if the session holds the file's key. The lease
    /// need not run yet: its renewal brings any recall of that key.
    pub fn begin_backup_read(&mut self, file: Gfid, bytes: Range<u64>) -> Option<ReadPermit> {
        if self.overlay.objects.contains_key(&file) {
            return None;
        }
        let cached = self.objects.get(&LeaseKey::object(file).scope);
        let granted = cached
            .map(|it| &it.object)
            .filter(|it| it.gfid == Some(file));
        self.backup_reads.begin(file, bytes, granted)
    }

    /// Ends the read of `permit`, and returns whether its data may be used.
    pub fn end_backup_read(&mut self, permit: ReadPermit, now_ms: u64) -> bool {
        self.backup_reads.end(permit) && self.is_valid(now_ms)
    }

    /// Returns the cached attributes of `gfid`.
    pub fn attributes(&self, gfid: Gfid, times: DirTimes, now_ms: u64) -> Option<&Object> {
        Some(self.unexpired(gfid, times, now_ms)?.0)
    }

    fn unexpired(&self, gfid: Gfid, times: DirTimes, now_ms: u64) -> Option<(&Object, u64)> {
        let (object, expires_ms) = match self.overlay.objects.get(&gfid) {
            Some(pending) => (!pending.is_void).then_some((&pending.object, None))?,
            None => self
                .objects
                .get(&LeaseKey::object(gfid).scope)
                .map(|it| (&it.object, it.expires_ms))?,
        };
        let until_ms = expires_ms.unwrap_or(u64::MAX).min(self.until_ms);
        let is_current = now_ms < until_ms && (times == DirTimes::Recent || expires_ms.is_none());
        (object.gfid == Some(gfid) && is_current).then_some((object, until_ms))
    }

    /// Drops the cached attributes of `directory` if they may be inexact, that is, if they have
    /// their own expiry time.
    pub fn drop_inexact(&mut self, directory: Gfid) {
        let scope = LeaseKey::object(directory).scope;
        if self
            .objects
            .get(&scope)
            .is_some_and(|it| it.expires_ms.is_some())
        {
            self.objects.remove(&scope);
        }
    }

    /// Returns the cached state of a name. `Some(None)` means that it is absent.
    pub fn lookup(&self, parent: Gfid, name: &[u8], now_ms: u64) -> Option<Option<Target>> {
        if let Some(pending) = self.overlay.objects.get(&parent)
            && let Some(target) = pending
                .names
                .get(name)
                .map(|it| it.0)
                .or(pending.created_by.map(|_| None))
        {
            return (!pending.is_void && now_ms < self.until_ms).then_some(target);
        }
        self.directory(parent, now_ms)?.lookup(name)
    }

    /// Answers `request` from a complete listing. Entries lack the attributes that are not cached.
    pub fn page(&self, request: &ReadDir, now_ms: u64) -> Option<ReadDirPage> {
        let gfid = request
            .gfid
            .filter(|it| !self.overlay.objects.contains_key(it))?;
        let mut page = self.directory(gfid, now_ms)?.page(request)?;
        for entry in page.entries.iter_mut().filter(|_| request.plus) {
            entry.object = self
                .attributes(entry.gfid?, DirTimes::Recent, now_ms)
                .copied();
        }
        Some(page)
    }

    /// Counts a lookup in the directory `parent` that the cache could not answer. Returns the
    /// position (name hash and name) of the next page of its listing, or `None` if prefetching that
    /// page is not worthwhile.
    pub fn count_miss(&mut self, parent: Gfid, now_ms: u64) -> Option<(u64, Bytes)> {
        let is_small = |it: &&Object| it.size <= PREFETCH_DIRECTORY_BYTES_MAX;
        self.attributes(parent, DirTimes::Exact, now_ms)
            .filter(is_small)?;
        self.directory_mut(parent).count_miss()
    }

    /// Opens the regular file `gfid` for reading without a request to the primary, and returns the
    /// id of the open and the file's attributes. Returns `None` unless the file is linked, its
    /// attributes are cached under a lease, it has no logged changes, and local opens of it are
    /// allowed.
    pub fn open(&mut self, gfid: Gfid, now_ms: u64) -> Option<(LocalOpenId, Object)> {
        let is_linked_file = |it: &&Object| {
            it.is_file() && it.nlink > 0 && !self.overlay.objects.contains_key(&gfid)
        };
        let object = *self
            .attributes(gfid, DirTimes::Exact, now_ms)
            .filter(is_linked_file)?;
        Some((self.opens.add(gfid, now_ms)?, object))
    }

    /// Records that the kernel has no pages of `file` that are older than version `data_counter`.
    pub fn validate_pages(&mut self, file: Gfid, data_counter: u64, now_ms: u64) {
        if let Some(object) = self.attributes(file, DirTimes::Exact, now_ms)
            && object.data_counter == data_counter
        {
            let size = object.size;
            self.undisturbed.insert(LeaseKey::object(file).scope, size);
        }
    }

    /// Forgets that the kernel's pages of `file` were found current by
    /// [`LeaseCache::validate_pages`].
    pub fn disturb(&mut self, file: Gfid) {
        self.undisturbed.remove(&LeaseKey::object(file).scope);
    }

    /// Returns the size that `file` had when the kernel's pages were last found current by
    /// [`LeaseCache::validate_pages`]. Returns `None` if there is no such record, or a later reply
    /// has shown another session's change.
    pub fn undisturbed_size(&self, file: Gfid) -> Option<u64> {
        self.undisturbed.get(&LeaseKey::object(file).scope).copied()
    }

    /// Marks `file` as having buffered changes, and returns whether a change may be buffered. That
    /// needs a valid write lease (`Write` key) on the file. If so, no recall of that key is
    /// acknowledged until [`LeaseCache::mark_clean`].
    pub fn mark_dirty(&mut self, file: Gfid, now_ms: u64) -> bool {
        let is_writable = now_ms < self.until_ms
            && self.writable.contains(&LeaseKey::write(file).scope)
            && !self.overlay.objects.contains_key(&file);
        is_writable && self.dirty.entry(file).or_default().is_none()
    }

    /// Marks `file` as having changes that the previous client process has buffered. No recall is
    /// acknowledged, and nothing more is buffered for the file, until [`LeaseCache::mark_clean`].
    pub fn inherit_dirty(&mut self, file: Gfid) {
        self.dirty.insert(file, Some(0));
    }

    /// Records that all buffered changes to `file` have been applied or have failed.
    pub fn mark_clean(&mut self, file: Gfid) {
        self.dirty.remove(&file);
    }

    /// Returns whether this client has no buffered writes, no opens that the primary does not know,
    /// and no directory delegations (rights to change a directory locally).
    pub fn is_settled(&self) -> bool {
        self.dirty.is_empty() && self.opens.is_empty() && self.overlay.delegated.is_empty()
    }

    /// Returns the files whose buffered changes must be flushed before a lease recall can be
    /// acknowledged.
    pub fn files_to_flush(&self) -> Vec<Gfid> {
        self.dirty
            .iter()
            .filter_map(|(file, recall)| recall.and(Some(*file)))
            .collect()
    }

    /// Returns for how many milliseconds the kernel may cache the attributes of `gfid`, and records
    /// that the kernel caches them. Returns 0 unless they are cached under a lease and
    /// `is_reported` confirms that the cached attributes are the ones sent to the kernel.
    pub fn lend_attributes(
        &mut self,
        gfid: Gfid,
        is_reported: impl FnOnce(&Object) -> bool,
        now_ms: u64,
    ) -> u64 {
        let Some((_, until_ms)) = self
            .unexpired(gfid, DirTimes::Recent, now_ms)
            .filter(|it| is_reported(it.0))
        else {
            return 0;
        };
        self.kernel.add_attributes(gfid, until_ms);
        until_ms - now_ms
    }

    /// Returns for how many milliseconds the kernel may cache that `name` refers to `gfid`, and records
    /// that it does.
    pub fn lend_dentry(&mut self, parent: Gfid, name: &[u8], gfid: Gfid, now_ms: u64) -> u64 {
        let is_private =
            |it: &Target| it.gfid == gfid && !self.kernel.is_shared(parent, *it, now_ms);
        let Some(target) = self
            .lookup(parent, name, now_ms)
            .flatten()
            .filter(is_private)
        else {
            return 0;
        };
        self.kernel.add_dentry(KernelDentry {
            parent,
            name: name.into(),
            target,
            until_ms: self.until_ms,
        });
        self.until_ms - now_ms
    }

    /// Records `dentry`, which the kernel has renamed and still caches. Returns `false`, and
    /// records nothing, unless the lease covers its new name for the rest of its timeout.
    pub fn adopt_dentry(&mut self, dentry: &KernelDentry, now_ms: u64) -> bool {
        let target = self.lookup(dentry.parent, &dentry.name, now_ms).flatten();
        let is_covered = target.is_some_and(|it| it.gfid == dentry.target.gfid)
            && dentry.until_ms <= self.until_ms;
        if is_covered {
            self.kernel.add_dentry(KernelDentry {
                until_ms: self.until_ms,
                ..dentry.clone()
            });
        }
        is_covered
    }
}
