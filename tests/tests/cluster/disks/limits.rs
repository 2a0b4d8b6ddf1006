//! Every kind of change, at and beyond the limits of ext4, XFS and btrfs. A change within the volume's
//! limits succeeds, any other fails with the errno of a local disk, and no replica leaves its set.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use brickd_store::xattr_size::{acl_entries, xattr_bytes, xattr_room};
use mortar_proto::registry::Limits;
use rustix::fs::{
    AtFlags, CWD, FallocateFlags, FileType, Mode, RenameFlags, Timespec, Timestamps, XattrFlags,
};
use rustix::io::Errno;
use tests::acl::{ACL_UNDEFINED_ID, acl};
use tests::cluster::{CLI_TIMEOUT, Cluster, VOLUME, run};
use tests::random::Random;
use tests::scale;

/// Each host's disk, and the longest symlink target on it.
const DISKS: [(&str, &str, u32); 4] = [
    ("gfs01", "mkfs.ext4 -q -F -b 4096", 4_095),
    ("gfs02", "mkfs.xfs -q -m bigtime=0", 1_023),
    ("gfs03", "mkfs.btrfs -q -n 4096", 3_949),
    ("gfs04", "mkfs.ext4 -q -F -b 1024 -I 256 -N 100000", 1_023),
];
const NAME_BYTES_MAX: u64 = 255;
/// The kernel passes at most a page of ACL to a mount.
const FUSE_ACL_ENTRIES_MAX: u64 = 511;

/// The changes to one volume.
struct Trial<'a> {
    dir: PathBuf,
    limits: Limits,
    random: &'a mut Random,
    /// Names the volume, and the command that repeats this run.
    context: String,
}

fn errno<T>(outcome: std::io::Result<T>) -> Result<(), Errno> {
    outcome
        .map(drop)
        .map_err(|it| Errno::from_io_error(&it).unwrap())
}

