//! Snapshots and a second site that nobody watches: backups, limits of space, and playbooks.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use libc::{FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, O_CREAT, O_RDONLY, O_RDWR};
use mortar_common::FsError;
use serde_json::Value;

use super::disasters::{REGISTRY_BACKUP, restore_registry};
use super::geo::{far, sync};
use super::snapshots::{churn, create, run};
use super::{SPREAD, assert_fails, scenarios};
use crate::diffs;
use crate::os::disk::Disk;
use crate::os::scheduler::{set_clock_error, sleep};
use crate::plan::Part::Geo;
use crate::plan::{FAR_PEERS, PEERS};
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::content;
use crate::world::{TOP, World};

scenarios! {
    a_diff_equals_a_comparison_of_both_trees { seeds: 2 }
    a_diff_equals_a_comparison_of_both_trees as in_two_sets { sets: 2, parts: &[SPREAD], seeds: 3 }
    a_diff_costs_no_more_in_a_larger_volume {}
    a_diff_tells_the_files_of_one_path_apart {}
    a_lingering_snapshot_has_a_name_of_its_own {}
    a_hold_survives_a_restore_of_the_registry {}
    a_clock_jump_makes_no_snapshot_old {}
    a_promotion_right_after_a_drill_names_the_last_copy { parts: &[Geo] }
    a_deleted_snapshot_outlasts_its_reader_but_not_a_full_disk {}
    status_predicts_what_a_deletion_frees { sets: 2, parts: &[SPREAD] }
    a_schedule_keeps_to_its_limit_or_alerts {}
    a_mounted_snapshot_shows_the_live_inode_numbers {}
    a_new_directory_can_have_a_real_snaps {}
    a_repeated_full_comparison_keeps_a_snapshot_only_of_a_difference { parts: &[Geo] }
    a_round_after_a_trim_skips_the_holes { parts: &[Geo] }
    a_full_secondary_frees_its_old_rounds { parts: &[Geo] }
    a_paused_session_becomes_a_problem_at_both_sites { parts: &[Geo] }
}

const MIB: usize = 1 << 20;

fn json(world: &World, words: &str) -> Value {
    serde_json::from_str(&run(world, &format!("{words} --json"))).unwrap()
}

fn a_diff_equals_a_comparison_of_both_trees(world: &World, random: &mut Random) {
    let (app, names) = (&world.apps()[0], ["a", "b", "c", "d", "e"]);
    app.store("/top/stealthy", b"old").unwrap();
    for name in names {
        churn(world, random, 50);
        create(world, name, "");
    }
    let file = app.open("/top/stealthy", O_RDWR).unwrap();
    let mtime = file.stat().unwrap().mtime;
    file.write(0, b"new")
        .and_then(|()| file.set_mtime(mtime))
        .and_then(|()| file.close())
        .unwrap();
    churn(world, random, 30);
    run(world, "delete c --now");
    for pair in [
        ["a", "b"],
        ["b", "d"],
        ["a", "e"],
        ["d", "e"],
        ["b", ""],
        ["e", ""],
    ] {
        let reply = diffs::check(world, pair, TOP);
        assert!(reply["changes"] != Value::Array(Vec::new()));
    }
    assert!(run(world, "diff e").contains("changed /top/stealthy\n"));
    assert_eq!(run(world, "diff e e"), "");
    assert!(
        world
            .pool
            .mortar("snapshot diff b a")
            .unwrap_err()
            .contains("older snapshot first")
    );
    assert_eq!(run(world, "list").lines().count(), 4);
}

