//! Restores a whole replica set from its backup, or loses it. No file of the other sets may be
//! destroyed, and root must be able to find each one.

use std::collections::BTreeSet;

use super::events::Pool;
use super::ledger::Tree;
use super::worker::Worker;
use super::{Counts, PEERS, SETTLE_TIMEOUT, eventually, mount};
use crate::cluster::{VOLUME, run};
use crate::simulator::Random;

pub fn inject_and_verify(
    pool: &Pool<'_>,
    workers: &[Worker],
    random: &mut Random,
    counts: &mut Counts,
) -> Result<(), String> {
    pool.cluster.reset_watchdog();
    if pool.cluster.volume(VOLUME).rebalance.is_some() {
        // The rebalance may have completed already.
        pool.cluster
            .mortar(PEERS[0], &format!("volume rebalance {VOLUME} stop"));
    }
    // A file that is also in the victim set is being migrated.
    let in_victim = stored_in(pool, |set| set == pool.victim);
    let mut survivors = stored_in(pool, |set| set != pool.victim);
    let must_exist = |id: &String| {
        let mut all = workers.iter().filter_map(|it| it.ledger.0.get(id));
        id.starts_with('f') && all.any(|places| !places.contains(&None))
    };
    survivors.retain(|id| must_exist(id) && !in_victim.contains(id));
    let what = if random.chance(50) {
        restore(pool)
    } else {
        abandon_set(pool, random)?
    };
    counts.add(what, 1);
    pool.cluster.wait_in_sync(VOLUME);
    let failed = |why: String| format!("{what} (set {}): {why}", pool.victim);

    let mount = mount(pool.cluster, 0);
    let tree = eventually(|| {
        pool.cluster.reset_watchdog();
        let tree = Tree::read(mount.path());
        match survivors.iter().find(|id| !tree.has(id)) {
            Some(id) if !is_reported_unreachable(pool) => {
                Err(format!("{id} is not visible in the mount"))
            }
            _ => Ok(tree),
        }
    });
    let stored = stored_in(pool, |_| true);
    if let Some(id) = survivors.difference(&stored).next() {
        return Err(failed(format!("{id} was destroyed")));
    }
    let tree = tree.map_err(failed)?;
    if let Some(path) = tree.corrupt.first() {
        return Err(failed(format!(
            "{} contains data that was never written",
            path.display()
        )));
    }
    for id in &survivors {
        let found = match (tree.named.contains_key(id), tree.has(id)) {
            (true, _) => "survivors in place",
            (false, true) => "survivors in quarantine",
            (false, false) => "survivors only on a brick",
        };
        counts.add(found, 1);
    }
    let script =
        "set -e; for n in 1 2 3 4 5 6 7 8; do mkdir new$n; echo $n > new$n/f; done; cat new?/f";
    let worked = run(
        pool.hosts(0)[0].script(mount.path(), script),
        SETTLE_TIMEOUT,
    );
    mount.unmount();
    match worked.status.success() {
        true => Ok(()),
        false => Err(failed(format!("the volume is unusable: {worked}"))),
    }
}

fn restore(pool: &Pool<'_>) -> &'static str {
    pool.with_victim_down("rm -r $b; mv backup $b");
    "restored sets"
}

fn abandon_set(pool: &Pool<'_>, random: &mut Random) -> Result<&'static str, String> {
    pool.with_victim_down("rm -r $b");
    let bricks = pool.specs(pool.victim);
    // The registry may have to elect a leader first.
    eventually(|| {
        let words = format!("volume reset-brick {VOLUME} {} start", bricks[0]);
        let ran = pool.cluster.mortar(PEERS[0], &words);
        ran.status.success().then_some(()).ok_or(ran.to_string())
    })?;
    if random.chance(50) {
        pool.mortar(&format!(
            "volume remove-brick {VOLUME} {} force",
            bricks.join(" ")
        ));
        return Ok("sets abandoned with remove-brick");
    }
    pool.mortar(&format!("volume reset-brick {VOLUME} {} start", bricks[1]));
    for brick in bricks {
        pool.mortar(&format!(
            "volume reset-brick {VOLUME} {brick} {brick} commit force"
        ));
    }
    Ok("sets abandoned with reset-brick")
}

/// Returns the ids of the directories and complete files on the first brick of each replica set
/// that `is_wanted` selects.
fn stored_in(pool: &Pool<'_>, is_wanted: impl Fn(usize) -> bool) -> BTreeSet<String> {
    let sets = (0..pool.sets).filter(|set| is_wanted(*set));
    let bricks = sets.map(|set| pool.hosts(set)[0].brick(&Pool::brick_dir(set)));
    bricks
        .flat_map(|brick| Tree::read(&brick).into_ids())
        .collect()
}

/// Returns whether `volume check` reports a directory cycle and no other unreachable object. A
/// restore can create such a cycle, which the quarantine does not show.
fn is_reported_unreachable(pool: &Pool<'_>) -> bool {
    let output = pool
        .cluster
        .mortar(PEERS[0], &format!("volume check {VOLUME}"))
        .combined_output();
    output.contains("its own ancestor")
        && !output.contains("no directory entry refers to this object")
}
