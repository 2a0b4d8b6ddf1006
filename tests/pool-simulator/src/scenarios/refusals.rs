//! Changes that the disks of all or of some replicas refuse, mostly because a directory cannot grow.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use libc::{O_CREAT, O_EXCL, O_RDONLY, O_WRONLY, RENAME_WHITEOUT};
use mortar_common::FsError;
use mortar_common::destruction::Site;
use rustix::fs::XattrFlags;

use super::snapshots;
use super::{BUFFERING, QUICK_EVICTION, SPREAD, assert_fails, scenarios};
use crate::faults::both_ways;
use crate::kernel::{App, Failed};
use crate::os::Host;
use crate::os::disk::{Disk, Refusal};
use crate::os::group_quota::UsedUpQuota;
use crate::os::incidents::evictions;
use crate::os::log::offline_reasons;
use crate::os::network::{Cut, reset_busy_connections, wait_for_packets};
use crate::os::scheduler::{set_clock_error, sleep};
use crate::plan::{FULL, PEERS, Part};
use crate::pool::{Replica, eventually};
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_directory_that_no_replica_can_grow_refuses_names { parts: &[Part::Quota] }
    a_directory_that_no_replica_can_grow_refuses_names as with_one_replica { replicas: 1 }
    a_directory_that_one_replica_cannot_grow_refuses_names { parts: &[Part::Quota], reaches: &[Site::RefusedCreate] }
    a_directory_that_one_replica_cannot_grow_refuses_names as with_three_replicas { replicas: 3 }
    a_refusal_survives_its_primary { replicas: 3, parts: &[QUICK_EVICTION], seeds: 2 }
    a_refusal_survives_its_primary as with_two_replicas { parts: &[QUICK_EVICTION] }
    a_refused_pointer_leaves_nothing_in_the_other_set { sets: 2, parts: &[SPREAD] }
    a_refused_log_leaves_a_prefix_and_fails { parts: BUFFERING, mount_options: FULL }
    a_log_that_the_primary_refuses_is_kept { parts: BUFFERING, mount_options: FULL }
    a_log_that_a_backup_refuses_is_kept { parts: BUFFERING, mount_options: FULL }
    a_log_fails_at_its_refused_entry { parts: BUFFERING, mount_options: FULL }
    a_large_directory_is_not_delegated { parts: BUFFERING, mount_options: FULL }
    a_primary_that_leaves_names_the_file_and_the_errno {}
    a_heal_that_a_disk_refuses_names_the_errno {}
    a_sync_does_not_confirm_a_refused_repair { seeds: 3 }
    a_refused_xattr_is_undone { replicas: 3 }
    a_used_up_quota_of_a_disk_is_an_errno {}
    a_refused_orphan_keeps_its_name {}
    a_refused_whiteout_changes_nothing { sets: 2 }
    a_whiteout_that_is_refused_after_the_commit_ends_its_rename { sets: 2 }
    a_full_list_of_pointer_directories_costs_no_replica { sets: 2 }
    a_backup_repeats_a_failure_whose_answer_was_lost {}
    a_failure_of_a_backup_outlasts_the_primary { replicas: 3 }
    a_failure_of_a_joining_replica_outlasts_the_primary { replicas: 3, parts: &[QUICK_EVICTION] }
    versions_do_not_fill_the_handle_bucket_of_their_files {}
    a_full_list_of_pointer_directories_blocks_no_rename { sets: 2, parts: &[SPREAD] }
    a_full_link_directory_refuses_a_rename_between_sets { sets: 2 }
    a_detached_directory_survives_its_primary { sets: 2, parts: &[QUICK_EVICTION] }
}

/// Holds about 40 of the names from [`long_name`], or 200 handles.
const DIRECTORY_KIB: u64 = 16;
/// More names than a limited directory holds.
const TOO_MANY: usize = 100;
const ORIGINAL: &str = "/top/original";
const POINTERS: &str = ".mortar-pointers";
const GROUP: u32 = 1_000;

/// Keeps the directories on the disks of some hosts from growing, until it is dropped.
struct DirectoryLimit(Vec<Host>);

impl DirectoryLimit {
    fn on(hosts: impl IntoIterator<Item = Host>) -> Self {
        let limit = DirectoryLimit(Vec::from_iter(hosts));
        limit.set(Some(DIRECTORY_KIB));
        limit
    }

    fn set(&self, kib: Option<u64>) {
        for host in &self.0 {
            Disk(*host).limit_directories(kib);
        }
    }
}

