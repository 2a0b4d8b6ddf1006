//! A workload for `write-behind=full`. Each client fills directories of its own with numbered files, and seldom
//! syncs. After a loss, a directory must have the files up to some number, and all that were synced.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::XattrFlags;

use super::{Workload, encode_token, write_and_close};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Op, OpResult, Token};

const FILES_PER_SERIES: u64 = 200;
const FILES_PER_STEP: u64 = 3;
const FILE_BYTES: usize = 2_000;
const SYNC_PERCENT: u64 = 3;

#[derive(Default)]
pub(super) struct Logged {
    series: Option<Series>,
    begun: u64,
}

/// The files of one directory, which one mount creates.
struct Series {
    /// Relative to the mount point.
    path: PathBuf,
    generation: u64,
    /// Tied to that mount, unlike a path.
    directory: File,
    created: u64,
    synced: u64,
    /// Whether a call has failed, so that a further file could leave a gap.
    is_interrupted: bool,
}

fn content(number: u64) -> Vec<u8> {
    encode_token(Token(number), FILE_BYTES)
}

fn read_files(directory: &Path) -> io::Result<BTreeMap<u64, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let number = entry
            .file_name()
            .to_string_lossy()
            .parse()
            .map_err(io::Error::other)?;
        files.insert(number, fs::read(entry.path())?);
    }
    Ok(files)
}

impl Series {
    fn begin(root: &MountRoot, path: PathBuf) -> io::Result<Series> {
        fs::create_dir(root.path.join(&path))?;
        let directory = File::open(root.path.join(&path))?;
        // A create in another replica set than its directory is not logged.
        rustix::fs::fsetxattr(
            &directory,
            "user.mortar.placement",
            b"together",
            XattrFlags::empty(),
        )?;
        directory.sync_all()?;
        Ok(Series {
            path,
            generation: root.generation,
            directory,
            created: 0,
            synced: 0,
            is_interrupted: false,
        })
    }

    fn add_file(&mut self, context: &WorkerContext) {
        let created = context.run(Op::Other("create a numbered file"), || {
            let flags = rustix::fs::OFlags::CREATE
                | rustix::fs::OFlags::WRONLY
                | rustix::fs::OFlags::CLOEXEC;
            let name = self.created.to_string();
            let file = rustix::fs::openat(&self.directory, name, flags, rustix::fs::Mode::RWXU)?;
            write_and_close(file.into(), &content(self.created))
        });
        self.is_interrupted = created.is_none();
        self.created += u64::from(created.is_some());
    }

    fn sync(&mut self, context: &WorkerContext) -> bool {
        let synced = context.run(Op::Other("sync the numbered files"), || {
            self.directory.sync_all().map(|()| OpResult::Done)
        });
        if synced.is_some() {
            self.synced = self.created;
        }
        synced.is_some()
    }

    /// Checks the files, which must no longer change. Returns `false` if they cannot be read now.
    fn verify(&self, context: &WorkerContext, root: &MountRoot) -> bool {
        let mut files = BTreeMap::new();
        let read = context.run(Op::Other("read the numbered files"), || {
            files = read_files(&root.path.join(&self.path))?;
            Ok(OpResult::Done)
        });
        if read.is_none() {
            return false;
        }
        let complete = (0..)
            .take_while(|it| files.get(it) == Some(&content(*it)))
            .count() as u64;
        let rest = Vec::from_iter(files.range(complete..).map(|it| (*it.0, it.1.len())));
        assert!(
            complete >= self.synced && rest.iter().all(|it| it.0 == complete),
            "{} is no prefix: {} files were synced, {complete} are complete, and then come {rest:?} (number, bytes)",
            self.path.display(),
            self.synced
        );
        if self.generation != root.generation {
            context.client.count("prefixes checked on a new mount");
        }
        true
    }
}

impl Logged {
    fn begin(&mut self, context: &WorkerContext, root: &MountRoot) -> Option<Series> {
        self.begun += 1;
        let name = format!("logged{}-{}", context.client.id.0, self.begun);
        let mut series = None;
        context.run(Op::Other("begin a series of files"), || {
            series = Some(Series::begin(
                root,
                Path::new(&context.directory).join(name),
            )?);
            Ok(OpResult::Done)
        });
        series
    }
}

impl Workload for Logged {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        let Some(series) = &mut self.series else {
            self.series = self.begin(context, root);
            return;
        };
        let is_replaced = series.generation != root.generation;
        if !is_replaced && !series.is_interrupted && series.created < FILES_PER_SERIES {
            for _ in 0..FILES_PER_STEP {
                if !series.is_interrupted {
                    series.add_file(context);
                }
            }
            if context.random.chance(SYNC_PERCENT) {
                series.sync(context);
            }
        } else if (is_replaced || series.sync(context)) && series.verify(context, root) {
            // The next series begins first, so that a kill of the client always meets one.
            let ended = root.path.join(&series.path);
            if let Some(next) = self.begin(context, root) {
                self.series = Some(next);
                context.run(Op::Other("remove the numbered files"), || {
                    fs::remove_dir_all(&ended).map(|()| OpResult::Done)
                });
            }
        }
    }

    /// The last fault of a round kills a client, so no step may follow its new mount.
    fn finish(&mut self, context: &WorkerContext, root: &MountRoot) {
        if let Some(series) = &self.series
            && series.generation != root.generation
        {
            series.verify(context, root);
        }
    }
}
