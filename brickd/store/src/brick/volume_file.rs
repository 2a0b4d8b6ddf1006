//! `.mortar/volume`: the brick's identity, the epoch ancestry of its replica set, and crash recovery
//! state.
//!
//! Format: `MORTARBK`, the format version and the message length (4 bytes each, little-endian), the
//! xxh3_64 of the message (8 bytes), and the message. The file is replaced atomically.
//!
//! The format version applies to the whole brick, and keeps an older release from opening it. Each
//! version only adds to the one before it, so all are read alike, and the newest is always written.
//! The file is rewritten before the first change of each incarnation.
//!
//! | version | the brick may have |
//! |---|---|
//! | 1 | what release 0.1.0 stored |
//! | 2 | `trusted.mortar` of version 2 ([`super::disk_format`]) |
//! | 3 | objects with a quota project |
//! | 4 | snapshots |
//! | 5 | divided folders of snapshots |
//! | 6 | digests |

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use mortar_common::{BrickId, VolumeId};
use mortar_proto::data::UsageTable;
use mortar_proto::data::{CopySynced, EpochRef};
use mortar_proto::registry::Epoch;
use prost::Message;
use rustix::fs::Mode;
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

use super::BrickIdentity;
use super::clock_range::ClockRange;
use super::digests::Doubt;
use super::durable;
use super::store::StoredState;

const MAGIC: &[u8; 8] = b"MORTARBK";
/// Format version that this release writes.
const VERSION: u32 = 6;
/// Maximum number of projects whose usage is saved. A brick with more recounts at every start.
const SAVED_PROJECTS_MAX: usize = 16_384;
/// Oldest format version that this release reads.
const VERSION_OLDEST: u32 = 1;
const HEADER_BYTES: usize = 24;
/// Maximum valid file size. The registry bounds the length of the epoch ancestry.
const STATE_BYTES_MAX: usize = 1 << 20;
/// Change numbers reserved at a time, at the cost of one fsync.
const NUMBERS_RESERVED: u64 = 1 << 20;
/// Maximum number of crash windows recorded. Older ones are merged.
const CRASHES_MAX: usize = 64;
/// Maximum difference between file timestamps and the clock that the brick reads.
const CRASH_SLACK_MS: u64 = 2_000;

