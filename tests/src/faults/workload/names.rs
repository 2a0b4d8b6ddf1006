//! A workload in which several clients create, replace, rename and remove the same names.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::{Workload, decode_token, encode_token, is_read_phase, token, write_and_close};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Name, Namespace, Op, OpResult, Token};
use crate::runner::Variant;

const NAMES: u8 = 8;
/// Number of names of [`Namespace::Files`] in each of its directories.
const NAMES_PER_DIRECTORY: u8 = 4;
const WORKLOAD_ID: u8 = 3;
const ID: &str = "id";

#[derive(Default)]
pub(super) struct Names {
    tokens_issued: u64,
}

pub(super) fn prepare(directory: &Path) {
    for name in ["files0", "files1", "trees", "private"] {
        fs::create_dir(directory.join(name)).expect("create a workload directory");
    }
}

fn path_of(directory: &Path, name: Name) -> PathBuf {
    match name.space {
        Namespace::Files => directory.join(format!(
            "files{}/n{}",
            name.index / NAMES_PER_DIRECTORY,
            name.index
        )),
        Namespace::Trees => directory.join(format!("trees/n{}", name.index)),
    }
}

/// Returns a staging path for `token` that no other worker uses.
fn staging_path(directory: &Path, token: Token) -> PathBuf {
    directory.join(format!("private/{:016x}", token.0))
}

fn content(token: Token) -> Vec<u8> {
    encode_token(token, 16 + (token.0.wrapping_mul(331) % 9000) as usize)
}

fn all_names(space: Namespace) -> impl Iterator<Item = Name> {
    (0..NAMES).map(move |index| Name { space, index })
}

pub(super) fn read_all(context: &WorkerContext, root: &MountRoot) {
    let directory = root.path.join(&context.directory);
    for space in [Namespace::Files, Namespace::Trees] {
        all_names(space).for_each(|name| lookup(context, &directory, name));
        list(context, &directory, space);
    }
}

/// Runs and records a change in `directory`. With `write-behind=full`, only a sync completes it.
fn change(
    context: &WorkerContext,
    directory: &Path,
    op: Op,
    work: impl FnOnce() -> io::Result<OpResult>,
) -> Option<OpResult> {
    context.run(op, || {
        if !Variant::ChangeLog.is_active() {
            return work();
        }
        // A new mount at the same path would know nothing of the change.
        let on_this_mount = File::open(directory)?;
        let result = work()?;
        on_this_mount.sync_all().map(|()| result)
    })
}

fn lookup(context: &WorkerContext, directory: &Path, name: Name) {
    let path = path_of(directory, name);
    let path = match name.space {
        Namespace::Files => path,
        Namespace::Trees => path.join(ID),
    };
    context.run(Op::Lookup(name), || match fs::read(path) {
        Ok(bytes) if bytes.is_empty() && name.space == Namespace::Files => Ok(OpResult::Empty),
        Ok(bytes) => Ok(decode_token(&bytes)),
        Err(error) => absent_if_not_found(error),
    });
}

fn list(context: &WorkerContext, directory: &Path, space: Namespace) {
    let directories: &[&str] = match space {
        Namespace::Files => &["files0", "files1"],
        Namespace::Trees => &["trees"],
    };
    context.run(Op::List(space), || {
        let mut names = Vec::new();
        for below in directories {
            for entry in fs::read_dir(directory.join(below))? {
                let name = entry?.file_name();
                let index = name
                    .to_str()
                    .and_then(|name| name.strip_prefix('n')?.parse().ok());
                match index {
                    Some(index) => names.push(Name { space, index }),
                    None => {
                        return Ok(OpResult::Torn(format!(
                            "unexpected name {}",
                            name.display()
                        )));
                    }
                }
            }
        }
        Ok(OpResult::Names(names))
    });
}

fn absent_if_not_found(error: io::Error) -> io::Result<OpResult> {
    match error.kind() {
        ErrorKind::NotFound => Ok(OpResult::NotFound),
        _ => Err(error),
    }
}

fn to_op_result(result: io::Result<()>) -> io::Result<OpResult> {
    match result {
        Ok(()) => Ok(OpResult::Done),
        Err(error) if is_exists_error(&error) => Ok(OpResult::Exists),
        Err(error) => absent_if_not_found(error),
    }
}

