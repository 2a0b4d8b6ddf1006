//! Writes files, and syncs them much later. What fsync has confirmed must survive every fault, a blackout
//! included.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{content, difference};
use crate::checker::{Anomaly, ensure};
use crate::kernel::{App, Failed, File};
use crate::os::scheduler::now;
use crate::random::Random;
use crate::world::{TOP, World};

const FILES_MAX: usize = 12;
const UNSYNCED_MAX: usize = 6;

struct Ledger<'a> {
    world: &'a World,
    random: &'a mut Random,
    prefix: &'a str,
    /// The synced content, by path.
    synced: BTreeMap<String, Vec<u8>>,
    unsynced: Vec<Unsynced>,
}

struct Unsynced {
    /// The descriptor, or the application that has closed it.
    file: Result<File, App>,
    since: Duration,
    path: String,
    data: Vec<u8>,
}

pub fn run(world: &World, prefix: &str, random: &mut Random) {
    let mut ledger = Ledger {
        world,
        random,
        prefix,
        synced: BTreeMap::new(),
        unsynced: Vec::new(),
    };
    while world.pause(ledger.random) {
        let began = now();
        match ledger.write() {
            Ok(written) => ledger.unsynced.push(written),
            Err(anomaly) => world.checker.judge(&anomaly, began),
        }
        if ledger.unsynced.len() > UNSYNCED_MAX {
            // The oldest files stay unsynced through several faults and migrations.
            let at = if ledger.random.percent(97) {
                UNSYNCED_MAX
            } else {
                ledger.random.below(UNSYNCED_MAX)
            };
            ledger.sync(at);
        }
        if let Some(path) = ledger.random.any(ledger.synced.keys().cloned()) {
            ledger.verify(&path);
        }
    }
    (0..ledger.unsynced.len()).for_each(|_| ledger.sync(0));
    for path in ledger.synced.clone().keys() {
        ledger.verify(path);
    }
}

impl Ledger<'_> {
    /// Creates a file, or overwrites one in place.
    fn write(&mut self) -> Result<Unsynced, Anomaly> {
        let is_full = self.synced.len() >= FILES_MAX;
        let existing = self
            .random
            .any(self.synced.keys().cloned())
            .filter(|_| is_full || self.random.percent(30));
        let flags = libc::O_WRONLY | if existing.is_none() { libc::O_CREAT } else { 0 };
        let path = existing.unwrap_or_else(|| format!("{}-{:x}", self.prefix, self.random.next()));
        let len = self
            .synced
            .remove(&path)
            .map_or_else(|| self.random.within(1..40_000) as usize, |it| it.len());
        let data = content(self.random.next(), len);
        let file = self.world.any_app(self.random).open(&path, flags)?;
        if flags & libc::O_CREAT != 0 {
            file.app.fsync_dir(TOP)?;
        }
        file.write(0, &data)?;
        let (since, app) = (file.opened_at, file.app.clone());
        let file = match self.random.percent(50) {
            true => file.close().map(|()| Err(app))?,
            false => Ok(file),
        };
        Ok(Unsynced {
            file,
            since,
            path,
            data,
        })
    }

    fn sync(&mut self, at: usize) {
        let Unsynced {
            file,
            since,
            path,
            data,
        } = self.unsynced.remove(at);
        match file
            .or_else(|app| app.open(&path, libc::O_RDONLY))
            .and_then(|it| it.fsync())
        {
            Ok(()) => _ = self.synced.insert(path, data),
            Err(failed) => self
                .world
                .checker
                .judge(&Failed { since, ..failed }.into(), since),
        }
    }

    fn verify(&mut self, path: &str) {
        let mut check = || {
            let (seen, expected) = (
                self.world.any_app(self.random).load(path)?,
                &self.synced[path],
            );
            ensure!(
                seen == *expected,
                "the synced file {path} has {}",
                difference(&seen, expected)
            );
            Ok(())
        };
        check().unwrap_or_else(|it| self.world.checker.judge_durable(&it));
    }
}
