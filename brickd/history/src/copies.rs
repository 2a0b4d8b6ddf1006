//! Decides by a version's own checksums which of its replicas is intact.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mortar_common::history::HistoryName;
use mortar_proto::data::{HealObjectStep, Object, ReadDirPage};

use crate::blocks::{Content, Entry, window_of};
use crate::version::Version;
use crate::{Reader, Result};

/// Maximum number of saved blocks that are verified for one range. A range of the table lists thousands.
const VERIFIED_BLOCKS_MAX: usize = 16;

/// Reads a range from one replica of a file, up to its end. Returns `None` if that fails.
pub type ReadCopy<'a> = &'a dyn Fn(Range<u64>) -> Option<Vec<u8>>;

/// The replicas of one version.
pub struct Copies<'a> {
    readers: Vec<Reader<'a>>,
    name: HistoryName,
    file: Object,
}

impl<'a> Copies<'a> {
    /// Takes the content of the version `file` from each of `replicas`, instead of the brick of `local`.
    pub fn new(
        local: Reader<'a>,
        (name, file): (HistoryName, Object),
        replicas: impl Iterator<Item = ReadCopy<'a>>,
    ) -> Self {
        let readers = replicas.map(|it| Reader {
            copy: Some(it),
            ..local
        });
        Copies {
            readers: readers.collect(),
            name,
            file,
        }
    }

    /// Returns where the table of saved blocks ends, if any replica has an intact header.
    pub fn table_end(&self) -> Option<u64> {
        let mut readers = self.readers.iter();
        let version = readers.find_map(|it| it.open(self.name, self.file).ok()?)?;
        Some(match version.object().is_file() {
            true => version.data_offset(0),
            false => 0,
        })
    }

    /// Returns the index of a replica that is provably intact in a range. `contents` has each replica's bytes
    /// from the offset `start` on.
    pub fn intact(&self, start: u64, contents: &[impl AsRef<[u8]>]) -> Option<usize> {
        let contents = Vec::from_iter(contents.iter().map(AsRef::as_ref));
        let differs = |at: &usize| {
            contents
                .iter()
                .any(|it| it.get(*at) != contents[0].get(*at))
        };
        let len = contents.iter().map(|it| it.len()).max()?;
        let offsets = Vec::from_iter((0..len).filter(differs).map(|it| start + it as u64));
        let sound =
            (0..contents.len()).filter_map(|it| Some((it, self.claim(it, &offsets).ok()??)));
        let sound = Vec::from_iter(sound);
        // Several are sound if they differ in unused bytes, or if one has missed a whole save.
        let (index, claim) = sound.first()?;
        sound.iter().all(|it| it.1 == *claim).then_some(*index)
    }

    /// Returns what the replica `index` holds at `offsets`, unless a checksum or another replica puts it in doubt.
    /// A zeroed entry fails no checksum, and would make the snapshot show newer data.
    fn claim(&self, index: usize, offsets: &[u64]) -> Result<Option<Claim>> {
        let reader = &self.readers[index];
        let Some(version) = reader.open(self.name, self.file)? else {
            return Ok(None);
        };
        let mut records = version.records.clone();
        while !records.is_empty() && offsets.last() >= Some(&records.start) {
            reader.next_record::<ReadDirPage>((version.name, version.gfid, &[]), &mut records)?;
        }
        let blocks = BTreeSet::from_iter(offsets.iter().filter_map(|it| version.block_at(*it)));
        let entries = reader.entries_of(&version, &blocks)?;
        if !reader.verify(&version, entries.iter()).all(|it| it) {
            return Ok(None);
        }
        for other in &self.readers {
            let theirs = other.entries_of(&version, &blocks)?;
            let differing = theirs.iter().filter(|it| entries[it.0] != *it.1);
            // A wrong checksum would only make a read fail.
            let unproven = differing.filter(|it| !matches!(entries[it.0], Entry::Data(_)));
            for (block, their) in unproven.take(VERIFIED_BLOCKS_MAX) {
                let is_credible = match their {
                    // The other entry is garbage only if the block was never written.
                    Entry::Data(_) => {
                        self.is_blank(&version, *block)?
                            && other
                                .verify(&version, [(block, their)].into_iter())
                                .all(|it| !it)
                    }
                    // One flipped bit could have made a hole of it. Several such entries are no accident.
                    Entry::Unsaved => offsets.len() > 1,
                    Entry::Hole | Entry::Lost => false,
                };
                if !is_credible {
                    return Ok(None);
                }
            }
        }
        Ok(Some(Claim {
            header: version.header,
            records: version.records,
            entries,
        }))
    }

    /// Returns whether all replicas have only zeros in the place of `block`.
    fn is_blank(&self, version: &Version, block: u64) -> Result<bool> {
        let place = version.data_offset(block)..version.data_offset(block + 1);
        self.readers.iter().try_fold(true, |is_blank, reader| {
            let bytes = reader.bytes(version.gfid, place.clone())?;
            Ok(is_blank && bytes.is_some_and(|it| it.iter().all(|byte| *byte == 0)))
        })
    }
}

/// What a replica of a version holds where it differs from the others.
#[derive(PartialEq)]
struct Claim {
    header: HealObjectStep,
    records: Range<u64>,
    entries: BTreeMap<u64, Entry>,
}

impl Reader<'_> {
    fn entries_of(
        &self,
        version: &Version,
        blocks: &BTreeSet<u64>,
    ) -> Result<BTreeMap<u64, Entry>> {
        let (mut entries, mut next) = (BTreeMap::new(), blocks.first());
        while let Some((first, last)) = next.zip(blocks.last()) {
            let window = window_of(&(*first..last + 1));
            let table = window.clone().zip(self.entries(version, &window)?);
            entries.extend(table.filter(|it| blocks.contains(&it.0)));
            next = blocks.range(window.end..).next();
        }
        Ok(entries)
    }

    /// Returns for the first of `entries` that are checksums whether their blocks match.
    fn verify<'e>(
        &self,
        version: &Version,
        entries: impl Iterator<Item = (&'e u64, &'e Entry)>,
    ) -> impl Iterator<Item = bool> {
        entries
            .filter(|it| matches!(it.1, Entry::Data(_)))
            .take(VERIFIED_BLOCKS_MAX)
            .map(|(block, entry)| self.saved_block(version, *block, *entry))
            .map(|it| matches!(it, Ok(Some(Content::Data(..)))))
    }
}
