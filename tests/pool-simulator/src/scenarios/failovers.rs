//! Hosts fail and return. Applications see a bounded pause, and nothing else.

use std::time::Duration;

use mortar_proto::data::LockType;

use super::{QUICK_EVICTION, SPREAD, scenarios};
use crate::faults::{ServerFault, both_ways};
use crate::os::Host;
use crate::os::network::{Cut, address_of};
use crate::os::scheduler::{now, sleep};
use crate::pauses;
use crate::plan::{CLIENTS, PEERS, Part, WRITE_BEHIND};
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

scenarios! {
    an_overloaded_backup_takes_over_in_time { parts: &[Part::Witness] }
    a_distant_witness_completes_the_quorum { peers: 2 }
    the_failure_of_any_host_is_a_bounded_pause { parts: &[QUICK_FAILBACK] }
    the_failure_of_any_host_is_a_bounded_pause as without_a_witness { peers: 2, parts: &[QUICK_FAILBACK] }
    two_hosts_with_two_sets_fail_in_turn { peers: 2, sets: 2, parts: &[SPREAD] }
    a_rolling_restart_causes_no_error { peers: 2 }
    without_a_quorum_changes_wait_and_locks_are_kept {}
    no_partition_of_three_peers_causes_a_split_brain { parts: &[QUICK_EVICTION] }
    a_short_partition_evicts_no_replica {}
    a_primary_cut_from_the_leader_learns_a_new_layout {}
    the_witness_relays_between_two_primaries { sets: 2, parts: &[Part::Witness, QUICK_FAILBACK] }
    a_primary_that_is_isolated_and_killed_is_a_bounded_pause { sets: 2, parts: &[Part::Witness, SPREAD, Part::VolumeOption(WRITE_BEHIND)] }
}

pub(super) const QUICK_FAILBACK: Part = Part::VolumeOption("cluster.failback-delay 1");
/// Exceeds the time after which a silent replica or client is evicted.
const OUTAGE: Duration = Duration::from_secs(11);

/// Injects `fault` for the time `lasts`, and waits for the heal and the failback.
fn fail_and_recover(world: &World, host: Host, fault: ServerFault, lasts: Duration) {
    world.checker.pauses.allow(&CLIENTS, fault.pause());
    fault.run(&world.pool, host, lasts);
    sleep(Duration::from_secs(1));
    world.pool.wait_healed();
    sleep(Duration::from_secs(2));
}

/// Returns the longest time that a write takes while `outage` runs.
fn longest_pause(world: &World, outage: impl FnOnce() + Send) -> Duration {
    let file = world.apps()[0]
        .open("/top/file", libc::O_CREAT | libc::O_WRONLY)
        .unwrap();
    longest_call(outage, || {
        file.write(0, b"data").unwrap();
    })
}

/// Repeats `call` while `outage` runs, and returns the longest time that it takes.
fn longest_call(outage: impl FnOnce() + Send, mut call: impl FnMut()) -> Duration {
    std::thread::scope(|scope| {
        let (outage, mut longest) = (scope.spawn(outage), Duration::ZERO);
        while !outage.is_finished() {
            let began = now();
            call();
            longest = longest.max(now() - began);
            sleep(Duration::from_millis(50));
        }
        longest
    })
}

fn the_failure_of_any_host_is_a_bounded_pause(world: &World, _: &mut Random) {
    for &host in &PEERS[..world.plan.peers] {
        // A killed host may be the registry's leader.
        for (fault, limit) in [
            (ServerFault::Kill, 2),
            (ServerFault::Freeze, 10),
            (ServerFault::Isolate, 10),
        ] {
            let lasts = Duration::from_secs(limit + 1);
            let pause = longest_pause(world, || fail_and_recover(world, host, fault, lasts));
            assert!(
                pause.as_secs() < limit,
                "{fault:?} of {host:?} paused a write for {pause:?}"
            );
        }
    }
}

fn two_hosts_with_two_sets_fail_in_turn(world: &World, random: &mut Random) {
    world.under_load(random, || {
        for &host in &PEERS[..2] {
            fail_and_recover(world, host, ServerFault::Kill, Duration::from_secs(2));
            fail_and_recover(world, host, ServerFault::Isolate, OUTAGE);
        }
    });
}

/// As in `CHANGELOG.md`, the next host restarts as soon as `heal info` lists nothing.
fn a_rolling_restart_causes_no_error(world: &World, random: &mut Random) {
    world.under_load(random, || {
        for &host in PEERS[..2].iter().cycle().take(8) {
            world
                .pool
                .while_stopped(&[host], || sleep(Duration::from_millis(300)));
            world.pool.wait_healed();
        }
    });
}

