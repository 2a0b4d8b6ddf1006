//! Tells clients which replica set stores each object in a reply. A migrated file is no longer
//! where the volume's layout says.

use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, pointer};
use mortar_proto::data::{self, Op};

use super::{LocalSet, getattr_op, inspect};
use crate::replica::keys::Keys;

/// Sets the location field `home` of every local object in `results`. If the last operation failed
/// because its object has migrated, adds the new location to that result.
pub async fn attach_homes(
    set: &impl LocalSet,
    layout: &Layout,
    ops: &[Op],
    results: &mut [data::Result],
) {
    if !layout.has_migrated() {
        return;
    }
    if let Some((op, last)) = ops.iter().zip(results.iter_mut()).next_back()
        && matches!(last.errno, libc::ESTALE | libc::ENOENT)
    {
        let location = inspect(set, &Keys::none(), |context| context.migrated_location(op));
        last.objects.extend(location);
    }
    let is_stored = |gfid| set.store().object(gfid).is_ok();
    for object in results.iter_mut().flat_map(|result| result.objects_mut()) {
        if needs_home_field(set.index(), layout, object, is_stored) {
            object.home = SetIndex::to_home(Some(set.index()));
        }
    }
}

/// Returns whether a remote directory entry leads to the local link `name` of `file`, or `None` if
/// the entry's set does not reply. Returns `false` while the file's migration to this set is
/// unfinished.
pub(super) async fn pointer_resolves_here(
    set: &impl LocalSet,
    file: Gfid,
    name: &Bytes,
    timeout: Duration,
) -> Option<bool> {
    let Some((pointer_id, entry_set)) = pointer::pointer_to(file, name) else {
        return Some(false);
    };
    let (entry_set, ops) = (SetIndex(entry_set), [pointer_id, file].map(getattr_op));
    let results = set.request(entry_set, ops.into(), &[], timeout).await?;
    let [pointer, object] = &results[..] else {
        return Some(false);
    };
    let Some(target) = pointer.objects.first().filter(|it| it.nlink > 0) else {
        return Some(false);
    };
    let home = SetIndex::from_home(target.home).unwrap_or(set.layout()?.home_of(file));
    // If the pointer's set still stores the file itself, its migration is not finished.
    let has_left = entry_set == set.index() || object.errno == libc::ESTALE;
    let name_matches = pointer.ok == Some(data::result::Ok::Bytes(name.clone()));
    Some(home == set.index() && name_matches && has_left)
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
