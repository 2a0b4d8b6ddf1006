//! The *takeover* at the end of a restore: moves the entries of a complete staging *copy* into the
//! *live* directory beside it, and the replaced entries into a *kept* tree for the user.
//!
//! Mounts, bind mounts and working directories refer to directories by gfid. If a live directory
//! became part of the kept tree, they would go on writing there, and removing that tree would
//! destroy their work. So a live directory stays if the snapshot has one at its path, and is
//! otherwise emptied and removed. Only files change trees, with their opens.
//!
//! No fence keeps mounts out, so this overwrites and unlinks nothing. The trees themselves record
//! the progress:
//!
//! | state | meaning |
//! |---|---|
//! | the copy has the kept tree, where no user reaches it | the takeover has begun |
//! | a kept directory has its name | it has the old attributes of the live one |
//! | an entry has left the copy | it is in its place |
//! | a directory is both in the copy and kept, but not live | a user has taken it away, perhaps with restored files |
//! | a kept directory has an entry in the snapshot that is neither in the copy nor live | the same, and its name is in use again |
//! | a directory of the copy is gone | all below it is durably in place, and later changes there are left alone |

use std::collections::BTreeSet;

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::ids::random_id;
use mortar_common::name::NAME_BYTES_MAX;
use mortar_proto::Client;
use mortar_proto::data::RenameMode::RenameNoreplace;
use mortar_proto::data::{Create, Object, ReadDir, Time};

use super::route::Link;
use super::{Pair, Walk, node_of};
use crate::volume_tree::editing::is_user_xattr;
use crate::volume_tree::search::join;
use crate::volume_tree::tagging::unless_removed;
use crate::volume_tree::{Node, Tree, components};

/// Maximum number of times that a step is repeated because a mount has changed the same name.
const RACES_MAX: usize = 8;

/// The four directories that correspond to one path: in the snapshot, in the staging copy, in the
/// live tree, and in the tree of replaced files (`kept`).
struct Level {
    /// The directory in the snapshot.
    from: Node,
    copy: Object,
    /// The live directory, with its attributes from before any files were moved.
    live: Object,
    kept: Node,
    path: String,
    /// The subdirectories that have yet to be visited, in the snapshot.
    below: Vec<(Bytes, Node)>,
}

impl Level {
    fn pair(&self) -> Pair {
        Pair {
            from: self.from,
            to: Node::of(&self.copy),
            live: None,
            path: self.path.clone(),
        }
    }
}

/// A live directory that the snapshot lacks.
struct Surplus {
    parent: Node,
    name: Bytes,
    live: Object,
    kept: Node,
    /// The names that have yet to be moved.
    names: Vec<Bytes>,
    races: usize,
}

/// Returns `name.suffix`, with `name` shortened as far as needed.
fn with_suffix(name: &[u8], suffix: &str) -> Bytes {
    let room = NAME_BYTES_MAX - suffix.len() - 1;
    let len =
        std::str::from_utf8(name).map_or(name.len().min(room), |it| it.floor_char_boundary(room));
    [&name[..len], b".", suffix.as_bytes()].concat().into()
}

impl Walk {
    /// Returns the temporary name of the job's staging copy. The directory of replaced files inside
    /// that copy has the same name.
    pub(super) fn transient_name(&self) -> Bytes {
        Tree::transient_name(self.job.id).into()
    }

    /// Returns the last component of the path that the job restores.
    pub(super) fn top_name(&self) -> Result<Bytes, FsError> {
        let name = components(&self.job.path).last().ok_or(FsError::Invalid)?;
        Ok(name.to_owned().into())
    }

    /// Returns the final name of the directory that holds the replaced files, beside the job's
    /// path.
    pub(super) fn kept_name(&self) -> Result<Bytes, FsError> {
        Ok(with_suffix(&self.top_name()?, &self.job.safety_name()))
    }

    /// Returns the directory that is now at the path that the job restores, or `None` if there is
    /// no directory.
    pub(super) fn live_top(&self) -> Result<Option<Node>, FsError> {
        self.live_directory(node_of(&self.job.parent)?, &self.top_name()?)
    }

