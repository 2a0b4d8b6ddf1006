//! Tests of a file's dirty ranges while they are healed block by block.

use brickd_repair::heal::dirty::DirtyRecords;
use brickd_repair::heal::footprint::Footprint;
use brickd_repair::heal::record::DirtyBatch;
use mortar_common::Gfid;

const BLOCK: u64 = 256 << 10;
const FILE: Gfid = Gfid { hi: 0, lo: 7 };

/// Marks all pending ranges as sent, block by block and pass by pass like the healer. Returns the
/// number of bytes sent.
fn send_all(dirty: &mut DirtyRecords) -> u64 {
    const PASSES_MAX: usize = 10;
    let (mut number, mut bytes) = (0, 0);
    for _ in 0..PASSES_MAX {
        let mut from = 0;
        while let Some(range) = dirty.pending_range(FILE, from) {
            let block = range.start..range.end.min(range.start + BLOCK);
            number += 1;
            bytes += block.end - block.start;
            from = block.end;
            dirty.set_range_sent(FILE, block, number);
        }
        if dirty.pending_range(FILE, 0).is_none() {
            dirty.drop_synced(number);
            assert!(dirty.is_empty(), "a sync drops all records that were sent");
            return bytes;
        }
    }
    panic!("bytes are still pending after {PASSES_MAX} passes");
}

#[test]
fn large_file_is_sent_once() {
    let (mut dirty, mut record) = (DirtyRecords::new(), DirtyBatch::default());
    dirty.mark(Footprint::Bytes(FILE, 0..2_000 * BLOCK), &mut record);
    assert_eq!(send_all(&mut dirty), 2_000 * BLOCK);
}

#[test]
fn many_dirty_ranges_are_sent_with_bounded_overhead() {
    const PLACES: u64 = 1_000;
    let (mut dirty, mut record) = (DirtyRecords::new(), DirtyBatch::default());
    for place in 0..PLACES {
        let start = place * 8 * BLOCK;
        dirty.mark(
            Footprint::Bytes(FILE, start..start + 3 * BLOCK),
            &mut record,
        );
    }
    assert!(send_all(&mut dirty) <= PLACES * 8 * BLOCK);
}
