//! Queries on the registry's snapshots.

use crate::data::Folder;
use crate::registry::{
    Damage, DamagedObject, FolderId, Schedule, Snapshot, SnapshotSettings, SnapshotState,
    Snapshots, Volume,
};

/// Maximum number of snapshots of a whole volume, or of one directory.
pub const PER_SCOPE_MAX: u32 = 256;
/// The size of the blocks in which old file data is saved for a snapshot.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// The length of the file range that one request searches for holes or for changed blocks.
pub const SEARCH_BYTES: u64 = 4096 * BLOCK_BYTES;
/// A mount reads each snapshot that its programs use at least this often, in milliseconds.
pub const KEEP_ALIVE_MS: u64 = 4_000;
/// A snapshot counts as being read for this long after a read, in milliseconds.
pub const READ_WINDOW_MS: u64 = 3 * KEEP_ALIVE_MS;
/// The default of `snap-max-soft-limit`, as in GlusterFS.
const DEFAULT_SOFT_PERCENT: u32 = 90;

impl Snapshots {
    /// Returns the current era, a counter with which mounts tag the files that they open. Each
    /// in-place restore and each demotion to a secondary increments it, which invalidates the
    /// earlier opens that it affects.
    pub fn current_era(&self) -> u32 {
        self.project_eras
            .values()
            .copied()
            .fold(self.open_era, u32::max)
    }
}

impl Snapshot {
    /// Returns the gfid of the snapshot's top directory.
    pub fn root(&self) -> mortar_common::Gfid {
        self.root.parse().unwrap_or(mortar_common::Gfid::ROOT)
    }

    /// Returns whether the snapshot includes the objects in the quota `project`. A snapshot of the
    /// whole volume includes all.
    pub fn contains(&self, project: u32) -> bool {
        self.projects.is_empty() || self.projects.contains(&project)
    }

    /// Returns whether this and `other` are snapshots of the same directory, or both of the whole
    /// volume.
    pub fn has_scope_of(&self, other: &Snapshot) -> bool {
        self.projects.first() == other.projects.first()
    }

    /// Returns whether the snapshot is complete, and the replica sets must keep its data.
    pub fn is_ready(&self) -> bool {
        self.state() == SnapshotState::SnapshotReady
    }

    /// Returns whether the snapshot has been deleted, and is only kept for the programs that are
    /// still reading it.
    pub fn is_lingering(&self) -> bool {
        self.is_ready() && self.deleted_secs != 0
    }

    /// Returns the name by which a user can delete this snapshot while it lingers. Its own name may
    /// belong to a newer snapshot by then.
    pub fn lingering_name(&self) -> String {
        format!("{}.deleted-{:08x}", self.name, self.id as u32)
    }

    /// Returns whether users see the snapshot: it is complete, not deleted, and no internal one of
    /// geo-replication.
    pub fn is_listed(&self) -> bool {
        self.is_ready() && self.round.is_none() && !self.is_lingering()
    }

    /// Returns whether mounts may read the snapshot.
    pub fn is_readable(&self) -> bool {
        self.is_ready() && self.is_active || self.is_lingering()
    }

    /// Returns the id of the snapshot folder that stores this snapshot's data. That is another
    /// snapshot's folder if this is only a second name (alias) for that snapshot.
    pub fn folder(&self) -> FolderId {
        self.alias_of.unwrap_or(FolderId {
            number: self.number,
            id: self.id,
        })
    }

    /// Returns a copy without the fields that only administrators need, such as the description.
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

/// Lists the paths of the first damaged objects, and counts the rest.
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
    /// Returns the number of the snapshot whose data this folder stores, or 0 if that is unknown.
    pub fn number(&self) -> u32 {
        self.snapshot.as_ref().map_or(0, |it| it.number)
    }

    /// Returns the id of the snapshot whose data this folder stores, or 0 if that is unknown.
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
        self.all_snapshots().iter().filter(|it| it.is_listed())
    }

    /// Returns the snapshots that have been deleted, and are kept for their readers.
    pub fn lingering_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.all_snapshots().iter().filter(|it| it.is_lingering())
    }

    /// Returns the snapshots that are second names (aliases) of the snapshot folder `id`. Each
    /// keeps that from being deleted.
    pub fn aliases_of(&self, id: u64) -> impl Iterator<Item = &Snapshot> {
        let all = self.all_snapshots().iter();
        all.filter(move |it| it.is_ready() && it.alias_of.is_some_and(|it| it.id == id))
    }

    /// Returns the ready snapshots that have their own data on the bricks, oldest first. That
    /// includes those of geo-replication, but no second names (aliases) of them.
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

impl Schedule {
    /// Returns whether the schedule has a time zone, a limit of space, or needs both kinds of day. The
    /// pool level of stored registry commands depends on this.
    pub fn is_extended(&self) -> bool {
        !self.time_zone.is_empty() || self.needs_both_days || self.bytes_max != 0
    }
}

impl SnapshotSettings {
    /// Returns the pool-wide maximum number of snapshots per volume (`snap-max-hard-limit`).
    pub fn pool_limit(self) -> u32 {
        or_default(self.hard_limit, PER_SCOPE_MAX)
    }

    /// Returns the soft limit on the number of snapshots (`snap-max-soft-limit`), as a percentage
    /// of the hard limit.
    pub fn percent(self) -> u32 {
        or_default(self.soft_percent, DEFAULT_SOFT_PERCENT)
    }

    /// Returns the maximum number of snapshots of `volume`, or of one directory in it.
    pub fn hard_limit_of(self, volume: &Volume) -> usize {
        self.pool_limit().min(volume.snapshot_limit()) as usize
    }

    /// Returns the number of snapshots of `volume`, or of one directory in it, above which
    /// `auto-delete` deletes the oldest.
    pub fn soft_limit_of(self, volume: &Volume) -> usize {
        (self.hard_limit_of(volume) * self.percent() as usize / 100).max(1)
    }
}

fn or_default(value: u32, default: u32) -> u32 {
    if value == 0 { default } else { value }
}