impl Drop for DirectoryLimit {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// Names that stand in for the millions that fill one of Mortar's own directories. Dropping it removes them.
struct Padding(Vec<(PathBuf, Vec<PathBuf>)>);

impl Padding {
    /// Makes the `directory` on the bricks of set 0 larger than one block.
    fn enlarge(world: &World, directory: &str) -> Self {
        Padding::add(world, directory, (0..130).map(|it| format!("{it:0>30}")))
    }

    /// Leaves no room in the `directory` on the bricks of set 0, which must have a [`DirectoryLimit`].
    fn exhaust(world: &World, directory: &str) -> Self {
        let long = (0..2_500).map(|it| format!("{it:0>31}"));
        Padding::add(
            world,
            directory,
            long.chain((0..200).map(|it| format!("p{it}"))),
        )
    }

    fn add(world: &World, directory: &str, names: impl Iterator<Item = String> + Clone) -> Self {
        let bricks = world.pool.replicas_of(0).into_iter();
        Padding(Vec::from_iter(bricks.map(|brick| {
            let directory = brick.path.join(directory);
            let mut paths = Vec::from_iter(names.clone().map(|it| directory.join(it)));
            keeping_mtime(&directory, || {
                paths.retain(|it| fs::File::create(it).is_ok())
            });
            (directory, paths)
        })))
    }
}

impl Drop for Padding {
    fn drop(&mut self) {
        for (directory, paths) in &self.0 {
            keeping_mtime(directory, || {
                paths.iter().for_each(|it| fs::remove_file(it).unwrap())
            });
        }
    }
}

/// `volume check` compares the mtime between the replicas.
fn keeping_mtime(directory: &Path, change: impl FnOnce()) {
    let directory = fs::File::open(directory).unwrap();
    let mtime = directory.metadata().unwrap().modified().unwrap();
    change();
    directory.set_modified(mtime).unwrap();
}

/// Returns the hosts of a replica set, the primary first.
fn hosts_of(world: &World, set: u32) -> Vec<Host> {
    Vec::from_iter(world.pool.replicas_of(set).iter().map(|it| it.host))
}

/// Returns the hosts of set 0 all together, and then each alone.
fn all_and_each(world: &World) -> Vec<Vec<Host>> {
    let hosts = hosts_of(world, 0);
    Vec::from_iter(
        [hosts.clone()]
            .into_iter()
            .chain(hosts.iter().map(|it| vec![*it])),
    )
}

/// Leaves no room in `directory` on the bricks of set 0 that are on the hosts `limited`.
fn exhaust_on(world: &World, limited: &[Host], directory: &str) -> (Padding, DirectoryLimit) {
    let mut limit = DirectoryLimit::on(hosts_of(world, 0));
    let padding = Padding::exhaust(world, directory);
    limit.set(None);
    limit.0 = limited.to_vec();
    limit.set(Some(DIRECTORY_KIB));
    (padding, limit)
}

/// Returns the path that the volume's `path` has on the brick of set 0 on `host`.
fn on_brick(world: &World, host: Host, path: &str) -> PathBuf {
    let brick = world
        .pool
        .replicas_of(0)
        .into_iter()
        .find(|it| it.host == host);
    brick.unwrap().path.join(&path[1..])
}

fn check_replicas_match(world: &World) {
    eventually("'volume check' finds nothing", || {
        world.pool.volume("check v")
    });
}

/// Runs `call`, which must not be retried for ever.
fn bounded<T: Send>(call: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let running = scope.spawn(call);
        let mut polls = (0..400).inspect(|_| sleep(Duration::from_millis(50)));
        assert!(
            polls.any(|_| running.is_finished()),
            "the call does not end"
        );
        running.join().unwrap()
    })
}

fn long_name(directory: &str, number: usize) -> String {
    format!("{directory}/{number:0>250}")
}

fn create(app: &App, path: &str) -> Result<(), Failed> {
    app.open(path, O_CREAT | O_EXCL | O_WRONLY)?.close()
}

/// Calls `add` with new names in `directory` until it fails with ENOSPC. Returns how many it has added.
fn fill(directory: &str, add: impl Fn(&str) -> Result<(), Failed>) -> usize {
    let mut outcomes = (0..TOO_MANY).map(|it| (it, add(&long_name(directory, it))));
    let (count, refused) = outcomes.find(|it| it.1.is_err()).expect("no refusal");
    assert_fails(refused, FsError::NoSpace);
    count
}