/// The content of `.mortar/volume`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct VolumeFile {
    #[prost(bytes = "vec", tag = "1")]
    pub volume: Vec<u8>,
    #[prost(string, tag = "2")]
    pub volume_name: String,
    #[prost(fixed64, tag = "3")]
    pub brick: u64,
    #[prost(uint32, tag = "4")]
    pub set: u32,
    #[prost(message, optional, tag = "5")]
    pub epoch: Option<Epoch>,
    #[prost(message, repeated, tag = "6")]
    pub ancestry: Vec<EpochRef>,
    #[prost(message, optional, tag = "7")]
    pub alone: Option<EpochRef>,
    #[prost(uint64, tag = "8")]
    pub synced: u64,
    #[prost(uint64, tag = "9")]
    pub last_number: u64,
    /// Upper bound on the change numbers applied by the incarnation that wrote the file.
    #[prost(uint64, tag = "10")]
    pub number_ceiling: u64,
    /// That incarnation is still running, or crashed.
    #[prost(bool, tag = "11")]
    pub running: bool,
    /// Start of the last full sync, by the file system's clock. Lowered if that clock steps back.
    #[prost(uint64, tag = "12")]
    pub synced_at_ms: u64,
    /// The brick directory was created with the brick and may be removed with it.
    #[prost(bool, tag = "13")]
    pub made_folder: bool,
    /// Kernel file handle of the root directory. A mismatch means that the brick was copied or
    /// restored and its handles are invalid.
    #[prost(string, tag = "15")]
    pub root_handle: String,
    /// Time windows in which a crash may have lost cached change counters, oldest first.
    #[prost(message, repeated, tag = "14")]
    pub crashes: Vec<CrashWindow>,
    /// See [`StoredState::recorded`].
    #[prost(message, repeated, tag = "16")]
    pub recorded: Vec<CopySynced>,
    /// See [`StoredState::emptied`].
    #[prost(bool, tag = "17")]
    pub emptied: bool,
    /// Kernel file handle of `.mortar` when the brick was last known to be consistent. A mismatch
    /// sets [`StoredState::copied`].
    #[prost(string, tag = "18")]
    pub private_handle: String,
    /// See [`StoredState::entered`].
    #[prost(message, optional, tag = "19")]
    pub entered: Option<EpochRef>,
    /// See [`StoredState::healed_in`].
    #[prost(uint64, tag = "20")]
    pub healed_in: u64,
    /// The quota usage; present from the first quota on. It is exact only after a clean shutdown.
    #[prost(message, optional, tag = "21")]
    pub usage: Option<UsageTable>,
    /// No unsynced change was applied after this time. 0 if an older release wrote the file.
    #[prost(uint64, tag = "22")]
    pub clock_ceiling_ms: u64,
    /// See [`StoredState::lost_epochs`].
    #[prost(message, repeated, tag = "23")]
    pub lost_epochs: Vec<EpochRef>,
    // Tags 24 and 25 are reserved: stored files may have them.
    /// Files may have digests.
    #[prost(bool, tag = "26")]
    pub has_digests: bool,
    /// Every file had a digest at the last sync.
    #[prost(bool, tag = "27")]
    pub is_fully_covered: bool,
    /// The files whose checksums an unclean stop may have outdated.
    #[prost(message, optional, tag = "28")]
    pub doubt: Option<Doubt>,
    /// The page cache of the incarnation that wrote the file; 0 if unknown.
    #[prost(fixed64, tag = "29")]
    pub page_cache: u64,
    /// See [`StoredState::stopped_without_locks`].
    #[prost(bool, tag = "30")]
    pub stopped_without_locks: bool,
    /// See [`StoredState::clean_stop`].
    #[prost(message, optional, tag = "31")]
    pub clean_stop: Option<mortar_proto::data::CleanStop>,
    /// The id in the seal of the last stop; 0 once the brick has been opened again. See [`super::stop_seal`].
    #[prost(fixed64, tag = "32")]
    pub stop_id: u64,
    /// Kernel file handle of `.mortar` when the brick was last opened with a valid seal.
    #[prost(string, tag = "33")]
    pub sealed_handle: String,
}

/// A crash window: objects modified on disk within it may have lost their cached metadata.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct CrashWindow {
    /// Start of the last full sync before the crash, by the file system's clock.
    #[prost(uint64, tag = "1")]
    pub from_ms: u64,
    /// Time at which the brick was reopened, or its clock ceiling if that is later.
    #[prost(uint64, tag = "2")]
    pub to_ms: u64,
    /// Upper bound on the change numbers used before the crash. The counters of affected objects
    /// are raised to it.
    #[prost(uint64, tag = "3")]
    pub number_floor: u64,
}

impl VolumeFile {
    /// Returns the initial content of `.mortar/volume` for a new brick. `made_folder` is true if
    /// Mortar created the brick directory itself, and so may remove it again.
    pub fn new(identity: &BrickIdentity, made_folder: bool, now_ms: u64) -> Self {
        VolumeFile {
            volume: identity.volume.0.to_vec(),
            volume_name: identity.volume_name.clone(),
            brick: identity.brick.0,
            set: identity.set,
            synced_at_ms: now_ms,
            made_folder,
            ..VolumeFile::default()
        }
    }

    /// Returns whether the volume ID, brick ID and replica set index match `identity`. The volume
    /// name is ignored because it may change.
    pub fn matches_identity(&self, identity: &BrickIdentity) -> bool {
        VolumeId::from_slice(&self.volume) == Some(identity.volume)
            && BrickId(self.brick) == identity.brick
            && self.set == identity.set
    }

