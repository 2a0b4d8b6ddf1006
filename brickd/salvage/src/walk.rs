//! Walks the volume's tree across the bricks, and copies each entry.

use std::collections::{BTreeSet, HashSet};
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use mortar_common::migration::Phase;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, Pointer};
use rustix::fs::{AtFlags, FileType, Mode, OFlags};

use crate::Summary;
use crate::copy::{self, Metadata, Target};
use crate::sources::{RemoteLink, Sources, read_pointer};
use brickd_store::brick::offline::{Dir, Node};

/// A temporary directory of the destination. It holds a link to each file that has several names.
const LINKS_DIR: &str = ".mortar-salvage-links";
/// The report for a name that an interrupted rename has left behind.
const OTHER_NAME: &str = "skipped, because it is copied under another name";

/// An entry of a brick.
#[derive(Clone, Copy)]
struct Origin<'a> {
    set: SetIndex,
    dir: &'a Dir,
    name: &'a CStr,
}

/// How a directory stores a name.
#[derive(Clone, Copy)]
enum Stored {
    Locally,
    AsPointer,
}

/// A directory that is being copied.
struct Level {
    set: SetIndex,
    dir: Dir,
    pointers: Option<Dir>,
    pending: Vec<(CString, Stored)>,
    copy: OwnedFd,
    metadata: Metadata,
}

pub struct Walk<'a> {
    sources: &'a Sources,
    top: BorrowedFd<'a>,
    report: &'a mut dyn FnMut(&str),
    /// The path of the entry that is being copied, relative to the destination.
    path: PathBuf,
    links: Option<OwnedFd>,
    /// The remote objects that a directory entry has led to.
    reached: BTreeSet<&'a RemoteLink>,
    /// The directories copied so far. An interrupted rename can leave one with two names.
    directories: HashSet<(SetIndex, Gfid)>,
    /// The sets whose brick was copied without its hard links.
    unlinked: BTreeSet<SetIndex>,
    summary: Summary,
}

impl<'a> Walk<'a> {
    pub fn new(sources: &'a Sources, top: BorrowedFd<'a>, report: &'a mut dyn FnMut(&str)) -> Self {
        Walk {
            sources,
            top,
            report,
            path: PathBuf::new(),
            links: None,
            reached: BTreeSet::new(),
            directories: HashSet::new(),
            unlinked: BTreeSet::new(),
            summary: Summary::default(),
        }
    }

    pub fn problem(&mut self, message: &str) {
        self.summary.problems += 1;
        (self.report)(message);
    }

    /// Copies the volume's directory tree to the destination, and then the objects that are
    /// unreachable from the root to `lost+found`. Returns a summary of the copy.
    pub fn run(mut self) -> io::Result<Summary> {
        let root_set = self.sources.root_set();
        let root = self.sources.by_set.get(&root_set);
        let mut links_name = LINKS_DIR.to_owned();
        let is_taken = |name: &str| {
            root.is_some_and(|it| {
                it.root_names
                    .iter()
                    .any(|it| it.as_bytes() == name.as_bytes())
            })
        };
        while is_taken(&links_name) {
            links_name.push('~');
        }
        let links_name = CString::new(links_name)?;
        self.links = Some(create_dir(self.top, &links_name)?);
        let mut root_metadata = None;
        if let Some(root) = root {
            let origin = Origin {
                set: root_set,
                dir: &root.brick.root,
                name: c".",
            };
            let (names, top) = (root.root_names.clone(), self.top.try_clone_to_owned()?);
            let level = self.open_level(origin, names, top);
            if let Some(level) = self.tolerate(level)? {
                root_metadata = Some(self.copy_tree(level)?);
            }
        }
        self.copy_unnamed()?;
        let top = format!("/proc/self/fd/{}", self.top.as_raw_fd());
        std::fs::remove_dir_all(Path::new(&top).join(OsStr::from_bytes(links_name.as_bytes())))?;
        if let Some(metadata) = root_metadata {
            self.finish(&metadata, self.top, c".");
        }
        Ok(self.summary)
    }

