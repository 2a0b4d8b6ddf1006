//! Lists `.snaps` and the directories in snapshots. A cookie alone says where a listing resumes, so
//! a listing needs no handle and survives a restart of the client.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mortar_client::session::{Call, Idempotency};
use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::data::op::Op;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{Caller, HealObjectStep};
use mortar_proto::mount::SnapshotInode;
use mortar_proto::registry::FolderId;
use prost::Message;

use super::SnapshotReader;
use super::privileges::is_guarded_device;
use super::{Cached, TIMEOUT, child_of, read_of, root_of};
use crate::cache::NodeId;
use crate::fs::{AddOutcome, DirSink, FsResult, ListedEntry, ListingDetail};

/// A cookie has the top bits of a name's hash, and this many bits to number the names that share
/// them.
const INDEX_BITS: u32 = 4;
const DROPPED_HASH_BITS: u32 = INDEX_BITS + 2;
/// The lower cookies are the start, `.` and `..`.
const FIRST_COOKIE: u64 = 3;
/// Maximum number of headers fetched for one READDIRPLUS. That many entries with attributes fit
/// into a page.
const HEADERS_MAX: usize = 24;

struct Listed {
    cookie: u64,
    name: Bytes,
    kind: u32,
    inode: SnapshotInode,
    cached: Cached,
}

impl SnapshotReader<'_> {
    /// Fills `sink` with the entries of `.snaps`, or of a directory in it, that follow the cookie
    /// `offset`.
    pub(crate) fn readdir(
        self,
        caller: Caller,
        node: NodeId,
        offset: u64,
        detail: ListingDetail,
        sink: &mut dyn DirSink,
    ) -> FsResult<()> {
        let mut entries = self.list(caller, node, offset)?;
        entries.retain(|it| it.cookie > offset);
        let directory = self.fs.snapshot_inodes.get(node)?.0;
        if detail == ListingDetail::Attributes && !super::secondary::is_root(&directory) {
            entries.truncate(HEADERS_MAX);
            self.check_shown(&directory)
                .into_iter()
                .for_each(|it| self.fetch_headers(caller, it, &mut entries));
        }
        for Listed {
            cookie,
            name,
            kind,
            inode,
            cached,
        } in entries
        {
            let counted = cached
                .header
                .as_ref()
                .is_some_and(|it| !is_guarded_device(&inode, it))
                .then(|| self.count_lookup(caller, inode, cached, TIMEOUT));
            let plus = counted.and_then(Result::ok).map(|it| (it.node, it.attrs));
            if sink.add(ListedEntry {
                name: &name,
                cookie,
                ino: self.ino_of(inode.node, inode.gfid),
                plus,
                timeout: TIMEOUT,
                kind,
            }) == AddOutcome::Full
            {
                plus.iter()
                    .for_each(|it| self.fs.snapshot_inodes.forget(it.0, 1));
                break;
            }
        }
        Ok(())
    }

    /// Returns `.`, `..` and one page of the entries of `node`. The page includes the position
    /// `offset`, so the caller must drop the entries up to that cookie.
    fn list(self, caller: Caller, node: NodeId, offset: u64) -> FsResult<Vec<Listed>> {
        let (directory, Cached { home, .. }) = self.fs.snapshot_inodes.get(node)?;
        let plain = |cookie, name: &str, inode| Listed {
            cookie,
            name: name.to_owned().into(),
            kind: libc::S_IFDIR,
            inode,
            cached: Cached::default(),
        };
        let mut entries = vec![
            plain(1, ".", directory),
            plain(
                2,
                "..",
                SnapshotInode {
                    node: directory.parent,
                    gfid: self
                        .fs
                        .snapshot_inodes
                        .get(NodeId(directory.parent))
                        .map_or(directory.gfid, |it| it.0.gfid),
                    ..directory
                },
            ),
        ];
        if directory.number == 0 {
            entries.extend(self.snapshots_of(caller, &directory)?.iter().map(|it| {
                plain(
                    FIRST_COOKIE + u64::from(it.number),
                    &it.name,
                    root_of(&directory, it),
                )
            }));
            return Ok(entries);
        }
        let from = offset.saturating_sub(FIRST_COOKIE) >> INDEX_BITS << DROPPED_HASH_BITS;
        let (Answer::Readdir(page), _) = self.ask_about(caller, node, What::List(from))? else {
            return Err(FsError::Io);
        };
        for group in page
            .entries
            .chunk_by(|one, other| (one.hash ^ other.hash) >> DROPPED_HASH_BITS == 0)
        {
            if group.len() > 1 << INDEX_BITS {
                return Err(FsError::Io);
            }
            let cookies = FIRST_COOKIE + (group[0].hash >> DROPPED_HASH_BITS << INDEX_BITS)..;
            entries.extend(cookies.zip(group).map(|(cookie, it)| Listed {
                cookie,
                name: it.name.clone(),
                kind: it.r#type << 12,
                inode: child_of(&directory, it.gfid),
                cached: Cached {
                    header: None,
                    home: SetIndex::from_home(it.home).or(home),
                },
            }));
        }
        Ok(entries)
    }

    /// Fetches the attributes of `entries`, the directory entries of a snapshot, with one request
    /// to each replica set. Errors are ignored: the kernel looks up an entry that is listed without
    /// attributes.
    fn fetch_headers(self, caller: Caller, folder: FolderId, entries: &mut [Listed]) {
        let mut by_set = BTreeMap::<_, Vec<_>>::new();
        entries
            .iter_mut()
            .for_each(|it| by_set.entry(it.cached.home).or_default().push(it));
        for set in self.fs.router.sets() {
            let Some(group) = by_set.remove(&Some(set)) else {
                continue;
            };
            let read = |it: &SnapshotInode| {
                Op::SnapshotRead(read_of(folder, it.gfid, What::Header(true))).into()
            };
            let call = Call::new(
                caller,
                group.iter().map(|it| read(&it.inode)).collect(),
                Idempotency::Read,
            );
            let Ok(Some(reply)) = self
                .fs
                .router
                .session_with(set)
                .and_then(|it| it.call_unless_down(&call))
            else {
                continue;
            };
            for (entry, result) in group.into_iter().zip(reply.results) {
                entry.cached.header = result
                    .into_bytes()
                    .ok()
                    .and_then(|it| HealObjectStep::decode(&it[..]).ok())
                    .map(Arc::new);
            }
        }
    }
}
