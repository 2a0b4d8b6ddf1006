//! OPENDIR, READDIR, READDIRPLUS, RELEASEDIR.
//!
//! Entries are listed in (hash, name) order, and the protocol resumes after a (hash, name) pair.
//! The kernel gets a 63-bit cookie per entry: the top 59 bits of the hash, and 4 bits that number
//! the entries which share them. A listing therefore resumes correctly after a failover and after
//! any seekdir(3).
//!
//! A listing that starts, whether after opendir(3), after rewinddir(3) or long after the open,
//! shows the current directory, including changes by other mounts. The primary is queried unless
//! the listing is cached under a lease, or this mount is its only client.

mod page;
mod remote_attrs;

use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_client::session::{CallReply, Idempotency};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Object, ReadDir, ReadDirPage, Result as OpResult, op, result};
use mortar_sys::MutexGuard;

use self::page::{DOT, DOT_DOT, Item, START, min_hash_of_cookie};
use crate::cache::{Attrs, NodeId};
use crate::fs::coherence::leased_reads::leased_listing;
use crate::fs::coherence::listing_cache::CachedEntry;
use crate::fs::file_io::handles::Dir;
use crate::fs::{Fs, FsResult, target_object};
use crate::options::ListingAttributes;

pub use self::page::DirCursor;

/// Size of one READDIR page in bytes: a few hundred entries.
const PAGE_BYTES: u32 = 16 << 10;
/// How long a directory read stays valid if this mount was the only client. A new client needs more
/// round trips than fit into this time before it can change anything.
const SOLE_CLIENT_VALIDITY: Duration = Duration::from_millis(1);

/// Whether an entry fitted into the kernel's READDIR buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AddOutcome {
    /// The entry was added.
    Added,
    /// The entry was not added because the buffer is full.
    Full,
}

/// One directory entry in a READDIR or READDIRPLUS reply.
#[derive(Clone, Copy, Debug)]
pub struct ListedEntry<'a> {
    /// The file name.
    pub name: &'a [u8],
    /// The offset at which the listing resumes after this entry.
    pub cookie: u64,
    /// The inode number.
    pub ino: u64,
    /// The node ID and attributes; `None` in a plain READDIR, and if the kernel already has them
    /// cached.
    pub plus: Option<(NodeId, Attrs)>,
    /// TTL of the dentry and the attributes.
    pub timeout: Duration,
    /// The file type (`S_IFMT` bits).
    pub kind: u32,
}

/// The reply buffer of a READDIR or READDIRPLUS.
pub trait DirSink {
    /// Appends a directory entry to the reply buffer if it fits.
    fn add(&mut self, entry: ListedEntry<'_>) -> AddOutcome;
}

/// Whether a directory listing includes attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ListingDetail {
    /// Names and types only (READDIR).
    #[default]
    Names,
    /// Names with attributes (READDIRPLUS).
    Attributes,
}

/// The version of a directory at the time the primary was queried.
#[derive(Clone, Copy, Debug)]
struct DirVersion {
    data_counter: u64,
    sent_at: Instant,
    /// No other client had a session with the replica set.
    sole_client: bool,
}

impl Fs {
    /// Opens a directory and returns its handle. Fetches the directory's version from the primary.
    /// If this mount is the only client and has no cached listing, the same request prefetches the
    /// first page of entries. A directory that this mount removed can still be opened.
    pub fn opendir(&self, caller: Caller, node: NodeId) -> FsResult<u64> {
        let gfid = self.inodes.gfid(node)?;
        let detail = match self.settings.listing {
            ListingAttributes::Auto => ListingDetail::Attributes,
            ListingAttributes::Never => ListingDetail::Names,
        };
        let session = self.session_of(gfid)?;
        let page = (session.is_sole_client() && session.leased().is_none()).then_some(detail);
        let reply = self.fetch_dir_version(caller, node, gfid, page);
        let add = |cursor| {
            self.handles.add_dir(
                self.handles.new_record(gfid, None, session.loss_count()),
                node,
                cursor,
            )
        };
        if let (Err(FsError::Stale), Some(_)) = (&reply, self.inodes.removed_dir_attrs(node)) {
            // The kernel does not list a removed directory.
            return Ok(add(DirCursor::default()));
        }
        let mut listing = DirCursor::default();
        let (version, page) = reply?;
        listing.load_first_page(&version, page, detail);
        listing.opened = Some(version);
        Ok(add(listing))
    }

