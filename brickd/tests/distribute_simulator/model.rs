//! The actions of a client, and their effect on a local file system.

use std::collections::BTreeMap;

use mortar_common::{FsError, Gfid};
use mortar_proto::data::RenameMode;

use super::World;
use super::client::Client;

/// The types of object that clients create.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Directory,
    /// A file that holds the first so many bytes of [`content`].
    File(u64),
    Whiteout,
}

/// An object as a client sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Node {
    pub gfid: Gfid,
    pub kind: Kind,
}

/// Returns the byte at `offset` of every file. It is never that of a hole.
pub(super) fn content(offset: u64) -> u8 {
    1 + (offset % 250) as u8
}

/// A system call, expressed in paths.
#[derive(Clone, Debug)]
pub(super) enum Action {
    Create(String, Node),
    Link(String, String),
    Unlink(String),
    Rmdir(String),
    Rename(String, String, RenameMode),
    Exchange(String, String),
    /// A replacing rename that leaves this whiteout.
    Whiteout(String, String, Node),
    Append(String),
    Fsync(String),
    Stat(String),
}

/// Every path below the root, with its object.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Tree(pub BTreeMap<String, Node>);

/// Splits `path` into the path of its directory and its name.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap()
}

fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.starts_with('/'))
}

/// Returns whether `path` is one of the directories, one in each set, that all clients use and
/// none removes.
pub(super) fn is_shared(path: &str) -> bool {
    path.is_empty() || split(path).1.starts_with("set")
}

impl Tree {
    /// Returns the gfid of the directory that holds `path`.
    pub fn parent_of(&self, path: &str) -> Gfid {
        let directory = self.0.get(split(path).0);
        directory.map_or(Gfid::ROOT, |node| node.gfid)
    }

    /// Returns the shared directories, and the paths whose names begin with `prefix`.
    pub fn owned_by(&self, prefix: &str) -> Tree {
        let mut owned = self.clone();
        let is_owned = |path: &str| is_shared(path) || split(path).1.starts_with(prefix);
        owned.0.retain(|path, _| is_owned(path));
        owned
    }

    /// Draws an action on names that begin with `prefix`. The kernel may refuse it.
    pub fn random_action(&self, world: &World, prefix: &str, client: &Client) -> Option<Action> {
        let directories = self.0.iter().filter(|(_, it)| it.kind == Kind::Directory);
        let directory = world.pick(directories.map(|(path, _)| path.as_str()).chain([""]))?;
        let any = format!("{directory}/{prefix}{}", world.draw(0..2));
        let existing = || world.pick(self.0.keys().filter(|it| !is_shared(it)).cloned());
        let new = |kind| Node {
            gfid: client.new_gfid(world.any_set()),
            kind,
        };
        let whiteout = |to: String| Some(Action::Whiteout(existing()?, to, new(Kind::Whiteout)));
        Some(match world.draw(0..27) {
            0..3 => Action::Create(any, new(Kind::File(0))),
            3 => Action::Create(any, new(Kind::Directory)),
            4 => Action::Link(existing()?, any),
            5 | 6 => Action::Unlink(existing()?),
            7 => Action::Rmdir(existing()?),
            8..10 => Action::Rename(existing()?, any, RenameMode::RenameReplace),
            10 => Action::Rename(existing()?, existing()?, RenameMode::RenameReplace),
            11 | 12 => Action::Rename(existing()?, any, RenameMode::RenameNoreplace),
            13..17 => Action::Append(existing()?),
            17..21 => Action::Fsync(existing()?),
            21..24 => Action::Exchange(existing()?, existing()?),
            24 => whiteout(any)?,
            25 => whiteout(existing()?)?,
            _ => Action::Stat(existing()?),
        })
    }

    /// Returns the result of `action` and the tree afterwards, or `None` if the kernel refuses the
    /// action without asking the file system.
    pub fn after(&self, action: &Action) -> Option<(Result<(), FsError>, Tree)> {
        let mut tree = self.clone();
        let file = |path: &String| match self.0.get(path)?.kind {
            Kind::File(len) => Some((self.0[path].gfid, len)),
            Kind::Directory | Kind::Whiteout => None,
        };
        let is_directory = |path: &String| {
            self.0
                .get(path)
                .is_some_and(|it| it.kind == Kind::Directory)
        };
        let is_occupied = |directory: &str| self.0.keys().any(|it| is_below(it, directory));
        match action {
            Action::Create(path, node) => tree.0.insert(path.clone(), *node).xor(Some(*node)),
            Action::Link(from, to) => {
                file(from)?;
                let node = self.0[from];
                tree.0.insert(to.clone(), node).xor(Some(node))
            }
            Action::Unlink(path) if is_directory(path) => None,
            Action::Unlink(path) => tree.0.remove(path),
            Action::Rmdir(path) if !is_directory(path) => None,
            Action::Rmdir(path) if is_occupied(path) => {
                return Some((Err(FsError::NotEmpty), tree));
            }
            Action::Rmdir(path) => tree.0.remove(path),
            Action::Rename(from, to, _) | Action::Exchange(from, to)
                if is_below(to, from) || is_below(from, to) =>
            {
                None
            }
            Action::Exchange(from, to) if self.0[from].gfid == self.0[to].gfid => None,
            Action::Exchange(from, to) => {
                let (one, other) = (tree.take_subtree(from), tree.take_subtree(to));
                tree.put_subtree(to, one);
                tree.put_subtree(from, other);
                Some(self.0[from])
            }
            Action::Whiteout(from, to, whiteout) => {
                let rename = Action::Rename(from.clone(), to.clone(), RenameMode::RenameReplace);
                let (result, mut tree) = self.after(&rename)?;
                tree.0
                    .extend(result.ok().map(|()| (from.clone(), *whiteout)));
                return Some((result, tree));
            }
            Action::Rename(from, to, mode) => {
                if let Some(old) = self.0.get(to) {
                    let is_same_type = is_directory(from) == is_directory(to);
                    let is_same = old.gfid == self.0[from].gfid;
                    if is_same || !is_same_type || *mode == RenameMode::RenameNoreplace {
                        return None;
                    }
                    if is_occupied(to) {
                        return Some((Err(FsError::NotEmpty), tree));
                    }
                }
                let moved = tree.take_subtree(from);
                tree.put_subtree(to, moved);
                Some(self.0[from])
            }
            Action::Append(path) => {
                let (gfid, len) = file(path)?;
                let links = tree.0.values_mut().filter(|node| node.gfid == gfid);
                links.for_each(|node| node.kind = Kind::File(len + 1));
                Some(self.0[path])
            }
            Action::Fsync(path) | Action::Stat(path) => file(path).map(|_| self.0[path]),
        }?;
        Some((Ok(()), tree))
    }

    /// Removes `top` and everything below it. Returns the nodes with their paths relative to `top`.
    fn take_subtree(&mut self, top: &str) -> Vec<(String, Node)> {
        let taken = self
            .0
            .extract_if(.., |it, _| it == top || is_below(it, top));
        let relative = |(path, node): (String, Node)| (path[top.len()..].to_owned(), node);
        taken.map(relative).collect()
    }

    fn put_subtree(&mut self, top: &str, nodes: Vec<(String, Node)>) {
        let absolute = |(rest, node)| (format!("{top}{rest}"), node);
        self.0.extend(nodes.into_iter().map(absolute));
    }
}
