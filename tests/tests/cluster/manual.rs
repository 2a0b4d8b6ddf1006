//! The manual says what the programs do.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tests::cluster::{Cluster, CommandOutput, Process, program, run, wait_until};
use tests::manual;

const WITHIN: Duration = Duration::from_secs(60);
const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// These commands report a state that settles in the background, so they may be repeated.
const QUERIES: [&str; 3] = ["mortar status", "mortar doctor", "mortar volume status"];

/// A host of the harness with a root directory of its own, on which commands run unchanged.
struct Machine(Process);

impl Machine {
    fn boot(cluster: &Cluster, name: &str) -> Machine {
        let dir = cluster.scratch_dir(name);
        let mut command = cluster.host(name).command("unshare");
        command.args([
            "--uts",
            &format!("{SOURCE}/tests/tests/cluster/manual/host.sh"),
            name,
        ]);
        command
            .arg(&dir)
            .arg(program("mortar").parent().unwrap())
            .arg(SOURCE);
        let mut process = Process::start(command, &dir.join("output"));
        wait_until(WITHIN, "the host is ready", || {
            assert!(process.is_running(), "{}", process.log_tail());
            dir.join("root/run/ready").exists()
        });
        Machine(process)
    }

    /// Runs `line` in root's home directory. Both output streams go to `stdout`, as on a terminal.
    fn run(&self, line: &str) -> CommandOutput {
        let mut command = Command::new("nsenter");
        command.args([
            "--mount",
            "--net",
            "--uts",
            &format!("--target={}", self.0.pid()),
        ]);
        command.args([
            "env",
            "-i",
            "PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin",
        ]);
        command.args(["bash", "-ec", &format!("cd /root; exec 2>&1; {line}")]);
        run(command, WITHIN)
    }
}

#[test(guarantee, long)]
fn the_getting_started_page_works_as_printed() {
    let names = ["gfs01", "gfs02", "gfs03", "web01"];
    let cluster = Cluster::new(&names);
    let machines = BTreeMap::from(names.map(|it| (it, Machine::boot(&cluster, it))));
    let mut previous = String::new();
    for step in manual::steps(include_str!("../../../docs/start/getting-started.md")) {
        let line = step.command.replace("TOKEN", previous.trim());
        let is_query = QUERIES.iter().any(|it| line.starts_with(it));
        for host in step.hosts() {
            cluster.reset_watchdog();
            wait_until(
                WITHIN,
                &format!("the page shows the output: {step:#?}"),
                || {
                    let output = machines[host.as_str()].run(&line);
                    println!("{host}# {line}\n{}", output.stdout);
                    let is_shown = step.shows(&output.stdout);
                    assert!(
                        is_query || is_shown && output.status.success(),
                        "{step:#?}\n{output}"
                    );
                    previous = output.stdout;
                    is_shown
                },
            );
        }
    }
    machines["web01"]
        .run("diff -r /usr/share/doc/mortar /mnt/v01/mortar; umount /mnt/v01")
        .ok();
}

#[test(guarantee)]
fn the_command_reference_is_current() {
    let mut generate = Command::new(Path::new(SOURCE).join("tests/command-reference.sh"));
    generate.arg(program("mortar").parent().unwrap());
    assert!(
        run(generate, WITHIN).ok() == include_str!("../../../docs/reference/commands.md"),
        "run: tests/command-reference.sh target/debug >docs/reference/commands.md"
    );
}