    /// Looks up `name` in `parent`, and returns it if it is a directory. Unlike [`Tree::find`], it
    /// never changes anything.
    pub(super) fn live_directory(
        &self,
        parent: Node,
        name: &[u8],
    ) -> Result<Option<Node>, FsError> {
        let found = unless_removed(self.target.at(parent).child(parent.gfid, name).map(Some))?;
        Ok(found.filter(Object::is_dir).map(|it| Node::of(&it)))
    }

    fn names_in(&self, directory: Node) -> Result<Vec<Bytes>, FsError> {
        let client = self.target.at(directory);
        let entries = client.entries(ReadDir::first(directory.gfid));
        entries.map(|it| it.map(|it| it.name)).collect()
    }

    /// Moves `object` from the entry `from` to the entry `to` or, if that name is taken, to one
    /// with a random suffix. Returns its new name.
    pub(super) fn move_to_free_name(
        &self,
        object: &Object,
        from: (Node, &Bytes),
        (parent, name): (Node, &Bytes),
    ) -> Result<Bytes, FsError> {
        let move_to = |name: &Bytes| {
            self.target
                .rename(object, from, (parent, name), (RenameNoreplace, None))
                .map(|()| name.clone())
        };
        match move_to(name) {
            Err(FsError::Exists) => move_to(&with_suffix(name, &format!("{:x}", random_id()))),
            moved => moved,
        }
    }

    /// Moves the restored files from the staging directory `copy` into the directory `live`,
    /// recursively, and sets the replaced files aside. Idempotent.
    pub(super) fn take_over(&mut self, copy: Object, live: Object) -> Result<(), FsError> {
        let moved = self.move_levels(copy, live);
        moved.and(self.leave_route())
    }

    fn move_levels(&mut self, copy: Object, live: Object) -> Result<(), FsError> {
        let from = node_of(&self.job.from)?;
        let kept_name = self.transient_name();
        if self.live_directory(Node::of(&copy), &kept_name)?.is_some() {
            let path = self.job.path.clone();
            self.refill_if_incomplete(from, &copy, Some(&live), path)?;
        }
        let kept = self.kept_directory(Node::of(&copy), &kept_name, &live)?;
        let top = Level {
            from,
            copy,
            live,
            kept,
            path: self.job.path.clone(),
            below: Vec::new(),
        };
        let top = self.enter_level((node_of(&self.job.parent)?, &self.top_name()?), top)?;
        let mut levels = vec![(Bytes::new(), top)];
        while let Some((name, mut level)) = levels.pop() {
            if let Some((inner_name, from)) = level.below.pop() {
                let inner = self.level_below(&level, &inner_name, from)?;
                levels.push((name, level));
                levels.extend(inner.map(|it| (inner_name, it)));
                continue;
            }
            self.finish_level(&level)?;
            self.route.pop();
            if let Some((_, above)) = levels.last() {
                self.target
                    .remove(Node::of(&above.copy), &name, &level.copy)?;
            }
        }
        Ok(())
    }

    /// Prepares to move the restored files into the subdirectory `name` of `above`, which is `from`
    /// in the snapshot, and returns the walk's state for it. Returns `None` unless both the
    /// restored (staging) copy and the live directory have that subdirectory.
    fn level_below(
        &mut self,
        above: &Level,
        name: &Bytes,
        from: Node,
    ) -> Result<Option<Level>, FsError> {
        let path = join(&above.path, name);
        self.subject.clone_from(&path);
        let Some(copy) = self.target.find(Node::of(&above.copy), name)? else {
            return Ok(None);
        };
        let live = self.target.find(Node::of(&above.live), name)?;
        let live = live.filter(Object::is_dir);
        if self.live_directory(above.kept, name)?.is_some() {
            self.refill_if_incomplete(from, &copy, live.as_ref(), path.clone())?;
        }
        let Some(live) = live else {
            return Ok(None);
        };
        let level = Level {
            from,
            copy,
            live,
            kept: self.kept_directory(above.kept, name, &live)?,
            path,
            below: Vec::new(),
        };
        self.enter_level((Node::of(&above.live), name), level)
            .map(Some)
    }

