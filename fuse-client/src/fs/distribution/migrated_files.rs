//! Follows objects that migrate to another replica set while this mount uses them.
//!
//! The primary announces a possible migration in advance (`callbacks.rs`). After the migration, the
//! old set replies ESTALE. The client then asks the new set whether this mount has the file open
//! there. If so, it resends the operation to that set; the old set did not apply it.
//!
//! For any other object, the old set reports the new location for a while. Without that
//! hint, the client asks every set.

use mortar_client::session::CallReply;
use mortar_client::session::open_state::OpenAtTarget;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Object, Op, op};
use mortar_proto::locator::{Candidates, IfDown, Location, Locator, Passes, Reply};
use mortar_proto::{cached_dentry_target, routing_target};

use super::Homes;
use super::homes::{Presence, presence_in, probe};
use crate::fs::FsResult;

/// Whether to look for an object whose former set gives no hint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    /// Waits for the sets that are down, because an object that is not found counts as removed.
    AllSets,
    /// For a request by path. ESTALE makes the kernel look up the name again, and that lookup
    /// waits.
    SetsThatAreUp,
    Never,
}

impl Homes<'_> {
    /// Checks `reply` for files that have migrated to another replica set, and updates their cached
    /// locations. Returns `true` if the request failed with ESTALE because of a migration and must
    /// be resent to the new set. Also fetches, from the new set, any attributes that `reply` lacks
    /// because of a migration.
    ///
    /// A `copy_file_range` request is not resent: this function fails with `NotSupported` if its
    /// source or destination has migrated.
    pub(in crate::fs) fn needs_resend(
        self,
        caller: Caller,
        reply: &mut CallReply,
    ) -> FsResult<bool> {
        let queried_set = reply.set;
        let refused = reply.results.last().filter(|it| it.errno == libc::ESTALE);
        let forwarding = refused.and_then(|refused| refused.objects.first().copied());
        let is_refused = refused.is_some();
        let objects = reply.results.iter_mut().flat_map(|it| &mut it.objects);
        for object in objects.filter(|object| object.mode == 0) {
            // The object was still in this set when the operation was applied.
            let gfid = object.gfid.unwrap_or_default();
            let mut migrated = self.follow_migration(caller, gfid)?;
            if migrated.is_none() && self.has_migrated_from(gfid, queried_set) {
                let found = self.find_in(caller, gfid, self.home_of(gfid))?;
                migrated = found.map(|it| it.object);
            }
            *object = migrated.unwrap_or(*object);
        }
        if !is_refused {
            return Ok(false);
        }
        let failed = reply.results.len() - 1;
        if let Some(op) = reply.ops.get_mut(failed).and_then(|it| it.op.as_mut())
            && target_files(op) == [None, None]
        {
            let has_moved = self.follow_directories(caller, op, queried_set, forwarding)?;
            // Earlier operations have taken effect, unless they only read.
            return Ok(has_moved && (failed == 0 || matches!(op, op::Op::Readdir(_))));
        }
        let ops = reply.ops.iter().filter_map(|op| op.op.as_ref());
        let mut files = ops
            .filter(|op| !matches!(op, op::Op::Readdir(_)))
            .map(target_files);
        let Some([Some(file), other]) = files.next() else {
            return Ok(false);
        };
        if files.any(|files| files != [Some(file), None]) {
            return Ok(false);
        }
        let first = reply.ops.first().and_then(|it| it.op.as_ref());
        let search = if reply.ops.iter().any(is_release) {
            Search::Never
        } else if first.and_then(cached_dentry_target).is_some() && !self.fs.handles.is_open(file) {
            Search::SetsThatAreUp
        } else {
            Search::AllSets
        };
        self.locate(caller, file, queried_set, forwarding, search)?;
        // Another thread may have detected the migration first.
        let has_moved = self.home_of(file) != queried_set;
        let Some(other) = other else {
            return Ok(has_moved);
        };
        // The source and target of the copy may now be in different replica sets.
        match self.follow_migration(caller, other)?.is_some()
            || has_moved
            || self.has_migrated_from(other, queried_set)
        {
            true => Err(FsError::NotSupported),
            false => Ok(false),
        }
    }

    /// Locates the objects of `op`, an operation on directory entries that the set `queried` has
    /// refused with ESTALE. Updates `op`, and returns whether one of them has migrated.
    ///
    /// Fails with `SetDown` for a create, whose caller must place the new object again.
    fn follow_directories(
        self,
        caller: Caller,
        op: &mut op::Op,
        queried: SetIndex,
        forwarding: Option<Object>,
    ) -> FsResult<bool> {
        let layout = self.fs.router.layout().filter(|it| it.has_migrated());
        let (Some(_), Some(directory)) = (layout, routing_target(op)) else {
            return Ok(false);
        };
        let follow = |gfid, expected| {
            self.locate(caller, gfid, expected, forwarding, Search::AllSets)?;
            Ok(self.home_of(gfid))
        };
        let has_moved = follow(directory, queried)? != queried;
        let (other, home) = match op {
            op::Op::Create(_) if has_moved => return Err(FsError::SetDown),
            op::Op::Link(link) => (link.gfid, &mut link.home),
            op::Op::Rename(rename) => {
                if has_moved && rename.whiteout.is_some() {
                    rename.whiteout = Some(
                        self.fs
                            .placer()
                            .colocated_gfid(directory, &rename.from_name),
                    );
                }
                (rename.to_parent, &mut rename.to_home)
            }
            _ => return Ok(has_moved),
        };
        let (Some(other), Some(expected)) = (other, SetIndex::from_home(*home)) else {
            return Ok(has_moved);
        };
        let found: FsResult<SetIndex> = follow(other, expected);
        *home = SetIndex::to_home(Some(found?));
        Ok(has_moved || SetIndex::from_home(*home) != Some(expected))
    }

    /// Updates the cached location of `gfid`, which may have migrated from the replica set
    /// `expected`. `forwarding` is that set's hint of the new location, if any. `search` says
    /// whether to query the other sets if the location is still unknown.
    fn locate(
        self,
        caller: Caller,
        gfid: Gfid,
        expected: SetIndex,
        forwarding: Option<Object>,
        search: Search,
    ) -> FsResult<()> {
        if gfid == Gfid::ROOT || self.follow_migration(caller, gfid)?.is_some() {
            return Ok(());
        }
        if let Some(gone) = forwarding.filter(|it| it.elsewhere && it.gfid == Some(gfid)) {
            self.fs.router.cache_home(gfid, gone.home);
            self.follow_reported_home(caller, gfid)?;
        }
        match search != Search::Never && self.home_of(gfid) == expected {
            true => self.search_sets(caller, gfid, expected, search),
            false => Ok(()),
        }
    }

    /// Sends a request to the replica set that stores the open file `gfid`, wherever it has migrated,
    /// and returns whether there is one. Waits for no buffered or logged change.
    pub(in crate::fs) fn reach(self, caller: Caller, gfid: Gfid) -> FsResult<bool> {
        let is_in = |set| match self.find_in(caller, gfid, set) {
            Err(FsError::Stale) => Ok(false),
            found => found.map(|it| it.is_some()),
        };
        let expected = self.home_of(gfid);
        if is_in(expected)? {
            return Ok(true);
        }
        if !mortar_sys::is_planted("probe-locks-in-their-old-set") {
            self.locate(caller, gfid, expected, None, Search::AllSets)?;
        }
        is_in(self.home_of(gfid))
    }

    /// Returns whether a file that this mount holds open is now stored in a replica set other than
    /// `set`.
    fn has_migrated_from(self, file: Gfid, set: SetIndex) -> bool {
        let home = self.fs.router.open_table().home(file);
        home.is_some_and(|home| home != set)
            && self.fs.router.layout().is_some_and(|it| it.has_migrated())
    }

    /// Redirects this mount's I/O on the open file `gfid` to the replica set that the file has
    /// migrated to, and returns its attributes from there. The old set's primary announces the
    /// destination before a migration. Returns `None`, and changes nothing, if no migration was
    /// announced or the file has not arrived yet.
    pub(in crate::fs) fn follow_migration(
        self,
        caller: Caller,
        gfid: Gfid,
    ) -> FsResult<Option<Object>> {
        let from = self.home_of(gfid);
        let Some(to) = self.fs.router.open_table().migration_target(gfid) else {
            return Ok(None);
        };
        let found = self.find_in(caller, gfid, to)?;
        let Some(found) = found.filter(|it| it.open == OpenAtTarget::Yes) else {
            return Ok(None);
        };
        self.change_home(caller, gfid, from, &found)?;
        Ok(Some(found.object))
    }

    /// Searches the replica sets for `gfid`, and records its location if it has migrated. Used when
    /// the set `expected` has refused the object without naming its new set: a bind mount or an
    /// open descriptor has no path that the kernel could look up again. `search` says whether to
    /// wait for sets that are down.
    fn search_sets(
        self,
        caller: Caller,
        gfid: Gfid,
        expected: SetIndex,
        search: Search,
    ) -> FsResult<()> {
        let attrs = self.fs.inodes.last_attrs(self.fs.inodes.node(gfid));
        let may_be_file = attrs.is_none_or(|attrs| attrs.file_type() == libc::S_IFREG);
        let may_migrate = |it: &Layout| it.moves_directories() || may_be_file && it.has_migrated();
        if self.fs.router.layout().filter(may_migrate).is_none() {
            return Ok(());
        }
        let call = probe(caller, gfid);
        let candidates = || {
            Ok(Candidates {
                sets: self.fs.router.sets(),
                passes: Passes::One,
            })
        };
        let ask = |set, if_down| {
            let reply = self.fs.router.session_with(set)?.ask(&call, if_down)?;
            Ok(match reply.map(presence_in).transpose()? {
                Some(Presence::Here(found)) => Reply::Here(found),
                Some(Presence::Absent(Some(destination))) => Reply::MovedTo(destination),
                Some(Presence::Absent(None)) => Reply::Lacks,
                None => Reply::Down,
            })
        };
        let locator = Locator {
            // That set also refuses a file that it still has, if the kernel's dentry is stale.
            likely: Some(expected),
            if_down: match search {
                Search::AllSets => IfDown::Wait,
                Search::SetsThatAreUp | Search::Never => IfDown::Skip,
            },
        };
        match locator.search::<_, FsError>(candidates, ask)? {
            Location::Found(set, found) if set != expected => {
                self.change_home(caller, gfid, expected, &found)
            }
            // The caller's request keeps its ESTALE.
            Location::Found(..) | Location::Absent | Location::Unknown => Ok(()),
        }
    }
}

fn is_release(op: &Op) -> bool {
    matches!(op.op, Some(op::Op::Release(_) | op::Op::ReleaseOwner(_)))
}

/// Returns the files that `op` targets: source and destination for a range copy, otherwise at most
/// one. Operations on directory entries, such as create, link or lookup, target none.
fn target_files(op: &op::Op) -> [Option<Gfid>; 2] {
    match op {
        op::Op::CopyRange(copy) => [copy.from, copy.to],
        op::Op::Create(_)
        | op::Op::Link(_)
        | op::Op::Unlink(_)
        | op::Op::Rmdir(_)
        | op::Op::Rename(_)
        | op::Op::Lookup(_)
        | op::Op::Readdir(_) => [None, None],
        other => [routing_target(other), None],
    }
}
