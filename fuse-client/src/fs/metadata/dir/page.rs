//! The current page of an open directory, and the READDIR cookies of its entries.

use std::sync::Arc;
use std::time::Instant;

use mortar_proto::data::{DirEntry, ReadDirPage};

use super::{DirVersion, ListingDetail};
use crate::fs::coherence::listing_cache::{CachedEntry, CachedListing};

/// Cookies of the start, of `.` and of `..`. All other entries have higher cookies.
pub(super) const START: u64 = 0;
pub(super) const DOT: u64 = 1;
pub(super) const DOT_DOT: u64 = 2;
/// Cookie bits that number the entries whose hashes share the top 59 bits.
const NUMBER_BITS: u32 = 4;
const NUMBER_MAX: u64 = (1 << NUMBER_BITS) - 1;
/// Low bits of the hash that a cookie omits.
const HASH_BITS_OMITTED: u32 = 5;

/// The read state of an open directory, including its current page of entries.
#[derive(Debug, Default)]
pub struct DirCursor {
    pub(super) entries: Vec<Item>,
    /// The cookie after which the page starts; `None` = no page is loaded.
    pub(super) from: Option<u64>,
    /// This is the last page of the directory.
    pub(super) end: bool,
    pub(super) detail: ListingDetail,
    pub(super) sent_at: Option<Instant>,
    /// The directory version at OPENDIR; kept until the first listing starts.
    pub(super) opened: Option<DirVersion>,
    /// A cached complete listing, which is served instead of pages.
    pub(super) cached: Option<Arc<CachedListing>>,
    /// The entries of all pages so far, if they were read from the start. Cached once complete.
    pub(super) collected: Option<CachedListing>,
}

#[derive(Debug)]
pub(super) struct Item {
    pub(super) cookie: u64,
    pub(super) entry: DirEntry,
}

impl DirCursor {
    /// Starts a directory listing by loading its first `page` of entries into the cursor. Does
    /// nothing if `page` is `None`.
    ///
    /// If more pages follow, also starts collecting all entries, so that the complete listing can
    /// be cached. `version` is the directory's version, which validates the cached listing; without
    /// one (0), nothing is collected.
    pub(super) fn load_first_page(
        &mut self,
        version: &DirVersion,
        page: Option<ReadDirPage>,
        detail: ListingDetail,
    ) {
        let Some(page) = page else {
            return;
        };
        // A single page is not worth caching: fetching it is as fast as fetching the attributes.
        let is_large = !page.end && version.data_counter != 0;
        self.collected =
            is_large.then(|| CachedListing::new(version.data_counter, version.sent_at));
        self.load_page(DOT_DOT, page, detail, version.sent_at);
    }

    /// Replaces the current page of directory entries with `page`, which follows the READDIR cookie
    /// `after`, and assigns cookies to its entries. If a complete listing is being collected for
    /// the cache, appends the entries, or abandons that listing if it grows too large.
    pub(super) fn load_page(
        &mut self,
        after: u64,
        page: ReadDirPage,
        detail: ListingDetail,
        sent_at: Instant,
    ) {
        let mut last = after;
        self.end = page.end || page.entries.is_empty();
        self.entries = page
            .entries
            .into_iter()
            .map(|entry| {
                last = cookie_after(last, entry.hash);
                Item {
                    cookie: last,
                    entry,
                }
            })
            .collect();
        self.from = Some(after);
        self.detail = detail;
        self.sent_at = Some(sent_at);
        if let Some(gathered) = &mut self.collected
            && !self
                .entries
                .iter()
                .filter_map(Item::name)
                .all(|name| gathered.push(name))
        {
            self.collected = None;
        }
    }

    /// Returns the index in the current page of the entry after the cookie `offset`. `None` if the
    /// page does not contain that position or lacks the attributes that `detail` requires.
    pub(super) fn position(&self, offset: u64, detail: ListingDetail) -> Option<usize> {
        if detail == ListingDetail::Attributes && self.detail == ListingDetail::Names {
            return None;
        }
        if self.from? == offset {
            return Some(0);
        }
        let at = self.entries.partition_point(|item| item.cookie <= offset);
        (at > 0 && self.entries[at - 1].cookie == offset).then_some(at)
    }
}

impl Item {
    pub(super) fn name(&self) -> Option<CachedEntry<'_>> {
        Some(CachedEntry {
            name: &self.entry.name,
            cookie: self.cookie,
            ino: self.entry.gfid?.ino(),
            kind: self.entry.r#type << 12 & libc::S_IFMT,
        })
    }
}

/// Computes a directory entry's READDIR cookie, the offset at which a listing resumes. The cookie
/// is the top 59 bits of the name hash `hash`, followed by a 4-bit index that distinguishes entries
/// whose hash bits collide. `last` is the previous entry's cookie. If more than 16 entries collide,
/// the extra ones share the last index.
fn cookie_after(last: u64, hash: u64) -> u64 {
    let first = (hash >> HASH_BITS_OMITTED << NUMBER_BITS).max(DOT_DOT + 1);
    if last > DOT_DOT && last >> NUMBER_BITS == first >> NUMBER_BITS {
        (last + 1).min(first | NUMBER_MAX)
    } else {
        first
    }
}

/// Returns the lowest name hash that maps to the READDIR cookie `cookie`.
pub(super) fn min_hash_of_cookie(cookie: u64) -> u64 {
    cookie >> NUMBER_BITS << HASH_BITS_OMITTED
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookies_have_63_bits_and_number_hash_collisions() {
        assert_eq!(cookie_after(DOT_DOT, 0), 3);
        assert_eq!(cookie_after(3, 31), 4);
        assert_eq!(cookie_after(3, 32), 16);
        assert_eq!(cookie_after(16, 63), 17);
        assert_eq!(cookie_after(31, 63), 31);
        assert!(cookie_after(16, u64::MAX) < 1 << 63);
    }

    #[test]
    fn position_finds_the_entry_after_a_cookie() {
        let entry = |hash| DirEntry {
            hash,
            ..Default::default()
        };
        let page = ReadDirPage {
            entries: vec![entry(32), entry(33), entry(64)],
            end: true,
        };
        let mut listing = DirCursor::default();
        listing.load_page(DOT_DOT, page, ListingDetail::Attributes, Instant::now());
        assert_eq!(
            listing.position(DOT_DOT, ListingDetail::Attributes),
            Some(0)
        );
        assert_eq!(listing.position(16, ListingDetail::Names), Some(1));
        assert_eq!(listing.position(17, ListingDetail::Attributes), Some(2));
        assert_eq!(listing.position(32, ListingDetail::Attributes), Some(3));
        assert_eq!(listing.position(40, ListingDetail::Attributes), None);
    }
}
