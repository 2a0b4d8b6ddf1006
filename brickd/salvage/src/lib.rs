//! Rebuilds a volume's tree from one brick of each replica set, without a daemon or a registry.
//!
//! The bricks are only read. An error in one object is reported, and the salvage goes on.

mod copy;
mod history;
mod indexed;
mod snapshot;
mod sources;
mod walk;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use mortar_common::name::PRIVATE_DIR;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, Rlimit};

pub use self::snapshot::salvage_snapshot;
use self::sources::Sources;
use self::walk::Walk;

/// Why a salvage did not start, or could not finish.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// Only root can read a brick's xattrs and restore owners.
    #[error("only root can read bricks: run the command with sudo")]
    NotRoot,
    /// A brick cannot be used, for this reason.
    #[error("cannot use the brick {0}: {1}")]
    Brick(PathBuf, String),
    /// These bricks belong to different volumes.
    #[error(
        "the bricks {0} and {1} belong to different volumes: specify the bricks of only one \
         volume"
    )]
    TwoVolumes(PathBuf, PathBuf),
    /// These bricks, each with its epoch, belong to the same replica set.
    #[error(
        "the bricks {0} (epoch {1}) and {2} (epoch {3}) are replicas of one set: specify only one \
         brick per replica set, the one with the highest epoch (membership version)"
    )]
    TwoReplicas(PathBuf, u64, PathBuf, u64),
    /// The bricks have only these snapshots.
    #[error(
        "the bricks have no sound snapshot of the requested name: choose one of these complete, \
         undamaged snapshots: {0:?}"
    )]
    NoSnapshot(Vec<String>),
    /// The live files may be in the middle of a round of geo-replication.
    #[error(
        "the volume is a secondary (a geo-replication target), so its live files may be partly \
         updated; its last complete state is the snapshot {0}"
    )]
    Secondary(String),
    /// The destination is not an empty directory.
    #[error("the destination {0} must be a new or empty directory")]
    DestinationInUse(PathBuf),
    /// The destination is a brick, or is inside one.
    #[error("{0} is in a brick: the last argument must be a destination outside the bricks")]
    DestinationInBrick(PathBuf),
    /// The destination cannot be created or written.
    #[error(
        "cannot write to the destination directory: {0}; fix the cause, then run the salvage \
         again with an empty directory"
    )]
    Write(#[from] io::Error),
}

/// What a salvage has done.
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of names that are not directories.
    pub files: u64,
    /// The number of directories.
    pub directories: u64,
    /// The total size of the regular files.
    pub bytes: u64,
    /// The number of objects whose directory entry is missing.
    pub unnamed: u64,
    /// The directory of the destination that holds them.
    pub lost_and_found: Option<PathBuf>,
    /// The number of problems reported.
    pub problems: u64,
}

/// Copies the volume's files from the stopped `bricks` into the directory `destination`. Calls
/// `report` with a message for everything that is missing or damaged in the copy.
///
/// # Errors
/// Fails with [`SalvageError::Write`] if the destination cannot be written. After any other error,
/// nothing has been written.
pub fn salvage(
    bricks: &[PathBuf],
    destination: &Path,
    report: &mut dyn FnMut(&str),
) -> Result<Summary, SalvageError> {
    let sources = open_sources(bricks)?;
    let complete = sources
        .definition()
        .filter(|it| it.as_secondary().is_some_and(|it| it.report().content != 0));
    if let Some(round) = complete.and_then(|it| it.shown_round()) {
        return Err(SalvageError::Secondary(round.name.clone()));
    }
    let top = open_destination(destination)?;
    let mut walk = Walk::new(&sources, top.as_fd(), report);
    for set in sources.expected_sets() {
        match sources.by_set.get(&set) {
            Some(source) if source.brick.was_in_sync => {}
            Some(source) => walk.problem(&format!(
                "{} was out of sync: prefer another replica of set {}",
                source.path.display(),
                set.0
            )),
            None => walk.problem(&format!(
                "no brick of replica set {} was named: its files are missing",
                set.0
            )),
        }
    }
    if let Some(job) = sources.unfinished_job() {
        walk.problem(&format!(
            "{job} was in progress, so the copy may mix two states: choose one with --snapshot"
        ));
    }
    let mut summary = walk.run()?;
    summary.lost_and_found = summary.lost_and_found.map(|name| destination.join(name));
    rustix::fs::syncfs(&top).map_err(io::Error::from)?;
    Ok(summary)
}

fn open_sources(bricks: &[PathBuf]) -> Result<Sources, SalvageError> {
    if !rustix::process::geteuid().is_root() {
        return Err(SalvageError::NotRoot);
    }
    // The walk keeps three descriptors open per level of the tree.
    let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    let _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { current, maximum });
    Sources::open(bricks)
}

fn open_destination(path: &Path) -> Result<OwnedFd, SalvageError> {
    let absolute = std::path::absolute(path)?;
    let existing = absolute.ancestors().find_map(|it| it.canonicalize().ok());
    let is_brick = |dir: &Path| dir.join(PRIVATE_DIR).join("volume").exists();
    if existing.is_some_and(|it| it.ancestors().any(is_brick)) {
        return Err(SalvageError::DestinationInBrick(path.to_owned()));
    }
    if path.exists() && !path.read_dir().is_ok_and(|mut it| it.next().is_none()) {
        return Err(SalvageError::DestinationInUse(path.to_owned()));
    }
    std::fs::create_dir_all(path)?;
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let top = rustix::fs::open(path, flags, Mode::empty()).map_err(io::Error::from)?;
    // The copies must not inherit an ACL. Most directories have none to remove.
    for acl in [c"system.posix_acl_default", c"system.posix_acl_access"] {
        let _ = rustix::fs::fremovexattr(&top, acl);
    }
    // Other users stay out until the tree has its own permissions. Some file systems have none.
    let _ = rustix::fs::fchmod(&top, Mode::RWXU);
    Ok(top)
}
