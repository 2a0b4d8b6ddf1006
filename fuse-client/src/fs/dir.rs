//! OPENDIR, READDIR, READDIRPLUS, RELEASEDIR.
//!
//! Entries are listed in (hash, name) order, and the protocol resumes after a (hash, name) pair.
//! The kernel gets a 63-bit cookie per entry: the top 59 bits of the hash, and 4 bits that number
//! the entries which share them. A listing therefore resumes correctly after a failover and after
//! any seekdir(3).
//!
//! A listing that starts, whether after opendir(3), after rewinddir(3) or long after the open,
//! shows the current directory, including changes by other mounts. The primary is queried unless
//! this mount is its only client.

mod objects;
mod page;

use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, ReadDir, ReadDirPage, Result as OpResult, op, result};

use self::page::{DOT, DOT_DOT, Item, START, hash_before};
use super::handles::{Dir, Durable};
use super::listings::Name;
use super::{Fs, FsResult, own_object};
use crate::cache::{Attrs, NodeId};
use crate::options::ListingAttributes;
use mortar_client::session::Effect;

pub use self::page::Listing;

/// Size of one READDIR page in bytes: a few hundred entries.
const PAGE_BYTES: u32 = 16 << 10;
/// How long a directory read stays valid if this mount was the only client. A new client needs more
/// round trips than fit into this time before it can change anything.
const ALONE_FOR: Duration = Duration::from_millis(1);

/// Whether an entry fitted into the kernel's READDIR buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    /// The entry was added.
    Taken,
    /// The entry was not added because the buffer is full.
    Full,
}

/// One directory entry in a READDIR or READDIRPLUS reply.
#[derive(Clone, Copy, Debug)]
pub struct Listed<'a> {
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
    fn add(&mut self, entry: Listed<'_>) -> Room;
}

/// Whether a directory listing includes attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Detail {
    /// Names and types only (READDIR).
    #[default]
    Names,
    /// Names with attributes (READDIRPLUS).
    Objects,
}

/// The version of a directory at the time the primary was queried.
#[derive(Clone, Copy, Debug)]
struct Seen {
    data_counter: u64,
    sent_at: Instant,
    /// No other client had a session with the replica set.
    alone: bool,
}

impl Fs {
    /// Opens a directory and returns its handle. One request fetches the attributes and, if this
    /// mount is the only client, prefetches the first page of entries.
    pub fn opendir(&self, caller: Caller, node: NodeId) -> FsResult<u64> {
        let gfid = self.inodes.gfid(node)?;
        let detail = match self.settings.listing {
            ListingAttributes::Auto => Detail::Objects,
            ListingAttributes::Never => Detail::Names,
        };
        let session = self.session_of(gfid)?;
        let page = session.is_alone().then_some(detail);
        let answer = self.look_at_dir(caller, node, gfid, page);
        if let (Err(FsError::Stale), Some(_)) = (&answer, self.inodes.removed_dir(node)) {
            // The kernel does not list a removed directory.
            let listing = Listing::default().into();
            let dir = Dir {
                gfid,
                node,
                durable: Durable::new(session.losses()),
                listing,
            };
            return Ok(self.handles.add_dir(dir));
        }
        let mut listing = Listing::default();
        let (seen, page) = answer?;
        listing.take_first(&seen, page, detail);
        listing.opened = Some(seen);
        let dir = Dir {
            gfid,
            node,
            durable: Durable::new(session.losses()),
            listing: listing.into(),
        };
        Ok(self.handles.add_dir(dir))
    }

    /// Fetches a directory's current version. Also fetches its first page of entries if `page` is
    /// `Some` and no complete listing is cached.
    fn look_at_dir(
        &self,
        caller: Caller,
        node: NodeId,
        gfid: Gfid,
        page: Option<Detail>,
    ) -> FsResult<(Seen, Option<ReadDirPage>)> {
        let detail_of_first = page.unwrap_or_default();
        let mut ops = vec![op::Op::Getattr(GetAttr {
            gfid: Some(gfid),
            ..Default::default()
        })];
        if let Some(detail) = page
            && self
                .listings
                .of(node, self.settings.names_timeout)
                .is_none()
        {
            ops.push(op::Op::Readdir(page_after(gfid, 0, Bytes::new(), detail)));
        }
        let mut answer = self.ask(caller, ops, &[], Effect::Read)?;
        let result = answer.take(0)?;
        let seen = Seen {
            data_counter: own_object(&result)?.data_counter,
            sent_at: answer.sent_at,
            alone: answer.alone,
        };
        let page = match answer.results.len() {
            1 => None,
            _ => {
                let mut page = page_of(answer.take(1)?)?;
                self.add_objects(caller, &mut page, detail_of_first)?;
                Some(page)
            }
        };
        Ok((seen, page))
    }

