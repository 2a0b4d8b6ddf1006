//! The rules of the disk planner, each with the fault that needs it.

use std::path::PathBuf;
use std::time::Duration;

use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::disasters::{REGISTRY_BACKUP, restore_registry};
use super::{Ending, QUICK_EVICTION, WITHOUT_CHECKSUMS, assert_fails, scenarios};
use crate::faults::isolate;
use crate::managed::{POLL, REBUILD_DELAY, disk_name, wait_for_steps};
use crate::os::disk::{self, Disk};
use crate::os::network::address_of;
use crate::os::scheduler::{now, observe, set_clock_error, sleep};
use crate::plan::Part;
use crate::pool::{Replica, eventually};
use crate::random::Random;
use crate::world::{TOP, World};

const MANAGED: &[Part] = &[Part::Managed, QUICK_EVICTION];
const FILE: &str = "/top/file";
const DATA: &[u8] = &[7; 200_000];
/// By this time, a rebuild has begun.
const OVERDUE: Duration = Duration::from_secs(REBUILD_DELAY.as_secs() + 15);

scenarios! {
    a_lost_host_is_rebuilt_and_keeps_its_bricks { peers: 6, parts: MANAGED, reaches: &[Site::FormerBrick] }
    a_rebuild_keeps_the_only_intact_copy { parts: MANAGED }
    a_crashed_survivor_is_verified_before_the_absent_brick_leaves { parts: MANAGED }
    an_absent_brick_can_be_forced_until_its_successor_is_complete { parts: MANAGED }
    a_copy_does_not_outvote_the_brick_that_it_replaces { parts: &[Part::Managed, WITHOUT_CHECKSUMS] }
    a_retired_brick_repairs_the_others_before_it_is_deleted { parts: MANAGED }
    a_wide_outage_starts_no_rebuild { peers: 5, sets: 5, parts: MANAGED }
    a_recovered_registry_pauses_the_planner { parts: MANAGED }
    an_old_registry_learns_of_the_bricks_that_have_replaced_all_of_its_own { peers: 5, parts: MANAGED }
    the_former_brick_of_an_abandoned_set_needs_force { peers: 5, sets: 2, parts: MANAGED, ending: Ending::Damaged }
    the_brick_that_was_away_during_a_crash_needs_force { parts: MANAGED }
    a_brick_that_is_too_full_to_heal_is_rebuilt { parts: MANAGED }
    a_stopped_volume_holds_up_a_retirement_visibly { parts: MANAGED }
    a_pool_of_two_peers_rebuilds_nothing { peers: 2, parts: MANAGED }
    listed_bricks_are_rebuilt_only_on_request {}
    a_flapping_host_is_replaced_and_a_clock_jump_replaces_none { parts: MANAGED }
    a_rolling_reboot_copies_nothing_and_hardly_pauses { sets: 3, parts: MANAGED }
}

/// Stores [`FILE`] durably. Returns its primary and its backup, each with the file's path there.
fn store_file(world: &World) -> [(Replica, PathBuf); 2] {
    world.apps()[0].store(FILE, DATA).unwrap();
    world.apps()[0].fsync_dir(TOP).unwrap();
    // The bricks sync their checksums.
    sleep(Duration::from_secs(5));
    let (replicas, places) = (
        world.pool.replicas_of(world.set_of(FILE)),
        world.places_of(FILE),
    );
    let place_in = |it: &Replica| {
        places
            .iter()
            .find(|place| place.starts_with(&it.path))
            .unwrap()
            .clone()
    };
    [0, 1].map(|at| (replicas[at].clone(), place_in(&replicas[at])))
}

fn is_member(world: &World, brick: &Replica) -> bool {
    world.pool.bricks().contains(&brick.to_string())
}

fn wait_until_gone(world: &World, brick: &Replica) {
    eventually("the old brick has left", || {
        (!is_member(world, brick))
            .then_some(())
            .ok_or(world.pool.plan())
    });
}

fn assert_intact(world: &World) {
    world.mounts.iter().for_each(|it| it.drop_caches());
    assert!(eventually("the file is read", || world.apps()[1].load(FILE)) == DATA);
}

