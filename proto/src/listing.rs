//! Paging through a directory. A [`ReadDir`] request is the cursor.

use bytes::Bytes;
use mortar_common::Gfid;

use crate::data::{DirEntry, ReadDir, ReadDirPage};

/// The approximate size of a page that a server reads for its own work.
const PAGE_BYTES: u32 = 64 << 10;

impl ReadDir {
    /// Returns the request for the first page of `directory`.
    pub fn first(directory: Gfid) -> Self {
        ReadDir {
            gfid: Some(directory),
            max_bytes: PAGE_BYTES,
            ..ReadDir::default()
        }
    }

    /// Returns this readdir request, changed to ask for the attributes of each entry too.
    pub fn with_attributes(self) -> Self {
        ReadDir { plus: true, ..self }
    }

    /// Returns the request that follows this one, whose reply is `page`, or `None` at the end. Only the
    /// last page can be empty.
    pub fn after(&self, page: &ReadDirPage) -> Option<ReadDir> {
        let last = page.entries.last().filter(|_| !page.end)?;
        Some(ReadDir {
            after_hash: last.hash,
            after_name: last.name.clone(),
            ..*self
        })
    }

    /// Iterates over the entries from this page on. `read` fetches a page when it is needed. Its first
    /// error ends the iteration.
    pub fn entries<Error>(
        self,
        mut read: impl FnMut(&ReadDir) -> Result<ReadDirPage, Error>,
    ) -> impl Iterator<Item = Result<DirEntry, Error>> {
        let (mut next, mut fetched) = (Some(self), Vec::new().into_iter());
        std::iter::from_fn(move || {
            if fetched.len() == 0 {
                let request = next.take()?;
                match read(&request) {
                    Ok(page) => (next, fetched) = (request.after(&page), page.entries.into_iter()),
                    Err(error) => return Some(Err(error)),
                }
            }
            fetched.next().map(Ok)
        })
    }

    /// Returns the first name of `child` among [`ReadDir::entries`].
    pub fn name_of<Error>(
        self,
        child: Gfid,
        read: impl FnMut(&ReadDir) -> Result<ReadDirPage, Error>,
    ) -> Result<Option<Bytes>, Error> {
        let mut entries = self.entries(read);
        let found = entries.find(|it| it.as_ref().map_or(true, |it| it.gfid == Some(child)));
        Ok(found.transpose()?.map(|it| it.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_span_pages_and_end_at_the_first_error() {
        let hashes = |last, failing| {
            let read = |request: &ReadDir| {
                let hash = request.after_hash + 1;
                let entries = vec![DirEntry {
                    hash,
                    ..DirEntry::default()
                }];
                (hash != failing)
                    .then_some(ReadDirPage {
                        entries,
                        end: hash == last,
                    })
                    .ok_or("disk")
            };
            Vec::from_iter(
                ReadDir::first(Gfid::ROOT)
                    .entries(read)
                    .map(|it| Ok(it?.hash)),
            )
        };
        assert_eq!(hashes(3, 0), [Ok(1), Ok(2), Ok(3)]);
        assert_eq!(hashes(3, 2), [Ok(1), Err("disk")]);
    }
}
