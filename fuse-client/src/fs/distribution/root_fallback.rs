//! Serves reads of a distributed volume's root directory while its replica set is down. The peers
//! hold a snapshot of the root's entries from at most a second before. They are queried once the
//! set has been unresponsive for 5 s.
//!
//! The snapshot resolves only directories. A file may have been replaced since the snapshot, and
//! writes to the old file would be lost. A missing entry may exist by now. So for files and missing
//! entries the client waits for the root's replica set.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_client::router::Router;
use mortar_client::session::{Call, CallReply, Idempotency, Session, WaitPolicy};
use mortar_common::{FsError, Gfid};
use mortar_proto::control::RootNames;
use mortar_proto::data::{
    GetXattr, Lookup, Object, Op, ReadDir, ReadDirPage, Result as OpResult, op, result,
};
use mortar_sys::{Mutex, MutexGuard};

use crate::fs::FsResult;

/// How long the root's replica set is tried before the peers are queried.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between queries to the peers.
const SNAPSHOT_TTL: Duration = Duration::from_secs(10);
/// Size of an entry in a READDIR page, excluding its name.
const ENTRY_BYTES: usize = 48;

/// The cached snapshot of the root directory's entries.
#[derive(Debug, Default)]
pub(in crate::fs) struct RootFallback(Mutex<Option<SnapshotQuery>>);

/// The time of the last query to the peers, and the newest snapshot that any of them had.
type SnapshotQuery = (Instant, Option<Arc<RootNames>>);

impl RootFallback {
    /// Sends `call` through `session`, with a fallback for reads of the root directory in a volume
    /// of several replica sets. If the root's set is down, such a read is served from a snapshot of
    /// the root's entries that the peers keep. If the snapshot cannot answer it, waits for the set
    /// until the caller's timeout.
    pub fn call(&self, router: &Router, session: &Session, call: Call<'_>) -> FsResult<CallReply> {
        let reads_root = call.idempotency == Idempotency::Read && call.ops.iter().all(targets_root);
        if !reads_root || router.layout().is_none() {
            return session.call(call);
        }
        let timeout = session.wait_policy(&call.caller);
        loop {
            if let Some(served) = session.call_unless_down(&call)? {
                return Ok(served);
            }
            let known = self
                .unexpired_snapshot()
                .and_then(|names| results_from_snapshot(&names, &call.ops));
            if let Some(results) = known {
                return Ok(CallReply::from_cache(results));
            }
            // A client that was frozen has received nothing either, so try the set before querying
            // the peers.
            let probe = WaitPolicy::of(&call.caller, Some(PROBE_TIMEOUT));
            match session.call_with_policy(call.clone(), &probe) {
                Err(FsError::TimedOut) => session.check_wait(&timeout)?,
                outcome => return outcome,
            }
            self.fetch_snapshot(router);
        }
    }

    /// Returns the cached snapshot of the root directory's entries, unless it has expired.
    fn unexpired_snapshot(&self) -> Option<Arc<RootNames>> {
        let known = self.lock();
        let (queried_at, names) = known.as_ref()?;
        (queried_at.elapsed() < SNAPSHOT_TTL).then(|| names.clone())?
    }

    /// Fetches and caches the snapshot of the root directory's entries that the peers keep, and
    /// logs a warning if one is found. Does nothing if the peers were queried in the last 10 s.
    fn fetch_snapshot(&self, router: &Router) {
        {
            let mut known = self.lock();
            if let Some((queried_at, _)) = &*known
                && queried_at.elapsed() < SNAPSHOT_TTL
            {
                return;
            }
            *known = Some((mortar_sys::now(), None));
        }
        let names = router.root_entries().map(Arc::new);
        if names.is_some() {
            tracing::warn!(
                "the replica set that stores the root directory is down: top-level directories \
                 are resolved from a copy of the root listing kept on the peers; access to files \
                 in that set blocks until it is back"
            );
        }
        *self.lock() = Some((mortar_sys::now(), names));
    }

    fn lock(&self) -> MutexGuard<'_, Option<SnapshotQuery>> {
        self.0.lock()
    }
}

fn targets_root(op: &Op) -> bool {
    op.op.as_ref().and_then(mortar_proto::routing_target) == Some(Gfid::ROOT)
}

/// Answers the read operations `ops` from `names`, a snapshot of the root directory's entries.
/// Returns `None` unless the snapshot can answer all of them.
///
/// A snapshot can answer GETATTR, ACL reads and lookups of existing subdirectories. READDIR needs a
/// snapshot that lists every entry.
fn results_from_snapshot(names: &RootNames, ops: &[Op]) -> Option<Vec<OpResult>> {
    let served = |op: &Op| match op.op.as_ref()? {
        op::Op::Getattr(_) => Some(OpResult {
            objects: vec![names.root?],
            ..OpResult::default()
        }),
        op::Op::Lookup(lookup) => look_up(names, lookup),
        op::Op::Readdir(page) => list(names, page),
        op::Op::Getxattr(get) => xattr(names, get),
        _ => None,
    };
    ops.iter().map(served).collect()
}

