//! Caches the root directory listing of each volume with several replica sets, on every host that
//! has one of its bricks. Clients use the listing while the root's replica set is down, so that
//! they can still reach objects in the other sets.
//!
//! The root is polled once per second, and the listing is stored in `root-names/` under the data
//! directory.

use std::collections::HashMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::private;
use mortar_common::{BrickId, Gfid, VolumeId};
use mortar_proto::control::RootNames;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, DirEntry, GetAttr, GetXattr, Object, Op, Presence, ReadDir, result,
};
use mortar_proto::registry::{View, Volume, VolumeStatus};
use prost::Message;
use tracing::{debug, warn};

use super::{BrickHost, layout_of, lock};

/// Interval at which the root directory is polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After reading a listing, wait this many times as long as the read took. Limits the share of time
/// spent reading.
const BACKOFF_FACTOR: u32 = 20;
/// Timeout of a request to the root's replica set.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of cached entries. For a larger root only subdirectories are cached, so its files
/// are not reachable through the cache.
const NAMES_MAX: usize = 20_000;
const PAGE_BYTES: u32 = 64 << 10;
/// Subdirectory of the data directory that holds one cached root listing per volume.
pub const DIRECTORY: &str = "root-names";

/// Cached root directory listings, by volume.
pub(super) struct RootListingCache {
    directory: PathBuf,
    listings: Mutex<HashMap<VolumeId, CachedListing>>,
}

struct CachedListing {
    names: Arc<RootNames>,
    /// Earliest time at which the listing may be read again.
    next_refresh: Instant,
}

impl RootListingCache {
    pub fn new(data_dir: &Path) -> Self {
        RootListingCache {
            directory: data_dir.join(DIRECTORY),
            listings: Mutex::default(),
        }
    }

    /// Returns the cached root directory listing of `volume`, loading it from disk on first use.
    /// The listing is empty if none is cached.
    pub fn listing(&self, volume: VolumeId) -> Arc<RootNames> {
        let known = |known: &CachedListing| known.names.clone();
        if let Some(names) = lock(&self.listings).get(&volume).map(known) {
            return names;
        }
        let stored = CachedListing {
            names: Arc::new(self.load(volume)),
            next_refresh: Instant::now(),
        };
        // An entry inserted in the meantime is newer.
        known(lock(&self.listings).entry(volume).or_insert(stored))
    }

    fn is_refresh_due(&self, volume: VolumeId) -> bool {
        let known = lock(&self.listings);
        known
            .get(&volume)
            .is_none_or(|it| it.next_refresh <= Instant::now())
    }

    fn update(&self, volume: VolumeId, names: RootNames, took: Duration) -> io::Result<()> {
        let stored = self.store(volume, &names);
        let known = CachedListing {
            names: Arc::new(names),
            next_refresh: Instant::now() + took * BACKOFF_FACTOR,
        };
        lock(&self.listings).insert(volume, known);
        stored
    }

    /// Removes the cached root directory listings of volumes that are no longer in the registry
    /// `view`, from memory and from disk. Only listings that are loaded in memory are considered.
    fn remove_deleted_volumes(&self, view: &View) {
        let is_there = |id: &VolumeId| view.volumes.values().any(|it| it.id[..] == id.0);
        let gone: Vec<VolumeId> = {
            let known = lock(&self.listings);
            known.keys().filter(|id| !is_there(id)).copied().collect()
        };
        for id in gone {
            lock(&self.listings).remove(&id);
            if let Err(error) = fs::remove_file(self.file(id))
                && error.kind() != io::ErrorKind::NotFound
            {
                warn!(%error, "cannot remove the cached root directory listing of a deleted volume");
            }
        }
    }

    fn file(&self, volume: VolumeId) -> PathBuf {
        self.directory.join(volume.to_string())
    }

    /// Loads the cached root listing of `volume` from disk. Returns an empty listing if the file is
    /// unreadable; the listing is then fetched again from the root's replica set.
    fn load(&self, volume: VolumeId) -> RootNames {
        let bytes = fs::read(self.file(volume)).unwrap_or_default();
        RootNames::decode(&bytes[..]).unwrap_or_default()
    }

    fn store(&self, volume: VolumeId, names: &RootNames) -> io::Result<()> {
        private::directory(&self.directory)?;
        let file = self.file(volume);
        let new = file.with_extension("new");
        let mut written = private::file().truncate(true).open(&new)?;
        written.write_all(&names.encode_to_vec())?;
        written.sync_all()?;
        fs::rename(new, file)
    }
}