fn a_lost_host_is_rebuilt_and_keeps_its_bricks(world: &World, _: &mut Random) {
    let (pool, [(lost, place), _]) = (&world.pool, store_file(world));
    let began = now();
    pool.power_off(lost.host);
    wait_for_steps(1, OVERDUE);
    assert!((REBUILD_DELAY..OVERDUE).contains(&(now() - began)));
    pool.wait_until_planned(2);
    assert!(!is_member(world, &lost));
    pool.start(lost.host);
    pool.wait_for_plan("former bricks (1) take space");
    sleep(3 * POLL);
    assert!(
        observe(|| place.exists()),
        "the absent brick was deleted unasked"
    );
    // What a heal has set aside may be the last copy.
    let (kept, purge) = (
        lost.path.join(".mortar/stray/lost+found/file"),
        format!("disk purge {}", address_of(lost.host)),
    );
    std::fs::create_dir_all(&kept).unwrap();
    assert!(pool.mortar(&purge).unwrap_err().contains("lost+found"));
    std::fs::remove_dir(kept).unwrap();
    pool.command(&purge);
    assert!(!observe(|| lost.path.exists()));
    // Only the other host of its zone and the third zone may take this one.
    for _ in 0..2 {
        let host = address_of(pool.primary_of(0));
        pool.command(&format!("disk retire {host}"));
        pool.wait_until_planned(2);
    }
    assert_intact(world);
}

fn a_rebuild_keeps_the_only_intact_copy(world: &World, _: &mut Random) {
    let (pool, [(_, rotten), (intact, _)]) = (&world.pool, store_file(world));
    pool.while_stopped(&[intact.host], || {
        disk::corrupt(&rotten, 150_000);
        pool.wait_for_plan("because files are damaged");
        assert_fails(world.apps()[1].load(FILE), FsError::Io);
        let refusal = pool
            .mortar(&format!("disk purge {}", address_of(intact.host)))
            .unwrap_err();
        assert!(refusal.contains("still keeps its brick"), "{refusal}");
    });
    pool.wait_until_planned(2);
    assert_intact(world);
}

fn a_crashed_survivor_is_verified_before_the_absent_brick_leaves(world: &World, _: &mut Random) {
    let (pool, [(survivor, _), (absent, _)]) = (&world.pool, store_file(world));
    pool.while_stopped(&[absent.host], || {
        world.apps()[0].commit("recent");
        pool.kill_and_restart(survivor.host);
        pool.wait_for_plan("the files of a crashed brick");
        sleep(Duration::from_secs(540));
        wait_until_gone(world, &absent);
    });
    assert_intact(world);
}

fn an_absent_brick_can_be_forced_until_its_successor_is_complete(world: &World, _: &mut Random) {
    let (pool, [(survivor, _), (absent, _)]) = (&world.pool, store_file(world));
    pool.kill(absent.host);
    // The copy must not end before the heal is disabled.
    let mut others = pool.joined().iter();
    let third = others.find(|it| ![survivor.host, absent.host].contains(it));
    disk::stall_next_write(*third.unwrap(), Duration::from_secs(3));
    wait_for_steps(1, OVERDUE);
    pool.run("heal v disable");
    pool.wait_for_plan("is stalled");
    sleep(3 * POLL);
    pool.start(absent.host);
    pool.kill(survivor.host);
    pool.run(&format!("start v force {absent}"));
    pool.run("heal v enable");
    assert_intact(world);
    pool.wait_for_plan("a forced start has gone on without its changes");
    pool.start(survivor.host);
    pool.wait_for_plan("split-brain");
    pool.run(&format!("heal v split-brain source-brick {absent}"));
    pool.wait_until_planned(2);
}

fn a_copy_does_not_outvote_the_brick_that_it_replaces(world: &World, _: &mut Random) {
    let (pool, [(_, rotten), (absent, intact)]) = (&world.pool, store_file(world));
    pool.while_stopped(&[absent.host], || {
        disk::corrupt(&rotten, 150_000);
        pool.wait_for_plan("because some files have no checksums");
    });
    pool.wait_for_plan("because files are damaged");
    assert!(observe(|| std::fs::read(&intact).unwrap()) == DATA);
    world.apps()[0].remove(FILE).unwrap();
    pool.wait_until_planned(2);
}