fn a_diff_costs_no_more_in_a_larger_volume(world: &World, _: &mut Random) {
    let app = &world.apps()[0];
    let fill = |directories: std::ops::Range<usize>| {
        for directory in directories {
            app.mkdir(&format!("/top/{directory}")).unwrap();
            (0..10).for_each(|it| {
                drop(
                    app.open(&format!("/top/{directory}/{it}"), O_CREAT)
                        .unwrap(),
                )
            });
        }
    };
    let requests = |name: &str| {
        create(world, name, "");
        for directory in 0..3 {
            app.store(&format!("/top/{directory}/1"), name.as_bytes())
                .unwrap();
            app.store(&format!("/top/{directory}/{name}"), b"new")
                .unwrap();
        }
        let reply = json(world, &format!("diff {name}"));
        assert_eq!(reply["changes"].as_array().unwrap().len(), 6);
        reply["requests"].as_u64().unwrap()
    };
    fill(0..3);
    let few = requests("few");
    fill(3..60);
    let many = requests("many");
    assert!(many <= few, "{many} requests instead of {few}");
}

fn a_deleted_snapshot_outlasts_its_reader_but_not_a_full_disk(world: &World, _: &mut Random) {
    let [app, reader, _] = world.apps();
    let is_freed = || (world.pool.history_folders() == 0).then_some(()).ok_or(());
    let delete_under_reader = || {
        ["/top/one", "/top/two"]
            .iter()
            .for_each(|it| app.store(it, b"old").unwrap());
        create(world, "s", "");
        ["/top/one", "/top/two"]
            .iter()
            .for_each(|it| app.remove(it).unwrap());
        reader.load("/top/.snaps/s/one").unwrap();
        sleep(Duration::from_secs(30));
        assert!(run(world, "delete s").contains("Programs have just read s"));
        assert!(!run(world, "list").contains("s\n"));
    };
    delete_under_reader();
    assert_fails(app.stat("/top/.snaps/s"), FsError::NotFound);
    world.pool.kill_and_restart(world.pool.primary_of(0));
    sleep(Duration::from_secs(60));
    assert_eq!(reader.list("/top/.snaps").unwrap(), [""; 0]);
    let open = reader.open("/top/.snaps/s/two", O_RDONLY).unwrap();
    create(world, "s", "");
    assert_eq!(open.read().unwrap(), b"old");
    run(world, "delete s");
    open.close().unwrap();
    sleep(Duration::from_secs(600));
    eventually("the idle reader is forgotten", is_freed);

    delete_under_reader();
    PEERS.iter().for_each(|it| Disk(*it).fill(200 << 20));
    eventually("the full disk ends the wait", is_freed);
    PEERS.iter().for_each(|it| Disk(*it).free());
}

fn a_diff_tells_the_files_of_one_path_apart(world: &World, _: &mut Random) {
    let app = &world.apps()[0];
    app.mkdir("/top/logs").unwrap();
    for path in ["/top/a", "/top/a.tmp", "/top/logs/f"] {
        app.store(path, path.as_bytes()).unwrap();
    }
    create(world, "s", "");
    app.rename("/top/a.tmp", "/top/a").unwrap();
    app.rename("/top/logs", "/top/logs.old").unwrap();
    app.remove("/top/logs.old/f").unwrap();
    app.mkdir("/top/logs").unwrap();
    app.store("/top/logs/f", b"new").unwrap();
    diffs::check(world, ["s", ""], TOP);
    assert!(run(world, "diff s").starts_with("removed /top/a\nrenamed /top/a.tmp -> /top/a\n"));
}

fn a_lingering_snapshot_has_a_name_of_its_own(world: &World, _: &mut Random) {
    world.mounts[1].allow_kills();
    let [app, reader, _] = world.apps();
    app.store("/top/file", b"old").unwrap();
    create(world, "s", "");
    app.store("/top/file", b"new").unwrap();
    let open = reader.open("/top/.snaps/s/file", O_RDONLY).unwrap();
    let advice = run(world, "delete s");
    reader.mount.kill_client();
    reader.mount.restart_client();
    sleep(Duration::from_secs(60));
    assert_eq!(open.read().unwrap(), b"old");
    create(world, "s", "");
    let command = advice.split('\'').nth(1).unwrap();
    run(world, command.strip_prefix("mortar snapshot ").unwrap());
    assert_eq!(app.load("/top/.snaps/s/file").unwrap(), b"new");
    run(world, "delete s --now");
    eventually("both are freed", || {
        (world.pool.history_folders() == 0).then_some(()).ok_or(())
    });
}