    /// Fetches a directory's version (change counter) from the primary, to tell whether a cached
    /// listing is still valid. If `page` is `Some` and no listing is cached, the same request also
    /// reads the first page of entries, with or without attributes as `page` specifies.
    fn fetch_dir_version(
        &self,
        caller: Caller,
        node: NodeId,
        gfid: Gfid,
        page: Option<ListingDetail>,
    ) -> FsResult<(DirVersion, Option<ReadDirPage>)> {
        let detail_of_first = page.unwrap_or_default();
        let mut ops = vec![op::Op::getattr(gfid)];
        if let Some(detail) = page
            && self
                .listings
                .get(node, self.settings.listing_timeout)
                .is_none()
        {
            ops.push(op::Op::Readdir(readdir_request(
                gfid,
                0,
                Bytes::new(),
                detail,
            )));
        }
        let mut reply = self.read_directory(caller, gfid, ops)?;
        let result = reply.take(0)?;
        let object = target_object(&result)?;
        let version = DirVersion {
            data_counter: listing_version(object.data_counter, object.home),
            sent_at: reply.sent_at,
            sole_client: reply.sole_client,
        };
        let page = match reply.results.len() {
            1 => None,
            _ => {
                let mut page = page_of(reply.take(1)?)?;
                self.fill_remote_attrs(caller, gfid, &mut page, detail_of_first)?;
                Some(page)
            }
        };
        Ok((version, page))
    }

    fn read_directory(&self, caller: Caller, gfid: Gfid, ops: Vec<op::Op>) -> FsResult<CallReply> {
        match leased_listing(&*self.session_of(gfid)?, &ops) {
            Some(reply) => Ok(reply),
            None => self.send_ops(caller, ops, &[], Idempotency::Read),
        }
    }

    /// Fills `sink` with the entries of an open directory that follow the cookie `offset`. Offset 0
    /// restarts the listing from the directory's current state, with `.` and `..` first. Entries
    /// served from the listing cache carry no attributes, whatever `detail` asks for.
    pub fn readdir(
        &self,
        caller: Caller,
        handle: u64,
        offset: u64,
        detail: ListingDetail,
        sink: &mut dyn DirSink,
    ) -> FsResult<()> {
        let dir = self.handles.dir(handle)?;
        let mut listing = dir.cursor.lock();
        if offset == START {
            self.start_listing(caller, &dir, &mut listing, detail)?;
        }
        let mut offset = offset;
        if offset < DOT_DOT {
            match self.add_dots(caller, &dir, offset, detail, sink)? {
                AddOutcome::Added => offset = DOT_DOT,
                AddOutcome::Full => return Ok(()),
            }
        }
        if let Some(whole) = &listing.cached {
            let mut names = whole.after(offset);
            while names
                .next()
                .is_some_and(|name| sink.add(name.as_listed_entry()) == AddOutcome::Added)
            {
            }
            return Ok(());
        }
        self.add_entries(caller, &dir, &mut listing, offset, detail, sink)
    }

    /// Resets the cursor `listing` to the start of the directory. Reuses the data fetched by
    /// OPENDIR if it is still current. Otherwise fetches the directory's version from the primary,
    /// and loads the first page or a cached listing of that version. Fails with ENOENT if the
    /// directory was removed.
    fn start_listing(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut DirCursor,
        detail: ListingDetail,
    ) -> FsResult<()> {
        let cached_attrs = self
            .inodes
            .unexpired_attrs(dir.node)
            .map(|(attrs, _)| attrs);
        if let Some(opened) = listing.opened.take()
            && opened.is_current(cached_attrs.as_ref())
            && self.ensure_entries(dir, listing, opened.data_counter)
        {
            return Ok(());
        }
        *listing = DirCursor::default();
        loop {
            let fetched = self.fetch_dir_version(caller, dir.node, dir.gfid, Some(detail));
            let (version, page) = fetched.map_err(stale_to_not_found)?;
            listing.load_first_page(&version, page, detail);
            if self.ensure_entries(dir, listing, version.data_counter) {
                return Ok(());
            }
            // The cached listing predates a change to the directory.
            self.listings.remove(dir.node);
        }
    }

    /// Returns whether READDIR can start on the cursor `listing` without another request. True if
    /// the cursor already holds a page of entries. Also true if a complete listing of `dir` is
    /// cached at the directory's current version, `data_counter`; the cursor is then set to read
    /// from that listing.
    fn ensure_entries(&self, dir: &Dir, listing: &mut DirCursor, data_counter: u64) -> bool {
        if listing.from.is_some() {
            return true;
        }
        let whole = self.listings.get(dir.node, self.settings.listing_timeout);
        listing.cached = whole.filter(|whole| whole.has_version(data_counter));
        listing.cached.is_some()
    }

