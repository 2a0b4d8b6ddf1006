//! The changes of entries and attributes with which a job makes a tree equal to another.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::ids::random_id;
use mortar_proto::Client;
use mortar_proto::data::RenameMode::{self, RenameNoreplace};
use mortar_proto::data::op::Op;
use mortar_proto::data::set_time::When;
use mortar_proto::data::{
    HealObjectStep, Link, ListXattr, Object, RemoveXattr, Rename, RmDir, SetAttr, SetTime,
    SetXattr, Time, Unlink, Xattr,
};

use super::tagging::unless_removed;
use super::{Node, Tree};

/// With this much free space, a replica set's ENOSPC for an xattr cannot mean a full disk.
const AMPLE_BYTES: u64 = 1 << 20;
const AMPLE_OBJECTS: u64 = 16;

/// Returns whether the xattr `name` belongs to users, and is not one of Mortar's own, such as the
/// mark of a Kubernetes volume.
pub(super) fn is_user_xattr(name: &[u8]) -> bool {
    !name.starts_with(b"trusted.mortar")
}

impl Tree {
    /// Returns the temporary file name, made unique by `id`, for an object that a job has yet to
    /// move into place or to remove.
    pub fn transient_name(id: u64) -> String {
        format!(".restoring-{id:016x}")
    }

    /// Unlinks or rmdirs the entry `name` of `parent`, which must refer to `object`.
    pub fn remove(&self, parent: Node, name: &Bytes, object: &Object) -> Result<(), FsError> {
        let directory = Some(parent.gfid);
        let name = name.clone();
        let gfid = object.gfid;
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

    /// Returns the attributes of `node`, or `None` if it has been removed.
    pub(super) fn existing(&self, node: Node) -> Result<Option<Object>, FsError> {
        unless_removed(self.attributes(node).map(Some))
    }

    /// Returns the full attributes of `object`, the result of a lookup or a create. If the object
    /// is stored in another replica set than its entry, they are fetched from there; `None` means
    /// that it no longer exists.
    pub(super) fn completed(&self, object: Object) -> Result<Option<Object>, FsError> {
        if object.elsewhere {
            self.existing(Node::of(&object))
        } else {
            Ok(Some(object))
        }
    }

    /// Looks up `name` in `parent`, and returns its attributes, or `None` if it does not exist. A
    /// dangling entry, whose object no replica set has, as after a power loss, is removed and
    /// counts as missing.
    pub(super) fn find(&self, parent: Node, name: &Bytes) -> Result<Option<Object>, FsError> {
        let entry = match self.at(parent).child(parent.gfid, name) {
            Err(FsError::NotFound) => return Ok(None),
            entry => entry?,
        };
        if entry.gfid.is_some_and(super::is_internal) {
            return Err(FsError::NotPermitted);
        }
        let found = self.completed(entry)?;
        if found.is_none() {
            unless_removed(self.remove(parent, name, &entry))?;
        }
        Ok(found)
    }

    pub(super) fn rename(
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
            to_home: self.attributes(to.0)?.home,
            how: how.into(),
            to_gfid: other.and_then(|it| it.gfid),
            ..Rename::default()
        };
        self.call(from.0, &Op::Rename(rename)).map(drop)
    }

    /// Renames the entry `name` of `object` to a temporary name in the same directory, and returns
    /// that name.
    pub(super) fn set_aside(
        &self,
        parent: Node,
        name: &Bytes,
        object: &Object,
    ) -> Result<Bytes, FsError> {
        let aside = Tree::transient_name(random_id()).into();
        self.rename(
            object,
            (parent, name),
            (parent, &aside),
            (RenameNoreplace, None),
        )
        .map(|()| aside)
    }

    /// Reads the attributes and the xattrs of the live `object`, in the form in which a snapshot
    /// returns them.
    pub(super) fn header_of(&self, object: &Object) -> Result<HealObjectStep, FsError> {
        let node = Node::of(object);
        let client = self.at(node);
        let mut xattrs = Vec::new();
        let listed = client
            .call(Op::Listxattr(ListXattr { gfid: object.gfid }))?
            .into_bytes()?;
        for name in listed.split(|it| *it == 0).filter(|it| !it.is_empty()) {
            match client.xattr(node.gfid, name) {
                Err(FsError::NoAttribute) => {}
                value => xattrs.push(Xattr {
                    name: listed.slice_ref(name),
                    value: value?,
                }),
            }
        }
        Ok(HealObjectStep {
            object: Some(*object),
            xattrs,
            ..HealObjectStep::default()
        })
    }

