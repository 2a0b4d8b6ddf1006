//! What a local disk would hold, and how that compares with a mount.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use mortar_common::FsError;

use crate::kernel::{App, Failed};
use crate::snapshots::Image;

/// An object of the model.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Id(usize);

impl Id {
    pub const ROOT: Id = Id(0);
}

/// All that an object has, except for its names and times.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Inode {
    /// The file type and the permissions.
    pub mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    pub xattrs: BTreeMap<String, Vec<u8>>,
    /// The content of a file, or the target of a symlink.
    pub data: Vec<u8>,
}

/// The tree after some call. Its paths are empty for the root, and otherwise begin with a slash.
#[derive(Clone)]
pub struct State {
    /// By [`Id`]. An object stays when it has lost its last name.
    inodes: Vec<Arc<Inode>>,
    /// By directory and name.
    pub entries: BTreeMap<(Id, String), Id>,
    /// The files that were open when the call began.
    pub open: Vec<Id>,
}

/// An object as a mount shows it, with all that is below it.
pub struct Seen {
    pub inode: Inode,
    pub ino: u64,
    pub links: u32,
    /// `None` stands for an entry whose object does not exist.
    pub entries: BTreeMap<String, Option<Seen>>,
}

impl Inode {
    pub fn new(mode: u32) -> Inode {
        Inode {
            mode,
            ..Inode::default()
        }
    }

    pub fn file_type(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    pub fn is_dir(&self) -> bool {
        self.file_type() == libc::S_IFDIR
    }

    pub fn describe(&self) -> String {
        let summary = |bytes: &Vec<u8>| {
            let sum = BuildHasherDefault::<DefaultHasher>::new().hash_one(bytes) as u32;
            format!("{} bytes with sum {sum:x}", bytes.len())
        };
        let xattrs = BTreeMap::from_iter(self.xattrs.iter().map(|it| (it.0, summary(it.1))));
        format!(
            "mode {:o}, owner {:?}, {}, xattrs {xattrs:?}",
            self.mode,
            self.owner,
            summary(&self.data)
        )
    }
}

impl State {
    pub fn empty() -> State {
        State {
            inodes: vec![Arc::new(Inode::new(libc::S_IFDIR | 0o755))],
            entries: BTreeMap::new(),
            open: Vec::new(),
        }
    }

    /// Returns the size of the largest file that has a name or is open.
    pub fn largest_file(&self) -> u64 {
        let ids = self.entries.values().chain(&self.open);
        ids.map(|it| self.inode(*it).data.len() as u64)
            .max()
            .unwrap_or(0)
    }

    /// Returns `None` if the object is created by a later call.
    pub fn get(&self, id: Id) -> Option<&Inode> {
        self.inodes.get(id.0).map(|it| &**it)
    }

    pub fn inode(&self, id: Id) -> &Inode {
        &self.inodes[id.0]
    }

    pub fn inode_mut(&mut self, id: Id) -> &mut Inode {
        Arc::make_mut(&mut self.inodes[id.0])
    }

    /// Returns the id that the next [`State::add`] assigns.
    pub fn next_id(&self) -> Id {
        Id(self.inodes.len())
    }

    /// Adds an object without a name.
    pub fn add(&mut self, inode: Inode) -> Id {
        let id = self.next_id();
        self.inodes.push(Arc::new(inode));
        id
    }

    pub fn children(&self, dir: Id) -> impl Iterator<Item = (&String, Id)> {
        let all = self.entries.range((dir, String::new())..);
        all.take_while(move |it| it.0.0 == dir)
            .map(|(entry, id)| (&entry.1, *id))
    }

    pub fn links_of(&self, id: Id) -> u32 {
        self.entries.values().filter(|it| **it == id).count() as u32
    }

    pub fn paths(&self) -> BTreeMap<String, Id> {
        let (mut found, mut pending) = (BTreeMap::new(), vec![(String::new(), Id::ROOT)]);
        while let Some((path, id)) = pending.pop() {
            pending.extend(
                self.children(id)
                    .map(|it| (format!("{path}/{}", it.0), it.1)),
            );
            found.insert(path, id);
        }
        found
    }

    pub fn image(&self) -> Image {
        let paths = self.paths().into_iter();
        image_of(paths.map(|(path, id)| (path, id.0 as u64, self.inode(id))))
    }
}

/// Describes objects, each given with a path and its identity, in the order of their paths.
fn image_of<'a>(objects: impl Iterator<Item = (String, u64, &'a Inode)>) -> Image {
    let mut first_names = BTreeMap::new();
    Image::from_iter(objects.map(|(path, identity, inode)| {
        let first = first_names.entry(identity).or_insert(path.clone());
        (path, format!("{}, first named '{first}'", inode.describe()))
    }))
}

impl Seen {
    /// Reads the object at `path`, without what is below it.
    pub fn read_object(app: &App, path: &str) -> Result<Seen, Failed> {
        let attrs = app.stat(path)?;
        let mut inode = Inode::new(attrs.mode);
        inode.owner = (attrs.uid, attrs.gid);
        match attrs.file_type() {
            libc::S_IFREG => inode.data = app.load(path)?,
            libc::S_IFLNK => inode.data = app.read_link(path)?,
            _ => {}
        }
        for name in app.xattr_names(path)? {
            let value = app.xattr(path, &name)?;
            inode.xattrs.insert(name, value);
        }
        Ok(Seen {
            inode,
            ino: attrs.ino,
            links: attrs.nlink,
            entries: BTreeMap::new(),
        })
    }

    pub fn read_tree(app: &App, path: &str) -> Result<Seen, Failed> {
        let mut seen = Seen::read_object(app, path)?;
        if seen.inode.is_dir() {
            for name in app.list(path)? {
                let entry = match Seen::read_tree(app, &format!("{path}/{name}")) {
                    Err(failed) if failed.error == FsError::NotFound => None,
                    outcome => Some(outcome?),
                };
                seen.entries.insert(name, entry);
            }
        }
        Ok(seen)
    }

    /// Returns all entries of the tree, by path.
    pub fn paths(&self) -> BTreeMap<String, Option<&Seen>> {
        let (mut found, mut pending) = (BTreeMap::new(), vec![(String::new(), Some(self))]);
        while let Some((path, seen)) = pending.pop() {
            let entries = seen.into_iter().flat_map(|it| &it.entries);
            pending.extend(entries.map(|it| (format!("{path}/{}", it.0), it.1.as_ref())));
            found.insert(path, seen);
        }
        found
    }

    pub fn image(&self) -> Image {
        let missing = Inode::default();
        image_of(self.paths().into_iter().map(|(path, seen)| match seen {
            Some(seen) => (path, seen.ino, &seen.inode),
            None => (path, 0, &missing),
        }))
    }
}
