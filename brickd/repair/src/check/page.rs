//! The brick side of `volume check`: returns one page of objects per request, with a cursor for the
//! next.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use brickd_store::brick::store::handle_bucket;
use brickd_store::brick::{Brick, BrickError, HealSource, Store};
use brickd_store::xattr_size::{acl_entries, xattr_bytes};
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::control::{
    CheckAsk, CheckCursor, CheckOrder, CheckPage, CheckPart, CheckRequest, CheckedName,
    CheckedNesting, CheckedObject, CheckedOrphan, CheckedPointer,
};
use mortar_proto::data::{DiskSpace, HealObjectStep, ReadDir, Xattr};
use mortar_proto::registry::Limits;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{enclosing_remote_dir, pointers};

/// Limits of one page: number of objects, bytes of entry gfids, and approximate duration.
const OBJECTS_MAX: usize = 1_024;
const NAMES_BYTES_MAX: usize = 2 << 20;
const PAGE_TIME: Duration = Duration::from_secs(1);
/// Files are checksummed in chunks of this size.
const PIECE_BYTES: u64 = 8 << 20;
/// Below this size, reading a chunk is cheaper than looking for holes.
const HOLES_FROM_BYTES: u64 = 64 << 10;
/// Number of files prefetched together, and bytes of each, before the first is checksummed.
const FETCHED_FILES: usize = 64;
const FETCHED_BYTES: u64 = 64 << 10;
/// Size of one readdir page.
const DIR_PAGE_BYTES: u32 = 256 << 10;
/// Maximum number of entry names reported per directory for a `CheckExplain` request.
const EXPLAINED_NAMES_MAX: usize = 10_000;

/// Serves one `volume check` request for a brick and returns a page of results. `is_open` reports
/// whether a client has an object open. A walk over objects normally stops after about a second and
/// returns a cursor to continue from.
///
/// # Errors
/// Fails if the brick cannot be read. A single unreadable object is reported in the page instead.
pub fn page(
    brick: &Brick,
    is_open: &dyn Fn(Gfid) -> bool,
    request: &CheckRequest,
) -> Result<CheckPage, BrickError> {
    let ask = request.ask();
    if ask == CheckAsk::CheckLeftovers {
        return Ok(CheckPage {
            leftovers: brick.leftovers()?,
            ..CheckPage::default()
        });
    }
    if ask == CheckAsk::CheckUsage {
        if request.after.is_none() {
            brick.begin_audit();
        }
        let result = brick.audit_result();
        return Ok(CheckPage {
            next: result.is_none().then(CheckCursor::default),
            miscounted: result.iter().flatten().map(|it| it.0).collect(),
            ..CheckPage::default()
        });
    }
    if ask == CheckAsk::CheckPointers {
        return pointers::lookup_pointers(brick, &request.gfids);
    }
    let cursor = request.after.clone().unwrap_or_default();
    if ask == CheckAsk::CheckProgress {
        return match (request.taken, request.xattr_room) {
            (true, _) => disk_usage(brick, cursor.bucket),
            (false, 0) => Ok(CheckPage::default()),
            (false, _) => find_oversized(brick, request, &cursor),
        };
    }
    let source = match ask {
        CheckAsk::CheckSome | CheckAsk::CheckExplain => GfidSource::List {
            gfids: &request.gfids,
            next: cursor.index as usize,
        },
        _ => GfidSource::Handles(Handles::after(brick, request, &cursor)),
    };
    let pager = Pager {
        brick,
        is_open,
        ask,
        started: mortar_sys::now(),
        page: CheckPage {
            tells_pointers: true,
            order: request.order,
            ..CheckPage::default()
        },
    };
    pager.run(source, cursor)
}

