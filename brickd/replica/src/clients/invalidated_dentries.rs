//! Tracks files that recently lost a directory entry through unlink or rename.
//!
//! The kernel of another mount may still cache that dentry and open or modify the file through it,
//! so that its writes would go to a file that was renamed. Such a request is refused once with
//! ESTALE, which makes the kernel repeat the lookup.

use std::collections::VecDeque;

use brickd_store::steps::{Effect, for_each_effect};
use mortar_common::{Gfid, SessionId};
use mortar_proto::cached_dentry_target;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, Op};
use mortar_sys::{HashMap, Mutex};

/// How long a removed dentry may still be in use. Clients rely on a dentry for 1 s; with a longer
/// entry timeout they revalidate an older dentry first.
pub const DENTRY_TTL_MS: u64 = 1_500;
/// Maximum number of files tracked; the oldest are dropped first.
const FILES_MAX: usize = 1 << 16;

/// The files that lost a directory entry within the dentry TTL.
#[derive(Default)]
pub struct InvalidatedDentries {
    invalidated: Mutex<Invalidations>,
}

#[derive(Default)]
struct Invalidations {
    files: HashMap<Gfid, Invalidation>,
    /// The time and file of each invalidation, oldest first.
    order: VecDeque<(u64, Gfid)>,
}

#[derive(Clone, Copy)]
struct Invalidation {
    at_ms: u64,
    /// The session that alone has removed entries. Its own kernel has no stale dentry.
    by: Option<SessionId>,
}

impl InvalidatedDentries {
    /// Remembers the files whose directory entries `change` is about to remove or replace, so that
    /// requests through stale client dentries can be detected.
    ///
    /// Skips a file whose directory entry is in another replica set, because that set sends its own
    /// notice of the removal.
    pub fn record_change(&self, change: &Change, now_ms: u64) {
        let Some(step) = &change.step else { return };
        if matches!(step, Step::Rename(it) if it.unseen)
            || matches!(step, Step::Unlink(it) if it.unseen)
        {
            return;
        }
        for_each_effect(step, |effect| {
            if let Effect::Name {
                parent,
                before: Some(file),
                after,
                ..
            } = effect
                && *after != Some(*file)
                // For a remote object, the set that holds the directory entry has already reported
                // the removal and its session.
                && !parent.is_link_dir()
            {
                self.invalidated(*file, SessionId::from_wire(change.session), now_ms);
            }
        });
    }

    /// Marks clients' cached dentries for `file` as stale, because session `by` removed one of its
    /// directory entries. The cache of `by` itself stays valid, unless another session also removed
    /// an entry of `file` recently. Also drops expired marks.
    pub fn invalidated(&self, file: Gfid, by: Option<SessionId>, now_ms: u64) {
        let mut lost = self.invalidated.lock();
        lost.expire(now_ms);
        let others = lost.files.get(&file).is_some_and(|loss| loss.by != by);
        let by = by.filter(|_| !others);
        let loss = Invalidation { at_ms: now_ms, by };
        lost.files.insert(file, loss);
        lost.order.push_back((now_ms, file));
    }

    /// Returns whether `op` from `session` may have reached its file through a stale dentry. True
    /// if `op` relies on a cached dentry, and another session removed an entry of that file within
    /// the dentry TTL.
    pub fn may_be_stale(&self, op: &Op, session: Option<SessionId>, now_ms: u64) -> bool {
        let file = op.op.as_ref().and_then(cached_dentry_target);
        let Some(file) = file.filter(|_| session.is_some()) else {
            return false;
        };
        let lost = self.invalidated.lock();
        let loss = lost.files.get(&file);
        loss.is_some_and(|loss| loss.by != session && now_ms < loss.at_ms + DENTRY_TTL_MS)
    }
}

impl Invalidations {
    fn expire(&mut self, now_ms: u64) {
        while let Some((at_ms, file)) = self.order.front().copied()
            && (self.order.len() >= FILES_MAX || at_ms + DENTRY_TTL_MS <= now_ms)
        {
            self.order.pop_front();
            if self
                .files
                .get(&file)
                .is_some_and(|loss| loss.at_ms == at_ms)
            {
                self.files.remove(&file);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::data::change::Step;
    use mortar_proto::data::op::Op as OpKind;
    use mortar_proto::data::{GetAttr, Open, UnlinkStep};

    use super::*;

    const FILE: Gfid = Gfid { hi: 9, lo: 4 };

    fn open(unnamed: bool) -> Op {
        let open = Open {
            gfid: Some(FILE),
            unnamed,
            ..Open::default()
        };
        Op {
            op: Some(OpKind::Open(open)),
        }
    }

    #[test]
    fn dentry_is_stale_only_for_other_sessions_and_within_the_ttl() {
        let names = InvalidatedDentries::default();
        let (one, two) = (Some(SessionId(1)), Some(SessionId(2)));
        let unlink = UnlinkStep {
            parent: Some(Gfid::ROOT),
            name: "name".into(),
            gfid: Some(FILE),
            orphan: false,
            ..Default::default()
        };
        let change = Change {
            session: 1,
            step: Some(Step::Unlink(unlink)),
            ..Change::default()
        };
        assert!(!names.may_be_stale(&open(false), two, 100));
        names.record_change(&change, 100);
        assert!(names.may_be_stale(&open(false), two, 100));
        assert!(
            !names.may_be_stale(&open(true), two, 100),
            "the client has revalidated the dentry"
        );
        assert!(
            !names.may_be_stale(&open(false), one, 100),
            "the session removed the entry itself"
        );
        let later = 100 + DENTRY_TTL_MS;
        assert!(!names.may_be_stale(&open(false), two, later));
        let get = |by_name| Op {
            op: Some(OpKind::Getattr(GetAttr {
                gfid: Some(FILE),
                for_open: true,
                by_name,
                held: false,
                search: None,
                is_optional: false,
            })),
        };
        assert!(names.may_be_stale(&get(true), two, 100));
        assert!(
            !names.may_be_stale(&get(false), two, 100),
            "the request relies on no dentry"
        );
        names.invalidated(FILE, two, 200);
        assert!(
            names.may_be_stale(&open(false), one, 200),
            "both sessions removed an entry"
        );
        assert!(names.may_be_stale(&open(false), two, 200));
    }

    #[test]
    fn number_of_tracked_files_is_bounded() {
        let names = InvalidatedDentries::default();
        for lo in 0..2 * FILES_MAX as u64 {
            names.invalidated(Gfid { hi: 9, lo }, Some(SessionId(1)), lo / 1_000);
        }
        assert!(names.invalidated.lock().files.len() <= FILES_MAX);
        names.invalidated(FILE, Some(SessionId(1)), 1_000_000);
        assert_eq!(names.invalidated.lock().files.len(), 1);
    }
}
