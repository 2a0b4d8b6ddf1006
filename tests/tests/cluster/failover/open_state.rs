//! Open state survives the loss and return of either brick: descriptors, locks, directory streams,
//! unlinked files, mappings and temporary files. No application sees an error, no data is lost, and
//! locks exclude a second mount throughout.

mod open_files;
mod workers;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, FlockOperation, RawDir, SeekFrom, flock, linkat};
use rustix::io::Errno;
use tests::cluster::{Cluster, VOLUME, wait_until};
use tests::locks;
use tests::mapping::{Access, Mapping};

use open_files::OpenFiles;
use workers::Workers;

const WITHIN: Duration = Duration::from_secs(60);

/// The role of the replica that is killed in a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    Primary,
    Backup,
}

/// With two replicas, this sequence kills each replica once in each role.
const ROUNDS: [Role; 4] = [Role::Backup, Role::Primary, Role::Backup, Role::Primary];

/// Each replica is killed once as the primary and once as the backup. State opened while a replica
/// is offline must have reached it by the time it is the only replica left.
#[test(guarantee, busy, long)]
fn open_state_survives_the_loss_and_return_of_either_brick() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    let (here, there) = (mount.path(), other.path());
    let workers = Workers::start([here, there]);
    let mut held = vec![OpenFiles::open(here, "before")];
    let exercise_all = |held: &mut Vec<OpenFiles>| {
        workers.wait_for_progress();
        for one in held.iter_mut() {
            one.exercise();
            one.assert_locked(there);
        }
    };
    exercise_all(&mut held);
    let waiter = spawn_flock_waiter(&there.join("before/flocked"));
    let mut lost = Vec::new();
    for (round, role) in ROUNDS.into_iter().enumerate() {
        let host = match role {
            Role::Primary => cluster.primary(VOLUME),
            Role::Backup => cluster.backup(VOLUME),
        };
        host.kill_brickd();
        lost.push((role, host.name.as_str()));
        exercise_all(&mut held);
        held.push(OpenFiles::open(here, &format!("without-{round}")));
        exercise_all(&mut held);
        host.start_brickd();
        // The open state must also work during the heal.
        exercise_all(&mut held);
        cluster.wait_healed(VOLUME);
        exercise_all(&mut held);
    }
    for role in [Role::Backup, Role::Primary] {
        for name in ["gfs01", "gfs02"] {
            assert!(
                lost.contains(&(role, name)),
                "{name} was never killed as {role:?}"
            );
        }
    }
    assert!(!waiter.is_finished(), "the flock was granted twice");
    for one in held {
        one.close_and_verify(there);
    }
    waiter.join().unwrap();
    workers.stop_and_verify(there);
    mount.unmount();
    other.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}

/// Spawns a thread that blocks on an exclusive flock of `path` and releases it immediately.
fn spawn_flock_waiter(path: &Path) -> JoinHandle<()> {
    let file = File::options().read(true).write(true).open(path).unwrap();
    std::thread::spawn(move || flock(&file, FlockOperation::LockExclusive).unwrap())
}
