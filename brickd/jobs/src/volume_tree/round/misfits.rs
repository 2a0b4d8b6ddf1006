//! Names the file at which a geo-replication round has failed, if the secondary's file systems
//! cannot store it. Such a file is a *misfit*.

use brickd_store::xattr_size::{xattr_bytes, xattr_room};
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{HealObjectStep, Object};
use mortar_proto::registry::Limits;

use super::{Pass, Round};
use crate::volume_tree::Node;

/// The location on the secondary of a file that it cannot store.
pub(super) enum Place {
    Object(Gfid),
    /// A directory, and the name that could not be added to it.
    Entry(Gfid, Bytes),
}

/// An object that the secondary's file systems cannot store.
pub(super) struct Misfit {
    place: Place,
    /// Why the object was refused, and the remedy.
    cause: String,
}

/// Returns why the secondary has refused the object `header` with `error`, and the remedy. Returns
/// `None` if the object is not at fault, as when the secondary is full or unavailable.
fn cause_of(error: FsError, header: &HealObjectStep, limits: Limits) -> Option<String> {
    let object = header.object.unwrap_or_default();
    let xattrs = header.xattrs.iter();
    let xattrs: usize = xattrs.map(|it| xattr_bytes(&it.name, it.value.len())).sum();
    let exceeds_room = (1..xattrs).contains(&(xattr_room(limits.xattr_bytes) as usize));
    let too_many_xattrs =
        || format!("its xattrs and ACLs of {xattrs} bytes are too large: remove some of them");
    Some(match error {
        FsError::TooBig => too_many_xattrs(),
        // A new object inherits the default ACL of its directory.
        FsError::NoSpace if exceeds_room => too_many_xattrs(),
        FsError::FileTooLarge => format!(
            "its size of {} bytes is too large: truncate or remove it",
            object.size
        ),
        FsError::NameTooLong if object.is_symlink() => format!(
            "its target of {} bytes is too long: shorten or remove the symlink",
            header.target.len()
        ),
        FsError::TooManyLinks if object.is_dir() => {
            "its parent has too many subdirectories: move some of them".to_owned()
        }
        FsError::TooManyLinks => "it has too many hard links: remove some of them".to_owned(),
        FsError::NotPermitted | FsError::NotSupported | FsError::NameTooLong | FsError::Range => {
            format!("it is refused ({error}): rename or remove it")
        }
        _ => return None,
    })
}

impl Pass<'_> {
    /// Records the object `header` for the status report, if `error` means that the secondary
    /// cannot store it. Returns the error with which the geo-replication transfer fails, which is
    /// ENOSPC only if the secondary is full.
    pub(super) fn blame(&self, error: FsError, header: &HealObjectStep, place: Place) -> FsError {
        let limits = self.target.with_volume(|it| it.limits).ok().flatten();
        let Some(cause) = cause_of(error, header, limits.unwrap_or_default()) else {
            return error;
        };
        let mut misfit = self.round.progress.misfit.lock();
        misfit.get_or_insert(Misfit { place, cause });
        if error == FsError::NoSpace {
            FsError::TooBig
        } else {
            error
        }
    }

    /// Records `object` for the status report, if `error` means that the secondary cannot give it
    /// the new `name` in `parent`. Returns the error with which the geo-replication round fails, as
    /// [`Pass::blame`] does.
    pub(super) fn blame_name(
        &self,
        error: FsError,
        object: Object,
        (parent, name): (Node, &Bytes),
    ) -> FsError {
        let header = HealObjectStep {
            object: Some(object),
            ..HealObjectStep::default()
        };
        self.blame(error, &header, Place::Entry(parent.gfid, name.clone()))
    }
}

impl Round {
    /// Returns a message with the cause of the geo-replication transfer's `error` and its remedy,
    /// or `None` unless one particular file has caused it.
    pub(super) fn explain(&self, error: FsError) -> Option<String> {
        let misfit = self.progress.misfit.lock().take();
        if let Some(Misfit { place, cause }) = misfit {
            let path = match place {
                Place::Object(gfid) => self.target.describe(gfid),
                Place::Entry(parent, name) => self.target.describe_entry(Node::new(parent), &name),
            };
            return Some(format!(
                "the secondary cannot store {path}, because {cause} on the primary"
            ));
        }
        if error != FsError::Io {
            return None;
        }
        let path = self
            .target
            .find_conflict(Node::new(Gfid::ROOT), "/")
            .ok()??;
        Some(format!(
            "{path} is in a split-brain conflict on the secondary: there, run 'promote as-is', \
             resolve it with 'mortar volume heal {} split-brain', and run 'demote'",
            self.target.name
        ))
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::data::Xattr;

    use super::*;

    #[test]
    fn enospc_is_blamed_on_a_file_only_if_its_xattrs_exceed_a_known_limit() {
        let header = |value_bytes| HealObjectStep {
            xattrs: vec![Xattr {
                name: Bytes::from_static(b"system.posix_acl_access"),
                value: vec![0; value_bytes].into(),
            }],
            ..HealObjectStep::default()
        };
        let is_blamed = |(value_bytes, xattr_bytes)| {
            let limits = Limits {
                xattr_bytes,
                ..Limits::default()
            };
            cause_of(FsError::NoSpace, &header(value_bytes), limits).is_some()
        };
        assert_eq!(
            [(4000, 2000), (100, 2000), (4000, 0)].map(is_blamed),
            [true, false, false]
        );
    }
}
