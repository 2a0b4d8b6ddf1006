//! Two mounts move directories of several replica sets into each other. A caller is killed while a fault holds it up.
//! No directory may be cut off, or get two names.

use std::time::Duration;

use crate::episodes::excuses::Excuses;
use crate::kernel::App;
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

/// Each has a file that contains this path.
const DIRECTORIES: [&str; 4] = ["a", "a/in", "b", "b/in"];

pub struct DirectoryRace {
    top: String,
    random: Random,
}

impl DirectoryRace {
    /// Puts each directory into one of the first `sets`.
    pub fn prepare(world: &World, sets: usize, mut random: Random) -> Self {
        let ([app, ..], top) = (world.apps(), format!("/race-{:x}", random.next()));
        app.mkdir(&top).unwrap();
        for name in DIRECTORIES {
            let (set, path) = (random.below(sets) as u32, format!("{top}/{name}"));
            let new = world.create_in(set, "/new-", |it| app.mkdir(it).unwrap());
            app.rename(&new, &path).unwrap();
            app.store(&format!("{path}/file"), name.as_bytes()).unwrap();
        }
        world.sync_disks();
        DirectoryRace { top, random }
    }

    pub fn run(&self, world: &World, excuses: &Excuses) {
        let (mut random, top) = (self.random.clone(), &self.top);
        let [first, second, _] = world.apps();
        let rename = |app: &App, from: &str, to: &str| {
            drop(app.rename(&format!("{top}/{from}"), &format!("{top}/{to}/in/{from}")));
        };
        std::thread::scope(|scope| {
            let caller = scope.spawn(|| rename(&first, "a", "b"));
            while !caller.is_finished() && !excuses.has_pauses() {
                sleep(Duration::from_micros(100));
            }
            let longest = random.pick(&[1, 30, 300]);
            let [until_rival, until_kill] = [(); 2].map(|()| random.millis(0..longest));
            let second = &second;
            scope.spawn(move || {
                sleep(until_rival);
                rename(second, "b", "a");
            });
            sleep(until_kill);
            first.kill();
        });
    }

    pub fn conclude(self, world: &World) {
        let [app, ..] = world.apps();
        // A rename whose caller is dead may still be pending.
        sleep(Duration::from_secs(2));
        world.wait_for_contents(&self.top, &DIRECTORIES);
        eventually("the directories are removed", || {
            app.empty(&self.top).and_then(|()| app.remove(&self.top))
        });
        eventually("the removal is synced", || app.fsync_dir(""));
    }
}
