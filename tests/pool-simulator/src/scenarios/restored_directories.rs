//! Restores of a directory without a quota, which mounts go on using meanwhile.

use std::time::Duration;

use libc::O_RDWR;

use super::snapshots::{churn, create, run};
use super::{SPREAD, scenarios};
use crate::faults::Fault;
use crate::kernel::App;
use crate::os::scheduler::sleep;
use crate::plan::Part::Quota;
use crate::plan::{CLIENTS, PEERS};
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshot_restores::outcome_of;
use crate::snapshots::{Image, OWN, assert_same, image};
use crate::world::{TOP, World};

scenarios! {
    a_restore_reaches_the_mounts_of_its_directories {}
    a_restore_reaches_the_mounts_of_its_directories as spread { sets: 3, parts: &[SPREAD, Quota] }
    a_restore_moves_its_files_in_across_a_power_loss { sets: 2, parts: &[SPREAD], seeds: 2 }
    a_late_abort_names_the_mix_that_it_leaves {}
    a_restore_fills_a_directory_that_is_created_again {}
    a_restore_spares_a_directory_that_is_moved_away {}
    a_restore_spares_a_directory_that_is_moved_away as spread { sets: 2, parts: &[SPREAD] }
}

/// Returns the path of the directory that has what the restore has replaced.
fn replaced_directory(world: &World) -> String {
    let mut names = world.apps()[0].list(TOP).unwrap();
    names.sort();
    assert!(
        names.len() == 2 && names[1].starts_with("own.before-restore-"),
        "{names:?}"
    );
    format!("{TOP}/{}", names[1])
}

fn a_restore_reaches_the_mounts_of_its_directories(world: &World, random: &mut Random) {
    let [app, ..] = world.apps();
    churn(world, random, 40);
    app.mkdir("/top/own/inner").unwrap();
    app.mkdir("/top/own/later a file").unwrap();
    for name in ["own/file", "own/inner/file", "own/later a directory"] {
        app.commit(name);
    }
    create(world, "s", "");
    let wanted = image(&app, OWN).unwrap();

    churn(world, random, 40);
    for name in ["later a file", "later a directory"] {
        app.remove(&format!("{OWN}/{name}")).unwrap();
    }
    for name in ["newer", "later a directory", "later a directory/empty"] {
        app.mkdir(&format!("{OWN}/{name}")).unwrap();
    }
    for name in ["file", "inner/file", "newer/file", "later a file"] {
        app.store(&format!("{OWN}/{name}"), b"damaged").unwrap();
    }
    let replaced = image(&app, OWN).unwrap();
    let [top, inner, newer] = ["", "/inner", "/newer"].map(|below| {
        let source = format!("/v{OWN}{below}");
        App::new(&world.pool.mount_with(CLIENTS[2], &source, "").unwrap())
    });
    let open = inner.open("/file", O_RDWR).unwrap();
    assert_eq!(top.load("/file").unwrap(), b"damaged");

    run(world, "restore s --directory /top/own");
    assert_same("its mount", &image(&top, "").unwrap(), &wanted);
    let kept = replaced_directory(world);
    assert_same(&kept, &image(&app, &kept).unwrap(), &replaced);
    assert_eq!(inner.load("/file").unwrap(), b"own/inner/file");
    inner.store("/work", b"work").unwrap();
    assert_eq!(app.load("/top/own/inner/work").unwrap(), b"work");
    // Nothing new may reach the directory that the administrator is going to remove.
    assert!(newer.store("/work", b"work").is_err());
    open.write(0, b"D").unwrap();
    assert_eq!(app.load(&format!("{kept}/inner/file")).unwrap(), b"Damaged");
}

fn a_restore_moves_its_files_in_across_a_power_loss(world: &World, random: &mut Random) {
    let [app, watcher, _] = world.apps();
    let fill = |data: &[u8]| -> Image {
        for directory in 0..6 {
            drop(app.mkdir(&format!("{OWN}/{directory}")));
            for file in 0..6 {
                app.store(&format!("{OWN}/{directory}/{file}"), data)
                    .unwrap();
            }
        }
        image(&app, OWN).unwrap()
    };
    app.mkdir(OWN).unwrap();
    let wanted = fill(b"good");
    create(world, "s", "");
    let mut replaced = fill(b"damaged");
    let inode = app.stat("/top/own/3").unwrap().ino;
    world.sync_disks();

    run(world, "restore s --directory /top/own --no-wait");
    let watched = format!("{OWN}/{}/0", random.within(0..6));
    (0..100_000)
        .inspect(|_| sleep(Duration::from_millis(1)))
        .find(|_| watcher.stat(&watched).is_ok_and(|it| it.size == 4))
        .unwrap();
    Fault::Blackout.run(world, Duration::ZERO);
    assert_eq!(outcome_of(world, "s").unwrap()["state"], "completed");
    Fault::Blackout.run(world, Duration::ZERO);

    let restored = eventually("the mount has returned", || image(&app, OWN));
    assert_same(OWN, &restored, &wanted);
    assert_eq!(app.stat("/top/own/3").unwrap().ino, inode);
    // The interruption may have changed the times of directories.
    let kept = replaced_directory(world);
    let mut found = image(&app, &kept).unwrap();
    for files in [&mut found, &mut replaced] {
        files.retain(|path, _| path.matches('/').count() == 2);
    }
    assert_same(&kept, &found, &replaced);
}

