//! Damage removes names from a directory that was changing at a crash, so its brick adopts the rest.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use super::scenarios;
use crate::os::damage::NameDamage;
use crate::os::disk::Backup;
use crate::os::scheduler::sleep;
use crate::plan::Part;
use crate::pool::{Replica, eventually};
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_heal_sets_aside_what_a_changing_directory_has_lost {
        parts: &[Part::VolumeOption("cluster.failback-delay 3")],
    }
    a_stale_replica_keeps_what_was_lost_and_frees_what_was_removed {}
    a_heal_finds_lost_files_with_and_without_records {}
    the_removal_of_one_link_does_not_free_a_lost_file {}
    a_healed_replica_passes_the_adoption_on { replicas: 3 }
    a_new_replica_passes_the_adoption_of_an_empty_directory_on { replicas: 3 }
    a_successor_without_a_heal_log_frees_no_lost_file { replicas: 3 }
    a_returning_replica_keeps_what_an_accepted_directory_lacks {}
    an_emptied_brick_that_is_forced_frees_no_file {}
    an_emptied_brick_frees_no_file_of_another_set { sets: 2, replicas: 1, parts: &[super::SPREAD], ending: super::Ending::Damaged }
    a_forced_start_destroys_no_file_that_the_stale_replica_has_lost {}
    a_heal_tells_lost_names_from_removed_ones {}
    a_lost_name_does_not_return_with_old_content {}
    a_lost_name_does_not_return_from_a_restored_brick {}
    a_lost_file_does_not_return_with_its_old_mode_or_name {}
}

/// Creates the `directories` and `files` below `/top`. Each file holds its path. Returns the replicas.
fn populate(world: &World, directories: &[String], files: &[String]) -> Vec<Replica> {
    let [app, ..] = world.apps();
    // With fewer files, the brick would count as emptied.
    (0..200).for_each(|it| app.store(&format!("/top/{it}"), b"").unwrap());
    for path in directories {
        app.mkdir(&format!("/top/{path}")).unwrap();
    }
    for path in files {
        app.store(&format!("/top/{path}"), path.as_bytes()).unwrap();
    }
    sleep(Duration::from_secs(35));
    world.pool.replicas_of(0)
}

fn lost_and_found(replica: &Replica) -> PathBuf {
    replica.path.join(".mortar/stray/lost+found")
}

/// Returns the sorted contents of the files that `replica` has set aside.
fn kept_by(replica: &Replica) -> Vec<String> {
    let (mut pending, mut kept) = (vec![lost_and_found(replica)], Vec::new());
    while let Some(path) = pending.pop() {
        match fs::read_dir(&path) {
            Ok(entries) => pending.extend(entries.map(|it| it.unwrap().path())),
            Err(_) => kept.extend(fs::read_to_string(path)),
        }
    }
    kept.sort();
    kept
}

/// The brick that serves after the crash cannot tell the damage from a removal in flight.
fn a_heal_sets_aside_what_a_changing_directory_has_lost(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    for damage in NameDamage::ALL {
        let directories = ["", "/inner", "/inner/deep"].map(|it| format!("{damage:?}{it}"));
        let files = ["file", "inner/deep/file", "moved"].map(|it| format!("{damage:?}/{it}"));
        let [primary, backup] = &populate(world, &directories, &files)[..] else {
            panic!("the set needs two replicas");
        };
        let top = format!("/top/{damage:?}");
        app.store(&format!("{top}/inner/empty"), b"").unwrap();
        pool.run("heal v disable");
        app.store(&format!("{top}/new"), b"").unwrap();
        pool.while_killed(&[backup.host, primary.host], || {
            for name in ["file", "inner"] {
                damage.inflict(&primary.path, &primary.path.join(&top[1..]).join(name));
            }
        });
        eventually("the set serves", || {
            app.rename(&format!("{top}/moved"), &format!("{top}/on"))
        });
        assert_eq!(pool.primary_of(0), primary.host);
        if damage == NameDamage::Cleared {
            // The doubt ends, and the brick forgets what it has cached.
            sleep(Duration::from_secs(620));
            pool.while_stopped(&[primary.host], || ());
        }
        pool.run("heal v enable");
        pool.wait_healed();
        assert_eq!(pool.orphans(), 0);
        assert_eq!(kept_by(backup), ["", &files[0], &files[1]]);
        let kept = lost_and_found(backup).join("top");
        assert!(files[..2].iter().all(|it| kept.join(it).exists()));
        let mode = |it: PathBuf| it.metadata().unwrap().permissions().mode();
        for path in &directories {
            assert_eq!(
                mode(kept.join(path)),
                mode(backup.path.join(&top[1..])),
                "{path}"
            );
        }
        let is_reported = || pool.text_on(primary.host, "doctor").contains("lost+found");
        assert!(is_reported());
        for replica in [primary, backup] {
            drop(fs::remove_dir_all(lost_and_found(replica)));
        }
        assert!(!is_reported());
    }
}