    /// Adjusts the brick's saved state after a crash, so that change numbers and version counters
    /// never go backwards. Skips all change numbers reserved before the crash. Records the period
    /// from the last sync to `now_ms`, in which cached inode updates may have been lost. Does
    /// nothing after a clean shutdown.
    pub fn recover(&mut self, now_ms: u64) {
        if !self.running {
            return;
        }
        let number_floor = self.last_number.max(self.number_ceiling);
        let from_ms = self.synced_at_ms.saturating_sub(CRASH_SLACK_MS);
        self.crashes.push(CrashWindow {
            from_ms,
            // The slack is harmless: changes from now on have numbers above the floor.
            to_ms: now_ms
                .max(self.clock_ceiling_ms)
                .saturating_add(CRASH_SLACK_MS),
            number_floor,
        });
        if self.crashes.len() > CRASHES_MAX {
            let oldest = self.crashes.remove(0);
            self.crashes[0].from_ms = self.crashes[0].from_ms.min(oldest.from_ms);
            self.crashes[0].to_ms = self.crashes[0].to_ms.max(oldest.to_ms);
        }
        self.last_number = number_floor;
        self.number_ceiling = 0;
        self.running = false;
    }

    pub fn write(&self, private: BorrowedFd<'_>) -> Result<(), Errno> {
        let message = self.encode_to_vec();
        let mut bytes = Vec::with_capacity(HEADER_BYTES + message.len());
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&(message.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&xxh3_64(&message).to_le_bytes());
        bytes.extend_from_slice(&message);
        durable::replace_file(private, c"volume", c"volume.new", &bytes)
    }

    /// Reads and validates `.mortar/volume`. The error is a message for the administrator, without
    /// the brick's path.
    pub fn read(private: BorrowedFd<'_>) -> Result<Self, String> {
        let flags = durable::OPEN | rustix::fs::OFlags::RDONLY;
        let file = match rustix::fs::openat(private, c"volume", flags, Mode::empty()) {
            Ok(file) => file,
            Err(Errno::NOENT) => return Err("it has no .mortar/volume".to_owned()),
            Err(error) => return Err(format!("cannot open .mortar/volume: {error}")),
        };
        let bytes =
            read_whole(&file).map_err(|error| format!("cannot read .mortar/volume: {error}"))?;
        Self::parse(&bytes).ok_or_else(|| {
            ".mortar/volume is corrupt or was written by an incompatible version of Mortar"
                .to_owned()
        })
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (header, message) = bytes.split_at_checked(HEADER_BYTES)?;
        let number = |at: usize| {
            header
                .get(at..at + 4)?
                .try_into()
                .ok()
                .map(u32::from_le_bytes)
        };
        let sum = u64::from_le_bytes(header.get(16..24)?.try_into().ok()?);
        let whole = header.starts_with(MAGIC)
            && (VERSION_OLDEST..=VERSION).contains(&number(8)?)
            && number(12)? as usize == message.len()
            && sum == xxh3_64(message);
        whole.then(|| VolumeFile::decode(message).ok())?
    }
}

fn read_whole(file: &OwnedFd) -> Result<Vec<u8>, Errno> {
    let size = rustix::fs::fstat(file)?.st_size.max(0) as usize;
    if size > STATE_BYTES_MAX {
        return Err(Errno::FBIG);
    }
    let mut bytes = vec![0; size];
    let mut done = 0;
    while done < size {
        match rustix::io::pread(file.as_fd(), &mut bytes[done..], done as u64)? {
            0 => break,
            count => done += count,
        }
    }
    bytes.truncate(done);
    Ok(bytes)
}

/// The in-memory copy of `.mortar/volume`. A failed write leaves it unchanged.
pub(super) struct StateFile {
    file: VolumeFile,
    /// The current kernel file handle of `.mortar`.
    private_handle: String,
}

impl StateFile {
    pub fn new(mut file: VolumeFile, private_handle: String) -> Self {
        file.usage.iter_mut().for_each(|it| it.is_counting = true);
        StateFile {
            file,
            private_handle,
        }
    }

