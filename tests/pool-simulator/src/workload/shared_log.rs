//! Each mount appends records to one file, and follows it. A read shows every acknowledged record once.

use std::sync::Mutex;
use std::time::Duration;

use super::run_together;
use crate::checker::{Anomaly, ensure};
use crate::kernel::{App, File};
use crate::os::scheduler::now;
use crate::random::Random;
use crate::world::{TOP, World};

/// Not a divisor of the page size.
const RECORD_BYTES: usize = 23;

enum Role {
    Appender(File),
    Follower(File),
    /// Makes the kernel fetch the size in other ways.
    Visitor(App),
}

pub fn run(world: &World, path: &str, random: &mut Random) -> Result<(), Anomaly> {
    let began = now();
    world
        .any_app(random)
        .open(path, libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY)?
        .close()?;
    let (mut roles, appenders) = (Vec::new(), random.pick(&[1, 1, 2, 3]));
    for (at, mount) in world.mounts.iter().enumerate() {
        if at < appenders {
            let mut file = App::new(mount).open(path, libc::O_WRONLY | libc::O_APPEND)?;
            file.app.queue_time = Duration::from_millis(random.pick(&[0, 0, 1, 10]));
            roles.push(Role::Appender(file));
        }
        roles.push(Role::Follower(App::new(mount).open(path, libc::O_RDONLY)?));
    }
    roles.extend([(); 2].map(|()| Role::Visitor(App::new(&world.mounts[0]))));
    // By record number.
    let is_acknowledged = Mutex::new(Vec::new());
    run_together(world, (random, began), roles, |role, random| {
        match role {
            Role::Visitor(app) => match random.below(3) {
                0 => _ = app.list(TOP)?,
                1 => _ = app.stat(path)?,
                _ => _ = app.open(path, libc::O_RDWR)?,
            },
            Role::Appender(file) => {
                let mut records = is_acknowledged.lock().unwrap();
                let number = records.len();
                records.push(false);
                drop(records);
                file.write(0, &record(number))?;
                is_acknowledged.lock().unwrap()[number] = true;
            }
            Role::Follower(file) => {
                world.wait_until_current(&file.app);
                file.app.read_delay = Duration::from_micros(random.pick(&[0, 300, 1_500]));
                let (required, host) = (is_acknowledged.lock().unwrap().clone(), file.app.host());
                let data = file.read()?;
                let mut seen = vec![false; is_acknowledged.lock().unwrap().len()];
                // A read that overlaps an append may end within its record.
                for (at, bytes) in data.as_chunks().0.iter().enumerate() {
                    let number = number_of(bytes);
                    let is_new = *bytes == record(number) && seen.get(number) == Some(&false);
                    ensure!(is_new, "{host:?} read {bytes:?} as record {at} of {path}");
                    seen[number] = true;
                }
                let missing = (0..required.len()).find(|it| required[*it] && !seen[*it]);
                ensure!(
                    missing.is_none(),
                    "{host:?} read {path} without record {missing:?}"
                );
            }
        }
        Ok(())
    })
}

fn record(number: usize) -> [u8; RECORD_BYTES] {
    let mut record = [u8::MAX; RECORD_BYTES];
    record[1..5].copy_from_slice(&(number as u32).to_le_bytes());
    record
}

fn number_of(record: &[u8; RECORD_BYTES]) -> usize {
    u32::from_le_bytes([record[1], record[2], record[3], record[4]]) as usize
}
