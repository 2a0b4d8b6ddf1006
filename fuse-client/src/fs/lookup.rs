//! LOOKUP, FORGET, and finding the root.

use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::name::check_entry_name;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, Lookup, Object, Op, Open, op};

use super::root_names::KnownNames;
use super::{Entry, Fs, FsResult, is_uncertain, own_object};
use crate::cache::{Left, NodeId};
use mortar_client::addressed_to;
use mortar_client::router::Router;
use mortar_client::session::holdings::Registration;
use mortar_client::session::{Call, Effect};

/// How often a file may be replaced, and freed, while it is looked up to be opened.
const HOLD_TRIES: usize = 16;
/// The kernel opens what it has looked up within this time.
const OPENED_WITHIN: Duration = Duration::from_millis(500);
/// How often a name is looked up whose file moves from set to set.
const FIND_TRIES: usize = 16;

impl Fs {
    /// What a name holds. Absence is [`FsError::NotFound`], and [`Fs::absence_timeout`] says how
    /// long it is believed.
    pub fn lookup(&self, caller: Caller, parent: NodeId, name: &[u8]) -> FsResult<Entry> {
        check_entry_name(name)?;
        self.drop_old_place(caller.pid);
        let parent_gfid = self.inodes.gfid(parent)?;
        let lookup = Lookup {
            parent: Some(parent_gfid),
            name: Bytes::copy_from_slice(name),
        };
        let found = if self.retries.is_retrying(caller.pid) {
            self.find_and_hold(caller, lookup)
        } else {
            self.find(caller, lookup)
        };
        let found = match found {
            Err(FsError::Stale) => Err(self.in_gone_directory(caller, parent, name)),
            found => found,
        };
        match found {
            Ok((object, sent_at)) => {
                let entry = self.entry(&object, sent_at)?;
                self.retries
                    .looked_up(caller.pid, (parent, name), Some(entry.node));
                let gfid = object.gfid.ok_or(FsError::Io)?;
                self.handles.told_size(gfid, entry.attrs.size, caller.pid);
                let displaced = self.places.take_displaced(entry.node);
                if let Some(old) = self.saw_name(parent, parent_gfid, name, &entry, gfid) {
                    self.places.is_displaced(entry.node, old.clone());
                    self.places.found_elsewhere(caller.pid, old);
                } else if let Some(old) = displaced.filter(|old| old.parent != parent) {
                    self.drop_place(old);
                }
                Ok(entry)
            }
            Err(error) => {
                self.retries.looked_up(caller.pid, (parent, name), None);
                if error == FsError::NotFound {
                    self.names.remove(parent_gfid, name);
                    self.old_names.set(parent_gfid, name, None);
                }
                Err(error)
            }
        }
    }

    pub(super) fn find(&self, caller: Caller, lookup: Lookup) -> FsResult<(Object, Instant)> {
        let mut last = None;
        for _ in 0..FIND_TRIES {
            let ask = op::Op::Lookup(lookup.clone());
            let (result, _, sent_at) = self.read_op(caller, ask)?;
            let found = own_object(&result)?;
            match self.whole(caller, found, sent_at) {
                Err(FsError::Stale) => {}
                outcome => return outcome,
            }
            // It may have moved to another replica set in between.
            let leads_to = Some((found.gfid, found.home));
            if std::mem::replace(&mut last, leads_to) == leads_to {
                if let Some(object) = self.placeholder(found) {
                    return Ok((object, sent_at));
                }
                break;
            }
        }
        // The name is still there, and what it led to is gone.
        Err(FsError::NotFound)
    }

    /// The same in the second try of an open, which gets no third: a file is open before the kernel
    /// hears of it, so that it is still there when the kernel opens it, however often another mount
    /// replaces it.
    fn find_and_hold(&self, caller: Caller, lookup: Lookup) -> FsResult<(Object, Instant)> {
        let mut outcome = Err(FsError::Stale);
        for _ in 0..HOLD_TRIES {
            outcome = self.find(caller, lookup.clone()).and_then(|found| {
                if found.0.mode & libc::S_IFMT == libc::S_IFREG {
                    self.hold(caller, found.0.gfid.ok_or(FsError::Io)?)?;
                }
                Ok(found)
            });
            if !matches!(outcome, Err(FsError::Stale)) {
                break;
            }
        }
        outcome
    }

