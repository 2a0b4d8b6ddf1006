//! The system calls that create, remove and list names.

use std::collections::BTreeMap;

use rustix::io::{Errno, Result};

use super::super::file_system::FileSystem;
use super::super::image::{Attributes, BLOCK_BYTES, Change, InodeId, ROOT, entry_bytes};
use super::super::journal::Transaction;
use super::{Last, Location, Node, Vfs};
use crate::os::disk::Refusal;

/// Collects the changes of one call, which may touch an inode in several roles.
struct Edit<'a> {
    file_system: &'a FileSystem,
    attributes: BTreeMap<InodeId, Attributes>,
    others: Transaction,
    new_blocks: u64,
}

impl<'a> Edit<'a> {
    fn of(file_system: &'a FileSystem) -> Self {
        Edit {
            file_system,
            attributes: BTreeMap::new(),
            others: Vec::new(),
            new_blocks: 0,
        }
    }

    /// Returns the attributes of `id`, with a new ctime.
    fn change(&mut self, id: InodeId) -> &mut Attributes {
        let entry = self.attributes.entry(id);
        entry.or_insert_with(|| self.file_system.changed(id))
    }

    fn set_entry(&mut self, directory: InodeId, name: &[u8], target: Option<InodeId>) {
        let attributes = self.change(directory);
        attributes.mtime = attributes.ctime;
        let change = Change::Entry(name.to_vec(), target);
        self.others.push((directory, change));
    }

    /// Makes room for `name`. A directory never shrinks.
    fn grow(&mut self, directory: InodeId, name: &[u8]) -> Result<()> {
        let inode = self.file_system.inode(directory);
        if inode.entry_bytes + entry_bytes(name) <= inode.size {
            return Ok(());
        }
        if inode.size >= self.file_system.directory_bytes_max {
            return Err(Errno::NOSPC);
        }
        self.add_block(directory, inode.size);
        Ok(())
    }

    fn add_block(&mut self, directory: InodeId, size: u64) {
        let blocks = 0..size / BLOCK_BYTES + 1;
        let changes = [Change::Allocate(blocks), Change::Size(size + BLOCK_BYTES)];
        self.others.extend(changes.map(|it| (directory, it)));
        self.new_blocks += 1;
    }

    /// Counts a new name of `id` in `directory`.
    fn link(&mut self, directory: InodeId, name: &[u8], id: InodeId) {
        self.set_entry(directory, name, Some(id));
        let attributes = self.change(id);
        attributes.links += 1;
        if attributes.is_dir() {
            (attributes.links, attributes.parent) = (2, directory);
            self.change(directory).links += 1;
        }
    }

    fn unlink(&mut self, directory: InodeId, name: &[u8], id: InodeId) {
        self.set_entry(directory, name, None);
        let attributes = self.change(id);
        attributes.links -= 1;
        if attributes.is_dir() {
            attributes.links = 0;
            self.change(directory).links -= 1;
        }
    }

    fn finish(self) -> Result<Transaction> {
        self.file_system.check_space(self.new_blocks)?;
        let attributes = self.attributes.into_iter();
        let attributes = attributes.map(|(id, it)| (id, Change::Attributes(it)));
        Ok(Vec::from_iter(attributes.chain(self.others)))
    }
}

impl Vfs {
    fn check_new_name(&mut self, directory: Node, name: &[u8]) -> Result<()> {
        let is_own = || {
            let path = self
                .path_of(directory)
                .map(|it| [&it, &b"/"[..], name].concat());
            path.is_ok_and(|it| it.windows(8).any(|it| it == b"/.mortar"))
        };
        let file_system = &self.mounts[directory.mount];
        let room = file_system.full_directories.get(&directory.id);
        let error = match file_system.refusal {
            _ if room.is_some_and(|it| !it.contains(name)) => Errno::NOSPC,
            Some(Refusal::Xattrs | Refusal::Owners) | None => return Ok(()),
            Some(_) if is_own() => return Ok(()),
            Some(Refusal::Names) => Errno::NOSPC,
            Some(Refusal::Immutable) => Errno::PERM,
            Some(Refusal::OneName) => Errno::NOENT,
        };
        self.mounts[directory.mount]
            .refusal
            .take_if(|it| *it == Refusal::OneName);
        self.has_refused = true;
        Err(error)
    }