/// Makes the full directory `directory`, and checks that it refuses each kind of new name without a trace.
/// Returns a name that it has no room for.
fn check_new_names_are_refused(world: &World, directory: &str) -> String {
    let [app, observer, _] = world.apps();
    app.store(ORIGINAL, b"data").unwrap();
    let links = observer.stat(ORIGINAL).unwrap().nlink;
    app.mkdir(directory).unwrap();
    let count = fill(directory, |path| create(&app, path));
    let refused = long_name(directory, count);
    assert_fails(app.mkdir(&refused), FsError::NoSpace);
    assert_fails(app.link(ORIGINAL, &refused), FsError::NoSpace);
    assert_fails(app.rename(ORIGINAL, &refused), FsError::NoSpace);
    assert_fails(observer.stat(&refused), FsError::NotFound);
    assert_eq!(observer.stat(ORIGINAL).unwrap().nlink, links);
    assert_eq!(observer.list(directory).unwrap().len(), count);
    refused
}

fn a_directory_that_no_replica_can_grow_refuses_names(world: &World, _: &mut Random) {
    let ([app, ..], before) = (world.apps(), evictions());
    let limit = DirectoryLimit::on(hosts_of(world, 0));
    let refused = bounded(|| check_new_names_are_refused(world, "/top/full"));
    drop(limit);
    app.rename(ORIGINAL, &refused).unwrap();
    assert_eq!(evictions(), before);
}

fn a_directory_that_one_replica_cannot_grow_refuses_names(world: &World, _: &mut Random) {
    let before = evictions();
    for host in hosts_of(world, 0) {
        let _limit = DirectoryLimit::on([host]);
        check_new_names_are_refused(world, &format!("/top/{}", host.0));
    }
    assert_eq!(evictions(), before);
}

/// Kills the primary at each message of a link that some replicas refuse.
fn a_refusal_survives_its_primary(world: &World, random: &mut Random) {
    let [app, observer, _] = world.apps();
    for packets in 1..=4 * world.plan.replicas as u64 {
        let (directory, hosts) = (format!("/top/{packets}"), hosts_of(world, 0));
        let subset = random.within(1..1 << hosts.len());
        let limited = (0..hosts.len()).filter(|it| subset >> it & 1 == 1);
        let limit = DirectoryLimit::on(limited.map(|it| hosts[it]));
        app.store(ORIGINAL, b"data").unwrap();
        app.mkdir(&directory).unwrap();
        let refused = long_name(&directory, fill(&directory, |it| app.link(ORIGINAL, it)));
        // Otherwise the heal would compare the directory anyway.
        sleep(Duration::from_secs(12));
        let linked = std::thread::scope(|scope| {
            scope.spawn(|| {
                wait_for_packets(packets, 1, Duration::from_secs(1));
                world.pool.kill_and_restart(hosts[0]);
            });
            app.link(ORIGINAL, &refused)
        });
        drop(limit);
        world.pool.wait_healed();
        let on_bricks = world.pool.brick_paths().into_iter();
        for path in on_bricks.map(|it| it.join(&refused[1..])) {
            assert_eq!(path.exists(), linked.is_ok(), "{path:?}: {linked:?}");
        }
        assert_eq!(observer.stat(&refused).is_ok(), linked.is_ok());
    }
}

fn a_refused_pointer_leaves_nothing_in_the_other_set(world: &World, _: &mut Random) {
    let ([app, observer, _], before) = (world.apps(), evictions());
    let (directory, elsewhere) = (
        world.mkdir_in(0, "/top/full"),
        world.mkdir_in(1, "/top/far"),
    );
    let original = world.store_in(1, &format!("{elsewhere}/original"), b"data");
    let mut hosts = hosts_of(world, 0);
    hosts.retain(|it| !hosts_of(world, 1).contains(it));
    let limit = DirectoryLimit::on(hosts);
    let count = fill(&directory, |path| app.link(&original, path));
    let links = count as u32 + 1;
    assert_eq!(observer.stat(&original).unwrap().nlink, links);
    // Local objects still fit, so this spares the name that the rename needs to be free.
    let refused = (count + 1..2 * TOO_MANY).filter(|number| {
        let path = long_name(&directory, *number);
        match number % 2 {
            0 => create(&app, &path).is_err(),
            _ => app.mkdir(&path).is_err(),
        }
    });
    assert!(refused.take(20).count() == 20);
    assert_eq!(evictions(), before);
    drop(limit);

    let _limit = DirectoryLimit::on(hosts_of(world, 0));
    let name = long_name(&directory, count);
    assert_fails(app.rename(&original, &name), FsError::NoSpace);
    assert_fails(observer.stat(&name), FsError::NotFound);
    assert_eq!(observer.stat(&original).unwrap().nlink, links);
    assert_eq!(evictions(), before);
}

/// Logs more files than `directory` can hold. Returns whether the mount reports them as durable.
fn log_too_many(app: &App, directory: &str) -> bool {
    app.mkdir(directory).unwrap();
    app.list(directory).unwrap();
    let store = |number| app.store(&long_name(directory, number), b"data");
    (0..TOO_MANY).try_for_each(store).is_ok() && app.fsync_dir(directory).is_ok()
}