    /// Opens a file and closes it at once: the primary hears of that when the kernel has had time to open it.
    fn hold(&self, caller: Caller, gfid: Gfid) -> FsResult<()> {
        let session = self.session_of(gfid)?;
        let waiting = session.patience(&caller);
        let holdings = session.holdings();
        let registration = holdings.begin_open(gfid, &|| session.may_go_on(&waiting))?;
        let session_losses = self.path_retries.session_losses();
        let outcome = match registration {
            Registration::Known => Ok(()),
            Registration::Needed => {
                let open = op::Op::Open(Open {
                    gfid: Some(gfid),
                    unnamed: true,
                    ..Default::default()
                });
                self.change_op(caller, open, Effect::Repeatable).map(drop)
            }
        };
        if outcome.as_ref().is_ok() || outcome.is_err_and(is_uncertain) {
            holdings.registered(gfid);
        }
        let outcome = outcome.and_then(|()| self.reopen_if_evicted(caller, gfid, session_losses));
        holdings.close_awaiting_open(gfid, Instant::now() + OPENED_WITHIN);
        outcome
    }

    /// How long the kernel may believe that a name is absent.
    pub fn absence_timeout(&self) -> Duration {
        self.settings.negative_timeout
    }

    /// The kernel lets go of an inode.
    pub fn forget(&self, node: NodeId, lookups: u64) {
        if self.inodes.forget(node, lookups) == Left::Nothing {
            self.places.forget(node);
            self.dangling.forget(node);
            self.old_names.forget(node);
        }
    }
}

/// Walks from the volume's root to the directory that is to be the mount's.
pub(super) fn find_root(
    router: &Router,
    root_names: &KnownNames,
    subdir: &[Vec<u8>],
) -> Result<(Gfid, Object, Instant), String> {
    let path = |depth: usize| {
        let parts: Vec<_> = subdir[..depth]
            .iter()
            .map(|part| String::from_utf8_lossy(part))
            .collect();
        format!("/{}", parts.join("/"))
    };
    let ask = |op: op::Op, depth: usize| {
        let words = |error: FsError| match error {
            FsError::NotFound => format!("the volume has no folder {}", path(depth)),
            FsError::NotDirectory => format!("{} of the volume is not a folder", path(depth)),
            error => format!(
                "the volume's folder {} cannot be read: {error}",
                path(depth)
            ),
        };
        let home = addressed_to(&op).unwrap_or(Gfid::ROOT);
        let ops = vec![Op { op: Some(op) }];
        let call = Call::new(Caller::default(), ops, Effect::Read);
        let session = router.session_of(home).map_err(words)?;
        // A mount does not wait for another replica set than the root's: its administrator is to hear of it.
        let answer = match home != Gfid::ROOT && router.layout().is_some() {
            true => session
                .call_unless_down(&call)
                .and_then(|answer| answer.ok_or(FsError::SetDown)),
            false => root_names.call(router, &session, call),
        };
        let mut answer = answer.map_err(words)?;
        let result = answer.take(0).map_err(words)?;
        let object = *own_object(&result).map_err(words)?;
        if object.mode & libc::S_IFMT != libc::S_IFDIR {
            return Err(words(FsError::NotDirectory));
        }
        let gfid = object.gfid.ok_or_else(|| words(FsError::Io))?;
        Ok((gfid, object, answer.sent_at))
    };
    let mut found = ask(
        op::Op::Getattr(GetAttr {
            gfid: Some(Gfid::ROOT),
            ..Default::default()
        }),
        0,
    )?;
    for (at, name) in subdir.iter().enumerate() {
        let lookup = Lookup {
            parent: Some(found.0),
            name: Bytes::copy_from_slice(name),
        };
        found = ask(op::Op::Lookup(lookup), at + 1)?;
    }
    Ok(found)
}
