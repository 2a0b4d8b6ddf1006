//! `mount -o remount`: changes the flags of an existing mount. The running client is not notified,
//! so only the flags that the kernel enforces itself can change.

use std::time::Duration;

use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};

use crate::keeper::control;
use crate::mounts;
use crate::options::MountOptions;

/// How long to retry on EBUSY. The kernel sends RELEASE asynchronously, and until the reply a
/// closed, unlinked file still counts as in use.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Applies the mount(2) flags in `options` to the existing mount at the mount point, with
/// `relatime` unless `noatime` or `nodiratime` is given. Retries for 2 s on EBUSY. All other
/// options (hosts, timeouts, logging) keep their original values.
///
/// # Errors
/// Fails if no Mortar volume is mounted there or the kernel rejects the remount.
pub(super) fn remount(options: &MountOptions) -> Result<(), String> {
    let at = options.mount_point.display();
    let found = mounts::at(&options.mount_point)
        .map_err(|error| format!("cannot read the mount table: {error}"))?;
    let Some(mount) = found.filter(|it| it.is_mortar()) else {
        return Err(format!(
            "no Mortar volume is mounted on {at}; mount it without the option 'remount'"
        ));
    };
    if options.excludes_logging()
        && control::sockets(&control::directory(), Some(&mount.device))
            .iter()
            .any(|it| control::is_logging(it))
    {
        return Err(format!(
            "{at} has write-behind=full, which a remount cannot turn off: unmount it, and mount it again"
        ));
    }
    let flags = remount_flags(options);
    if let Some(flag) = changed_client_flag(&mount.options, flags) {
        return Err(format!(
            "a remount cannot change the option '{flag}' of {at}: give it as it is now, or unmount and mount again"
        ));
    }
    let start = mortar_sys::now();
    loop {
        match mount_remount(&options.mount_point, flags, c"") {
            Ok(()) => return Ok(()),
            Err(Errno::BUSY) if start.elapsed() < BUSY_TIMEOUT => {
                mortar_sys::sleep(BUSY_RETRY_INTERVAL)
            }
            Err(Errno::BUSY) => {
                return Err(format!(
                    "cannot remount {at}: the mount is in use; close the files that are open for \
                     writing first"
                ));
            }
            Err(error) => {
                let reason = std::io::Error::from(error);
                return Err(format!("cannot remount {at}: {reason}"));
            }
        }
    }
}

/// Returns `sync` or `dirsync` if a remount with `flags` would change that option, compared with
/// the mount's `present` options, and otherwise `None`. The client implements these two itself.
fn changed_client_flag(present: &[String], flags: MountFlags) -> Option<&'static str> {
    let has = |flag| present.iter().any(|it| it == flag);
    if flags.contains(MountFlags::SYNCHRONOUS) != has("sync") {
        return Some("sync");
    }
    // No option turns it off, and the kernel keeps it.
    (flags.contains(MountFlags::DIRSYNC) && !has("dirsync")).then_some("dirsync")
}

fn remount_flags(options: &MountOptions) -> MountFlags {
    let set = options.mount_flags();
    // Without any atime flag, a remount keeps the old setting and 'atime' would have no effect.
    match set.intersects(MountFlags::NOATIME | MountFlags::NODIRATIME) {
        true => set,
        false => set | MountFlags::RELATIME,
    }
}
