//! The names in the root of a volume of several replica sets, kept by each host that has a brick of it. Clients
//! are told them while the set that holds the root is down, so that they find what lives in the others.
//!
//! They are read once a second, and kept in `root-names/` below the data directory.

use std::collections::HashMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::private;
use mortar_common::{Gfid, VolumeId};
use mortar_proto::control::RootNames;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, DirEntry, GetAttr, GetXattr, Object, Op, Presence, ReadDir, result,
};
use mortar_proto::registry::{View, Volume, VolumeStatus};
use prost::Message;
use tracing::{debug, warn};

use super::{BrickHost, layout_of, lock};

/// The root is looked at this often …
const EVERY: Duration = Duration::from_secs(1);
/// … but its names are read for at most this share of the time.
const REST: u32 = 20;
/// The root's set has so long to answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// Names that are kept. Of a root with more, only directories are: what lives in files of the root is not
/// reached through a copy of its names.
const NAMES_MAX: usize = 20_000;
const PAGE_BYTES: u32 = 64 << 10;
/// The folder in the data directory that has a file for each volume.
pub const FOLDER: &str = "root-names";

/// What this host knows of the roots of volumes.
pub(super) struct KnownRoots {
    folder: PathBuf,
    known: Mutex<HashMap<VolumeId, Known>>,
}

struct Known {
    names: Arc<RootNames>,
    /// Not read again before this.
    rests_until: Instant,
}

impl KnownRoots {
    pub fn new(data_dir: &Path) -> Self {
        KnownRoots {
            folder: data_dir.join(FOLDER),
            known: Mutex::default(),
        }
    }

    /// What is known of the root of a volume.
    pub fn names(&self, volume: VolumeId) -> Arc<RootNames> {
        let known = |known: &Known| known.names.clone();
        if let Some(names) = lock(&self.known).get(&volume).map(known) {
            return names;
        }
        let stored = Known {
            names: Arc::new(self.stored(volume)),
            rests_until: Instant::now(),
        };
        // What was learned meanwhile is newer.
        known(lock(&self.known).entry(volume).or_insert(stored))
    }

    fn may_be_read(&self, volume: VolumeId) -> bool {
        let known = lock(&self.known);
        known
            .get(&volume)
            .is_none_or(|it| it.rests_until <= Instant::now())
    }

    fn learn(&self, volume: VolumeId, names: RootNames, took: Duration) -> io::Result<()> {
        let stored = self.store(volume, &names);
        let known = Known {
            names: Arc::new(names),
            rests_until: Instant::now() + took * REST,
        };
        lock(&self.known).insert(volume, known);
        stored
    }

    /// Forgets volumes that are not there any more.
    fn keep(&self, view: &View) {
        let is_there = |id: &VolumeId| view.volumes.values().any(|it| it.id[..] == id.0);
        let gone: Vec<VolumeId> = {
            let known = lock(&self.known);
            known.keys().filter(|id| !is_there(id)).copied().collect()
        };
        for id in gone {
            lock(&self.known).remove(&id);
            if let Err(error) = fs::remove_file(self.file(id))
                && error.kind() != io::ErrorKind::NotFound
            {
                warn!(%error, "the names of a volume that is gone are left over");
            }
        }
    }

    fn file(&self, volume: VolumeId) -> PathBuf {
        self.folder.join(volume.to_string())
    }

    /// Nothing, if it cannot be read: it is read anew from the root's set.
    fn stored(&self, volume: VolumeId) -> RootNames {
        let bytes = fs::read(self.file(volume)).unwrap_or_default();
        RootNames::decode(&bytes[..]).unwrap_or_default()
    }

    fn store(&self, volume: VolumeId, names: &RootNames) -> io::Result<()> {
        private::directory(&self.folder)?;
        let file = self.file(volume);
        let new = file.with_extension("new");
        let mut written = private::file().truncate(true).open(&new)?;
        written.write_all(&names.encode_to_vec())?;
        written.sync_all()?;
        fs::rename(new, file)
    }
}

impl BrickHost {
    /// Looks at the roots of volumes for as long as this host runs.
    pub(super) fn follow_roots(&self) {
        while !self.stop.sleep(EVERY) {
            let view = self.registry.view();
            self.roots.keep(&view);
            let me = self.me();
            for volume in view.volumes.values() {
                let is_ours = volume.bricks.iter().any(|brick| brick.peer == me.0);
                if let (true, VolumeStatus::VolumeStarted, Some(layout), Some(id)) = (
                    is_ours,
                    volume.status(),
                    layout_of(volume),
                    VolumeId::from_slice(&volume.id),
                ) {
                    self.look_at_root(volume, id, &layout);
                }
            }
        }
    }

    fn look_at_root(&self, volume: &Volume, id: VolumeId, layout: &Layout) {
        if !self.roots.may_be_read(id) {
            return;
        }
        let root = Root {
            host: self,
            volume: (id, &volume.name),
            set: layout.home_of(Gfid::ROOT),
        };
        let began = Instant::now();
        let Some(seen) = root.attributes() else {
            return;
        };
        let counters = |it: &Object| (it.data_counter, it.attr_counter);
        if self.roots.names(id).root.as_ref().map(counters) == Some(counters(&seen)) {
            return;
        }
        let Some(names) = root.names(seen) else {
            return debug!(
                volume = volume.name,
                "the names in the root could not be read"
            );
        };
        if let Err(error) = self.roots.learn(id, names, began.elapsed()) {
            warn!(volume = volume.name, %error, "the names in the root could not be stored");
        }
    }
}

/// The root of a volume, at the replica set that holds it.
struct Root<'a> {
    host: &'a BrickHost,
    volume: (VolumeId, &'a str),
    set: SetIndex,
}

impl Root<'_> {
    fn ask(&self, op: OpKind) -> Option<data::Result> {
        let ops = vec![Op { op: Some(op) }];
        let results = self
            .host
            .ask_set(self.volume, self.set, (ops, &[]), PATIENCE)?;
        results.into_iter().next()
    }

    fn attributes(&self) -> Option<Object> {
        let get = GetAttr {
            gfid: Some(Gfid::ROOT),
            ..GetAttr::default()
        };
        self.ask(OpKind::Getattr(get))?.objects.first().copied()
    }

    /// All that is there since `root` was seen: what changes meanwhile is read again.
    fn names(&self, root: Object) -> Option<RootNames> {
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
        match self.ask(OpKind::Getxattr(get))?.ok {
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
            let Some(result::Ok::Readdir(listed)) = self.ask(OpKind::Readdir(page.clone()))?.ok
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