fn look_up(names: &RootNames, lookup: &Lookup) -> Option<OpResult> {
    let entry = names.entries.iter().find(|it| it.name == lookup.name)?;
    let mode = entry.r#type << 12;
    let object = Object {
        gfid: entry.gfid,
        mode,
        elsewhere: true,
        home: entry.home,
        ..Object::default()
    };
    (mode == libc::S_IFDIR).then(|| OpResult {
        objects: vec![object],
        ..OpResult::default()
    })
}

fn list(names: &RootNames, page: &ReadDir) -> Option<OpResult> {
    if names.partial {
        return None;
    }
    let after = (page.after_hash, &page.after_name);
    let from = (names.entries).partition_point(|entry| (entry.hash, &entry.name) <= after);
    let mut bytes_left = page.max_bytes as usize;
    let mut fits = |name: &[u8]| {
        let needed = ENTRY_BYTES + name.len();
        let fits = needed <= bytes_left;
        bytes_left = bytes_left.saturating_sub(needed);
        fits
    };
    let rest = &names.entries[from..];
    let count = rest.iter().take_while(|entry| fits(&entry.name)).count();
    let count = count.max(1).min(rest.len());
    Some(OpResult {
        ok: Some(result::Ok::Readdir(ReadDirPage {
            entries: rest[..count].to_vec(),
            end: count == rest.len(),
        })),
        ..OpResult::default()
    })
}

fn xattr(names: &RootNames, get: &GetXattr) -> Option<OpResult> {
    let value = match &get.name[..] {
        b"system.posix_acl_access" => &names.acl_access,
        b"system.posix_acl_default" => &names.acl_default,
        _ => return None,
    };
    Some(match value {
        Some(value) => OpResult {
            ok: Some(result::Ok::Bytes(value.clone().into())),
            ..OpResult::default()
        },
        None => OpResult {
            errno: libc::ENODATA,
            ..OpResult::default()
        },
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mortar_proto::data::{DirEntry, GetAttr};

    use super::*;

    fn names() -> RootNames {
        let entry = |hash, kind: u32| DirEntry {
            name: Bytes::from(format!("n{hash}")),
            hash,
            gfid: Some(Gfid { hi: 9, lo: hash }),
            r#type: kind >> 12,
            object: None,
            home: 0,
        };
        RootNames {
            root: Some(Object::default()),
            entries: vec![
                entry(1, libc::S_IFDIR),
                entry(2, libc::S_IFREG),
                entry(3, libc::S_IFDIR),
            ],
            ..RootNames::default()
        }
    }

    fn result_of(op: op::Op) -> Option<OpResult> {
        results_from_snapshot(&names(), &[Op { op: Some(op) }])?
            .into_iter()
            .next()
    }

    #[test]
    fn snapshot_resolves_only_directories_and_never_returns_enoent() {
        let look_up = |name: &'static str| {
            result_of(op::Op::Lookup(Lookup {
                parent: Some(Gfid::ROOT),
                name: Bytes::from_static(name.as_bytes()),
            }))
        };
        let found = look_up("n3").and_then(|result| result.objects.first().copied());
        assert!(
            found.is_some_and(
                |object| object.elsewhere && object.gfid == Some(Gfid { hi: 9, lo: 3 })
            )
        );
        assert_eq!(look_up("n2"), None, "a file may have been replaced");
        assert_eq!(look_up("n4"), None, "the entry may have been created since");
    }

    #[test]
    fn listing_resumes_after_the_last_entry() {
        let mut page = ReadDir {
            max_bytes: 60,
            ..ReadDir::default()
        };
        let mut seen = Vec::new();
        loop {
            let Some(result::Ok::Readdir(listed)) =
                result_of(op::Op::Readdir(page.clone())).and_then(|it| it.ok)
            else {
                panic!("no page");
            };
            let Some(last) = listed.entries.last() else {
                break;
            };
            (page.after_hash, page.after_name) = (last.hash, last.name.clone());
            seen.extend(listed.entries.iter().map(|entry| entry.hash));
            if listed.end {
                break;
            }
        }
        assert_eq!(seen, [1, 2, 3]);
        let partial = RootNames {
            partial: true,
            ..names()
        };
        let op = Op {
            op: Some(op::Op::Readdir(ReadDir::default())),
        };
        assert_eq!(results_from_snapshot(&partial, &[op]), None);
    }

    #[test]
    fn snapshot_serves_attributes_and_acls_but_no_other_xattrs() {
        let attributes = op::Op::Getattr(GetAttr::default());
        assert!(result_of(attributes).is_some());
        let get = |name: &'static [u8]| {
            result_of(op::Op::Getxattr(GetXattr {
                gfid: Some(Gfid::ROOT),
                name: Bytes::from_static(name),
            }))
        };
        assert_eq!(
            get(b"system.posix_acl_access").map(|it| it.errno),
            Some(libc::ENODATA)
        );
        assert_eq!(get(b"user.any"), None);
    }
}
