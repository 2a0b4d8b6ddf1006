//! `mortar demo --rebuild`: a host is lost for good, and the pool restores its redundancy without a command.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::pool::Pool;
use crate::steps::StepLog;
use crate::workload::{LatencyProbe, copy_tree, source_tree};

/// The value of `cluster.rebuild-delay`. The default is 30 minutes.
const DELAY: &str = "10s";
const REBUILD_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The index of the peer that is lost.
const VICTIM: usize = 2;

pub fn run_scenario(pool: &mut Pool, steps: &mut StepLog) -> Result<(), String> {
    crate::start_peers(pool, steps)?;
    let hosts = pool.hosts();
    for (peer, host) in hosts.iter().enumerate() {
        let path = pool.disk_path(peer);
        std::fs::create_dir(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        pool.mortar(&[
            "disk",
            "add",
            &format!("{host}:{}", path.display()),
            "force",
        ])?;
    }
    steps.report("mortar disk add: each host has a disk");
    pool.mortar(&["volume", "create", "v01", "replica", "2", "sets", "3"])?;
    pool.mortar(&["volume", "set", "v01", "cluster.rebuild-delay", DELAY])?;
    pool.mortar(&["volume", "start", "v01"])?;
    pool.mount()?;
    steps.report("mortar volume create v01 replica 2: the pool has placed three replica sets");
    let copy = pool.mount_point().join("tree");
    let copied = copy_tree(&source_tree(), &copy, pool.interruption())?;
    steps.report(&format!("copied {} files to the volume", copied.files));

    let writer = LatencyProbe::start(&pool.mount_point().join("log"))?;
    pool.kill_peer(VICTIM)?;
    std::fs::remove_dir_all(pool.disk_path(VICTIM)).map_err(|error| error.to_string())?;
    steps.report(&format!("killed {}, and erased its disk", hosts[VICTIM]));
    watch_rebuild(pool, &hosts[VICTIM], steps)?;
    let stall = writer.stop()?;
    steps.report(&format!(
        "rebuilt without a command; a writer that syncs every record saw {} errors in {} records",
        stall.errors, stall.records
    ));
    if stall.errors > 0 {
        return Err("the demo's writer got an I/O error during the rebuild".to_owned());
    }
    pool.mortar(&["volume", "check", "v01"])?;
    steps.report("mortar volume check: both replicas of every file are equal");
    Ok(())
}

/// Reports each new line of the plan, until no brick is left on the host `lost`.
fn watch_rebuild(pool: &Pool, lost: &str, steps: &mut StepLog) -> Result<(), String> {
    let (began, mut shown) = (mortar_sys::now(), BTreeSet::new());
    while pool.mortar(&["volume", "info", "v01"])?.contains(lost) {
        let plan = pool.json(&["disk", "plan"])?;
        let lines = plan["plan"].as_array().into_iter().flatten();
        for line in lines.filter(|it| it["volume"] == "v01") {
            let text = line["text"].as_str().unwrap_or_default();
            // The rest is a time or a size, which changes.
            if shown.insert(
                text.split(", ")
                    .take(line["sets"].as_array().map_or(1, Vec::len))
                    .collect::<String>(),
            ) {
                steps.report(text);
            }
        }
        if began.elapsed() > REBUILD_TIMEOUT {
            return Err(format!(
                "the rebuild has not ended:\n{}",
                pool.mortar(&["disk", "plan"])?
            ));
        }
        pool.interruption().wait(POLL_INTERVAL)?;
    }
    Ok(())
}
