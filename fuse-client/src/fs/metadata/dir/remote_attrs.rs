//! Fetches the attributes of directory entries whose objects are stored in other replica sets than
//! the directory. The sets are queried in parallel, with many objects per request.

use std::collections::BTreeMap;

use mortar_client::session::{Call, Idempotency};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, Object, Op, ReadDirPage, op};

use super::ListingDetail;
use crate::fs::{Fs, FsResult};

/// Maximum number of objects in one request.
const BATCH_MAX: usize = 64;

/// The result of fetching the attributes of one entry.
#[derive(Clone, Copy, Debug)]
enum RemoteAttrs {
    Object(Object),
    Deleted,
    /// The replica set is down, or the object may have migrated. The entry is listed without
    /// attributes.
    Unknown,
}

impl Fs {
    /// Fills in the attributes of those entries in a READDIRPLUS `page` whose objects are stored in
    /// other replica sets than the directory. Clears the gfid of an entry whose object was deleted.
    /// An entry gets no attributes if its object's set is down or the object may have migrated.
    /// Does nothing for a plain READDIR.
    ///
    /// # Errors
    /// If a replica set replies with an unexpected error or an empty result.
    pub(super) fn fill_remote_attrs(
        &self,
        caller: Caller,
        directory: Gfid,
        page: &mut ReadDirPage,
        detail: ListingDetail,
    ) -> FsResult<()> {
        if detail == ListingDetail::Names {
            return Ok(());
        }
        let mut lacking: BTreeMap<SetIndex, Vec<(usize, Gfid)>> = BTreeMap::new();
        for (at, entry) in page.entries.iter_mut().enumerate() {
            if let (None, Some(gfid)) = (&entry.object, entry.gfid) {
                let set =
                    SetIndex::from_home(entry.home).unwrap_or_else(|| self.homes().home_of(gfid));
                entry.object = self.leased_object(set, gfid);
                if entry.object.is_none() {
                    lacking.entry(set).or_default().push((at, gfid));
                }
            }
        }
        let fetch = |(set, wanted): (&SetIndex, &Vec<(usize, Gfid)>)| {
            let gfids: Vec<Gfid> = wanted.iter().map(|(_, gfid)| *gfid).collect();
            self.fetch_attrs_from_set(caller, directory, *set, &gfids)
        };
        let found: Vec<FsResult<Vec<RemoteAttrs>>> = match lacking.len() {
            0 => return Ok(()),
            1 => lacking.iter().map(fetch).collect(),
            _ => std::thread::scope(|scope| {
                let threads: Vec<_> = (lacking.iter())
                    .map(|wanted| scope.spawn(move || fetch(wanted)))
                    .collect();
                let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
                    thread.join().unwrap_or(Err(FsError::Io))
                };
                threads.into_iter().map(join).collect()
            }),
        };
        for (wanted, found) in lacking.values().zip(found) {
            for ((at, _), found) in wanted.iter().zip(found?) {
                let entry = &mut page.entries[*at];
                match found {
                    RemoteAttrs::Object(object) => entry.object = Some(object),
                    RemoteAttrs::Deleted => entry.gfid = None,
                    RemoteAttrs::Unknown => {}
                }
            }
        }
        Ok(())
    }

    /// Fetches the attributes of `gfids` from the replica set `set` and updates the inode cache.
    /// Returns one result per gfid, in order. The result is `Unknown` if the set is down, or if a
    /// missing object may have been migrated or lost rather than deleted.
    fn fetch_attrs_from_set(
        &self,
        caller: Caller,
        directory: Gfid,
        set: SetIndex,
        gfids: &[Gfid],
    ) -> FsResult<Vec<RemoteAttrs>> {
        let session = self.router.session_with(set)?;
        self.change_logger()
            .flush_objects(caller, &session, gfids)?;
        let layout = self.router.layout();
        // Under a lease, the name may be that of a local file which was replaced a moment ago.
        let may_exist = set == self.homes().home_of(directory)
            || layout.is_some_and(|it| it.has_migrated() || it.was_lost(set));
        let missing = if may_exist {
            RemoteAttrs::Unknown
        } else {
            RemoteAttrs::Deleted
        };
        let mut found = Vec::new();
        while found.len() < gfids.len() {
            let fetch = |gfid: &Gfid| Op {
                op: Some(op::Op::Getattr(GetAttr {
                    gfid: Some(*gfid),
                    is_optional: true,
                    ..GetAttr::default()
                })),
            };
            let ops = gfids[found.len()..].iter().take(BATCH_MAX).map(fetch);
            let call = Call::new(caller, ops.collect(), Idempotency::Read);
            let Some(reply) = session.call_unless_down(&call)? else {
                found.resize(gfids.len(), RemoteAttrs::Unknown);
                break;
            };
            if reply.results.is_empty() {
                return Err(FsError::Io);
            }
            // The request stops at the first missing object.
            for result in &reply.results {
                found.push(match (result.objects.first(), result.errno) {
                    (Some(object), 0) if object.mode != 0 => {
                        self.inodes.update_attrs(object, reply.sent_at);
                        RemoteAttrs::Object(*object)
                    }
                    (_, 0 | libc::ESTALE) => missing,
                    // The object is outside the quota of a confined client, or delegated to another
                    // mount.
                    (_, libc::EACCES | libc::EAGAIN) => RemoteAttrs::Unknown,
                    (_, errno) => return Err(FsError::from_errno(errno)),
                });
            }
        }
        Ok(found)
    }
}
