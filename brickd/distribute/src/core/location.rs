//! Tells clients which replica set stores each object in a reply. A migrated object is no longer
//! where the volume's layout says.

use std::time::Duration;

use brickd_namespace::keys::Keys;
use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, pointer};
use mortar_proto::Requester;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Request};

use super::inspect;
use crate::Distributor;

/// Sets the location field `home` of every local object in `results`. If the last operation failed
/// because its object has migrated, adds the new location to that result.
pub fn attach_homes(
    set: &Distributor,
    layout: &Layout,
    request: &Request,
    results: &mut [data::Result],
) {
    if !layout.has_migrated() {
        return;
    }
    if let Some((op, last)) = request.ops.iter().zip(results.iter_mut()).next_back()
        && matches!(last.errno, libc::ESTALE | libc::ENOENT)
    {
        let requester = match request.for_set {
            true => Requester::ReplicaSet,
            false => Requester::Client,
        };
        let location = inspect(set, &Keys::none(), |it| it.migrated_location(op, requester));
        last.objects.extend(location);
    }
    let is_stored = |gfid| set.store().object(gfid).is_ok();
    for object in results.iter_mut().flat_map(|result| result.objects_mut()) {
        if needs_home_field(set.index(), layout, object, is_stored) {
            object.home = SetIndex::to_home(Some(set.index()));
        }
    }
}

/// Returns whether a directory entry in any replica set points to `name`, an internal link of the
/// local `object` under [`Gfid::REMOTE`]. Returns `None` if a set that may hold the entry does not
/// reply within `timeout`.
pub(super) fn pointer_resolves_here(
    set: &Distributor,
    object: Gfid,
    name: &Bytes,
    timeout: Duration,
) -> Option<bool> {
    let Some((pointer_id, hint)) = pointer::pointer_to(object, name) else {
        return Some(false);
    };
    let layout = set.layout()?;
    let mut sets: Vec<SetIndex> = layout.sets().collect();
    sets.sort_by_key(|it| it.0 != hint);
    for entry_set in sets {
        let ops = [pointer_id, object].map(|it| OpKind::getattr(it).into());
        let results = set.request(entry_set, ops.into(), &[], timeout)?;
        let [pointer, original] = &results[..] else {
            continue;
        };
        let Some(target) = pointer.objects.first().filter(|it| it.nlink > 0) else {
            return Some(false);
        };
        let home = SetIndex::from_home(target.home).unwrap_or(layout.home_of(object));
        // The pointer alone proves nothing: older releases created it behind the original, before
        // they made the copy.
        let has_left = entry_set == set.index() || original.errno == libc::ESTALE;
        let name_matches = pointer.ok == Some(data::result::Ok::Bytes(name.clone()));
        return Some(home == set.index() && name_matches && has_left);
    }
    Some(false)
}

/// Returns whether the directory `gfid`, which is not internal, is stored in this set.
pub fn is_local_directory(set: &Distributor, layout: &Layout, gfid: Gfid) -> bool {
    match layout.moves_directories() && !gfid.is_in_every_set() {
        true => set.store().object(gfid).is_ok(),
        false => layout.home_of(gfid) == set.index(),
    }
}

/// Returns whether `object`, part of a reply to a client, is stored in this replica set (`set`) but
/// does not say so yet in its `home` field. `is_stored` tests whether a gfid exists on the local
/// brick; it detects files that migrated here although `layout` assigns them to another set.
fn needs_home_field(
    set: SetIndex,
    layout: &Layout,
    object: &data::Object,
    is_stored: impl FnOnce(Gfid) -> bool,
) -> bool {
    let may_be_here = object.home == 0 && !object.elsewhere && object.mode != 0;
    object.gfid.filter(|_| may_be_here).is_some_and(|gfid| {
        layout.home_of(gfid) == set || (!gfid.is_in_every_set() && is_stored(gfid))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_file_without_a_home_field_is_not_reported_as_local() {
        let layout = Layout::even(2);
        let gfid = Gfid { hi: 7, lo: 7 };
        let home = layout.home_of(gfid);
        let other = SetIndex(1 - home.0);
        let object = data::Object {
            gfid: Some(gfid),
            mode: libc::S_IFREG,
            ..data::Object::default()
        };
        assert!(needs_home_field(home, &layout, &object, |_| false));
        assert!(
            !needs_home_field(other, &layout, &object, |_| false),
            "a file just created in the other set"
        );
        assert!(
            needs_home_field(other, &layout, &object, |_| true),
            "a file that has migrated here"
        );
        let root = data::Object {
            gfid: Some(Gfid::ROOT),
            ..object
        };
        assert!(needs_home_field(SetIndex(0), &layout, &root, |_| true));
        assert!(!needs_home_field(SetIndex(1), &layout, &root, |_| true));
        let with_home = data::Object { home: 2, ..object };
        assert!(!needs_home_field(home, &layout, &with_home, |_| true));
    }
}
