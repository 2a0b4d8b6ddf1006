//! Restores, clones and geo-replication that meet a full disk, a conflict or the limits of a file system.

use std::process::Command;
use std::time::Duration;

use libc::{O_CREAT, O_RDWR};
use mortar_proto::control::QuotaAction;

use super::administration::send_for_claim;
use super::merges::diverge;
use super::snapshots::{create, run};
use super::{SPREAD, scenarios};
use crate::geo::{Secondary, cut_link, exact_image};
use crate::os::Host;
use crate::os::disk::{Disk, Disks, home};
use crate::os::network::address_of;
use crate::os::scheduler::sleep;
use crate::plan::Part::{Geo, Quota};
use crate::plan::{FAR_PEERS, PEERS};
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshot_restores::outcome_of;
use crate::snapshots::{OWN, assert_same, image};
use crate::workload::content;
use crate::world::{TOP, World};

scenarios! {
    a_job_sets_the_larger_successor_of_a_file_aside { parts: &[Quota] }
    a_job_counts_a_file_with_links_elsewhere_in_full {}
    a_job_puts_large_files_where_there_is_room { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_job_removes_the_copy_for_which_the_space_has_run_out {}
    a_job_leaves_no_clone_that_does_not_fit {}
    a_job_deletes_a_failed_clone_that_nobody_waits_for {}
    a_job_is_refused_for_a_conflict { peers: 2, parts: &[Quota] }
    a_job_of_a_secondary_is_refused_for_a_conflict { peers: 2, parts: &[Geo] }
    a_job_does_not_demote_a_volume_without_room { parts: &[Geo] }
    a_job_does_not_demote_both_sites { parts: &[Geo] }
    a_job_does_not_demote_without_a_successor { parts: &[Geo] }
    a_job_that_demotes_can_be_taken_back { parts: &[Geo] }
    a_job_names_the_file_that_the_secondary_cannot_store { disks: Disks::Real, parts: &[Geo] }
    a_job_frees_a_full_secondary { parts: &[Geo] }
    a_job_frees_a_full_volume {}
    the_space_that_is_reported_as_left_can_be_used {}
    a_job_expires_a_snapshot_that_can_have_no_successor {}
}

const MIB: u64 = 1 << 20;
/// The default of `storage.reserve` on disks of this size, less the ballast files of one brick.
const RESERVE_BYTES: u64 = (256 - 32) * MIB;

/// Fills the disks of `hosts` until users have `bytes` left.
fn leave(hosts: &[Host], bytes: u64) {
    hosts
        .iter()
        .for_each(|it| Disk(*it).fill(RESERVE_BYTES + bytes));
    // The primaries learn of it.
    sleep(Duration::from_secs(1));
}

/// Fills the disks of `hosts`, and the part of the reserve that removals and snapshots may use.
fn exhaust(hosts: &[Host]) {
    hosts
        .iter()
        .for_each(|it| Disk(*it).fill(RESERVE_BYTES / 2));
    sleep(Duration::from_secs(1));
}

fn free(hosts: &[Host]) {
    hosts.iter().for_each(|it| Disk(*it).free());
}

fn store_mib(world: &World, path: &str, mib: usize) {
    world.apps()[0].store(path, &content(1, mib << 20)).unwrap();
}

#[track_caller]
fn assert_refused(world: &World, words: &str, cause: &str) {
    let refusal = world.pool.mortar_on(PEERS[0], words).unwrap_err();
    assert!(refusal.contains(cause), "{refusal}");
}

fn far(world: &World) -> &Secondary {
    world.secondary.as_ref().unwrap()
}

fn a_job_sets_the_larger_successor_of_a_file_aside(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir(OWN).unwrap();
    app.commit("own/log");
    world.pool.run("quota v limit-usage /top/own 1GB");
    create(world, "s", "--directory /top/own");
    app.remove("/top/own/log").unwrap();
    store_mib(world, "/top/own/log", 6);
    // The mount reports its closes.
    sleep(Duration::from_secs(6));
    leave(&PEERS, 3 * MIB);
    world.pool.mortar("snapshot restore s").unwrap();
    assert_eq!(app.load("/top/own/log").unwrap(), b"own/log");
    free(&PEERS);
}

fn a_job_counts_a_file_with_links_elsewhere_in_full(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir(OWN).unwrap();
    store_mib(world, "/top/own/file", 6);
    for link in 0..5 {
        app.link("/top/own/file", &format!("{TOP}/{link}")).unwrap();
    }
    create(world, "s", "");
    leave(&PEERS, 3 * MIB);
    assert_refused(
        world,
        "snapshot restore s --directory /top/own",
        "MiB are free",
    );
    free(&PEERS);
}

fn a_job_puts_large_files_where_there_is_room(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir(OWN).unwrap();
    (0..6).for_each(|it| store_mib(world, &format!("{OWN}/{it}"), 2));
    create(world, "s", "");
    let wanted = image(&app, OWN).unwrap();
    let full = [world.pool.primary_of(1)];
    leave(&full, MIB);
    world
        .pool
        .mortar("snapshot restore s --directory /top/own")
        .unwrap();
    assert_same(OWN, &image(&app, OWN).unwrap(), &wanted);
    free(&full);
}

fn a_job_removes_the_copy_for_which_the_space_has_run_out(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir(OWN).unwrap();
    store_mib(world, "/top/own/file", 12);
    create(world, "s", "");
    let disk = Disk(world.pool.primary_of(0));
    let before = disk.free_bytes();
    std::thread::scope(|scope| {
        scope.spawn(|| run(world, "restore s --directory /top/own --no-wait"));
        (0..100_000)
            .take_while(|_| disk.free_bytes() + MIB > before)
            .for_each(|_| sleep(Duration::from_micros(200)));
        leave(&PEERS, 0);
    });
    let job = outcome_of(world, "s").unwrap();
    assert_eq!(job["state"], "failed");
    assert!(job["message"].to_string().contains("is full"), "{job}");
    assert_eq!(app.list(TOP).unwrap(), ["own"]);
    free(&PEERS);
}

fn a_job_leaves_no_clone_that_does_not_fit(world: &World, _: &mut Random) {
    let file = world.apps()[0].open("/top/file", O_CREAT | O_RDWR).unwrap();
    file.fallocate(0, 0, 200 * MIB).unwrap();
    create(world, "s", "");
    leave(&PEERS, 120 * MIB);
    assert_refused(world, "snapshot clone copy s force", "MiB are free");
    assert_eq!(world.pool.run("list").trim(), "v");
    free(&PEERS);
    file.close().unwrap();
    // Its bricks are gone too.
    world.apps()[0].remove("/top/file").unwrap();
    create(world, "smaller", "");
    run(world, "clone copy smaller force");
}

fn a_job_deletes_a_failed_clone_that_nobody_waits_for(world: &World, _: &mut Random) {
    let file = world.apps()[0].open("/top/file", O_CREAT | O_RDWR).unwrap();
    file.fallocate(0, 0, 200 * MIB).unwrap();
    create(world, "s", "");
    let bricks = || PEERS.map(|it| Disk(it).bricks().len());
    let before = bricks();
    leave(&PEERS, 120 * MIB);
    run(world, "clone copy s force --no-wait");
    let job = outcome_of(world, "s").unwrap();
    assert_eq!(world.pool.run_on(PEERS[0], "volume list").trim(), "v");
    assert_eq!([&job["volume"], &job["state"]], ["v", "failed"]);
    let note = job["message"].as_str().unwrap();
    assert!(note.contains("MiB are free"), "{note}");
    assert!(note.ends_with("the volume copy was deleted"), "{note}");
    eventually("its bricks are gone", || {
        (bricks() == before).then_some(()).ok_or_else(bricks)
    });
    free(&PEERS);
}

/// Returns when both sides of a partition have changed `path`, and are merged.
fn cause_conflict(world: &World, path: &str) {
    diverge(world, |app, side| {
        // A version that is a prefix of the other one would be merged.
        app.store(path, &vec![b"xy"[side]; side + 1]).unwrap()
    });
    eventually("the merge has ended", || {
        world.apps()[0].stat("/.split-brain").map_err(drop)?;
        let status = world.pool.volume("status v").map_err(drop)?;
        (!status.contains("split-brain:") || status.contains("in conflict"))
            .then_some(())
            .ok_or(())
    });
    run(world, "config activate-on-create enable");
    sleep(Duration::from_secs(10));
}

fn a_job_is_refused_for_a_conflict(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir(OWN).unwrap();
    app.mkdir("/top/own/inner").unwrap();
    app.commit("own/inner/file");
    app.commit("own/other");
    world.pool.run("quota v limit-usage /top/own 1GB");
    create(world, "s", "");
    cause_conflict(world, "/top/own/inner/file");
    for directory in [OWN, "/top/own/inner"] {
        assert_refused(
            world,
            &format!("snapshot restore s --directory {directory}"),
            "/top/own/inner/file is in a split-brain conflict",
        );
    }
    assert_eq!(app.load("/top/own/other").unwrap(), b"own/other");
    assert_eq!(run(world, "list").trim(), "s");
    world
        .pool
        .run("heal v split-brain bigger-file /top/own/inner/file");
    run(world, "restore s --directory /top/own");
    assert_eq!(app.load("/top/own/inner/file").unwrap(), b"own/inner/file");
}

fn a_job_of_a_secondary_is_refused_for_a_conflict(world: &World, _: &mut Random) {
    world.apps()[0].commit("file");
    world.pool.checkpoint();
    cause_conflict(world, "/top/file");
    assert_refused(
        world,
        "volume geo-replication v demote",
        "/top/file is in a split-brain conflict",
    );
    world.pool.run("heal v split-brain bigger-file /top/file");
}

fn a_job_does_not_demote_a_volume_without_room(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.commit("file");
    world.pool.checkpoint();
    let open = app.open("/top/file", O_RDWR).unwrap();
    exhaust(&PEERS);
    assert_refused(world, "volume geo-replication v demote", "is full");
    assert_eq!(world.pool.session()["role"], "primary");
    free(&PEERS);
    eventually("the open file is still valid", || open.write(0, b"F"));
}

fn a_job_does_not_demote_without_a_successor(world: &World, _: &mut Random) {
    let ([app, ..], secondary) = (world.apps(), &far(world).pool);
    app.commit("file");
    world.pool.checkpoint();
    let open = app.open("/top/file", O_RDWR).unwrap();
    let assert_unchanged = |cause| {
        assert_refused(world, "volume geo-replication v demote", cause);
        assert_eq!(world.pool.session()["role"], "primary");
        open.write(0, b"F").unwrap();
    };
    secondary.run("stop v");
    assert_unchanged("mortar volume start v");
    secondary.run("start v");
    let cut = cut_link();
    assert_unchanged("is unreachable");
    world.pool.volume("geo-replication v demote force").unwrap();
    assert_eq!(world.pool.session()["role"], "secondary");
    world.pool.geo("promote force");
    drop(cut);
    eventually("the mount is writable", || app.store("/top/file", b"new"));
}

fn a_job_does_not_demote_both_sites(world: &World, _: &mut Random) {
    let ([app, ..], near, far) = (world.apps(), &world.pool, &far(world).pool);
    app.commit("file");
    near.checkpoint();
    near.geo("pause");
    near.geo("demote");
    far.geo("promote");
    let refusal = far.volume("geo-replication v demote").unwrap_err();
    assert!(refusal.contains("run 'resume'"), "{refusal}");
    far.geo("resume");
    far.volume("geo-replication v demote").unwrap();
    near.geo("promote");
    eventually("the mount is writable", || app.store("/top/file", b"new"));
}

fn a_job_that_demotes_can_be_taken_back(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.commit("file");
    world.pool.checkpoint();
    std::thread::scope(|scope| {
        scope.spawn(|| drop(world.pool.volume("geo-replication v demote")));
        (0..100_000)
            .find(|_| world.pool.session()["role"] == "demoting")
            .unwrap();
        exhaust(&PEERS);
        let stall = world
            .pool
            .wait_for_text(PEERS[0], "volume geo-replication status", "is full");
        assert!(stall.contains("run 'promote force'"), "{stall}");
        world
            .pool
            .volume("geo-replication v promote force")
            .unwrap();
    });
    let read = eventually("the mount is admitted", || app.load("/top/file"));
    assert_eq!(read, b"file");
    free(&PEERS);
}

/// Mounts an ext4 on `host` whose blocks of 1 KiB hold less of xattrs, and only smaller files. Returns a brick on it.
fn brick_with_low_limits(host: Host) -> String {
    let disk = home(host).join("small").display().to_string();
    let script = format!(
        "PATH=$PATH:/usr/sbin:/sbin; mkdir {disk} && truncate -s 512M {disk}.img && \
         mkfs.ext4 -q -m 0 -b 1024 -I 256 {disk}.img && mount -n -o loop {disk}.img {disk}"
    );
    let status = Command::new("sh").args(["-c", &script]).status();
    assert!(status.unwrap().success());
    format!("{}:{disk}/brick", address_of(host))
}

fn a_job_names_the_file_that_the_secondary_cannot_store(world: &World, _: &mut Random) {
    let ([app, ..], near, pool) = (world.apps(), &world.pool, &far(world).pool);
    near.geo("delete force");
    pool.run(&format!(
        "create small {} force",
        brick_with_low_limits(FAR_PEERS[0])
    ));
    pool.run("start small");
    let token = pool.run(&format!(
        "geo-replication small accept {}::v force",
        address_of(PEERS[0])
    ));
    let created = near.geo(&format!(
        "{}::small create --token {token} force",
        address_of(FAR_PEERS[0])
    ));
    near.geo("start");
    app.mkdir(OWN).unwrap();
    app.commit("own/old");
    near.checkpoint();
    let assert_named = |path: &str, cause: &str| {
        near.geo("config checkpoint now");
        let stall = near.wait_for_text(PEERS[0], "volume geo-replication status", path);
        assert!(stall.contains(cause), "{stall}");
        assert_refused(world, "volume geo-replication v demote", path);
        app.remove(path).unwrap();
        near.checkpoint();
    };

    app.set_xattr("/top/own/old", "user.comment", &[b'x'; 2000])
        .unwrap();
    assert_named("/top/own/old", "xattrs");
    let sparse = app.open("/top/own/sparse", O_CREAT | O_RDWR).unwrap();
    sparse.truncate(5 << 40).unwrap();
    sparse.close().unwrap();
    assert_named("/top/own/sparse", "size");
    assert!(created.contains("xattrs"), "{created}");
}

fn a_job_frees_a_full_secondary(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    store_mib(world, "/top/old", 1);
    world.pool.checkpoint();
    FAR_PEERS
        .iter()
        .for_each(|it| Disk(*it).fill(RESERVE_BYTES - MIB));
    sleep(Duration::from_secs(1));
    app.remove("/top/old").unwrap();
    world.pool.checkpoint();
    far(world).wait_for(&exact_image(&app, "", None).unwrap());
}

/// A claim is deleted, and a schedule then lets go of the last snapshot that has its files.
fn a_job_frees_a_full_volume(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let claim = send_for_claim(QuotaAction::QuotaProvision, "/claim", 0).unwrap();
    world.pool.run("quota v limit-usage /claim 1GB");
    store_mib(world, "/claim/file", 4);
    run(world, "schedule add often '* * * * *' v --keep 1");
    world
        .pool
        .wait_for_text(PEERS[0], "snapshot list", "Scheduled");
    PEERS
        .iter()
        .for_each(|it| Disk(*it).fill(RESERVE_BYTES - MIB));
    sleep(Duration::from_secs(1));
    assert!(app.store("/top/new", b"data").is_err());
    send_for_claim(QuotaAction::QuotaDelete, "/claim", claim.id);
    eventually("the space has returned", || app.store("/top/new", b"data"));
    run(world, "schedule delete often v");
    free(&PEERS);
}

fn the_space_that_is_reported_as_left_can_be_used(world: &World, _: &mut Random) {
    const LEFT: u64 = 30 * MIB;
    leave(&PEERS, LEFT);
    let disk = rustix::fs::statvfs(Disk(PEERS[0]).path()).unwrap();
    let percent = LEFT * 100 / (disk.f_blocks * disk.f_frsize);
    let report = world
        .pool
        .wait_for_text(PEERS[0], "volume status v --check", "of its space left");
    assert!(
        percent > 0 && report.contains(&format!("has {percent} % of its space")),
        "{report}"
    );
    let file = world.apps()[0].open("/top/file", O_CREAT | O_RDWR).unwrap();
    file.fallocate(0, 0, LEFT - 2 * MIB).unwrap();
    assert!(file.fallocate(0, LEFT, 4 * MIB).is_err());
    free(&PEERS);
}

fn a_job_expires_a_snapshot_that_can_have_no_successor(world: &World, _: &mut Random) {
    run(world, "schedule add often '* * * * *' v --keep 2");
    let wait_for = |count: usize| {
        eventually(&format!("{count} snapshots are left"), || {
            let names = run(world, "list");
            let scheduled = names.lines().filter(|it| it.starts_with("Scheduled"));
            Some(Vec::from_iter(scheduled.map(str::to_owned)))
                .filter(|it| it.len() == count)
                .ok_or(names)
        })
    };
    let both = wait_for(2);
    exhaust(&PEERS);
    assert_eq!(wait_for(1), both[1..]);
    // Further failures cost no further snapshot.
    sleep(Duration::from_secs(70));
    assert_eq!(wait_for(1), both[1..]);
    run(world, "schedule delete often v");
    free(&PEERS);
}
