//! Reads the small files of a directory in batches.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | Only files whose key is held are added. | A read that nobody wants recalls another mount's write lease. |
//! | The data is valid only while that key is held without a break. | A delayed reply supplies old bytes. |
//! | Batches grow only as their files are read, in any order. | One `cat` in a Maildir reads 64 messages. |
//! | The wanted file is first, and other errors are ignored. | A damaged neighbour fails a good read. |

use std::collections::BTreeMap;

use bytes::Bytes;
use mortar_client::lease::KeyTenure;
use mortar_client::session::{CallReply, Idempotency};
use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{Caller, Object, Read, op, result};
use mortar_sys::{HashMap, Mutex, now_ms};

use super::handles::File;
use crate::fs::{Fs, FsResult};

const FILE_BYTES_MAX: u64 = 64 << 10;
const BATCH_FILES_MAX: usize = 64;
const BATCH_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of directory entries that are considered for one batch.
const CANDIDATES_MAX: usize = 512;
const CACHED_BYTES_MAX: u64 = 16 << 20;
const CACHED_FILES_MAX: usize = 4096;
/// A file that is used pays for reading this many more.
const CREDIT_PER_HIT: usize = 2;
const CREDIT_MAX: usize = 4 * BATCH_FILES_MAX;

/// The files that a mount has read ahead. Locked before a session's lease cache.
#[derive(Debug, Default)]
pub(in crate::fs) struct SmallFiles(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    files: HashMap<Gfid, Content>,
    by_age: BTreeMap<u64, Gfid>,
    bytes: u64,
    credit: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Version {
    key: (SetIndex, KeyTenure),
    data_counter: u64,
    size: u64,
}

#[derive(Debug)]
struct Content {
    version: Version,
    age: u64,
    /// `None` while the read is in flight, or if it has failed.
    bytes: Option<Bytes>,
}

impl Version {
    fn of_small(set: SetIndex, (object, tenure): (&Object, KeyTenure)) -> Option<Version> {
        (object.is_file() && (1..=FILE_BYTES_MAX).contains(&object.size)).then_some(Version {
            key: (set, tenure),
            data_counter: object.data_counter,
            size: object.size,
        })
    }
}

impl State {
    fn reserve(&mut self, file: Gfid, version: Version) {
        self.remove(file);
        let age = self.by_age.last_key_value().map_or(0, |it| it.0 + 1);
        self.by_age.insert(age, file);
        self.files.insert(
            file,
            Content {
                version,
                age,
                bytes: None,
            },
        );
        (self.bytes, self.credit) = (self.bytes + version.size, self.credit.saturating_sub(1));
        while (self.bytes > CACHED_BYTES_MAX || self.files.len() > CACHED_FILES_MAX)
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.remove(oldest);
        }
    }

    fn remove(&mut self, file: Gfid) {
        if let Some(content) = self.files.remove(&file) {
            self.by_age.remove(&content.age);
            self.bytes -= content.version.size;
        }
    }
}

/// Reads ahead the small files next to one that is being read, and serves their reads.
#[derive(Clone, Copy)]
pub(super) struct SmallFileReader<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor that prefetches several small files in one request.
    pub(super) fn small_file_reader(&self) -> SmallFileReader<'_> {
        SmallFileReader { fs: self }
    }
}

impl SmallFileReader<'_> {
    /// Returns the data for `read` if it was prefetched together with another small file. Frees the
    /// prefetched data once a read reaches its end.
    pub(super) fn take_read_ahead(self, read: &Read) -> Option<Bytes> {
        let file = read.gfid?;
        let session = self.fs.session_of(read.gfid?).ok()?;
        let mut state = self.fs.small_files.0.lock();
        let content = state.files.get(&file)?;
        let current = session
            .leased()?
            .unchanged(file, now_ms())
            .and_then(|it| Version::of_small(session.set(), it));
        let size = content.version.size;
        let [start, end] = [read.offset, read.offset.saturating_add(read.len.into())]
            .map(|it| it.min(size) as usize);
        let bytes = content
            .bytes
            .as_ref()
            .filter(|_| current == Some(content.version))
            .map(|it| it.slice(start..end));
        if bytes.is_none() || end as u64 == size {
            state.remove(file);
            state.credit = CREDIT_MAX.min(state.credit + CREDIT_PER_HIT);
        }
        bytes
    }

    /// Sends `read`, a read of `file`, in one request with reads that prefetch other small files.
    /// Returns the reply, or `None` if there is nothing to prefetch or `read` itself has failed.
    pub(super) fn read_with_neighbours(
        self,
        caller: Caller,
        file: &File,
        read: Read,
    ) -> FsResult<Option<CallReply>> {
        let Some(batch) = self.choose_batch(&read).filter(|it| !it.is_empty()) else {
            return Ok(None);
        };
        let others = batch.iter().map(|(gfid, version)| Read {
            gfid: Some(*gfid),
            offset: 0,
            len: version.size as u32,
        });
        let ops = std::iter::once(read)
            .chain(others)
            .map(op::Op::Read)
            .collect();
        let reply = self
            .fs
            .send_ops_for_files(&[file], caller, ops, &[], Idempotency::Read)?;
        let mut payload = &reply.payload[..];
        let mut parts = reply.results.iter().map_while(|result| {
            let Some(result::Ok::PayloadLen(len)) = result.ok else {
                return None;
            };
            Some((
                result.objects.first()?.data_counter,
                payload.split_off(..len as usize)?,
            ))
        });
        if parts.next().is_none() {
            return Ok(None);
        }
        let mut state = self.fs.small_files.0.lock();
        for (gfid, version) in batch {
            let part = parts
                .next()
                .filter(|it| (it.0, it.1.len() as u64) == (version.data_counter, version.size));
            if let Some(content) = state
                .files
                .get_mut(&gfid)
                .filter(|it| it.version == version)
            {
                // A slice would keep the whole reply in memory.
                content.bytes = part.map(|it| Bytes::copy_from_slice(it.1));
            }
        }
        Ok(Some(reply))
    }

    /// Returns the small files to prefetch in the same request as `read`, and reserves space for
    /// them in the cache.
    fn choose_batch(self, read: &Read) -> Option<Vec<(Gfid, Version)>> {
        let file = read.gfid.filter(|_| read.offset == 0)?;
        let session = self.fs.session_of(file).ok()?;
        let now_ms = now_ms();
        let mut state = self.fs.small_files.0.lock();
        let cache = session.leased()?;
        let version_of = |it| Version::of_small(session.set(), cache.unchanged(it, now_ms)?);
        let mut bytes = version_of(file)?.size.max(read.len.into());
        let is_missing = |(gfid, version): &(Gfid, Version)| {
            state
                .files
                .get(gfid)
                .is_none_or(|it| it.version != *version)
                && !self
                    .fs
                    .inodes
                    .has_pages(self.fs.inodes.node(*gfid), version.data_counter)
        };
        let candidates = cache
            .neighbours(file)
            .take(CANDIDATES_MAX)
            .filter_map(|it| Some((it, version_of(it)?)));
        let batch = Vec::from_iter(
            candidates
                .filter(is_missing)
                .take(state.credit.clamp(1, BATCH_FILES_MAX - 1))
                .take_while(|it| {
                    bytes += it.1.size;
                    bytes <= BATCH_BYTES_MAX
                }),
        );
        batch.iter().for_each(|it| state.reserve(it.0, it.1));
        Some(batch)
    }
}