    /// Implements mkdir, mknod and symlink.
    pub fn create(
        &mut self,
        at: Location<'_>,
        mode: u32,
        rdev: u64,
        target: &[u8],
    ) -> Result<Node> {
        let (directory, name, None) = self.resolve_name(at)? else {
            return Err(Errno::EXIST);
        };
        self.check_new_name(directory, name)?;
        let file_system = &mut self.mounts[directory.mount];
        if target.len() > file_system.format.symlink_bytes_max() {
            return Err(Errno::NAMETOOLONG);
        }
        let (id, mut new) = file_system.new_inode(mode)?;
        (new.rdev, new.target) = (rdev, target.into());
        new.inherit(&file_system.inode(directory.id).attributes);
        let mut edit = Edit::of(file_system);
        edit.new_blocks += new.blocks();
        match new.kind() {
            libc::S_IFDIR => edit.add_block(id, 0),
            _ => edit.others.push((id, Change::Size(target.len() as u64))),
        }
        edit.attributes.insert(id, new);
        edit.grow(directory.id, name)?;
        edit.link(directory.id, name, id);
        let transaction = edit.finish()?;
        file_system.commit(transaction);
        Ok(Node { id, ..directory })
    }

    pub fn open(&mut self, at: Location<'_>, flags: i32, mode: u32) -> Result<i32> {
        let has = |wanted| flags & wanted == wanted;
        let mode = libc::S_IFREG | mode & 0o7777;
        let last = match has(libc::O_NOFOLLOW) || has(libc::O_CREAT | libc::O_EXCL) {
            true => Last::NoFollow,
            false => Last::Follow,
        };
        let node = match self.resolve(at, last) {
            Err(Errno::NOENT) if has(libc::O_CREAT) => {
                let node = self.create(at, mode, 0, b"")?;
                return Ok(self.open_node(node, flags));
            }
            found => found?,
        };
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        match self.inode(node).attributes.kind() {
            _ if has(libc::O_CREAT | libc::O_EXCL) => return Err(Errno::EXIST),
            libc::S_IFDIR if has(libc::O_TMPFILE) => return self.open_unnamed(node, flags, mode),
            libc::S_IFDIR if writes || has(libc::O_CREAT) => return Err(Errno::ISDIR),
            libc::S_IFDIR => {}
            _ if has(libc::O_DIRECTORY) => return Err(Errno::NOTDIR),
            _ if has(libc::O_PATH) => {}
            libc::S_IFREG if has(libc::O_TRUNC) => self.truncate(node, 0)?,
            libc::S_IFREG => {}
            libc::S_IFLNK => return Err(Errno::LOOP),
            libc::S_IFIFO if !writes => {}
            _ => return Err(Errno::NXIO),
        }
        Ok(self.open_node(node, flags))
    }

    fn open_unnamed(&mut self, directory: Node, flags: i32, mode: u32) -> Result<i32> {
        let file_system = &mut self.mounts[directory.mount];
        let (id, mut new) = file_system.new_inode(mode)?;
        new.inherit(&file_system.inode(directory.id).attributes);
        let descriptor = self.open_node(Node { id, ..directory }, flags);
        self.mounts[directory.mount].commit(vec![(id, Change::Attributes(new))]);
        Ok(descriptor)
    }

    pub fn link(&mut self, from: Location<'_>, last: Last, to: Location<'_>) -> Result<()> {
        let node = self.resolve(from, last)?;
        let (directory, name, None) = self.resolve_name(to)? else {
            return Err(Errno::EXIST);
        };
        self.check_new_name(directory, name)?;
        let is_unnamed = self.files.values().any(|it| {
            it.node == node && it.flags & (libc::O_TMPFILE | libc::O_EXCL) == libc::O_TMPFILE
        });
        let file_system = &mut self.mounts[node.mount];
        match &file_system.inode(node.id).attributes {
            _ if node.mount != directory.mount => return Err(Errno::XDEV),
            it if it.is_dir() => return Err(Errno::PERM),
            it if it.links == 0 && !is_unnamed => return Err(Errno::NOENT),
            it if it.links >= file_system.format.links_max() => return Err(Errno::MLINK),
            _ => {}
        }
        let mut edit = Edit::of(file_system);
        edit.grow(directory.id, name)?;
        edit.link(directory.id, name, node.id);
        let transaction = edit.finish()?;
        file_system.commit(transaction);
        Ok(())
    }

