//! Checks the secondary after a round, a demotion, and the return of the primary to an old backup.

use super::Episodes;
use super::model::Seen;
use super::tree::ROOT;
use crate::cures;
use crate::geo::Secondary;
use crate::os::disk::Disk;
use crate::pool::eventually;
use crate::snapshots::Image;

impl Episodes<'_> {
    fn secondary(&self) -> &Secondary {
        self.world
            .secondary
            .as_ref()
            .expect("the plan has a secondary")
    }

    fn wait_until_secondary_shows(&self, expected: &Image) {
        let far = self.secondary().app();
        eventually("the secondary shows the tree", || {
            match Seen::read_tree(&far, ROOT).map(|it| it.image()) {
                Ok(seen) if seen == *expected => Ok(()),
                seen => Err((seen, expected)),
            }
        });
    }

    pub(super) fn conclude_round(&self) {
        self.wait_until_secondary_shows(&self.tree.state().image());
    }

    /// Takes back whatever the command has begun.
    pub(super) fn conclude_demotion(&mut self) {
        let pool = &self.world.pool;
        eventually("the volume is the primary again", || {
            let promoted = pool.volume("geo-replication v promote force");
            (pool.session()["role"] == "primary")
                .then_some(())
                .ok_or(promoted)
        });
        for app in self.world.apps() {
            eventually("the mount is writable", || {
                app.chmod(ROOT, self.tree.root_mode())
            });
        }
        pool.checkpoint();
        self.conclude_round();
    }

    /// Replaces all hosts of the primary by a backup from before the last round. The secondary must keep that round
    /// until the administrator decides. The mounts of the primary are of no use afterwards.
    pub(super) fn roll_primary_back(&mut self) {
        let pool = &self.world.pool;
        self.tree.settle();
        pool.checkpoint();
        let older = self.tree.state().image();
        let take = || Vec::from_iter(pool.joined().iter().map(|it| Disk(*it).snapshot_host()));
        let backups = pool.while_stopped(pool.joined(), take);
        pool.wait_healed();
        // A mount may learn only now that the new primary has lost its page cache in an earlier episode.
        self.tree.may_report_old_loss = true;
        self.change_tree();
        pool.checkpoint();
        self.conclude_round();
        pool.while_stopped(pool.joined(), || {
            backups.into_iter().for_each(|restore| restore())
        });
        self.faults += 1;
        pool.geo("config checkpoint now");
        let far = self.secondary().app();
        let is_rolled_back =
            |_: &_| Seen::read_tree(&far, ROOT).is_ok_and(|it| it.image() == older);
        let cures = cures::follow(pool, || pool.progress_of_session(is_rolled_back));
        assert!(
            !cures.is_empty() || older == self.tree.state().image(),
            "the secondary has followed its primary back in time"
        );
    }
}
