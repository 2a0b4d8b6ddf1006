//! Converts paths in a brick to the paths that a mount shows.
//!
//! A brick knows an object below a pointer only as `/.mortar-set-N/GROUP/LINK/…`. The names above
//! the link are in the replica set that has the pointer, and so on up to the root.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use brickd_repair::check::split_at_link;
use mortar_common::name::PATHINFO_XATTR;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, VolumeId, pointer};
use mortar_proto::Client;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::registry::Volume;

use super::BrickHost;

/// Maximum number of pointers followed to build one path.
const POINTERS_FOLLOWED_MAX: usize = 2_048;

/// Finds paths in one volume, until a deadline.
pub(super) struct VolumePaths<'a> {
    host: &'a BrickHost,
    volume: &'a Volume,
    until: Instant,
    /// For each link seen so far: the set of its pointer, and the entry's path in that set's bricks.
    entries: HashMap<String, Option<(SetIndex, String)>>,
}

impl<'a> VolumePaths<'a> {
    pub fn new(host: &'a BrickHost, volume: &'a Volume, timeout: Duration) -> Self {
        VolumePaths {
            host,
            volume,
            until: mortar_sys::now() + timeout,
            entries: HashMap::new(),
        }
    }

    /// Converts `path` in the bricks of `set` to the path that a mount shows, by following the
    /// directory entries in other replica sets (pointers) that lead to it. Returns `None` if a
    /// pointer is missing, or if its set does not reply in time.
    pub fn convert(&mut self, mut set: SetIndex, path: &str) -> Option<String> {
        let mut path = path.to_owned();
        for _ in 0..POINTERS_FOLLOWED_MAX {
            let Some((link, below)) = split_at_link(&path).filter(|_| self.volume.is_distributed())
            else {
                return Some(path);
            };
            if !self.entries.contains_key(link) {
                self.entries
                    .insert(link.to_owned(), self.entry_of(set, link));
            }
            let (entry_set, entry) = self.entries[link].as_ref()?;
            (set, path) = (*entry_set, format!("{entry}{below}"));
        }
        None
    }

    /// Asks the primary of `set` for a path of `gfid` in its brick.
    pub fn brick_path(&self, set: SetIndex, gfid: Gfid) -> Option<String> {
        let path = self.client(set)?.xattr(gfid, PATHINFO_XATTR).ok()?;
        String::from_utf8(path.into()).ok()
    }

    /// Returns the replica set and the brick path of the directory entry whose object is stored in
    /// another set, `home`, under the internal hard link `link`. Returns `None` if no such entry is
    /// found.
    fn entry_of(&self, home: SetIndex, link: &str) -> Option<(SetIndex, String)> {
        let link_dir = Gfid::link_dir_of(link.as_bytes());
        let object = self
            .client(home)?
            .child(link_dir, link.as_bytes())
            .ok()?
            .gfid?;
        let (pointer, hint) = pointer::pointer_to(object, link.as_bytes())?;
        let mut sets = Vec::from_iter(self.volume.sets.iter().map(|it| SetIndex(it.index)));
        sets.sort_by_key(|it| it.0 != hint);
        sets.into_iter().find_map(|set| {
            let client = self.client(set)?;
            let directory = client
                .call(OpKind::parent_of(pointer, link_dir.lo))
                .ok()?
                .object()
                .ok()?
                .gfid?;
            let name = client.name_of(directory, object).ok()??;
            let (above, name) = (
                self.brick_path(set, directory)?,
                String::from_utf8_lossy(&name),
            );
            Some((set, format!("{}/{name}", above.trim_end_matches('/'))))
        })
    }

    fn client(&self, set: SetIndex) -> Option<impl Client> {
        let volume = (VolumeId::from_slice(&self.volume.id)?, &*self.volume.name);
        let time_left = || self.until.checked_duration_since(mortar_sys::now());
        Some(self.host.client_of_set(volume, set, time_left))
    }
}
