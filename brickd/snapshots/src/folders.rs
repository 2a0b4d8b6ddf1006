//! Finds, places and lists the files of a snapshot folder, which may be divided into hashed
//! subdirectories (*groups*).
//!
//! The first files go into the folder itself, so that a small snapshot takes one directory. How
//! full a directory is shows in its size, which is what ext4 limits, and which takes no listing.

use brickd_namespace::plan::{INTERNAL_DIR_MODE, ReserveUse};
use brickd_store::brick::{BrickError, Store};
use mortar_common::Gfid;
use mortar_common::history::{GROUPS, HistoryName};
use mortar_common::placement::name_hash;
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    CreateStep, DirEntry, DiskSpace, FsyncStep, Object, ReadDir, ReadDirPage, RmDirStep,
};

use crate::{History, HistoryError, Reader, Result, Round, if_exists};

/// The directory size above which a snapshot folder puts new files into subdirectories. It then has
/// about 70 files.
const UNDIVIDED_BYTES_MAX: u64 = 4096;
/// The space that a new subdirectory of a snapshot folder needs.
const GROUP_SPACE: DiskSpace = DiskSpace {
    bytes: 16 << 10,
    objects: 3,
};
/// The range of block sizes for which the capacity of a directory is computed.
const BLOCK_BYTES_MIN: u64 = 1024;
const BLOCK_BYTES_MAX: u64 = 4096;
/// Number of entries at which a page of a snapshot folder's listing ends. Below that, it goes on
/// with the next subdirectory.
const PAGE_ENTRIES_MIN: usize = 512;

/// The directory in which a new file of saved snapshot data is to be created.
pub struct Place {
    /// The snapshot folder, or one of its subdirectories.
    pub directory: Gfid,
    /// The steps that create `directory`; none if it exists.
    pub steps: Vec<Step>,
    /// The number of the snapshot folder, if `directory` has reached its size limit.
    full_folder: Option<u32>,
}

impl Place {
    /// Returns this location for a new saved file, or fails with `FolderFull` if its directory has
    /// reached the size limit. The limit leaves headroom for files that must be saved regardless,
    /// which skip this check.
    pub(crate) fn checked(self) -> Result<Place> {
        match self.full_folder {
            Some(number) => Err(HistoryError::FolderFull(number)),
            None => Ok(self),
        }
    }
}

/// Returns the size limit in bytes of a directory of saved files, for a file system with blocks of
/// `block_bytes`. The limit is half the worst-case capacity of an ext4 directory index: two levels,
/// 8 bytes per entry, and half-empty blocks in the lower level.
const fn directory_bytes_max(block_bytes: u64) -> u64 {
    let entries = block_bytes / 8;
    entries * (entries / 2) * block_bytes / 2
}

fn group_name(index: u8) -> String {
    format!("{index:02}")
}

/// Returns the gfids of the snapshot folder `number` and of all subdirectories that it may have, in
/// the order of a listing.
fn directories(number: u32) -> impl Iterator<Item = Gfid> {
    let groups = (0..GROUPS).filter(|_| !mortar_sys::is_planted("overlook-groups"));
    let groups = groups.map(move |it| Gfid::folder_group(number, it));
    std::iter::once(Gfid::folder(number)).chain(groups)
}

/// Like [`Store::read_dir`], but lists the files in a snapshot folder's subdirectories as entries
/// of the folder itself. The other site of a geo-replication session expects such a listing.
pub fn read_folder(
    store: &dyn Store,
    page: &ReadDir,
) -> std::result::Result<ReadDirPage, BrickError> {
    let Some(number) = page.gfid.and_then(Gfid::folder_number) else {
        return store.read_dir(page);
    };
    // The hash of an entry depends on its directory, so it tells where the last page has ended.
    let skipped = HistoryName::from_entry(number, &page.after_name)
        .filter(|it| name_hash(it.group(), &page.after_name) == page.after_hash)
        .map_or(0, |it| 1 + usize::from(it.group_index()));
    let mut after = Some((page.after_hash, page.after_name.clone()));
    let mut entries = Vec::new();
    for directory in directories(number).skip(skipped) {
        let (after_hash, after_name) = after.take().unwrap_or_default();
        let mut next = Some(ReadDir {
            gfid: Some(directory),
            named_as: None,
            after_hash,
            after_name,
            ..*page
        });
        while let Some(request) = next {
            let found = match directory.is_folder_group() {
                true => if_exists(store.read_dir(&request))?.unwrap_or_default(),
                false => store.read_dir(&request)?,
            };
            next = request.after(&found);
            entries.extend(found.entries.into_iter().filter(|it| !it.is_dir()));
            if entries.len() >= PAGE_ENTRIES_MIN {
                return Ok(ReadDirPage {
                    entries,
                    end: false,
                });
            }
        }
    }
    Ok(ReadDirPage { entries, end: true })
}

