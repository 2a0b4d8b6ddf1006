//! System calls behave the same whether or not an object is in the replica set of its directory.

use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt;
use std::process::Command;
use std::sync::atomic::AtomicUsize;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use tests::cluster::{Mount, links_in, run};

use super::*;

/// The kinds of object that are tried at each end of a rename.
const KINDS: [(Place, Shape); 4] = [
    (Place::Local, Shape::File),
    (Place::Local, Shape::Directory),
    (Place::Remote, Shape::File),
    (Place::Remote, Shape::Directory),
];

/// Whether an object is stored in the set of the root directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    Local,
    Remote,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Shape {
    File,
    Directory,
}

/// A volume of several sets with two mounts.
struct Volume {
    one: Mount,
    other: Mount,
    cluster: Cluster,
}

impl Volume {
    fn new(other_options: &str) -> Self {
        let cluster = cluster();
        Volume {
            one: cluster.mount("client", "gfs01,gfs02:/v01", ""),
            other: cluster.mount("other", "gfs01,gfs02:/v01", other_options),
            cluster,
        }
    }

    /// Creates an empty object at `path`. Returns its inode.
    fn create(&self, path: &str, (place, shape): (Place, Shape)) -> u64 {
        for attempt in 0..200 {
            let name = format!("new{attempt}");
            let new = self.one.join(&name);
            match shape {
                Shape::File => fs::write(&new, []).unwrap(),
                Shape::Directory => fs::create_dir(&new).unwrap(),
            }
            // The first host may be down.
            if self.cluster.brick("gfs02").join(&name).exists() == (place == Place::Local) {
                fs::rename(new, self.one.join(path)).unwrap();
                return self.one.join(path).metadata().unwrap().ino();
            }
            fs::remove_file(&new)
                .or_else(|_| fs::remove_dir(&new))
                .unwrap();
        }
        panic!("no {shape:?} is placed {place:?}");
    }

    fn rename(&self, from: &str, to: &str, flags: RenameFlags) -> Result<(), Errno> {
        renameat_with(CWD, self.one.join(from), CWD, self.one.join(to), flags)
    }

    /// Runs `cases` while the first host is down, and again after its return. Each run returns paths
    /// and their inodes, which both mounts must show when the healed host serves alone.
    fn run_through_a_heal(self, cases: impl Fn(&Self, &str) -> Vec<(String, u64)>) {
        self.create("directory", (Place::Local, Shape::Directory));
        self.create("far", (Place::Remote, Shape::Directory));
        let [first, second] = ["gfs01", "gfs02"].map(|name| self.cluster.host(name));
        first.kill_brickd();
        let mut expected = cases(&self, "missed");
        first.start_brickd();
        self.cluster.wait_healed(VOLUME);
        expected.extend(cases(&self, "replicated"));
        second.kill_brickd();
        let listed = |dir: &str| {
            let names = sorted_names(&self.other.join(dir)).into_iter();
            names.map(|name| format!("{dir}{name}")).collect::<Vec<_>>()
        };
        let listed: BTreeSet<_> = [listed(""), listed("directory/"), listed("far/")]
            .concat()
            .into_iter()
            .collect();
        let paths = expected.iter().map(|(path, _)| path.clone());
        assert_eq!(
            listed,
            paths
                .chain(["directory", "far"].map(String::from))
                .collect()
        );
        for (path, inode) in expected {
            for mount in [&self.one, &self.other] {
                assert_eq!(mount.join(&path).metadata().unwrap().ino(), inode, "{path}");
            }
        }
        second.start_brickd();
        self.finish();
    }

    fn finish(self) {
        self.cluster.wait_healed(VOLUME);
        self.cluster.assert_volume_check_clean(VOLUME);
        self.one.unmount();
        self.other.unmount();
        self.cluster.assert_logs_clean(&[]);
    }
}

/// Returns the two paths of case `number`. They are in one directory, in two, or in two replica sets.
fn paths(round: &str, number: usize) -> (String, String) {
    let directory = ["", "directory/", "far/"][number % 3];
    (
        format!("{round}-from{number}"),
        format!("{directory}{round}-to{number}"),
    )
}

#[test]
fn exchange_swaps_local_and_remote_objects() {
    Volume::new("").run_through_a_heal(|volume, round| {
        let pairs = KINDS
            .iter()
            .flat_map(|one| KINDS.map(|other| [(*one, other); 3]));
        let mut expected = Vec::new();
        for (number, (one, other)) in pairs.flatten().enumerate() {
            let (from, to) = paths(round, number);
            let one = volume.create(&from, one);
            let exchange = || volume.rename(&from, &to, RenameFlags::EXCHANGE);
            assert_eq!(exchange(), Err(Errno::NOENT));
            let other = volume.create(&to, other);
            assert_eq!(exchange(), Ok(()), "{from}");
            expected.extend([(from, other), (to, one)]);
        }
        expected
    });
}

