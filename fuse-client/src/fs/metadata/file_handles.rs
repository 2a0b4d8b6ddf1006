//! Resolves the file handles of an NFS server, or of open_by_handle_at(2), after the kernel has
//! evicted their inodes. The kernel then looks up "." in the node, and ".." to find the path of a
//! directory.
//!
//! A node ID is half of a gfid, so the replica sets must search for the rest. That keeps handles
//! valid across remounts, and on every mount of the volume.

use std::time::Duration;

use mortar_client::session::{Call, CallReply, Idempotency};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::search::What;
use mortar_proto::data::{Caller, GetAttr, Object, Op, Search, op, result};

use crate::cache::NodeId;
use crate::fs::{Entry, Fs, FsResult};

/// Number of searches of all replica sets, or of a directory's parent. One can miss an object that
/// migrates or is renamed meanwhile.
const ATTEMPTS: usize = 2;

/// The reply to a [`Search`].
struct Found {
    gfid: Gfid,
    home: u32,
    link_group: u64,
}

impl Fs {
    /// Handles a FUSE LOOKUP of "." and returns the entry of `node` itself. The inode need not be
    /// in the inode table.
    pub(super) fn lookup_self(&self, caller: Caller, node: NodeId) -> FsResult<Entry> {
        if let Ok(gfid) = self.inodes.gfid(node) {
            return self.anonymous_entry(caller, gfid);
        }
        // The other sets need not update their indexes if one has the object in its own.
        let is_distributed = self.router.layout().is_some();
        let searches = match is_distributed {
            true => vec![
                What::IndexedIno(node.0),
                What::Ino(node.0),
                What::Ino(node.0),
            ],
            false => vec![What::Ino(node.0)],
        };
        for what in searches {
            if let Some(found) = self.query_sets(caller, search(what, 0), None)? {
                return self.entry_of_found(caller, &found);
            }
        }
        Err(FsError::Stale)
    }

    /// Handles a LOOKUP of ".." in the directory `node`.
    pub(super) fn lookup_parent(&self, caller: Caller, node: NodeId) -> FsResult<Entry> {
        let directory = self.inodes.gfid(node)?;
        for _ in 0..ATTEMPTS {
            let home = Some(self.homes().home_of(directory));
            let mut found = self.query_sets(caller, search(What::ParentOf(directory), 0), home)?;
            if let Some(pointer) = found.take_if(|it| it.gfid.is_pointer()) {
                let query = search(What::ParentOf(pointer.gfid), pointer.link_group);
                found = self.query_sets(caller, query, SetIndex::from_home(pointer.home))?;
            }
            if let Some(found) = found {
                return self.entry_of_found(caller, &found);
            }
        }
        Err(FsError::Stale)
    }

    /// Searches the replica sets in turn for the object of `query`, starting with `first`, and
    /// returns it if one has it. Waits for the sets that are down only if no other has the object.
    fn query_sets(
        &self,
        caller: Caller,
        query: Search,
        first: Option<SetIndex>,
    ) -> FsResult<Option<Found>> {
        let get = op::Op::Getattr(GetAttr {
            search: Some(query),
            ..GetAttr::default()
        });
        let call = Call::new(caller, vec![Op { op: Some(get) }], Idempotency::Read);
        self.change_logs.flush(caller)?;
        let mut sets = self.router.sets();
        let mut down = Vec::new();
        sets.sort_by_key(|it| Some(*it) != first);
        for set in sets {
            let session = self.router.session_with(set)?;
            match session.call_unless_down(&call)?.map(found_in).transpose()? {
                Some(Some(found)) => return Ok(Some(found)),
                Some(None) => {}
                None => down.push(session),
            }
        }
        for session in down
            .iter()
            .filter(|_| !matches!(query.what, Some(What::IndexedIno(_))))
        {
            if let Some(found) = found_in(session.call(call.clone())?)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn entry_of_found(&self, caller: Caller, found: &Found) -> FsResult<Entry> {
        // A mount of a subdirectory has no node for the volume's root.
        if found.gfid == Gfid::ROOT && self.inodes.gfid(NodeId::ROOT)? != Gfid::ROOT {
            return Err(FsError::Stale);
        }
        if found.home != 0
            && SetIndex::from_home(found.home) != Some(self.homes().home_of(found.gfid))
        {
            self.router.cache_home(found.gfid, found.home);
        }
        self.anonymous_entry(caller, found.gfid)
    }

    /// Returns the entry of an object that the kernel has not reached by name.
    fn anonymous_entry(&self, caller: Caller, gfid: Gfid) -> FsResult<Entry> {
        let remote = Object {
            gfid: Some(gfid),
            elsewhere: true,
            ..Object::default()
        };
        let (object, sent_at) = self.with_full_attrs(caller, &remote, mortar_sys::now())?;
        if object.nlink == 0 {
            return Err(FsError::Stale);
        }
        let (node, attrs, _) = self.inodes.add_lookup(&object, sent_at)?;
        self.inodes.record_reported(node, &attrs);
        Ok(Entry {
            node,
            attrs,
            entry_timeout: Duration::ZERO,
            attr_timeout: Duration::ZERO,
        })
    }
}

fn search(what: What, link_group: u64) -> Search {
    Search {
        what: Some(what),
        link_group,
    }
}

fn found_in(mut reply: CallReply) -> FsResult<Option<Found>> {
    let result = match reply.take(0) {
        Err(FsError::Stale | FsError::NotFound) => return Ok(None),
        result => result?,
    };
    let object = result.objects.first().ok_or(FsError::Io)?;
    Ok(Some(Found {
        gfid: object.gfid.ok_or(FsError::Io)?,
        home: object.home,
        link_group: match result.ok {
            Some(result::Ok::Count(group)) => group,
            _ => 0,
        },
    }))
}
