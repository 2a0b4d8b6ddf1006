//! Stored scrub checksums of the objects in one handle directory: their validity and when they are
//! due again.
//!
//! A scrub stores a file's checksums when all replicas agree. They break the tie if the replicas
//! differ later. They never overrule the checksums of the blocks: after a power failure, data can be
//! newer than its counter. The timestamp of each record serves as the cursor of scheduled scrubs.

use std::collections::BTreeMap;
use std::time::Duration;

use mortar_common::Gfid;
use mortar_proto::data::{FileSums, Object, Time};

/// Maximum number of checksums in one record, and roughly in one request.
const SUMS_PER_RECORD: usize = 16_384;
/// Fixed overhead of a record, in units of one checksum.
const RECORD_WEIGHT: usize = 5;

/// Identifies one version of a file's content.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Version {
    data_counter: u64,
    size: u64,
    /// A killed brickd can lose a write's counter update, but the kernel has updated the mtime.
    mtime: Option<Time>,
}

impl Version {
    /// Returns the content version of `object`: its size, its mtime and its counter of data
    /// changes.
    pub fn of(object: &Object) -> Self {
        Version {
            data_counter: object.data_counter,
            size: object.size,
            mtime: object.mtime,
        }
    }
}

/// The checksums and timestamp from one scrub of one object.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Checksums {
    /// The only content version for which the checksums are valid.
    pub version: Version,
    /// Time of the scrub, in seconds since the Unix epoch.
    pub scrubbed_secs: u64,
    /// Checksums by chunk index. Empty if the object is not a regular file or changed during the
    /// scrub.
    pub sums: BTreeMap<u64, u64>,
}

impl Checksums {
    /// Returns whether the stored scrub checksums still describe the file, whose current state is
    /// `version`. Size and mtime alone prove nothing: an application can overwrite a file and
    /// restore its mtime. So the counter of data changes must be unchanged too.
    pub fn are_valid_for(&self, version: Version) -> bool {
        self.version == version
    }

    /// Returns whether the object must be scrubbed again. That is so if its last scrub is at least
    /// `interval` in the past, or that far in the future (a wrong clock). Checksums that were
    /// stored without an mtime are always due.
    pub fn is_due(&self, now_secs: u64, interval: Duration) -> bool {
        let lacks_mtime = self.version.mtime.is_none() && !self.sums.is_empty();
        lacks_mtime || now_secs.abs_diff(self.scrubbed_secs) >= interval.as_secs()
    }

    /// Encodes the checksums of `gfid` as one or more on-disk records of bounded size.
    pub fn records(&self, gfid: Gfid) -> Vec<FileSums> {
        let record = |sums: &[(&u64, &u64)]| FileSums {
            gfid: Some(gfid),
            data_counter: self.version.data_counter,
            size: self.version.size,
            mtime: self.version.mtime,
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

/// Assembles each file's checksums from its on-disk records. `records` must be in stored order,
/// because the records of a later scrub replace those of an earlier one.
pub fn by_object(records: Vec<FileSums>) -> BTreeMap<Gfid, Checksums> {
    let mut objects: BTreeMap<Gfid, Checksums> = BTreeMap::new();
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
        known
            .sums
            .extend(record.pieces.into_iter().zip(record.sums));
    }
    objects
}

/// Returns the checksums of a deleted file that a snapshot keeps under the new id `gfid`, marked as
/// due for a scrub. They are looked up in `objects` under the file's original gfid, which has the
/// same upper half. Returns `None` if there are none. Checksums of another file that match by
/// accident are harmless, because their version differs.
pub fn before_keep(objects: &BTreeMap<Gfid, Checksums>, gfid: Gfid) -> Option<Checksums> {
    let mut related = objects.range(
        Gfid { lo: 0, ..gfid }..=Gfid {
            lo: u64::MAX,
            ..gfid
        },
    );
    let (_, original) = related.find(|it| gfid.is_pointer() && !it.0.is_pointer())?;
    Some(Checksums {
        scrubbed_secs: 0,
        ..original.clone()
    })
}

/// Splits checksum records into request-sized batches. Always returns at least one batch, possibly
/// empty.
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
            scrubbed_secs,
            sums: (0..pieces).map(|piece| (piece, !piece)).collect(),
        }
    }

    #[test]
    fn large_file_checksums_round_trip_and_a_later_scrub_replaces_them() {
        let large = scrubbed(1, 2 * SUMS_PER_RECORD as u64 + 1);
        let batches = batches(large.records(FILE).into_iter());
        assert_eq!(batches.len(), 3);
        let mut records = batches.concat();
        assert_eq!(by_object(records.clone())[&FILE], large);
        records.extend(scrubbed(2, 0).records(FILE));
        assert_eq!(by_object(records)[&FILE], scrubbed(2, 0));
    }

    #[test]
    fn checksums_require_the_same_mtime_and_counter() {
        use prost::Message;
        let version = |data_counter, secs| Version {
            data_counter,
            size: 5,
            mtime: Some(Time { secs, nanos: 0 }),
        };
        // Field 8, with which release 0.3.0 marked the checksums of a repaired file.
        for old_flag in [&[][..], &[8 << 3, 1]] {
            let stored = Checksums {
                version: version(1, 10),
                ..scrubbed(1, 1)
            };
            let encoded = [&stored.records(FILE)[0].encode_to_vec(), old_flag].concat();
            let stored = &by_object(vec![FileSums::decode(&encoded[..]).unwrap()])[&FILE];
            let present = [version(1, 10), version(2, 10), version(1, 11)];
            assert_eq!(
                present.map(|it| stored.are_valid_for(it)),
                [true, false, false]
            );
        }
    }

    #[test]
    fn a_wrong_clock_does_not_postpone_a_scrub() {
        let due = |now| scrubbed(1_000, 0).is_due(now, Duration::from_secs(60));
        assert_eq!([100, 1_059, 1_060].map(due), [true, false, true]);
    }
}