#[test]
fn whiteout_replaces_the_old_name_of_local_and_remote_objects() {
    Volume::new("").run_through_a_heal(|volume, round| {
        let targets = [None, Some(Place::Local), Some(Place::Remote)];
        let pairs = KINDS
            .iter()
            .flat_map(|kind| targets.map(|target| [(*kind, target); 3]));
        let mut expected = Vec::new();
        for (number, (kind, target)) in pairs.flatten().enumerate() {
            let (from, to) = paths(round, number);
            let moved = volume.create(&from, kind);
            let mut flags = RenameFlags::WHITEOUT | RenameFlags::NOREPLACE;
            if let Some(place) = target {
                volume.create(&to, (place, kind.1));
                assert_eq!(volume.rename(&from, &to, flags), Err(Errno::EXIST));
                flags = RenameFlags::WHITEOUT;
            }
            assert_eq!(volume.rename(&from, &to, flags), Ok(()), "{from}");
            let whiteout = volume.one.join(&from).metadata().unwrap();
            assert!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0);
            expected.extend([(from, whiteout.ino()), (to, moved)]);
        }
        expected
    });
}

#[test(busy)]
fn exchanged_names_always_exist_and_are_swapped_once_across_failovers() {
    let volume = Volume::new("entry-timeout=0,attribute-timeout=0");
    let inodes = [("one", Place::Local), ("other", Place::Remote)];
    let inodes = inodes.map(|(name, place)| volume.create(name, (place, Shape::File)));
    let (stop, exchanges) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let running = || (0..).take_while(|_| !stop.load(Ordering::Relaxed));
        let (volume, exchanges, names) = (&volume, &exchanges, ["one", "other"]);
        scope.spawn(move || {
            for _ in running() {
                let exchanged = volume.rename("one", "other", RenameFlags::EXCHANGE);
                exchanged.unwrap();
                exchanges.fetch_add(1, Ordering::Relaxed);
            }
        });
        scope.spawn(move || {
            for number in running() {
                let found = volume.other.join(names[number % 2]).metadata().unwrap();
                assert!(inodes.contains(&found.ino()));
                assert_eq!(sorted_names(volume.other.path()), names);
            }
        });
        for name in ["gfs01", "gfs02"] {
            let enough = exchanges.load(Ordering::Relaxed) + 100;
            wait_until(TIMEOUT, "names are exchanged", || {
                exchanges.load(Ordering::Relaxed) > enough
            });
            volume.cluster.host(name).kill_brickd();
            volume.cluster.host(name).start_brickd();
            volume.cluster.wait_in_sync(VOLUME);
        }
    });
    let exchanges = exchanges.into_inner();
    let found = volume.other.join("one").metadata().unwrap().ino();
    assert_eq!(found, inodes[exchanges % 2], "after {exchanges} exchanges");
    volume.finish();
}

#[test]
fn ctime_of_a_remote_file_changes_with_its_names_and_not_later() {
    let volume = Volume::new("attribute-timeout=0");
    let path = |name: &str| volume.one.join(name);
    volume.create("kept", (Place::Remote, Shape::File));
    volume.create("local", (Place::Local, Shape::File));
    for name in ["unlinked", "replaced", "renamed"] {
        fs::hard_link(path("kept"), path(name)).unwrap();
    }
    let stat = |mount: &Mount| {
        let found = mount.join("kept").metadata().unwrap();
        ((found.ctime(), found.ctime_nsec()), found.nlink())
    };
    let changes: [(&dyn Fn() -> std::io::Result<()>, u64); 3] = [
        (&|| fs::remove_file(path("unlinked")), 3),
        (&|| fs::rename(path("local"), path("replaced")), 2),
        (&|| fs::rename(path("renamed"), path("new")), 2),
    ];
    for (number, (change, links)) in changes.into_iter().enumerate() {
        let before = stat(&volume.one);
        change().unwrap();
        let after = stat(&volume.one);
        assert!(after.0 > before.0, "change {number} kept the ctime");
        assert_eq!(after.1, links);
        wait_until(TIMEOUT, "the deferred unlink completes", || {
            let brick = volume.cluster.brick("gfs02");
            let dirs = (1..SETS).map(|set| format!("{}-{set}/.mortar-set-{set}", brick.display()));
            dirs.flat_map(links_in).count() as u64 == links
        });
        assert_eq!(stat(&volume.other), after, "change {number}");
    }
    volume.finish();
}

/// A periodic sync of the bricks may flush the foreign file in a few rounds.
#[test]
fn fsync_of_a_new_remote_file_does_not_flush_the_whole_disk() {
    const ROUNDS: usize = 10;
    let volume = Volume::new("");
    let foreign = volume.cluster.scratch_dir("foreign");
    let is_still_dirty = |round: &usize| {
        let (name, foreign) = (round.to_string(), foreign.join(round.to_string()));
        volume.create(&name, (Place::Remote, Shape::File));
        fs::write(&foreign, [1; 1 << 16]).unwrap();
        File::open(volume.one.join(&name))
            .unwrap()
            .sync_all()
            .unwrap();
        let mut extents = Command::new("filefrag");
        extents.arg("-v").arg(foreign);
        run(extents, TIMEOUT).ok().contains("delalloc")
    };
    let dirty = (0..ROUNDS).filter(is_still_dirty).count();
    assert!(dirty > ROUNDS / 2, "{dirty} foreign files stayed dirty");
    volume.finish();
}
