//! An in-memory reference model of names, file types, contents and links. It applies the POSIX
//! effect of each successful operation, so it cannot share a bug with the disk. Permissions and
//! error codes are not modelled; the disk is the reference for those.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, RenameFlags};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

use super::executor::{Outcome, ReturnValue};
use super::op::{Action, NodeType, OpenMode, RelPath, SLOTS};
use super::snapshot::Snapshot;

/// Maximum number of symlinks followed in one path.
const LINKS_MAX: usize = 40;

/// Index of a node.
type Id = usize;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Node {
    Dir(BTreeMap<String, Id>),
    File(Vec<u8>),
    Symlink(&'static str),
    Special(u32),
}

/// The expected directory tree and open files.
#[derive(Debug)]
pub struct ReferenceModel {
    /// Node 0 is the root. Unlinked nodes are kept, because they may still be open.
    nodes: Vec<Node>,
    slots: [Option<(Id, OpenMode)>; SLOTS],
}

/// A directory entry, and the node that it refers to if it exists.
struct Dentry {
    dir: Id,
    name: String,
    id: Option<Id>,
}

impl Default for ReferenceModel {
    fn default() -> Self {
        ReferenceModel {
            nodes: vec![Node::Dir(BTreeMap::new())],
            slots: [None; SLOTS],
        }
    }
}

impl ReferenceModel {
    /// Applies a successful operation to the model, and checks the value that it returned.
    ///
    /// # Errors
    /// Fails if the operation cannot have succeeded or returned the wrong value.
    pub fn apply(&mut self, act: &Action, returned: &ReturnValue) -> Result<(), String> {
        match act {
            Action::Mkdir { at, .. } => self.create(at, Node::Dir(BTreeMap::new())),
            Action::Symlink { at, target } => self.create(at, Node::Symlink(target)),
            Action::Mknod { at, special, .. } => self.create(
                at,
                match special {
                    NodeType::File => Node::File(Vec::new()),
                    NodeType::Fifo => Node::Special(0o010_000),
                    NodeType::Socket => Node::Special(0o140_000),
                    NodeType::Device | NodeType::Whiteout => Node::Special(0o020_000),
                },
            ),
            Action::Link { from, to } => {
                let id = self.existing(from, TrailingSymlink::NoFollow)?.1;
                self.link(to, id)
            }
            Action::Rename { from, to, flags } => self.rename(from, to, *flags),
            Action::Unlink { at } | Action::Rmdir { at } => self.remove(at),
            Action::List { at } => self.list(at, returned),
            Action::Resize { at, len } => {
                let id = self.existing(at, TrailingSymlink::Follow)?.1;
                self.content(id)?.resize(*len as usize, 0);
                Ok(())
            }
            Action::Open { slot, at, how, .. } => self.open(*slot, at, *how),
            Action::Close { slot } => {
                self.slots[*slot] = None;
                Ok(())
            }
            Action::Chmod { .. }
            | Action::Chown { .. }
            | Action::Utimens { .. }
            | Action::SetXattr { .. }
            | Action::RemoveXattr { .. }
            | Action::SetAcl { .. }
            | Action::Outage(_) => Ok(()),
            _ => self.apply_to_open_file(act, returned),
        }
    }

    /// Compares a snapshot with the model, and returns one message per differing path.
    pub fn differences(&self, snapshot: &Snapshot) -> Vec<String> {
        let mut expected = BTreeMap::new();
        self.walk(0, PathBuf::new(), &mut expected);
        let mut links: BTreeMap<Id, u64> = BTreeMap::new();
        for id in expected.values() {
            *links.entry(*id).or_default() += 1;
        }
        let mut lines = Vec::new();
        for (path, id) in &expected {
            match snapshot.objects.get(path) {
                None => lines.push(format!("{path:?} is missing")),
                Some(object) => {
                    let node = &self.nodes[*id];
                    let (kind, size, content, target) = match node {
                        Node::Dir(_) => (0o040_000, 0, 0, ""),
                        Node::File(bytes) => (0o100_000, bytes.len(), xxh3_64(bytes), ""),
                        Node::Symlink(target) => (0o120_000, target.len(), 0, *target),
                        Node::Special(kind) => (*kind, 0, 0, ""),
                    };
                    let nlink = match node {
                        Node::Dir(entries) => 2 + self.count_subdirectories(entries),
                        _ => links[id],
                    };
                    let must = (kind, size as u64, content, Path::new(target), nlink);
                    let is = (
                        object.mode & 0o170_000,
                        object.size,
                        object.content_hash,
                        object.target.as_path(),
                        object.nlink,
                    );
                    if must != is {
                        lines.push(format!("{path:?} should be {must:x?} but is {is:x?}"));
                    }
                }
            }
        }
        let unexpected = snapshot
            .objects
            .keys()
            .filter(|path| !expected.contains_key(*path));
        lines.extend(unexpected.map(|path| format!("{path:?} should not exist")));
        lines
    }

    fn walk(&self, id: Id, path: PathBuf, into: &mut BTreeMap<PathBuf, Id>) {
        if let Node::Dir(entries) = &self.nodes[id] {
            for (name, below) in entries {
                self.walk(*below, path.join(name), into);
            }
        }
        into.insert(path, id);
    }

    fn count_subdirectories(&self, entries: &BTreeMap<String, Id>) -> u64 {
        let directories = entries
            .values()
            .filter(|id| matches!(self.nodes[**id], Node::Dir(_)));
        directories.count() as u64
    }

    fn entries(&self, id: Id) -> Option<&BTreeMap<String, Id>> {
        match self.nodes.get(id) {
            Some(Node::Dir(entries)) => Some(entries),
            _ => None,
        }
    }

    fn entries_mut(&mut self, id: Id) -> &mut BTreeMap<String, Id> {
        match &mut self.nodes[id] {
            Node::Dir(entries) => entries,
            other => unreachable!("{other:?} is not a directory"),
        }
    }

    fn content(&mut self, id: Id) -> Result<&mut Vec<u8>, String> {
        match &mut self.nodes[id] {
            Node::File(bytes) => Ok(bytes),
            other => Err(format!("{other:?} is not a regular file")),
        }
    }

    /// Resolves a path to its final directory entry, which need not exist. `last` says whether to
    /// follow a trailing symlink. Fails if the parent directory cannot be resolved.
    fn resolve(&self, spot: &RelPath, last: TrailingSymlink) -> Result<Dentry, String> {
        let mut left: Vec<String> = spot.names().map(str::to_owned).collect();
        left.reverse();
        let (mut dir, mut links) = (0, 0);
        while let Some(name) = left.pop() {
            let entries = self
                .entries(dir)
                .ok_or("a path component is not a directory")?;
            let id = entries.get(&name).copied();
            match id.map(|id| &self.nodes[id]) {
                Some(Node::Symlink(target))
                    if !left.is_empty() || last == TrailingSymlink::Follow =>
                {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err("too many levels of symbolic links".to_owned());
                    }
                    left.extend(target.split('/').rev().map(str::to_owned));
                }
                _ if left.is_empty() => return Ok(Dentry { dir, name, id }),
                _ => dir = id.ok_or("a path component does not exist")?,
            }
        }
        Err("empty path".to_owned())
    }

    fn existing(&self, spot: &RelPath, last: TrailingSymlink) -> Result<(Dentry, Id), String> {
        let dentry = self.resolve(spot, last)?;
        let id = dentry
            .id
            .ok_or_else(|| format!("{spot:?} does not exist"))?;
        Ok((dentry, id))
    }

    fn link(&mut self, at: &RelPath, id: Id) -> Result<(), String> {
        let dentry = self.resolve(at, TrailingSymlink::NoFollow)?;
        if dentry.id.is_some() {
            return Err(format!("{at:?} already exists"));
        }
        self.entries_mut(dentry.dir).insert(dentry.name, id);
        Ok(())
    }

    fn create(&mut self, at: &RelPath, node: Node) -> Result<(), String> {
        self.nodes.push(node);
        self.link(at, self.nodes.len() - 1)
    }

    fn remove(&mut self, at: &RelPath) -> Result<(), String> {
        let (dentry, id) = self.existing(at, TrailingSymlink::NoFollow)?;
        if self.entries(id).is_some_and(|entries| !entries.is_empty()) {
            return Err(format!("{at:?} is not empty"));
        }
        self.entries_mut(dentry.dir).remove(&dentry.name);
        Ok(())
    }

    fn rename(&mut self, from: &RelPath, to: &RelPath, flags: RenameFlags) -> Result<(), String> {
        let (old, id) = self.existing(from, TrailingSymlink::NoFollow)?;
        let new = self.resolve(to, TrailingSymlink::NoFollow)?;
        if new.id.is_some() && flags.contains(RenameFlags::NOREPLACE) {
            return Err(format!("{to:?} already exists"));
        }
        if new.id == Some(id) {
            return Ok(());
        }
        if flags.contains(RenameFlags::EXCHANGE) {
            let other = new.id.ok_or_else(|| format!("{to:?} does not exist"))?;
            self.entries_mut(old.dir).insert(old.name, other);
        } else {
            self.entries_mut(old.dir).remove(&old.name);
            if flags.contains(RenameFlags::WHITEOUT) {
                self.create(from, Node::Special(0o020_000))?;
            }
        }
        self.entries_mut(new.dir).insert(new.name, id);
        Ok(())
    }

    fn list(&self, at: &RelPath, returned: &ReturnValue) -> Result<(), String> {
        let id = self.existing(at, TrailingSymlink::Follow)?.1;
        let entries = self.entries(id).ok_or("listed a non-directory")?;
        let names = entries.keys().map(|name| name.into()).collect();
        check_returned(returned, &ReturnValue::Names(names))
    }

    fn open(&mut self, slot: usize, at: &RelPath, how: OpenMode) -> Result<(), String> {
        let last = if how == OpenMode::CreateNew {
            TrailingSymlink::NoFollow
        } else {
            TrailingSymlink::Follow
        };
        let dentry = self.resolve(at, last)?;
        let id = match (dentry.id, how) {
            (Some(_), OpenMode::CreateNew) => return Err(format!("{at:?} already exists")),
            (Some(id), _) => id,
            (None, OpenMode::Append | OpenMode::Create | OpenMode::CreateNew) => {
                self.nodes.push(Node::File(Vec::new()));
                let id = self.nodes.len() - 1;
                self.entries_mut(dentry.dir).insert(dentry.name, id);
                id
            }
            (None, OpenMode::Read | OpenMode::Write | OpenMode::Truncate) => {
                return Err(format!("{at:?} does not exist"));
            }
        };
        if how == OpenMode::Truncate {
            self.content(id)?.clear();
        }
        self.slots[slot] = Some((id, how));
        Ok(())
    }

    fn apply_to_open_file(&mut self, act: &Action, returned: &ReturnValue) -> Result<(), String> {
        match act {
            Action::Read { slot, offset, len } => {
                let bytes = self.content(self.slot(*slot)?.0)?;
                let from = (*offset as usize).min(bytes.len());
                let to = (from + *len as usize).min(bytes.len());
                check_returned(returned, &ReturnValue::Bytes(bytes[from..to].to_vec()))
            }
            Action::Write {
                slot,
                offset,
                len,
                fill,
            } => {
                let (id, how) = self.slot(*slot)?;
                let content = self.content(id)?;
                let offset = if how == OpenMode::Append {
                    content.len()
                } else {
                    *offset as usize
                };
                write(content, offset, &vec![*fill; *len as usize]);
                check_returned(returned, &ReturnValue::Number(u64::from(*len)))
            }
            Action::Store {
                slot,
                offset,
                len,
                fill,
            } => {
                let content = self.content(self.slot(*slot)?.0)?;
                let from = (*offset as usize).min(content.len());
                let to = (from + *len as usize).min(content.len());
                content[from..to].fill(*fill);
                check_returned(returned, &ReturnValue::Number((to - from) as u64))
            }
            Action::Truncate { slot, len } => {
                let id = self.slot(*slot)?.0;
                self.content(id)?.resize(*len as usize, 0);
                Ok(())
            }
            Action::Allocate {
                slot,
                flags,
                offset,
                len,
            } => {
                let content = self.content(self.slot(*slot)?.0)?;
                allocate(content, *flags, *offset as usize, *len as usize);
                Ok(())
            }
            Action::Copy {
                from,
                to,
                from_offset,
                to_offset,
                len,
            } => {
                let source = self.content(self.slot(*from)?.0)?;
                let start = (*from_offset as usize).min(source.len());
                let end = (start + *len as usize).min(source.len());
                let bytes = source[start..end].to_vec();
                let target = self.content(self.slot(*to)?.0)?;
                write(target, *to_offset as usize, &bytes);
                check_returned(returned, &ReturnValue::Number(bytes.len() as u64))
            }
            Action::SeekData { slot, offset } => self.check_seek(*slot, *offset, returned, true),
            Action::SeekHole { slot, offset } => self.check_seek(*slot, *offset, returned, false),
            _ => Ok(()),
        }
    }

    /// Checks the offset returned by `SEEK_DATA` (if `data` is set) or `SEEK_HOLE`. Bytes skipped
    /// to reach data must be zero; a hole must start at a zero byte or at EOF.
    fn check_seek(
        &mut self,
        slot: usize,
        offset: u32,
        returned: &ReturnValue,
        data: bool,
    ) -> Result<(), String> {
        let ReturnValue::Number(found) = returned else {
            return Err(format!("{returned:?} is not an offset"));
        };
        let bytes = self.content(self.slot(slot)?.0)?;
        let (from, found) = (offset as usize, *found as usize);
        let zero = |from: usize, to: usize| {
            let to = to.min(bytes.len());
            bytes[from.min(to)..to].iter().all(|byte| *byte == 0)
        };
        let right = found >= from
            && found <= bytes.len()
            && if data {
                zero(from, found)
            } else {
                zero(found, found + 1)
            };
        if right {
            Ok(())
        } else {
            Err(format!(
                "{found} is not a valid seek result from offset {from}"
            ))
        }
    }

    /// Returns whether `outcome` is a valid result of the `SEEK_DATA` or `SEEK_HOLE` operation
    /// `act`; `false` for any other operation.
    ///
    /// In allocated but unwritten space, a file system reports data where a page is cached and a
    /// hole elsewhere, so two replicas may differ.
    pub fn is_valid_seek_result(&mut self, act: &Action, outcome: &Outcome) -> bool {
        let (Action::SeekData { slot, offset } | Action::SeekHole { slot, offset }) = act else {
            return false;
        };
        match outcome {
            Ok(returned) => self.apply(act, returned).is_ok(),
            Err(Errno::NXIO) => {
                let content = self.slot(*slot).and_then(|(id, _)| self.content(id));
                content.is_ok_and(|bytes| {
                    let rest = bytes.get(*offset as usize..).unwrap_or_default();
                    match act {
                        Action::SeekData { .. } => rest.iter().all(|byte| *byte == 0),
                        _ => rest.is_empty(),
                    }
                })
            }
            Err(_) => false,
        }
    }

    fn slot(&self, slot: usize) -> Result<(Id, OpenMode), String> {
        self.slots[slot].ok_or_else(|| format!("no file is open in slot {slot}"))
    }
}