fn a_refused_log_leaves_a_prefix_and_fails(world: &World, _: &mut Random) {
    let ([observer, _, app], before) = (world.apps(), evictions());
    let _limit = DirectoryLimit::on(hosts_of(world, 0));
    assert!(!bounded(|| log_too_many(&app, "/top/full")));
    let count = observer.list("/top/full").unwrap().len();
    assert!(count > 0);
    for number in 0..count {
        let path = long_name("/top/full", number);
        assert_eq!(observer.load(&path).unwrap(), b"data");
    }
    assert_eq!(evictions(), before);
}

fn a_log_that_the_primary_refuses_is_kept(world: &World, _: &mut Random) {
    check_log_is_kept(world, hosts_of(world, 0)[0]);
}

fn a_log_that_a_backup_refuses_is_kept(world: &World, _: &mut Random) {
    check_log_is_kept(world, hosts_of(world, 0)[1]);
}

fn check_log_is_kept(world: &World, limited: Host) {
    let [observer, _, app] = world.apps();
    let _limit = DirectoryLimit::on([limited]);
    assert!(log_too_many(&app, "/top/full"));
    assert_eq!(observer.list("/top/full").unwrap().len(), TOO_MANY);
}

/// The entries behind the refused one would fit. They are in flight when it is refused.
fn a_log_fails_at_its_refused_entry(world: &World, _: &mut Random) {
    let ([observer, _, app], before) = (world.apps(), evictions());
    let refused = long_name("/top/full", 0);
    app.mkdir("/top/full").unwrap();
    app.mkdir("/top/roomy").unwrap();
    app.fsync_dir("/top").unwrap();
    let full = exhaust_on(world, &hosts_of(world, 0), "top/full");
    app.store("/top/roomy/earlier", b"data").unwrap();
    app.store(&refused, b"data").expect("the create is logged");
    app.store("/top/roomy/later", b"data").unwrap();
    assert_fails(bounded(|| app.fsync_dir("/top/roomy")), FsError::Io);
    drop(full);
    assert_eq!(observer.list("/top/roomy").unwrap(), ["earlier"]);
    assert_eq!(observer.load("/top/roomy/earlier").unwrap(), b"data");
    assert_fails(observer.stat(&refused), FsError::NotFound);
    assert_eq!(evictions(), before);
}

/// A logged name could not be undone if only one disk refused it.
fn a_large_directory_is_not_delegated(world: &World, _: &mut Random) {
    let ([_, _, app], before) = (world.apps(), evictions());
    app.mkdir("/top/large").unwrap();
    app.fsync_dir("/top").unwrap();
    let _padding = Padding::add(
        world,
        "top/large",
        (0..13_000).map(|it| format!("{it:x>255}")),
    );
    app.store("/top/large/logged", b"data").unwrap();
    sleep(Duration::from_secs(2));
    let _limit = DirectoryLimit::on([hosts_of(world, 0)[1]]);
    fill("/top/large", |path| create(&app, path));
    app.fsync_dir("/top/large").unwrap();
    assert_eq!(evictions(), before);
}

fn a_heal_that_a_disk_refuses_names_the_errno(world: &World, _: &mut Random) {
    let ([app, ..], backup) = (world.apps(), Disk(hosts_of(world, 0)[1]));
    backup.refuse(Some(Refusal::Immutable));
    app.store(ORIGINAL, b"data").unwrap();
    let cause = FsError::NotPermitted.to_string();
    let report = world.pool.wait_for_text(backup.0, "doctor", &cause);
    assert!(report.contains("the attributes of that file"), "{report}");
    backup.refuse(None);
}

/// In some rounds, the confirmation of the sync overtakes the refusal.
fn a_sync_does_not_confirm_a_refused_repair(world: &World, _: &mut Random) {
    let ([app, ..], backup) = (world.apps(), Disk(hosts_of(world, 0)[1]));
    for round in 0..30 {
        backup.refuse(Some(Refusal::Immutable));
        app.store(&format!("/top/{round}"), b"data").unwrap();
        sleep(Duration::from_secs(1));
        backup.refuse(None);
        world.pool.wait_healed();
        world.pool.wait_for_equal_names(world.plan.replicas);
    }
}

/// An overwrite cannot be undone.
fn a_primary_that_leaves_names_the_file_and_the_errno(world: &World, _: &mut Random) {
    let ([app, ..], primary) = (world.apps(), world.pool.primary_of(0));
    app.store(ORIGINAL, b"data").unwrap();
    let file = app.open(ORIGINAL, O_WRONLY).unwrap();
    file.set_group(GROUP).unwrap();
    let _quota = UsedUpQuota::of(GROUP, &[primary]);
    file.write(0, b"new").unwrap();
    let reasons = offline_reasons();
    let cause = format!("has refused the write of '{ORIGINAL}': {}", FsError::Quota);
    assert!(reasons.iter().any(|it| it.contains(&cause)), "{reasons:?}");
    assert_eq!(app.load(ORIGINAL).unwrap(), b"newa");
}