    /// Copies the snapshot's directory `from` into its staging directory `copy` again, unless each
    /// of its entries is in `copy` or in `live`. An earlier attempt may have moved entries into a
    /// directory that is gone now.
    fn refill_if_incomplete(
        &mut self,
        from: Node,
        copy: &Object,
        live: Option<&Object>,
        path: String,
    ) -> Result<(), FsError> {
        let to = Node::of(copy);
        if let Some(live) = live.map(Node::of) {
            let mut present = BTreeSet::from_iter(self.names_in(to)?);
            present.extend(self.names_in(live)?);
            let wanted = self.wanted(from, live)?;
            if wanted.iter().all(|it| present.contains(&it.0.name))
                || mortar_sys::is_planted("trust-recreated-directory")
            {
                return Ok(());
            }
        }
        self.refill(&Pair {
            from,
            to,
            live: None,
            path,
        })
    }

    /// Starts on the live directory of `level`, the entry `name` of `parent`: restores its
    /// attributes, so that its permissions apply before any restored file arrives, and lists its
    /// subdirectories.
    fn enter_level(
        &mut self,
        (parent, name): (Node, &Bytes),
        mut level: Level,
    ) -> Result<Level, FsError> {
        self.count(|_| ())?;
        self.route.push(Link {
            parent,
            name: name.clone(),
            live: Node::of(&level.live),
            copy: Some(level.pair()),
        });
        self.restore_attributes(&level)?;
        let entries = self.wanted(level.from, Node::of(&level.live))?;
        let directories = entries.into_iter().filter(|it| it.0.is_dir());
        level.below = directories.map(|(it, from)| (it.name, from)).collect();
        Ok(level)
    }

    fn restore_attributes(&self, level: &Level) -> Result<(), FsError> {
        let header = self.source.header(&mut { level.from })?;
        self.check_route()?;
        self.target.copy_attributes(
            &header,
            &self.target.attributes(Node::of(&level.live))?,
            is_user_xattr,
        )
    }

    /// Completes the live directory of `level` after its subdirectories: moves the old entries out
    /// and the restored ones in, restores its attributes, and syncs it.
    fn finish_level(&mut self, level: &Level) -> Result<(), FsError> {
        let copy = Node::of(&level.copy);
        let live = Node::of(&level.live);
        self.subject.clone_from(&level.path);
        let wanted = self.wanted(level.from, live)?;
        let names = BTreeSet::from_iter(wanted.into_iter().map(|it| it.0.name));
        for name in self.names_in(live)? {
            if !names.contains(&name) {
                self.subject = join(&level.path, &name);
                self.move_out(live, &name, level.kept)?;
            }
        }
        for name in &names {
            self.subject = join(&level.path, name);
            if let Some(restored) = self.target.find(copy, name)? {
                self.move_in(&restored, name, level)?;
            }
        }
        self.subject.clone_from(&level.path);
        self.restore_attributes(level)?;
        self.finish_kept(level.kept, level.live.mtime)?;
        self.target.fsync(live)
    }

    /// Moves `restored` from the staging copy to `name` in the live directory of `level`, and first
    /// sets aside what has that name.
    fn move_in(&mut self, restored: &Object, name: &Bytes, level: &Level) -> Result<(), FsError> {
        let copy = Node::of(&level.copy);
        let live = Node::of(&level.live);
        for _ in 0..RACES_MAX {
            self.move_out(live, name, level.kept)?;
            let how = (RenameNoreplace, None);
            match self
                .target
                .rename(restored, (copy, name), (live, name), how)
            {
                Err(FsError::Exists) => {}
                moved => return moved,
            }
        }
        Err(FsError::Exists)
    }

