//! Compares the entries of a directory across replicas.

use brickd_repair::heal::query::{if_exists, read_dir_query};
use brickd_repair::heal::scrub::{VoteOutcome, majority_vote};
use mortar_common::Gfid;
use mortar_proto::data::ReadDir;

use super::{ScrubError, Scrubber};
use crate::primary::replica_client::ReplicaClient;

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
        let mut page = ReadDir::first(gfid);
        // Follow the local listing page by page, so that a large directory is never entirely in
        // memory.
        loop {
            self.check_running()?;
            let local = if_exists(self.replica.store().read_dir(&page))?.unwrap_or_default();
            let replica_count = self.clients.len() + 1;
            let next = page.after(&local);
            for entry in &local.entries {
                let gfids = seen
                    .entry(entry.name.to_vec())
                    .or_insert_with(|| vec![None; replica_count]);
                gfids[0] = entry.gfid;
            }
            for (at, client) in self.clients.iter().enumerate() {
                self.list_up_to(client, &page, next.as_ref(), |name, gfid| {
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
            match next {
                Some(next) => page = next,
                None => return Ok(differing.into_iter()),
            }
        }
    }

    fn list_up_to(
        &self,
        client: &ReplicaClient,
        from: &ReadDir,
        until: Option<&ReadDir>,
        mut each: impl FnMut(Vec<u8>, Option<Gfid>),
    ) -> Result<(), ScrubError> {
        let read = |page: &ReadDir| {
            let (answers, _) = client.query(vec![read_dir_query(page)])?;
            if answers.first().is_some_and(|it| it.errno == libc::EIO) {
                return Err(ScrubError::Unreadable);
            }
            // If the directory is missing there, the comparison of its parent reports that.
            let listed = answers
                .into_iter()
                .next()
                .and_then(|it| it.into_page().ok());
            Ok::<_, ScrubError>(listed.unwrap_or_default())
        };
        for entry in from.clone().entries(read) {
            let entry = entry?;
            if until.is_some_and(|it| (entry.hash, &entry.name) > (it.after_hash, &it.after_name)) {
                break;
            }
            each(entry.name.to_vec(), entry.gfid);
        }
        Ok(())
    }
}