/// Returns the value of an access ACL that gives `mode` to the owner, and names `users` users.
fn acl(mode: u16, users: u32) -> Vec<u8> {
    let named = (0..users).map(|id| (2, 4, id));
    let rest = [4, 16, 32].map(|tag| (tag, 4, u32::MAX));
    let mut value = 2u32.to_le_bytes().to_vec();
    for (tag, mode, id) in [(1u16, mode, u32::MAX)]
        .into_iter()
        .chain(named)
        .chain(rest)
    {
        value.extend([tag, mode].map(u16::to_le_bytes).concat());
        value.extend(id.to_le_bytes());
    }
    value
}

/// A security label takes the room for xattrs on some disks. It belongs to its host, so the primary does not count it.
fn a_refused_xattr_is_undone(world: &World, _: &mut Random) {
    const ACL: &str = "system.posix_acl_access";
    let ([app, observer, _], before) = (world.apps(), evictions());
    for (number, limited) in all_and_each(world).into_iter().enumerate() {
        let path = format!("/top/{number}");
        app.store(&path, b"data").unwrap();
        app.set_xattr(&path, "user.old", b"old").unwrap();
        for host in limited {
            let (file, label) = (on_brick(world, host, &path), [b'x'; 3_500]);
            rustix::fs::setxattr(file, "security.selinux", &label, XattrFlags::empty()).unwrap();
        }
        let mode = observer.stat(&path).unwrap().mode;
        for (name, value) in [
            ("user.new", vec![1; 1_000]),
            ("user.old", vec![1; 1_000]),
            (ACL, acl(1, 120)),
        ] {
            assert_fails(app.set_xattr(&path, name, &value), FsError::NoSpace);
        }
        assert_eq!(observer.xattr(&path, "user.old").unwrap(), b"old");
        assert_fails(observer.xattr(&path, "user.new"), FsError::NoAttribute);
        assert_fails(observer.xattr(&path, ACL), FsError::NoAttribute);
        assert_eq!(observer.stat(&path).unwrap().mode, mode);

        app.set_xattr(&path, ACL, &acl(7, 1)).unwrap();
        assert_fails(app.set_xattr(&path, ACL, &acl(1, 120)), FsError::NoSpace);
        assert_eq!(observer.xattr(&path, ACL).unwrap(), acl(7, 1));
        assert_eq!(observer.stat(&path).unwrap().mode & 0o777, 0o744);
    }
    check_replicas_match(world);
    assert_eq!(evictions(), before);
}

fn a_used_up_quota_of_a_disk_is_an_errno(world: &World, _: &mut Random) {
    let ([app, observer, _], before) = (world.apps(), evictions());
    app.store(ORIGINAL, b"data").unwrap();
    app.open(ORIGINAL, O_WRONLY)
        .unwrap()
        .set_group(GROUP)
        .unwrap();
    for limited in all_and_each(world) {
        let file = app.open(ORIGINAL, O_WRONLY).unwrap();
        let quota = UsedUpQuota::of(GROUP, &limited);
        let mtime = observer.stat(ORIGINAL).unwrap().mtime;
        quota.refuse_next_chown();
        assert_fails(file.set_group(GROUP + 1), FsError::Quota);
        assert_eq!(observer.stat(ORIGINAL).unwrap().mtime, mtime);
        for (offset, len) in [(4, 10), (4, 100_000), (1 << 20, 10)] {
            assert_fails(file.write(offset, &vec![1; len]), FsError::Quota);
        }
        assert_eq!(observer.load(ORIGINAL).unwrap(), b"data");
        assert_eq!(observer.stat(ORIGINAL).unwrap().gid, GROUP);
        app.store("/top/of-another-group", b"data").unwrap();
        check_replicas_match(world);
    }
    let sparse = app.open(ORIGINAL, O_WRONLY).unwrap();
    sparse.truncate(1 << 20).unwrap();
    let _quota = UsedUpQuota::of(GROUP, &hosts_of(world, 0));
    assert_fails(sparse.write(4_096, &[1; 7_777]), FsError::Quota);
    assert_eq!(evictions(), before);
}

