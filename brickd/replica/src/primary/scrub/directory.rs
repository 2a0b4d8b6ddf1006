//! Compares the entries of a directory across replicas.

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::ReadDir;
use mortar_proto::data::result::Ok as Answer;

use super::{ScrubError, Scrubber};
use crate::heal::query::{if_exists, read_dir_query};
use crate::heal::scrub::{VoteOutcome, majority_vote};
use crate::replica::primary::replica_client::ReplicaClient;

/// Page size for directory listings.
const PAGE_BYTES: u32 = 64 << 10;
/// Maximum number of differing entries rechecked per directory. The next scrub finds the rest.
const NAMES_MAX: usize = 1_024;

impl Scrubber<'_> {
    /// Returns the names of the entries in directory `gfid` that differ between replicas, up to
    /// `NAMES_MAX`. Takes no lock, so changes in flight can cause false positives.
    pub(super) fn differing_names(
        &self,
        gfid: Gfid,
    ) -> Result<impl Iterator<Item = Vec<u8>> + use<>, ScrubError> {
        let mut seen: std::collections::BTreeMap<Vec<u8>, Vec<Option<Gfid>>> = Default::default();
        let mut differing = Vec::new();
        let mut page = ReadDir {
            gfid: Some(gfid),
            max_bytes: PAGE_BYTES,
            ..Default::default()
        };
        // Follow the local listing page by page, so that a large directory is never entirely in
        // memory.
        loop {
            self.check_running()?;
            let local = if_exists(self.replica.store().read_dir(&page))?.unwrap_or_default();
            let replica_count = self.clients.len() + 1;
            let (entries, end) = (local.entries, local.end);
            let bound = entries.last().map(|last| (last.hash, last.name.clone()));
            let bound = bound.filter(|_| !end);
            for entry in &entries {
                let gfids = seen
                    .entry(entry.name.to_vec())
                    .or_insert_with(|| vec![None; replica_count]);
                gfids[0] = entry.gfid;
            }
            for (at, client) in self.clients.iter().enumerate() {
                self.list_up_to(client, &page, bound.as_ref(), |name, gfid| {
                    let gfids = seen
                        .entry(name)
                        .or_insert_with(|| vec![None; replica_count]);
                    gfids[at + 1] = gfid;
                })?;
            }
            let odd = std::mem::take(&mut seen)
                .into_iter()
                .filter(|(_, gfids)| majority_vote(gfids) != VoteOutcome::Equal)
                .map(|(name, _)| name);
            differing.extend(odd);
            differing.truncate(NAMES_MAX);
            match bound {
                Some((hash, name)) => (page.after_hash, page.after_name) = (hash, name),
                None => return Ok(differing.into_iter()),
            }
        }
    }

    fn list_up_to(
        &self,
        client: &ReplicaClient,
        from: &ReadDir,
        bound: Option<&(u64, Bytes)>,
        mut each: impl FnMut(Vec<u8>, Option<Gfid>),
    ) -> Result<(), ScrubError> {
        let mut page = from.clone();
        loop {
            let (answers, _) = client.query(vec![read_dir_query(&page)])?;
            let listed = match answers.into_iter().next().and_then(|answer| answer.ok) {
                Some(Answer::Readdir(listed)) => listed,
                _ => return Ok(()), // The directory is missing there. The comparison of its parent reports that.
            };
            for entry in &listed.entries {
                let place = (entry.hash, entry.name.clone());
                if bound.is_some_and(|bound| place > *bound) {
                    return Ok(());
                }
                each(entry.name.to_vec(), entry.gfid);
            }
            let Some(last) = listed.entries.last().filter(|_| !listed.end) else {
                return Ok(());
            };
            (page.after_hash, page.after_name) = (last.hash, last.name.clone());
        }
    }
}
