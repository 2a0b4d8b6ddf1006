//! Support for mounting in another mount namespace (`mount -N`).
//!
//! Only operations on the mount point run in that namespace. The executable, the log file and host
//! name resolution use the namespace in which the process was started.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;

/// A mount namespace: either this process's own or another one.
#[derive(Clone, Debug, Default)]
pub struct Namespace(Option<Arc<File>>);

impl Namespace {
    /// Opens the mount namespace that `file` (such as `/proc/PID/ns/mnt`) refers to. `None` selects
    /// this process's own namespace.
    ///
    /// # Errors
    /// Fails if `file` cannot be opened.
    pub fn open(file: Option<&Path>) -> Result<Namespace, String> {
        let Some(file) = file else {
            return Ok(Namespace::default());
        };
        match File::open(file) {
            Ok(file) => Ok(Namespace(Some(Arc::new(file)))),
            Err(error) => Err(format!(
                "cannot open the mount namespace {}: {error}; specify a process ID or a file \
                 like /proc/PID/ns/mnt",
                file.display()
            )),
        }
    }

    /// Runs `work` inside this mount namespace and returns its result.
    ///
    /// # Errors
    /// Fails, without running `work`, if the namespace cannot be entered.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, String> {
        let Some(file) = &self.0 else {
            return Ok(work());
        };
        // Use a temporary thread, because a thread cannot return to its original namespace.
        std::thread::scope(|scope| {
            let there = scope.spawn(|| enter(file).map(|()| work()));
            match there.join() {
                Ok(outcome) => {
                    outcome.map_err(|error| format!("cannot enter the mount namespace: {error}"))
                }
                Err(panic) => std::panic::resume_unwind(panic),
            }
        })
    }
}

fn enter(namespace: &File) -> io::Result<()> {
    // SAFETY: this only unshares the thread's root and working directory; no memory is affected.
    if unsafe { libc::unshare(libc::CLONE_FS) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is open, and the thread no longer shares its root directory.
    if unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNS) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_namespace_needs_no_thread_and_an_invalid_one_is_rejected() {
        let here = std::thread::current().id();
        let own = Namespace::open(None).unwrap();
        assert_eq!(own.within(|| std::thread::current().id()), Ok(here));
        let refused = Namespace::open(Some(Path::new("/proc/0/ns/mnt"))).unwrap_err();
        assert!(refused.contains("/proc/PID/ns/mnt"), "{refused}");
        let no_namespace = Namespace::open(Some(Path::new("/proc/self/status"))).unwrap();
        assert!(no_namespace.within(|| ()).is_err());
    }
}