    /// Closes a directory handle.
    pub fn releasedir(&self, handle: u64) {
        self.handles.remove_dir(handle);
    }

    fn add_dots(
        &self,
        caller: Caller,
        dir: &Dir,
        offset: u64,
        detail: ListingDetail,
        sink: &mut dyn DirSink,
    ) -> FsResult<AddOutcome> {
        let (attrs, _) = self.getattr(caller, dir.node).map_err(stale_to_not_found)?;
        // The kernel creates no inode for "." and "..", whatever attributes the reply has.
        for (name, cookie) in [(&b"."[..], DOT), (b"..", DOT_DOT)] {
            let entry = ListedEntry {
                name,
                cookie,
                ino: attrs.ino,
                plus: (detail == ListingDetail::Attributes).then_some((dir.node, attrs)),
                timeout: Duration::ZERO,
                kind: libc::S_IFDIR,
            };
            if cookie > offset && sink.add(entry) == AddOutcome::Full {
                return Ok(AddOutcome::Full);
            }
        }
        Ok(AddOutcome::Added)
    }

    fn add_entries(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut MutexGuard<'_, DirCursor>,
        mut offset: u64,
        detail: ListingDetail,
        sink: &mut dyn DirSink,
    ) -> FsResult<()> {
        let mut added = false;
        loop {
            let at = match listing.position(offset, detail) {
                Some(at) => at,
                None => {
                    self.fetch_at(caller, dir, listing, offset, detail)?;
                    listing
                        .position(offset, detail)
                        .unwrap_or(listing.entries.len())
                }
            };
            let sent_at = listing.sent_at.unwrap_or_else(mortar_sys::now);
            for item in &listing.entries[at..] {
                match self.add_entry(caller, dir, item, detail, sent_at, sink)? {
                    Some(AddOutcome::Full) => return Ok(()),
                    Some(AddOutcome::Added) => added = true,
                    None => {}
                }
                offset = item.cookie;
            }
            // A non-empty reply does not signal the end: the kernel sends another request for more.
            if listing.end || added {
                return Ok(());
            }
            self.fetch_next(caller, dir, listing, detail)?;
        }
    }

    /// Adds one directory entry to `sink` and returns whether it fitted, or `None` if its object
    /// has been deleted. Also updates the client's dentry cache. An entry added with attributes
    /// counts as a kernel lookup of its inode.
    fn add_entry(
        &self,
        caller: Caller,
        dir: &Dir,
        item: &Item,
        detail: ListingDetail,
        sent_at: Instant,
        sink: &mut dyn DirSink,
    ) -> FsResult<Option<AddOutcome>> {
        let Some(gfid) = item.entry.gfid else {
            return Ok(None);
        };
        let name = &item.entry.name[..];
        let mut listed = ListedEntry {
            name,
            cookie: item.cookie,
            ino: gfid.ino(),
            plus: None,
            timeout: Duration::ZERO,
            kind: item.entry.r#type << 12 & libc::S_IFMT,
        };
        if detail == ListingDetail::Names {
            self.names.lock().set_gfid(dir.gfid, name, Some(gfid));
            return Ok(Some(sink.add(listed)));
        }
        // A lookup can wait for stale pages to be dropped.
        let needs_attributes = self.settings.listing_timeout.is_zero();
        let is_wanted = |it: &&Object| {
            needs_attributes
                || !self.kernel_has_dentry((dir.gfid, name), gfid)
                    && Attrs::from_object(it)
                        .is_some_and(|it| !self.cached_pages().are_stale(gfid, &it.1))
        };
        let Some(object) = item.entry.object.as_ref().filter(is_wanted) else {
            return Ok(Some(sink.add(listed)));
        };
        let entry = self.tentative_entry(caller, (dir.gfid, name), object, sent_at)?;
        // Waiting for an append would make the timeouts of the other entries outlast their lease.
        if self.cached_pages().would_expose_padding(gfid, &entry.attrs)
            || self.cached_pages().size_during_appends(gfid).is_some()
        {
            self.forget(entry.node, 1);
            return Ok(Some(sink.add(listed)));
        }
        listed.plus = Some((entry.node, entry.attrs));
        listed.kind = entry.attrs.file_type();
        listed.timeout = entry.entry_timeout.min(entry.attr_timeout);
        let outcome = sink.add(listed);
        match outcome {
            AddOutcome::Added => {
                self.inodes.record_reported(entry.node, &entry.attrs);
                if let Some(old) = self.record_dentry(dir.node, dir.gfid, name, &entry, gfid) {
                    self.names.lock().mark_displaced(entry.node, old);
                }
            }
            AddOutcome::Full => self.forget(entry.node, 1),
        }
        Ok(Some(outcome))
    }

