//! What the fences need to know about the processes on this host.

use std::time::Duration;

/// More ancestors are not examined.
pub(super) const DEPTH_MAX: usize = 256;

/// A thread or process, as `/proc/PID/status` describes it. Unlike most files there, that one takes no
/// lock which the process may hold while it waits for this mount.
pub(super) struct Status {
    /// The thread group.
    pub process: u32,
    /// 0 at the top of the PID namespace.
    pub parent: u32,
    pub name: String,
    /// The real uid, which seteuid(2) does not change.
    pub user: Option<u32>,
    /// Whether it has given up its descriptors.
    pub is_exiting: bool,
    /// Whether it is in a nested PID namespace.
    pub is_in_container: bool,
}

impl Status {
    /// Reads the status of `thread` from `/proc`. Returns `None` if `/proc` does not show the
    /// thread.
    pub fn of(thread: u32) -> Option<Status> {
        let text = mortar_sys::status_of_thread(thread).ok()?;
        let field = |name: &str| Some(text.lines().find_map(|it| it.strip_prefix(name))?.trim());
        Some(Status {
            process: field("Tgid:")?.parse().ok()?,
            parent: field("PPid:")?.parse().ok()?,
            name: field("Name:")?.to_owned(),
            user: field("Uid:").and_then(|it| it.split_whitespace().next()?.parse().ok()),
            is_exiting: field("FDSize:") == Some("0"),
            is_in_container: is_nested(&text),
        })
    }
}

/// Returns the process of `thread`, and then its ancestors.
pub(super) fn lineage_of(thread: u32) -> impl Iterator<Item = u32> {
    std::iter::successors(Status::of(thread), |it| Status::of(it.parent))
        .map(|it| it.process)
        .take(DEPTH_MAX)
}

/// Returns whether `/proc` numbers processes as the kernel's requests do. It does not if it belongs to
/// an outer PID namespace.
pub(super) fn is_proc_ours() -> bool {
    std::fs::read_to_string("/proc/self/status").is_ok_and(|it| !is_nested(&it))
}

/// Returns whether the process with this `status` file is in a PID namespace below that of `/proc`.
fn is_nested(status: &str) -> bool {
    let numbers = status.lines().find_map(|it| it.strip_prefix("NSpid:"));
    numbers.is_some_and(|it| it.split_whitespace().count() > 1)
}

/// Returns the process that has the number 1 in the PID namespace of `process`.
pub(super) fn init_of_namespace(process: u32) -> Option<u32> {
    let namespace_of = |it: u32| std::fs::read_link(format!("/proc/{it}/ns/pid")).ok();
    let is_init = |it: &u32| {
        let text = mortar_sys::status_of_thread(*it).unwrap_or_default();
        let numbers = text.lines().find_map(|it| it.strip_prefix("NSpid:"));
        numbers.and_then(|it| it.split_whitespace().last()) == Some("1")
    };
    if is_init(&process) {
        return Some(process);
    }
    let namespace = namespace_of(process)?;
    let entries = std::fs::read_dir("/proc").ok()?.flatten();
    let all = entries.filter_map(|it| it.file_name().to_str()?.parse().ok());
    all.filter(is_init)
        .find(|it| namespace_of(*it).as_ref() == Some(&namespace))
}

/// Returns how many descriptors of the inode `ino` the `thread` has. Linux shows them from 5.14 on.
pub(super) fn count_descriptors(thread: u32, ino: u64) -> usize {
    let line = format!("ino:\t{ino}");
    let descriptors = std::fs::read_dir(format!("/proc/{thread}/fdinfo"));
    let descriptors = descriptors.into_iter().flatten().flatten();
    let texts = descriptors.filter_map(|it| std::fs::read_to_string(it.path()).ok());
    texts.filter(|it| it.lines().any(|it| it == line)).count()
}

/// Returns whether `thread` is in the thread group `process`.
///
/// The kernel reports 0 for every task outside the mount's PID namespace, so those count as one
/// process. tgkill(2) is used because `/proc` may hide other users or belong to another namespace.
pub(super) fn is_thread_of(thread: u32, process: u32) -> bool {
    if thread == process {
        return true;
    }
    let (Ok(thread @ 1..), Ok(process @ 1..)) = (i32::try_from(thread), i32::try_from(process))
    else {
        return false;
    };
    let (thread, process) = (libc::c_long::from(thread), libc::c_long::from(process));
    let no_signal: libc::c_long = 0;
    // SAFETY: the arguments are plain integers, and signal 0 is never delivered.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, no_signal) };
    // Membership is checked before permission, so only ESRCH rules it out.
    result == 0 || std::io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH)
}

/// Returns whether `process` started after `time` (measured since boot), to detect that a lock
/// holder's PID has been reused. Returns `false` if `/proc` does not show the process.
pub(super) fn started_after(process: u32, time: Duration) -> bool {
    mortar_sys::start_of_process(process).is_some_and(|start| start > time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_match_only_their_own_process() {
        let process = std::process::id();
        let parent = std::os::unix::process::parent_id();
        let in_thread = std::thread::spawn(move || {
            let thread = rustix::thread::gettid().as_raw_nonzero().get() as u32;
            assert!(is_thread_of(thread, process));
            assert!(!is_thread_of(thread, parent));
        });
        in_thread.join().unwrap();
        assert!(is_thread_of(process, process));
    }

    #[test]
    fn a_process_that_started_after_a_lock_was_taken_is_not_its_holder() {
        let process = std::process::id();
        assert!(started_after(process, Duration::ZERO));
        assert!(!started_after(process, mortar_sys::since_boot()));
        assert!(!started_after(0, Duration::ZERO));
    }

    #[test]
    fn tasks_outside_the_pid_namespace_count_as_one_process() {
        assert!(is_thread_of(0, 0));
        assert!(!is_thread_of(0, std::process::id()));
        assert!(!is_thread_of(std::process::id(), 0));
    }
}