fn a_refused_orphan_keeps_its_name(world: &World, _: &mut Random) {
    let ([app, observer, _], before) = (world.apps(), evictions());
    app.store(ORIGINAL, b"data").unwrap();
    let file = app.open(ORIGINAL, O_RDONLY).unwrap();
    for limited in all_and_each(world) {
        let _full = exhaust_on(world, &limited, ".mortar/orphan");
        assert_fails(app.remove(ORIGINAL), FsError::NoSpace);
    }
    file.close().unwrap();
    sleep(Duration::from_secs(5));
    assert_eq!(observer.load(ORIGINAL).unwrap(), b"data");
    assert_eq!(evictions(), before);
}

/// Returns a new directory of set 0 that has a pointer to a file, and the path of that pointer.
fn directory_with_pointer(world: &World) -> (String, String) {
    let [app, ..] = world.apps();
    let [directory, far] = [(0, "/top/near"), (1, "/top/far")].map(|it| world.mkdir_in(it.0, it.1));
    let (file, pointer) = (format!("{far}/file"), long_name(&directory, 0));
    app.store(&file, b"data").unwrap();
    app.rename(&file, &pointer).unwrap();
    assert_eq!(world.set_of(&pointer), 1);
    (directory, pointer)
}

fn a_refused_whiteout_changes_nothing(world: &World, _: &mut Random) {
    let ([app, observer, _], before) = (world.apps(), evictions());
    let (full, pointer) = directory_with_pointer(world);
    let roomy = world.mkdir_in(0, "/top/roomy");
    let [file, directory, free] = ["file", "directory", "free"].map(|it| format!("{roomy}/{it}"));
    app.store(&file, b"data").unwrap();
    app.mkdir(&directory).unwrap();
    let refused = long_name(&full, 1);
    // The disks refuse the new name of the first two, and the whiteout of the pointer.
    let renames = [(&file, &refused), (&directory, &refused), (&pointer, &free)];
    for limited in all_and_each(world) {
        let exhausted = exhaust_on(world, &limited, &full[1..]);
        for (old, new) in renames {
            let ino = observer.stat(old).unwrap().ino;
            assert_fails(
                bounded(|| app.rename_with(old, new, RENAME_WHITEOUT)),
                FsError::NoSpace,
            );
            assert_eq!(observer.stat(old).unwrap().ino, ino);
            assert_fails(observer.stat(new), FsError::NotFound);
        }
        drop(exhausted);
        check_replicas_match(world);
    }
    app.rename_with(&pointer, &free, RENAME_WHITEOUT).unwrap();
    assert_eq!(observer.stat(&pointer).unwrap().mode, libc::S_IFCHR);
    assert_eq!(observer.load(&free).unwrap(), b"data");
    assert_eq!(evictions(), before);
}

fn a_whiteout_that_is_refused_after_the_commit_ends_its_rename(world: &World, _: &mut Random) {
    let ([app, observer, _], before) = (world.apps(), evictions());
    let (full, pointer) = directory_with_pointer(world);
    let new = format!("{}/new", world.mkdir_in(1, "/top/other"));
    for limited in all_and_each(world) {
        let exhausted = exhaust_on(world, &limited, &full[1..]);
        assert_fails(
            bounded(|| app.rename_with(&pointer, &new, RENAME_WHITEOUT)),
            FsError::NoSpace,
        );
        drop(exhausted);
        assert_fails(observer.stat(&pointer), FsError::NotFound);
        // The kernel keeps the dentry of a rename that has failed, until it expires.
        sleep(Duration::from_secs(1));
        assert_fails(app.stat(&pointer), FsError::NotFound);
        assert_eq!(app.load(&new).unwrap(), b"data");
        app.rename(&new, &pointer).unwrap();
    }
    assert_eq!(observer.stat(&pointer).unwrap().nlink, 1);
    assert_eq!(evictions(), before);
}

/// Three mounts need the same new pointer directory at once.
fn a_full_list_of_pointer_directories_costs_no_replica(world: &World, _: &mut Random) {
    let (apps, before) = (world.apps(), evictions());
    let (_, file) = directory_with_pointer(world);
    let unlisted = world.mkdir_in(0, "/top/unlisted");
    for limited in all_and_each(world) {
        let exhausted = exhaust_on(world, &limited, POINTERS);
        std::thread::scope(|scope| {
            for (number, app) in apps.iter().enumerate() {
                let (file, name) = (&file, format!("{unlisted}/{number}"));
                scope.spawn(move || {
                    assert_fails(app.link(file, &name), FsError::NoSpace);
                    assert_fails(app.rename(file, &name), FsError::NoSpace);
                    app.store(&name, b"local").unwrap();
                    app.remove(&name).unwrap();
                });
            }
        });
        drop(exhausted);
        assert_eq!(apps[0].stat(&file).unwrap().nlink, 1);
        check_replicas_match(world);
    }
    assert_eq!(evictions(), before);

    let _full = exhaust_on(world, &hosts_of(world, 0), POINTERS);
    let missed = format!("{file:.200}");
    world.pool.while_killed(&hosts_of(world, 0)[1..], || {
        assert_fails(
            apps[0].link(&file, &format!("{unlisted}/name")),
            FsError::NoSpace,
        );
        apps[0].link(&file, &missed).unwrap();
    });
    world.pool.wait_healed();
    assert_eq!(apps[1].stat(&missed).unwrap().nlink, 2);
}