fn without_a_quorum_changes_wait_and_locks_are_kept(world: &World, _: &mut Random) {
    let ([app, rival, _], pool) = (world.apps(), &world.pool);
    let [held, wanted] =
        [&app, &rival].map(|it| it.open("/top/lock", libc::O_CREAT | libc::O_RDWR).unwrap());
    held.lock(LockType::LockWrite).unwrap();
    PEERS[1..].iter().for_each(|it| pool.kill(*it));
    let refusal = pool.volume("set v network.ping-timeout 6").unwrap_err();
    assert!(refusal.contains("quorum"), "{refusal}");
    assert!(pool.run("info v").contains("Status: Started"));
    std::thread::scope(|scope| {
        let write = scope.spawn(|| held.write(0, b"waited").unwrap());
        let lock = scope.spawn(|| wanted.lock(LockType::LockWrite).unwrap());
        sleep(OUTAGE);
        assert!(
            !write.is_finished(),
            "one of two replicas has acknowledged a write"
        );
        PEERS[1..].iter().for_each(|it| pool.start(*it));
        write.join().unwrap();
        sleep(OUTAGE);
        assert!(!lock.is_finished(), "the lock was lost");
        held.lock(LockType::LockUnlock).unwrap();
    });
    assert_eq!(wanted.read().unwrap(), b"waited");
}

/// Three peers have six one-way links. Each client shares the fate of one peer.
fn no_partition_of_three_peers_causes_a_split_brain(world: &World, random: &mut Random) {
    let links = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
    world.under_load(&mut random.fork(), || {
        for percent in [50, 50, 50, 50, 100] {
            let links = links.into_iter().filter(|_| random.percent(percent));
            let cut = Cut::new(links.flat_map(|(a, b)| {
                [
                    (PEERS[a], PEERS[b]),
                    (CLIENTS[a], PEERS[b]),
                    (PEERS[a], CLIENTS[b]),
                ]
            }));
            world.checker.pauses.allow(&CLIENTS, pauses::OF_SILENCE);
            // Long enough for a failover, but not for the eviction of a client.
            sleep(Duration::from_millis(4_500));
            drop(cut);
            sleep(Duration::from_secs(4));
            world.pool.wait_healed();
        }
    });
}

/// The watch between the two peers times out, but their other connections do not.
fn a_short_partition_evicts_no_replica(world: &World, _: &mut Random) {
    let epoch = world.pool.epoch();
    longest_pause(world, || {
        let cut = both_ways(PEERS[0], &PEERS[1..2]);
        sleep(Duration::from_secs(3));
        drop(cut);
        sleep(OUTAGE);
    });
    assert_eq!(world.pool.epoch(), epoch);
}

fn a_distant_witness_completes_the_quorum(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    crate::os::network::move_away(PEERS[2], Duration::from_millis(150));
    pool.add_peer();
    for (victim, survivor) in [(PEERS[0], PEERS[1]), (PEERS[1], PEERS[0])] {
        pool.wait_for_text(survivor, "registry status", "Voters: 3 (3 reachable)");
        pool.while_killed(&[victim], || {
            let began = crate::os::scheduler::now();
            app.commit("file");
            assert!(crate::os::scheduler::now() - began < Duration::from_secs(6));
            for host in [survivor, PEERS[2]].repeat(4) {
                pool.mortar_on(host, "volume set v user.note set").unwrap();
            }
        });
        pool.wait_healed();
    }
}

/// The primary keeps its backup, so there is no failover. It serves no client that has a newer layout.
fn a_primary_cut_from_the_leader_learns_a_new_layout(world: &World, _: &mut Random) {
    let (pool, witness) = (&world.pool, PEERS[2]);
    let status = || {
        serde_json::from_str::<serde_json::Value>(&pool.run_on(witness, "registry status --json"))
            .unwrap()
    };
    pool.run(&format!("add-brick v {} force", pool.new_set(1, 2)));
    eventually("the witness is the leader", || {
        let seen = status();
        if seen["leader"] == seen["local"] {
            return Ok(());
        }
        let leader = seen["members"]
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["id"] == seen["leader"])
            .ok_or(())?;
        let host = PEERS
            .into_iter()
            .find(|it| leader["host"] == address_of(*it).to_string())
            .unwrap();
        fail_and_recover(world, host, ServerFault::Kill, Duration::from_secs(2));
        Err(())
    });
    // The witness must still reach the other host, whose brick it drains.
    let primary = PEERS[0];
    eventually("the first host is primary", || {
        (pool.primary_of(0) == primary).then_some(()).ok_or(())
    });
    let drained = pool.bricks_of(1);
    let pause = longest_pause(world, || {
        let _cut = both_ways(witness, &[primary]);
        pool.run_on(witness, &format!("volume remove-brick v {drained} start"));
        sleep(OUTAGE);
        let term = status()["term"].take();
        sleep(OUTAGE);
        assert_eq!(status()["term"], term, "the leader keeps changing");
    });
    assert!(pause.as_secs() < 10, "a write paused for {pause:?}");
}

