//! So many files change under two snapshots that the history must divide its folders. The newer snapshot is then deleted.
//! The older one must stay whole, and no directory of the history may hold all of those files.

use crate::kernel::App;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const DIRECTORY: &str = "/top/many";
/// Exceeds the number of versions from which a folder is divided.
const FILES: usize = 200;
const SAMPLES: usize = 20;

pub struct ManyFiles {
    /// The names of the older snapshot and of the newer one.
    snapshots: [String; 2],
    random: Random,
}

fn path_of(at: usize) -> String {
    format!("{DIRECTORY}/{at}")
}

impl ManyFiles {
    /// The files must stay in the replica set of their directory.
    pub fn prepare(world: &World, episode: usize, mut random: Random) -> Self {
        let app = world.any_app(&mut random);
        let snapshots = [0, 1].map(|it| format!("s{episode}-{it}"));
        app.mkdir(DIRECTORY).unwrap();
        (0..FILES).for_each(|it| app.store(&path_of(it), b"").unwrap());
        for name in &snapshots {
            let words = format!("snapshot create {name} v no-timestamp");
            world.pool.mortar(&words).unwrap();
        }
        (0..FILES).for_each(|it| app.chmod(&path_of(it), 0o600).unwrap());
        world.sync_disks();
        for brick in world.pool.brick_paths() {
            let folders = std::fs::read_dir(brick.join(".mortar-history"));
            for folder in folders.into_iter().flatten().flatten() {
                let count = std::fs::read_dir(folder.path()).map_or(0, Iterator::count);
                assert!(count < FILES, "{folder:?} has {count} entries");
            }
        }
        ManyFiles { snapshots, random }
    }

    pub fn run(&self, world: &World) {
        let before = world.pool.history_folders();
        eventually("the newer snapshot is deleted", || {
            let deleted = world
                .pool
                .mortar(&format!("snapshot delete {} --now", self.snapshots[1]));
            (world.pool.history_folders() < before)
                .then_some(())
                .ok_or(deleted)
        });
    }

    pub fn conclude(mut self, world: &World) {
        let app: App = world.any_app(&mut self.random);
        for _ in 0..SAMPLES {
            let path = format!(
                "/top/.snaps/{}/many/{}",
                self.snapshots[0],
                self.random.below(FILES)
            );
            let mode = eventually("a snapshot is read", || app.stat(&path)).mode;
            assert_eq!(mode & 0o777, 0o644, "{path}");
        }
        let words = format!("snapshot delete {} --now", self.snapshots[0]);
        world.pool.run_on(world.pool.hosts[0], &words);
        eventually("the files are removed", || {
            app.empty(DIRECTORY).and_then(|()| app.remove(DIRECTORY))
        });
        eventually("the removal is synced", || app.fsync_dir("/top"));
    }
}