fn a_backup_repeats_a_failure_whose_answer_was_lost(world: &World, _: &mut Random) {
    let (bricks, before) = (world.pool.replicas_of(0), evictions());
    prepare_rename(world);
    fail_rename_unheard(world, bricks[0].host, &bricks[1], || {
        reset_busy_connections(bricks[1].host, bricks[0].host)
    });
    assert_eq!(evictions(), before + 1);
    check_rename_is_healed(world);
}

fn a_failure_of_a_backup_outlasts_the_primary(world: &World, _: &mut Random) {
    let pool = &world.pool;
    for backup in [2, 1] {
        prepare_rename(world);
        let bricks = pool.replicas_of(0);
        fail_rename_unheard(world, bricks[0].host, &bricks[backup], || {
            pool.kill(bricks[0].host)
        });
        pool.start(bricks[0].host);
        check_rename_is_healed(world);
    }
}

/// The replica cannot reach the registry's leader, so it does not know that it is in sync again.
fn a_failure_of_a_joining_replica_outlasts_the_primary(world: &World, _: &mut Random) {
    let pool = &world.pool;
    // The first primary is also the leader.
    pool.while_killed(&[pool.primary_of(0)], || sleep(Duration::from_secs(5)));
    for [joiner, third] in [[1, 2], [2, 1]] {
        prepare_rename(world);
        let bricks = pool.replicas_of(0);
        let (primary, joiner, third) = (bricks[0].host, &bricks[joiner], &bricks[third]);
        let from_primary = both_ways(joiner.host, &[primary]);
        world.apps()[0].store(ORIGINAL, b"data").unwrap();
        sleep(Duration::from_secs(1));
        let from_third = both_ways(joiner.host, &[third.host]);
        drop(from_primary);
        // The heal takes less time than a change of the leader.
        sleep(Duration::from_secs(1));
        fail_rename_unheard(world, primary, joiner, || {
            pool.kill(primary);
            drop(from_third);
        });
        pool.start(primary);
        check_rename_is_healed(world);
    }
}

/// Creates the directory that [`fail_rename_unheard`] renames, and waits until no heal would compare it.
fn prepare_rename(world: &World) {
    world.apps()[0].mkdir("/top/old").unwrap();
    sleep(Duration::from_secs(15));
}

/// Makes a rename fail on `replica` alone. Its answer has not reached the primary when `meanwhile` runs.
fn fail_rename_unheard(world: &World, primary: Host, replica: &Replica, meanwhile: impl FnOnce()) {
    let [app, ..] = world.apps();
    let [old, aside] = ["top/old", "top/aside"].map(|it| replica.path.join(it));
    fs::rename(&old, &aside).unwrap();
    std::thread::scope(|scope| {
        let _cut = Cut::new([(replica.host, primary)]);
        scope.spawn(|| app.rename("/top/old", "/top/new").unwrap());
        // The replica must have failed by then.
        sleep(Duration::from_millis(200));
        fs::rename(&aside, &old).unwrap();
        meanwhile();
    });
}

fn check_rename_is_healed(world: &World) {
    world.pool.wait_healed();
    for brick in world.pool.brick_paths() {
        assert!(brick.join("top/new").exists(), "{brick:?} lacks the rename");
    }
    world.apps()[0].remove("/top/new").unwrap();
}

/// Files that were created together share a directory of handles, which has room for about 200 here.
fn versions_do_not_fill_the_handle_bucket_of_their_files(world: &World, _: &mut Random) {
    const BUCKET_SECS: i64 = 269;
    let ([app, ..], before) = (world.apps(), evictions());
    let paths = Vec::from_iter((0..50).map(|it| format!("/top/{it}")));
    paths.iter().for_each(|it| app.store(it, &[0]).unwrap());
    let _limit = DirectoryLimit::on(hosts_of(world, 0));
    for round in 1..=6 {
        for host in PEERS {
            set_clock_error(host, i64::from(round) * BUCKET_SECS);
        }
        snapshots::create(world, &round.to_string(), "");
        paths.iter().for_each(|it| app.store(it, &[round]).unwrap());
    }
    app.empty("/top").unwrap();
    assert_eq!(app.load("/top/.snaps/4/7").unwrap(), [3]);
    assert_eq!(evictions(), before);
}

