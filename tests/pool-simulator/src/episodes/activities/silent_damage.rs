//! Files, their history and their names are damaged on one replica each, and are then used under a fault. No read
//! may be wrong, and the intact replica must survive.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use brickd_store::steps::BLOCK_BYTES;
use mortar_common::FsError;

use crate::episodes::excuses::Excuses;
use crate::kernel::{App, Failed};
use crate::os::bad_blocks;
use crate::os::damage::{Damage, NameDamage, has_gfid};
use crate::os::scheduler::{observe, sleep};
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::{content, difference};
use crate::world::{TOP, World};

const FILES: usize = 4;
/// Those above 128 KiB have their checksums in an array.
const SIZES: [usize; 6] = [100, 4_096, 30_000, 131_072, 135_000, 300_000];
/// After this time without a change, the bricks have synced their checksums.
pub(super) const UNTIL_SYNCED: Duration = Duration::from_millis(4_500);
const INNER: &str = "inner";

/// What is done with the damaged files under the fault.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Use {
    Nothing,
    Reads,
    ReadsAndWrites,
    /// One brick of their replica set is replaced.
    Replacement,
    /// Their replica set is drained.
    Migration,
    /// Another activity takes a replica away.
    Rebuild,
}

impl Use {
    fn draw(world: &World, random: &mut Random) -> Use {
        let mut all = vec![Use::Nothing, Use::Reads, Use::ReadsAndWrites];
        if world.plan.replicas > 1 && world.plan.peers > 2 {
            all.push(Use::Replacement);
            all.extend((world.plan.sets > 1).then_some(Use::Migration));
        }
        random.pick(&all)
    }
}

struct Subject {
    path: String,
    /// Its content, unless a write has failed.
    data: Option<Vec<u8>>,
}

pub struct SilentDamage {
    directory: String,
    /// Those of the replica set that has the directory.
    bricks: String,
    snapshot: Option<String>,
    subjects: Mutex<Vec<Subject>>,
    /// The directory that has lost a name on one replica.
    incomplete: Option<String>,
    /// The brick and the path of an entry that has lost its gfid.
    stray: Option<(PathBuf, PathBuf)>,
    /// Only a replica that is known to be current can repair a checksum.
    has_wrong_checksum: bool,
    usage: Use,
    random: Random,
}

/// Returns a replica of `path`: its host and brick, and its path there.
fn any_replica(world: &World, path: &str, random: &mut Random) -> (crate::pool::Replica, PathBuf) {
    let place = random.pick(&world.places_of(path));
    let mut replicas = world.pool.replicas_of(world.set_of(path)).into_iter();
    (
        replicas.find(|it| place.starts_with(&it.path)).unwrap(),
        place,
    )
}

impl SilentDamage {
    pub fn prepare(world: &World, episode: usize, mut random: Random) -> SilentDamage {
        let ([app, ..], directory) = (world.apps(), format!("{TOP}/damaged-{episode}"));
        for path in [directory.clone(), format!("{directory}/{INNER}")] {
            app.mkdir(&path).unwrap();
        }
        let mut subjects = Vec::from_iter((0..FILES).map(|number| {
            let parent = if number == 0 { INNER } else { "." };
            let path = format!("{directory}/{parent}/{number}").replace("/./", "/");
            let data = content(random.next(), random.pick(&SIZES));
            app.store(&path, &data).unwrap();
            Subject {
                path,
                data: Some(data),
            }
        }));
        let snapshot = random.percent(35).then(|| format!("s{episode}"));
        if let Some(name) = &snapshot {
            world
                .pool
                .mortar(&format!("snapshot create {name} v no-timestamp"))
                .unwrap();
            let old = Vec::from_iter(subjects.iter().map(|it| Subject {
                path: it.path.replacen(TOP, &format!("{TOP}/.snaps/{name}"), 1),
                data: it.data.clone(),
            }));
            // One version and one kept file.
            write(&app, &mut subjects[1], &mut random).unwrap();
            app.remove(&subjects.remove(FILES - 1).path).unwrap();
            subjects.extend(old);
        }
        app.fsync_dir(&directory).unwrap();
        sleep(UNTIL_SYNCED);
        let mut damage = SilentDamage {
            bricks: world.pool.bricks_of(world.set_of(&directory)),
            directory,
            snapshot,
            subjects: Mutex::new(subjects),
            incomplete: None,
            stray: None,
            has_wrong_checksum: false,
            usage: Use::draw(world, &mut random),
            random: random.fork(),
        };
        match random.percent(30) && world.plan.replicas > 1 {
            true => damage.damage_a_name(world, &mut random),
            false => damage.damage_data(world, &mut random),
        }
        println!(
            "  {:?}, {:?}, {:?}",
            damage.usage, damage.snapshot, damage.incomplete
        );
        world.sync_disks();
        world.mounts.iter().for_each(|it| it.drop_caches());
        damage
    }

