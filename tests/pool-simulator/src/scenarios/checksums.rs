//! The checksums themselves are damaged or turned off, or a change meets damage before it is found.

use std::fs;
use std::time::Duration;

use libc::{O_CREAT, O_RDWR};

use super::{Ending, scenarios};
use crate::os::damage::{self, NameDamage};
use crate::os::disk::corrupt;
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::content;
use crate::world::World;

scenarios! {
    a_damaged_log_brings_back_no_stale_block { ending: Ending::Damaged }
    a_damaged_log_brings_back_no_stale_block as three_replicas { replicas: 3 }
    a_truncation_that_removes_the_checksums_survives_a_kill {}
    a_new_file_does_not_replace_one_that_the_primary_has_lost { ending: Ending::Damaged }
}

fn a_damaged_log_brings_back_no_stale_block(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    let write = |seed| {
        let file = app.open("/top/image", O_CREAT | O_RDWR).unwrap();
        (0..8).for_each(|it| file.write(it << 22, &content(seed, 4_096)).unwrap());
        file.fsync().and_then(|()| file.close()).unwrap();
        sleep(Duration::from_secs(35));
    };
    write(1);
    let replicas = pool.replicas_of(0);
    let hosts = Vec::from_iter(replicas.iter().map(|it| it.host));
    let gfid = damage::gfid_of(&replicas[0].path.join("top/image"));
    let log = replicas[0].path.join(format!(".mortar/digest/log/{gfid}"));
    let read = || {
        let file = other.open("/top/image", libc::O_RDONLY);
        let seen = file.and_then(|it| it.read_at(7 << 22, 4_096));
        seen.map(|it| assert!(it == content(2, 4_096), "a read has returned stale data"))
    };
    pool.while_stopped(&hosts[1..2], || {
        write(2);
        pool.run("stop v");
        corrupt(&log, log.metadata().unwrap().len() - 1);
        pool.run("start v force");
    });
    pool.wait_in_sync();
    match world.plan.replicas {
        2 => drop(read()),
        _ => eventually("the block is read", read),
    }
}

fn a_truncation_that_removes_the_checksums_survives_a_kill(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    app.store("/top/f", &content(1, 200_000)).unwrap();
    sleep(Duration::from_secs(35));
    pool.run("bitrot v disable");
    sleep(Duration::from_secs(2));
    app.store("/top/f", b"new").unwrap();
    pool.while_killed(pool.joined(), || ());
    assert_eq!(
        eventually("the file is read", || other.load("/top/f")),
        b"new"
    );
}

fn a_new_file_does_not_replace_one_that_the_primary_has_lost(world: &World, _: &mut Random) {
    let ([app, other, _], replicas) = (world.apps(), world.pool.replicas_of(0));
    app.store("/top/f", b"precious").unwrap();
    sleep(Duration::from_secs(35));
    // The next lookup does not verify the directory again.
    other.stat("/top/absent").unwrap_err();
    NameDamage::Removed.inflict(&replicas[0].path, &replicas[0].path.join("top/f"));
    drop(other.store("/top/f", b"new"));
    sleep(Duration::from_secs(30));
    let kept = fs::read(replicas[1].path.join("top/f"));
    assert_eq!(kept.unwrap(), b"precious");
}