/// Estimates the disk space that a brick's objects use. Each call scans for about a second and
/// returns the usage of the objects scanned, plus a cursor if more remain. `from` is the previous
/// call's cursor (the number of a `.mortar/handle` subdirectory), or 0 to start a new scan.
fn disk_usage(brick: &Brick, mut from: u32) -> Result<CheckPage, BrickError> {
    let started = mortar_sys::now();
    let mut page = CheckPage::default();
    let mut taken = DiskSpace::default();
    if from == 0 {
        brick.clear_check_cache();
    }
    while let Some(bucket) = brick.bucket_from(from)? {
        from = bucket + 1;
        if started.elapsed() >= PAGE_TIME {
            page.next = Some(CheckCursor {
                bucket,
                ..CheckCursor::default()
            });
            break;
        }
        let more = brick.bucket_usage(bucket)?;
        taken.bytes += more.bytes;
        taken.objects += more.objects;
    }
    page.taken = Some(taken);
    Ok(page)
}

/// Checks the object whose metadata is in `step` against the file system `limits`. Returns the
/// first exceeded limit as text, such as "1024 bytes per symlink", or `None` if the object fits.
/// Does not check the space for xattrs.
fn exceeded_limit(step: &HealObjectStep, limits: Limits) -> Option<String> {
    let object = step.object.unwrap_or_default();
    let acls = step.xattrs.iter();
    let acl = acls.map(|it| acl_entries(&it.name, it.value.len())).max();
    let mtime = object.mtime.unwrap_or_default().secs.max(0).cast_unsigned();
    let links = if object.is_dir() { 0 } else { object.nlink };
    let size = if object.is_file() { object.size } else { 0 };
    let (target, acl) = (step.target.len() as u64, acl.unwrap_or(0) as u64);
    let measures = [
        (target, limits.symlink_bytes.into(), "bytes per symlink"),
        (size, limits.file_bytes, "bytes per file"),
        (links.into(), limits.links.into(), "hard links per file"),
        (acl, limits.acl_entries.into(), "entries per ACL"),
        (mtime, limits.time_secs, "seconds since 1970 in a timestamp"),
    ];
    let mut measures = measures.into_iter();
    let (_, limit, unit) = measures.find(|(found, limit, _)| (1..*found).contains(limit))?;
    Some(format!("{limit} {unit}"))
}

/// Looks for an object that exceeds `request.xattr_room` or `request.limits`. Each call scans for
/// about a second, and returns a cursor if objects remain.
fn find_oversized(
    brick: &Brick,
    request: &CheckRequest,
    cursor: &CheckCursor,
) -> Result<CheckPage, BrickError> {
    let started = mortar_sys::now();
    let mut handles = Handles::after(brick, request, cursor);
    let mut page = CheckPage::default();
    while let Some(gfid) = handles.next()? {
        let step = match brick.heal_object(gfid) {
            Ok(step) => step,
            Err(error) if is_absent(&error) => continue,
            Err(error) => return Err(error),
        };
        let exceeded = exceeded_limit(&step, request.limits.unwrap_or_default());
        let sizes = step
            .xattrs
            .iter()
            .map(|it| xattr_bytes(&it.name, it.value.len()));
        if exceeded.is_some() || sizes.sum::<usize>() > request.xattr_room as usize {
            page.exceeded = exceeded.unwrap_or_default();
            page.oversized = Some(brick.path_of(gfid).unwrap_or_else(|| gfid.to_string()));
            break;
        }
        if started.elapsed() >= PAGE_TIME {
            page.next = Some(CheckCursor {
                bucket: handle_bucket(gfid),
                gfid: Some(gfid),
                ..CheckCursor::default()
            });
            break;
        }
    }
    Ok(page)
}

/// The source of the gfids to check.
enum GfidSource<'a> {
    Handles(Handles<'a>),
    List { gfids: &'a [Gfid], next: usize },
}

/// Iterates over all gfids of a brick: the root first, then by handle directory.
struct Handles<'a> {
    brick: &'a Brick,
    order: CheckOrder,
    bucket: u32,
    after: Gfid,
    ready: VecDeque<Gfid>,
    /// Whether file content will be read, and so is worth prefetching.
    reads_content: bool,
    /// Number of gfids at the front of `ready` that have been prefetched.
    prefetched: usize,
}

