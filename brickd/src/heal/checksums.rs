//! The checksums of the objects in one directory of handles: which are valid, and which are due.
//!
//! A scrub stores the sums of a file when all replicas agree. They break the tie when replicas
//! differ later. They never condemn equal replicas: after a power cut, bytes can be newer than
//! their counter. The time of each record is the cursor of scheduled scrubs.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use mortar_common::Gfid;
use mortar_proto::data::{FileSums, Object, Time};

/// Sums in one record, and roughly in one request.
const SUMS_PER_RECORD: usize = 16_384;
/// What a record costs beside its sums, counted in sums.
const RECORD_WEIGHT: usize = 5;

/// The content that a file has had since its last change.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Version {
    data_counter: u64,
    size: u64,
    /// A kill can lose the counter of a write, but the kernel has stamped the mtime.
    mtime: Option<Time>,
}

impl Version {
    /// The present one.
    pub fn of(object: &Object) -> Self {
        Version {
            data_counter: object.data_counter,
            size: object.size,
            mtime: object.mtime,
        }
    }
}

/// The result of one scrub of one object.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Checksums {
    /// The sums are void for any other.
    pub version: Version,
    /// A repair from these sums has begun. Its writes, and a crash after them, advance the counter and
    /// keep the mtime. The sums must survive both: other pieces may still be corrupt.
    pub repaired: bool,
    /// Seconds since 1970.
    pub scrubbed_secs: u64,
    /// By the number of the piece. Empty if it is no regular file, or changed meanwhile.
    pub sums: BTreeMap<u64, u64>,
}

impl Checksums {
    /// Whether the sums describe this version of the file.
    pub fn are_valid_for(&self, version: Version) -> bool {
        let own = self.version;
        (own.size, own.mtime) == (version.size, version.mtime)
            && (self.repaired || own.data_counter == version.data_counter)
    }

    /// Whether the object is to be scrubbed again. A time in the future means that a clock was wrong.
    pub fn is_due(&self, now_secs: u64, interval: Duration) -> bool {
        let lacks_mtime = self.version.mtime.is_none() && !self.sums.is_empty();
        lacks_mtime || now_secs.abs_diff(self.scrubbed_secs) >= interval.as_secs()
    }

    /// The records to store.
    pub fn records(&self, gfid: Gfid) -> Vec<FileSums> {
        let record = |sums: &[(&u64, &u64)]| FileSums {
            gfid: Some(gfid),
            data_counter: self.version.data_counter,
            size: self.version.size,
            mtime: self.version.mtime,
            repaired: self.repaired,
            unreadable: false,
            scrubbed_secs: self.scrubbed_secs,
            pieces: sums.iter().map(|(piece, _)| **piece).collect(),
            sums: sums.iter().map(|(_, sum)| **sum).collect(),
        };
        let sums: Vec<_> = self.sums.iter().collect();
        match sums.is_empty() {
            true => vec![record(&[])],
            false => sums.chunks(SUMS_PER_RECORD).map(record).collect(),
        }
    }
}

/// Reads records in the order in which they were stored. A later scrub replaces an earlier one.
pub fn by_object(records: Vec<FileSums>) -> HashMap<Gfid, Checksums> {
    let mut objects: HashMap<Gfid, Checksums> = HashMap::new();
    for record in records {
        let version = Version {
            data_counter: record.data_counter,
            size: record.size,
            mtime: record.mtime,
        };
        let known = objects.entry(record.gfid.unwrap_or_default()).or_default();
        if (known.version, known.scrubbed_secs) != (version, record.scrubbed_secs) {
            known.sums.clear();
        }
        (known.version, known.scrubbed_secs) = (version, record.scrubbed_secs);
        known.repaired = record.repaired;
        known
            .sums
            .extend(record.pieces.into_iter().zip(record.sums));
    }
    objects
}

/// Splits records into requests of a bounded size. There is at least one.
pub fn batches(records: impl Iterator<Item = FileSums>) -> Vec<Vec<FileSums>> {
    let (mut full, mut batch, mut weight) = (Vec::new(), Vec::new(), 0);
    for record in records {
        if weight >= SUMS_PER_RECORD {
            full.push(std::mem::take(&mut batch));
            weight = 0;
        }
        weight += RECORD_WEIGHT + record.sums.len();
        batch.push(record);
    }
    full.push(batch);
    full
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Gfid = Gfid { hi: 1, lo: 2 };

    fn scrubbed(scrubbed_secs: u64, pieces: u64) -> Checksums {
        Checksums {
            version: Version::default(),
            repaired: false,
            scrubbed_secs,
            sums: (0..pieces).map(|piece| (piece, !piece)).collect(),
        }
    }

    #[test]
    fn a_large_file_is_split_and_joined_and_a_later_scrub_replaces_it() {
        let large = scrubbed(1, 2 * SUMS_PER_RECORD as u64 + 1);
        let batches = batches(large.records(FILE).into_iter());
        assert_eq!(batches.len(), 3);
        let mut records = batches.concat();
        assert_eq!(by_object(records.clone())[&FILE], large);
        records.extend(scrubbed(2, 0).records(FILE));
        assert_eq!(by_object(records)[&FILE], scrubbed(2, 0));
    }

    #[test]
    fn sums_need_the_mtime_and_until_a_repair_the_counter() {
        let version = |data_counter, secs| Version {
            data_counter,
            size: 5,
            mtime: Some(Time { secs, nanos: 0 }),
        };
        for (repaired, valid) in [(false, [true, false, false]), (true, [true, true, false])] {
            let stored = Checksums {
                version: version(1, 10),
                repaired,
                ..scrubbed(1, 1)
            };
            let stored = &by_object(stored.records(FILE))[&FILE];
            let present = [version(1, 10), version(2, 10), version(1, 11)];
            assert_eq!(present.map(|it| stored.are_valid_for(it)), valid);
        }
    }

    #[test]
    fn a_wrong_clock_does_not_postpone_a_scrub() {
        let due = |now| scrubbed(1_000, 0).is_due(now, Duration::from_secs(60));
        assert_eq!([100, 1_059, 1_060].map(due), [true, false, true]);
    }
}