/// Whether to follow a symlink in the last component of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrailingSymlink {
    Follow,
    NoFollow,
}

fn check_returned(returned: &ReturnValue, must: &ReturnValue) -> Result<(), String> {
    if returned == must {
        Ok(())
    } else {
        Err("the returned value differs from the model".to_owned())
    }
}

fn write(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset..end].copy_from_slice(bytes);
}

fn allocate(content: &mut Vec<u8>, flags: FallocateFlags, offset: usize, len: usize) {
    let end = offset + len;
    if !flags.contains(FallocateFlags::KEEP_SIZE) && content.len() < end {
        content.resize(end, 0);
    }
    if flags.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE) {
        let end = end.min(content.len());
        content[offset.min(end)..end].fill(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::generate::setup_ops;

    /// The file has 10,000 bytes written and 20,000 allocated.
    #[test]
    fn unwritten_extents_may_be_data_or_holes_but_written_ones_are_data() {
        let mut memory = ReferenceModel::default();
        let flags = FallocateFlags::empty();
        let (slot, offset, len) = (0, 0, 20_000);
        let allocate = Action::Allocate {
            slot,
            flags,
            offset,
            len,
        };
        for act in setup_ops().iter().map(|op| &op.action).chain([&allocate]) {
            let returned = match act {
                Action::Write { len, .. } => ReturnValue::Number(u64::from(*len)),
                _ => ReturnValue::Done,
            };
            memory
                .apply(act, &returned)
                .expect("the setup operation is valid");
        }
        let mut may = |offset, outcome| {
            let act = Action::SeekData { slot, offset };
            memory.is_valid_seek_result(&act, &outcome)
        };
        assert!(may(12_000, Ok(ReturnValue::Number(12_000))));
        assert!(may(12_000, Err(Errno::NXIO)));
        assert!(may(9_999, Ok(ReturnValue::Number(9_999))));
        assert!(!may(9_999, Ok(ReturnValue::Number(10_000))));
        assert!(!may(9_999, Err(Errno::NXIO)));
        assert!(!may(12_000, Ok(ReturnValue::Number(30_000))));
        assert!(!may(12_000, Err(Errno::IO)));
    }
}
