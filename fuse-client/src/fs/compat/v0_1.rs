//! Serves bricks of release 0.1.0. They return their stand-ins for the root directory in replies,
//! and list their host's security labels among a file's xattrs.

use mortar_client::router::Router;
use mortar_common::labels::is_host_label;
use mortar_common::placement::SetIndex;
use mortar_proto::data::Object;

/// Returns whether `object` is a stand-in directory, which the client must ignore in a reply.
///
/// The root directory and Mortar's internal directories exist in every replica set. One set holds
/// the real ones, and the other sets hold stand-ins.
pub(in crate::fs) fn is_root_stand_in(router: &Router, object: &Object) -> bool {
    let root = object.gfid.filter(|gfid| gfid.is_in_every_set());
    let home = SetIndex::from_home(object.home);
    root.zip(home)
        .is_some_and(|(root, home)| router.home_of(root) != home)
}

/// Returns whether `name`, an item of a LISTXATTR reply with its final NUL, is a security label of
/// the brick's host. The client must hide it.
pub(in crate::fs) fn is_listed_host_label(name: &[u8]) -> bool {
    is_host_label(name.strip_suffix(b"\0").unwrap_or(name))
}