    /// Copies the objects that have no directory entry into `lost+found/set-N` in the destination,
    /// where N identifies their replica set.
    fn copy_unnamed(&mut self) -> io::Result<()> {
        let (sources, mut lost_and_found) = (self.sources, None);
        // An object with a pointer may lie in a directory that has none.
        let targets = sources.pointer_targets();
        let mut remote: Vec<_> = sources.remote_links.iter().collect();
        remote.sort_by_key(|(gfid, _)| targets.contains(gfid));
        for (gfid, links) in remote {
            for link in links {
                let is_copied = self.reached.contains(link)
                    || self.directories.contains(&(link.set, *gfid))
                    || sources.is_superseded(*gfid, link);
                if !is_copied {
                    let origin = self.origin_of(link);
                    self.copy_to_lost_and_found(origin, &mut lost_and_found)?;
                }
            }
        }
        // Only one set's top directory is the volume's root.
        let root_set = sources.root_set();
        for (&set, source) in sources.by_set.iter().filter(|(set, _)| **set != root_set) {
            for name in &source.root_names {
                let dir = &source.brick.root;
                self.copy_to_lost_and_found(Origin { set, dir, name }, &mut lost_and_found)?;
            }
        }
        for &set in sources.by_set.keys() {
            if !self.unlinked.contains(&set) {
                let copied = self.copy_bare_handles(set, &mut lost_and_found);
                self.tolerate(copied)?;
            }
        }
        Ok(())
    }

    /// Copies to `lost+found` the non-empty files of replica set `set` whose only link is in the
    /// gfid index `.mortar/handle`, as in an incomplete copy of a brick. Skips files that were
    /// deleted while open or that another set also stores.
    fn copy_bare_handles(
        &mut self,
        set: SetIndex,
        lost_and_found: &mut Option<(String, OwnedFd)>,
    ) -> io::Result<()> {
        let bricks = &self.sources.by_set;
        let is_wanted = |gfid: Gfid| {
            let mut others = bricks.iter().filter(|(other, _)| **other != set);
            !bricks[&set].brick.is_orphan(gfid) && !others.any(|(_, it)| it.brick.has_handle(gfid))
        };
        // An interrupted create leaves an empty file.
        let is_bare = |node: Node| {
            let has_data = node.file_type() == FileType::RegularFile && node.stat.st_size > 0;
            has_data && node.stat.st_nlink == 1 && node.gfid.is_some_and(is_wanted)
        };
        let handles = bricks[&set].brick.handles()?;
        for bucket in handles.names()? {
            let dir = &handles.open_dir(&bucket)?;
            for name in &dir.names()? {
                if dir.node(name).is_ok_and(is_bare) {
                    self.copy_to_lost_and_found(Origin { set, dir, name }, lost_and_found)?;
                }
            }
        }
        Ok(())
    }

