//! A host is given up for lost. The commands that Mortar suggests lose no synced data, even if it returns.

use mortar_common::FsError;

use super::merges::diverge;
use super::{assert_fails, scenarios};
use crate::faults::isolate;
use crate::os::network::{address_of, while_congested};
use crate::os::scheduler::sleep;
use crate::os::{Host, disk};
use crate::plan::PEERS;
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    a_host_that_returns_after_a_recovery_waits_for_a_probe { peers: 2 }
    a_probe_reunites_two_recovered_pools { peers: 2 }
    a_refused_probe_changes_nothing { peers: 2 }
    a_host_without_its_data_directory_regains_its_brick { peers: 2 }
    a_forced_start_loses_nothing_once_the_other_replica_returns {}
    fsync_reports_a_forced_start_after_a_restart_and_a_change_of_primary {}
    fsync_reports_a_forced_start_after_a_short_heal { seeds: 3 }
}

const LOST: Host = PEERS[0];
const LEFT: Host = PEERS[1];
const RECOVER: &str = "registry recover --force";

fn probe_of(host: Host) -> String {
    format!("peer probe {}", address_of(host))
}

/// Runs `work` while only [`LOST`] is in sync. Then kills it, and forces the stale replica to start.
fn force_stale_replica<T>(world: &World, work: impl FnOnce() -> T) -> T {
    let pool = &world.pool;
    let force = format!("volume start v force {}", pool.bricks()[1]);
    pool.kill(LEFT);
    let result = work();
    pool.kill(LOST);
    pool.start(LEFT);
    pool.wait_for_text(LEFT, "volume status v", &force);
    if world.plan.peers == 2 {
        pool.mortar_on(LEFT, RECOVER).unwrap();
    }
    pool.run_on(LEFT, &force);
    result
}

fn commit_around_a_forced_start(world: &World) {
    let [app, other, _] = world.apps();
    app.commit("before");
    force_stale_replica(world, || app.commit("alone"));
    other.commit("after");
    world.pool.start(LOST);
}

fn a_forced_start_loses_nothing_once_the_other_replica_returns(world: &World, _: &mut Random) {
    commit_around_a_forced_start(world);
    world.wait_for_contents(TOP, &["after", "alone", "before"]);
}

fn a_host_that_returns_after_a_recovery_waits_for_a_probe(world: &World, _: &mut Random) {
    let (pool, advice) = (&world.pool, probe_of(LOST));
    commit_around_a_forced_start(world);
    let status = pool.wait_for_text(LOST, "volume status v", &advice);
    assert!(status.contains("was recovered without"), "{status}");
    // The advice survives a restart, even while the other host is down.
    pool.kill(LEFT);
    pool.while_stopped(&[LOST], || ());
    pool.wait_for_text(LOST, "volume status v", &advice);
    pool.start(LEFT);
    let refusal = pool.mortar_on(LOST, &probe_of(LEFT)).unwrap_err();
    assert!(refusal.contains(&advice), "{refusal}");
    pool.run_on(LEFT, &advice);
    world.wait_for_contents(TOP, &["after", "alone", "before"]);
}

/// Recovers each side of a partition into a pool of its own, calls `then`, and probes the second from
/// the first.
fn recover_both_and_reunite(world: &World, then: impl FnOnce()) {
    diverge(world, |app, side| {
        app.commit(&format!("early{side}"));
        world.pool.mortar_on(PEERS[side], RECOVER).unwrap();
        app.commit(&format!("late{side}"));
    });
    then();
    world.pool.run_on(PEERS[0], &probe_of(PEERS[1]));
    world
        .pool
        .wait_for_text(PEERS[1], &probe_of(PEERS[0]), "already in peer list");
    world.wait_for_contents(TOP, &["early0", "early1", "late0", "late1"]);
}

fn a_probe_reunites_two_recovered_pools(world: &World, _: &mut Random) {
    recover_both_and_reunite(world, || {});
}

fn a_refused_probe_changes_nothing(world: &World, _: &mut Random) {
    let (pool, second) = (&world.pool, PEERS[1]);
    recover_both_and_reunite(world, || {
        pool.run_on(
            second,
            &format!("volume create new {} force", pool.new_brick(second)),
        );
        pool.wait_for_text(PEERS[0], &probe_of(second), "which this pool does not have");
        let _cut = crate::split_brain::partition();
        pool.while_stopped(&[second], || ());
        assert_eq!(world.apps()[1].list(TOP).unwrap(), ["early1", "late1"]);
        pool.run_on(second, "volume delete new");
    });
}

fn a_host_without_its_data_directory_regains_its_brick(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    app.commit("before");
    pool.kill(LOST);
    app.commit("alone");
    std::fs::remove_dir_all(disk::home(LOST).join("data")).unwrap();
    pool.start(LOST);
    pool.wait_for_text(LEFT, &probe_of(LOST), "quorum is not met");
    pool.mortar_on(LEFT, RECOVER).unwrap();
    pool.wait_for_text(LEFT, &probe_of(LOST), "had lost its data directory");
    pool.wait_healed();
    assert_eq!(world.contents(TOP).unwrap(), ["alone", "before"]);
}

fn fsync_reports_a_forced_start_after_a_restart_and_a_change_of_primary(
    world: &World,
    _: &mut Random,
) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let file = app.open("/top/file", libc::O_CREAT | libc::O_RDWR).unwrap();
    file.fsync().unwrap();
    let cut = force_stale_replica(world, || {
        file.write(0, b"on one replica").unwrap();
        isolate(app.host())
    });
    pool.while_stopped(&[LEFT], || ());
    let (old, new) = (&pool.bricks()[0], pool.new_brick(PEERS[2]));
    pool.run(&format!("replace-brick v {old} {new} commit force"));
    pool.wait_healed();
    // The registry needs this peer's vote.
    pool.start(LOST);
    pool.while_stopped(&[LEFT], || {
        drop(cut);
        assert_fails(file.fsync(), FsError::Io);
        assert_eq!(app.load("/top/file").unwrap(), b"");
    });
}

fn fsync_reports_a_forced_start_after_a_short_heal(world: &World, random: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let file = app.open("/top/file", libc::O_CREAT | libc::O_RDWR).unwrap();
    let brick = &pool.replicas_of(0)[0];
    let cut = pool.while_stopped(&[LEFT], || {
        file.write(0, b"old").and_then(|()| file.fsync()).unwrap();
        let backup = disk::Backup::of(brick.path.clone());
        file.write(0, b"new").unwrap();
        let cut = isolate(app.host());
        pool.while_stopped(&[LOST], || backup.restore());
        cut
    });
    sleep(random.millis(3_000..4_000));
    // Its partner may then learn of the epoch first, and query it too early.
    while_congested(LOST, || _ = pool.run(&format!("start v force {brick}")));
    sleep(random.millis(4_000..5_000));
    pool.while_stopped(&[LOST], || {
        drop(cut);
        assert_fails(file.fsync(), FsError::Io);
    });
}