fn a_retired_brick_repairs_the_others_before_it_is_deleted(world: &World, _: &mut Random) {
    let (pool, [_, (old, kept)]) = (&world.pool, store_file(world));
    let retire = format!("disk retire {}", address_of(old.host));
    let bricks = pool.bricks();
    assert!(
        pool.command(&format!("{retire} --dry-run"))
            .contains("1 bricks would move")
    );
    sleep(2 * POLL);
    assert_eq!(pool.bricks(), bricks);
    pool.command(&retire);
    wait_for_steps(1, OVERDUE);
    pool.command("disk pause");
    pool.wait_healed();
    sleep(Duration::from_secs(5));
    let others = world.places_of(FILE).into_iter().filter(|it| *it != kept);
    others.for_each(|it| disk::corrupt(&it, 150_000));
    pool.command("disk resume");
    eventually("the old brick is deleted", || {
        (!observe(|| old.path.exists()))
            .then_some(())
            .ok_or(pool.plan())
    });
    assert_intact(world);
    pool.command(&format!("disk purge {}", address_of(old.host)));
    assert!(
        !pool
            .command("disk list")
            .contains(&disk_name(old.host, &Disk(old.host).path()))
    );
}

fn a_wide_outage_starts_no_rebuild(world: &World, _: &mut Random) {
    let (pool, bricks) = (&world.pool, world.pool.bricks());
    // One host of each of two sets, whose partners stay up.
    let sets = Vec::from_iter(
        bricks
            .chunks(2)
            .map(|set| [pool.host_of(&set[0]), pool.host_of(&set[1])]),
    );
    let mut pairs = pool
        .joined()
        .iter()
        .flat_map(|one| pool.joined().iter().map(|other| [*one, *other]));
    let pair = pairs.find(|[one, other]| {
        one != other && !sets.iter().any(|it| it.contains(one) && it.contains(other))
    });
    let [first, last] = pair.unwrap();
    pool.kill(last);
    pool.while_killed(&[first], || {
        sleep(OVERDUE);
        pool.wait_for_plan("2 hosts are silent");
        assert_eq!(pool.bricks(), bricks);
    });
    // The delay of the last host to boot begins now.
    sleep(POLL);
    pool.start(last);
    pool.wait_until_planned(2);
    assert_eq!(pool.bricks(), bricks);
}

fn a_recovered_registry_pauses_the_planner(world: &World, _: &mut Random) {
    let (pool, [(survivor, _), (lost, _)]) = (&world.pool, store_file(world));
    let third = *pool
        .joined()
        .iter()
        .find(|it| ![survivor.host, lost.host].contains(it))
        .unwrap();
    let probe = |host| pool.run_on(survivor.host, &format!("peer probe {}", address_of(host)));
    let disk = Disk(lost.host)
        .both_paths()
        .into_iter()
        .find(|it| lost.path.starts_with(it))
        .unwrap();
    let mount = pool.while_killed(&[lost.host, third], || {
        pool.run_on(survivor.host, "registry recover --force");
        disk::unmount(&disk)
    });
    [third, lost.host]
        .into_iter()
        .for_each(|it| drop(probe(it)));
    sleep(OVERDUE);
    pool.wait_for_plan("the registry was restored or recovered");
    assert!(is_member(world, &lost) && pool.bricks().len() == 2);
    pool.command("disk resume");
    wait_until_gone(world, &lost);
    let names = observe(|| std::fs::read_dir(&disk).unwrap().count());
    assert_eq!(names, 0, "something was written below the mount point");
    mount();
    assert_intact(world);
}

