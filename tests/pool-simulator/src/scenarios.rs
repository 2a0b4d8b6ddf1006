//! Scripted histories, for situations that random plans reach too rarely. A seed still draws the
//! schedule and the latencies, and the leftovers are checked as after any history.

mod administration;
mod appends;
mod bricks;
mod budgets;
mod caches;
mod change_logs;
mod checksums;
mod client_restarts;
mod contained_losses;
mod crashes;
mod crowded_hosts;
mod damaged_snapshots;
mod disasters;
mod disks;
mod failovers;
mod former_holders;
mod full_sets;
mod geo;
mod links;
mod losses;
mod lost_hosts;
mod lost_names;
mod merges;
mod merges_in_use;
mod migrations;
mod nearby_reads;
mod new_replicas;
mod open_files;
mod overwrites;
mod quotas;
mod refusals;
mod removed_directories;
mod removed_sets;
mod renames;
mod repairs;
mod replacements;
mod replication;
mod restored_bricks;
mod restored_directories;
mod restored_sets;
mod restores;
mod retransmissions;
mod rotten_history;
mod round_trips;
mod sessions;
mod silent_sessions;
mod snapshot_restores;
mod snapshot_space;
mod snapshots;
mod stalled_holders;
mod stalled_jobs;
mod synced_mounts;
mod syncs_between_sets;
mod two_hosts;
mod unattended;
mod unsent_changes;
mod write_behind;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use mortar_common::FsError;
use mortar_common::destruction::Site;

use crate::kernel::{App, Failed};
use crate::os::disk::{Disk, Disks, Format};
use crate::os::log::reached;
use crate::os::scheduler::sleep;
use crate::plan::{Part, WRITE_BEHIND};
use crate::pool::eventually;
use crate::random::Random;
use crate::world::{TOP, World};
pub use former_holders::take_service_lock;

/// Only a peer of release 0.2.0 leaves the data that this place destroys.
const UNREACHABLE: [Site; 1] = [Site::ForwardedCopy];

/// Its files have no checksums, like those of an older release.
const WITHOUT_CHECKSUMS: Part = Part::VolumeOption("features.bitrot off");
/// Spreads the files of a directory over all replica sets.
const SPREAD: Part = Part::VolumeOption(crate::plan::SPREAD);
/// Keeps the files of a full replica set where they are.
const NO_SPILL: Part = Part::VolumeOption("cluster.spill-files off");
const QUICK_EVICTION: Part = Part::VolumeOption("network.ping-timeout 2");
const NO_SILENCE: Part = Part::VolumeOption("client.silence-timeout 0");
const BUFFERING: &[Part] = &[Part::VolumeOption(WRITE_BEHIND)];
const NO_LEASES: &str = "attribute-timeout=0,entry-timeout=0";

pub struct Scenario {
    pub name: &'static str,
    script: fn(&World, &mut Random),
    pub peers: usize,
    pub sets: usize,
    pub replicas: usize,
    pub mount_options: &'static str,
    pub disks: Disks,
    /// Volume options and features.
    pub parts: &'static [Part],
    /// How many seeds run by default.
    pub seeds: u64,
    /// The scenario fails unless it makes these places free or overwrite data.
    reaches: &'static [Site],
    ending: Ending,
}

#[derive(PartialEq)]
enum Ending {
    Clean,
    /// `volume check` rightly reports a loss, so the leftovers are not checked.
    Damaged,
}

const DEFAULTS: Scenario = Scenario {
    name: "",
    script: |_, _| {},
    peers: 3,
    sets: 1,
    replicas: 2,
    mount_options: "",
    disks: Disks::Simulated(&[Format::Ext4]),
    parts: &[],
    seeds: 1,
    reaches: &[],
    ending: Ending::Clean,
};

/// Declares the scenarios of a module: each a function, with an optional variant name, and the fields
/// that differ from [`DEFAULTS`].
macro_rules! scenarios {
    ($($script:ident $(as $variant:ident)? { $($field:ident: $value:expr),* $(,)? })*) => {
        pub(super) const ALL: &[super::Scenario] = &[$(super::Scenario {
            name: concat!(stringify!($script) $(, "::", stringify!($variant))?),
            script: $script,
            $($field: $value,)*
            ..super::DEFAULTS
        }),*];
    };
}
use scenarios;

pub fn all() -> impl Iterator<Item = &'static Scenario> {
    by_subject().flatten()
}

