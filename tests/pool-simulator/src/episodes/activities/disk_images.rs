//! A program writes, punches and truncates files in place, so that a crash parts their data from their checksums.
//! No brick may take that for damage, and no repair may bring back older data.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use brickd_store::steps::BLOCK_BYTES;
use libc::{FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, O_CREAT, O_RDONLY, O_RDWR};

use super::silent_damage::UNTIL_SYNCED;
use crate::episodes::excuses::Excuses;
use crate::kernel::{App, Failed, File};
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::{TOP, World};

/// In blocks. The first file is sometimes too large to have its checksums in the inode. Those of the second are
/// scattered, so they are logged.
const SIZES_MAX: [u64; 2] = [64, 8_192];
/// Number of the blocks that are ever written in a file.
const USED_BLOCKS: usize = 12;
const CHANGES: usize = 8;

struct Image {
    path: String,
    size_max: u64,
    /// By block, the bytes that it has been filled with since the last fsync. The last is the newest.
    fills: BTreeMap<u64, Vec<u8>>,
}

pub struct DiskImages {
    images: Mutex<Vec<Image>>,
    random: Random,
}

impl Image {
    fn fill(&mut self, blocks: Range<u64>, byte: u8) {
        self.fills.range_mut(blocks).for_each(|it| it.1.push(byte));
    }

    fn write(&mut self, file: &File, percent: u64, random: &mut Random) -> Result<(), Failed> {
        let mut blocks = Vec::from_iter(self.fills.keys().copied());
        blocks.retain(|_| random.percent(percent));
        blocks.into_iter().try_for_each(|block| {
            let byte = random.within(1..256) as u8;
            self.fill(block..block + 1, byte);
            file.write(block * BLOCK_BYTES, &[byte; BLOCK_BYTES as usize])
        })
    }

    fn sync(&mut self, file: &File) -> Result<(), Failed> {
        file.fsync()?;
        for fills in self.fills.values_mut() {
            fills.drain(..fills.len() - 1);
        }
        Ok(())
    }

    fn change(&mut self, app: &App, random: &mut Random) -> Result<(), Failed> {
        let (file, first) = (
            app.open(&self.path, O_RDWR)?,
            random.within(0..self.size_max),
        );
        match random.below(6) {
            0 => {
                let len = 1 + random.within(0..self.size_max);
                self.fill(first..first + len, 0);
                let mode = FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE;
                file.fallocate(mode, first * BLOCK_BYTES, len * BLOCK_BYTES)?;
            }
            1 | 2 => {
                self.fill(first..u64::MAX, 0);
                file.truncate(first * BLOCK_BYTES)?;
            }
            _ => self.write(&file, random.pick(&[15, 70]), random)?,
        }
        if random.percent(50) {
            self.sync(&file)?;
        }
        file.close()
    }

    fn verify(&self, app: &App, excuses: &Excuses) {
        for (block, fills) in &self.fills {
            let mut seen = eventually("a block is read", || {
                let file = app.open(&self.path, O_RDONLY)?;
                file.read_at(block * BLOCK_BYTES, BLOCK_BYTES as u32)
            });
            seen.resize(BLOCK_BYTES as usize, 0);
            seen.dedup();
            let allowed = match excuses.losses().is_empty() {
                true => &fills[fills.len() - 1..],
                false => fills,
            };
            assert!(
                seen.iter().all(|it| allowed.contains(it)),
                "block {block} of {} has {seen:?} instead of {allowed:?}",
                self.path
            );
        }
    }
}

/// The first attempt may report the loss of an earlier episode.
fn sync_top(app: &App) {
    eventually("the names are synced", || app.fsync_dir(TOP));
}

impl DiskImages {
    pub fn prepare(world: &World, mut random: Random) -> DiskImages {
        let [app, ..] = world.apps();
        let images = Vec::from_iter(SIZES_MAX.map(|size_max| {
            let blocks = (0..USED_BLOCKS).map(|_| (random.within(0..size_max), vec![0]));
            let mut image = Image {
                path: format!("{TOP}/image-{size_max}"),
                size_max,
                fills: blocks.collect(),
            };
            let file = app.open(&image.path, O_CREAT | O_RDWR).unwrap();
            image.write(&file, 80, &mut random).unwrap();
            if size_max == SIZES_MAX[0] {
                image.fill(size_max / 2..size_max, 0);
                file.truncate(size_max / 2 * BLOCK_BYTES).unwrap();
            }
            image.sync(&file).and_then(|()| file.close()).unwrap();
            image
        }));
        sync_top(&app);
        sleep(UNTIL_SYNCED);
        DiskImages {
            images: Mutex::new(images),
            random,
        }
    }

    /// Changes the files, until a fault may have lost a change.
    pub fn run(&self, world: &World, excuses: &Excuses) {
        let mut images = std::mem::take(&mut *self.images.lock().unwrap());
        let mut random = self.random.clone();
        let app = world.any_app(&mut random);
        let outcome = (0..CHANGES).try_for_each(|_| {
            // The checksums of an idle file are written back.
            sleep(Duration::from_millis(random.pick(&[0, 0, 0, 1_500])));
            match excuses.losses().is_empty() {
                true => images[random.below(SIZES_MAX.len())].change(&app, &mut random),
                false => Ok(()),
            }
        });
        if let Err(failed) = outcome {
            assert!(!excuses.losses().is_empty(), "{failed:?}");
        }
        *self.images.lock().unwrap() = images;
    }

    /// Reads the files, often only after the bricks have ended their doubt, and removes them.
    pub fn conclude(mut self, world: &World, excuses: &Excuses) {
        let app = world.any_app(&mut self.random);
        if self.random.percent(70) {
            sleep(UNTIL_SYNCED);
        }
        world.mounts.iter().for_each(|it| it.drop_caches());
        let images = self.images.into_inner().unwrap();
        images.iter().for_each(|it| it.verify(&app, excuses));
        // Only this reads the backups.
        world.pool.run("bitrot v scrub ondemand");
        sleep(Duration::from_secs(2));
        for image in images {
            eventually("an image is removed", || app.remove(&image.path));
        }
        sync_top(&app);
    }
}
