use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, SetAttrStep, WriteStep};

use super::*;
use crate::brick::{Reserve, Store};
use crate::replica::primary::scrub::test_fixture::{self, ME, OTHER, TestReplica};

const BYTES: usize = 300 << 10;

/// Applies `step` as an application's change to a file that is being migrated.
fn change(source: &TestReplica, step: Step, payload: &[u8]) {
    source.apply(step.clone(), payload);
    source.replica.relocations.dirty.record_change(&Change {
        step: Some(step),
        ..Change::default()
    });
}

fn truncate(source: &TestReplica, file: Gfid, size: u64) {
    let step = SetAttrStep {
        gfid: Some(file),
        size: Some(size),
        ..SetAttrStep::default()
    };
    change(source, Step::Setattr(step), &[]);
}

#[test_macros::needs_root]
#[test]
fn truncated_data_does_not_reappear_when_the_file_grows() {
    let file = test_fixture::file();
    let source = TestReplica::new(ME, Reserve::default());
    let target = TestReplica::new(OTHER, Reserve::default());
    source.set_other_set(&target);
    source.create_file(file, BYTES as u64, &[(0, &[7; BYTES])]);
    target.create_file(file, 0, &[]);
    let copying = Migration::new(file, SetIndex(1));
    let haste = CopyMode::Deadline(Instant::now() + REMOTE_TIMEOUT);
    let replica = &source.replica;
    let catch_up = || {
        let changed = replica.relocations.dirty.take(file);
        replica
            .copy_dirty_ranges(&copying, &changed, haste)
            .unwrap();
        let size = source.brick.object(file).unwrap().size;
        assert!(source.read(file, 0, BYTES as u32) == target.read(file, 0, size as u32));
    };
    replica.relocations.dirty.track(file);
    replica
        .copy_range(&copying, 0..END_OF_FILE, haste, true)
        .unwrap();
    assert!(target.read(file, 0, BYTES as u32) == [7; BYTES]);

    truncate(&source, file, 10);
    catch_up();
    // The gap before this write becomes a hole.
    let at = BYTES as u64 - 3;
    let write = WriteStep {
        gfid: Some(file),
        offset: at,
        len: 3,
        ..WriteStep::default()
    };
    change(&source, Step::Write(write), b"end");
    catch_up();
    let bytes = target.read(file, 0, BYTES as u32);
    assert!(bytes[10..at as usize].iter().all(|byte| *byte == 0));
    truncate(&source, file, 0);
    truncate(&source, file, 100_000);
    catch_up();
}