fn an_old_registry_learns_of_the_bricks_that_have_replaced_all_of_its_own(
    world: &World,
    _: &mut Random,
) {
    let (pool, replicas) = (&world.pool, store_file(world));
    pool.run_on(pool.hosts[0], &format!("registry backup {REGISTRY_BACKUP}"));
    for (old, _) in &replicas {
        pool.command(&format!("disk retire {}", address_of(old.host)));
    }
    pool.wait_until_planned(2);
    sleep(3 * POLL);
    let bricks = pool.bricks();
    restore_registry(pool);
    eventually("the current bricks are listed", || {
        (pool.bricks() == bricks).then_some(()).ok_or(pool.bricks())
    });
    pool.wait_for_text(pool.hosts[0], "status", "the planner is paused");
    pool.command("disk resume");
    drop(pool.volume("start v"));
    assert_intact(world);
}

fn the_former_brick_of_an_abandoned_set_needs_force(world: &World, _: &mut Random) {
    let (pool, [_, (former, place)]) = (&world.pool, store_file(world));
    let set = world.set_of(FILE);
    // A peer that has just returned may still list the former brick.
    let members = pool.while_killed(&[former.host], || {
        wait_until_gone(world, &former);
        pool.wait_until_planned(2);
        pool.replicas_of(set)
    });
    for member in &members {
        pool.kill(member.host);
        observe(|| std::fs::remove_dir_all(&member.path).unwrap());
    }
    members.iter().for_each(|it| pool.start(it.host));
    pool.wait_for_plan("keep these former bricks");
    pool.run(&format!(
        "remove-brick v {} {} force",
        members[0], members[1]
    ));
    pool.wait_until_planned(2);
    assert!(!members.iter().any(|it| is_member(world, it)));
    let refusal = pool.mortar(&format!("disk purge {}", address_of(former.host)));
    assert!(refusal.unwrap_err().contains("gone on without its data"));
    assert!(observe(|| std::fs::read(&place).unwrap()) == DATA);
}

/// The survivor cannot verify a directory that was changing, and may have lost a file in it.
fn the_brick_that_was_away_during_a_crash_needs_force(world: &World, _: &mut Random) {
    let (pool, [(survivor, _), (former, _)]) = (&world.pool, store_file(world));
    pool.while_killed(&[former.host], || {
        world.apps()[0].store("/top/new", b"").unwrap();
        pool.kill_and_restart(survivor.host);
        sleep(Duration::from_secs(600));
        wait_until_gone(world, &former);
        pool.wait_until_planned(2);
    });
    let purge = format!("disk purge {}", address_of(former.host));
    eventually("the purge is refused", || {
        match pool.mortar(&purge).unwrap_err() {
            refusal if refusal.contains("may have cost files") => Ok(()),
            refusal => Err(refusal),
        }
    });
    pool.command(&format!("{purge} force"));
}

fn a_brick_that_is_too_full_to_heal_is_rebuilt(world: &World, _: &mut Random) {
    let pool = &world.pool;
    // Only the first disk of a host can be filled.
    for host in pool.joined() {
        let second = disk_name(*host, &Disk(*host).both_paths()[1]);
        pool.command(&format!("disk retire {second}"));
    }
    pool.wait_until_planned(2);
    let [_, (full, _)] = store_file(world);
    pool.while_stopped(&[full.host], || {
        world.apps()[0]
            .store("/top/large", &vec![1; 40 << 20])
            .unwrap();
        Disk(full.host).fill(1 << 20);
    });
    wait_until_gone(world, &full);
    Disk(full.host).free();
    pool.wait_until_planned(2);
    assert_intact(world);
}

fn a_stopped_volume_holds_up_a_retirement_visibly(world: &World, _: &mut Random) {
    let (pool, [_, (old, _)]) = (&world.pool, store_file(world));
    pool.run("stop v");
    let reply = pool.command(&format!("disk retire {}", address_of(old.host)));
    assert!(reply.contains("v is stopped"), "{reply}");
    pool.wait_for_plan("v is stopped");
    pool.wait_for_text(pool.hosts[0], "status", "v is stopped");
    pool.run("start v");
    wait_until_gone(world, &old);
    assert_intact(world);
}

