//! Large files change under snapshots, on a volume that a user has filled. Whatever frees space must work, a refused
//! change must leave nothing behind, and the history must stay within what its snapshots show.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use libc::{FALLOC_FL_ZERO_RANGE, O_CREAT, O_RDWR};
use mortar_common::FsError;

use crate::episodes::excuses::Excuses;
use crate::kernel::{App, Failed};
use crate::os::disk::Disk;
use crate::os::incidents::has_handed_over_since;
use crate::os::scheduler::now;
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::difference;
use crate::world::{FILLER, TOP, World};

const MIB: usize = 1 << 20;
const PATHS: [&str; 2] = ["/top/large", "/top/larger"];
const UNNAMED: &str = "/top/unnamed";
/// The largest exceeds the part of the reserve that one copy may take.
const SIZES: [usize; 6] = [6, 6, MIB, MIB, 3 * MIB, 15 * MIB];
/// What a snapshot may take for the tables of these files, and for the rest of the volume.
const OVERHEAD: u64 = 300 << 10;
/// What a crash may leave of a copy for a snapshot.
const UNFINISHED_COPY: u64 = 8 << 20;
/// With this much free space, a disk has used the part of its reserve that removals may take.
const TOO_FULL_FOR_REMOVALS: u64 = 170 << 20;

/// By path, the content of each file.
type Files = BTreeMap<&'static str, Arc<Vec<u8>>>;

pub struct LargeFiles {
    /// The oldest first.
    snapshots: Vec<(String, Files)>,
    live: Files,
    /// What is left of the volume's space, in bytes.
    room: u64,
    began: Duration,
    random: Random,
}

fn grow(app: &App, files: &mut Files, path: &'static str, len: usize, byte: u8) {
    let data = Arc::make_mut(files.entry(path).or_default());
    let file = app.open(path, O_CREAT | O_RDWR).unwrap();
    file.write(data.len() as u64, &vec![byte; len]).unwrap();
    file.close().unwrap();
    data.resize(data.len() + len, byte);
}

impl LargeFiles {
    /// Writes the files, takes their snapshots, and fills the volume. It must have no other snapshot.
    pub fn prepare(world: &World, episode: usize, mut random: Random) -> LargeFiles {
        let began = now();
        let (app, mut files, mut snapshots) =
            (world.any_app(&mut random), Files::new(), Vec::new());
        PATHS
            .iter()
            .for_each(|it| grow(&app, &mut files, it, random.pick(&SIZES), 1));
        let unnamed = app.open(UNNAMED, O_CREAT | O_RDWR).unwrap();
        app.remove(UNNAMED).unwrap();
        unnamed.write(0, &vec![1; random.pick(&[1, MIB])]).unwrap();
        for number in 2..random.within(3..5) as u8 {
            let name = format!("s{episode}-{number}");
            world
                .pool
                .mortar(&format!("snapshot create {name} v no-timestamp"))
                .unwrap();
            snapshots.push((name, files.clone()));
            let (grown, overwritten) = (random.pick(&PATHS), random.pick(&PATHS));
            grow(&app, &mut files, grown, random.pick(&[1, MIB]), number);
            let data = Arc::make_mut(files.get_mut(overwritten).unwrap());
            let len = random.below(data.len().min(2 * MIB));
            data[..len].fill(number);
            let file = app.open(overwritten, O_RDWR).unwrap();
            file.write(0, &data[..len])
                .and_then(|()| file.close())
                .unwrap();
        }
        unnamed.close().unwrap();
        world.fill_volume();
        let filler = app.open(FILLER, O_RDWR).unwrap();
        let room = random.pick(&[0, 2 * MIB, 2 * MIB, 5 * MIB]) as u64;
        filler.truncate(filler.stat().unwrap().size - room).unwrap();
        world.sync_disks();
        LargeFiles {
            snapshots,
            live: files,
            room,
            began,
            random,
        }
    }

    /// Changes and removes the files, until a fault may have lost a change.
    pub fn run(&self, world: &World, excuses: &Excuses) {
        let (mut files, mut random) = (self.live.clone(), self.random.clone());
        let mut change_all = || {
            for (path, data) in &mut files {
                // The old data of the second may fit, and so may its new data, but not both.
                let lens = [
                    random.within(1..8 * MIB as u64),
                    1 + self.room * random.within(55..95) / 100,
                ];
                let len = random.pick(&lens);
                overwrite(
                    world,
                    excuses,
                    (path, Arc::make_mut(data)),
                    len,
                    &mut random,
                )?;
            }
            files.iter_mut().try_for_each(|(path, data)| {
                remove(world, excuses, (path, Arc::make_mut(data)), &mut random)
            })
        };
        let outcome: Result<(), Failed> = change_all();
        if let Err(failed) = outcome {
            let is_excused = failed.error != FsError::NoSpace && !excuses.losses().is_empty();
            assert!(is_excused, "on a full volume: {failed:?}");
        }
    }

