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

enum Role {
    Writer,
    Reader,
    /// Overtakes the writes that wait for a retransmission.
    LateReader,
}

pub fn run(world: &World, path: &str, random: &mut Random) -> Result<(), Anomaly> {
    let (began, mut files) = (now(), Vec::new());
    for (number, app) in [world.apps(), world.apps()].concat().iter().enumerate() {
        world.wait_until_current(app);
        let path = format!("{path}-{number}");
        let file = app.open(&path, libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY)?;
        file.write(0, &0u64.to_le_bytes())?;
        file.fsync()?;
        files.push((file, AtomicU64::new(0)));
    }
    let roles = files
        .iter()
        .zip([Role::Reader, Role::LateReader].iter().cycle())
        .flat_map(|(it, reader)| [(it, &Role::Writer), (it, reader)]);
    run_together(
        world,
        (random, began),
        Vec::from_iter(roles),
        |((file, written), role), random| {
            match role {
                Role::Writer => {
                    let number = written.load(Ordering::Relaxed) + 1;
                    file.write(0, &number.to_le_bytes())?;
                    written.store(number, Ordering::Relaxed);
                    return Ok(());
                }
                Role::Reader => world.wait_for_trouble(random),
                Role::LateReader => world.wait_for_end_of_fault(),
            }
            look(world, (file, written), random)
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