fn a_stale_replica_keeps_what_was_lost_and_frees_what_was_removed(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let directories = ["a", "b", "b/inner", "c", "d"].map(String::from);
    let files = [
        "a/moved",
        "b/inner/renamed",
        "b/removed",
        "b/replaced",
        "c/last",
        "d/nameless",
    ];
    let [primary, backup] = &populate(world, &directories, &files.map(String::from))[..] else {
        panic!("the set needs two replicas");
    };
    let on_primary = |path: &str| primary.path.join("top").join(path);
    pool.while_stopped(&[backup.host], || {
        app.rename("/top/a/moved", "/top/b/moved").unwrap();
        app.rename("/top/d/nameless", "/top/b/nameless").unwrap();
        app.rename("/top/b/inner/renamed", "/top/b/inner/new")
            .unwrap();
        sleep(Duration::from_secs(135));
        for path in ["/top/b/new", "/top/c/new"] {
            app.store(path, b"").unwrap();
        }
        pool.while_killed(&[primary.host], || {
            for path in ["b/moved", "b/inner", "b/replaced", "c/last"] {
                NameDamage::Cleared.inflict(&primary.path, &on_primary(path));
            }
            NameDamage::Removed.inflict(&primary.path, &on_primary("b/nameless"));
        });
        world.mounts.iter().for_each(|it| it.drop_caches());
        eventually("the set serves", || app.remove("/top/b/removed"));
        app.store("/top/b/replaced", b"new").unwrap();
        app.empty("/top/c")
            .and_then(|()| app.remove("/top/c"))
            .unwrap();
    });
    pool.wait_healed();
    let lost = Vec::from_iter(files.into_iter().filter(|it| *it != "b/removed"));
    assert_eq!(kept_by(backup), lost);
}

/// Has the primary lose the `names` in `/top/d` at a crash, while the backup is away and misses
/// `changes`. Returns what the backup then sets aside.
fn lose_in_absence(world: &World, names: &[&str], changes: impl FnOnce()) -> Vec<String> {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    pool.run("heal v disable");
    app.store("/top/d/recent", b"d/recent").unwrap();
    pool.while_killed(&[backup.host], || {
        changes();
        app.store("/top/d/new", b"").unwrap();
        pool.while_killed(&[primary.host], || {
            for name in names {
                NameDamage::Cleared.inflict(&primary.path, &primary.path.join("top/d").join(name));
            }
        });
        eventually("the set serves", || app.store("/top/d/newer", b""));
    });
    sleep(Duration::from_secs(5));
    // An administrator may delete it along with its content.
    fs::remove_dir(backup.path.join(".mortar/stray")).unwrap();
    pool.run("heal v enable");
    pool.wait_healed();
    kept_by(&backup)
}

/// The heal log is complete, so nothing makes the heal compare both bricks.
fn a_heal_finds_lost_files_with_and_without_records(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let backup = populate(world, &["d".into()], &["d/old".into()]).swap_remove(1);
    app.make_symlink("/top/d/link", b"new").unwrap();
    assert_eq!(
        lose_in_absence(world, &["link", "old", "recent"], || ()),
        ["d/old", "d/recent"]
    );
    let link = fs::read_link(lost_and_found(&backup).join("top/d/link"));
    assert_eq!(link.unwrap(), PathBuf::from("new"));
}

fn the_removal_of_one_link_does_not_free_a_lost_file(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let files = ["d/linked", "e/mail", "e/moved", "e/removed"].map(String::from);
    populate(world, &["d".into(), "e".into()], &files);
    app.link("/top/d/linked", "/top/e/link").unwrap();
    app.link("/top/e/moved", "/top/e/second").unwrap();
    sleep(Duration::from_secs(35));
    let kept = lose_in_absence(world, &["linked", "mail", "moved"], || {
        app.link("/top/e/mail", "/top/d/mail").unwrap();
        for path in ["mail", "link", "second", "removed"] {
            app.remove(&format!("/top/e/{path}")).unwrap();
        }
        app.rename("/top/e/moved", "/top/d/moved").unwrap();
    });
    assert_eq!(kept, ["d/linked", "e/mail", "e/moved"]);
}

