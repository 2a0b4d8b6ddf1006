use mortar_common::name::POINTERS_DIR;
use mortar_common::placement::Layout;
use mortar_proto::data::{CreateStep, UnlinkStep};

use super::*;
use crate::brick::Reserve;
use crate::replica::primary::scrub::rig::{self, Copy, ME, wait_until};

const NAME: &str = "file";

fn make(copy: &Copy, parent: Gfid, name: &str, gfid: Gfid, mode: u32, target: &[u8]) {
    let step = CreateStep {
        parent: Some(parent),
        name: name.as_bytes().to_vec().into(),
        gfid: Some(gfid),
        mode,
        target: target.to_vec().into(),
        ..CreateStep::default()
    };
    copy.apply(Step::Create(step), &[]);
}

/// Creates a replica with a file that hides a pointer of the same name. Returns the replica, the
/// file and the pointer directory.
fn with_hidden_pointer() -> (Copy, Gfid, Gfid) {
    let copy = Copy::new(ME, Reserve::default());
    copy.replica.set_layout(Some(Layout::even(2)), 1);
    let file = rig::file();
    copy.has_file(file, 0, &[]);
    let folder = Gfid::ROOT.pointer(0);
    let (of_dir, of_link) = (libc::S_IFDIR | 0o755, libc::S_IFLNK | 0o777);
    make(&copy, Gfid::ROOT, POINTERS_DIR, Gfid::POINTERS, of_dir, b"");
    let directory = Gfid::ROOT.to_string();
    make(&copy, Gfid::POINTERS, &directory, folder, of_dir, b"");
    let object = Gfid { hi: 1 << 60, lo: 8 };
    let pointer = Pointer {
        object,
        file_type: libc::S_IFREG,
        away: b"away".to_vec(),
        home: None,
    };
    make(
        &copy,
        folder,
        NAME,
        object.pointer(7),
        of_link,
        &pointer.to_text(),
    );
    (copy, file, folder)
}

fn has_pointer(copy: &Copy, folder: Gfid) -> bool {
    copy.replica.store.lookup(folder, NAME.as_bytes()).is_ok()
}

#[test_macros::needs_root]
#[test]
fn a_hidden_pointer_is_taken_away() {
    let (copy, _, folder) = with_hidden_pointer();
    copy.replica.take_hidden_pointers();
    assert!(!has_pointer(&copy, folder));
}

/// A rename creates its pointer behind the file it replaces, then removes the file. A new primary
/// that scans for hidden pointers in between must not remove the only remaining entry.
#[test_macros::needs_root]
#[test]
fn a_pointer_that_is_about_to_get_its_name_stays() {
    let (copy, file, folder) = with_hidden_pointer();
    let name = Bytes::from_static(NAME.as_bytes());
    let rename = copy.replica.gate.enter(Keys::of_name(Gfid::ROOT, &name));
    std::thread::scope(|scope| {
        let looks = scope.spawn(|| copy.replica.take_hidden_pointers());
        wait_until("the scan blocks on the entry's key or finishes", || {
            copy.replica.gate.waiting() > 0 || looks.is_finished()
        });
        let unlink = UnlinkStep {
            parent: Some(Gfid::ROOT),
            name,
            gfid: Some(file),
            ..UnlinkStep::default()
        };
        copy.apply(Step::Unlink(unlink), &[]);
        drop(rename);
    });
    assert!(has_pointer(&copy, folder), "the pointer was removed");
}
