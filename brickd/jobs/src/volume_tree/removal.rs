//! Removes trees of files. The job that calls it decides about each entry.
//!
//! Files go as the walk meets them. Directories go last, each after those below it.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::Client;
use mortar_proto::data::{Object, ReadDir};
use mortar_sys::Mutex;

use super::workers::{Tasks, Workers};
use super::{Node, Tree};

/// While more tasks are waiting, a listing handles its files itself instead of queueing them.
const WAITING_MAX: usize = 1_024;

/// What a removal does with a directory entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// It is removed. A directory is emptied first.
    Remove,
    /// It stays, but the entries below it are examined.
    Descend,
    /// It stays, with everything below it.
    Keep,
}

/// A directory entry that a removal examines.
pub(super) struct Entry {
    pub parent: Node,
    pub name: Bytes,
    /// The gfid, file type and replica set that the listing has given, if the entry comes from one.
    pub listed: Option<Box<Object>>,
}

/// A place at which a removal starts or continues.
pub(super) enum Place {
    /// One directory entry.
    At(Entry),
    /// All entries of a directory, which itself stays.
    Below(Node),
}

impl Place {
    /// Returns the place of the entry `name` in `parent`.
    pub fn at(parent: Node, name: Bytes) -> Self {
        Place::At(Entry {
            parent,
            name,
            listed: None,
        })
    }
}

impl Tree {
    /// Walks the directory trees at `places` and removes the selected objects. Stops at the first
    /// error.
    ///
    /// `examine` returns the fate of an entry with its object, or `None` to pass over it. `remove` is then
    /// called for each object whose fate is [`Fate::Remove`]. A directory may still have entries then.
    pub(super) fn remove_trees(
        &self,
        places: Vec<Place>,
        workers: Workers,
        examine: impl Fn(&Entry) -> Result<Option<(Fate, Object)>, FsError> + Sync,
        remove: impl Fn(&Entry, &Object) -> Result<(), FsError> + Sync,
    ) -> Result<(), FsError> {
        let directories = Mutex::new(Vec::new());
        // Returns the directory to enter, if any.
        let visit = |entry: Entry| match examine(&entry)? {
            None | Some((Fate::Keep, _)) => Ok(None),
            Some((fate @ (Fate::Remove | Fate::Descend), object)) if object.is_dir() => {
                if fate == Fate::Remove {
                    directories.lock().push((entry, object));
                }
                Ok(Some(Node::of(&object)))
            }
            Some((Fate::Remove, object)) => remove(&entry, &object).map(|()| None),
            Some((Fate::Descend, _)) => Ok(None),
        };
        Tasks::run_on(workers, places, |place, tasks| {
            let entered = match place {
                Place::At(entry) => visit(entry)?,
                Place::Below(directory) => Some(directory),
            };
            let Some(directory) = entered else {
                return Ok(());
            };
            for listed in self.at(directory).entries(ReadDir::first(directory.gfid)) {
                let listed = listed?;
                let home = SetIndex::from_home(listed.home).or(directory.home);
                let object = Object {
                    gfid: listed.gfid,
                    mode: listed.r#type << 12,
                    home: SetIndex::to_home(home),
                    ..Object::default()
                };
                let entry = Entry {
                    parent: directory,
                    name: listed.name,
                    listed: Some(Box::new(object)),
                };
                if object.is_dir() || tasks.waiting() < WAITING_MAX {
                    tasks.add(Place::At(entry));
                } else if let Some(replacement) = visit(entry)? {
                    // The name has become a directory's since the listing.
                    tasks.add(Place::Below(replacement));
                }
            }
            Ok(())
        })?;
        let directories = std::mem::take(&mut *directories.lock());
        let mut deepest_first = directories.iter().rev();
        deepest_first.try_for_each(|(entry, directory)| remove(entry, directory))
    }
}