    /// Returns the `error` of a setxattr, but E2BIG in place of ENOSPC if the disk has room, so
    /// that only the xattr space of `object` is exhausted.
    fn xattr_error(&self, error: FsError, object: &Object) -> FsError {
        let has_room = || {
            let node = Node::of(object);
            let set = node.home.unwrap_or(self.layout()?.home_of(node.gfid));
            let free = self.free_space(set)?.0;
            Ok::<_, FsError>(free.bytes >= AMPLE_BYTES && free.objects >= AMPLE_OBJECTS)
        };
        if error == FsError::NoSpace && has_room() == Ok(true) {
            FsError::TooBig
        } else {
            error
        }
    }

    /// Gives the object `present` the owner, mode and times in `header`, and makes the xattrs equal
    /// for which `is_copied` holds. Fails with E2BIG if the file system cannot store that many
    /// xattrs with one object.
    pub(super) fn copy_attributes(
        &self,
        header: &HealObjectStep,
        present: &Object,
        is_copied: fn(&[u8]) -> bool,
    ) -> Result<(), FsError> {
        let wanted = header.object.ok_or(FsError::Io)?;
        let gfid = present.gfid;
        let client = self.at(Node::of(present));
        let at = |time: Option<Time>| {
            Some(SetTime {
                when: Some(When::At(time?)),
            })
        };
        let mut present = *present;
        // A change of the owner clears setuid and capabilities, and an ACL sets the mode.
        if (present.uid, present.gid) != (wanted.uid, wanted.gid) {
            present = client
                .call(Op::Setattr(SetAttr {
                    gfid,
                    uid: Some(wanted.uid),
                    gid: Some(wanted.gid),
                    ..SetAttr::default()
                }))?
                .object()?;
        }
        let listed = if present.presence == 0 {
            Bytes::new()
        } else {
            client
                .call(Op::Listxattr(ListXattr { gfid }))?
                .into_bytes()?
        };
        let mut missing = Vec::from_iter(header.xattrs.iter().filter(|it| is_copied(&it.name)));
        for name in listed
            .split(|it| *it == 0)
            .filter(|it| !it.is_empty() && is_copied(it))
        {
            let value = client.xattr(Node::of(&present).gfid, name)?;
            match missing.iter().position(|it| it.name == name) {
                Some(at) if missing[at].value == value => _ = missing.swap_remove(at),
                // A security module may not let its label be removed.
                Some(_) if name.starts_with(b"security.") => {}
                Some(_) | None => {
                    _ = client.call(Op::Removexattr(RemoveXattr {
                        gfid,
                        name: listed.slice_ref(name),
                        by_name: false,
                    }))?
                }
            }
        }
        for xattr in missing {
            present = client
                .call(Op::Setxattr(SetXattr {
                    gfid,
                    name: xattr.name.clone(),
                    value: xattr.value.clone(),
                    ..SetXattr::default()
                }))
                .map_err(|it| self.xattr_error(it, &present))?
                .object()?;
        }
        if (present.mode, present.mtime, present.atime) != (wanted.mode, wanted.mtime, wanted.atime)
        {
            let mode = (!wanted.is_symlink()).then_some(wanted.mode);
            client.call(Op::Setattr(SetAttr {
                gfid,
                mode,
                atime: at(wanted.atime),
                mtime: at(wanted.mtime),
                ..SetAttr::default()
            }))?;
        }
        Ok(())
    }

    pub(super) fn set_mtime(&self, node: Node, time: Option<Time>) -> Result<(), FsError> {
        self.call(
            node,
            &Op::Setattr(SetAttr {
                gfid: Some(node.gfid),
                mtime: Some(SetTime {
                    when: time.map(When::At),
                }),
                ..SetAttr::default()
            }),
        )
        .map(drop)
    }

    /// Gives `object` the unused `name` in `parent`: a file by a hard link, and a directory by a
    /// rename. The caller must rule out a directory cycle.
    pub(super) fn attach(
        &self,
        object: &Object,
        parent: Node,
        name: &Bytes,
    ) -> Result<(), FsError> {
        if object.is_dir() {
            let old = self.entry_of(Node::of(object))?;
            return self.rename(
                object,
                (old.0, &old.1),
                (parent, name),
                (RenameNoreplace, None),
            );
        }
        let link = Link {
            gfid: object.gfid,
            parent: Some(parent.gfid),
            name: name.clone(),
            home: object.home,
            ..Link::default()
        };
        self.call(parent, &Op::Link(link)).map(drop)
    }
}
