use mortar_common::name::POINTERS_DIR;
use mortar_common::placement::Layout;
use mortar_proto::data::{CreateStep, UnlinkStep};

use super::*;
use crate::brick::Reserve;
use crate::replica::primary::scrub::test_fixture::{self, ME, TestReplica, wait_until};

const NAME: &str = "file";

fn create(node: &TestReplica, parent: Gfid, name: &str, gfid: Gfid, mode: u32, target: &[u8]) {
    let step = CreateStep {
        parent: Some(parent),
        name: name.as_bytes().to_vec().into(),
        gfid: Some(gfid),
        mode,
        target: target.to_vec().into(),
        ..CreateStep::default()
    };
    node.apply(Step::Create(step), &[]);
}

/// Creates a replica with a file that hides a pointer of the same name. Returns the replica, the
/// file and the pointer directory.
fn with_hidden_pointer() -> (TestReplica, Gfid, Gfid) {
    let node = TestReplica::new(ME, Reserve::default());
    node.replica.set_layout(Some(Layout::even(2)), 1);
    let file = test_fixture::file();
    node.create_file(file, 0, &[]);
    let pointer_dir = Gfid::ROOT.pointer(0);
    let (of_dir, of_link) = (libc::S_IFDIR | 0o755, libc::S_IFLNK | 0o777);
    create(&node, Gfid::ROOT, POINTERS_DIR, Gfid::POINTERS, of_dir, b"");
    let directory = Gfid::ROOT.to_string();
    create(&node, Gfid::POINTERS, &directory, pointer_dir, of_dir, b"");
    let object = Gfid { hi: 1 << 60, lo: 8 };
    let pointer = Pointer {
        object,
        file_type: libc::S_IFREG,
        remote_name: b"away".to_vec(),
        home: None,
    };
    create(
        &node,
        pointer_dir,
        NAME,
        object.pointer(7),
        of_link,
        &pointer.to_text(),
    );
    (node, file, pointer_dir)
}

fn has_pointer(node: &TestReplica, pointer_dir: Gfid) -> bool {
    node.replica
        .store
        .lookup(pointer_dir, NAME.as_bytes())
        .is_ok()
}

#[test_macros::needs_root]
#[test]
fn hidden_pointer_is_removed() {
    let (node, _, pointer_dir) = with_hidden_pointer();
    node.replica.remove_hidden_pointers();
    assert!(!has_pointer(&node, pointer_dir));
}

/// A rename creates its pointer behind the file it replaces, then removes the file. A new primary
/// that scans for hidden pointers in between must not remove the only remaining entry.
#[test_macros::needs_root]
#[test]
fn pointer_hidden_by_an_in_flight_rename_is_kept() {
    let (node, file, pointer_dir) = with_hidden_pointer();
    let name = Bytes::from_static(NAME.as_bytes());
    let rename = node
        .replica
        .scheduler
        .acquire(Keys::for_entry(Gfid::ROOT, &name));
    std::thread::scope(|scope| {
        let scan = scope.spawn(|| node.replica.remove_hidden_pointers());
        wait_until("the scan blocks on the entry's key or finishes", || {
            node.replica.scheduler.waiting() > 0 || scan.is_finished()
        });
        let unlink = UnlinkStep {
            parent: Some(Gfid::ROOT),
            name,
            gfid: Some(file),
            ..UnlinkStep::default()
        };
        node.apply(Step::Unlink(unlink), &[]);
        drop(rename);
    });
    assert!(has_pointer(&node, pointer_dir), "the pointer was removed");
}
