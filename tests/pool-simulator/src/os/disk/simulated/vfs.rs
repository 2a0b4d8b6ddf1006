//! Mounts, descriptors and the resolution of paths. The calling process is root, and has no umask.

mod attributes;
mod data;
mod names;

use std::collections::BTreeMap;

use rustix::io::{Errno, Result};

use super::file_system::FileSystem;
use super::image::{Inode, InodeId, ROOT};
pub use attributes::{NewTime, XattrMode};
pub use data::Extent;

/// Lower descriptors belong to the real kernel. No descriptor is reused.
pub const FIRST_DESCRIPTOR: i32 = 1 << 30;
pub const OWN_DESCRIPTORS: &[u8] = b"/proc/self/fd/";
const NAME_BYTES_MAX: usize = 255;
const SYMLINKS_MAX: usize = 40;

/// An inode of one of the mounted file systems.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Node {
    pub mount: usize,
    pub id: InodeId,
}

/// A path, and the descriptor at which it begins if it is relative. An empty path means that descriptor.
#[derive(Clone, Copy)]
pub struct Location<'a>(pub i32, pub &'a [u8]);

/// What a symlink at the end of a path means.
#[derive(Clone, Copy, PartialEq)]
pub enum Last {
    Follow,
    NoFollow,
}

pub struct OpenFile {
    pub node: Node,
    pub flags: i32,
    pub position: u64,
    has_lock: bool,
    descriptors: usize,
}

#[derive(Default)]
pub struct Vfs {
    /// Whether the running call has been refused a name.
    pub has_refused: bool,
    /// The first is the root.
    pub mounts: Vec<FileSystem>,
    /// The index of the file system that is mounted on each directory.
    mount_points: BTreeMap<Node, usize>,
    /// For each descriptor, the first one of its open file.
    descriptors: BTreeMap<i32, i32>,
    files: BTreeMap<i32, OpenFile>,
    opened: i32,
}

/// Splits `/proc/self/fd/N/rest`.
pub fn split_own_descriptor(path: &[u8]) -> Option<Location<'_>> {
    let mut parts = path
        .strip_prefix(OWN_DESCRIPTORS)?
        .splitn(2, |it| *it == b'/');
    let descriptor = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    Some(Location(descriptor, parts.next().unwrap_or_default()))
}

fn root_of(mount: usize) -> Node {
    Node { mount, id: ROOT }
}

impl Vfs {
    /// Returns the files and directories that are open.
    pub fn open_nodes(&self) -> impl Iterator<Item = Node> {
        self.files.values().map(|it| it.node)
    }

    pub fn mount(&mut self, point: Node, file_system: FileSystem) {
        self.mount_points.insert(point, self.mounts.len());
        self.mounts.push(file_system);
    }

    /// Takes the file system `mount` off its mount point, and returns that.
    pub fn unmount(&mut self, mount: usize) -> Node {
        let point = self.mount_point_of(root_of(mount)).expect("it is mounted");
        self.mount_points.remove(&point);
        point
    }

    pub fn remount(&mut self, point: Node, mount: usize) {
        self.mount_points.insert(point, mount);
    }

    pub fn inode(&self, node: Node) -> &Inode {
        self.mounts[node.mount].inode(node.id)
    }

    fn mount_point_of(&self, node: Node) -> Option<Node> {
        let mut points = self.mount_points.iter();
        points.find(|it| root_of(*it.1) == node).map(|it| *it.0)
    }

    fn step(&self, directory: Node, name: &[u8]) -> Result<Node> {
        let inode = self.inode(directory);
        let id = match name {
            _ if !inode.attributes.is_dir() => return Err(Errno::NOTDIR),
            _ if self.mounts[directory.mount].is_dead && !name.is_empty() => return Err(Errno::IO),
            _ if name.len() > NAME_BYTES_MAX => return Err(Errno::NAMETOOLONG),
            b"" | b"." => return Ok(directory),
            b".." => match self.mount_point_of(directory) {
                Some(point) => return self.step(point, name),
                None => Some(inode.attributes.parent)
                    .filter(|it| self.mounts[directory.mount].live.inodes.contains_key(it)),
            },
            _ => inode.entry(name),
        };
        let node = Node {
            id: id.ok_or(Errno::NOENT)?,
            ..directory
        };
        Ok(self.mount_points.get(&node).map_or(node, |it| root_of(*it)))
    }

    fn walk(&self, start: Node, path: &[u8], last: Last, depth: usize) -> Result<Node> {
        let mut node = if path.starts_with(b"/") {
            root_of(0)
        } else {
            start
        };
        let mut names = path.split(|it| *it == b'/').peekable();
        while let Some(name) = names.next().filter(|_| !path.is_empty()) {
            let next = self.step(node, name)?;
            let attributes = &self.inode(next).attributes;
            let follows = last == Last::Follow || names.peek().is_some();
            node = match attributes.kind() == libc::S_IFLNK && follows {
                true if depth == SYMLINKS_MAX => return Err(Errno::LOOP),
                true => self.walk(node, &attributes.target, Last::Follow, depth + 1)?,
                false => next,
            };
        }
        Ok(node)
    }

