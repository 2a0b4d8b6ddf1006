//! What a FUSE request does not tell about its caller, from `/proc`.

use mortar_proto::data::Caller;

/// The uid and gid of `nobody`.
pub const NOBODY: u32 = 65_534;
/// With idmapped mounts allowed, the kernel sends this in every request that creates no object.
pub(super) const UNKNOWN_ID: u32 = u32::MAX;

fn numbers<'a>(status: &'a str, field: &str) -> impl Iterator<Item = u32> + use<'a> {
    let line = status.lines().find_map(|it| it.strip_prefix(field));
    line.unwrap_or_default()
        .split_whitespace()
        .flat_map(str::parse)
}

/// Returns whether `/proc` shows the uid and gid of every process that may access the mount. It
/// does not show processes outside this PID namespace, nor the users for whom the kernel's NFS and
/// SMB servers act.
pub fn proc_shows_all_callers() -> bool {
    const INITIAL_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
    // At boot, a volume is mounted before the server that exports it starts.
    let has_exports = std::fs::read_to_string("/etc/exports").is_ok_and(|text| {
        text.lines()
            .any(|it| it.trim_start().starts_with(['/', '"']))
    });
    let has_server = [
        "/proc/fs/nfsd/threads",
        "/sys/module/ksmbd",
        "/etc/ksmbd/ksmbd.conf",
    ]
    .iter()
    .any(|it| rustix::fs::stat(*it).is_ok());
    !has_exports
        && !has_server
        && rustix::fs::stat("/proc/self/ns/pid").is_ok_and(|it| it.st_ino == INITIAL_PID_NAMESPACE)
}

/// Returns `caller` with its file system uid and gid. An invisible process is `nobody`. So is a kernel
/// thread such as nfsd, which acts for other users than `/proc` shows.
pub fn with_ids(caller: Caller) -> Caller {
    if caller.uid != UNKNOWN_ID {
        return caller;
    }
    let status = mortar_sys::status_of_thread(caller.pid).unwrap_or_default();
    let is_process = numbers(&status, "Kthread:").next() != Some(1);
    let ids = |column| {
        ["Uid:", "Gid:"].map(|it| {
            numbers(&status, it)
                .nth(column)
                .filter(|_| is_process)
                .unwrap_or(NOBODY)
        })
    };
    let (real, file_system) = (ids(0), ids(3));
    let [uid, gid] = if real != file_system && is_in_access(caller.pid) {
        real
    } else {
        file_system
    };
    Caller { uid, gid, ..caller }
}

/// Returns the real uid of `caller`, or `None` if `/proc` does not show it.
pub(super) fn real_user(caller: Caller) -> Option<u32> {
    numbers(&mortar_sys::status_of_thread(caller.pid).ok()?, "Uid:").next()
}

/// Returns whether `thread` waits in access(2), which acts with the real ids.
fn is_in_access(thread: u32) -> bool {
    blocked_call(thread).is_some_and(|(call, arguments)| match call {
        #[cfg(target_arch = "x86_64")]
        libc::SYS_access => true,
        libc::SYS_faccessat => true,
        libc::SYS_faccessat2 => arguments
            .get(3)
            .is_some_and(|it| it & libc::AT_EACCESS as u64 == 0),
        _ => false,
    })
}

/// Returns whether the caller is not root, as an approximation of lacking CAP_FSETID.
pub(super) fn is_unprivileged(caller: &Caller) -> bool {
    with_ids(*caller).uid != 0
}

pub(super) fn in_group(caller: &Caller, gid: u32) -> bool {
    // Through an idmapped mount, the ids inside the caller's user namespace are those of the volume.
    let mapped = (caller.gid == UNKNOWN_ID)
        .then(|| Ranges::read(&format!("/proc/{}/gid_map", caller.pid))?.outside(gid))
        .flatten();
    let mut groups = supplementary_groups(caller.pid)
        .into_iter()
        .chain([with_ids(*caller).gid]);
    groups.any(|it| it == gid || Some(it) == mapped)
}

