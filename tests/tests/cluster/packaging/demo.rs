//! `mortar demo` prints all its steps and cleans up however it is terminated.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tests::cluster::{program, run, wait_until};
use tests::trees;

/// Timeout for the whole demo.
const WITHIN: Duration = Duration::from_secs(180);
/// Timeout for the cleanup after Ctrl-C.
const CLEAN_WITHIN: Duration = Duration::from_secs(40);
const FILES: usize = 200;

/// A running `mortar demo` with a small source tree as input.
struct Demo {
    child: Child,
    stdout: BufReader<ChildStdout>,
    output: String,
    dir: PathBuf,
    _base: tempfile::TempDir,
}

impl Demo {
    fn start(options: &[&str]) -> Self {
        let base = tempfile::tempdir().unwrap();
        let source = base.path().join("source");
        trees::copy_sources(&source, FILES);
        fs::write(source.join("Cargo.toml"), "").unwrap();
        let dir = base.path().join("demo");
        let mut child = Command::new(program("mortar"))
            .arg("demo")
            .arg("--dir")
            .arg(&dir)
            .args(options)
            .current_dir(&source)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        Demo {
            child,
            stdout,
            output: String::new(),
            dir,
            _base: base,
        }
    }

    /// Reads the demo's stdout until a line contains `text`.
    fn wait_for(&mut self, text: &str) {
        loop {
            let mut line = String::new();
            let read = self.stdout.read_line(&mut line).unwrap();
            assert!(
                read > 0,
                "the demo exited before printing {text:?}: {}",
                self.read_all_output()
            );
            self.output.push_str(&line);
            if line.contains(text) {
                return;
            }
        }
    }

    fn signal(&self, signal: Signal) {
        send(self.child.id(), signal);
    }

    /// Waits for the demo to exit, and returns its exit status and complete output.
    fn wait_for_exit(&mut self, within: Duration) -> (ExitStatus, String) {
        wait_until(within, "the demo exits", || {
            self.child.try_wait().unwrap().is_some()
        });
        let status = self.child.wait().unwrap();
        (status, self.read_all_output())
    }

    fn read_all_output(&mut self) -> String {
        self.stdout.read_to_string(&mut self.output).unwrap();
        let mut errors = String::new();
        if let Some(mut stderr) = self.child.stderr.take() {
            stderr.read_to_string(&mut errors).unwrap();
        }
        format!("{}{errors}", self.output)
    }

    /// Returns the pids of the processes that the demo started.
    fn processes(&self) -> Vec<u32> {
        let own = self.child.id();
        processes_naming(&self.dir)
            .into_iter()
            .filter(|pid| *pid != own)
            .collect()
    }

    fn is_mounted(&self) -> bool {
        let mounts = fs::read_to_string("/proc/mounts").unwrap();
        mounts.contains(&*self.dir.to_string_lossy())
    }

    fn assert_nothing_is_left(&self) {
        assert!(!self.dir.exists(), "the demo directory still exists");
        assert!(!self.is_mounted(), "the demo volume is still mounted");
        assert_eq!(
            self.processes(),
            Vec::<u32>::new(),
            "demo processes are still running"
        );
    }
}

impl Drop for Demo {
    /// Cleans up the processes and the mount that a failed test would leave behind.
    fn drop(&mut self) {
        for pid in self.processes() {
            send(pid, Signal::KILL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
        let mount = self.dir.join("mnt");
        let _ = rustix::mount::unmount(&mount, rustix::mount::UnmountFlags::DETACH);
    }
}

fn send(pid: u32, signal: Signal) {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let _ = pid.map(|pid| kill_process(pid, signal));
}

/// Returns the pids of the processes whose command line contains the given directory's path.
fn processes_naming(dir: &Path) -> Vec<u32> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid: &u32| {
        let args = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&args).contains(&*dir.to_string_lossy())
    })
    .collect()
}

/// Runs a demo to completion, and asserts that it prints all `steps` and cleans up.
#[track_caller]
fn assert_demo_prints(options: &[&str], steps: &[&str]) {
    let mut demo = Demo::start(options);
    let (status, output) = demo.wait_for_exit(WITHIN);
    assert!(status.success(), "{output}");
    for step in steps {
        assert!(output.contains(step), "{step:?} is missing: {output}");
    }
    demo.assert_nothing_is_left();
}

#[test(guarantee)]
fn demo_prints_its_steps_and_cleans_up() {
    let steps = [
        "three brickd started",
        "killed brickd on",
        "0 errors in",
        "healed: all replicas are in sync",
        "both bricks are equal, byte for byte",
        "stopped all processes and removed all files",
    ];
    assert_demo_prints(&[], &steps);
}

