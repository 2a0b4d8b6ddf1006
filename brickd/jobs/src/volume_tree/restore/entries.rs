//! Changes the directory entries of a job's target.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::destruction::Site;
use mortar_proto::data::Object;

use super::{Walk, node_of};
use crate::volume_tree::Node;

impl Walk {
    /// Links a file, or moves a directory, to a free name. Returns `None` if it must be copied instead.
    pub(super) fn attach(
        &self,
        object: Object,
        parent: Node,
        name: &Bytes,
    ) -> Result<Option<Object>, FsError> {
        // It has been moved up since, and given a quota.
        if object.gfid == Some(node_of(&self.job.to)?.gfid) {
            return Ok(None);
        }
        // The ancestors of the new name are in their places already, so no cycle can form.
        match self.target.attach(&object, parent, name) {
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
                    match self.target.find(directory, &entry.name)? {
                        Some(object) if object.is_dir() && self.must_keep_name(&object)? => Ok(()),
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
                Task::Remove(_, _, object) if self.must_keep_name(&object)? => {}
                Task::Remove(parent, name, object) => {
                    Site::RestoredEntry.record(Node::of(&object).gfid);
                    match self.target.remove(parent, &name, &object) {
                        Err(FsError::NotEmpty)
                            if self.progress.lock().skipped > 0
                                || self.findings.may_hide_names() => {}
                        removed => removed?,
                    }
                }
            }
        }
        Ok(())
    }
}
