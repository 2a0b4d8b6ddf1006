//! One process on each mount increments a counter under a lock. No value may be written twice.

use std::collections::BTreeSet;
use std::sync::Mutex;

use mortar_proto::data::LockType;

use super::run_together;
use crate::checker::{Anomaly, ensure};
use crate::kernel::{App, File};
use crate::os::scheduler::{now, sleep};
use crate::random::Random;
use crate::world::World;

pub fn run(world: &World, path: &str, random: &mut Random) -> Result<(), Anomaly> {
    let began = now();
    let file = world
        .any_app(random)
        .open(path, libc::O_CREAT | libc::O_EXCL | libc::O_RDWR)?;
    file.write(0, &0u64.to_le_bytes())?;
    file.close()?;
    let written = Mutex::new(BTreeSet::new());
    let holders = Vec::from_iter(world.mounts.iter().map(|it| (App::new(it), None::<File>)));
    run_together(world, (random, began), holders, |(app, kept), random| {
        let outcome = increment(app, kept, path, random);
        // An evicted holder must not end the history of the others.
        let value = match outcome {
            Err(anomaly @ Anomaly::Failed(_)) => {
                world.checker.judge(&anomaly, began);
                return Ok(());
            }
            outcome => outcome?,
        };
        ensure!(
            written.lock().unwrap().insert(value),
            "two lock holders wrote {value} to {path}"
        );
        Ok(())
    })
}

/// Returns the value that it has written. May leave the file open in `kept`.
fn increment(
    app: &App,
    kept: &mut Option<File>,
    path: &str,
    random: &mut Random,
) -> Result<u64, Anomaly> {
    let file = kept
        .take()
        .map_or_else(|| app.open(path, libc::O_RDWR), Ok)?;
    file.lock(LockType::LockWrite)?;
    let data = file.read()?;
    let Ok(bytes) = data.as_slice().try_into() else {
        return Err(Anomaly::Wrong(format!("{path} holds {data:?}")));
    };
    let value = u64::from_le_bytes(bytes) + 1;
    let longest = random.pick(&[1, 10, 2_000]);
    sleep(random.millis(0..longest));
    file.write(0, &value.to_le_bytes())?;
    if random.percent(70) && file.lock(LockType::LockUnlock).is_ok() {
        *kept = Some(file);
    }
    Ok(value)
}
