use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, SetAttrStep, WriteStep};

use super::*;
use crate::brick::{Reserve, Store};
use crate::replica::primary::scrub::rig::{self, Copy, ME, OTHER};

const BYTES: usize = 300 << 10;

/// Applies `step` as an application's change to a file that is being migrated.
fn change(here: &Copy, step: Step, payload: &[u8]) {
    here.apply(step.clone(), payload);
    here.replica.relocations.watched.applied(&Change {
        step: Some(step),
        ..Change::default()
    });
}

fn cut(here: &Copy, file: Gfid, size: u64) {
    let step = SetAttrStep {
        gfid: Some(file),
        size: Some(size),
        ..SetAttrStep::default()
    };
    change(here, Step::Setattr(step), &[]);
}

#[test_macros::needs_root]
#[test]
fn what_was_cut_off_is_not_there_when_the_file_has_grown_again() {
    let file = rig::file();
    let here = Copy::new(ME, Reserve::default());
    let there = Copy::new(OTHER, Reserve::default());
    here.has_other_set(&there);
    here.has_file(file, BYTES as u64, &[(0, &[7; BYTES])]);
    there.has_file(file, 0, &[]);
    let copying = Copying::new(file, SetIndex(1));
    let haste = Haste::Until(Instant::now() + PATIENCE);
    let replica = &here.replica;
    let catch_up = || {
        let changed = replica.relocations.watched.take(file);
        replica.copy_changed(&copying, &changed, haste).unwrap();
        let size = here.brick.object(file).unwrap().size;
        assert!(here.read(file, 0, BYTES as u32) == there.read(file, 0, size as u32));
    };
    replica.relocations.watched.begin(file);
    replica
        .copy_range(&copying, 0..TO_THE_END, haste, true)
        .unwrap();
    assert!(there.read(file, 0, BYTES as u32) == [7; BYTES]);

    cut(&here, file, 10);
    catch_up();
    // The gap before this write becomes a hole.
    let at = BYTES as u64 - 3;
    let write = WriteStep {
        gfid: Some(file),
        offset: at,
        len: 3,
        ..WriteStep::default()
    };
    change(&here, Step::Write(write), b"end");
    catch_up();
    let bytes = there.read(file, 0, BYTES as u32);
    assert!(bytes[10..at as usize].iter().all(|byte| *byte == 0));
    cut(&here, file, 0);
    cut(&here, file, 100_000);
    catch_up();
}