    /// Returns the brick's saved replication state, such as its epoch and last change number,
    /// without reading the disk. The returned change number is raised to `last_applied` if that is
    /// higher. The state also says whether the brick directory was copied or restored. Its
    /// `applied` field is not filled in.
    pub fn stored(&self, last_applied: u64) -> StoredState {
        StoredState {
            epoch: self.file.epoch.clone(),
            ancestry: self.file.ancestry.clone(),
            lost_epochs: self.file.lost_epochs.clone(),
            entered: self.file.entered,
            healed_in: self.file.healed_in,
            alone: self.file.alone,
            synced: self.file.synced,
            last_number: self.file.last_number.max(last_applied),
            recorded: self.file.recorded.clone(),
            emptied: self.file.emptied,
            stopped_without_locks: self.file.stopped_without_locks,
            clean_stop: self.file.clean_stop,
            copied: self.is_copied(),
            is_copy_of_stop: self.is_copied() && self.file.sealed_handle == self.private_handle,
            ..StoredState::default()
        }
    }

    fn is_copied(&self) -> bool {
        !["", &self.private_handle].contains(&&*self.file.private_handle)
    }

    pub fn store(&mut self, private: BorrowedFd<'_>, state: &StoredState) -> Result<(), Errno> {
        let next = VolumeFile {
            epoch: state.epoch.clone(),
            ancestry: state.ancestry.clone(),
            lost_epochs: state.lost_epochs.clone(),
            entered: state.entered,
            healed_in: state.healed_in,
            alone: state.alone,
            synced: state.synced,
            last_number: state.last_number,
            recorded: state.recorded.clone(),
            stopped_without_locks: state.stopped_without_locks,
            clean_stop: state.clean_stop,
            emptied: state.emptied && state.synced == 0,
            private_handle: match state.copied {
                true => self.file.private_handle.clone(),
                false => self.private_handle.clone(),
            },
            ..self.file.clone()
        };
        self.replace(private, next)
    }

    /// Durably raises the brick's upper bounds on change sequence numbers and modification times
    /// past `number` and `now_ms`, so that no number is reused after a crash. Returns the highest
    /// number that may now be used. Also marks the brick as running, so that the next start can
    /// detect an unclean shutdown.
    pub fn reserve(
        &mut self,
        private: BorrowedFd<'_>,
        number: u64,
        now_ms: u64,
    ) -> Result<u64, Errno> {
        let number_ceiling = number
            .saturating_add(NUMBERS_RESERVED)
            .max(self.file.number_ceiling);
        let times = self.unsynced_times().reserving(now_ms);
        let next = VolumeFile {
            number_ceiling,
            synced_at_ms: times.from_ms,
            clock_ceiling_ms: times.to_ms,
            running: true,
            ..self.file.clone()
        };
        self.replace(private, next)?;
        Ok(number_ceiling)
    }

    /// Persists the root directory's kernel file handle, to record that the brick's gfid handles
    /// are valid. A different value at a later start shows that the brick was copied or restored.
    pub fn set_root_handle(
        &mut self,
        private: BorrowedFd<'_>,
        root_handle: String,
    ) -> Result<(), Errno> {
        let next = VolumeFile {
            root_handle,
            ..self.file.clone()
        };
        self.replace(private, next)
    }

    /// Returns whether files were deleted externally from the brick directory and the brick has not
    /// been healed since.
    pub fn is_emptied(&self) -> bool {
        self.file.emptied
    }

    /// Returns whether the replica knows that it is out of sync.
    pub fn is_being_healed(&self) -> bool {
        self.file.entered.is_some()
    }

    /// Durably records that files were deleted directly from the brick directory. Also resets the
    /// last durable change number to 0, because the brick's content can no longer be trusted.
    pub fn record_external_deletion(&mut self, private: BorrowedFd<'_>) -> Result<(), Errno> {
        let next = VolumeFile {
            emptied: true,
            synced: 0,
            ..self.file.clone()
        };
        self.replace(private, next)
    }

