//! Requests from one replica set to another, and the wire operations that implement them.

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Arrive, Fsync, GetAttr, Link, MakeAway, Op, RmDir, Unlink};

use super::remote::is_dir_mode;

/// Identifies an object that is stored in another replica set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RemoteObject {
    /// The object's gfid.
    pub object: Gfid,
    /// The object's home set, if it differs from the one that the layout assigns.
    pub home: Option<SetIndex>,
}

impl RemoteObject {
    /// Returns the gfid and location of the object in another replica set that `pointer` refers to.
    pub fn of(pointer: &Pointer) -> Self {
        RemoteObject {
            object: pointer.object,
            home: pointer.home,
        }
    }

    /// Returns the replica set that stores the object: `self.home` if set, otherwise the one that
    /// `layout` assigns.
    pub fn home_set(self, layout: &Layout) -> SetIndex {
        self.home.unwrap_or_else(|| layout.home_of(self.object))
    }
}

/// A request from this replica set's primary to another replica set.
#[derive(Clone, Debug, PartialEq)]
pub enum RemoteRequest {
    /// Creates a remote object whose directory entry is in this set, under the given name in its
    /// home set.
    Create(Box<MakeAway>),
    /// Checks that an object exists and fetches its attributes. The name of its link is not sent: it
    /// keeps a reply from being reused after the object has migrated away and back.
    Stat(RemoteObject, Bytes),
    /// Durably adds a hard link to an object, in its home set's directory of remote objects.
    Link {
        /// The object to link.
        target: RemoteObject,
        /// The name of the new link in the home set.
        away: Bytes,
        /// Whether the object may have no links yet, because the client created it unnamed.
        unnamed: bool,
    },
    /// Durably creates the destination entry of a cross-set rename, in the given set.
    Rename(SetIndex, Box<Arrive>),
    /// Durably removes the directory that a pointer refers to. The directory must be empty.
    RemoveDirectory(Pointer),
    /// Durably unlinks the target of a removed pointer.
    Unlink(Pointer),
}

impl RemoteRequest {
    /// Returns the request for the attributes of the object, in another replica set, to which the
    /// directory entry `pointer` refers.
    pub fn stat(pointer: &Pointer) -> Self {
        let name = Bytes::copy_from_slice(&pointer.remote_name);
        RemoteRequest::Stat(RemoteObject::of(pointer), name)
    }

    /// Returns the replica set to which this request must be sent.
    pub fn target_set(&self, layout: &Layout) -> SetIndex {
        match self {
            RemoteRequest::Rename(set, _) => *set,
            RemoteRequest::Create(create) => {
                let object = create.step.as_ref().and_then(|step| step.gfid);
                SetIndex::from_home(create.home)
                    .unwrap_or_else(|| layout.home_of(object.unwrap_or_default()))
            }
            RemoteRequest::Stat(target, _) | RemoteRequest::Link { target, .. } => {
                target.home_set(layout)
            }
            RemoteRequest::RemoveDirectory(pointer) | RemoteRequest::Unlink(pointer) => {
                RemoteObject::of(pointer).home_set(layout)
            }
        }
    }

    /// Returns the object to lock while this request to another replica set is in flight, or `None`
    /// for create, link and unlink requests. The lock keeps other operations from renaming or
    /// removing the object's local directory entry, which may briefly point to nothing during the
    /// request.
    pub fn object_to_lock(&self) -> Option<Gfid> {
        match self {
            RemoteRequest::Rename(_, arrive) => arrive.gfid,
            RemoteRequest::RemoveDirectory(pointer) => Some(pointer.object),
            RemoteRequest::Stat(target, _) => Some(target.object),
            RemoteRequest::Create(_) | RemoteRequest::Link { .. } | RemoteRequest::Unlink(_) => {
                None
            }
        }
    }

    /// Returns the wire operations that implement this request, including any fsync.
    pub fn ops(&self) -> Vec<Op> {
        let fsync = |link: &[u8]| {
            OpKind::Fsync(Fsync {
                gfid: Some(Gfid::link_dir_of(link)),
                data_only: false,
            })
        };
        let ops = match self {
            RemoteRequest::Create(create) => {
                let directory = create.step.as_ref().filter(|step| is_dir_mode(step.mode));
                let mut ops = vec![OpKind::MakeAway((**create).clone())];
                // Files synced under the new directory must be reachable after a crash.
                ops.extend(directory.map(|step| fsync(&step.name)));
                ops
            }
            RemoteRequest::Stat(target, _) => vec![OpKind::Getattr(GetAttr {
                gfid: Some(target.object),
                ..GetAttr::default()
            })],
            RemoteRequest::Link {
                target,
                away,
                unnamed,
            } => {
                let link = Link {
                    gfid: Some(target.object),
                    parent: Some(Gfid::link_dir_of(away)),
                    name: away.clone(),
                    unnamed: *unnamed,
                    home: SetIndex::to_home(target.home),
                    by_name: false,
                };
                vec![OpKind::Link(link), fsync(away)]
            }
            // The decision is durable before its reply.
            RemoteRequest::Rename(_, arrive) if arrive.intent.is_some() => {
                vec![OpKind::Arrive((**arrive).clone())]
            }
            RemoteRequest::Rename(_, arrive) => {
                let fsync = OpKind::Fsync(Fsync {
                    gfid: arrive.parent,
                    data_only: false,
                });
                vec![OpKind::Arrive((**arrive).clone()), fsync]
            }
            RemoteRequest::RemoveDirectory(pointer) => {
                let rmdir = RmDir {
                    parent: Some(Gfid::link_dir_of(&pointer.remote_name)),
                    name: Bytes::copy_from_slice(&pointer.remote_name),
                    gfid: Some(pointer.object),
                };
                vec![OpKind::Rmdir(rmdir), fsync(&pointer.remote_name)]
            }
            RemoteRequest::Unlink(pointer) => {
                let unlink = Unlink {
                    parent: Some(Gfid::link_dir_of(&pointer.remote_name)),
                    name: Bytes::copy_from_slice(&pointer.remote_name),
                    gfid: Some(pointer.object),
                };
                vec![OpKind::Unlink(unlink), fsync(&pointer.remote_name)]
            }
        };
        ops.into_iter().map(|op| Op { op: Some(op) }).collect()
    }
}

/// The reply to a [`RemoteRequest`].
pub type RemoteResult = Result<data::Result, FsError>;