fn run_on_brick(world: &World, verb: &str, replica: &Replica) {
    eventually(verb, || {
        world.pool.mortar(&format!("brick {verb} {replica}"))
    });
}

fn a_healed_replica_passes_the_adoption_on(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, second, third] = &populate(world, &["d".into()], &[])[..] else {
        panic!("the set needs three replicas");
    };
    let run = |verb, replica| run_on_brick(world, verb, replica);
    run("stop", second);
    app.store("/top/d/f", b"precious").unwrap();
    sleep(Duration::from_secs(35));
    run("stop", third);
    app.store("/top/d/new", b"").unwrap();
    pool.while_killed(&[primary.host], || {
        NameDamage::Cleared.inflict(&primary.path, &primary.path.join("top/d/f"));
    });
    run("start", second);
    sleep(Duration::from_secs(20));
    run("stop", primary);
    run("start", third);
    sleep(Duration::from_secs(20));
    assert_eq!(kept_by(third), ["precious"]);
    run("start", primary);
}

/// The heal of the new replica sends no name of that directory.
fn a_new_replica_passes_the_adoption_of_an_empty_directory_on(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, second, third] = &populate(world, &["d".into()], &["d/f".into()])[..] else {
        panic!("the set needs three replicas");
    };
    let run = |verb, replica| run_on_brick(world, verb, replica);
    run("stop", second);
    run("stop", third);
    app.store("/top/d/new", b"").unwrap();
    app.remove("/top/d/new").unwrap();
    pool.while_killed(&[primary.host], || {
        NameDamage::Cleared.inflict(&primary.path, &primary.path.join("top/d/f"));
    });
    let replace = format!("replace-brick v {second} {second}-new commit force");
    eventually("the brick is replaced", || pool.volume(&replace));
    sleep(Duration::from_secs(30));
    run("stop", primary);
    run("start", third);
    sleep(Duration::from_secs(30));
    assert_eq!(kept_by(third), ["d/f"]);
    run("start", primary);
}

/// The third replica has the files in directories that the crash has not touched, or that are gone.
fn a_successor_without_a_heal_log_frees_no_lost_file(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let (directories, files) = (
        ["from", "gone"].map(String::from),
        ["from/f", "gone/f"].map(String::from),
    );
    let [primary, second, third] = &populate(world, &directories, &files)[..] else {
        panic!("the set needs three replicas");
    };
    let run = |verb, replica| run_on_brick(world, verb, replica);
    run("stop", second);
    run("stop", third);
    app.rename("/top/from/f", "/top/gone/moved").unwrap();
    sleep(Duration::from_secs(135));
    app.store("/top/gone/new", b"").unwrap();
    pool.while_killed(&[primary.host], || {
        for name in ["f", "moved"] {
            NameDamage::Cleared.inflict(&primary.path, &primary.path.join("top/gone").join(name));
        }
    });
    world.mounts.iter().for_each(|it| it.drop_caches());
    eventually("the set serves", || app.empty("/top/gone"));
    app.remove("/top/gone").unwrap();
    let replace = format!("replace-brick v {second} {second}-new commit force");
    eventually("the brick is replaced", || pool.volume(&replace));
    sleep(Duration::from_secs(30));
    run("stop", primary);
    run("start", third);
    sleep(Duration::from_secs(30));
    assert_eq!(kept_by(third), files);
    run("start", primary);
}

fn a_returning_replica_keeps_what_an_accepted_directory_lacks(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, backup] = &populate(world, &["d".into()], &["d/f".into()])[..] else {
        panic!("the set needs two replicas");
    };
    pool.while_stopped(&[backup.host], || {
        // The heal log does not list the damaged directory.
        app.commit("elsewhere");
        pool.while_stopped(&[primary.host], || {
            NameDamage::Cleared.inflict(&primary.path, &primary.path.join("top/d/f"));
        });
        // The mount's lease on the listing ends.
        sleep(Duration::from_secs(2));
        app.list("/top/d").unwrap_err();
        pool.run("heal v accept /top/d");
        assert!(app.list("/top/d").unwrap().is_empty());
    });
    pool.wait_healed();
    assert_eq!(kept_by(backup), ["d/f"]);
}