/// Lists the files of the snapshot folder `number`, with their attributes. The listing ends early
/// if the folder is removed meanwhile.
pub fn files_in(
    store: &dyn Store,
    number: u32,
) -> impl Iterator<Item = std::result::Result<(HistoryName, Object), BrickError>> {
    let first = ReadDir::first(Gfid::folder(number)).with_attributes();
    let file_of = move |it: DirEntry| HistoryName::from_entry(number, &it.name).zip(it.object);
    first
        .entries(move |page| if_exists(read_folder(store, page)).map(Option::unwrap_or_default))
        .filter_map(move |it| it.map(file_of).transpose())
}

/// Returns a value that changes whenever a file enters or leaves the snapshot folder `number`.
pub fn folder_counter(store: &dyn Store, number: u32) -> std::result::Result<u64, BrickError> {
    let mut counter = store.object(Gfid::folder(number))?.data_counter;
    for group in directories(number).skip(1) {
        if let Some(object) = if_exists(store.object(group))? {
            counter ^= name_hash(group, &object.data_counter.to_le_bytes());
        }
    }
    Ok(counter)
}

impl Reader<'_> {
    /// Looks up the saved file `name`. Returns the directory that contains it and the file's
    /// attributes, or `None` if it does not exist.
    pub fn find(&self, name: HistoryName) -> Result<Option<(Gfid, Object)>> {
        let entry = name.entry();
        // The brick caches that a group is missing, so that lookup is cheap.
        for directory in [name.group(), name.folder()] {
            if let Some(file) = if_exists(self.store.lookup(directory, entry.as_bytes()))? {
                return Ok(Some((directory, file)));
            }
        }
        Ok(None)
    }
}

impl History<'_> {
    /// Chooses the directory for the new saved file `name`: its snapshot folder or, if that is
    /// large, a subdirectory of it.
    pub fn place(&self, name: HistoryName) -> Result<Place> {
        let place = |directory, is_full: bool| Place {
            directory,
            steps: Vec::new(),
            full_folder: is_full.then_some(name.number),
        };
        let folder = self.store.object(name.folder())?;
        if folder.size <= UNDIVIDED_BYTES_MAX {
            return Ok(place(name.folder(), false));
        }
        let is_full = self.is_full(&folder)?;
        // On a full disk, a group would take the space and the inodes that removals need.
        let fits_group = || match is_full {
            true => self.context.check_reserve(ReserveUse::Removal, GROUP_SPACE),
            false => (self.context).check_space(GROUP_SPACE.bytes, GROUP_SPACE.objects),
        };
        Ok(match self.live(name.group())? {
            Some(group) if !self.is_full(&group)? => place(name.group(), false),
            None if self.catalog.may_divide() && fits_group().is_ok() => Place {
                steps: create_group(name),
                ..place(name.group(), false)
            },
            Some(_) | None => place(name.folder(), is_full),
        })
    }

    fn is_full(&self, directory: &Object) -> Result<bool> {
        if directory.size < directory_bytes_max(BLOCK_BYTES_MIN) {
            return Ok(false);
        }
        let own = self.context.store.stat_fs()?;
        let disks = self.context.space.others.into_iter().chain([own]);
        let block_bytes = disks
            .map(|it| it.block_size)
            .fold(BLOCK_BYTES_MAX, u64::min);
        Ok(directory.size >= directory_bytes_max(block_bytes.max(BLOCK_BYTES_MIN)))
    }

    /// Fails with `FolderFull` if a snapshot folder is full and cannot be divided into
    /// subdirectories. No saved files may migrate to this replica set then.
    pub fn check_folders(&self) -> Result<()> {
        for number in self.catalog.numbers(..) {
            if !self.catalog.may_divide()
                && let Some(folder) = self.live(Gfid::folder(number))?
                && self.is_full(&folder)?
            {
                return Err(HistoryError::FolderFull(number));
            }
        }
        Ok(())
    }

    /// Plans the removal of the next empty subdirectory from the folder of the deleted snapshot
    /// `number`. `cursor` is 0, or the last [`Round::next`].
    pub fn remove_group(&self, number: u32, cursor: u64) -> Result<Round> {
        let mut round = Round::default();
        for index in (0..GROUPS).filter(|it| u64::from(*it) >= cursor) {
            let group = Gfid::folder_group(number, index);
            if if_exists(self.context.store.is_empty_dir(group))? == Some(true) {
                round.push(Step::Rmdir(RmDirStep {
                    parent: Some(Gfid::folder(number)),
                    name: group_name(index).into(),
                    gfid: Some(group),
                }));
                round.next = Some(u64::from(index) + 1);
                break;
            }
        }
        Ok(round)
    }
}

/// Returns the steps that durably create the subdirectory (group) for the saved file `name`.
fn create_group(name: HistoryName) -> Vec<Step> {
    let gfid = Some(name.group());
    vec![
        Step::Create(CreateStep {
            parent: Some(name.folder()),
            name: group_name(name.group_index()).into(),
            gfid,
            mode: libc::S_IFDIR | INTERNAL_DIR_MODE,
            ..CreateStep::default()
        }),
        Step::Fsync(FsyncStep {
            gfid,
            ..FsyncStep::default()
        }),
    ]
}
