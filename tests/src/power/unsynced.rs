//! Workload that writes files without fsync. They may be lost if all hosts lose power, but not if
//! only one does.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{Expect, Workload};

const NAME: &str = "loose";

#[derive(Default)]
pub(super) struct Unsynced {
    dir: PathBuf,
    attempted: u64,
    acknowledged: u64,
}

/// Returns the number of unsynced files that survived intact, counted up to the first missing or
/// damaged one. `dir` is the parent directory of all workloads.
pub fn surviving_unsynced_files(dir: &Path) -> u64 {
    (0u64..)
        .take_while(|number| is_intact(&dir.join(NAME), *number))
        .count() as u64
}

fn is_intact(dir: &Path, number: u64) -> bool {
    fs::read_to_string(dir.join(number.to_string())).is_ok_and(|text| text == content(number))
}

fn content(number: u64) -> String {
    format!("file {number}\n").repeat(100)
}

impl Workload for Unsynced {
    fn name(&self) -> &'static str {
        NAME
    }

    fn setup(&mut self, dir: &Path) -> io::Result<()> {
        self.dir = dir.to_owned();
        Ok(())
    }

    fn step(&mut self) -> io::Result<()> {
        let number = self.attempted;
        self.attempted += 1;
        fs::write(self.dir.join(number.to_string()), content(number))?;
        self.acknowledged = self.attempted;
        Ok(())
    }

    fn check(&mut self, dir: &Path, expect: Expect) -> Result<(), String> {
        let lost: Vec<u64> = (0..self.acknowledged)
            .filter(|number| !is_intact(dir, *number))
            .collect();
        match (expect, lost.first()) {
            (Expect::Everything, Some(first)) => Err(format!(
                "{} of {} files are lost or corrupt, starting with file {first}",
                lost.len(),
                self.acknowledged
            )),
            _ => Ok(()),
        }
    }
}