    /// Fills `sink` with the entries of an open directory that follow the cookie `offset`.
    pub fn readdir(
        &self,
        caller: Caller,
        handle: u64,
        offset: u64,
        detail: Detail,
        sink: &mut dyn DirSink,
    ) -> FsResult<()> {
        let dir = self.handles.dir(handle)?;
        let mut listing = dir.listing.lock().unwrap_or_else(PoisonError::into_inner);
        if offset == START {
            self.begin(caller, &dir, &mut listing, detail)?;
        }
        let mut offset = offset;
        if offset < DOT_DOT {
            match self.add_dots(caller, &dir, offset, detail, sink)? {
                Room::Taken => offset = DOT_DOT,
                Room::Full => return Ok(()),
            }
        }
        if let Some(whole) = &listing.whole {
            let mut names = whole.after(offset);
            while names
                .next()
                .is_some_and(|name| sink.add(name.listed()) == Room::Taken)
            {}
            return Ok(());
        }
        self.add_entries(caller, &dir, &mut listing, offset, detail, sink)
    }

    /// Starts a directory listing at offset 0. Reuses the data from OPENDIR if it is still current,
    /// and otherwise revalidates with the primary.
    fn begin(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut Listing,
        detail: Detail,
    ) -> FsResult<()> {
        let now = self.inodes.fresh(dir.node).map(|(attrs, _)| attrs);
        if let Some(opened) = listing.opened.take()
            && opened.is_still(now.as_ref())
            && self.has_names(dir, listing, opened.data_counter)
        {
            return Ok(());
        }
        *listing = Listing::default();
        loop {
            let looked = self.look_at_dir(caller, dir.node, dir.gfid, Some(detail));
            let (seen, page) = looked.map_err(removed)?;
            listing.take_first(&seen, page, detail);
            if self.has_names(dir, listing, seen.data_counter) {
                return Ok(());
            }
            // The cached listing predates a change to the directory.
            self.listings.forget(dir.node);
        }
    }

    /// Returns whether `listing` has entries to serve. If it has no page, attaches the cached
    /// complete listing, provided that it matches the directory version `data_counter`.
    fn has_names(&self, dir: &Dir, listing: &mut Listing, data_counter: u64) -> bool {
        if listing.from.is_some() {
            return true;
        }
        let whole = self.listings.of(dir.node, self.settings.names_timeout);
        listing.whole = whole.filter(|whole| whole.is_of(data_counter));
        listing.whole.is_some()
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
        detail: Detail,
        sink: &mut dyn DirSink,
    ) -> FsResult<Room> {
        let (attrs, _) = self.getattr(caller, dir.node).map_err(removed)?;
        // The kernel creates no inode for "." and "..", whatever attributes the reply has.
        for (name, cookie) in [(&b"."[..], DOT), (b"..", DOT_DOT)] {
            let entry = Listed {
                name,
                cookie,
                ino: attrs.ino,
                plus: (detail == Detail::Objects).then_some((dir.node, attrs)),
                timeout: Duration::ZERO,
                kind: libc::S_IFDIR,
            };
            if cookie > offset && sink.add(entry) == Room::Full {
                return Ok(Room::Full);
            }
        }
        Ok(Room::Taken)
    }