    /// Returns the time range that contains all of the brick's changes that may not be synced to
    /// disk.
    pub fn unsynced_times(&self) -> ClockRange {
        ClockRange {
            from_ms: self.file.synced_at_ms,
            to_ms: self.file.clock_ceiling_ms,
        }
    }

    /// Notes that a file system sync has made all changes outside of `unsynced` durable, so that
    /// crash recovery can skip them. The range is kept in memory until the next write of
    /// `.mortar/volume`.
    pub fn record_sync(&mut self, unsynced: ClockRange) {
        self.file.synced_at_ms = unsynced.from_ms;
        self.file.clock_ceiling_ms = unsynced.to_ms;
    }

    /// Enables quota accounting in `.mortar/volume`. `private` is the `.mortar` directory.
    pub fn allow_projects(&mut self, private: BorrowedFd<'_>) -> Result<(), Errno> {
        let usage = Some(UsageTable {
            is_counting: true,
            ..UsageTable::default()
        });
        self.replace(
            private,
            VolumeFile {
                usage,
                ..self.file.clone()
            },
        )
    }

    /// Records that files may have checksums. `private` is the `.mortar` directory.
    pub fn allow_digests(&mut self, private: BorrowedFd<'_>) -> Result<(), Errno> {
        let next = VolumeFile {
            has_digests: true,
            ..self.file.clone()
        };
        self.replace(private, next)
    }

    pub fn set_doubt(
        &mut self,
        private: BorrowedFd<'_>,
        doubt: Option<Doubt>,
    ) -> Result<(), Errno> {
        let next = VolumeFile {
            doubt,
            ..self.file.clone()
        };
        self.replace(private, next)
    }

    /// Records whether every file on the brick has checksums. The flag is kept in memory until the
    /// next write of `.mortar/volume`.
    pub fn record_coverage(&mut self, is_fully_covered: bool) {
        self.file.is_fully_covered = is_fully_covered && self.file.has_digests;
    }

    /// Records the quota `usage` in memory, to be saved with the next write of `.mortar/volume`.
    /// Does nothing if quota accounting is off or `usage` has more than `SAVED_PROJECTS_MAX`
    /// projects.
    pub fn record_usage(&mut self, usage: UsageTable) {
        if self.file.usage.is_some() && usage.projects.len() <= SAVED_PROJECTS_MAX {
            self.file.usage = Some(usage);
        }
    }

    /// Records a clean shutdown and the last applied change number in `.mortar/volume`. The caller
    /// must have synced the brick first.
    ///
    /// Returns the shutdown's id, for the marker file `.mortar-stopped`. Returns `None` if no
    /// marker may be written: the brick has lost files, may be an inconsistent copy, or has never
    /// had checksums.
    pub fn close(
        &mut self,
        private: BorrowedFd<'_>,
        last_applied: u64,
    ) -> Result<Option<u64>, Errno> {
        let stored = self.stored(last_applied);
        let is_one_image = !stored.emptied && (!stored.copied || stored.is_copy_of_stop);
        let stop_id = (self.file.has_digests && is_one_image).then(mortar_common::ids::random_id);
        if !self.file.running && self.file.usage.is_none() && stop_id.is_none() {
            return Ok(None);
        }
        let last_number = self.file.last_number.max(last_applied);
        let next = VolumeFile {
            last_number,
            number_ceiling: 0,
            running: false,
            stop_id: stop_id.unwrap_or(0),
            ..self.file.clone()
        };
        self.replace(private, next).map(|()| stop_id)
    }

