//! Mounting, unmounting and unmount detection, shared by both FUSE loops.

use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::mount::UnmountFlags;
use rustix::process::{getegid, geteuid};
use rustix::thread::{CapabilitySet, capabilities};

use super::DEVICE;
use crate::fs::READ_BYTES_MAX;
use crate::namespace::Namespace;
use crate::options::{Audience, KernelFlag, MountOptions};
use crate::{fusermount, mounts};

/// Major and minor number of /dev/fuse, the same on every Linux system.
const DEVICE_NUMBER: (u32, u32) = (10, 229);
/// Interval at which the FUSE device is polled to detect an unmount.
const UNMOUNT_POLL_INTERVAL: Duration = Duration::from_millis(200);
const ZERO_TIMEOUT: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 0,
};
/// Kernel read-ahead in KiB. A sequential read gets this much per round trip. A page fault reads as much.
const READ_AHEAD_KB: &str = "2048";

/// A failure to mount or to initialize FUSE, as a message for the user.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LoopError(pub(super) String);

/// A FUSE mount whose request loop has not been started yet.
#[derive(Debug)]
pub struct Mounted {
    pub(crate) device: OwnedFd,
    pub(crate) unmounter: Unmounter,
}

/// A handle for unmounting the volume.
#[derive(Clone, Debug)]
pub struct Unmounter {
    mount_point: PathBuf,
    namespace: Namespace,
    /// `MAJOR:MINOR`; empty without `/proc`.
    pub(crate) number: String,
}

/// Opens /dev/fuse and mounts it on `options.mount_point`, in the mount namespace that `options`
/// selects. The mount point must be a canonical path (absolute, without symlinks). Creates
/// /dev/fuse if it is missing. Requests are not served yet.
///
/// # Errors
/// Fails if /dev/fuse or the namespace cannot be opened, if the mount point is not a directory, or
/// if mount(2) fails.
pub fn mount(options: &MountOptions) -> Result<Mounted, LoopError> {
    let namespace = Namespace::open(options.namespace.as_deref()).map_err(LoopError)?;
    let is_privileged =
        capabilities(None).is_ok_and(|it| it.effective.contains(CapabilitySet::SYS_ADMIN));
    let device = if is_privileged || geteuid().is_root() || options.namespace.is_some() {
        let device = open_device()?;
        namespace
            .within(|| mount_in_current_namespace(options, &device))
            .map_err(LoopError)
            .flatten()?;
        device.into()
    } else {
        mount_as_user(options)?
    };
    let unmounter = Unmounter {
        number: namespace
            .within(|| number_at(&options.mount_point))
            .unwrap_or_default(),
        mount_point: options.mount_point.clone(),
        namespace,
    };
    Ok(Mounted { device, unmounter })
}

fn mount_as_user(options: &MountOptions) -> Result<OwnedFd, LoopError> {
    let source = options.source.replace('\\', r"\\").replace(',', r"\,");
    let subtype = options.fs_type.trim_start_matches("fuse.");
    let mut data =
        format!("fsname={source},subtype={subtype},default_permissions,max_read={READ_BYTES_MAX}");
    data.extend(options.flags.iter().map(|it| match it {
        KernelFlag::ReadOnly => ",ro",
        KernelFlag::NoExec => ",noexec",
        KernelFlag::Synchronous => ",sync",
        KernelFlag::DirSync => ",dirsync",
        KernelFlag::NoAtime => ",noatime",
        // fusermount3 always sets the first two, and its older releases lack the third.
        KernelFlag::NoSuid | KernelFlag::NoDev | KernelFlag::NoDirAtime => "",
    }));
    data.extend((options.audience == Audience::AllUsers).then_some(",allow_other"));
    fusermount::mount(&options.mount_point, &data).map_err(|error| {
        LoopError(format!(
            "cannot mount on {}: {error}",
            options.mount_point.display()
        ))
    })
}