    fn add_entries(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut MutexGuard<'_, Listing>,
        mut offset: u64,
        detail: Detail,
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
            let sent_at = listing.sent_at.unwrap_or_else(Instant::now);
            for item in &listing.entries[at..] {
                match self.add_entry(caller, dir, item, detail, sent_at, sink)? {
                    Some(Room::Full) => return Ok(()),
                    Some(Room::Taken) => added = true,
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
    /// has been deleted in the meantime.
    fn add_entry(
        &self,
        caller: Caller,
        dir: &Dir,
        item: &Item,
        detail: Detail,
        sent_at: Instant,
        sink: &mut dyn DirSink,
    ) -> FsResult<Option<Room>> {
        let Some(gfid) = item.entry.gfid else {
            return Ok(None);
        };
        let name = &item.entry.name[..];
        let mut listed = Listed {
            name,
            cookie: item.cookie,
            ino: gfid.ino(),
            plus: None,
            timeout: Duration::ZERO,
            kind: item.entry.r#type << 12 & libc::S_IFMT,
        };
        if detail == Detail::Names {
            self.names.put(dir.gfid, name, gfid);
            return Ok(Some(sink.add(listed)));
        }
        let Some(object) = &item.entry.object else {
            return Ok(Some(sink.add(listed)));
        };
        let entry = self.entry_to_offer(object, sent_at)?;
        let age = sent_at.elapsed();
        listed.plus = Some((entry.node, entry.attrs));
        listed.kind = entry.attrs.kind();
        listed.timeout = entry
            .entry_timeout
            .saturating_sub(age)
            .min(entry.attr_timeout);
        let room = sink.add(listed);
        match room {
            Room::Taken => {
                self.inodes.tell(entry.node, entry.attrs.data_counter);
                self.handles.told_size(gfid, entry.attrs.size, caller.pid);
                if let Some(old) = self.saw_name(dir.node, dir.gfid, name, &entry, gfid) {
                    self.places.is_displaced(entry.node, old);
                }
            }
            Room::Full => self.forget(entry.node, 1),
        }
        Ok(Some(room))
    }

    /// Replaces the current page of `listing` with the next page of directory entries.
    fn fetch_next(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut Listing,
        detail: Detail,
    ) -> FsResult<()> {
        let Some(last) = listing.entries.last() else {
            let from = listing.from.unwrap_or(DOT_DOT);
            return self.fetch_at(caller, dir, listing, from, detail);
        };
        let (cookie, hash, name) = (last.cookie, last.entry.hash, last.entry.name.clone());
        self.fetch(
            caller,
            dir,
            listing,
            cookie,
            page_after(dir.gfid, hash, name, detail),
            detail,
        )
    }

    /// Fetches the page of directory entries that follows the cookie `offset`, as needed after a
    /// seek.
    fn fetch_at(
        &self,
        caller: Caller,
        dir: &Dir,
        listing: &mut Listing,
        offset: u64,
        detail: Detail,
    ) -> FsResult<()> {
        let hash = if offset <= DOT_DOT {
            0
        } else {
            hash_before(offset)
        };
        let page = page_after(dir.gfid, hash, Bytes::new(), detail);
        listing.gathered = None;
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
        listing: &mut Listing,
        after: u64,
        page: ReadDir,
        detail: Detail,
    ) -> FsResult<()> {
        let answer = self.read_op(caller, op::Op::Readdir(page));
        let (result, _, sent_at) = answer.map_err(removed)?;
        let mut page = page_of(result)?;
        self.add_objects(caller, &mut page, detail)?;
        listing.turn(after, page, detail, sent_at);
        if listing.end
            && let Some(whole) = listing.gathered.take()
        {
            self.listings.keep(dir.node, whole);
        }
        Ok(())
    }
}

/// Maps ESTALE to ENOENT, which a local file system returns for an open directory that was removed.
/// readdir(3) treats it as the end of the listing.
fn removed(error: FsError) -> FsError {
    match error {
        FsError::Stale => FsError::NotFound,
        error => error,
    }
}

impl Seen {
    /// Returns whether the directory cannot have changed since it was read: no other client
    /// existed, under 1 ms has passed, and the cached attributes `now` show no change by this
    /// mount.
    fn is_still(&self, now: Option<&Attrs>) -> bool {
        self.alone
            && self.sent_at.elapsed() < ALONE_FOR
            && now.is_some_and(|now| now.data_counter == self.data_counter)
    }
}

impl Name<'_> {
    fn listed(&self) -> Listed<'_> {
        Listed {
            name: self.name,
            cookie: self.cookie,
            ino: self.ino,
            plus: None,
            timeout: Duration::ZERO,
            kind: self.kind,
        }
    }
}

fn page_after(gfid: Gfid, after_hash: u64, after_name: Bytes, detail: Detail) -> ReadDir {
    ReadDir {
        gfid: Some(gfid),
        after_hash,
        after_name,
        max_bytes: PAGE_BYTES,
        plus: detail == Detail::Objects,
        named_as: None,
    }
}

fn page_of(result: OpResult) -> FsResult<ReadDirPage> {
    match result.ok {
        Some(result::Ok::Readdir(page)) => Ok(page),
        _ => Err(FsError::Io),
    }
}
