//! Changes the directory entries of a job's target.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::destruction::Site;
use mortar_common::ids::random_id;
use mortar_common::name::NAME_BYTES_MAX;
use mortar_proto::Client;
use mortar_proto::data::RenameMode::{self, RenameExchange, RenameNoreplace};
use mortar_proto::data::op::Op;
use mortar_proto::data::{Link, Object, Rename, RmDir, Unlink};

use super::{Walk, node_of};
use crate::volume_tree::tagging::unless_removed;
use crate::volume_tree::{Node, Tree, components};

impl Tree {
    /// Returns the name of an object that is not yet, or no longer, in its place.
    pub fn transient_name(id: u64) -> String {
        format!(".restoring-{id:016x}")
    }

    /// Removes the entry `name`, which must be that of `object`.
    pub fn remove(&self, parent: Node, name: &Bytes, object: &Object) -> Result<(), FsError> {
        let (directory, name, gfid) = (Some(parent.gfid), name.clone(), object.gfid);
        let removal = match object.is_dir() {
            true => Op::Rmdir(RmDir {
                parent: directory,
                name,
                gfid,
            }),
            false => Op::Unlink(Unlink {
                parent: directory,
                name,
                gfid,
            }),
        };
        self.call(parent, &removal).map(drop)
    }
}

impl Walk {
    pub(super) fn existing(&self, node: Node) -> Result<Option<Object>, FsError> {
        unless_removed(self.target.attributes(node).map(Some))
    }

    /// Fetches the attributes of an object that a pointer leads to.
    pub(super) fn completed(&self, object: Object) -> Result<Option<Object>, FsError> {
        if object.elsewhere {
            self.existing(Node::of(&object))
        } else {
            Ok(Some(object))
        }
    }

    /// Looks up `name`. Removes the entry if no replica set has its object, as after a power loss.
    pub(super) fn find(&self, parent: Node, name: &Bytes) -> Result<Option<Object>, FsError> {
        let entry = match self.target.at(parent).child(parent.gfid, name) {
            Err(FsError::NotFound) => return Ok(None),
            entry => entry?,
        };
        let found = self.completed(entry)?;
        if found.is_none() {
            unless_removed(self.target.remove(parent, name, &entry))?;
        }
        Ok(found)
    }

    fn rename(
        &self,
        object: &Object,
        from: (Node, &Bytes),
        to: (Node, &Bytes),
        (how, other): (RenameMode, Option<Object>),
    ) -> Result<(), FsError> {
        let rename = Rename {
            from_parent: Some(from.0.gfid),
            from_name: from.1.clone(),
            gfid: object.gfid,
            to_parent: Some(to.0.gfid),
            to_name: to.1.clone(),
            to_home: self.target.attributes(to.0)?.home,
            how: how.into(),
            to_gfid: other.and_then(|it| it.gfid),
            ..Rename::default()
        };
        self.target.call(from.0, &Op::Rename(rename)).map(drop)
    }

    pub(super) fn set_aside(
        &self,
        parent: Node,
        name: &Bytes,
        object: &Object,
    ) -> Result<(), FsError> {
        self.rename(
            object,
            (parent, name),
            (parent, &Tree::transient_name(random_id()).into()),
            (RenameNoreplace, None),
        )
    }

    /// Links a file, or moves a directory, to a free name. Returns `None` if it must be copied instead.
    pub(super) fn attach(
        &self,
        object: Object,
        parent: Node,
        name: &Bytes,
    ) -> Result<Option<Object>, FsError> {
        let outcome = match object.is_dir() {
            // It has been moved up since, and given a quota.
            true if object.gfid == Some(node_of(&self.job.to)?.gfid) => return Ok(None),
            // The ancestors of the new name are in their places already, so no cycle can form.
            true => self.target.entry_of(Node::of(&object)).and_then(|old| {
                self.rename(
                    &object,
                    (old.0, &old.1),
                    (parent, name),
                    (RenameNoreplace, None),
                )
            }),
            false => {
                let link = Link {
                    gfid: object.gfid,
                    parent: Some(parent.gfid),
                    name: name.clone(),
                    home: object.home,
                    ..Link::default()
                };
                self.target.call(parent, &Op::Link(link)).map(drop)
            }
        };
        match outcome {
            Err(FsError::CrossDevice | FsError::TooManyLinks) => Ok(None),
            // It has lost its name in a power loss.
            Err(FsError::Stale) if object.is_dir() => Ok(None),
            outcome => outcome.map(|()| Some(object)),
        }
    }

