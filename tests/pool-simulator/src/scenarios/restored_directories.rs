//! Restores of a directory without a quota, which mounts go on using meanwhile.

use std::time::Duration;

use libc::O_RDWR;

use super::snapshots::{churn, create, run};
use super::{SPREAD, scenarios};
use crate::faults::Fault;
use crate::kernel::App;
use crate::os::scheduler::sleep;
use crate::plan::CLIENTS;
use crate::plan::Part::Quota;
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
    let has_begun = || {
        let names = watcher.list(TOP).unwrap();
        names.iter().any(|it| it.starts_with("own.before-restore-"))
    };
    (0..100_000)
        .inspect(|_| sleep(Duration::from_millis(1)))
        .find(|_| has_begun())
        .unwrap();
    let refusal = world.pool.mortar("snapshot abort v").unwrap_err();
    assert!(refusal.contains("is replacing the files"), "{refusal}");
    run(world, "abort v force");
    let job = outcome_of(world, "s").unwrap();
    let note = job["message"].as_str().unwrap();
    for name in app.list(TOP).unwrap() {
        assert!(note.contains(&name), "{name}: {note}");
    }
}
