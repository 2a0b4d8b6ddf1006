//! `.mortar/sums`: scrub checksums, in one record file per handle bucket.
//!
//! They are advisory: errors here never fail the brick, and they never use its reserve.

use std::os::fd::BorrowedFd;
use std::sync::OnceLock;

use mortar_proto::data::{FileSums, StoreSums};
use prost::Message;
use rustix::fs::Mode;
use rustix::io::Errno;

use super::durable::OPEN_DIR;
use super::records::Records;

/// The checksum store. Its directory is created on the first write; until then, reads fail with
/// ENOENT.
#[derive(Default)]
pub(super) struct ChecksumStore(OnceLock<Records>);

impl ChecksumStore {
    pub fn buckets(&self, private: BorrowedFd<'_>) -> Result<Vec<u32>, Errno> {
        let names = self.records(private)?.files()?;
        let bucket = |name: &String| u32::from_str_radix(name, 16).ok();
        Ok(names.iter().filter_map(bucket).collect())
    }

    pub fn load(&self, private: BorrowedFd<'_>, bucket: u32) -> Result<Vec<FileSums>, Errno> {
        let records = self.records(private)?.read(&name_of(bucket))?;
        let decode = |record: &Vec<u8>| FileSums::decode(&record[..]).ok();
        Ok(records.iter().filter_map(decode).collect())
    }

    pub fn store(&self, private: BorrowedFd<'_>, sums: &StoreSums) -> Result<(), Errno> {
        match rustix::fs::mkdirat(private, c"sums", Mode::from_raw_mode(0o700)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
        let (records, name) = (self.records(private)?, name_of(sums.bucket));
        let mut encoded = sums.files.iter().map(Message::encode_to_vec);
        match sums.replace {
            true => records.replace(&name, &encoded.collect::<Vec<_>>()),
            false => encoded.try_for_each(|record| records.append(&name, &record, false)),
        }
    }

    fn records(&self, private: BorrowedFd<'_>) -> Result<&Records, Errno> {
        if let Some(records) = self.0.get() {
            return Ok(records);
        }
        let dir = rustix::fs::openat(private, c"sums", OPEN_DIR, Mode::empty())?;
        Ok(self.0.get_or_init(|| Records::new(dir)))
    }
}

fn name_of(bucket: u32) -> String {
    format!("{bucket:06x}")
}