/// Each primary evicts the replica on the other's host, so no host of either set can relay.
fn the_witness_relays_between_two_primaries(world: &World, _: &mut Random) {
    let ([app, observer, _], pool) = (world.apps(), &world.pool);
    let dirs = [0, 1].map(|set| world.mkdir_in(set, &format!("/in{set}-")));
    let here = world.store_in(0, &format!("{}/file", dirs[0]), b"data");
    let there = format!("{}/file", dirs[1]);
    let links = [(PEERS[0], PEERS[1]), (PEERS[1], PEERS[0])];
    // The witness forgets the addresses of the others, and has no link to them.
    for host in PEERS {
        fail_and_recover(world, host, ServerFault::Kill, Duration::from_secs(2));
    }
    for links in [&links[..1], &links[1..], &links[..]] {
        eventually("each host has a primary", || {
            let hosts = [0, 1].map(|set| pool.primary_of(set));
            (hosts[0] != hosts[1]).then_some(()).ok_or(hosts)
        });
        // After the restarts, the first round must also open a session between the sets.
        let cut = Cut::new(links.iter().copied());
        let outage = || {
            sleep(OUTAGE * 2);
            drop(cut);
        };
        let mut names = [&here, &there];
        let pause = longest_call(outage, || {
            app.rename(names[0], names[1]).unwrap();
            names.reverse();
        });
        assert!(pause.as_secs() < 10, "a rename paused for {pause:?}");
        pool.wait_healed();
        app.rename(names[0], &here).unwrap();
    }
    assert_eq!(observer.load(&here).unwrap(), b"data");
}

/// The clients still reach the host, so they see its death, but its peers do not. A drain and a
/// snapshot are in progress.
fn a_primary_that_is_isolated_and_killed_is_a_bounded_pause(world: &World, random: &mut Random) {
    let (apps, pool) = (world.apps(), &world.pool);
    let dirs = [0, 1].map(|set| world.mkdir_in(set, &format!("/top/in{set}-")));
    let files = [0, 1].map(|set| world.store_in(set, &format!("/top/file{set}-"), b"data"));
    pool.run("quota v enable");
    pool.run("quota v limit-usage /top 10GB");
    super::snapshots::create(world, "before", "");
    let victim = pool.primary_of(0);
    let (drained, lead) = (random.below(2) as u32, random.millis(0..1_500));
    let (until_kill, downtime) = (
        random.millis(200..2_800),
        random.pick(&[Duration::ZERO, OUTAGE]),
    );
    let whole_outage = || sleep(OUTAGE * 3);
    let assert_bounded = |what: &str, call: &mut dyn FnMut()| {
        let pause = longest_call(whole_outage, call);
        assert!(pause.as_secs() < 10, "{what} paused for {pause:?}");
    };
    std::thread::scope(|scope| {
        for path in &files {
            scope.spawn(|| {
                let file = apps[0].open(path, libc::O_WRONLY).unwrap();
                assert_bounded("a write", &mut || file.write(0, b"data").unwrap());
            });
            scope.spawn(|| assert_bounded("a stat", &mut || _ = apps[1].stat(path).unwrap()));
        }
        scope.spawn(|| {
            let mut names = dirs.map(|it| format!("{it}/moved"));
            apps[2].store(&names[0], b"data").unwrap();
            assert_bounded("a rename", &mut || {
                apps[2].rename(&names[0], &names[1]).unwrap();
                names.reverse();
            });
        });
        world.drain(drained);
        sleep(lead);
        // The partition may fail it.
        scope.spawn(|| pool.mortar_on(PEERS[2], "snapshot create during v"));
        sleep(random.millis(0..30));
        let _cut = both_ways(victim, pool.hosts);
        sleep(until_kill);
        pool.while_killed(&[victim], || sleep(downtime));
        sleep(OUTAGE - downtime);
    });
    pool.wait_healed();
}

/// The backup gets no CPU for more than a second, in every four.
fn an_overloaded_backup_takes_over_in_time(world: &World, _: &mut Random) {
    let [primary, backup] = [0, 1].map(|it| world.pool.replicas_of(0)[it].host);
    let pause = longest_pause(world, || {
        let _cut = crate::faults::isolate(primary);
        for _ in 0..4 {
            sleep(Duration::from_millis(2_800));
            ServerFault::Freeze.run(&world.pool, backup, Duration::from_millis(1_200));
        }
    });
    assert!(pause.as_secs() < 10, "a write paused for {pause:?}");
}
