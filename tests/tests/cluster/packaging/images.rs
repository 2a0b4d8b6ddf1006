//! Tests `packaging/Dockerfile` and `packaging/compose.yml` with a real Docker engine. No image
//! registry is contacted: the base image is busybox, and a stub for cargo supplies prebuilt
//! binaries.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tests::cluster::{Cluster, CommandOutput, Process, RunningCommand, program, run, wait_until};

const WITHIN: Duration = Duration::from_secs(120);
/// Debian's busybox-static.
const BUSYBOX: &str = "/bin/busybox";
const BASE: &str = "busybox-with-programs";

/// Stub for cargo in the build image.
const CARGO: &str = "#!/bin/sh
mkdir -p target/release && cp /ready/* target/release/
";

/// Script that appends and fsyncs each line from a separate process. Prints any errors, then the
/// number of lines.
const WRITE: &str = "
    i=0
    until [ -e /tmp/enough ]; do
        echo $i | dd of=/data/lines oflag=append conv=notrunc,fsync 2>/tmp/why || cat /tmp/why
        i=$((i+1))
        usleep 50000
    done
    echo $i
";

/// Script that exits once twenty more lines have been written.
const WAIT_FOR_LINES: &str = "
    count() { cat /data/lines | wc -l; }
    enough=$(($(count) + 20))
    until [ $(count) -gt $enough ]; do usleep 200000; done
";

/// A dockerd in the network namespace of a dedicated host. Dropping it stops the daemon and its
/// containers.
struct Engine<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    daemon: Process,
}

impl<'a> Engine<'a> {
    fn start(cluster: &'a Cluster) -> Self {
        let dir = cluster.scratch_dir("engine");
        let mut command = cluster.host("engine").command("dockerd");
        for (flag, name) in [
            ("--data-root", "data"),
            ("--exec-root", "exec"),
            ("--pidfile", "pid"),
        ] {
            command.arg(flag).arg(dir.join(name));
        }
        let name = dir.to_string_lossy().trim_matches('/').replace('/', "-");
        command.args(["--containerd-namespace", &name]);
        command.args(["--containerd-plugins-namespace", &format!("{name}-plugins")]);
        command.args(["--host", &socket_of(&dir)]);
        let mut engine = Engine {
            cluster,
            daemon: Process::start(command, &dir.join("log")),
            dir,
        };
        wait_until(WITHIN, "dockerd responds", || {
            let log = engine.daemon.log_tail();
            assert!(
                engine.daemon.is_running(),
                "dockerd cannot run here:\n{log}"
            );
            run(engine.command("docker", "version"), WITHIN)
                .status
                .success()
        });
        engine
    }

    fn command(&self, program: &str, args: &str) -> Command {
        let mut command = Command::new(program);
        command.args(args.split_whitespace());
        command.env("DOCKER_HOST", socket_of(&self.dir));
        command
    }

    /// Builds a `docker-compose` command that uses the shipped compose.yml.
    fn compose(&self, args: &str) -> Command {
        let mut command = self.command("docker-compose", "--file compose.yml");
        command.args(args.split_whitespace());
        command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging"));
        command
    }

    fn run(&self, args: &str) -> CommandOutput {
        run(self.compose(args), WITHIN)
    }

    /// Builds a command that runs `script` in the container of `service`.
    fn sh(&self, service: &str, script: &str) -> Command {
        let mut command = self.compose(&format!("exec -T {service} sh -c"));
        command.arg(script);
        command
    }

    /// Creates and imports the base image for both the build and the runtime stage of the
    /// Dockerfile.
    fn import_base(&self) {
        let root = self.cluster.scratch_dir("root");
        let place = |from: &Path, to: &str| {
            let to = root.join(to.trim_start_matches('/'));
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            fs::copy(from, to).unwrap_or_else(|error| panic!("{}: {error}", from.display()));
        };
        place(Path::new(BUSYBOX), "bin/busybox");
        let mut list = Command::new(BUSYBOX);
        list.arg("--list");
        for applet in run(list, WITHIN)
            .ok()
            .lines()
            .filter(|name| *name != "busybox")
        {
            symlink("busybox", root.join("bin").join(applet)).unwrap();
        }
        fs::write(root.join("bin/cargo"), CARGO).unwrap();
        fs::set_permissions(root.join("bin/cargo"), Permissions::from_mode(0o755)).unwrap();
        fs::create_dir_all(root.join("tmp")).unwrap();

        let mut libraries = BTreeSet::new();
        for name in ["brickd", "mortar", "mount-mortar"] {
            let mut ldd = Command::new("ldd");
            ldd.arg(program(name));
            let listed = run(ldd, WITHIN).ok();
            let paths = listed
                .split_whitespace()
                .filter(|word| word.starts_with('/'));
            libraries.extend(paths.map(str::to_owned));
            fs::create_dir_all(root.join("ready")).unwrap();
            let mut strip = Command::new("strip");
            strip
                .arg("-o")
                .arg(root.join("ready").join(name))
                .arg(program(name));
            run(strip, WITHIN).ok();
        }
        libraries
            .iter()
            .for_each(|library| place(Path::new(library), library));

        let archive = self.cluster.scratch_dir("archive").join("base.tar");
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(&root).arg("-cf").arg(&archive).arg(".");
        run(tar, WITHIN).ok();
        let mut import = self.command("docker", "import");
        import.arg(&archive).arg(BASE);
        run(import, WITHIN).ok();
    }
}

impl Drop for Engine<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = self.compose("logs --tail 40").status();
        }
        let _ = self.compose("kill").output();
        // Any leftovers are removed with the cluster.
        self.daemon.signal(Signal::TERM);
        let start = std::time::Instant::now();
        while self.daemon.is_running() && start.elapsed() < WITHIN {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

fn socket_of(dir: &Path) -> String {
    format!("unix://{}", dir.join("sock").display())
}

#[test(requires("dockerd", "docker-compose", "busybox"), long)]
fn compose_pool_keeps_its_data_across_a_container_kill_and_a_restart() {
    let cluster = Cluster::new(&["engine"]);
    let engine = Engine::start(&cluster);
    engine.import_base();
    let bases = format!("--build-arg RUST_IMAGE={BASE} --build-arg DEBIAN_IMAGE={BASE}");
    engine.run(&format!("build {bases}")).ok();
    engine.run("up --detach").ok();

    let writer = RunningCommand::start(engine.sh("client", WRITE));
    let in_client = |script: &str| run(engine.sh("client", script), WITHIN).ok();
    let wait_for_progress = || in_client(WAIT_FOR_LINES);
    wait_for_progress();
    engine.run("kill gfs01").ok();
    wait_for_progress();
    // The same command as at the start: it finds the existing pool and leaves it unchanged.
    engine.run("up --detach").ok();
    wait_for_progress();
    in_client("touch /tmp/enough");
    let output = writer.finish(WITHIN).ok();
    let written: usize = output
        .trim()
        .parse()
        .expect("the writer prints only a line count and no errors");

    engine.run("down").ok();
    engine.run("up --detach").ok();
    let expected: String = (0..written).map(|line| format!("{line}\n")).collect();
    assert_eq!(in_client("cat /data/lines"), expected);
    let check = run(engine.sh("gfs01", "mortar volume check v01"), WITHIN).ok();
    assert!(check.contains("nothing is wrong"), "{check}");
}
