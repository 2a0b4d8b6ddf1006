//! Answers lookups, attribute queries and listings from the sessions' lease caches.

use std::time::Instant;

use mortar_client::lease::DirTimes;
use mortar_client::session::{CallReply, Session};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Lookup, Object, ReadDir, Result as OpResult, op, result};
use mortar_proto::lease::facts::Target;
use mortar_sys::now_ms;

use crate::cache::{Attrs, NodeId};
use crate::fs::{Fs, FsResult};

/// The size of a prefetched page of a listing: about 1,000 entries.
const PREFETCH_BYTES: u32 = 64 << 10;

impl Fs {
    /// Returns the attributes of `gfid` if they are cached under a lease of the replica set `set`.
    pub(in crate::fs) fn leased_object(&self, set: SetIndex, gfid: Gfid) -> Option<Object> {
        let session = self.router.session_with(set).ok()?;
        let now_ms = now_ms();
        let mut cache = session.leased()?;
        let mut object = cache.attributes(gfid, DirTimes::Recent, now_ms).copied();
        if object.is_some() && cache.claim_renewal(now_ms) {
            object = None;
        }
        object
    }

    /// Returns an inode's attributes if they can be used without a request, and when they were
    /// current.
    pub(in crate::fs) fn cached_attrs(&self, node: NodeId, gfid: Gfid) -> Option<(Attrs, Instant)> {
        let set = self.homes().home_of(gfid);
        let asked_at = mortar_sys::now();
        if let Some(object) = &self.leased_object(set, gfid) {
            return Some((self.inodes.update_attrs(object, asked_at)?, asked_at));
        }
        if self.router.session_with(set).ok()?.leased().is_some() {
            return None;
        }
        let sent_at = self.inodes.sent_at(node)?;
        Some((self.inodes.unexpired_attrs(node)?.0, sent_at))
    }

    /// Answers `lookup` from the entries cached under a lease, without a LOOKUP request to the
    /// primary. May fetch the directory's listing for that. Returns `None` if the caller must send
    /// the lookup.
    pub(in crate::fs) fn leased_lookup(
        &self,
        caller: Caller,
        lookup: &Lookup,
    ) -> Option<FsResult<(Object, Instant)>> {
        let parent = lookup.parent?;
        let Some(target) = self.leased_name(caller, parent, &lookup.name)? else {
            return Some(Err(FsError::NotFound));
        };
        let set =
            SetIndex::from_home(target.home).unwrap_or_else(|| self.homes().home_of(target.gfid));
        let asked_at = mortar_sys::now();
        let Some(object) = self.leased_object(set, target.gfid) else {
            // A new lookup costs no more for a local object, and locates one that may have
            // migrated.
            let is_remote = |_: &_| set != self.homes().home_of(parent);
            self.router
                .layout()
                .filter(|it| !it.has_migrated())
                .filter(is_remote)?;
            let remote = Object {
                gfid: Some(target.gfid),
                elsewhere: true,
                ..Object::default()
            };
            return Some(self.with_full_attrs(caller, &remote, asked_at))
                .filter(|it| it != &Err(FsError::Stale));
        };
        self.router.cache_home(target.gfid, object.home);
        Some(Ok((object, asked_at)))
    }

    fn leased_name(&self, caller: Caller, parent: Gfid, name: &[u8]) -> Option<Option<Target>> {
        let session = self.session_of(parent).ok()?;
        let (after_hash, after_name) = {
            let mut cache = session.leased()?;
            let now_ms = now_ms();
            if let Some(known) = cache.lookup(parent, name, now_ms) {
                return (!cache.claim_renewal(now_ms)).then_some(known);
            }
            cache.count_miss(parent, now_ms)?
        };
        let page = ReadDir {
            gfid: Some(parent),
            after_hash,
            after_name,
            max_bytes: PREFETCH_BYTES,
            plus: true,
            named_as: None,
        };
        self.read_op(caller, op::Op::Readdir(page)).ok()?;
        session.leased()?.lookup(parent, name, now_ms())
    }
}

/// Builds the reply to `ops`, the GETATTR and READDIR operations of a directory, from the lease
/// cache. Returns `None` if the cache cannot answer all of them, or a request must be sent to renew
/// the lease.
pub(in crate::fs) fn leased_listing(session: &Session, ops: &[op::Op]) -> Option<CallReply> {
    let mut reply = CallReply::from_cache(Vec::new());
    let mut cache = session.leased()?;
    let now_ms = now_ms();
    for op in ops {
        let directory =
            *cache.attributes(mortar_proto::routing_target(op)?, DirTimes::Exact, now_ms)?;
        let ok = match op {
            op::Op::Getattr(_) => None,
            op::Op::Readdir(page) => Some(result::Ok::Readdir(cache.page(page, now_ms)?)),
            _ => return None,
        };
        reply.results.push(OpResult {
            objects: vec![directory],
            ok,
            ..OpResult::default()
        });
    }
    (!cache.claim_renewal(now_ms)).then_some(reply)
}