fn a_hold_survives_a_restore_of_the_registry(world: &World, _: &mut Random) {
    let pool = &world.pool;
    create(world, "known", "");
    pool.run_on(PEERS[0], &format!("registry backup {REGISTRY_BACKUP}"));
    create(world, "later", "");
    for name in ["known", "later"] {
        run(world, &format!("hold {name}"));
    }
    sleep(Duration::from_secs(5));
    restore_registry(pool);
    drop(pool.volume("start v"));
    pool.wait_for_text(PEERS[0], "snapshot list", "later");
    for name in ["known", "later"] {
        let refusal = pool.mortar(&format!("snapshot delete {name}")).unwrap_err();
        assert!(refusal.contains("is held"), "{refusal}");
        run(world, &format!("release {name}"));
    }
}

fn a_clock_jump_makes_no_snapshot_old(world: &World, _: &mut Random) {
    run(world, "schedule add job hourly v --keep 20 --max-space 1MB");
    for (count, hours) in [(1, 1), (2, 26)] {
        let data = content(count, 2 * MIB);
        world.apps()[0].store("/top/file", &data).unwrap();
        PEERS
            .iter()
            .for_each(|it| set_clock_error(*it, hours * 3_600));
        eventually("the schedule has acted", || {
            let names = run(world, "list");
            (names.matches("GMT").count() as u64 >= count)
                .then_some(())
                .ok_or(names)
        });
    }
    let names = run(world, "list");
    sleep(Duration::from_secs(700));
    assert!(run(world, "list").starts_with(&names));
    run(world, "schedule delete job v");
}

fn a_promotion_right_after_a_drill_names_the_last_copy(world: &World, random: &mut Random) {
    let (pool, app) = (&far(world).pool, far(world).app());
    world.apps()[0].commit("file");
    sync(world);
    pool.geo("promote force");
    eventually("the mount is writable", || app.store("/top/file", b"drill"));
    world.pool.geo("config bandwidth-limit 100KB");
    let large = content(random.next(), 3 * MIB);
    world.apps()[0].store("/top/large", &large).unwrap();
    pool.geo("demote");
    world.pool.geo("config checkpoint now");
    eventually("the round is under way", || {
        pool.session()["running_round"]["bytes"]
            .as_u64()
            .filter(|it| *it > 0)
            .ok_or(())
    });
    let _cut = crate::geo::cut_link();
    assert_eq!(pool.session()["age_secs"], Value::Null);
    let reply = pool.geo("promote force");
    let commands = Vec::from_iter(
        reply
            .split('\'')
            .filter_map(|it| it.strip_prefix("mortar ")),
    );
    assert_eq!(commands.len(), 3, "{reply}");
    for words in commands {
        pool.run_on(FAR_PEERS[0], words);
    }
    assert_eq!(
        eventually("it is restored", || app.load("/top/file")),
        b"file"
    );
}