    /// Checks that `node` may be removed by a call that expects a directory, or by one that does not.
    fn check_removal(&self, node: Node, expects_dir: bool) -> Result<()> {
        let inode = self.inode(node);
        match (inode.attributes.is_dir(), expects_dir) {
            (true, false) => Err(Errno::ISDIR),
            (false, true) => Err(Errno::NOTDIR),
            _ if node.id == ROOT => Err(Errno::BUSY),
            _ if !inode.entries.is_empty() => Err(Errno::NOTEMPTY),
            _ => Ok(()),
        }
    }

    pub fn unlink(&mut self, at: Location<'_>, flags: i32) -> Result<()> {
        let (directory, name, node) = self.resolve_name(at)?;
        let node = node.ok_or(Errno::NOENT)?;
        self.check_removal(node, flags & libc::AT_REMOVEDIR != 0)?;
        let mut edit = Edit::of(&self.mounts[node.mount]);
        edit.unlink(directory.id, name, node.id);
        let transaction = edit.finish()?;
        self.mounts[node.mount].commit(transaction);
        Ok(())
    }

    fn contains(&self, ancestor: Node, mut directory: Node) -> bool {
        while directory != ancestor && directory.id != ROOT {
            directory.id = self.inode(directory).attributes.parent;
        }
        directory == ancestor
    }

    pub fn rename(&mut self, from: Location<'_>, to: Location<'_>, flags: u32) -> Result<()> {
        assert_eq!(
            flags & libc::RENAME_WHITEOUT,
            0,
            "whiteouts are not simulated"
        );
        let exchanges = flags & libc::RENAME_EXCHANGE != 0;
        let (old_directory, old_name, moved) = self.resolve_name(from)?;
        let (new_directory, new_name, replaced) = self.resolve_name(to)?;
        if old_directory.mount != new_directory.mount {
            return Err(Errno::XDEV);
        }
        let moved = moved.ok_or(Errno::NOENT)?;
        match replaced {
            Some(_) if flags & libc::RENAME_NOREPLACE != 0 => return Err(Errno::EXIST),
            None if exchanges => return Err(Errno::NOENT),
            _ if self.contains(moved, new_directory) => return Err(Errno::INVAL),
            Some(it) if self.contains(it, old_directory) && exchanges => return Err(Errno::INVAL),
            Some(it) if self.contains(it, old_directory) => return Err(Errno::NOTEMPTY),
            Some(it) if it == moved => return Ok(()),
            Some(it) if !exchanges => {
                self.check_removal(it, self.inode(moved).attributes.is_dir())?
            }
            Some(_) => {}
            None => self.check_new_name(new_directory, new_name)?,
        }
        let mut edit = Edit::of(&self.mounts[moved.mount]);
        edit.unlink(old_directory.id, old_name, moved.id);
        match replaced {
            Some(it) => edit.unlink(new_directory.id, new_name, it.id),
            None => edit.grow(new_directory.id, new_name)?,
        }
        let returned = replaced.filter(|_| exchanges);
        let moves = [(new_directory, new_name, moved)].into_iter();
        for (directory, name, node) in moves.chain(returned.map(|it| (old_directory, old_name, it)))
        {
            edit.link(directory.id, name, node.id);
            // A directory keeps its subdirectories.
            edit.change(node.id).links = self.inode(node).attributes.links;
        }
        let transaction = edit.finish()?;
        self.mounts[moved.mount].commit(transaction);
        Ok(())
    }

    /// Passes the next entries of a directory to `take`, each with the position after it, until that declines one.
    pub fn list(
        &mut self,
        descriptor: i32,
        mut take: impl FnMut(&[u8], &Attributes, u64) -> bool,
    ) -> Result<()> {
        let file = self.file(descriptor)?;
        let (file_system, mut position) = (&self.mounts[file.node.mount], file.position);
        let inode = self.inode(file.node);
        match &inode.attributes {
            it if !it.is_dir() => return Err(Errno::NOTDIR),
            it if it.links == 0 => return Err(Errno::NOENT),
            _ => {}
        }
        let dots = [
            (0, &b"."[..], file.node.id),
            (1, b"..", inode.attributes.parent),
        ];
        let entries = inode.entries.range(position..);
        let entries = entries.map(|(at, (name, id))| (*at, &name[..], *id));
        for (at, name, id) in dots
            .into_iter()
            .skip(position.min(2) as usize)
            .chain(entries)
        {
            if !take(name, &file_system.inode(id).attributes, at + 1) {
                break;
            }
            position = at + 1;
        }
        self.file_mut(descriptor)?.position = position;
        Ok(())
    }
}