impl<'a> Handles<'a> {
    fn after(brick: &'a Brick, request: &CheckRequest, cursor: &CheckCursor) -> Self {
        let after = cursor.gfid.unwrap_or(Gfid::ROOT);
        let mut ready = VecDeque::new();
        if request.after.is_none() {
            brick.clear_check_cache();
            ready.push_back(Gfid::ROOT);
        } else if cursor.part.is_some() {
            ready.push_back(after);
        }
        Handles {
            brick,
            order: request.order(),
            bucket: cursor.bucket,
            after,
            ready,
            reads_content: request.ask() == CheckAsk::CheckWalk,
            prefetched: 0,
        }
    }

    fn next(&mut self) -> Result<Option<Gfid>, BrickError> {
        while self.ready.is_empty() {
            let batch =
                self.brick
                    .handles_after(self.order, self.bucket, self.after, OBJECTS_MAX)?;
            if batch.is_empty() {
                match self.brick.bucket_from(self.bucket.saturating_add(1))? {
                    Some(bucket) => (self.bucket, self.after) = (bucket, Gfid::default()),
                    None => return Ok(None),
                }
            }
            self.ready.extend(batch);
        }
        if self.reads_content && self.prefetched == 0 {
            for gfid in self.ready.iter().take(FETCHED_FILES) {
                self.brick.prefetch(*gfid, FETCHED_BYTES);
                self.prefetched += 1;
            }
        }
        self.prefetched = self.prefetched.saturating_sub(1);
        let next = self.ready.pop_front();
        self.after = next.unwrap_or(self.after);
        Ok(next)
    }
}

/// The result of checking one object: complete, or to be continued in the next page.
enum ObjectOutcome {
    Complete(Box<CheckedObject>),
    Partial(CheckPart),
    /// The object was removed during the walk.
    Gone,
}

struct Pager<'a> {
    brick: &'a Brick,
    is_open: &'a dyn Fn(Gfid) -> bool,
    ask: CheckAsk,
    started: Instant,
    page: CheckPage,
}