    pub fn resolve(&self, location: Location<'_>, last: Last) -> Result<Node> {
        let Location(descriptor, path) = split_own_descriptor(location.1).unwrap_or(location);
        let start = match path.starts_with(b"/") {
            true => root_of(0),
            false => self.file(descriptor)?.node,
        };
        self.walk(start, path, last, 0)
    }

    /// Returns the directory of the last name in `location`, that name, and what it denotes.
    fn resolve_name<'a>(&self, location: Location<'a>) -> Result<(Node, &'a [u8], Option<Node>)> {
        let Location(descriptor, mut path) = location;
        while let [rest @ .., b'/'] = path {
            path = rest;
        }
        let at = path
            .iter()
            .rposition(|it| *it == b'/')
            .map_or(0, |it| it + 1);
        let (above, name) = path.split_at(at);
        let directory = self.resolve(Location(descriptor, above), Last::Follow)?;
        let found = match self.step(directory, name) {
            _ if name.is_empty() => return Err(Errno::NOENT),
            Err(Errno::NOENT) if self.inode(directory).attributes.links > 0 => None,
            found => Some(found?),
        };
        Ok((directory, name, found))
    }

    /// Returns the absolute path of a directory.
    pub fn path_of(&self, directory: Node) -> Result<Vec<u8>> {
        if directory == root_of(0) {
            return Ok(Vec::new());
        }
        let directory = self.mount_point_of(directory).unwrap_or(directory);
        let parent = self.step(directory, b"..")?;
        let mut entries = self.inode(parent).entries.values();
        let (name, _) = entries
            .find(|it| it.1 == directory.id)
            .ok_or(Errno::NOENT)?;
        Ok([&self.path_of(parent)?[..], b"/", name].concat())
    }

    pub fn file(&self, descriptor: i32) -> Result<&OpenFile> {
        Ok(&self.files[self.descriptors.get(&descriptor).ok_or(Errno::BADF)?])
    }

    pub fn file_mut(&mut self, descriptor: i32) -> Result<&mut OpenFile> {
        let first = self.descriptors.get(&descriptor).ok_or(Errno::BADF)?;
        Ok(self.files.get_mut(first).expect("the file is open"))
    }

    fn new_descriptor(&mut self) -> i32 {
        self.opened += 1;
        FIRST_DESCRIPTOR + self.opened
    }

    pub fn open_node(&mut self, node: Node, flags: i32) -> i32 {
        let descriptor = self.new_descriptor();
        self.mounts[node.mount].hold(node.id);
        let file = OpenFile {
            node,
            flags,
            position: 0,
            has_lock: false,
            descriptors: 1,
        };
        self.files.insert(descriptor, file);
        self.descriptors.insert(descriptor, descriptor);
        descriptor
    }

    pub fn duplicate(&mut self, descriptor: i32) -> Result<i32> {
        self.file_mut(descriptor)?.descriptors += 1;
        let new = self.new_descriptor();
        self.descriptors.insert(new, self.descriptors[&descriptor]);
        Ok(new)
    }

    pub fn close(&mut self, descriptor: i32) -> Result<()> {
        self.file_mut(descriptor)?.descriptors -= 1;
        let first = self.descriptors.remove(&descriptor).expect("it is open");
        if self.files[&first].descriptors == 0 {
            let node = self.files.remove(&first).expect("it is open").node;
            self.mounts[node.mount].release(node.id);
        }
        Ok(())
    }

    /// Closes all descriptors of the file system `mount`.
    pub fn close_all(&mut self, mount: usize) {
        let all = self.descriptors.iter();
        let affected = all.filter(|it| self.files[it.1].node.mount == mount);
        for descriptor in Vec::from_iter(affected.map(|it| *it.0)) {
            self.close(descriptor).expect("it is open");
        }
    }

    /// Implements flock(2). Every lock is exclusive, and none waits.
    pub fn lock(&mut self, descriptor: i32, operation: i32) -> Result<()> {
        let (node, wants_lock) = (self.file(descriptor)?.node, operation & libc::LOCK_UN == 0);
        self.file_mut(descriptor)?.has_lock = false;
        if wants_lock && self.files.values().any(|it| it.has_lock && it.node == node) {
            assert_ne!(operation & libc::LOCK_NB, 0, "flock would wait");
            return Err(Errno::WOULDBLOCK);
        }
        self.file_mut(descriptor)?.has_lock = wants_lock;
        Ok(())
    }
}