impl Trial<'_> {
    fn new_path(&mut self) -> PathBuf {
        self.dir.join(format!("{:x}", self.random.id()))
    }

    fn new_file(&mut self) -> (PathBuf, File) {
        let path = self.new_path();
        let mut options = File::options();
        let file = options.read(true).write(true).create_new(true).open(&path);
        (path, file.unwrap())
    }

    /// Returns amounts below, at and beyond `limit`. None is below `least` or above `most`.
    fn amounts(&mut self, least: u64, limit: u64, most: u64) -> Vec<u64> {
        let (below, far) = (
            self.random.between(least, limit.min(most)),
            limit.saturating_add(self.random.between(2, limit)),
        );
        Vec::from_iter([below, limit - 1, limit, limit + 1, far].map(|it| it.min(most)))
    }

    /// Checks that `change` succeeds for amounts up to `limit`, and fails with `error` for larger ones.
    fn check(
        &mut self,
        what: &str,
        [least, limit, most]: [u64; 3],
        error: Errno,
        change: impl Fn(&mut Self, u64) -> Result<(), Errno>,
    ) {
        for amount in self.amounts(least, limit, most) {
            let expected = if amount <= limit { Ok(()) } else { Err(error) };
            let outcome = change(self, amount);
            assert_eq!(outcome, expected, "{what} of {amount} {}", self.context);
        }
    }

    fn names(&mut self) {
        type Add = fn(&Path, &Path) -> Result<(), Errno>;
        let kinds: [(&str, Add); 7] = [
            ("create", |_, new| errno(File::create(new))),
            ("mkdir", |_, new| errno(fs::create_dir(new))),
            ("symlink", |_, new| errno(symlink("target", new))),
            ("link", |old, new| errno(fs::hard_link(old, new))),
            ("rename", |old, new| errno(fs::rename(old, new))),
            ("whiteout", |old, new| {
                rustix::fs::renameat_with(CWD, old, CWD, new, RenameFlags::WHITEOUT)
            }),
            ("mknod", |_, new| {
                let largest = rustix::fs::makedev(0xfff, 0xf_ffff);
                rustix::fs::mknodat(CWD, new, FileType::BlockDevice, Mode::RUSR, largest)
            }),
        ];
        for (what, add) in kinds {
            let range = [20, NAME_BYTES_MAX, 1_000];
            self.check(what, range, Errno::NAMETOOLONG, |trial, len| {
                let [old, new] = [len.min(NAME_BYTES_MAX), len].map(|len| {
                    let name = format!("{:0>1$x}", trial.random.id(), len as usize);
                    trial.dir.join(name)
                });
                File::create(&old).unwrap();
                add(&old, &new)
            });
        }
    }

    fn symlinks(&mut self) {
        let range = [1, self.limits.symlink_bytes.into(), 5_000];
        self.check("target", range, Errno::NAMETOOLONG, |trial, len| {
            let (path, target) = (trial.new_path(), "t".repeat(len as usize));
            errno(symlink(&target, &path))?;
            assert_eq!(fs::read_link(&path).unwrap(), Path::new(&target));
            errno(lchown(&path, Some(u32::MAX - 1), Some(u32::MAX - 1)))
        });
    }

    fn sizes(&mut self) {
        /// Changes the last byte before the given offset.
        type Change = fn(&File, u64) -> Result<(), Errno>;
        let kinds: [(&str, Change); 6] = [
            ("truncate", |file, end| errno(file.set_len(end))),
            ("write", |file, end| errno(file.write_all_at(b"x", end - 1))),
            ("fallocate", |file, end| {
                rustix::fs::fallocate(file, FallocateFlags::empty(), end - 1, 1)
            }),
            ("zero", |file, end| {
                rustix::fs::fallocate(file, FallocateFlags::ZERO_RANGE, end - 1, 1)
            }),
            ("punch", |file, end| {
                let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                rustix::fs::fallocate(file, mode, end - 1, 1)
                    .and_then(|()| errno(file.set_len(end)))
            }),
            ("copy", |file, end| {
                rustix::fs::copy_file_range(file, Some(&mut 0), file, Some(&mut (end - 1)), 1)
                    .map(drop)
            }),
        ];
        for (what, change) in kinds {
            let range = [10, self.limits.file_bytes, i64::MAX.unsigned_abs()];
            self.check(what, range, Errno::FBIG, |trial, end| {
                let (path, file) = trial.new_file();
                file.write_all_at(b"data", 0).unwrap();
                let outcome = change(&file, end).and_then(|()| errno(file.sync_all()));
                let size = if outcome.is_ok() { end } else { 4 };
                assert_eq!(file.metadata().unwrap().len(), size, "{}", trial.context);
                fs::remove_file(path).unwrap();
                outcome
            });
        }
    }

    /// The last of several xattrs takes what is left of the amount.
    fn xattrs(&mut self) {
        let room = u64::from(xattr_room(self.limits.xattr_bytes));
        self.check("xattrs", [256, room, 65_540], Errno::NOSPC, |trial, sum| {
            let path = trial.new_path();
            match trial.random.chance(50) {
                true => fs::create_dir(&path).unwrap(),
                false => fs::write(&path, "data").unwrap(),
            }
            let set = |name: &str, len: usize| {
                rustix::fs::setxattr(&path, name, &vec![7; len], XattrFlags::empty())
            };
            let mut left = sum as usize - xattr_bytes(b"user.last", 0);
            for number in 0..trial.random.below(4) {
                let (name, len) = (format!("trusted.{number}"), trial.random.below(40));
                set(&name, len)?;
                left -= xattr_bytes(name.as_bytes(), len);
            }
            set("user.last", left)
        });
    }

    /// A default ACL is also inherited, by a directory twice.
    fn acls(&mut self) {
        let room = xattr_room(self.limits.xattr_bytes) as usize;
        for name in ["system.posix_acl_access", "system.posix_acl_default"] {
            let name_bytes = xattr_bytes(name.as_bytes(), 4);
            let fitting = acl_entries(name.as_bytes(), room - name_bytes) as u64;
            let range = [5, fitting, FUSE_ACL_ENTRIES_MAX];
            self.check(name, range, Errno::NOSPC, |trial, count| {
                let users = (0..count as u32 - 4).map(|id| (2, 4, id));
                let [owner, rest @ ..] = [1, 4, 16, 32].map(|tag| (tag, 7, ACL_UNDEFINED_ID));
                let entries = Vec::from_iter([owner].into_iter().chain(users).chain(rest));
                let path = trial.new_path();
                fs::create_dir(&path).unwrap();
                rustix::fs::setxattr(&path, name, &acl(&entries), XattrFlags::empty())?;
                let below = errno(fs::create_dir(path.join("directory")));
                assert!(matches!(below, Ok(()) | Err(Errno::NOSPC)), "{below:?}");
                errno(fs::write(path.join("file"), "data"))
            });
        }
    }

    /// A time beyond the limit is clamped, and alike on all replicas.
    fn times(&mut self) {
        let latest = self.limits.time_secs;
        for secs in self.amounts(0, latest, i64::MAX.unsigned_abs()) {
            let (path, _) = self.new_file();
            let time = Timespec {
                tv_sec: secs.cast_signed(),
                tv_nsec: 0,
            };
            let times = Timestamps {
                last_access: time,
                last_modification: time,
            };
            rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty()).unwrap();
            let stored = fs::metadata(&path).unwrap().mtime().cast_unsigned();
            assert_eq!(stored, secs.min(latest), "{}", self.context);
        }
    }

    /// Most links are made directly on the `bricks`, which is much faster. `volume check` would report them.
    fn links(&mut self, bricks: &[&Path]) {
        let [file, parent] = ["linked", "parent"].map(|it| self.dir.join(it));
        fs::write(&file, "data").unwrap();
        fs::create_dir(&parent).unwrap();
        let free = self.random.between(2, 6);
        let prepared = u64::from(self.limits.links) - free;
        std::thread::scope(|scope| {
            for brick in bricks {
                scope.spawn(move || add_links(brick, prepared));
            }
        });
        for number in 0..free + 4 {
            let expected = if number < free {
                Ok(())
            } else {
                Err(Errno::MLINK)
            };
            let linked = errno(fs::hard_link(&file, self.new_path()));
            assert_eq!(linked, expected, "link {number} of {free} {}", self.context);
            let (old, new) = (self.new_path(), parent.join(format!("new-{number}")));
            let added = match number % 2 {
                0 => fs::create_dir(new),
                _ => fs::create_dir(&old).and_then(|()| fs::rename(old, new)),
            };
            assert_eq!(
                errno(added),
                expected,
                "directory {number} of {free} {}",
                self.context
            );
        }
        for path in [file, parent] {
            let links = fs::metadata(path).unwrap().nlink();
            assert_eq!(links, u64::from(self.limits.links), "{}", self.context);
        }
    }
}