fn a_pool_of_two_peers_rebuilds_nothing(world: &World, _: &mut Random) {
    let (pool, [_, (lost, _)]) = (&world.pool, store_file(world));
    let (bricks, mut disks) = (pool.bricks(), Disk(lost.host).both_paths().into_iter());
    let disk = disks.find(|it| lost.path.starts_with(it)).unwrap();
    let mount = pool.while_stopped(&[lost.host], || disk::unmount(&disk));
    sleep(OVERDUE);
    pool.wait_for_plan("no brick is rebuilt or moved in a pool of two peers");
    assert_eq!(pool.bricks(), bricks);
    mount();
}

fn listed_bricks_are_rebuilt_only_on_request(world: &World, _: &mut Random) {
    let (pool, [_, (lost, place)]) = (&world.pool, store_file(world));
    pool.install_disks(0);
    pool.run(&format!(
        "set v cluster.rebuild-delay {}",
        REBUILD_DELAY.as_secs()
    ));
    pool.while_killed(&[lost.host], || {
        sleep(OVERDUE);
        assert!(is_member(world, &lost) && pool.bricks().len() == 2);
        pool.run("set v cluster.managed on");
        wait_until_gone(world, &lost);
    });
    pool.command(&format!("disk purge {}", address_of(lost.host)));
    assert!(observe(|| place.exists()), "a listed brick was deleted");
    assert_intact(world);
}

fn a_flapping_host_is_replaced_and_a_clock_jump_replaces_none(world: &World, _: &mut Random) {
    let (pool, [_, (flapping, _)]) = (&world.pool, store_file(world));
    let away = || sleep(REBUILD_DELAY * 3 / 4);
    pool.while_killed(&[flapping.host], || {
        pool.joined()
            .iter()
            .for_each(|it| set_clock_error(*it, 86_400));
        away();
        pool.joined().iter().for_each(|it| set_clock_error(*it, 0));
        assert_eq!(pool.bricks().len(), 2);
    });
    for _ in 0..4 {
        pool.wait_healed();
        sleep(POLL);
        pool.while_killed(&[flapping.host], away);
    }
    wait_until_gone(world, &flapping);
}

fn a_rolling_reboot_copies_nothing_and_hardly_pauses(world: &World, _: &mut Random) {
    let ([app, ..], pool, bricks) = (world.apps(), &world.pool, world.pool.bricks());
    let directories = Vec::from_iter((0..3).map(|set| world.mkdir_in(set, "/top/set")));
    let maintenance = |host, words: &str| format!("peer maintenance {} {words}", address_of(host));
    std::thread::scope(|scope| {
        let reboots = scope.spawn(|| {
            for (at, host) in pool.joined().iter().enumerate() {
                let next = pool.joined()[(at + 1) % 3];
                let reply = pool.command(&maintenance(*host, "start"));
                assert!(!reply.contains("still the primary"), "{reply}");
                assert!(
                    pool.mortar(&maintenance(next, "start")).is_err(),
                    "two administrators got a yes"
                );
                pool.while_stopped(&[*host], || {
                    sleep(if at == 0 { OVERDUE } else { POLL });
                    let advice = pool.text_on(next, "doctor");
                    assert!(advice.contains("is down for maintenance"), "{advice}");
                });
                pool.command(&maintenance(*host, "stop"));
            }
        });
        while !reboots.is_finished() {
            for directory in &directories {
                let began = now();
                app.store(&format!("{directory}/file"), b"data").unwrap();
                assert!(
                    now() - began < Duration::from_secs(1),
                    "a call took {:?}",
                    now() - began
                );
            }
            sleep(Duration::from_millis(300));
        }
    });
    pool.wait_until_planned(2);
    assert_eq!(pool.bricks(), bricks);
    // A host that does not return from its maintenance is rebuilt after all.
    let lost = pool.replicas_of(0).remove(1);
    pool.command(&maintenance(lost.host, "start --for 10s"));
    pool.lost.lock().unwrap().push(lost.host);
    let cut = isolate(lost.host);
    wait_until_gone(world, &lost);
    drop(cut);
    pool.wait_until_planned(2);
}
