//! What an administrator does to the volume while it is in use.

use std::time::Duration;

use crate::checker::Excuse;
use crate::os::Host;
use crate::os::network::address_of;
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::pool::{Pool, eventually};
use crate::random::Random;
use crate::world::World;

const SETS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Task {
    /// Adds replica sets, drains and removes them, and replaces bricks.
    Resize,
    Rebalance,
    Scrub,
    /// Not an administrator's doing: the clients' kernels evict their caches.
    DropCaches,
}

impl Task {
    pub const ALL: [Task; 4] = [Task::Resize, Task::Rebalance, Task::Scrub, Task::DropCaches];

    /// Repeats the task while faults are injected. Under faults, any command may be refused.
    pub fn run(self, world: &World, mut random: Random) {
        loop {
            world.wait_for_trouble(&mut random);
            if world.is_past_faults() {
                return;
            }
            match self {
                Task::Resize => resize(world, (&world.pool, world.plan.replicas), &mut random),
                Task::Rebalance => drop(world.pool.volume("rebalance v start force")),
                Task::Scrub => drop(world.pool.volume("heal v full")),
                Task::DropCaches => random.pick(&world.mounts).drop_caches(),
            }
        }
    }
}

pub fn resize(world: &World, (pool, replicas): (&Pool, usize), random: &mut Random) {
    let sets = Vec::from_iter(pool.bricks().chunks(replicas).map(|it| it.join(" ")));
    if sets.len() == 1 || (sets.len() < SETS_MAX && random.percent(30)) {
        // The hosts of the first choice may be unreachable.
        let first = random.below(PEERS.len());
        let add = |at| {
            pool.volume(&format!("add-brick v {} force", pool.new_set(at, replicas)))
                .is_ok()
        };
        (first..first + PEERS.len()).any(add);
        return;
    }
    let set = random.pick(&sets);
    let is_listed = |bricks: &str| pool.bricks().join(" ").contains(bricks);
    if random.percent(25) {
        return replace_brick(world, (pool, replicas), &set, &|| false, random);
    }
    let _excuse = world.checker.excuse(Excuse::SetRemoval);
    eventually("a replica set is drained and removed", || {
        let Err(refusal) = pool.volume(&format!("remove-brick v {set} commit")) else {
            return Ok(());
        };
        match pool.volume(&format!("remove-brick v {set} start")) {
            Err(why) if why.contains("too small") || !is_listed(&set) => Ok(()),
            // The sets were listed by a peer that was cut off and had missed a removal.
            Err(why) if why.contains("no other replica set") && pool.bricks().len() == replicas => {
                Ok(())
            }
            started => Err((
                pool.volume(&format!("remove-brick v {set} status")),
                refusal,
                started,
            )),
        }
    });
}

/// Replaces one of the bricks in `set`. Returns early if `may_stay` allows the old brick to stay
/// for a file that is listed as damaged.
pub fn replace_brick(
    world: &World,
    (pool, replicas): (&Pool, usize),
    set: &str,
    may_stay: &dyn Fn() -> bool,
    random: &mut Random,
) {
    let old = random.any(set.split(' ')).unwrap();
    let is_free = |host: &Host| {
        !set.replace(old, "")
            .contains(&address_of(*host).to_string())
    };
    let new = pool.new_brick(
        random
            .any(pool.brick_hosts.iter().copied().filter(is_free))
            .unwrap(),
    );
    let _excuse = world.checker.excuse(Excuse::Replacement);
    // A command that has failed may have begun all the same.
    drop(pool.volume(&format!("replace-brick v {old} {new} commit force")));
    eventually("a replaced brick is removed", || {
        let count = pool.bricks().len();
        // The old brick stays while a file is listed as damaged, until a scrub has verified that again.
        let is_damaged = |info: String| info.contains("damaged") || info.contains("unreadable");
        if !count.is_multiple_of(replicas) && pool.volume("heal v info").is_ok_and(is_damaged) {
            drop(pool.volume("heal v full"));
            sleep(Duration::from_secs(5));
            if may_stay() {
                return Ok(());
            }
        }
        count.is_multiple_of(replicas).then_some(()).ok_or(count)
    });
}