fn a_forced_start_destroys_no_file_that_the_stale_replica_has_lost(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, backup] = &populate(world, &["d".into()], &["d/f".into()])[..] else {
        panic!("the set needs two replicas");
    };
    app.store("/top/d/new", b"").unwrap();
    pool.kill(backup.host);
    NameDamage::Cleared.inflict(&backup.path, &backup.path.join("top/d/f"));
    app.commit("missed");
    pool.while_killed(&[primary.host], || {
        pool.start(backup.host);
        let force = format!("volume start v force {backup}");
        pool.wait_for_text(backup.host, "volume status v", &force);
        pool.run_on(backup.host, &force);
        eventually("the set serves", || app.store("/top/d/newer", b""));
    });
    pool.wait_healed();
    world.mounts.iter().for_each(|it| it.drop_caches());
    let is_in_volume = app.load("/top/d/f").is_ok_and(|it| it == b"d/f");
    assert!(is_in_volume || kept_by(primary) == ["d/f"]);
}

/// Asserts that some brick holds each of the `files`, whose content is their path.
fn assert_stored(world: &World, files: &[String]) {
    let (mut pending, mut stored) = (world.pool.brick_paths(), Vec::new());
    while let Some(path) = pending.pop() {
        match fs::read_dir(&path) {
            _ if path.is_symlink() => {}
            Ok(entries) => pending.extend(entries.map(|it| it.unwrap().path())),
            Err(_) if path.metadata().is_ok_and(|it| it.len() < 100) => {
                stored.extend(fs::read_to_string(path))
            }
            Err(_) => {}
        }
    }
    let missing = Vec::from_iter(files.iter().filter(|it| !stored.contains(it)));
    assert!(missing.is_empty(), "{missing:?} are on no brick");
}

/// Creates `count` files in each of the `directories`, and nothing else. Returns their paths below `/top`.
fn fill(world: &World, directories: &[&str], count: usize) -> Vec<String> {
    let ([app, ..], mut files) = (world.apps(), Vec::new());
    for directory in directories {
        app.mkdir(&format!("/top/{directory}")).unwrap();
        files.extend((0..count).map(|it| format!("{directory}/{it}")));
    }
    for path in &files {
        app.store(&format!("/top/{path}"), path.as_bytes()).unwrap();
    }
    sleep(Duration::from_secs(135));
    files
}

/// Each replica has lost other files, so neither starts by itself.
fn an_emptied_brick_that_is_forced_frees_no_file(world: &World, _: &mut Random) {
    let (pool, files) = (&world.pool, fill(world, &["a", "b"], 4));
    let [first, second] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    // After a later sync, the recovery does not take the files for creates in flight.
    world.apps()[0].store("/top/a/0", b"a/0").unwrap();
    sleep(Duration::from_secs(35));
    pool.while_killed(&[first.host, second.host], || {
        NameDamage::Removed.inflict(&first.path, &first.path.join("top/a"));
        NameDamage::Removed.inflict(&second.path, &second.path.join("top/b"));
    });
    pool.wait_for_text(first.host, "volume status v", "has lost files");
    eventually("the brick is forced", || {
        pool.volume(&format!("start v force {first}"))
    });
    pool.wait_healed();
    sleep(Duration::from_secs(60));
    assert_stored(world, &files);
}

fn an_emptied_brick_frees_no_file_of_another_set(world: &World, _: &mut Random) {
    let (pool, files) = (&world.pool, fill(world, &["d"], 16));
    let brick = pool.replicas_of(world.set_of("/top/d")).swap_remove(0);
    pool.while_stopped(&[brick.host], || {
        for entry in fs::read_dir(&brick.path)
            .unwrap()
            .map(|it| it.unwrap().path())
        {
            if entry.is_dir() && !entry.is_symlink() && !entry.ends_with(".mortar") {
                NameDamage::Removed.inflict(&brick.path, &entry);
            }
        }
    });
    sleep(Duration::from_secs(180));
    assert_stored(world, &files);
}

