//! Restores a directory among the faults, and aborts some of the jobs.

use serde_json::Value;

use crate::os::scheduler::sleep;
use crate::plan::Part;
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshots::{assert_same, change, read_tree};
use crate::world::World;

const DIRECTORY: &str = "/top/restored";

/// Waits until all jobs have ended, and returns the last one that has read `snapshot`.
pub fn outcome_of(world: &World, snapshot: &str) -> Option<Value> {
    eventually("the jobs end", || {
        // A command that needs the quorum brings the view of its host up to date.
        let host = crate::plan::PEERS[0];
        world
            .pool
            .mortar_on(host, "snapshot config activate-on-create enable")?;
        let listed: Value =
            serde_json::from_str(&world.pool.mortar_on(host, "snapshot jobs --json")?).unwrap();
        let jobs = listed["jobs"].as_array().unwrap();
        match jobs
            .iter()
            .find(|it| it["state"].as_str().unwrap().ends_with("ing"))
        {
            Some(running) => Err(running.to_string()),
            None => Ok(jobs.iter().rfind(|it| it["snapshot"] == snapshot).cloned()),
        }
    })
}

/// Runs while faults are injected, under which any command may be refused.
pub fn run(world: &World, mut random: Random) {
    let mortar = |words: String| world.pool.mortar(&words);
    eventually("the directory exists", || {
        let app = world.any_app(&mut random);
        drop(app.mkdir(DIRECTORY));
        app.fsync_dir(DIRECTORY)
            .and_then(|()| app.fsync_dir("/top"))
    });
    if world.plan.has(&Part::Quota) {
        drop(mortar(format!(
            "volume quota v limit-usage {DIRECTORY} 10GB"
        )));
    }
    for name in (0..)
        .map(|it| format!("r{it}"))
        .take_while(|_| !world.is_past_faults())
    {
        let mut churn = || {
            let app = world.any_app(&mut random);
            (0..20).for_each(|_| drop(change(&app, DIRECTORY, &mut random)))
        };
        churn();
        let taken = mortar(format!("snapshot create {name} v no-timestamp"));
        churn();
        world.wait_until_just_before_a_fault(&mut random);
        if taken.is_err() {
            continue;
        }
        drop(mortar(format!(
            "snapshot restore {name} --directory {DIRECTORY} --no-wait"
        )));
        if random.percent(25) {
            sleep(random.millis(0..150));
            drop(mortar("snapshot abort v".to_owned()));
        }
        let Some(job) = outcome_of(world, &name) else {
            continue;
        };
        let safety = job["message"]
            .as_str()
            .unwrap()
            .split(' ')
            .find(|it| it.starts_with("before-restore-"));
        let expected = match (job["state"] == "completed", safety) {
            (true, _) => format!("/.snaps/{name}{DIRECTORY}"),
            (false, Some(safety)) => format!("{DIRECTORY}/.snaps/{safety}"),
            (false, None) => continue,
        };
        let [mut seen, expected] =
            [DIRECTORY, &expected].map(|it| read_tree(world, it, &mut random));
        // The name of an entry that was dangling is left alone.
        seen.retain(|path, _| expected.contains_key(path) || job["progress"]["skipped"] == 0);
        assert_same(&job.to_string(), &seen, &expected);
        drop(mortar(format!("snapshot delete {name} --now")));
    }
}