fn status_predicts_what_a_deletion_frees(world: &World, _: &mut Random) {
    let app = &world.apps()[0];
    let overwrite = |offset: usize, seed| {
        let file = app.open("/top/image", O_CREAT | O_RDWR).unwrap();
        file.write(offset as u64, &content(seed, 2 * MIB))
            .and_then(|()| file.close())
            .unwrap();
    };
    app.store("/top/shared", &content(1, 3 * MIB)).unwrap();
    [0, 2 * MIB].into_iter().for_each(|it| overwrite(it, 2));
    create(world, "mon", "");
    overwrite(0, 3);
    app.store("/top/brief", &content(4, 2 * MIB)).unwrap();
    create(world, "tue", "");
    // Monday has saved the first half of this, and needs the second.
    overwrite(MIB, 5);
    app.remove("/top/brief").unwrap();
    // A file in another set than its name is removed in the background.
    sleep(Duration::from_secs(5));
    create(world, "wed", "");
    app.remove("/top/shared").unwrap();
    sleep(Duration::from_secs(15));
    let column = |key: &str| {
        let status = json(world, "status");
        let all = status["snapshots"].as_array().unwrap().iter();
        Vec::from_iter(all.map(|it| it[key].as_u64().unwrap() / MIB as u64))
    };
    assert_eq!(column("bytes"), [2, 4, 3]);
    assert_eq!(column("freed_bytes"), [2, 3, 0]);
    assert_eq!(column("freed_with_older_bytes"), [2, 6, 9]);
    run(world, "delete tue");
    sleep(Duration::from_secs(15));
    assert_eq!(column("bytes"), [3, 3]);
}

fn a_schedule_keeps_to_its_limit_or_alerts(world: &World, _: &mut Random) {
    let app = &world.apps()[0];
    let names = || {
        Vec::from_iter(
            run(world, "list")
                .lines()
                .filter(|it| it.contains("GMT"))
                .map(str::to_owned),
        )
    };
    let wait_for_count = |count| {
        eventually("the schedule has acted", || {
            (names().len() == count).then_some(()).ok_or_else(names)
        })
    };
    app.store("/top/file", &content(0, 2 * MIB)).unwrap();
    run(
        world,
        "schedule add job daily v --keep 10d --max-space 5MB --time-zone Asia/Tokyo",
    );
    let skip_to_day = |day: i64| {
        PEERS
            .iter()
            .for_each(|it| set_clock_error(*it, day * 86_400))
    };
    for day in 1..=3 {
        skip_to_day(day);
        wait_for_count(day as usize);
        if day == 1 {
            run(world, &format!("hold {}", names()[0]));
        }
        app.store(
            "/top/file",
            &content(day as u64, [2, 2, 4][day as usize - 1] * MIB),
        )
        .unwrap();
    }
    let [held, _, third] = <[String; 3]>::try_from(names()).unwrap();
    assert!(
        world
            .pool
            .mortar(&format!("snapshot delete {held}"))
            .unwrap_err()
            .contains("is held")
    );
    // Each takes 2 MiB. The second is older than a day, and is the only one that may go.
    wait_for_count(2);
    assert_eq!(names(), [held.clone(), third]);

    skip_to_day(4);
    wait_for_count(3);
    app.store("/top/file", b"").unwrap();
    sleep(Duration::from_secs(600));
    // The newest takes 4 MiB and the held one 2 MiB, so deleting the third would not be enough.
    world
        .pool
        .wait_for_text(PEERS[0], "status", "exceed its limit of space");
    assert_eq!(names().len(), 3);
    run(world, &format!("release {held}"));
    run(world, "schedule delete job v");
}

fn a_mounted_snapshot_shows_the_live_inode_numbers(world: &World, _: &mut Random) {
    let app = &world.apps()[0];
    app.store("/top/file", b"data").unwrap();
    create(world, "s", "");
    let live = app.stat("/top/file").unwrap().ino;
    assert_ne!(app.stat("/top/.snaps/s/file").unwrap().ino, live);
    for source in ["/snaps/s/v", "/v/.snaps/s"] {
        let mount = world.pool.mount(source).unwrap();
        assert_eq!(
            crate::kernel::App::new(&mount)
                .stat("/top/file")
                .unwrap()
                .ino,
            live
        );
    }
}

fn a_new_directory_can_have_a_real_snaps(world: &World, _: &mut Random) {
    let app = &world.apps()[0];
    create(world, "old", "");
    ["/top/one", "/top/two", "/top/one/.snaps"]
        .iter()
        .for_each(|it| app.mkdir(it).unwrap());
    assert_fails(app.stat("/top/two/.snaps"), FsError::NotFound);
    create(world, "new", "");
    sleep(Duration::from_secs(1));
    assert_eq!(app.list("/top/two/.snaps").unwrap(), ["new"]);
    assert_eq!(app.list("/top/one/.snaps").unwrap(), [""; 0]);
}

