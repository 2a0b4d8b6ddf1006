//! Runs common applications on a mount, once with all bricks online and once with a brick killed
//! and restarted midway. The applications' own checkers verify the results.
//!
//! For third-party programs, the run without a failure needs `MORTAR_TEST_SCALE=full`.

mod archives;
mod databases;
mod load_generators;
mod maildir;
mod overlayfs;
mod samba;

use std::path::Path;
use std::process::Command;

use tests::cluster::{Cluster, CommandOutput, Mount, run};
use tests::outage::{run_with_outage, workload_timeout};

/// The brick failure, if any, to inject while an application runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BrickFault {
    None,
    /// Kills brickd on the named host midway and restarts it.
    Kill(&'static str),
}

/// Builds a command that runs a shell script in the given directory on the client host.
fn script(cluster: &Cluster, dir: &Path, text: &str) -> Command {
    cluster.host("client").script(dir, text)
}

/// Runs a shell script in the mount to completion. The brick failure, if any, is injected as soon
/// as the script creates the file `$MIDDLE`, which is outside the volume.
#[track_caller]
fn run_workload(cluster: &Cluster, mount: &Mount, fault: BrickFault, text: &str) -> CommandOutput {
    let middle = cluster.scratch_dir("signs").join("middle");
    let mut command = script(cluster, mount.path(), text);
    command.env("MIDDLE", &middle);
    match fault {
        BrickFault::None => {
            let ran = run(command, workload_timeout());
            assert!(ran.status.success(), "{ran}");
            assert!(middle.exists(), "the script did not create $MIDDLE: {ran}");
            ran
        }
        BrickFault::Kill(victim) => {
            run_with_outage(cluster, victim, command, workload_timeout(), || {
                middle.exists()
            })
        }
    }
}
