//! Each mount keeps raising a number in a file, and others look at it only rarely. So the writer has the
//! file to itself, and can buffer its writes.

use std::sync::atomic::{AtomicU64, Ordering};

use mortar_common::FsError;

use super::run_together;
use crate::checker::{Anomaly, Excuse, ensure};
use crate::kernel::{Failed, File};
use crate::os::scheduler::now;
use crate::random::Random;
use crate::world::World;

pub fn run(world: &World, path: &str, random: &mut Random) -> Result<(), Anomaly> {
    let (began, mut files) = (now(), Vec::new());
    for app in world.apps() {
        world.wait_until_current(&app);
        let path = format!("{path}-{}", app.host().0);
        let file = app.open(&path, libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY)?;
        file.write(0, &0u64.to_le_bytes())?;
        file.fsync()?;
        files.push((file, AtomicU64::new(0)));
    }
    let roles = files.iter().flat_map(|it| [(it, true), (it, false)]);
    run_together(
        world,
        (random, began),
        Vec::from_iter(roles),
        |((file, written), is_writer), random| {
            if !*is_writer {
                world.wait_for_trouble(random);
                return look(world, (file, written), random);
            }
            let number = written.load(Ordering::Relaxed) + 1;
            file.write(0, &number.to_le_bytes())?;
            written.store(number, Ordering::Relaxed);
            Ok(())
        },
    )?;
    Ok(files.iter().try_for_each(|it| it.0.fsync())?)
}

fn look(
    world: &World,
    (writer, written): (&File, &AtomicU64),
    random: &mut Random,
) -> Result<(), Anomaly> {
    let (app, path) = (world.any_app(random), &writer.path);
    let (expected, data) = (written.load(Ordering::Relaxed), app.load(path)?);
    let seen = data.as_slice().try_into().map(u64::from_le_bytes).ok();
    let (host, since) = (writer.app.host(), writer.opened_at);
    if seen < Some(expected) && world.checker.applied_since(Excuse::Eviction(host), since) {
        // The writer may have been passed over.
        let (call, error) = ("a buffered write".to_owned(), FsError::Io);
        return Err(Failed {
            call,
            error,
            host,
            since,
        }
        .into());
    }
    ensure!(
        seen >= Some(expected),
        "{:?} read {seen:?} in {path} after {expected}",
        app.host()
    );
    Ok(())
}