    fn damage_data(&mut self, world: &World, random: &mut Random) {
        let subjects = self.subjects.lock().unwrap();
        let live = subjects.iter().filter(|it| !it.is_in_snapshot());
        let mut places = Vec::from_iter(live.map(|it| any_replica(world, &it.path, random)));
        if self.snapshot.is_some() {
            let replica = random.pick(&world.pool.replicas_of(world.set_of(&subjects[1].path)));
            let files = observe(|| newest_history(&replica.path));
            places.extend(files.into_iter().map(|it| (replica.clone(), it)));
        }
        for (replica, place) in places {
            let damage = random.pick(&Damage::ALL);
            self.has_wrong_checksum |=
                matches!(damage, Damage::FlippedChecksum | Damage::LostChecksums);
            damage.inflict((replica.host, &replica.path), &place, random);
        }
    }

    fn damage_a_name(&mut self, world: &World, random: &mut Random) {
        let name = random.pick(&[INNER, "1"]);
        let path = format!("{}/{name}", self.directory);
        let (replica, place) = any_replica(world, &path, random);
        let damage = random.pick(&NameDamage::ALL);
        damage.inflict(&replica.path, &place);
        self.stray = (damage == NameDamage::LostGfid).then_some((replica.path, place));
        self.incomplete = Some(self.directory.clone());
        // A failed lookup would verify the directory only once a minute.
        sleep(Duration::from_secs(61));
    }

    /// Leaves the fault to the caller, who does not call [`Self::run`].
    pub fn for_rebuild(self) -> Self {
        SilentDamage {
            usage: Use::Rebuild,
            ..self
        }
    }

    pub fn directory(&self) -> &str {
        &self.directory
    }

    /// Returns whether a replica may leave its set.
    pub fn may_evict(&self) -> bool {
        self.incomplete.is_some() || self.usage == Use::Replacement
    }

    pub fn run(&self, world: &World, excuses: &Excuses) {
        let (mut random, mut subjects) = (
            self.random.clone(),
            std::mem::take(&mut *self.subjects.lock().unwrap()),
        );
        let calls = match self.usage {
            Use::Nothing | Use::Rebuild => 0,
            Use::Reads | Use::ReadsAndWrites => 2 * FILES,
            Use::Replacement => {
                let pool = (&world.pool, world.plan.replicas);
                // In doubt, no block is taken from a replica that the heal log lists for it.
                let may_stay = || self.may_be_adopted(world, excuses);
                crate::maintenance::replace_brick(
                    world,
                    pool,
                    &self.bricks,
                    &may_stay,
                    &mut random,
                );
                0
            }
            Use::Migration => {
                super::drain(&world.pool, &self.bricks, Some("damaged"));
                0
            }
        };
        for call in 0..calls {
            sleep(random.millis(0..60));
            if let Some(directory) = self.incomplete.as_ref().filter(|_| random.percent(50)) {
                // A crash then finds the directory changing. The reads check the errors.
                drop(world.apps()[0].store(&format!("{directory}/new-{call}"), b""));
            }
            let (app, at) = (world.any_app(&mut random), random.below(subjects.len()));
            let subject = &mut subjects[at];
            let outcome = match self.usage == Use::ReadsAndWrites
                && !subject.is_in_snapshot()
                && random.percent(60)
            {
                true => write(&app, subject, &mut random),
                false => app
                    .load(&subject.path)
                    .map(|seen| self.compare(world, subject, &seen, excuses)),
            };
            if let Err(failed) = outcome {
                let is_excused = match failed.error {
                    FsError::Io => excuses.strikes() > 0 || world.plan.replicas == 1,
                    FsError::Stale | FsError::Interrupted => !excuses.losses().is_empty(),
                    _ => self.may_be_adopted(world, excuses) || self.may_be_set_aside(excuses),
                };
                assert!(is_excused, "{failed:?}");
            }
        }
        *self.subjects.lock().unwrap() = subjects;
    }

