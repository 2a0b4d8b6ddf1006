//! Runs common applications on a mount, once with all bricks online and once with a brick killed
//! and restarted midway. The applications' own checkers verify the results.

mod archives;
mod databases;
mod layers;
mod load;
mod mail;
mod samba;

use std::path::Path;
use std::process::Command;

use tests::cluster::{Cluster, Mount, Ran, run};
use tests::outage::{through_an_outage, within};

/// The brick failure, if any, to inject while an application runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bricks {
    Stay,
    /// Kills brickd on the named host midway and restarts it.
    Lose(&'static str),
}

/// Builds a command that runs a shell script in the given directory on the client host.
fn script(cluster: &Cluster, folder: &Path, text: &str) -> Command {
    cluster.host("client").script(folder, text)
}

/// Runs a shell script in the mount to completion. The brick failure, if any, is injected as soon
/// as the script creates the file `$MIDDLE`, which is outside the volume.
#[track_caller]
fn work(cluster: &Cluster, mount: &Mount, bricks: Bricks, text: &str) -> Ran {
    let middle = cluster.folder("signs").join("middle");
    let mut command = script(cluster, mount.path(), text);
    command.env("MIDDLE", &middle);
    match bricks {
        Bricks::Stay => {
            let ran = run(command, within());
            assert!(ran.status.success(), "{ran}");
            assert!(middle.exists(), "the script did not create $MIDDLE: {ran}");
            ran
        }
        Bricks::Lose(victim) => {
            through_an_outage(cluster, victim, command, within(), || middle.exists())
        }
    }
}