    /// Walks the entries of `top` whose names are `selected`, and removes the objects that are `unwanted`.
    pub(super) fn remove_below(
        &self,
        top: Node,
        selected: impl Fn(&Bytes) -> bool,
        unwanted: impl Fn(&Object) -> bool,
    ) -> Result<(), FsError> {
        enum Task {
            Empty(Node),
            Remove(Node, Bytes, Box<Object>),
        }
        let mut tasks = vec![Task::Empty(top)];
        while let Some(task) = tasks.pop() {
            self.count(|_| ())?;
            match task {
                Task::Empty(directory) => self.target.each_entry(directory, |entry| {
                    if self.is_exempt(directory, &entry.name)
                        || directory.gfid == top.gfid && !selected(&entry.name)
                    {
                        return Ok(());
                    }
                    match self.find(directory, &entry.name)? {
                        Some(object) if self.owns(&object) => {
                            tasks.extend(unwanted(&object).then(|| {
                                Task::Remove(directory, entry.name.clone(), Box::new(object))
                            }));
                            tasks.extend(object.is_dir().then(|| Task::Empty(Node::of(&object))));
                            Ok(())
                        }
                        Some(_) => self.count(|it| it.skipped += 1),
                        None => Ok(()),
                    }
                })?,
                Task::Remove(parent, name, object) => {
                    Site::RestoredEntry.record(Node::of(&object).gfid);
                    match self.target.remove(parent, &name, &object) {
                        Err(FsError::NotEmpty) if self.progress.lock().skipped > 0 => {}
                        removed => removed?,
                    }
                }
            }
        }
        Ok(())
    }

    /// Gives a copy that was made beside a directory its name, and renames that directory. Idempotent.
    pub fn exchange(&mut self) -> Result<(), FsError> {
        let (parent, transient) = (
            node_of(&self.job.parent)?,
            Bytes::from(Tree::transient_name(self.job.id)),
        );
        let (name, copy) = (
            components(&self.job.path).last().ok_or(FsError::Invalid)?,
            node_of(&self.job.to)?,
        );
        if let Some(made) =
            unless_removed(self.find(parent, &transient))?.filter(|it| it.gfid == Some(copy.gfid))
        {
            if self.job.is_aborted {
                return match self.target.remove(parent, &transient, &made) {
                    Err(FsError::NotEmpty) => Ok(()),
                    removed => removed,
                };
            }
            self.copy_attributes(&self.source.header(&mut node_of(&self.job.from)?)?, &made)?;
            let name = Bytes::from(name.to_owned());
            let how = self
                .find(parent, &name)?
                .map_or((RenameNoreplace, None), |old| (RenameExchange, Some(old)));
            self.rename(&made, (parent, &transient), (parent, &name), how)?;
        }
        if let Some(old) = unless_removed(self.find(parent, &transient))? {
            let keep_as = |suffix: String| {
                let kept = format!(
                    "{}.{suffix}",
                    &name[..name.floor_char_boundary(NAME_BYTES_MAX - suffix.len() - 1)]
                );
                self.rename(
                    &old,
                    (parent, &transient),
                    (parent, &kept.into()),
                    (RenameNoreplace, None),
                )
            };
            match keep_as(self.job.safety_name()) {
                Err(FsError::Exists) => {
                    keep_as(format!("{}-{:x}", self.job.safety_name(), random_id()))?
                }
                kept => kept?,
            }
        }
        Ok(())
    }
}
