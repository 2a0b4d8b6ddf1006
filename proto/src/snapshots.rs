//! Queries on the registry's snapshots.

use crate::data::Folder;
use crate::registry::{
    Damage, DamagedObject, FolderId, Schedule, Snapshot, SnapshotSettings, SnapshotState,
    Snapshots, Volume,
};

/// Maximum number of snapshots of a whole volume, or of one directory.
pub const PER_SCOPE_MAX: u32 = 256;
/// The unit in which file data is saved.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// The part of a file that one request searches for holes or for changed blocks.
pub const SEARCH_BYTES: u64 = 4096 * BLOCK_BYTES;
/// As in GlusterFS.
const DEFAULT_SOFT_PERCENT: u32 = 90;

impl Snapshots {
    /// Returns the era of the files that mounts open now. Each restore in place and each demotion begins one.
    pub fn current_era(&self) -> u32 {
        self.project_eras
            .values()
            .copied()
            .fold(self.open_era, u32::max)
    }
}

impl Snapshot {
    /// Returns its top directory.
    pub fn root(&self) -> mortar_common::Gfid {
        self.root.parse().unwrap_or(mortar_common::Gfid::ROOT)
    }

    /// Returns whether its scope includes the objects with the quota tag `project`.
    pub fn contains(&self, project: u32) -> bool {
        self.projects.is_empty() || self.projects.contains(&project)
    }

    /// Returns whether `other` is of the same directory, or both are of the volume.
    pub fn has_scope_of(&self, other: &Snapshot) -> bool {
        self.projects.first() == other.projects.first()
    }

    /// Returns whether it is complete, and has not been deleted.
    pub fn is_ready(&self) -> bool {
        self.state() == SnapshotState::SnapshotReady
    }

    /// Returns the folder that has its content.
    pub fn folder(&self) -> FolderId {
        self.alias_of.unwrap_or(FolderId {
            number: self.number,
            id: self.id,
        })
    }

    /// Returns it without the text that only administrators need.
    pub fn abridged(&self) -> Snapshot {
        Snapshot {
            path: String::new(),
            description: String::new(),
            schedule: String::new(),
            damaged_sets: Vec::new(),
            ..self.clone()
        }
    }
}

/// Maximum number of damaged objects that a message names.
const NAMED_MAX: usize = 8;

impl Damage {
    /// Adds the objects of `other` that this list lacks.
    pub fn include(&mut self, other: &Self) {
        let is_known = |it: &&DamagedObject| self.objects.iter().any(|own| own.gfid == it.gfid);
        let (known, new): (Vec<_>, Vec<_>) = other.objects.iter().partition(is_known);
        self.count += other.count.saturating_sub(known.len() as u64);
        self.objects.extend(new.into_iter().cloned());
    }
}

/// Lists the first paths.
impl std::fmt::Display for Damage {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let named = Vec::from_iter(self.objects.iter().take(NAMED_MAX).map(|it| &*it.path));
        write!(out, "{}", named.join(", "))?;
        match self.count.saturating_sub(named.len() as u64) {
            0 => Ok(()),
            more => write!(out, " and {more} more"),
        }
    }
}

impl Folder {
    /// Returns the number of its snapshot.
    pub fn number(&self) -> u32 {
        self.snapshot.as_ref().map_or(0, |it| it.number)
    }

    /// Returns the id of its snapshot, or 0 if that is unknown.
    pub fn id(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |it| it.id)
    }
}

impl Volume {
    /// Returns the snapshots in all states, oldest first.
    pub fn all_snapshots(&self) -> &[Snapshot] {
        self.snapshots.as_ref().map_or(&[], |it| &it.list)
    }

    /// Returns the snapshots that users see, oldest first.
    pub fn ready_snapshots(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.all_snapshots()
            .iter()
            .filter(|it| it.is_ready() && it.round.is_none())
    }

    /// Returns the ready snapshots that have folders, oldest first.
    pub fn stored_snapshots(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.all_snapshots()
            .iter()
            .filter(|it| it.is_ready() && it.alias_of.is_none())
    }

    /// Returns the snapshot schedules.
    pub fn schedules(&self) -> &[Schedule] {
        self.snapshots.as_ref().map_or(&[], |it| &it.schedules)
    }

    /// Returns the volume's own `snap-max-hard-limit`.
    pub fn snapshot_limit(&self) -> u32 {
        or_default(
            self.snapshots.as_ref().map_or(0, |it| it.hard_limit),
            PER_SCOPE_MAX,
        )
    }
}

impl SnapshotSettings {
    /// Returns the pool's `snap-max-hard-limit`.
    pub fn pool_limit(self) -> u32 {
        or_default(self.hard_limit, PER_SCOPE_MAX)
    }

    /// Returns `snap-max-soft-limit`.
    pub fn percent(self) -> u32 {
        or_default(self.soft_percent, DEFAULT_SOFT_PERCENT)
    }

    /// Returns the number of snapshots of one scope in `volume` at which new ones are refused.
    pub fn hard_limit_of(self, volume: &Volume) -> usize {
        self.pool_limit().min(volume.snapshot_limit()) as usize
    }

    /// Returns the number above which `auto-delete` deletes the oldest.
    pub fn soft_limit_of(self, volume: &Volume) -> usize {
        (self.hard_limit_of(volume) * self.percent() as usize / 100).max(1)
    }
}

fn or_default(value: u32, default: u32) -> u32 {
    if value == 0 { default } else { value }
}