/// Returns the first scenario of each subject.
pub fn sample() -> impl Iterator<Item = &'static Scenario> {
    by_subject().filter_map(<[Scenario]>::first)
}

fn by_subject() -> impl Iterator<Item = &'static [Scenario]> {
    [
        administration::ALL,
        appends::ALL,
        bricks::ALL,
        budgets::ALL,
        caches::ALL,
        change_logs::ALL,
        client_restarts::ALL,
        unsent_changes::ALL,
        contained_losses::ALL,
        crashes::ALL,
        crowded_hosts::ALL,
        disasters::ALL,
        disks::ALL,
        failovers::ALL,
        former_holders::ALL,
        full_sets::ALL,
        geo::ALL,
        links::ALL,
        losses::ALL,
        lost_hosts::ALL,
        lost_names::ALL,
        merges::ALL,
        merges_in_use::ALL,
        migrations::ALL,
        nearby_reads::ALL,
        new_replicas::ALL,
        open_files::ALL,
        overwrites::ALL,
        quotas::ALL,
        refusals::ALL,
        removed_directories::ALL,
        removed_sets::ALL,
        renames::ALL,
        repairs::ALL,
        replacements::ALL,
        replication::ALL,
        restored_bricks::ALL,
        restored_directories::ALL,
        restored_sets::ALL,
        restores::ALL,
        retransmissions::ALL,
        rotten_history::ALL,
        checksums::ALL,
        damaged_snapshots::ALL,
        round_trips::ALL,
        sessions::ALL,
        silent_sessions::ALL,
        snapshot_restores::ALL,
        snapshot_space::ALL,
        snapshots::ALL,
        stalled_holders::ALL,
        synced_mounts::ALL,
        syncs_between_sets::ALL,
        stalled_jobs::ALL,
        two_hosts::ALL,
        unattended::ALL,
        write_behind::ALL,
    ]
    .into_iter()
}

impl Scenario {
    pub fn named(name: &str) -> &'static Scenario {
        all().find(|it| it.name == name).expect("no such scenario")
    }

    pub fn run(&self, world: &World, random: &mut Random) {
        (self.script)(world, random);
        self.reaches.iter().for_each(|it| wait_until_reached(*it));
        if self.ending == Ending::Clean {
            world.check_leftovers();
        }
    }
}

/// Checks that [`Site`] matches the table in `development/freed-data.md`, and that a scenario reaches each row.
pub fn check_coverage() -> Result<(), libtest_mimic::Failed> {
    let page = include_str!("../../../development/freed-data.md");
    let table = page
        .lines()
        .skip_while(|it| *it != "| data | code | precondition |");
    let rows = table
        .skip(2)
        .map_while(|it| it.split('|').nth(1).map(str::trim));
    assert_eq!(
        Vec::from_iter(rows),
        Vec::from_iter(Site::ALL.iter().map(|it| it.data()))
    );
    let covered = BTreeSet::from_iter(all().flat_map(|it| it.reaches).chain(&UNREACHABLE));
    match Vec::from_iter(Site::ALL.iter().filter(|it| !covered.contains(it))) {
        missing if missing.is_empty() => Ok(()),
        missing => Err(format!("no scenario reaches {missing:?}").into()),
    }
}

#[track_caller]
fn assert_fails<T>(outcome: Result<T, Failed>, error: FsError) {
    assert_eq!(outcome.err().map(|it| it.error), Some(error));
}

fn wait_until_reached(site: Site) {
    eventually(&format!("{} is destroyed", site.data()), || {
        reached().contains(&site).then_some(()).ok_or_else(reached)
    });
}

impl App {
    /// Durably creates the file `name` below [`TOP`], with its name as its content.
    fn commit(&self, name: &str) {
        let path = format!("{TOP}/{name}");
        let file = self.open(&path, libc::O_CREAT | libc::O_WRONLY).unwrap();
        file.write(0, name.as_bytes()).unwrap();
        file.fsync().and_then(|()| self.fsync_dir(TOP)).unwrap();
    }
}

impl World {
    /// Calls `create` with new paths that begin with `prefix`, until the object is in the replica set `set`.
    /// Returns its path. The entries of the root are spread over all sets, other files only with [`SPREAD`].
    pub fn create_in(&self, set: u32, prefix: &str, create: impl Fn(&str)) -> String {
        let [app, ..] = self.apps();
        let is_placed = |path: &String| {
            create(path);
            self.set_of(path) == set || app.remove(path).map(|()| false).unwrap()
        };
        // A set that has just returned gets no new objects yet.
        (0..200)
            .inspect(|it| sleep(Duration::from_millis(if *it > 30 { 200 } else { 0 })))
            .map(|it| format!("{prefix}{it}"))
            .find(is_placed)
            .unwrap()
    }