    /// Returns whether a brick that was in doubt may have met the damage while no other replica was current.
    fn may_be_adopted(&self, world: &World, excuses: &Excuses) -> bool {
        let is_strict =
            self.usage == Use::Nothing && excuses.strikes() == 1 && world.plan.replicas > 1;
        excuses.has_restarted_all() && !is_strict && self.incomplete.is_none()
    }

    /// Returns whether a brick that was in doubt may have taken the lost name for removed.
    fn may_be_set_aside(&self, excuses: &Excuses) -> bool {
        self.incomplete.is_some() && excuses.has_restarted_all()
    }

    fn compare(&self, world: &World, subject: &Subject, seen: &[u8], excuses: &Excuses) {
        let may_differ = self.may_be_adopted(world, excuses)
            || self.usage == Use::ReadsAndWrites && !excuses.losses().is_empty();
        if let Some(data) = subject.data.as_ref().filter(|_| !may_differ) {
            assert!(
                seen == data,
                "a read of {} is wrong: {}",
                subject.path,
                difference(seen, data)
            );
        }
    }

    /// Checks that everything is intact on all replicas after a scrub, and removes it.
    pub fn conclude(self, world: &World, excuses: &Excuses) {
        let subjects = std::mem::take(&mut *self.subjects.lock().unwrap());
        if self.usage == Use::Migration {
            super::stop_drain(&world.pool, &self.bricks);
        }
        // A write to a damaged block while the intact replica is away makes that one stale.
        let may_be_lost = world.plan.replicas == 1
            || (self.usage == Use::ReadsAndWrites || self.has_wrong_checksum)
                && excuses.strikes() > 0
            || self.may_be_adopted(world, excuses);
        world.mounts.iter().for_each(|it| it.drop_caches());
        let mut missing = Vec::new();
        for subject in &subjects {
            let seen = eventually("a damaged file is read", || {
                match world.apps()[0].load(&subject.path) {
                    Err(failed) if may_be_lost && failed.error == FsError::Io => Ok(None),
                    Err(_) if self.may_be_adopted(world, excuses) => Ok(None),
                    // Its version needs the live file, which has been set aside.
                    Err(_) if subject.is_in_snapshot() && !missing.is_empty() => Ok(None),
                    Err(failed) if failed.error == FsError::NotFound => {
                        assert!(self.may_be_set_aside(excuses), "{failed:?}");
                        missing.push(subject);
                        Ok(None)
                    }
                    loaded => loaded.map(Some),
                }
            });
            seen.inspect(|it| self.compare(world, subject, it, excuses));
        }
        // A snapshot's file is the live one, unless it has a version.
        for subject in missing.into_iter().filter(|it| !it.is_in_snapshot()) {
            subject.check_set_aside(world);
        }
        if !may_be_lost && excuses.losses().is_empty() {
            let known = subjects.iter().filter(|it| !it.is_in_snapshot());
            let known = Vec::from_iter(
                known.filter_map(|it| Some((world.places_of(&it.path), it.data.as_ref()?))),
            );
            eventually("a scrub repairs all replicas", || {
                world.pool.volume("bitrot v scrub ondemand")?;
                sleep(Duration::from_secs(2));
                let mut copies = known
                    .iter()
                    .flat_map(|(places, data)| places.iter().map(move |it| (it, *data)));
                let wrong = copies.find(|(place, data)| {
                    // The planner may have deleted an outgoing brick meanwhile.
                    let has_brick = || place.ancestors().any(|it| it.join(".mortar").exists());
                    observe(|| std::fs::read(place).ok().as_ref() != Some(*data) && has_brick())
                });
                wrong.map_or(Ok(()), |it| Err(it.0.display().to_string()))
            });
        } else if self.incomplete.is_some() {
            // Unless the lost name is found now, the next episode may damage the other replica.
            eventually("a scrub starts", || {
                world.pool.volume("bitrot v scrub ondemand")
            });
            sleep(Duration::from_secs(2));
        }
        self.remove(world);
    }