/// Raises the link counts of the file `linked` and of the directory `parent` on `brick` to `count`.
fn add_links(brick: &Path, count: u64) {
    let [file, parent] = ["linked", "parent"].map(|it| brick.join(it));
    let beside = brick.with_file_name("links");
    fs::create_dir(&beside).unwrap();
    for number in 1..count {
        fs::hard_link(&file, beside.join(number.to_string())).unwrap();
    }
    // btrfs does not count subdirectories.
    if fs::metadata(&parent).unwrap().nlink() == 2 {
        (2..count).for_each(|it| fs::create_dir(parent.join(it.to_string())).unwrap());
    }
}

#[test(requires("mkfs.xfs", "mkfs.btrfs"))]
fn no_change_at_or_beyond_a_limit_costs_a_replica() {
    let seed = scale::seed("MORTAR_TEST_SEED");
    let repeat = format!(
        "repeat with: MORTAR_TEST_SEED={seed} tests/external.sh --no-install disks::limits"
    );
    println!("{repeat}");
    let mut random = Random::new(seed);
    let peers = DISKS.map(|it| it.0);
    let cluster = Cluster::new(&[&peers[..], &["client"]].concat());
    let bricks = DISKS.map(|(host, mkfs, _)| {
        let host = cluster.host(host);
        host.small_disk_with_mkfs(mkfs, 1024, "noatime")
    });
    cluster.bootstrap_single_set(&peers, &bricks[1..]);
    let mut volumes = vec![(VOLUME, 1_023)];
    for ((name, _, symlink_bytes), brick) in DISKS.into_iter().zip(&bricks) {
        let host = cluster.host(name);
        host.mortar(&format!("volume create {name} {brick}-alone force"))
            .ok();
        host.mortar(&format!("volume start {name}")).ok();
        volumes.push((name, symlink_bytes));
    }
    for (name, symlink_bytes) in volumes {
        cluster.wait_in_sync(name);
        let mount = cluster.mount("client", &format!("gfs01:/{name}"), "io-timeout=20");
        let before = cluster.volume(name);
        let mut trial = Trial {
            dir: mount.path().to_owned(),
            limits: before.limits.unwrap(),
            random: &mut random,
            context: format!("on {name}; {repeat}"),
        };
        assert_eq!(trial.limits.symlink_bytes, symlink_bytes, "{name}");
        trial.names();
        trial.symlinks();
        trial.sizes();
        trial.xattrs();
        trial.acls();
        trial.times();
        cluster.assert_volume_check_clean(name);
        if name == VOLUME {
            let paths = bricks[1..].iter().map(|it| it.split_once(':').unwrap().1);
            trial.links(&Vec::from_iter(paths.map(Path::new)));
        }
        mount.unmount();
        assert_eq!(cluster.volume(name).sets, before.sets, "{name}; {repeat}");
    }
    cluster.assert_logs_clean(&[]);
}

#[test]
fn a_disk_that_cannot_hold_an_existing_object_is_refused() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let host = cluster.host("gfs03");
    let new = host.small_disk_with_mkfs("mkfs.ext4 -q -F -b 1024 -I 256", 512, "noatime");
    let add = format!("volume add-brick v01 replica 3 {new} force");
    let shell = |script: &str| run(host.script(mount.path(), script), CLI_TIMEOUT);
    for (script, limit) in [
        ("truncate -s 5T misfit-file", "bytes per file"),
        // A removed file would count until it is freed.
        (
            "truncate -s 0 misfit-file; ln -s $(printf %02000d 0) misfit-link",
            "1023 bytes per symlink",
        ),
    ] {
        shell(script).ok();
        let refusal = host.mortar(&add).refused();
        assert!(
            refusal.contains(limit) && refusal.contains("misfit"),
            "{refusal}"
        );
    }
}
