//! Tests that a scrub saves the other replica's version of a file sparsely and atomically.

#[path = "../../../../../repair/src/split_brain/tests/test_replica.rs"]
#[allow(dead_code, reason = "shared with the tests of the merge")]
mod test_replica;

use brickd_repair::split_brain::survivor::{OpReply, Survivor};
use brickd_store::brick::{Reserve, Store};
use mortar_proto::data::SplitBrainWork;
use mortar_proto::data::op::Op as OpKind;
use mortar_sys::Mutex;

use self::test_replica::TestSide;
use super::*;
use crate::primary::scrub::test_fixture::{ME, OTHER, TestReplica, file};

/// An offset far into a sparse file.
const FAR: u64 = 900 << 30;

/// A volume that fails with ENOSPC after a given number of writes.
struct FillingVolume {
    volume: TestSide,
    writes_left: Mutex<u32>,
}

impl FillingVolume {
    fn after(writes: u32) -> Self {
        FillingVolume {
            volume: TestSide::new(),
            writes_left: Mutex::new(writes),
        }
    }

    fn keep(&self, scrubber: &Scrubber<'_>, gfid: Gfid) -> Result<(), ScrubError> {
        let differing = DataMismatch {
            gfid,
            ranges: Vec::new(),
        };
        save_backup_version(
            scrubber,
            SurvivorOps::new(self, SplitBrainWork::Resolve),
            &differing,
            &Layout::even(1),
        )
    }

    /// Returns the objects in the versions directory, or `None` if the directory does not exist.
    fn versions(&self) -> Option<Vec<Object>> {
        let tree = self.volume.tree();
        let mut names: Vec<&str> = tree
            .keys()
            .filter_map(|path| path.strip_prefix("/.split-brain"))
            .collect();
        let at = names.iter().position(|name| name.is_empty())?;
        names.remove(at);
        let brick = self.volume.brick();
        let held = |name: &&str| brick.lookup(Gfid::SPLIT, &name.as_bytes()[1..]).unwrap();
        Some(names.iter().map(held).collect())
    }
}

impl Survivor for FillingVolume {
    fn call(&self, work: SplitBrainWork, op: OpKind, payload: &[u8]) -> Result<OpReply, FsError> {
        if matches!(op, OpKind::Write(_)) {
            let mut left = self.writes_left.lock();
            *left = left.checked_sub(1).ok_or(FsError::NoSpace)?;
        }
        self.volume.call(work, op, payload)
    }
}

fn is_enospc(kept: Result<(), ScrubError>) -> bool {
    matches!(kept, Err(ScrubError::Volume(FsError::NoSpace)))
}

#[test_macros::needs_root]
#[test]
fn saved_version_preserves_holes() {
    let other = TestReplica::new(OTHER, Reserve::default());
    let primary = TestReplica::with_others(&[&other]);
    let gfid = file();
    primary.create_file(gfid, 1 << 40, &[(0, b"right"), (FAR, b"far")]);
    other.create_file(gfid, 1 << 40, &[(0, b"wrong"), (FAR, b"far")]);
    let volume = FillingVolume::after(4);
    volume.keep(&primary.scrubber(), gfid).unwrap();
    let versions = volume.versions().unwrap();
    assert_eq!(versions.len(), 1);
    assert_eq!(versions[0].size, 1 << 40);
    let kept = versions[0].gfid.unwrap();
    let read = |at, len| {
        let mut bytes = Vec::new();
        let brick = volume.volume.brick();
        brick.read(kept, at, len, &mut bytes).unwrap();
        bytes
    };
    assert_eq!(
        (&read(0, 5)[..], &read(FAR, 3)[..]),
        (&b"wrong"[..], &b"far"[..])
    );
}

#[test_macros::needs_root]
#[test]
fn partially_copied_version_is_removed() {
    let other = TestReplica::new(OTHER, Reserve::default());
    let primary = TestReplica::with_others(&[&other]);
    let gfid = file();
    primary.create_file(gfid, 1 << 40, &[(0, b"right"), (FAR, b"far")]);
    other.create_file(gfid, 1 << 40, &[(0, b"wrong"), (FAR, b"far")]);
    let volume = FillingVolume::after(1);
    let kept = volume.keep(&primary.scrubber(), gfid);
    assert!(is_enospc(kept));
    assert_eq!(*volume.writes_left.lock(), 0, "the copy must have started");
    assert!(volume.versions().is_none(), "{:?}", volume.versions());
}

#[test_macros::needs_root]
#[test]
fn version_is_not_copied_without_enough_free_space() {
    let other = TestReplica::new(OTHER, Reserve::default());
    let everything = Reserve {
        percent: 100,
        bytes_min: u64::MAX,
    };
    let primary = TestReplica::new(ME, everything).connected_to(&[&other]);
    let gfid = file();
    primary.create_file(gfid, 5, &[(0, b"right")]);
    other.create_file(gfid, 5, &[(0, b"wrong")]);
    let volume = FillingVolume::after(1);
    let kept = volume.keep(&primary.scrubber(), gfid);
    assert!(is_enospc(kept));
    assert_eq!(
        *volume.writes_left.lock(),
        1,
        "the copy must not have started"
    );
    assert!(volume.versions().is_none());
}