/// Has the primary lose the `names` in `directory` while it is stopped, after the backup has missed `changes`.
fn lose_after_missed_changes(
    world: &World,
    (directory, names): (&str, &[&str]),
    changes: impl FnOnce(),
) {
    let pool = &world.pool;
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    let [primary, backup] = match pool.primary_of(0) == primary.host {
        true => [primary, backup],
        false => [backup, primary],
    };
    pool.while_stopped(&[backup.host], || {
        changes();
        sleep(Duration::from_secs(35));
        pool.while_stopped(&[primary.host], || {
            for name in names {
                let path = primary.path.join("top").join(directory).join(name);
                NameDamage::Cleared.inflict(&primary.path, &path);
            }
        });
        eventually("the set serves", || world.apps()[0].fsync_dir(""));
    });
    world.mounts.iter().for_each(|it| it.drop_caches());
}

fn a_heal_tells_lost_names_from_removed_ones(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let files = ["d/a", "d/b", "d/removed", "d/renamed"].map(String::from);
    let replicas = populate(world, &["d".into()], &files);
    lose_after_missed_changes(world, ("d", &["a", "b"]), || {
        app.remove("/top/d/removed").unwrap();
        app.rename("/top/d/renamed", "/top/d/new").unwrap();
    });
    world.pool.wait_healed();
    world.wait_for_contents("/top/d", &["d/a", "d/b", "d/renamed"]);
    world.pool.wait_healed();
    assert!(replicas.iter().all(|it| kept_by(it).is_empty()));
}

fn a_lost_name_does_not_return_with_old_content(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let directories = ["written", "replaced", "inside", "inside/lost"].map(String::from);
    let files = ["written/lost", "replaced/lost", "inside/lost/file"].map(String::from);
    let replicas = populate(world, &directories, &files);
    for (directory, file) in directories.iter().zip(&files) {
        let path = format!("/top/{file}");
        let lost: &[&str] = match directory.as_str() {
            "inside" => &["lost/file", "lost"],
            _ => &["lost"],
        };
        lose_after_missed_changes(world, (directory, lost), || {
            if directory == "replaced" {
                app.remove(&path).unwrap();
            }
            app.store(&path, b"new").unwrap();
            app.store(&format!("/top/{directory}/other"), b"").unwrap();
        });
        sleep(Duration::from_secs(40));
        let seen = app.load(&path).map_err(|it| it.error);
        assert_eq!(seen, Err(mortar_common::FsError::Io), "{path}");
        world.pool.run(&format!("heal v accept /top/{directory}"));
        world.pool.wait_healed();
    }
    let mut kept = Vec::from_iter(replicas.iter().flat_map(kept_by));
    kept.sort();
    assert_eq!(kept, ["inside/lost/file", "written/lost"]);
}

fn a_lost_file_does_not_return_with_its_old_mode_or_name(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let directories = ["private", "swapped"].map(String::from);
    let files = ["private/a", "private/b", "swapped/a", "swapped/b"].map(String::from);
    populate(world, &directories, &files);
    for directory in &directories {
        let [a, b, spare] = ["a", "b", "spare"].map(|it| format!("/top/{directory}/{it}"));
        lose_after_missed_changes(world, (directory, &["a", "b"]), || {
            if directory == "private" {
                app.open(&a, libc::O_RDONLY)
                    .unwrap()
                    .set_mode(0o600)
                    .unwrap();
            } else {
                for (from, to) in [(&a, &spare), (&b, &a), (&spare, &b)] {
                    app.rename(from, to).unwrap();
                }
            }
        });
        sleep(Duration::from_secs(40));
        let seen = app.load(&a).map_err(|it| it.error);
        assert_eq!(seen, Err(mortar_common::FsError::Io), "{a}");
        world.pool.run(&format!("heal v accept /top/{directory}"));
        world.pool.wait_healed();
    }
}

/// No heal log lists what the restored backup lacks.
fn a_lost_name_does_not_return_from_a_restored_brick(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let replicas = populate(world, &["d".into()], &["d/lost".into(), "d/other".into()]);
    let backup = replicas
        .iter()
        .find(|it| it.host != pool.primary_of(0))
        .unwrap();
    let copy = pool.while_stopped(&[backup.host], || Backup::of(backup.path.clone()));
    pool.wait_healed();
    app.store("/top/d/lost", b"new").unwrap();
    sleep(Duration::from_secs(35));
    lose_after_missed_changes(world, ("d", &["lost"]), || copy.restore());
    sleep(Duration::from_secs(40));
    let seen = app.load("/top/d/lost").map_err(|it| it.error);
    assert_eq!(seen, Err(mortar_common::FsError::Io));
    pool.run("heal v accept /top/d");
    pool.wait_healed();
}
