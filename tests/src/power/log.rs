//! Workload that appends records with a sequence number and a checksum to a log, and syncs after
//! each.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::{Expect, Workload};

const RECORD_BYTES: usize = 64;

#[derive(Default)]
pub(super) struct Log {
    file: Option<File>,
    attempted: u64,
    acknowledged: u64,
}

impl Workload for Log {
    fn name(&self) -> &'static str {
        "log"
    }

    fn setup(&mut self, dir: &Path) -> io::Result<()> {
        let path = dir.join("log");
        let file = File::options().append(true).create_new(true).open(path)?;
        File::open(dir)?.sync_all()?;
        self.file = Some(file);
        Ok(())
    }

    fn step(&mut self) -> io::Result<()> {
        let record = record(self.attempted);
        self.attempted += 1;
        let mut file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        file.write_all(&record)?;
        file.sync_data()?;
        self.acknowledged = self.attempted;
        Ok(())
    }

    fn check(&mut self, dir: &Path, _expect: Expect) -> Result<(), String> {
        let bytes = fs::read(dir.join("log")).map_err(|error| error.to_string())?;
        let intact = bytes
            .chunks(RECORD_BYTES)
            .zip(0..)
            .take_while(|(found, number)| **found == record(*number))
            .count() as u64;
        let most = self.attempted * RECORD_BYTES as u64;
        if intact < self.acknowledged || bytes.len() as u64 > most {
            return Err(format!(
                "{} records fsynced, {} attempted; found {intact} intact records in {} bytes",
                self.acknowledged,
                self.attempted,
                bytes.len()
            ));
        }
        Ok(())
    }
}

fn record(number: u64) -> [u8; RECORD_BYTES] {
    let mut record = [b'.'; RECORD_BYTES];
    record[..8].copy_from_slice(&number.to_le_bytes());
    let sum = xxh3_64(&record[..RECORD_BYTES - 8]);
    record[RECORD_BYTES - 8..].copy_from_slice(&sum.to_le_bytes());
    record
}