    fn store_in(&self, set: u32, prefix: &str, data: &[u8]) -> String {
        let [app, ..] = self.apps();
        let path = self.create_in(set, prefix, |path| app.store(path, b"").unwrap());
        app.store(&path, data).unwrap();
        path
    }

    pub fn mkdir_in(&self, set: u32, prefix: &str) -> String {
        let [app, ..] = self.apps();
        let (parent, name) = prefix.rsplit_once('/').unwrap();
        let path = self.create_in(set, &format!("/{name}"), |path| app.mkdir(path).unwrap());
        app.rename(&path, &format!("{parent}{path}")).unwrap();
        format!("{parent}{path}")
    }

    /// Returns the number of the replica set that stores the object `path`.
    pub fn set_of(&self, path: &str) -> u32 {
        self.set_seen_by(&self.apps()[0], path)
    }

    /// Like [`World::set_of`], by the mount of `app`.
    pub fn set_seen_by(&self, app: &App, path: &str) -> u32 {
        // Just after a rebuild, the mount may still name the former bricks.
        crate::pool::eventually("the mount names a current brick", || {
            let places = app.xattr(path, "trusted.glusterfs.pathinfo").unwrap();
            let places = String::from_utf8_lossy(&places).into_owned();
            let info: serde_json::Value =
                serde_json::from_str(&self.pool.run("info v --json")).unwrap();
            let mut bricks = info["volumes"][0]["bricks"].as_array().unwrap().iter();
            let brick =
                bricks.find(|it| places.contains(&format!(":{}", it["path"].as_str().unwrap())));
            brick
                .map(|it| it["set"].as_u64().unwrap() as u32)
                .ok_or(places)
        })
    }

    /// Returns the path of the object `path` on each of its bricks.
    pub fn places_of(&self, path: &str) -> Vec<PathBuf> {
        let value = self.apps()[0].xattr(path, "trusted.glusterfs.pathinfo");
        let text = String::from_utf8(value.unwrap()).unwrap();
        let replicas = text.split("<POSIX(").skip(1);
        Vec::from_iter(
            replicas.filter_map(|it| Some(it.split_once('>')?.0.rsplit_once(':')?.1.into())),
        )
    }

    /// Begins to migrate everything out of the replica set `set`.
    fn drain(&self, set: u32) {
        let bricks = self.pool.bricks_of(set);
        self.pool.run(&format!("remove-brick v {bricks} start"));
    }

    /// Drains the replica set `set` of two, and calls `action` while a file's data is being copied.
    fn drain_and_interrupt(&self, set: u32, action: impl FnOnce()) {
        let target = Disk(self.pool.primary_of(1 - set));
        let free_before = target.free_bytes();
        std::thread::scope(|scope| {
            scope.spawn(|| self.drain(set));
            while target.free_bytes() + (128 << 10) > free_before {
                sleep(Duration::from_micros(200));
            }
            action();
        });
    }

    /// Drains the replica set `set`, and removes it from the volume.
    pub fn remove_set(&self, set: u32) {
        self.drain(set);
        self.pool.run(&format!(
            "remove-brick v {} commit",
            self.pool.bricks_of(set)
        ));
    }

    /// Returns the sorted contents of all files below the directory `path`.
    fn contents(&self, path: &str) -> Result<Vec<String>, Failed> {
        let ([_, app, _], mut found) = (self.apps(), Vec::new());
        for path in app.list(path)?.iter().map(|name| format!("{path}/{name}")) {
            match app.stat(&path)?.file_type() {
                libc::S_IFDIR => found.extend(self.contents(&path)?),
                _ => found.push(String::from_utf8_lossy(&app.load(&path)?).into_owned()),
            }
        }
        found.sort();
        Ok(found)
    }

    /// Waits until [`World::contents`] returns `expected`.
    pub fn wait_for_contents(&self, path: &str, expected: &[&str]) {
        eventually(&format!("{path} holds {expected:?}"), || {
            match self.contents(path) {
                Ok(seen) if seen == expected => Ok(()),
                seen => Err(seen),
            }
        });
    }

    fn wait_until_migrated(&self, path: &str, from: u32) {
        eventually(&format!("{path} has migrated"), || {
            (self.set_of(path) != from).then_some(()).ok_or(from)
        });
    }
}
