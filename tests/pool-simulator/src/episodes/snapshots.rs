//! Checks what the snapshots of episodes show and keep, and what their restores leave.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use brickd_store::steps::BLOCK_BYTES;

use super::Episodes;
use super::excuses::Excuses;
use super::model::{Id, Seen, State};
use super::tree::ROOT;
use crate::checker::Excuse;
use crate::pool::eventually;
use crate::snapshot_restores::outcome_of;
use crate::snapshots::assert_same;
use crate::snapshots::free_lingering;
use crate::world::TOP;

/// A snapshot may keep a file that was removed and closed this long before it.
const FREE_TIME_MAX: Duration = Duration::from_secs(10);

/// A snapshot whose content is known.
#[derive(Clone)]
pub struct Snapshot {
    pub name: String,
    state: State,
    largest_file: u64,
}

impl Episodes<'_> {
    fn read_snapshot(&mut self, name: &str) -> Seen {
        eventually(&format!("the snapshot {name} can be read"), || {
            let app = self.world.any_app(&mut self.random);
            Seen::read_tree(&app, &ROOT.replace(TOP, &format!("{TOP}/.snaps/{name}")))
        })
    }

    /// Checks that the new snapshot shows the tree after `first` to `last` changes, and remembers it.
    pub(super) fn keep_snapshot(&mut self, name: String, first: usize, last: usize) {
        let tree = self.read_snapshot(&name);
        let seen = tree.image();
        let states = self.tree.states_since(first);
        let states = &states[..states.len().min(last - first + 1)];
        if let Some(state) = states.iter().find(|it| it.image() == seen).cloned() {
            self.check_links(&name, &tree, &state);
            // Each restart of a set postpones the freeing, and makes it forget which files the snapshot lacks.
            let since = self.began.saturating_sub(FREE_TIME_MAX);
            let largest_file = self.tree.largest_file_since(since.min(self.all_freed_at));
            let largest_file = largest_file
                .max(state.largest_file())
                .max(self.largest_orphan);
            return self.snapshots.push(Snapshot {
                name,
                state,
                largest_file,
            });
        }
        // A write that is buffered after the command has begun may be missing, although later calls are not.
        assert!(
            self.world.has_write_behind(),
            "{name} shows no moment of the tree: {seen:?} instead of {:?}",
            states[0].image()
        );
        self.delete_unknown_snapshots();
    }

    /// Checks the link counts that the snapshot `name` shows as `seen`, and that should be those of `state`.
    fn check_links(&self, name: &str, seen: &Seen, state: &State) {
        let ([app, ..], now) = (self.world.apps(), self.tree.state());
        // An interrupted rename or link may have left a surplus link, which the mounts show too.
        let may_have_surplus = |id: Id| {
            let path = now.paths().into_iter().find(|it| it.1 == id);
            let stat = path.and_then(|it| app.stat(&format!("{ROOT}{}", it.0)).ok());
            stat.is_none_or(|it| it.nlink > now.links_of(id))
        };
        for (path, id) in state.paths() {
            let (links, expected) = (
                seen.paths()[&path].map_or(0, |it| it.links),
                state.links_of(id),
            );
            assert!(
                state.inode(id).is_dir()
                    || links == expected
                    || links > expected && may_have_surplus(id),
                "{path} has {links} links in {name}, not {expected}"
            );
        }
    }

    /// Checks that one of the snapshots has not changed.
    pub(super) fn verify_a_snapshot(&mut self) {
        if let Some(Snapshot { name, state, .. }) = self.random.any(self.snapshots.clone()) {
            assert_same(&name, &self.read_snapshot(&name).image(), &state.image());
        }
        if let [.., older, newer] = &self.snapshots[..] {
            crate::diffs::check(self.world, [&older.name, &newer.name], ROOT);
        }
    }

    /// Checks that the bricks keep no removed file that is larger than all that the snapshots show.
    pub(super) fn verify_kept_files(&self) {
        // The snapshots of a secondary's rounds are unknown.
        if self.world.secondary.is_some() {
            return;
        }
        let largest = self.snapshots.iter().map(|it| it.largest_file).max();
        // One more block may hold xattrs.
        let bytes_max = largest.unwrap_or(0).next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES;
        let is_too_large = |path: &PathBuf| {
            path.extension().is_some_and(|it| it == "kept")
                && path
                    .metadata()
                    .is_ok_and(|it| it.blocks() * 512 > bytes_max)
        };
        eventually(&format!("no kept file exceeds {bytes_max} bytes"), || {
            let mut files = self.world.pool.stored_files().into_iter();
            // The snapshot of a command that was cut off appears two minutes later.
            let found = files
                .find(is_too_large)
                .inspect(|_| self.delete_unknown_snapshots())
                .inspect(|_| free_lingering(self.world));
            found.map_or(Ok(()), Err)
        });
    }

    pub(super) fn delete_unknown_snapshots(&self) {
        let pool = &self.world.pool;
        eventually("the other snapshots are deleted", || {
            let listed = pool.mortar("snapshot list v")?;
            let is_unknown = |name: &&str| {
                (name.starts_with('s') || name.starts_with("before-restore-"))
                    && self.snapshots.iter().all(|it| it.name != *name)
            };
            let mut unknown = listed.lines().filter(is_unknown);
            unknown.try_for_each(|it| {
                pool.mortar(&format!("snapshot delete {it} --now"))
                    .map(drop)
            })
        });
    }

    pub(super) fn conclude_restore(
        &mut self,
        Snapshot { name, state, .. }: Snapshot,
        excuses: &Excuses,
    ) {
        // Without a new job, the command has failed before it changed anything.
        let job = outcome_of(self.world, &name).filter(|it| !self.jobs.contains(&it["job"]));
        if let Some(job) = job {
            self.jobs.push(job["job"].clone());
            match job["state"] == "completed" {
                true => self.tree.continue_from(state),
                false if excuses.may_leave_mix() => self.tree.clear(),
                false => assert!(excuses.lacks_space(), "{job}"),
            }
            let checker = &self.world.checker;
            self.tree.may_report_old_loss =
                checker.applied_since(Excuse::UnsyncedLoss, Duration::ZERO);
        }
        eventually("the replaced files are removed", || {
            let app = self.world.any_app(&mut self.random);
            let paths = app.list(TOP)?.into_iter().map(|it| format!("{TOP}/{it}"));
            for path in paths.filter(|it| it.contains(".before-restore-")) {
                app.empty(&path).and_then(|()| app.remove(&path))?;
            }
            app.fsync_dir(TOP)
        });
        self.delete_unknown_snapshots();
    }
}