    fn remove(&self, world: &World) {
        bad_blocks::clear();
        crate::snapshots::delete_all(world);
        eventually("the damaged files are removed", || {
            let [app, ..] = world.apps();
            let removed = match app
                .empty(&self.directory)
                .and_then(|()| app.remove(&self.directory))
            {
                Err(failed)
                    if failed.error == FsError::NotFound && app.stat(&self.directory).is_err() =>
                {
                    Ok(())
                }
                removed => removed,
            };
            removed
                .and_then(|()| app.fsync_dir(TOP))
                .inspect_err(|_| accept_all(world))
        });
        if self.usage == Use::Replacement {
            eventually("the replaced brick is removed", || {
                let count = world.pool.bricks().len();
                count
                    .is_multiple_of(world.plan.replicas)
                    .then_some(())
                    .ok_or(count)
            });
        }
        world.pool.wait_healed();
        // A brick deletes no file that it cannot identify. `volume check` names it for the administrator.
        if let Some((brick, place)) = &self.stray
            && observe(|| place.is_file() && !has_gfid(place))
        {
            NameDamage::Removed.inflict(brick, place);
        }
        world.sync_disks();
    }
}

impl Subject {
    /// Checks that the intact replica has kept this file, which the volume lacks.
    fn check_set_aside(&self, world: &World) {
        world.pool.wait_healed();
        let Some(data) = &self.data else { return };
        let is_kept = observe(|| {
            let bricks = world.pool.brick_paths().into_iter();
            let mut pending = Vec::from_iter(bricks.map(|it| it.join(".mortar/stray")));
            while let Some(path) = pending.pop() {
                match std::fs::read_dir(&path) {
                    Ok(entries) => pending.extend(entries.map(|it| it.unwrap().path())),
                    Err(_) if std::fs::read(&path).is_ok_and(|it| it == *data) => return true,
                    Err(_) => {}
                }
            }
            false
        });
        assert!(is_kept, "no brick has kept {}", self.path);
    }

    fn is_in_snapshot(&self) -> bool {
        self.path.contains("/.snaps/")
    }
}

/// Follows the cure for what no replica verifies.
pub fn accept_all(world: &World) {
    let status = world
        .pool
        .volume("bitrot v scrub status")
        .unwrap_or_default();
    let gfids = status
        .split_whitespace()
        .filter(|it| it.parse::<mortar_common::Gfid>().is_ok());
    for gfid in BTreeSet::from_iter(gfids) {
        drop(world.pool.volume(&format!("heal v accept {gfid}")));
    }
}

/// Returns the files with data in the folder of the newest snapshot.
fn newest_history(brick: &std::path::Path) -> Vec<PathBuf> {
    let entries = |it: PathBuf| {
        std::fs::read_dir(it)
            .into_iter()
            .flatten()
            .map(|it| it.unwrap().path())
    };
    let number = |it: &PathBuf| it.file_name()?.to_str()?.parse::<u32>().ok();
    let newest = entries(brick.join(".mortar-history")).max_by_key(number);
    let has_data = |it: &PathBuf| {
        it.symlink_metadata()
            .is_ok_and(|it| it.is_file() && it.len() > 0)
    };
    let mut files = Vec::from_iter(newest.into_iter().flat_map(entries).filter(has_data));
    files.sort();
    files
}

/// Durably overwrites, appends to or truncates the file.
fn write(app: &App, subject: &mut Subject, random: &mut Random) -> Result<(), Failed> {
    let Some(mut data) = subject.data.take() else {
        return Ok(());
    };
    let file = app.open(&subject.path, libc::O_RDWR)?;
    let anywhere = random.below(data.len());
    let offset = random.pick(&[
        anywhere,
        anywhere,
        anywhere - anywhere % BLOCK_BYTES as usize,
        data.len(),
    ]);
    if random.percent(15) {
        data.truncate(offset.max(1));
        file.truncate(data.len() as u64)?;
    } else {
        let bytes = content(random.next(), random.pick(&[10, 4_096, 20_000]));
        data.resize(data.len().max(offset + bytes.len()), 0);
        data[offset..offset + bytes.len()].copy_from_slice(&bytes);
        file.write(offset as u64, &bytes)?;
    }
    file.fsync().and_then(|()| file.close())?;
    subject.data = Some(data);
    Ok(())
}