    /// Moves the entry `name` of the directory `live`, if any, into `kept`, the directory for
    /// replaced files. A subdirectory is not renamed: it is created again there, emptied and
    /// removed.
    fn move_out(&mut self, live: Node, name: &Bytes, kept: Node) -> Result<(), FsError> {
        let mut pending = Vec::from_iter(self.move_file_out(live, name, kept)?);
        while let Some(mut surplus) = pending.pop() {
            let directory = Node::of(&surplus.live);
            if let Some(name) = surplus.names.pop() {
                let inner = self.move_file_out(directory, &name, surplus.kept)?;
                pending.push(surplus);
                pending.extend(inner);
                continue;
            }
            self.finish_kept(surplus.kept, surplus.live.mtime)?;
            self.check_route()?;
            match self
                .target
                .remove(surplus.parent, &surplus.name, &surplus.live)
            {
                Err(FsError::NotEmpty) if surplus.races < RACES_MAX => pending.push(Surplus {
                    names: self.names_in(directory)?,
                    races: surplus.races + 1,
                    ..surplus
                }),
                removed => {
                    removed?;
                    self.route.pop();
                }
            }
        }
        Ok(())
    }

    /// Moves the entry `name` of `parent` into `kept`, the directory for replaced files, and
    /// returns `None`. If the entry is a directory, it only adds that to the checked path, and
    /// returns it for the caller to empty.
    fn move_file_out(
        &mut self,
        parent: Node,
        name: &Bytes,
        kept: Node,
    ) -> Result<Option<Surplus>, FsError> {
        self.count(|_| ())?;
        let Some(live) = self.target.find(parent, name)? else {
            return self.check_route().map(|()| None);
        };
        if !live.is_dir() {
            return self.keep_file(&live, (parent, name), kept).map(|()| None);
        }
        self.route.push(Link {
            parent,
            name: name.clone(),
            live: Node::of(&live),
            copy: None,
        });
        Ok(Some(Surplus {
            parent,
            name: name.clone(),
            live,
            kept: self.kept_directory(kept, name, &live)?,
            names: self.names_in(Node::of(&live))?,
            races: 0,
        }))
    }

    /// Moves `file` from its `entry` into `kept`, the directory for replaced files. If a user has
    /// moved its directory away meanwhile, it moves the file back, and fails with ESTALE.
    fn keep_file(&self, file: &Object, entry: (Node, &Bytes), kept: Node) -> Result<(), FsError> {
        let kept_name = match self.move_to_free_name(file, entry, (kept, entry.1)) {
            // A mount has just removed or renamed it.
            Err(FsError::NotFound) => return self.check_route(),
            moved => moved?,
        };
        self.check_route().or_else(|error| {
            self.move_to_free_name(file, (kept, &kept_name), entry)?;
            self.target.fsync(entry.0).and(Err(error))
        })
    }

    fn finish_kept(&self, kept: Node, mtime: Option<Time>) -> Result<(), FsError> {
        self.target.set_mtime(kept, mtime)?;
        self.target.fsync(kept)
    }

    /// Returns the directory `name` in `parent` that receives the replaced files of the directory
    /// `live`. If it is missing, it is durably created with the attributes of `live`, in the same
    /// replica set.
    fn kept_directory(&self, parent: Node, name: &Bytes, live: &Object) -> Result<Node, FsError> {
        match self.target.find(parent, name)? {
            Some(found) if found.is_dir() => return Ok(Node::of(&found)),
            // An earlier attempt has found a file of that name.
            Some(file) => {
                let other = with_suffix(name, &self.job.safety_name());
                self.move_to_free_name(&file, (parent, name), (parent, &other))?;
            }
            None => {}
        }
        let gfid = Node::of(live).gfid;
        let staged = Bytes::from(Tree::transient_name(gfid.hi ^ gfid.lo));
        let made = match self.target.find(parent, &staged)? {
            Some(made) => made,
            None => {
                let create = Create {
                    name: staged.clone(),
                    mode: libc::S_IFDIR | 0o700,
                    ..Create::default()
                };
                let made = self.target.create(parent, create, Some(gfid.slot()))?;
                self.target.completed(made)?.ok_or(FsError::Stale)?
            }
        };
        self.target
            .copy_attributes(&self.target.header_of(live)?, &made, is_user_xattr)?;
        self.target.fsync(Node::of(&made))?;
        let how = (RenameNoreplace, None);
        self.target
            .rename(&made, (parent, &staged), (parent, name), how)?;
        self.target.fsync(parent).map(|()| Node::of(&made))
    }
}