/// Returns whether a LISTXATTR reply to `caller` may include `trusted.*` names. True for root, and
/// for a caller of unknown uid that is in a system call other than listxattr(2): overlayfs then
/// lists xattrs for a copy-up, with privileges that `/proc` does not show.
pub(super) fn may_list_trusted(caller: &Caller) -> bool {
    const SYS_LISTXATTRAT: libc::c_long = 465;

    let is_listing = |call| {
        [
            libc::SYS_listxattr,
            libc::SYS_llistxattr,
            libc::SYS_flistxattr,
            SYS_LISTXATTRAT,
        ]
        .contains(&call)
    };

    !is_unprivileged(caller)
        || caller.uid == UNKNOWN_ID
            && system_call_of(caller.pid).is_some_and(|it| it > 0 && !is_listing(it))
}

/// Returns the number of the system call in which `thread` waits for its FUSE request.
pub(super) fn system_call_of(thread: u32) -> Option<libc::c_long> {
    blocked_call(thread).map(|it| it.0)
}

/// Returns the number and the arguments of the system call in which `thread` waits for its FUSE
/// request, or `None` if `/proc` does not show them.
fn blocked_call(thread: u32) -> Option<(libc::c_long, Vec<u64>)> {
    const POLLS_MAX: usize = 100;
    const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_micros(100);
    for _ in 0..POLLS_MAX {
        let text = std::fs::read_to_string(format!("/proc/{thread}/syscall")).ok()?;
        match text.split(' ').next()?.parse() {
            Ok(number) => {
                return Some((
                    number,
                    text.split(" 0x")
                        .skip(1)
                        .flat_map(|it| u64::from_str_radix(it, 16))
                        .collect(),
                ));
            }
            // The thread has not blocked yet.
            Err(_) => mortar_sys::sleep(POLL_INTERVAL),
        }
    }
    None
}

/// Returns the supplementary groups of process `pid`, or none if the process is not visible.
pub fn supplementary_groups(pid: u32) -> Vec<u32> {
    numbers(
        &mortar_sys::status_of_thread(pid).unwrap_or_default(),
        "Groups:",
    )
    .collect()
}

/// The content of `uid_map` or `gid_map`: for each range the first id inside, the first outside, and the count.
#[derive(Debug)]
pub struct Ranges(pub Vec<[u32; 3]>);

impl Ranges {
    pub fn read(path: &str) -> Option<Self> {
        std::fs::read_to_string(path)
            .ok()
            .map(|it| Ranges::parse(&it))
    }

    fn parse(text: &str) -> Self {
        let range = |line: &str| {
            Vec::<u32>::from_iter(line.split_whitespace().flat_map(str::parse))
                .try_into()
                .ok()
        };
        Ranges(text.lines().filter_map(range).collect())
    }

    pub fn outside(&self, id: u32) -> Option<u32> {
        self.0.iter().find_map(|[inside, outside, count]| {
            Some(outside + id.checked_sub(*inside).filter(|it| it < count)?)
        })
    }

    pub fn inside(&self, id: u32) -> Option<u32> {
        self.0.iter().find_map(|[inside, outside, count]| {
            Some(inside + id.checked_sub(*outside).filter(|it| it < count)?)
        })
    }

    /// Returns the id to show for an owner that the user namespace does not map: `nobody` if the
    /// namespace maps that id, and otherwise the namespace's first id.
    pub fn substitute(&self) -> u32 {
        self.0
            .first()
            .filter(|_| self.outside(NOBODY).is_none())
            .map_or(NOBODY, |it| it[0])
    }

    pub fn shown(&self, id: u32) -> u32 {
        self.inside(id).unwrap_or_else(|| self.substitute())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmapped_owner_is_shown_as_an_id_that_the_namespace_has() {
        let (single, podman) = (
            Ranges::parse("0 1000 1\n"),
            Ranges::parse(" 0 1000 1\n 1 100000 65536\n"),
        );
        assert_eq!([1000, 0].map(|it| single.shown(it)), [0, 0]);
        assert_eq!(
            [1000, 100_004, 0].map(|it| podman.shown(it)),
            [0, 5, NOBODY]
        );
        assert_eq!(
            [0, 65_536, 65_537].map(|it| podman.outside(it)),
            [Some(1000), Some(165_535), None]
        );
    }
}
