//! Follows the threads that replace a file of their own state: they sync a new file, and rename it within its directory.
//!
//! Such a thread must sync that directory next. On ext4 and XFS, any later fsync hides that it has not, so a
//! power loss would hardly ever show it.

use std::collections::BTreeMap;

use super::syscall::Call;
use super::vfs::{Last, Location, Node, Vfs};
use crate::os::scheduler::{self, Thread};

/// The last change of a thread.
#[derive(Clone, Copy)]
enum Stage {
    Synced(Node),
    /// It has renamed that file in this directory.
    Renamed(Node),
}

#[derive(Default)]
pub struct Replacements(BTreeMap<Thread, Stage>);

fn subject_of(call: &Call, vfs: &Vfs) -> Option<Node> {
    vfs.resolve(call.subject(), Last::NoFollow).ok()
}

/// Returns whether `call` syncs the new state file of a brick.
pub fn syncs_new_state(call: &Call, vfs: &Vfs) -> bool {
    let is_in = |directory: Node, file: Node| {
        file.mount == directory.mount && vfs.inode(directory).entry(b"volume.new") == Some(file.id)
    };
    let synced = subject_of(call, vfs).filter(|_| call.is_fsync());
    synced.is_some_and(|file| vfs.open_nodes().any(|it| is_in(it, file)))
}

impl Replacements {
    /// Checks `call`, which is about to change or sync a disk.
    pub fn check(&mut self, call: &Call, vfs: &Vfs) {
        let Some(thread) = scheduler::current() else {
            return;
        };
        let subject = || subject_of(call, vfs);
        let next = match self.0.remove(&thread) {
            Some(Stage::Renamed(directory)) => {
                assert!(
                    call.is_fsync() && subject() == Some(directory),
                    "a file in {} was replaced, but that directory was not synced",
                    String::from_utf8_lossy(&vfs.path_of(directory).unwrap_or_default())
                );
                None
            }
            Some(Stage::Synced(file)) if call.is_rename_in_place() && subject() == Some(file) => {
                let directory = vfs.resolve(Location(call.subject().0, b""), Last::Follow);
                let is_private =
                    |it: &Node| vfs.path_of(*it).is_ok_and(|it| it.ends_with(b"/.mortar"));
                directory.ok().filter(is_private).map(Stage::Renamed)
            }
            Some(Stage::Synced(_)) | None => {
                call.is_fsync().then(subject).flatten().map(Stage::Synced)
            }
        };
        self.0.extend(next.map(|it| (thread, it)));
    }

    /// Records that the calling thread's call has failed.
    pub fn forget(&mut self) {
        scheduler::current().inspect(|it| _ = self.0.remove(it));
    }
}