    fn replace(&mut self, private: BorrowedFd<'_>, next: VolumeFile) -> Result<(), Errno> {
        next.write(private)?;
        self.file = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let fd = std::fs::File::open(dir.path()).unwrap();
        let identity = BrickIdentity {
            volume: VolumeId([7; 16]),
            volume_name: "v".to_owned(),
            brick: BrickId(3),
            set: 1,
        };
        assert!(
            VolumeFile::read(fd.as_fd())
                .unwrap_err()
                .contains("no .mortar/volume")
        );
        let file = VolumeFile::new(&identity, true, 5);
        file.write(fd.as_fd()).unwrap();
        let read = VolumeFile::read(fd.as_fd()).unwrap();
        assert_eq!(read, file);
        assert!(read.matches_identity(&identity));
        assert!(!read.matches_identity(&BrickIdentity { set: 2, ..identity }));
        let path = dir.path().join("volume");
        let whole = std::fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            assert_eq!(VolumeFile::parse(&bytes), None, "byte {at}");
        }
    }

    #[test]
    fn every_version_is_read_and_the_newest_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let fd = std::fs::File::open(dir.path()).unwrap();
        let path = dir.path().join("volume");
        // The change number 7 in tag 9, and the flags in the reserved tags 24 and 25.
        let message = [0x48, 7, 0xc0, 1, 1, 0xc8, 1, 1];
        for version in 0..=VERSION + 1 {
            let header = [version, message.len() as u32].map(u32::to_le_bytes);
            let sum = xxh3_64(&message).to_le_bytes();
            let parts: [&[u8]; 4] = [MAGIC, header.as_flattened(), &sum, &message];
            std::fs::write(&path, parts.concat()).unwrap();
            let read = VolumeFile::read(fd.as_fd());
            assert_eq!(read.is_ok(), (1..=6).contains(&version), "{version}");
            if let Ok(file) = read {
                assert_eq!(file.last_number, 7);
                file.write(fd.as_fd()).unwrap();
                assert_eq!(std::fs::read(&path).unwrap()[8..12], [6, 0, 0, 0]);
            }
        }
    }

    #[test]
    fn crash_windows_are_recorded_and_bounded() {
        let mut file = VolumeFile {
            running: true,
            number_ceiling: 50,
            ..VolumeFile::default()
        };
        file.synced_at_ms = 10_000;
        file.recover(20_000);
        assert_eq!(
            file.crashes,
            [CrashWindow {
                from_ms: 8_000,
                to_ms: 22_000,
                number_floor: 50
            }]
        );
        assert_eq!((file.last_number, file.running), (50, false));
        for incarnation in 0..2 * CRASHES_MAX as u64 {
            file.running = true;
            file.recover(30_000 + incarnation);
        }
        assert_eq!(file.crashes.len(), CRASHES_MAX);
        assert_eq!(file.crashes[0].from_ms, 8_000);
    }

    #[test]
    fn a_crash_window_covers_changes_under_a_stepped_clock() {
        let dir = tempfile::tempdir().unwrap();
        let fd = std::fs::File::open(dir.path()).unwrap();
        let file = VolumeFile {
            synced_at_ms: 5_000_000,
            ..VolumeFile::default()
        };
        let mut state = StateFile::new(file, String::new());
        let changed_at = [9_000_000, 1_000_000];
        for now_ms in changed_at {
            state.reserve(fd.as_fd(), 10, now_ms).unwrap();
        }
        let mut crashed = VolumeFile::read(fd.as_fd()).unwrap();
        crashed.recover(3);
        let window = crashed.crashes[0].from_ms..=crashed.crashes[0].to_ms;
        assert!(
            changed_at.iter().all(|it| window.contains(it)),
            "{window:?}"
        );
    }

    #[test]
    fn change_numbers_are_reserved_durably_until_a_clean_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let fd = std::fs::File::open(dir.path()).unwrap();
        let mut state = StateFile::new(VolumeFile::default(), String::new());
        let ceiling = state.reserve(fd.as_fd(), 10, 0).unwrap();
        assert!(ceiling > 10);
        let after = VolumeFile::read(fd.as_fd()).unwrap();
        assert!(after.running && after.number_ceiling == ceiling);
        state.close(fd.as_fd(), 12).unwrap();
        let after = VolumeFile::read(fd.as_fd()).unwrap();
        assert!(!after.running && after.last_number == 12);
    }
}