impl Pager<'_> {
    fn run(
        mut self,
        mut source: GfidSource<'_>,
        mut cursor: CheckCursor,
    ) -> Result<CheckPage, BrickError> {
        let mut part = cursor.part.take();
        loop {
            let next = match &mut source {
                GfidSource::Handles(handles) => handles.next()?,
                GfidSource::List { gfids, next } => gfids.get(*next).copied(),
            };
            let Some(gfid) = next else {
                return Ok(self.page);
            };
            (cursor.bucket, cursor.gfid) = (handle_bucket(gfid), Some(gfid));
            match self.check_object(gfid, part.take()) {
                ObjectOutcome::Partial(rest) => cursor.part = Some(rest),
                ObjectOutcome::Complete(object) => self.page.objects.push(*object),
                ObjectOutcome::Gone => {}
            }
            if let (GfidSource::List { next, .. }, None) = (&mut source, &cursor.part) {
                *next += 1;
                cursor.index = *next as u32;
            }
            if cursor.part.is_some() || self.is_full() {
                self.page.next = Some(cursor);
                return Ok(self.page);
            }
        }
    }

    fn is_full(&self) -> bool {
        self.page.objects.len() >= OBJECTS_MAX
            || self.page.names.len() >= NAMES_BYTES_MAX
            || self.started.elapsed() >= PAGE_TIME
    }

    fn check_object(&mut self, gfid: Gfid, part: Option<CheckPart>) -> ObjectOutcome {
        let outcome = self.try_check_object(gfid, part.unwrap_or_default());
        let some = matches!(self.ask, CheckAsk::CheckSome | CheckAsk::CheckExplain);
        match outcome {
            Ok(outcome) => outcome,
            Err(error) if !is_absent(&error) => ObjectOutcome::Complete(Box::new(CheckedObject {
                gfid: Some(gfid),
                problem: error.to_string(),
                ..CheckedObject::default()
            })),
            // A request for specific gfids needs to know that the object is missing.
            Err(_) if some => ObjectOutcome::Complete(Box::new(CheckedObject {
                gfid: Some(gfid),
                ..CheckedObject::default()
            })),
            Err(_) => ObjectOutcome::Gone,
        }
    }

    fn try_check_object(
        &mut self,
        gfid: Gfid,
        mut part: CheckPart,
    ) -> Result<ObjectOutcome, BrickError> {
        let step = self.brick.heal_object(gfid)?;
        self.page
            .pointers
            .extend(pointers::pointer_record(gfid, &step));
        let mut checked = self.attributes(gfid, &step);
        let mode = step.object.as_ref().map_or(0, |object| object.mode) & libc::S_IFMT;
        let whole = match mode {
            libc::S_IFDIR => self.checksum_entries(gfid, &mut part, &mut checked)?,
            libc::S_IFREG if matches!(self.ask, CheckAsk::CheckWalk | CheckAsk::CheckSome) => {
                let size = step.object.map_or(0, |object| object.size);
                self.checksum_content(gfid, size, &mut part)?
            }
            _ => true,
        };
        if !whole {
            return Ok(ObjectOutcome::Partial(part));
        }
        checked.content = part.sum;
        if self.ask == CheckAsk::CheckExplain {
            checked.path = self.brick.path_of(gfid).unwrap_or_default();
        }
        Ok(ObjectOutcome::Complete(Box::new(checked)))
    }

    /// Builds the metadata summary of an object that `volume check` compares between replicas.
    /// `step` holds the object's attributes and xattrs; fields that may legitimately differ, such
    /// as atime, are cleared. For an unlinked object, the summary also says whether it is marked as
    /// an orphan and still open.
    fn attributes(&self, gfid: Gfid, step: &HealObjectStep) -> CheckedObject {
        let mut object = step.object.unwrap_or_default();
        (object.blocks, object.atime, object.presence) = (0, None, 0);
        object.mtime = self.brick.flushed_mtime(gfid).or(object.mtime);
        let is_dir = object.is_dir();
        // The orphan flag is irrelevant for a file that is still linked.
        let marked = (is_dir || object.nlink == 0) && self.brick.is_marked_orphan(gfid);
        let nameless = if is_dir { marked } else { object.nlink == 0 };
        let links = match (is_dir, nameless) {
            (true, false) => u32::from(gfid != Gfid::ROOT),
            (true, true) => 0,
            (false, _) => object.nlink,
        };
        if is_dir {
            (object.size, object.nlink) = (0, 0);
        }
        let orphan = match (nameless, marked) {
            (false, _) => CheckedOrphan::CheckedNamed,
            (true, false) => CheckedOrphan::CheckedUnmarked,
            (true, true) if (self.is_open)(gfid) => CheckedOrphan::CheckedOpen,
            (true, true) => CheckedOrphan::CheckedIdle,
        };
        CheckedObject {
            gfid: Some(gfid),
            object: Some(object),
            user_xattrs: Some(sum_of_xattrs(&step.xattrs)),
            target: xxh3_64(&step.target),
            links,
            orphan: orphan.into(),
            ..CheckedObject::default()
        }
    }

    /// Checksums a file's content, resuming from the progress saved in `part`. Returns `false` if
    /// the request's time budget ran out before EOF.
    ///
    /// Holes are not read, and zeros count as holes, because replicas may differ in allocation.
    fn checksum_content(
        &mut self,
        gfid: Gfid,
        size: u64,
        part: &mut CheckPart,
    ) -> Result<bool, BrickError> {
        while part.offset < size {
            if self.started.elapsed() >= PAGE_TIME {
                return Ok(false);
            }
            let piece = (size - part.offset).min(PIECE_BYTES);
            let hole = match piece < HOLES_FROM_BYTES {
                true => 0,
                false => match self.brick.next_extent(gfid, part.offset)? {
                    Some((_, len, true)) => len,
                    Some(_) => 0,
                    // The file was truncated concurrently.
                    None => return Ok(true),
                },
            };
            if hole >= piece {
                let pieces = (hole / PIECE_BYTES).max(1);
                part.offset = part.offset.saturating_add(pieces * PIECE_BYTES);
                continue;
            }
            let sum = self.brick.checksum(gfid, part.offset, piece)?;
            self.page.bytes += piece;
            if sum != sum_of_zeros(piece) {
                part.sum = xxh3_64_with_seed(&sum.to_le_bytes(), part.sum ^ part.offset);
            }
            part.offset += piece;
        }
        Ok(true)
    }

    fn leads_to_directory(&self, pointer: Gfid) -> bool {
        let text = self.brick.read_link(pointer).unwrap_or_default();
        Pointer::from_text(&text).is_some_and(|it| it.file_type == libc::S_IFDIR)
    }

    /// Checksums the entries of directory `gfid`, so that `volume check` can compare replicas.
    /// `part` holds the running checksum and the position to resume at. Also adds the entries'
    /// gfids to the reply, and records entries that lack a gfid in `checked`.
    ///
    /// Returns `true` at the end of the directory, or `false` if the reply reached its size or time
    /// limit first. A `CheckExplain` request always reads the whole directory.
    fn checksum_entries(
        &mut self,
        gfid: Gfid,
        part: &mut CheckPart,
        checked: &mut CheckedObject,
    ) -> Result<bool, BrickError> {
        // A directory that holds pointers has the path of the directory that it belongs to.
        let path = gfid.is_pointer().then(|| self.brick.path_of(gfid));
        let remote = path.flatten().and_then(|path| enclosing_remote_dir(&path));
        loop {
            let page = self.brick.read_dir(&ReadDir {
                gfid: Some(gfid),
                after_hash: part.after_hash,
                after_name: part.after_name.clone().into(),
                max_bytes: DIR_PAGE_BYTES,
                plus: false,
                named_as: None,
            })?;
            for entry in &page.entries {
                let leads_to = entry.gfid.unwrap_or_default();
                let seed = xxh3_64(&leads_to.to_bytes()) ^ u64::from(entry.r#type);
                // Addition makes the checksum independent of entry order.
                let sum = xxh3_64_with_seed(&entry.name, seed);
                part.sum = part.sum.wrapping_add(sum);
                part.names += 1;
                self.page.names.extend_from_slice(&leads_to.to_bytes());
                if gfid.is_link_dir() && !leads_to.is_link_dir() {
                    self.page.away.push(CheckedPointer {
                        object: entry.gfid,
                        away: entry.name.to_vec(),
                        ..CheckedPointer::default()
                    });
                }
                if let Some(below) = remote.filter(|_| self.leads_to_directory(leads_to)) {
                    let pointer = entry.gfid;
                    self.page.nested.push(CheckedNesting { pointer, below });
                }
                let explains = self.ask == CheckAsk::CheckExplain;
                if explains && checked.names.len() < EXPLAINED_NAMES_MAX {
                    checked.names.push(CheckedName {
                        name: String::from_utf8_lossy(&entry.name).into_owned(),
                        gfid: entry.gfid,
                    });
                }
            }
            if let Some(last) = page.entries.last() {
                (part.after_hash, part.after_name) = (last.hash, last.name.to_vec());
            }
            if page.end || page.entries.is_empty() {
                break;
            }
            if self.is_full() && self.ask != CheckAsk::CheckExplain {
                return Ok(false);
            }
        }
        checked.strays = self.brick.strays_in(gfid, part.names)?;
        Ok(true)
    }
}

fn sum_of_xattrs(xattrs: &[Xattr]) -> u64 {
    let mut xattrs: Vec<&Xattr> = xattrs.iter().collect();
    xattrs.sort_by(|a, b| a.name.cmp(&b.name));
    xattrs.iter().fold(0, |sum, xattr| {
        let name = xxh3_64_with_seed(&xattr.name, sum);
        xxh3_64_with_seed(&xattr.value, name)
    })
}

fn is_absent(error: &BrickError) -> bool {
    matches!(
        error,
        BrickError::Refused {
            error: FsError::NotFound | FsError::Stale | FsError::NotDirectory,
            ..
        }
    )
}

/// Returns the checksum of `len` zero bytes, so that an all-zero chunk of a file can be recognized
/// and treated as a hole. `len` is at most 8 MiB.
fn sum_of_zeros(len: u64) -> u64 {
    static PIECE: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    let sum = |len: u64| xxh3_64(&vec![0; len as usize]);
    match len {
        PIECE_BYTES => *PIECE.get_or_init(|| sum(PIECE_BYTES)),
        len => sum(len),
    }
}