impl BrickHost {
    /// Keeps this host's cached listings of volume root directories current, so that clients can
    /// reach the other replica sets while the root's set is down. Polls once per second until
    /// shutdown, and less often after a slow read. Covers started volumes that have several replica
    /// sets and a brick on this host.
    pub(super) fn run_root_listing_refresh(&self) {
        while !self.stop.sleep(POLL_INTERVAL) {
            let view = self.registry.view();
            self.roots.remove_deleted_volumes(&view);
            let me = self.me();
            for volume in view.volumes.values() {
                let is_ours = volume.bricks.iter().any(|brick| brick.peer == me.0);
                if let (true, VolumeStatus::VolumeStarted, Some(layout), Some(id)) = (
                    is_ours,
                    volume.status(),
                    layout_of(volume),
                    VolumeId::from_slice(&volume.id),
                ) {
                    self.refresh_root_listing(volume, id, &layout);
                    for brick in &volume.bricks {
                        let running = self.lock_running().get(&BrickId(brick.id)).cloned();
                        running.inspect(|it| it.offer_root_listing(self.roots.listing(id)));
                    }
                }
            }
        }
    }

    fn refresh_root_listing(&self, volume: &Volume, id: VolumeId, layout: &Layout) {
        if !self.roots.is_refresh_due(id) {
            return;
        }
        let root = RootReader {
            host: self,
            volume: (id, &volume.name),
            set: layout.home_of(Gfid::ROOT),
        };
        let began = Instant::now();
        let Some(seen) = root.attributes() else {
            return;
        };
        let counters = |it: &Object| (it.data_counter, it.attr_counter);
        if self.roots.listing(id).root.as_ref().map(counters) == Some(counters(&seen)) {
            return;
        }
        let Some(names) = root.read_listing(seen) else {
            return debug!(
                volume = volume.name,
                "cannot read the root directory of the volume to refresh its cached listing"
            );
        };
        if let Err(error) = self.roots.update(id, names, began.elapsed()) {
            warn!(volume = volume.name, %error, "cannot save the cached listing of the root \
                directory to disk; clients need it only while the root's replica set is down");
        }
    }
}

/// Reads a volume's root directory from its home set.
struct RootReader<'a> {
    host: &'a BrickHost,
    volume: (VolumeId, &'a str),
    set: SetIndex,
}

impl RootReader<'_> {
    fn call(&self, op: OpKind) -> Option<data::Result> {
        let ops = vec![Op { op: Some(op) }];
        let results =
            self.host
                .call_replica_set(self.volume, self.set, (ops, &[]), REQUEST_TIMEOUT)?;
        results.into_iter().next()
    }

    fn attributes(&self) -> Option<Object> {
        let get = GetAttr {
            gfid: Some(Gfid::ROOT),
            ..GetAttr::default()
        };
        self.call(OpKind::Getattr(get))?.objects.first().copied()
    }

    /// Reads the entries and ACLs of the volume's root directory, to be cached for when its replica
    /// set is down. Returns `None` if a request fails. If there are more than `NAMES_MAX` entries,
    /// keeps only subdirectories, up to that limit, and flags the listing as partial.
    ///
    /// `root` holds the directory's attributes, which must be fetched before this call so that the
    /// next poll detects a concurrent change.
    fn read_listing(&self, root: Object) -> Option<RootNames> {
        let mut entries = self.entries()?;
        let partial = entries.len() > NAMES_MAX;
        if partial {
            entries.retain(|entry| entry.r#type << 12 == libc::S_IFDIR);
            entries.truncate(NAMES_MAX);
        }
        let acl = |name: &'static str, bit: Presence| match root.presence & bit as u32 {
            0 => Some(None),
            _ => self.xattr(name).map(|value| Some(value.to_vec())),
        };
        Some(RootNames {
            acl_access: acl("system.posix_acl_access", Presence::AclAccess)?,
            acl_default: acl("system.posix_acl_default", Presence::AclDefault)?,
            root: Some(root),
            entries,
            partial,
        })
    }

    fn xattr(&self, name: &'static str) -> Option<Bytes> {
        let get = GetXattr {
            gfid: Some(Gfid::ROOT),
            name: Bytes::from_static(name.as_bytes()),
        };
        match self.call(OpKind::Getxattr(get))?.ok {
            Some(result::Ok::Bytes(value)) => Some(value),
            _ => None,
        }
    }

    fn entries(&self) -> Option<Vec<DirEntry>> {
        let mut entries = Vec::new();
        let mut page = ReadDir {
            gfid: Some(Gfid::ROOT),
            max_bytes: PAGE_BYTES,
            ..ReadDir::default()
        };
        loop {
            let Some(result::Ok::Readdir(listed)) = self.call(OpKind::Readdir(page.clone()))?.ok
            else {
                return None;
            };
            if let Some(last) = listed.entries.last() {
                (page.after_hash, page.after_name) = (last.hash, last.name.clone());
            }
            entries.extend(listed.entries);
            if listed.end {
                return Some(entries);
            }
        }
    }
}