fn a_full_list_of_pointer_directories_blocks_no_rename(world: &World, _: &mut Random) {
    let ([app, observer, _], before) = (world.apps(), evictions());
    let [listed, unlisted, far] = [(0, "/listed"), (0, "/unlisted"), (1, "/far")]
        .map(|(set, prefix)| world.create_in(set, prefix, |it| app.mkdir(it).unwrap()));
    let file = world.store_in(1, &format!("{far}/file"), b"data");
    let _some = Padding::enlarge(world, POINTERS);
    let remote = world.store_in(1, &format!("{listed}/remote"), b"");
    let _limit = DirectoryLimit::on(hosts_of(world, 0));
    let _more = Padding::exhaust(world, POINTERS);

    let (refused, moved) = (format!("{unlisted}/file"), format!("{listed}/file"));
    assert_fails(app.link(&file, &refused), FsError::NoSpace);
    assert_fails(bounded(|| app.rename(&file, &refused)), FsError::NoSpace);
    app.rename(&file, &moved).unwrap();
    app.rename(&moved, &file).unwrap();
    assert_eq!(observer.load(&file).unwrap(), b"data");
    for path in [file, remote, listed, unlisted, far] {
        app.remove(&path).unwrap();
    }
    assert_eq!(evictions(), before);
}

/// The directory of set 0 that links the objects whose entries are in the root.
const TOP_LINKS: &str = ".mortar-set-0";

/// Returns a directory in set 1, and the directory of set 0 that links the objects whose entries are in it.
fn far_directory(world: &World) -> (String, String) {
    let [app, ..] = world.apps();
    let links = world.pool.replicas_of(0)[0].path.join(TOP_LINKS);
    let far = world.create_in(1, "/far", |it| app.mkdir(it).unwrap());
    world.mkdir_in(0, &format!("{far}/first"));
    let groups = fs::read_dir(links).unwrap().map(Result::unwrap);
    let mut groups = groups.filter(|it| it.file_name().len() == 2);
    let group = groups.find(|it| fs::read_dir(it.path()).unwrap().count() == 1);
    let group = group.unwrap().file_name();
    (far, format!("{TOP_LINKS}/{}", group.display()))
}

fn a_full_link_directory_refuses_a_rename_between_sets(world: &World, _: &mut Random) {
    let ([app, observer, _], before) = (world.apps(), evictions());
    let (far, group) = far_directory(world);
    let directory = world.create_in(0, "/directory", |it| app.mkdir(it).unwrap());
    let file = world.store_in(0, "/file", b"data");
    let (new_name, hosts) = (format!("{far}/new"), hosts_of(world, 0));
    for limited in [&hosts[..], &hosts[1..]] {
        let _limit = DirectoryLimit::on(hosts.iter().copied());
        let _padding = [TOP_LINKS, &group].map(|it| Padding::exhaust(world, it));
        let unlimited = hosts.iter().copied().filter(|it| !limited.contains(it));
        drop(DirectoryLimit::on(unlimited));
        for old_name in [&directory, &file] {
            assert_fails(
                bounded(|| app.rename(old_name, &new_name)),
                FsError::NoSpace,
            );
            assert_eq!(world.set_of(old_name), 0);
            assert_fails(observer.stat(&new_name), FsError::NotFound);
        }
    }
    assert_eq!(observer.stat(&file).unwrap().nlink, 1);
    app.rename(&directory, &new_name).unwrap();
    assert_fails(observer.stat(&directory), FsError::NotFound);
    assert!(observer.list(&new_name).unwrap().is_empty());
    assert_eq!(evictions(), before);
}

/// Kills the source's primary at several points of a rename that first moves the directory to its link.
fn a_detached_directory_survives_its_primary(world: &World, _: &mut Random) {
    let [app, observer, _] = world.apps();
    let (far, group) = far_directory(world);
    drop(Padding::enlarge(world, &group));
    for packets in (4..44).step_by(5) {
        let old_name = world.create_in(0, &format!("/{packets}-"), |it| app.mkdir(it).unwrap());
        let (new_name, primary) = (format!("{far}{old_name}"), world.pool.primary_of(0));
        app.store(&format!("{old_name}/file"), b"data").unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                wait_for_packets(packets, 1, Duration::from_secs(1));
                world.pool.kill_and_restart(primary);
            });
            app.rename(&old_name, &new_name).unwrap();
        });
        world.pool.wait_healed();
        assert_fails(observer.stat(&old_name), FsError::NotFound);
        assert_eq!(observer.load(&format!("{new_name}/file")).unwrap(), b"data");
    }
}