fn a_late_abort_names_the_mix_that_it_leaves(world: &World, _: &mut Random) {
    let [app, watcher, _] = world.apps();
    let paths = Vec::from_iter((0..80).map(|it| format!("{OWN}/{it}")));
    let fill = |data: &[u8]| paths.iter().for_each(|it| app.store(it, data).unwrap());
    app.mkdir(OWN).unwrap();
    fill(b"good");
    create(world, "s", "");
    fill(b"damaged");

    run(world, "restore s --directory /top/own --no-wait");
    let has_begun = || watcher.stat(&paths[0]).is_ok_and(|it| it.size == 4);
    (0..100_000)
        .inspect(|_| sleep(Duration::from_millis(1)))
        .find(|_| has_begun())
        .unwrap();
    let refusal = world.pool.mortar("snapshot abort v").unwrap_err();
    assert!(refusal.contains("is replacing the files"), "{refusal}");
    run(world, "abort v force");
    let job = outcome_of(world, "s").unwrap();
    let note = job["message"].as_str().unwrap();
    let names = app.list(TOP).unwrap();
    for name in &names {
        assert!(note.contains(name), "{name}: {note}");
    }
    // Each old file is where the note says.
    let kept = names
        .iter()
        .find(|it| it.starts_with("own.before-restore-"));
    let kept = format!("{TOP}/{}", kept.expect("the replaced files are hidden"));
    for name in (0..paths.len()).map(|it| it.to_string()) {
        let old = app.load(&format!("{kept}/{name}"));
        assert_eq!(
            old.or_else(|_| app.load(&format!("{OWN}/{name}"))).unwrap(),
            b"damaged"
        );
    }
    assert!(
        app.list(OWN)
            .unwrap()
            .iter()
            .any(|it| app.load(&format!("{OWN}/{it}")).unwrap() == b"damaged")
    );
}

/// The job's host is killed, so it never sees the directory leave.
fn a_restore_fills_a_directory_that_is_created_again(world: &World, _: &mut Random) {
    let ([app, user, _], pool, inner) = (world.apps(), &world.pool, "/top/own/inner");
    let paths = Vec::from_iter((0..40).map(|it| format!("{inner}/{it:02}")));
    app.mkdir(OWN).unwrap();
    app.mkdir(inner).unwrap();
    paths.iter().for_each(|it| app.store(it, b"good").unwrap());
    create(world, "s", "");
    let wanted = image(&app, OWN).unwrap();
    for (at, taken) in [inner, OWN].into_iter().enumerate() {
        paths.iter().for_each(|it| app.remove(it).unwrap());
        run(world, "restore s --directory /top/own --no-wait");
        (0..100_000)
            .inspect(|_| sleep(Duration::from_millis(1)))
            .find(|_| user.stat(&paths[5]).is_ok())
            .unwrap();
        pool.while_killed(&PEERS[..1], || {
            user.rename(taken, &format!("/top/saved{at}")).unwrap();
            user.mkdir(taken).unwrap();
        });
        assert_eq!(outcome_of(world, "s").unwrap()["state"], "completed");
        assert_same(OWN, &image(&app, OWN).unwrap(), &wanted);
        pool.wait_healed();
    }
}

fn a_restore_spares_a_directory_that_is_moved_away(world: &World, _: &mut Random) {
    const FILES: usize = 30;
    let [app, user, _] = world.apps();
    let fill = |directory: &str, data: &[u8]| {
        drop(app.mkdir(directory));
        (0..FILES).for_each(|it| app.store(&format!("{directory}/{it:02}"), data).unwrap());
    };
    let (inner, newer) = ("/top/own/outer/inner", "/top/own/outer/newer");
    app.mkdir(OWN).unwrap();
    app.mkdir("/top/own/outer").unwrap();
    fill(inner, b"good");
    create(world, "s", "");
    let wanted = image(&app, OWN).unwrap();

    // The directory in which the job is working, and the one that the user takes away.
    let cases = [
        (inner, inner),
        (inner, "/top/own/outer"),
        (inner, OWN),
        (newer, newer),
    ];
    for (at, (busy, taken)) in cases.into_iter().enumerate() {
        fill(busy, b"damaged");
        let stored = |name: usize| format!("{busy}/{name:02}");
        run(world, "restore s --directory /top/own --no-wait");
        let has_begun = || {
            user.stat(&stored(2)).is_ok_and(|it| it.size == 4)
                || user.list(busy).unwrap().len() < FILES - 2
        };
        (0..100_000)
            .inspect(|_| sleep(Duration::from_millis(1)))
            .find(|_| has_begun())
            .unwrap();
        let saved = format!("/top/saved{at}");
        user.rename(taken, &saved).unwrap();
        let saved = busy.replacen(taken, &saved, 1);
        let mut names = user.list(&saved).unwrap();
        assert!(names.len() > FILES / 2, "the move comes too late");
        names.push("work".to_owned());
        user.store(&format!("{saved}/work"), b"work").unwrap();

        assert_eq!(outcome_of(world, "s").unwrap()["state"], "completed");
        let left = Vec::from_iter(
            names
                .iter()
                .map(|it| app.load(&format!("{saved}/{it}")).unwrap()),
        );
        let old = left.iter().filter(|it| *it == b"damaged").count();
        assert!(old > FILES / 2, "{taken} has only {old} of its files");
        let restored = image(&app, OWN).unwrap();
        assert_same(taken, &restored, &wanted);
    }
}
