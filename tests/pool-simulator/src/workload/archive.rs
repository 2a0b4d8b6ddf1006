//! Old files, which have checksums and which a scrub has repaired before. They change rarely, and in
//! place, as `rsync --inplace` does it.

use super::{content, difference};
use crate::checker::{Anomaly, ensure};
use crate::os::disk::corrupt;
use crate::os::scheduler::now;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::{TOP, World};

const FILES: usize = 8;
const FILE_BYTES: usize = 10_000;

/// The paths and the synced contents.
#[derive(Clone, Default)]
pub struct Archive(Vec<(String, Vec<u8>)>);

impl Archive {
    /// Stores and scrubs the files. Then corrupts one replica of each, and lets a scrub repair it.
    pub fn create(world: &World, random: &mut Random) -> Archive {
        let mut files = Vec::new();
        for number in 0..FILES {
            let path = format!("{TOP}/archive-{number}");
            let data = content(random.next(), FILE_BYTES);
            let app = world.any_app(random);
            app.store(&path, &data).unwrap();
            app.open(&path, libc::O_RDONLY).unwrap().fsync().unwrap();
            app.fsync_dir(TOP).unwrap();
            files.push((path, data));
        }
        world.pool.scrub();
        let holds = |path: &_, data: &[u8]| std::fs::read(path).is_ok_and(|it| it == data);
        let stored = world.pool.stored_files();
        let corrupted = Vec::from_iter(files.iter().map(|(_, data)| {
            let path = random
                .any(stored.iter().filter(|it| holds(*it, data)))
                .unwrap();
            corrupt(path, random.within(0..FILE_BYTES as u64));
            (path, data)
        }));
        eventually("a scrub repairs the archive", || {
            world.pool.scrub();
            let left = corrupted.iter().find(|it| !holds(it.0, it.1));
            left.map_or(Ok(()), |it| Err(it.0))
        });
        Archive(files)
    }

    pub fn run(mut self, world: &World, mut random: Random) {
        while !world.is_past_faults() && !self.0.is_empty() {
            world.wait_for_trouble(&mut random);
            let (path, _) = self.0.swap_remove(random.below(self.0.len()));
            let (data, began) = (content(random.next(), FILE_BYTES), now());
            let mut overwrite = || {
                let file = world.any_app(&mut random).open(&path, libc::O_WRONLY)?;
                let mtime = file.stat()?.mtime;
                file.write(0, &data)?;
                file.set_mtime(mtime)?;
                file.fsync()
            };
            match overwrite() {
                Ok(()) => self.0.push((path, data)),
                Err(failed) => world.checker.judge(&failed.into(), began),
            }
        }
        while world.pause(&mut random) {}
        for (path, data) in &self.0 {
            let mut verify = || -> Result<(), Anomaly> {
                let seen = world.any_app(&mut random).load(path)?;
                ensure!(seen == *data, "{path} has {}", difference(&seen, data));
                Ok(())
            };
            verify().unwrap_or_else(|it| world.checker.judge_durable(&it));
        }
    }
}
