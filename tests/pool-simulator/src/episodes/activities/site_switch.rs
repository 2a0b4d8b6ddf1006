//! The two sites of geo-replication swap their roles, and swap them back, among obstacles. A refused demotion must
//! change nothing, and an accepted one must leave a site that can take over.

use crate::geo::cut_link;
use crate::os::disk::Disk;
use crate::pool::{Pool, eventually};
use crate::random::Random;
use crate::world::World;

const RUNAWAY: &str = "/top/runaway";
const PROGRESS: &str = "/top/progress";
/// For each other replica set on its disk. A round needs a margin in each set's share of the disk.
const RUNAWAY_BYTES: usize = 40 << 20;
/// With this much free space, a secondary has no room for a round.
const FULL: u64 = 256 << 20;

/// No other fault may strike meanwhile. The first pool is the primary before and afterwards.
pub fn run(world: &World, mut random: Random) {
    let (near, far) = (&world.pool, &world.secondary.as_ref().unwrap().pool);
    near.checkpoint();
    match random.percent(50) {
        true => fail_over(world, far),
        false => switch(near, far, &mut random),
    }
    switch(far, near, &mut random);
    drop(near.volume("geo-replication v resume"));
}

/// Demotes `old` and promotes `new`, as `docs/use/geo-replication.md` describes a planned switch.
fn switch(old: &Pool, new: &Pool, random: &mut Random) {
    if random.percent(40) {
        drop(old.volume("geo-replication v pause"));
    }
    let mut cut = random.percent(20).then(cut_link);
    while let Err(refusal) = old.volume("geo-replication v demote") {
        assert_eq!(old.session()["role"], "primary", "after '{refusal}'");
        assert!(
            cut.is_some() || refusal.contains("run 'resume'") || refusal.contains("no round"),
            "{refusal}"
        );
        drop(cut.take());
        drop(old.volume("geo-replication v resume"));
        old.checkpoint();
    }
    new.geo("promote");
}

/// Promotes `far` in a disaster, in which a runaway file has filled the primary. That then follows, by the cure that it names.
fn fail_over(world: &World, far: &Pool) {
    let ([app, ..], near, cut) = (world.apps(), &world.pool, cut_link());
    let disks = Vec::from_iter(near.brick_hosts.iter().map(|it| Disk(*it)));
    println!("  a disaster");
    let bricks = near.brick_paths();
    let sets_on = |disk: &Disk| {
        bricks
            .iter()
            .filter(|it| it.starts_with(disk.path()))
            .count()
    };
    let others = disks.iter().map(sets_on).fold(2, usize::max) - 1;
    app.store(RUNAWAY, &vec![1; RUNAWAY_BYTES * others])
        .unwrap();
    let limited = near.replicas_of(world.set_of(RUNAWAY));
    limited.iter().for_each(|it| Disk(it.host).fill(FULL));
    far.geo("promote force");
    let successor = world.secondary.as_ref().unwrap().app();
    eventually("the new primary is writable", || {
        successor.store(PROGRESS, b"new")
    });
    drop(cut);
    near.geo("demote");
    let stall = eventually("the former primary follows or stalls", || {
        let session = far.session();
        match session["stall"].as_str() {
            Some(stall) if stall.contains("run 'promote force' there") => {
                Ok(Some(stall.to_owned()))
            }
            _ if near.session()["role"] == "secondary" && app.stat(RUNAWAY).is_err() => Ok(None),
            _ => Err(session),
        }
    });
    if let Some(stall) = stall {
        println!("  cure: {stall}");
        let kept = near.mortar("snapshot list v").unwrap();
        near.geo("promote force");
        // The demotion closes it, just before its snapshot.
        let _open = app.open(RUNAWAY, libc::O_RDONLY);
        eventually("the file is removed", || match app.remove(RUNAWAY) {
            // A later round has succeeded in the meantime.
            Err(_) if app.stat(PROGRESS).is_ok() && app.stat(RUNAWAY).is_err() => Ok(()),
            removed => removed,
        });
        near.geo("demote");
        for name in kept.lines().filter(|it| it.starts_with("before-demote-")) {
            near.run_on(near.hosts[0], &format!("snapshot delete {name} --now"));
        }
    }
    far.checkpoint();
    assert_eq!(eventually("it has followed", || app.load(PROGRESS)), b"new");
    successor.remove(PROGRESS).unwrap();
    disks.iter().for_each(|it| it.free());
}