    fn copy_to_lost_and_found(
        &mut self,
        origin: Origin<'_>,
        lost_and_found: &mut Option<(String, OwnedFd)>,
    ) -> io::Result<()> {
        let (name, parent) = match lost_and_found {
            Some(existing) => existing,
            None => lost_and_found.insert(create_lost_and_found(self.top)?),
        };
        let set_name = format!("set-{}", origin.set.0);
        self.summary.lost_and_found = Some(PathBuf::from(&name));
        self.summary.unnamed += 1;
        self.path = Path::new(name).join(&set_name);
        self.path.push(OsStr::from_bytes(origin.name.to_bytes()));
        let set_name = CString::new(set_name)?;
        let dir = match create_dir(parent.as_fd(), &set_name) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                open_dir(parent.as_fd(), &set_name)?
            }
            created => created?,
        };
        let (dir, name) = (dir.as_fd(), origin.name);
        let copied = self.copy_object(origin, Target { dir, name });
        if let Some(level) = self.tolerate(copied)?.flatten() {
            let metadata = self.copy_tree(level)?;
            self.finish(&metadata, dir, name);
        }
        self.path.clear();
        Ok(())
    }

    /// Recursively copies the contents of the directory `top`. Returns the metadata of `top`
    /// itself, which the caller must still apply to the copy.
    fn copy_tree(&mut self, top: Level) -> io::Result<Metadata> {
        let (mut level, mut ancestors) = (top, Vec::new());
        loop {
            if let Some((name, stored)) = level.pending.pop() {
                self.path.push(OsStr::from_bytes(name.as_bytes()));
                let copied = self.copy_entry(&level, &name, stored);
                match self.tolerate(copied)?.flatten() {
                    Some(below) => ancestors.push(std::mem::replace(&mut level, below)),
                    None => drop(self.path.pop()),
                }
                continue;
            }
            let Some(parent) = ancestors.pop() else {
                return Ok(level.metadata);
            };
            self.finish(&level.metadata, level.copy.as_fd(), c".");
            self.path.pop();
            level = parent;
        }
    }

    /// Copies the entry `name` of the directory `level`. `stored` says whether the entry's object
    /// is local or in another replica set. For a subdirectory, returns it for the caller to descend
    /// into; otherwise returns `None`.
    fn copy_entry(
        &mut self,
        level: &Level,
        name: &CStr,
        stored: Stored,
    ) -> io::Result<Option<Level>> {
        let (sources, set, dir) = (self.sources, level.set, &level.dir);
        let link = match (stored, &level.pointers) {
            (Stored::AsPointer, Some(pointers)) => {
                let pointer = read_pointer(pointers, name)?;
                match sources.resolve(&pointer) {
                    None if sources.stores(pointer.object) => {
                        let to = Target {
                            dir: level.copy.as_fd(),
                            name,
                        };
                        return self.copy_without_link(&pointer, to);
                    }
                    None => return Err(io::Error::other("it is on none of the bricks")),
                    found => found,
                }
            }
            (Stored::Locally | Stored::AsPointer, _) => None,
        };
        match link.and_then(|link| sources.phase_of(link)) {
            Some(Phase::Staging) => {
                self.problem_here("this is the unfinished copy of a migration, and lacks data")
            }
            Some(Phase::Sent) => self
                .problem_here("this has migrated to another set, which may have a newer version"),
            Some(Phase::Copying | Phase::Committed | Phase::Sealed | Phase::Active) | None => {}
        }
        self.reached.extend(link);
        let origin = link.map(|link| self.origin_of(link));
        let to = Target {
            dir: level.copy.as_fd(),
            name,
        };
        self.copy_object(origin.unwrap_or(Origin { set, dir, name }), to)
    }

    /// Copies to `to` the object of `pointer`, a directory entry for an object in another replica
    /// set, when that set stores the object but not under the expected name. That can happen after
    /// one set was restored. Reports the problem, and copies only a regular file.
    fn copy_without_link(
        &mut self,
        pointer: &Pointer,
        to: Target<'_>,
    ) -> io::Result<Option<Level>> {
        let (gfid, mut bricks) = (pointer.object, self.sources.by_set.iter());
        let holder = bricks.find(|(_, it)| it.brick.has_handle(gfid));
        let Some((&set, source)) = holder.filter(|_| pointer.file_type == libc::S_IFREG) else {
            self.problem_here(OTHER_NAME);
            return Ok(None);
        };
        self.problem_here("this was renamed, and may also be copied under its other name");
        let (dir, name) = &source.brick.handle_of(gfid)?;
        self.copy_object(Origin { set, dir, name }, to)
    }

    fn origin_of(&self, link: &'a RemoteLink) -> Origin<'a> {
        Origin {
            set: link.set,
            dir: self.sources.dir_of(link),
            name: &link.name,
        }
    }

    fn copy_object(&mut self, from: Origin<'_>, to: Target<'_>) -> io::Result<Option<Level>> {
        let node = from.dir.node(from.name)?;
        if node.file_type() == FileType::Directory {
            if (node.gfid).is_some_and(|gfid| !self.directories.insert((from.set, gfid))) {
                self.problem_here(OTHER_NAME);
                return Ok(None);
            }
            let names = from.dir.open_dir(from.name)?.names()?;
            self.summary.directories += 1;
            let copy = create_dir(to.dir, to.name)?;
            return self.open_level(from, names, copy).map(Some);
        }
        let brick = &self.sources.by_set[&from.set].brick;
        let handles = u64::from(node.gfid.is_some_and(|gfid| brick.has_handle(gfid)));
        let is_handle = node
            .gfid
            .is_some_and(|it| it.to_string().as_bytes() == from.name.to_bytes());
        if node.stat.st_nlink <= handles && !is_handle && self.unlinked.insert(from.set) {
            let brick = self.sources.by_set[&from.set].path.display();
            self.problem(&format!(
                "{brick} was copied without hard links: each name becomes a file of its own"
            ));
        }
        let key = format!("{}-{}", from.set.0, node.stat.st_ino);
        let links = self
            .links
            .as_ref()
            .filter(|_| node.stat.st_nlink > 1 + handles);
        let no_flags = AtFlags::empty();
        if links.is_some_and(|it| rustix::fs::linkat(it, &key, to.dir, to.name, no_flags).is_ok()) {
            self.summary.files += 1;
            return Ok(None);
        }
        let missing = copy::create(from.dir, from.name, &node, to)?;
        // A damaged file is copied and reported under each name. So is any file, if the destination
        // has no hard links.
        if let Some(links) = links.filter(|_| missing == 0) {
            let _ = rustix::fs::linkat(to.dir, to.name, links, &key, no_flags);
        }
        self.summary.files += 1;
        if node.file_type() == FileType::RegularFile {
            self.summary.bytes += node.stat.st_size.cast_unsigned();
        }
        if missing > 0 {
            self.problem_here(&format!("{missing} unreadable bytes are replaced by zeros"));
        } else if node.file_type() == FileType::RegularFile
            && !self.sources.by_set[&from.set]
                .brick
                .verifies(from.dir, from.name)?
        {
            let brick = &self.sources.by_set[&from.set].brick;
            if node
                .gfid
                .is_some_and(|it| brick.may_have_outdated_checksums(it))
            {
                (self.report)(&format!(
                    "/{}: it is copied, but cannot be verified: it may have been written just \
                     before the brick crashed",
                    self.path.display()
                ));
            } else {
                self.problem_here(
                    "it is copied, but does not match its checksums: it is damaged; compare it \
                     with another replica",
                );
            }
        }
        self.finish(&Metadata::read(from.dir, from.name)?, to.dir, to.name);
        Ok(None)
    }

    /// Opens the source directory `from` and returns the state for copying its entries. `names`
    /// lists the entries stored in its own replica set, and `copy` is the destination directory.
    fn open_level(
        &mut self,
        from: Origin<'_>,
        names: Vec<CString>,
        copy: OwnedFd,
    ) -> io::Result<Level> {
        let metadata = Metadata::read(from.dir, from.name)?;
        let source = &self.sources.by_set[&from.set];
        let pointers = metadata
            .object
            .gfid
            .map_or(Ok(None), |it| source.pointers_of(it));
        let pointers = self.tolerate(pointers)?.flatten();
        let remote = pointers.as_ref().map(Dir::names).transpose();
        let remote = self.tolerate(remote)?.flatten().into_iter().flatten();
        // A local object hides a pointer of the same name.
        let remote = remote.filter(|name| names.binary_search(name).is_err());
        let mut pending: Vec<_> = remote.map(|name| (name, Stored::AsPointer)).collect();
        pending.extend(names.into_iter().rev().map(|name| (name, Stored::Locally)));
        Ok(Level {
            set: from.set,
            dir: from.dir.open_dir(from.name)?,
            pointers,
            pending,
            copy,
            metadata,
        })
    }

    fn finish(&mut self, metadata: &Metadata, dir: BorrowedFd<'_>, name: &CStr) {
        if let Err(error) = metadata.apply(Target { dir, name }) {
            self.problem_here(&format!(
                "its owner, mode, times or xattrs are lost: {error}"
            ));
        }
    }

    /// Converts an error that affects only the entry being copied to `Ok(None)`, after reporting
    /// it. Passes on other errors.
    fn tolerate<T>(&mut self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if !is_fatal(&error) => {
                self.problem_here(&format!("missing or incomplete: {error}"));
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    fn problem_here(&mut self, what: &str) {
        self.problem(&format!("/{}: {what}", self.path.display()));
    }
}

/// Returns whether `error` means that nothing more can be written to the destination, so that the
/// whole copy must stop.
pub fn is_fatal(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(
        error.kind(),
        StorageFull | QuotaExceeded | ReadOnlyFilesystem
    )
}

/// Creates `lost+found` in the destination directory `top`, and returns its name and descriptor.
/// Uses another name if the copied volume already has a `lost+found`.
fn create_lost_and_found(top: BorrowedFd<'_>) -> io::Result<(String, OwnedFd)> {
    let mut name = "lost+found".to_owned();
    loop {
        match create_dir(top, &CString::new(&*name)?) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => name.push('~'),
            created => return Ok((name, created?)),
        }
    }
}

pub fn create_dir(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<OwnedFd> {
    rustix::fs::mkdirat(parent, name, Mode::RWXU)?;
    open_dir(parent, name)
}

fn open_dir(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?)
}
