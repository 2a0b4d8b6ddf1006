//! The primary is killed while it begins to fill a new replica.

use std::fs;
use std::time::Duration;

use super::scenarios;
use crate::os::steps::{self, Step};
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_kill_of_the_primary_leaves_no_empty_replica_in_sync {}
}

/// The primary creates the heal log within this many disk accesses.
const ACCESSES: u64 = 6;

fn a_kill_of_the_primary_leaves_no_empty_replica_in_sync(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    app.store("/top/f", b"data").unwrap();
    for accesses in 1..=ACCESSES {
        pool.wait_in_sync();
        let primary = pool.primary_of(0);
        let mut replicas = pool.replicas_of(0).into_iter();
        let old = replicas.find(|it| it.host != primary).unwrap();
        let command = format!(
            "replace-brick v {old} {} commit force",
            pool.new_brick(old.host)
        );
        std::thread::scope(|scope| {
            // The kill may cut off the reply.
            scope.spawn(|| drop(pool.volume(&command)));
            let servers = vec![pool.process(primary)];
            steps::wait_for(Step::DiskAccess, accesses, servers, Duration::from_secs(20));
            // The other replicas restart too, so that the same brick becomes primary again.
            pool.while_killed(&[primary, old.host], || ());
        });
        eventually("the old brick has left", || {
            (pool.bricks().len() == 2).then_some(()).ok_or(())
        });
        pool.wait_healed();
        for replica in pool.replicas_of(0) {
            let stored = fs::read(replica.path.join("top/f"));
            assert_eq!(stored.ok().as_deref(), Some(&b"data"[..]), "{replica}");
        }
    }
}