    /// Removes the files and then the snapshots, while the volume is still full.
    pub fn conclude(mut self, world: &World, excuses: &Excuses) {
        let mut random = self.random;
        // docs/reference/corner-cases.md: after a failover, a snapshot may keep a file that had no name, and an unfinished copy.
        let has_failed_over = excuses.has_pauses() || has_handed_over_since(self.began);
        let surplus = u64::from(has_failed_over) * (MIB as u64 + UNFINISHED_COPY);
        let app = world.any_app(&mut random);
        eventually("the large files are removed", || {
            PATHS.iter().try_for_each(|path| match app.remove(path) {
                Err(failed) if failed.error != FsError::NotFound => Err(failed),
                _ => app.fsync_dir(TOP),
            })
        });
        let disks = Vec::from_iter(world.pool.brick_hosts.iter().map(|it| Disk(*it)));
        let is_exhausted = random.percent(50);
        while !self.snapshots.is_empty() {
            check_snapshots(world, &app, &self.snapshots, surplus);
            for disk in disks.iter().filter(|_| is_exhausted) {
                disk.free();
                disk.fill(TOO_FULL_FOR_REMOVALS);
            }
            let (name, _) = self.snapshots.remove(random.below(self.snapshots.len()));
            world.pool.run_on(
                world.pool.hosts[0],
                &format!("snapshot delete {name} --now"),
            );
            eventually("the deleted snapshot is merged", || {
                let folders = world.pool.history_folders();
                (folders <= self.snapshots.len())
                    .then_some(())
                    .ok_or(folders)
            });
        }
        disks.iter().for_each(|it| it.free());
    }
}

/// Overwrites the first `len` bytes of one file, which may be refused.
fn overwrite(
    world: &World,
    excuses: &Excuses,
    (path, data): (&str, &mut Vec<u8>),
    len: u64,
    random: &mut Random,
) -> Result<(), Failed> {
    let app = world.any_app(random);
    let file = app.open(path, O_RDWR)?;
    let before = world.pool.history_bytes();
    match file.fallocate(FALLOC_FL_ZERO_RANGE, 0, len) {
        Ok(()) => {
            data.resize(data.len().max(len as usize), 0);
            data[..len as usize].fill(0);
        }
        Err(failed) if failed.error == FsError::NoSpace => {
            let grown = world.pool.history_bytes().saturating_sub(before);
            assert!(
                grown < OVERHEAD || excuses.has_pauses(),
                "a refused change of {path} has left {grown} bytes in the history"
            );
        }
        Err(failed) => return Err(failed),
    }
    file.close()
}

/// Perhaps cuts one file off, and then removes it. Neither may be refused.
fn remove(
    world: &World,
    excuses: &Excuses,
    (path, data): (&str, &mut Vec<u8>),
    random: &mut Random,
) -> Result<(), Failed> {
    let app = world.any_app(random);
    let file = app.open(path, O_RDWR)?;
    if random.percent(50) {
        data.truncate(random.pick(&[0, 5]));
        file.truncate(data.len() as u64)?;
    }
    let seen = file.read()?;
    assert!(
        seen == *data || !excuses.losses().is_empty(),
        "{path} has {}",
        difference(&seen, data)
    );
    file.close()?;
    app.remove(path)
}

/// Checks the content of `snapshots`, and that the bricks keep no more than that and `surplus` bytes. The files have been removed.
fn check_snapshots(world: &World, app: &App, snapshots: &[(String, Files)], surplus: u64) {
    let mut bytes_max = surplus;
    for (name, files) in snapshots {
        for (path, data) in files {
            let path = path.replace(TOP, &format!("{TOP}/.snaps/{name}"));
            let seen = eventually("a snapshot is read", || app.load(&path));
            assert!(seen == **data, "{path} has {}", difference(&seen, data));
            bytes_max += data.len() as u64;
        }
        bytes_max += OVERHEAD;
    }
    eventually(&format!("the history fits in {bytes_max} bytes"), || {
        let bytes = world.pool.history_bytes();
        (world.pool.orphans() == 0 && bytes <= bytes_max)
            .then_some(())
            .ok_or(bytes)
    });
}