fn a_repeated_full_comparison_keeps_a_snapshot_only_of_a_difference(
    world: &World,
    random: &mut Random,
) {
    let pool = &far(world).pool;
    let kept_after_comparison = || {
        world.pool.geo("start force");
        sync(world);
        pool.run_on(FAR_PEERS[0], "snapshot list")
            .matches("before-resync")
            .count()
    };
    world.apps()[0].store("/top/file", b"data").unwrap();
    sync(world);
    for changes in [0, 20] {
        churn(world, random, changes);
        assert_eq!(kept_after_comparison(), 0);
    }
    let mut copies = pool.stored_files();
    // It has another path if it is not in the replica set of its directory.
    copies.retain(|it| std::fs::read(it).is_ok_and(|it| it == b"data"));
    assert!(!copies.is_empty());
    pool.while_stopped(pool.joined(), || {
        for file in copies {
            std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o400)).unwrap();
        }
    });
    pool.wait_in_sync();
    assert_eq!(kept_after_comparison(), 1);
}

fn a_round_after_a_trim_skips_the_holes(world: &World, _: &mut Random) {
    let file = world.apps()[0]
        .open("/top/image", O_CREAT | O_RDWR)
        .unwrap();
    let islands = [0, 100 << 20, (300 << 20) + 70_000];
    islands
        .iter()
        .for_each(|it| file.write(*it, &content(*it, 5_000)).unwrap());
    file.truncate(512 << 20).unwrap();
    sync(world);
    file.fallocate(
        FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE,
        1 << 20,
        511 << 20,
    )
    .unwrap();
    file.write(200 << 20, b"new")
        .and_then(|()| file.close())
        .unwrap();
    sync(world);
    let requests = far(world).pool.session()["last_round"]["requests"]
        .as_u64()
        .unwrap();
    assert!(requests < 60, "{requests}");
    let copy = far(world).app().open("/top/image", O_RDONLY).unwrap();
    assert_eq!(copy.read_at(0, 5_000).unwrap(), content(0, 5_000));
    assert_eq!(copy.read_at(200 << 20, 3).unwrap(), b"new");
    islands[1..]
        .iter()
        .for_each(|it| assert_eq!(copy.read_at(*it, 5_000).unwrap(), [0; 5_000]));
}

/// The secondary has room for the file and two rewrites, but keeps each round for ten minutes.
fn a_full_secondary_frees_its_old_rounds(world: &World, _: &mut Random) {
    let rewrite = |seed| {
        world.apps()[0]
            .store("/top/file", &content(seed, 3 * MIB))
            .unwrap()
    };
    rewrite(0);
    sync(world);
    FAR_PEERS
        .iter()
        .for_each(|it| Disk(*it).fill((256 + 32 + 14) << 20));
    for seed in 1..=12 {
        rewrite(seed);
        sync(world);
    }
    FAR_PEERS.iter().for_each(|it| Disk(*it).free());
}

fn a_paused_session_becomes_a_problem_at_both_sites(world: &World, _: &mut Random) {
    let sites = [(&world.pool, PEERS[0]), (&far(world).pool, FAR_PEERS[0])];
    sync(world);
    world.pool.geo("config interval 1");
    world.pool.geo("pause");
    world
        .pool
        .wait_for_text(PEERS[0], "volume info", "Geo-replication: primary for");
    assert_eq!(world.pool.run("status --check"), "all is well\n");
    for (pool, host) in sites {
        pool.hosts.iter().for_each(|it| set_clock_error(*it, 700));
        pool.wait_for_text(host, "status", "because the session is paused");
    }
    world.pool.geo("resume");
    world
        .pool
        .wait_for_text(PEERS[0], "status", "Health:    ok");
}