#[test]
fn demo_with_two_sets_distributes_files_over_four_bricks() {
    let steps = [
        "4 bricks and a witness",
        "directories in the root are distributed",
        "0 errors in",
        "both bricks of each set are equal, byte for byte",
    ];
    assert_demo_prints(&["--sets", "2"], &steps);
}

#[test]
fn demo_shows_a_rebuild() {
    let steps = [
        "erased its disk",
        "rebuilt without a command",
        "0 errors in",
    ];
    assert_demo_prints(&["--rebuild"], &steps);
}

#[test(busy)]
fn ctrl_c_at_any_step_leaves_nothing() {
    for step in [
        "three brickd started",
        "is started",
        "mounted on",
        "killed brickd",
        "is back",
    ] {
        let mut demo = Demo::start(&[]);
        demo.wait_for(step);
        demo.signal(Signal::INT);
        let (status, output) = demo.wait_for_exit(CLEAN_WITHIN);
        assert!(!status.success(), "after {step:?}: {output}");
        assert!(output.contains("interrupted"), "after {step:?}: {output}");
        demo.assert_nothing_is_left();
    }
}

#[test]
fn ctrl_c_ends_a_demo_that_hangs() {
    let mut demo = Demo::start(&[]);
    demo.wait_for("mounted on");
    // With no quorum and no brick, the demo's own reads and writes block.
    for pid in demo.processes() {
        let args = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        if args.split(|byte| *byte == 0).any(|word| word == b"daemon") {
            send(pid, Signal::KILL);
        }
    }
    let start = Instant::now();
    demo.signal(Signal::INT);
    let (status, output) = demo.wait_for_exit(CLEAN_WITHIN);
    assert!(!status.success(), "{:?}: {output}", start.elapsed());
    demo.assert_nothing_is_left();
}

#[test]
fn existing_directory_is_rejected_and_left_untouched() {
    let base = tempfile::tempdir().unwrap();
    fs::write(base.path().join("mine"), "kept").unwrap();
    let mut demo = Command::new(program("mortar"));
    demo.arg("demo").arg("--dir").arg(base.path());
    let refused = run(demo, WITHIN).refused();
    assert!(refused.contains("exists"), "{refused}");
    assert_eq!(fs::read(base.path().join("mine")).unwrap(), b"kept");
}

#[test]
fn unprivileged_user_is_shown_the_sudo_command() {
    const NOBODY: u32 = 65534;
    let base = tempfile::tempdir().unwrap();
    fs::set_permissions(base.path(), fs::Permissions::from_mode(0o755)).unwrap();
    // Copy the binary, because the build directory may be private. Its name requires shell quoting.
    let mortar = base.path().join("nobody's mortar");
    fs::copy(program("mortar"), &mortar).unwrap();
    let mut demo = Command::new(&mortar);
    demo.args(["demo", "--sets", "2", "--dir"]).arg(base.path());
    demo.uid(NOBODY).gid(NOBODY);
    let refused = run(demo, WITHIN).refused();
    let line = refused
        .lines()
        .find_map(|line| line.trim().strip_prefix("sudo "));
    let line = line.unwrap_or_else(|| panic!("no command line in: {refused}"));

    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &format!("printf '%s\\n' {line}")]);
    let (mortar, base) = (mortar.display(), base.path().display());
    let args = format!("{mortar}\ndemo\n--sets\n2\n--dir\n{base}\n");
    assert_eq!(run(shell, WITHIN).ok(), args);
}

#[test]
fn demo_with_keep_runs_until_stopped_by_the_printed_commands() {
    let mut demo = Demo::start(&["--keep"]);
    let (status, output) = demo.wait_for_exit(WITHIN);
    assert!(status.success(), "{output}");
    let mount = demo.dir.join("mnt");
    assert!(demo.is_mounted(), "{output}");
    fs::write(mount.join("mine"), "kept").unwrap();
    assert_eq!(
        fs::read(demo.dir.join("peer1/brick/mine")).unwrap(),
        b"kept"
    );
    let commands: Vec<&str> = output
        .lines()
        .filter_map(|line| line.strip_prefix("  "))
        .filter(|line| {
            line.starts_with('/') || line.starts_with("umount ") || line.starts_with("kill ")
        })
        .collect();
    assert_eq!(commands.len(), 6, "{output}");
    for command in &commands {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", command]);
        run(shell, WITHIN).ok();
    }
    demo.assert_nothing_is_left();
}
