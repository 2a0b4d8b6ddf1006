//! Nested limits, and the edge of a limit in several replica sets.

use std::time::Duration;

use mortar_common::FsError;
use mortar_proto::control::QuotaAction;

use super::administration::{send_for_claim, try_for_claim};
use super::{SPREAD, assert_fails, scenarios};
use crate::kernel::{App, Failed};
use crate::os::scheduler::sleep;
use crate::plan::{PEERS, Part};
use crate::quotas;
use crate::random::Random;
use crate::world::{FILLER, World};

const PARTS: &[Part] = &[Part::Quota, SPREAD];

scenarios! {
    every_quota_above_a_file_limits_it { sets: 2, parts: PARTS }
    of_concurrent_allocations_exactly_one_fits { sets: 3, parts: PARTS, seeds: 2 }
    a_removed_file_makes_room_at_once { sets: 3, parts: PARTS, seeds: 2 }
    a_file_that_outlives_its_inner_quota_counts_above { parts: PARTS }
    a_migrating_file_counts_once { sets: 2, parts: PARTS }
    a_claim_that_a_full_volume_refuses_names_the_cure { parts: &[Part::Quota] }
}

fn resize(app: &App, path: &str, kib: u64) -> Result<(), Failed> {
    app.open(path, libc::O_CREAT | libc::O_WRONLY)?
        .truncate(kib << 10)
}

fn every_quota_above_a_file_limits_it(world: &World, _: &mut Random) {
    let ([app, ..], run) = (world.apps(), |words| {
        world.pool.run(&format!("quota v {words}"))
    });
    ["/top/a", "/top/a/b", "/top/c"]
        .iter()
        .for_each(|it| app.mkdir(it).unwrap());
    resize(&app, "/top/a/b/linked", 100).unwrap();
    app.link("/top/a/b/linked", "/top/a/b/again").unwrap();
    run("limit-usage /top/a/b 1000KB");
    run("limit-usage /top/a 400KB");
    run("limit-usage / 600KB");
    assert_fails(resize(&app, "/top/a/b/file", 304), FsError::Quota);
    resize(&app, "/top/a/b/file", 300).unwrap();
    assert_fails(resize(&app, "/top/c/file", 204), FsError::Quota);
    quotas::verify(world, false);

    assert_fails(app.rename("/top/a/b", "/top/c/b"), FsError::CrossDevice);
    app.rename("/top/a", "/top/c/a").unwrap();
    assert_fails(resize(&app, "/top/c/a/b/file", 304), FsError::Quota);
    run("remove /top/c/a/b");
    assert_fails(resize(&app, "/top/c/a/b/file", 304), FsError::Quota);
    run("remove /top/c/a");
    resize(&app, "/top/c/a/b/file", 500).unwrap();
    assert_fails(resize(&app, "/file", 4), FsError::Quota);
}

fn of_concurrent_allocations_exactly_one_fits(world: &World, _: &mut Random) {
    world.pool.run("quota v limit-usage /top 1000KB");
    let files = Vec::from_iter(world.apps().iter().zip(0..).map(|(app, set)| {
        app.open(
            &world.store_in(set, &format!("/top/in{set}-"), b""),
            libc::O_WRONLY,
        )
        .unwrap()
    }));
    for _ in 0..10 {
        let errors = std::thread::scope(|scope| {
            let calls = Vec::from_iter(
                files
                    .iter()
                    .map(|it| scope.spawn(|| it.truncate(900 << 10))),
            );
            Vec::from_iter(
                calls
                    .into_iter()
                    .filter_map(|it| Some(it.join().unwrap().err()?.error)),
            )
        });
        assert_eq!(errors, [FsError::Quota; 2]);
        files.iter().for_each(|it| it.truncate(0).unwrap());
    }
}

fn a_removed_file_makes_room_at_once(world: &World, random: &mut Random) {
    world.pool.run("quota v limit-usage /top 1000KB");
    for path in (0..20).map(|it| format!("/top/{it}")) {
        resize(&world.any_app(random), &path, 900).unwrap();
        world
            .any_app(random)
            .open(&path, libc::O_RDONLY)
            .unwrap()
            .close()
            .unwrap();
        world.any_app(random).remove(&path).unwrap();
    }
}

fn a_migrating_file_counts_once(world: &World, _: &mut Random) {
    world.pool.run("quota v limit-usage /top 5MB");
    let [app, ..] = world.apps();
    let (large, small) = (
        world.store_in(1, "/top/large", &vec![1; 3 << 20]),
        world.store_in(0, "/top/small", b""),
    );
    world.drain_and_interrupt(1, || {
        while world.set_of(&large) == 1 {
            resize(&app, &small, 2048).unwrap();
            assert_fails(resize(&app, &small, 2052), FsError::Quota);
            resize(&app, &small, 0).unwrap();
        }
    });
}

fn a_file_that_outlives_its_inner_quota_counts_above(world: &World, _: &mut Random) {
    let ([app, ..], run) = (world.apps(), |words: &str| {
        world.pool.run(&format!("quota v {words}"))
    });
    ["/top/a", "/top/a/b"]
        .iter()
        .for_each(|it| app.mkdir(it).unwrap());
    resize(&app, "/top/kept", 100).unwrap();
    app.link("/top/kept", "/top/a/b/link").unwrap();
    run("limit-usage /top/a 1MB");
    run("limit-usage /top/a/b 1MB");
    app.empty("/top/a").unwrap();
    assert!(run("list").contains("missing"));
    run("remove /top/a/b");
    let has_heirs = || {
        sleep(Duration::from_secs(40));
        !world
            .pool
            .run_on(PEERS[0], "registry backup - --json")
            .contains(r#""heirs":{}"#)
    };
    assert!(has_heirs());
    assert_eq!(quotas::list(world)[0]["bytes"], 100 << 10);
    run("rescan /top");
    assert!(!has_heirs());
}

fn a_claim_that_a_full_volume_refuses_names_the_cure(world: &World, _: &mut Random) {
    world.fill_volume();
    let refusal = try_for_claim(QuotaAction::QuotaProvision, "/claim", 0).unwrap_err();
    assert!(refusal.contains("remove files"), "{refusal}");
    world.apps()[0].remove(FILLER).unwrap();
    send_for_claim(QuotaAction::QuotaProvision, "/claim", 0);
}