    /// Replaces the current page of `listing` with the next page of directory entries. If this
    /// completes a listing that was collected from the start, stores it in the listing cache.
    fn fetch_next(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut DirCursor,
        detail: ListingDetail,
    ) -> FsResult<()> {
        let Some(last) = listing.entries.last() else {
            let from = listing.from.unwrap_or(DOT_DOT);
            return self.fetch_at(caller, dir, listing, from, detail);
        };
        let cookie = last.cookie;
        let hash = last.entry.hash;
        let name = last.entry.name.clone();
        self.fetch(
            caller,
            dir,
            listing,
            cookie,
            readdir_request(dir.gfid, hash, name, detail),
            detail,
        )
    }

    /// Loads the page of directory entries that follows the cookie `offset` into `listing`, as
    /// needed after a seek. Discards the entries collected so far for the listing cache.
    fn fetch_at(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut DirCursor,
        offset: u64,
        detail: ListingDetail,
    ) -> FsResult<()> {
        let hash = if offset <= DOT_DOT {
            0
        } else {
            min_hash_of_cookie(offset)
        };
        let page = readdir_request(dir.gfid, hash, Bytes::new(), detail);
        listing.collected = None;
        self.fetch(caller, dir, listing, DOT_DOT, page, detail)?;
        // The page starts with all entries that share the hash prefix, including those up to
        // `offset`.
        while let Some(last) = listing.entries.last()
            && last.cookie <= offset
            && !listing.end
        {
            self.fetch_next(caller, dir, listing, detail)?;
        }
        listing.from = Some(offset);
        listing.entries.retain(|item| item.cookie > offset);
        Ok(())
    }

    fn fetch(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut DirCursor,
        after: u64,
        page: ReadDir,
        detail: ListingDetail,
    ) -> FsResult<()> {
        let reply = self.read_directory(caller, dir.gfid, vec![op::Op::Readdir(page)]);
        let (result, sent_at) = reply
            .and_then(|mut it| Ok((it.take(0)?, it.sent_at)))
            .map_err(stale_to_not_found)?;
        let mut page = page_of(result)?;
        self.fill_remote_attrs(caller, dir.gfid, &mut page, detail)?;
        listing.load_page(after, page, detail, sent_at);
        if listing.end
            && let Some(whole) = listing.collected.take()
        {
            self.listings.insert(dir.node, whole);
        }
        Ok(())
    }
}

/// Maps ESTALE to ENOENT, which a local file system returns for an open directory that was removed.
/// readdir(3) treats it as the end of the listing.
fn stale_to_not_found(error: FsError) -> FsError {
    match error {
        FsError::Stale => FsError::NotFound,
        error => error,
    }
}

/// Returns the version of a directory's listing, or 0 if it has none. Each replica set has its own
/// counters, so the version includes `home`, which identifies the set that stores the directory.
fn listing_version(data_counter: u64, home: u32) -> u64 {
    match data_counter {
        0 => 0,
        counter => counter ^ u64::from(home.reverse_bits()) << 32,
    }
}

impl DirVersion {
    /// Returns whether this fetched directory version is certain to be still current. That requires
    /// all of the following:
    /// - No other client was connected at the time of the fetch.
    /// - Less than 1 ms has passed, which is too short for a new client to change anything.
    /// - The directory's `cached_attrs` show no later change by this mount.
    fn is_current(&self, cached_attrs: Option<&Attrs>) -> bool {
        self.sole_client
            && self.sent_at.elapsed() < SOLE_CLIENT_VALIDITY
            && cached_attrs
                .is_some_and(|it| listing_version(it.data_counter, it.home) == self.data_counter)
    }
}

impl CachedEntry<'_> {
    fn as_listed_entry(&self) -> ListedEntry<'_> {
        ListedEntry {
            name: self.name,
            cookie: self.cookie,
            ino: self.ino,
            plus: None,
            timeout: Duration::ZERO,
            kind: self.kind,
        }
    }
}

fn readdir_request(
    gfid: Gfid,
    after_hash: u64,
    after_name: Bytes,
    detail: ListingDetail,
) -> ReadDir {
    ReadDir {
        gfid: Some(gfid),
        after_hash,
        after_name,
        max_bytes: PAGE_BYTES,
        plus: detail == ListingDetail::Attributes,
        named_as: None,
    }
}

fn page_of(result: OpResult) -> FsResult<ReadDirPage> {
    match result.ok {
        Some(result::Ok::Readdir(page)) => Ok(page),
        _ => Err(FsError::Io),
    }
}
