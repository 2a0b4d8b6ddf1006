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
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_common::FsError;
use mortar_common::placement::Layout;
use mortar_common::{Gfid, VolumeId, private};
use mortar_proto::Client;
use mortar_proto::control::RootNames;
use mortar_proto::data::{DirEntry, Object, Presence, ReadDir};
use mortar_proto::registry::{View, Volume, VolumeStatus};
use mortar_sys::Mutex;
use prost::Message;
use tracing::{debug, warn};

use super::{BrickHost, layout_of};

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
        if let Some(names) = self.listings.lock().get(&volume).map(known) {
            return names;
        }
        let stored = CachedListing {
            names: Arc::new(self.load(volume)),
            next_refresh: mortar_sys::now(),
        };
        // An entry inserted in the meantime is newer.
        known(self.listings.lock().entry(volume).or_insert(stored))
    }

    fn is_refresh_due(&self, volume: VolumeId) -> bool {
        let known = self.listings.lock();
        known
            .get(&volume)
            .is_none_or(|it| it.next_refresh <= mortar_sys::now())
    }

    fn update(&self, volume: VolumeId, names: RootNames, took: Duration) -> io::Result<()> {
        let stored = self.store(volume, &names);
        let known = CachedListing {
            names: Arc::new(names),
            next_refresh: mortar_sys::now() + took * BACKOFF_FACTOR,
        };
        self.listings.lock().insert(volume, known);
        stored
    }

    /// Removes the cached root directory listings of volumes that are no longer in the registry
    /// `view`, from memory and from disk. Only listings that are loaded in memory are considered.
    fn remove_deleted_volumes(&self, view: &View) {
        let is_there = |id: &VolumeId| view.volumes.values().any(|it| it.id[..] == id.0);
        let gone: Vec<VolumeId> = {
            let known = self.listings.lock();
            known.keys().filter(|id| !is_there(id)).copied().collect()
        };
        for id in gone {
            self.listings.lock().remove(&id);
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
                }
            }
        }
    }

    fn refresh_root_listing(&self, volume: &Volume, id: VolumeId, layout: &Layout) {
        if !self.roots.is_refresh_due(id) {
            return;
        }
        let home = layout.home_of(Gfid::ROOT);
        let root = self.client_of_set((id, &volume.name), home, || Some(REQUEST_TIMEOUT));
        let began = mortar_sys::now();
        let Ok(seen) = root.attributes(Gfid::ROOT) else {
            return;
        };
        let counters = |it: &Object| (it.data_counter, it.attr_counter);
        if self.roots.listing(id).root.as_ref().map(counters) == Some(counters(&seen)) {
            return;
        }
        let Ok(names) = read_listing(&root, seen) else {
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

/// Reads the entries and ACLs of the volume's root directory, to be cached for when its replica set is
/// down. If there are more than `NAMES_MAX` entries, keeps only subdirectories, up to that limit, and
/// flags the listing as partial.
///
/// `root` holds the directory's attributes. They must be fetched before this call, so that the next poll
/// detects a concurrent change.
fn read_listing(client: &impl Client, root: Object) -> Result<RootNames, FsError> {
    let mut entries: Vec<_> = client
        .entries(ReadDir::first(Gfid::ROOT))
        .collect::<Result<_, _>>()?;
    let partial = entries.len() > NAMES_MAX;
    if partial {
        entries.retain(DirEntry::is_dir);
        entries.truncate(NAMES_MAX);
    }
    let acl = |name: &[u8], bit: Presence| match root.presence & bit as u32 {
        0 => Ok(None),
        _ => client
            .xattr(Gfid::ROOT, name)
            .map(|value| Some(value.to_vec())),
    };
    Ok(RootNames {
        acl_access: acl(b"system.posix_acl_access", Presence::AclAccess)?,
        acl_default: acl(b"system.posix_acl_default", Presence::AclDefault)?,
        root: Some(root),
        entries,
        partial,
    })
}
