//! A mounted volume.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::mount::{UnmountFlags, unmount};

use super::host::Host;
use super::net::processes_in;
use super::process::{CommandOutput, run, wait_until};
use crate::client_processes::kill_for_good;
use crate::runner::Variant;

const CLIENT: &str = "mount-mortar";
/// Timeout for `mount.mortar` to report success or failure.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);
/// The error that `umount` prints for a mount in use.
const BUSY: &str = "target is busy";

/// A volume mounted on a host, and visible to the test at the same path. Unmounted when dropped.
pub struct Mount {
    path: PathBuf,
    namespace: String,
    mounted: bool,
}

impl Mount {
    pub(super) fn create(
        host: &Host,
        source: &str,
        options: &str,
        path: &Path,
        log: &Path,
    ) -> Result<Mount, CommandOutput> {
        fs::create_dir_all(path).expect("create the mount point");
        let mut all = format!("log-level=info,log-file={}", log.display());
        if Variant::Fuser.is_active() {
            all.push_str(",fuse-loop=fuser");
        }
        if Variant::ChangeLog.is_active()
            && !["attribute-timeout", "entry-timeout"]
                .iter()
                .any(|it| options.contains(it))
        {
            all.push_str(",write-behind=full");
        }
        if !options.is_empty() {
            all = format!("{all},{options}");
        }
        let mut command = host.with_clock(host.command(host.program(CLIENT)));
        command.arg(source).arg(path).args(["-o", &all]);
        let output = run(command, MOUNT_TIMEOUT);
        if !output.status.success() {
            return Err(output);
        }
        let mount = Mount {
            path: path.to_owned(),
            namespace: host.namespace().to_owned(),
            mounted: true,
        };
        assert!(
            mount_line(path).is_some(),
            "mount.mortar reported success, but nothing is mounted: {output}"
        );
        Ok(mount)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the absolute path of `name` inside the mount.
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    /// Returns the mount's line in `/proc/mounts`, or `None` if it is not mounted.
    pub fn line(&self) -> Option<String> {
        mount_line(&self.path)
    }

    /// Returns the pid of the FUSE client.
    ///
    /// # Panics
    /// If the client is not running.
    #[track_caller]
    pub fn pid(&self) -> u32 {
        self.find_pid()
            .unwrap_or_else(|| panic!("no process serves {}", self.path.display()))
    }

    /// Returns the pid of the FUSE client, or `None` if it has exited.
    pub fn find_pid(&self) -> Option<u32> {
        // The link /proc/PID/exe would change when a build replaces the program.
        let is_client = |pid: &u32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut words = line
                .split(|byte| *byte == 0)
                .map(|word| Path::new(OsStr::from_bytes(word)));
            words.next().is_some_and(|it| it.ends_with(CLIENT)) && words.any(|it| it == self.path)
        };
        processes_in(std::slice::from_ref(&self.namespace))
            .into_iter()
            .find(is_client)
    }

    /// Unmounts with `umount` and waits for the FUSE client to exit.
    ///
    /// # Panics
    /// If `umount` fails or the client does not exit in time.
    #[track_caller]
    pub fn unmount(mut self) {
        // The kernel releases closed files asynchronously.
        wait_until(UNMOUNT_TIMEOUT, "the mount is no longer busy", || {
            let mut command = Command::new("umount");
            command.arg(&self.path);
            let output = run(command, UNMOUNT_TIMEOUT);
            if !output.stderr.contains(BUSY) {
                output.ok();
                return true;
            }
            false
        });
        self.mounted = false;
        wait_until(UNMOUNT_TIMEOUT, "the client exits after umount", || {
            self.find_pid().is_none()
        });
    }

    /// Kills the FUSE client and its keeper, and lazily unmounts the dead mount.
    pub fn kill(mut self) {
        if let Some(pid) = self.find_pid() {
            kill_for_good(pid);
        }
        self.detach();
    }

    /// Kills the FUSE client and its keeper, and waits for it to exit. The dead mount stays in place.
    pub fn kill_client(&self) {
        kill_for_good(self.pid());
        wait_until(UNMOUNT_TIMEOUT, "the client exits after SIGKILL", || {
            self.find_pid().is_none()
        });
    }

    fn detach(&mut self) {
        self.mounted = false;
        while mount_line(&self.path).is_some() {
            if unmount(&self.path, UnmountFlags::DETACH).is_err() {
                return;
            }
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if !self.mounted {
            return;
        }
        if !std::thread::panicking() && unmount(&self.path, UnmountFlags::empty()).is_ok() {
            let start = std::time::Instant::now();
            while self.find_pid().is_some() && start.elapsed() < UNMOUNT_TIMEOUT {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        self.detach();
    }
}

fn mount_line(path: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/self/mounts").expect("read the mount table");
    let point = path.to_str().expect("mount point is not UTF-8");
    let found = mounts
        .lines()
        .find(|line| line.split(' ').nth(1) == Some(point));
    found.map(str::to_owned)
}
