//! Serves reads of a distributed volume's root directory while its replica set is down. The peers
//! hold a snapshot of the root's entries from at most a second before. They are queried once the
//! set has been unresponsive for 5 s.
//!
//! The snapshot resolves only directories. A file may have been replaced since the snapshot, and
//! writes to the old file would be lost. A missing entry may exist by now. So for files and missing
//! entries the client waits for the root's replica set.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_client::router::Router;
use mortar_client::session::{Answer, Call, Effect, Session, Waiting};
use mortar_common::{FsError, Gfid};
use mortar_proto::control::RootNames;
use mortar_proto::data::{
    GetXattr, Lookup, Object, Op, ReadDir, ReadDirPage, Result as OpResult, op, result,
};

use super::FsResult;

/// How long the root's replica set is tried before the peers are queried.
const TRY_FOR: Duration = Duration::from_secs(1);
/// Minimum interval between queries to the peers.
const ASK_AGAIN: Duration = Duration::from_secs(10);
/// Size of an entry in a READDIR page, excluding its name.
const ENTRY_BYTES: usize = 48;

/// The cached snapshot of the root directory's entries.
#[derive(Debug, Default)]
pub(super) struct KnownNames(Mutex<Option<Asked>>);

/// The time of the last query to the peers, and the newest snapshot that any of them had.
type Asked = (Instant, Option<Arc<RootNames>>);

impl KnownNames {
    /// Sends `call` through `session`. If the call only reads the root directory and its replica
    /// set is down, answers it from the peers' snapshot of the root's entries where possible.
    pub fn call(&self, router: &Router, session: &Session, call: Call<'_>) -> FsResult<Answer> {
        let reads_root = call.effect == Effect::Read && call.ops.iter().all(is_of_root);
        if !reads_root || router.layout().is_none() {
            return session.call(call);
        }
        let patience = session.patience(&call.caller);
        loop {
            if let Some(answer) = session.call_unless_down(&call)? {
                return Ok(answer);
            }
            let known = self.fresh().and_then(|names| answer(&names, &call.ops));
            if let Some(results) = known {
                return Ok(Answer::of_others(results));
            }
            // A client that was frozen has received nothing either, so try the set before querying
            // the peers.
            let for_now = Waiting::of(&call.caller, Some(TRY_FOR));
            match session.call_while(call.clone(), &for_now) {
                Err(FsError::TimedOut) => session.may_go_on(&patience)?,
                outcome => return outcome,
            }
            self.ask_hosts(router);
        }
    }

    /// Returns the cached snapshot of the root directory's entries, unless it has expired.
    fn fresh(&self) -> Option<Arc<RootNames>> {
        let known = self.lock();
        let (asked_at, names) = known.as_ref()?;
        (asked_at.elapsed() < ASK_AGAIN).then(|| names.clone())?
    }

    /// Fetches the snapshot of the root directory's entries from the peers, unless a query is in
    /// progress or was made recently.
    fn ask_hosts(&self, router: &Router) {
        {
            let mut known = self.lock();
            if let Some((asked_at, _)) = &*known
                && asked_at.elapsed() < ASK_AGAIN
            {
                return;
            }
            *known = Some((Instant::now(), None));
        }
        let names = router.root_names().map(Arc::new);
        if names.is_some() {
            tracing::warn!(
                "the replica set that stores the root directory is down: top-level directories \
                 are resolved from entries cached on other peers, and access to files in that set \
                 blocks"
            );
        }
        *self.lock() = Some((Instant::now(), names));
    }

    fn lock(&self) -> MutexGuard<'_, Option<Asked>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_of_root(op: &Op) -> bool {
    op.op.as_ref().and_then(mortar_client::addressed_to) == Some(Gfid::ROOT)
}

/// Computes the results of `ops` from a snapshot of the root directory's entries. Returns `None` if
/// any operation needs the root's replica set.
fn answer(names: &RootNames, ops: &[Op]) -> Option<Vec<OpResult>> {
    let answer = |op: &Op| match op.op.as_ref()? {
        op::Op::Getattr(_) => Some(OpResult {
            objects: vec![names.root?],
            ..OpResult::default()
        }),
        op::Op::Lookup(lookup) => look_up(names, lookup),
        op::Op::Readdir(page) => list(names, page),
        op::Op::Getxattr(get) => xattr(names, get),
        _ => None,
    };
    ops.iter().map(answer).collect()
}

fn look_up(names: &RootNames, lookup: &Lookup) -> Option<OpResult> {
    let entry = names.entries.iter().find(|it| it.name == lookup.name)?;
    let mode = entry.r#type << 12;
    let object = Object {
        gfid: entry.gfid,
        mode,
        elsewhere: true,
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
    let mut room = page.max_bytes as usize;
    let mut fits = |name: &[u8]| {
        let needed = ENTRY_BYTES + name.len();
        let fits = needed <= room;
        room = room.saturating_sub(needed);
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

    fn asked(op: op::Op) -> Option<OpResult> {
        answer(&names(), &[Op { op: Some(op) }])?.into_iter().next()
    }

    #[test]
    fn names_lead_to_directories_and_never_say_that_a_name_is_absent() {
        let look_up = |name: &'static str| {
            asked(op::Op::Lookup(Lookup {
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
    fn a_listing_goes_on_where_it_stopped() {
        let mut page = ReadDir {
            max_bytes: 60,
            ..ReadDir::default()
        };
        let mut seen = Vec::new();
        loop {
            let Some(result::Ok::Readdir(listed)) =
                asked(op::Op::Readdir(page.clone())).and_then(|it| it.ok)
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
        assert_eq!(answer(&partial, &[op]), None);
    }

    #[test]
    fn what_only_the_set_knows_is_not_answered() {
        let attributes = op::Op::Getattr(GetAttr::default());
        assert!(asked(attributes).is_some());
        let get = |name: &'static [u8]| {
            asked(op::Op::Getxattr(GetXattr {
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
