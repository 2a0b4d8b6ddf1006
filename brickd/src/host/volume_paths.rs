//! Converts paths in a brick to the paths that a mount shows.
//!
//! A brick knows an object below a pointer only as `/.mortar-set-N/GROUP/LINK/…`. The names above
//! the link are in the replica set that has the pointer, and so on up to the root.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::name::PATHINFO_XATTR;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, VolumeId, pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, GetAttr, GetXattr, Lookup, Op, ReadDir, Search, result, search};
use mortar_proto::registry::Volume;

use super::BrickHost;
use crate::check::split_at_link;

/// Maximum number of pointers followed to build one path.
const POINTERS_FOLLOWED_MAX: usize = 2_048;
const PAGE_BYTES: u32 = 256 << 10;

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
            until: Instant::now() + timeout,
            entries: HashMap::new(),
        }
    }

    /// Converts `path` in the bricks of `set`. Returns `None` if a pointer is missing, or if its set
    /// does not reply in time.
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
        let get = GetXattr {
            gfid: Some(gfid),
            name: Bytes::from_static(PATHINFO_XATTR),
        };
        match self.call(set, OpKind::Getxattr(get))?.ok? {
            result::Ok::Bytes(path) => String::from_utf8(path.into()).ok(),
            _ => None,
        }
    }

    /// Returns the set and the brick path of the directory entry that leads to `link` in `home`.
    fn entry_of(&self, home: SetIndex, link: &str) -> Option<(SetIndex, String)> {
        let link_dir = Gfid::link_dir_of(link.as_bytes());
        let lookup = Lookup {
            parent: Some(link_dir),
            name: link.to_owned().into(),
        };
        let object = self.call_for_gfid(home, OpKind::Lookup(lookup))?;
        let (pointer, hint) = pointer::pointer_to(object, link.as_bytes())?;
        let get = OpKind::Getattr(GetAttr {
            search: Some(Search {
                what: Some(search::What::ParentOf(pointer)),
                link_group: link_dir.lo,
            }),
            ..GetAttr::default()
        });
        let mut sets = Vec::from_iter(self.volume.sets.iter().map(|it| SetIndex(it.index)));
        sets.sort_by_key(|it| it.0 != hint);
        sets.into_iter().find_map(|set| {
            let directory = self.call_for_gfid(set, get.clone())?;
            let name = self.name_in(set, directory, object)?;
            let above = self.brick_path(set, directory)?;
            Some((set, format!("{}/{name}", above.trim_end_matches('/'))))
        })
    }

    fn name_in(&self, set: SetIndex, directory: Gfid, object: Gfid) -> Option<String> {
        let mut page = ReadDir {
            gfid: Some(directory),
            max_bytes: PAGE_BYTES,
            ..ReadDir::default()
        };
        loop {
            let result::Ok::Readdir(listed) = self.call(set, OpKind::Readdir(page.clone()))?.ok?
            else {
                return None;
            };
            if let Some(entry) = listed.entries.iter().find(|it| it.gfid == Some(object)) {
                return Some(String::from_utf8_lossy(&entry.name).into_owned());
            }
            let last = listed.entries.last().filter(|_| !listed.end)?;
            (page.after_hash, page.after_name) = (last.hash, last.name.clone());
        }
    }

    fn call_for_gfid(&self, set: SetIndex, op: OpKind) -> Option<Gfid> {
        self.call(set, op)?.objects.first()?.gfid
    }

    fn call(&self, set: SetIndex, op: OpKind) -> Option<data::Result> {
        let timeout = self.until.checked_duration_since(Instant::now())?;
        let volume = (VolumeId::from_slice(&self.volume.id)?, &*self.volume.name);
        let request = (vec![Op { op: Some(op) }], &[][..]);
        let mut results = self.host.call_replica_set(volume, set, request, timeout)?;
        results.pop().filter(|it| it.errno == 0)
    }
}
