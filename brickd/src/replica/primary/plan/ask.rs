//! Requests from one replica set to another, and the wire operations that implement them.

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Arrive, Fsync, GetAttr, Link, MakeAway, Op, RmDir, Unlink};

use super::elsewhere::is_folder;

/// Identifies an object that is stored in another replica set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Target {
    /// The object's gfid.
    pub object: Gfid,
    /// The object's home set, if it differs from the one that the layout assigns.
    pub home: Option<SetIndex>,
}

impl Target {
    /// Returns the remote object that `pointer` refers to.
    pub fn of(pointer: &Pointer) -> Self {
        Target {
            object: pointer.object,
            home: pointer.home,
        }
    }

    /// Returns the replica set that stores the object: its explicit home, or else the one that
    /// `layout` assigns.
    pub fn set(self, layout: &Layout) -> SetIndex {
        self.home.unwrap_or_else(|| layout.home_of(self.object))
    }
}

/// A request from this replica set's primary to another replica set.
#[derive(Clone, Debug, PartialEq)]
pub enum Ask {
    /// Creates a remote object whose directory entry is in this set, under the given name in its
    /// home set.
    Make(Box<MakeAway>),
    /// Checks that an object exists and fetches its attributes.
    Look(Target),
    /// Durably adds a hard link to an object, in its home set's directory of remote objects.
    Name {
        /// The object to link.
        target: Target,
        /// The name of the new link in the home set.
        away: Bytes,
        /// Whether the object may have no links yet, because the client created it unnamed.
        unnamed: bool,
    },
    /// Durably creates the destination entry of a cross-set rename.
    Arrive(Arrive),
    /// Durably removes the directory that a pointer refers to. The directory must be empty.
    RemoveDirectory(Pointer),
    /// Durably unlinks the target of a removed pointer.
    LetGo(Pointer),
}

impl Ask {
    /// Returns the replica set to which this request must be sent.
    pub fn set(&self, layout: &Layout) -> SetIndex {
        let by_layout = |object: Option<Gfid>| layout.home_of(object.unwrap_or_default());
        match self {
            Ask::Arrive(arrive) => by_layout(arrive.parent),
            Ask::Make(make) => by_layout(make.step.as_ref().and_then(|step| step.gfid)),
            Ask::Look(target) | Ask::Name { target, .. } => target.set(layout),
            Ask::RemoveDirectory(pointer) | Ask::LetGo(pointer) => Target::of(pointer).set(layout),
        }
    }

    /// Returns the object that must be locked while this request is in flight, or `None` if the
    /// request needs no mutual exclusion.
    ///
    /// An rmdir of a remote directory also removes its pointer. Meanwhile no other operation may
    /// rename that pointer or remove it as dangling.
    pub fn takes_turn_of(&self) -> Option<Gfid> {
        match self {
            Ask::Arrive(arrive) => arrive.gfid,
            Ask::RemoveDirectory(pointer) => Some(pointer.object),
            Ask::Look(target) => Some(target.object),
            Ask::Make(_) | Ask::Name { .. } | Ask::LetGo(_) => None,
        }
    }

    /// Returns the wire operations that implement this request, including any fsync.
    pub fn ops(&self) -> Vec<Op> {
        let fsync = OpKind::Fsync(Fsync {
            gfid: Some(Gfid::AWAY),
            data_only: false,
        });
        let ops = match self {
            Ask::Make(make) => {
                let is_folder = make.step.as_ref().is_some_and(|step| is_folder(step.mode));
                let mut ops = vec![OpKind::MakeAway((**make).clone())];
                // Files synced under the new directory must be reachable after a crash.
                ops.extend(is_folder.then_some(fsync));
                ops
            }
            Ask::Look(target) => vec![OpKind::Getattr(GetAttr {
                gfid: Some(target.object),
                ..GetAttr::default()
            })],
            Ask::Name {
                target,
                away,
                unnamed,
            } => {
                let link = Link {
                    gfid: Some(target.object),
                    parent: Some(Gfid::AWAY),
                    name: away.clone(),
                    unnamed: *unnamed,
                    home: SetIndex::to_home(target.home),
                    by_name: false,
                };
                vec![OpKind::Link(link), fsync]
            }
            Ask::Arrive(arrive) => {
                let fsync = OpKind::Fsync(Fsync {
                    gfid: arrive.parent,
                    data_only: false,
                });
                vec![OpKind::Arrive(arrive.clone()), fsync]
            }
            Ask::RemoveDirectory(pointer) => {
                let rmdir = RmDir {
                    parent: Some(Gfid::AWAY),
                    name: Bytes::copy_from_slice(&pointer.away),
                    gfid: Some(pointer.object),
                };
                vec![OpKind::Rmdir(rmdir), fsync]
            }
            Ask::LetGo(pointer) => {
                let unlink = Unlink {
                    parent: Some(Gfid::AWAY),
                    name: Bytes::copy_from_slice(&pointer.away),
                    gfid: Some(pointer.object),
                };
                vec![OpKind::Unlink(unlink), fsync]
            }
        };
        ops.into_iter().map(|op| Op { op: Some(op) }).collect()
    }
}

/// The reply to an [`Ask`].
pub type Told = Result<data::Result, FsError>;