fn is_exists_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::AlreadyExists | ErrorKind::DirectoryNotEmpty
    )
}

impl Names {
    fn next(&mut self, context: &WorkerContext) -> Token {
        self.tokens_issued += 1;
        token(context.client.id, WORKLOAD_ID, self.tokens_issued)
    }

    fn change_file(&mut self, context: &mut WorkerContext, directory: &Path, name: Name) {
        let path = path_of(directory, name);
        match context.random.below(4) {
            0 => self.create_file(context, directory, name),
            1 => {
                let token = self.next(context);
                let staged = staging_path(directory, token);
                let prepared = change(context, directory, Op::Other("write a file"), || {
                    write_and_close(File::create(&staged)?, &content(token))
                });
                if prepared.is_some() {
                    change(context, directory, Op::Replace(name, token), || {
                        fs::rename(&staged, &path).map(|()| OpResult::Done)
                    });
                }
            }
            2 => {
                change(context, directory, Op::Remove(name), || {
                    to_op_result(fs::remove_file(&path))
                });
            }
            _ => rename(context, directory, name),
        }
    }

    fn create_file(&mut self, context: &mut WorkerContext, directory: &Path, name: Name) {
        let (token, path) = (self.next(context), path_of(directory, name));
        let mut file = None;
        change(
            context,
            directory,
            Op::Create(name, token),
            || match File::create_new(path) {
                Ok(created) => {
                    file = Some(created);
                    Ok(OpResult::Done)
                }
                Err(error) if is_exists_error(&error) => Ok(OpResult::Exists),
                Err(error) => Err(error),
            },
        );
        if let Some(file) = file {
            change(context, directory, Op::Fill(token), || {
                write_and_close(file, &content(token))
            });
        }
    }

    fn change_tree(&mut self, context: &mut WorkerContext, directory: &Path, name: Name) {
        let path = path_of(directory, name);
        match context.random.below(3) {
            0 => {
                let token = self.next(context);
                let staged = staging_path(directory, token);
                let prepared = change(context, directory, Op::Other("create a tree"), || {
                    fs::create_dir(&staged)?;
                    write_and_close(File::create(staged.join(ID))?, &content(token))
                });
                if prepared.is_none() {
                    return;
                }
                let created = change(context, directory, Op::Create(name, token), || {
                    to_op_result(fs::rename(&staged, &path))
                });
                if created == Some(OpResult::Exists) {
                    remove_tree(context, &staged);
                }
            }
            1 => {
                let aside = staging_path(directory, self.next(context));
                let removed =
                    change(context, directory, Op::Remove(name), || {
                        match fs::rename(&path, &aside) {
                            Ok(()) => Ok(fs::read(aside.join(ID))
                                .map_or(OpResult::Done, |b| decode_token(&b))),
                            Err(error) => absent_if_not_found(error),
                        }
                    });
                if removed.is_some_and(|removed| removed != OpResult::NotFound) {
                    remove_tree(context, &aside);
                }
            }
            _ => rename(context, directory, name),
        }
    }
}

fn rename(context: &mut WorkerContext, directory: &Path, from: Name) {
    let to = Name {
        space: from.space,
        index: (from.index + 1 + context.random.below(usize::from(NAMES) - 1) as u8) % NAMES,
    };
    change(context, directory, Op::Rename(from, to), || {
        to_op_result(fs::rename(path_of(directory, from), path_of(directory, to)))
    });
}

/// Removes a staged directory and its one file. No other worker uses the directory.
fn remove_tree(context: &WorkerContext, tree: &Path) {
    context.run(Op::Other("remove a tree"), || {
        fs::remove_file(tree.join(ID))?;
        fs::remove_dir(tree).map(|()| OpResult::Done)
    });
}

impl Workload for Names {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        let directory = root.path.join(&context.directory);
        let space = if context.random.chance(60) {
            Namespace::Files
        } else {
            Namespace::Trees
        };
        let name = Name {
            space,
            index: context.random.below(usize::from(NAMES)) as u8,
        };
        match (context.random.below(100), space) {
            (0..40, _) => lookup(context, &directory, name),
            (40..45, _) => list(context, &directory, space),
            _ if is_read_phase() => lookup(context, &directory, name),
            (_, Namespace::Files) => self.change_file(context, &directory, name),
            (_, Namespace::Trees) => self.change_tree(context, &directory, name),
        }
    }
}
