//! Runs test code as a non-root user within the test process.

use rustix::fs::Mode;
use rustix::process::{Gid, Uid, umask};
use rustix::thread::{
    UnshareFlags, set_thread_groups, set_thread_res_gid, set_thread_res_uid, unshare_unsafe,
};

/// The credentials and umask to run with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct User {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Supplementary groups.
    pub groups: &'static [u32],
    /// File mode creation mask.
    pub umask: u32,
}

impl User {
    /// Root, with umask 0.
    pub const ROOT: User = User {
        uid: 0,
        gid: 0,
        groups: &[],
        umask: 0,
    };

    /// Returns a user with no supplementary groups and umask 0.
    pub const fn ordinary(uid: u32, gid: u32) -> User {
        User {
            uid,
            gid,
            groups: &[],
            umask: 0,
        }
    }

    /// Runs `work` on a new thread with this user's credentials and umask. The thread has no
    /// capabilities unless the user is root.
    ///
    /// # Panics
    /// If this process may not switch users.
    pub fn run<T: Send>(self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let thread = scope.spawn(move || {
                self.apply_to_thread()
                    .unwrap_or_else(|error| panic!("cannot switch to {self:?}: {error}"));
                work()
            });
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn apply_to_thread(self) -> rustix::io::Result<()> {
        // SAFETY: this unshares only the umask and the working directory from other threads, not
        // the descriptor table.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        umask(Mode::from_raw_mode(self.umask));
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        set_thread_groups(&groups)?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)
    }
}
