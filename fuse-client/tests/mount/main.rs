//! Black-box tests of the client: the real binary and a real FUSE mount, backed by an in-memory
//! replica set.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod aio;
mod direct;
mod failover;
mod fake;
mod files;
mod locks;
mod lost_locks;
mod mounting;
mod request_counts;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use fake::FakeReplicaSet;

const PROGRAM: &str = env!("CARGO_BIN_EXE_mount-mortar");
const TIMEOUT: Duration = Duration::from_secs(20);

/// A mounted test volume, unmounted on drop.
struct Mount {
    fake: FakeReplicaSet,
    folder: tempfile::TempDir,
    extra: Vec<PathBuf>,
}

impl Mount {
    fn new() -> Mount {
        Mount::with("")
    }

    fn with(options: &str) -> Mount {
        let mount = Mount {
            fake: FakeReplicaSet::start(),
            folder: tempfile::tempdir().unwrap(),
            extra: vec![],
        };
        fs::create_dir(mount.root()).unwrap();
        let output = mount.mount_at("127.0.0.1:/v01", &mount.root(), options);
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        mount
    }

    fn mount_at(&self, spec: &str, at: &Path, options: &str) -> Output {
        let log = self.folder.path().join("log");
        let port = self.fake.port_numbers[0];
        let options = format!(
            "port={port},log-level=debug,log-file={},{options}",
            log.display()
        );
        Command::new(PROGRAM)
            .arg(spec)
            .arg(at)
            .args(["-o", &options])
            .output()
            .unwrap()
    }

    /// Mounts the same volume a second time, simulating another client, and returns the mount
    /// point.
    fn second_mount(&mut self) -> PathBuf {
        let at = self.folder.path().join("second");
        fs::create_dir(&at).unwrap();
        let output = self.mount_at("127.0.0.1:/v01", &at, "");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        self.extra.push(at.clone());
        at
    }

    fn root(&self) -> PathBuf {
        self.folder.path().join("mnt")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root().join(name)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Asserts that the client's log contains no warnings or errors.
    fn assert_no_warnings(&self) {
        let log = self.log();
        let warnings: Vec<_> = log
            .lines()
            .filter(|l| l.contains(" WARN ") || l.contains(" ERROR "))
            .collect();
        assert!(warnings.is_empty(), "{warnings:#?}");
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        self.extra.push(self.root());
        for at in &self.extra {
            let _ = Command::new("umount").arg("-l").arg(at).output();
        }
    }
}

fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn is_mounted(at: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mounts").unwrap();
    table
        .lines()
        .any(|line| line.split(' ').nth(1) == at.to_str())
}