fn mount_in_current_namespace(options: &MountOptions, device: &File) -> Result<(), LoopError> {
    let root_mode = std::fs::metadata(&options.mount_point)
        .map_err(|error| {
            LoopError(format!(
                "cannot access the mount point {}: {error}",
                options.mount_point.display()
            ))
        })
        .map(|metadata| std::os::unix::fs::MetadataExt::mode(&metadata) & libc::S_IFMT)?;
    if root_mode != libc::S_IFDIR {
        let at = options.mount_point.display();
        return Err(LoopError(format!(
            "the mount point {at} is not a directory"
        )));
    }
    // Without max_read, a kernel with large pages would exceed a brick's maximum read size.
    let mut data = format!(
        "fd={},rootmode={root_mode:o},user_id={},group_id={},default_permissions,allow_other,\
         max_read={READ_BYTES_MAX}",
        device.as_raw_fd(),
        geteuid().as_raw(),
        getegid().as_raw()
    );
    // As in mount(8): a kernel without SELinux would reject these options.
    if !options.contexts.is_empty() && has_selinux() {
        data = format!("{data},{}", options.contexts.join(","));
    }
    let data = CString::new(data).map_err(|error| LoopError(error.to_string()))?;
    rustix::mount::mount(
        options.source.as_str(),
        &options.mount_point,
        options.fs_type,
        options.mount_flags(),
        data.as_c_str(),
    )
    .map_err(|error| {
        let at = options.mount_point.display();
        LoopError(match error {
            rustix::io::Errno::PERM => format!(
                "cannot mount on {at}: mounting requires root (CAP_SYS_ADMIN); a container needs \
                 'docker run --cap-add SYS_ADMIN'"
            ),
            rustix::io::Errno::ACCESS => format!(
                "cannot mount on {at}: denied by a security module such as AppArmor; a container \
                 needs 'docker run --security-opt apparmor=unconfined'"
            ),
            rustix::io::Errno::NODEV => {
                format!(
                    "cannot mount on {at}: the kernel has no FUSE support; load the module \
                     (modprobe fuse)"
                )
            }
            rustix::io::Errno::INVAL if !options.contexts.is_empty() => format!(
                "cannot mount on {at}: SELinux rejects {}; check the label",
                options.contexts.join(",")
            ),
            error => format!("cannot mount on {at}: {error}"),
        })
    })
}

/// Returns whether SELinux is enabled and has a policy. Without one, every process has the label
/// `kernel`.
fn has_selinux() -> bool {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    read("/proc/filesystems").contains("selinuxfs") && read("/proc/self/attr/current").contains(':')
}

/// Blocks until [`is_unmounted`]. It does not block in poll(2): a poller is woken by every request,
/// which would add a context switch to each.
pub(super) fn wait_for_unmount(device: &OwnedFd) {
    while !is_unmounted(device) {
        mortar_sys::sleep(UNMOUNT_POLL_INTERVAL);
    }
}

/// Returns whether the volume is unmounted, or the FUSE connection is aborted.
pub fn is_unmounted(device: &OwnedFd) -> bool {
    rustix::event::poll(
        &mut [PollFd::new(device, PollFlags::empty())],
        Some(&ZERO_TIMEOUT),
    ) == Ok(1)
}

impl Unmounter {
    /// Creates the unmounter for an existing mount with the device number `number`, which a
    /// previous client process has mounted with `options`.
    pub(crate) fn inherit(number: &str, options: &MountOptions) -> Self {
        // The process that has named the namespace may be gone.
        let namespace = Namespace::open(options.namespace.as_deref()).unwrap_or_default();
        Unmounter {
            mount_point: options.mount_point.clone(),
            namespace,
            number: number.to_owned(),
        }
    }

    /// Unmounts the volume. If that fails, as when it is busy, falls back to a lazy unmount
    /// (MNT_DETACH), which completes when the last user is gone. Failures are only logged.
    pub fn unmount(&self) {
        if let Err(problem) = self
            .namespace
            .within(|| self.unmount_in_current_namespace())
        {
            tracing::warn!("cannot unmount {}: {problem}", self.mount_point.display());
        }
    }

    /// Raises the mount's kernel read-ahead from the default 128 KiB to `READ_AHEAD_KB`. Does
    /// nothing if `/sys` is not writable.
    pub(super) fn raise_read_ahead(&self) {
        let file = format!("/sys/class/bdi/{}/read_ahead_kb", self.number);
        if let Err(error) = std::fs::write(&file, READ_AHEAD_KB) {
            tracing::debug!("cannot raise the read-ahead in {file}: {error}");
        }
    }

    fn unmount_in_current_namespace(&self) {
        let at = &self.mount_point;
        if number_at(at) != self.number
            || rustix::mount::unmount(at, UnmountFlags::NOFOLLOW).is_ok()
        {
            return;
        }

        if let Err(error) = mounts::detach(at) {
            tracing::debug!(
                "lazy unmount of {} failed, assuming it is already unmounted: {error}",
                at.display()
            );
        }
    }
}

fn number_at(point: &std::path::Path) -> String {
    mounts::at(point)
        .ok()
        .flatten()
        .map(|it| it.device)
        .unwrap_or_default()
}

/// Opens /dev/fuse, first creating the device node if it is missing, as in a minimal container.
fn open_device() -> Result<File, LoopError> {
    let open = || OpenOptions::new().read(true).write(true).open(DEVICE);
    let outcome = open().or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            return Err(error);
        }
        rustix::fs::mknodat(
            rustix::fs::CWD,
            DEVICE,
            rustix::fs::FileType::CharacterDevice,
            rustix::fs::Mode::from_raw_mode(0o666),
            rustix::fs::makedev(DEVICE_NUMBER.0, DEVICE_NUMBER.1),
        )?;
        open()
    });
    outcome.map_err(|error| {
        LoopError(format!(
            "cannot open {DEVICE}: {error}; load the module (modprobe fuse) and check that this \
             process has access to the device"
        ))
    })
}
