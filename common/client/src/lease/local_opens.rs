//! Files that are open for reading without the primary's knowledge.
//!
//! The primary frees no file whose `Object` key another session holds, until that session has
//! *settled* the recall by registering its opens. Before a removal of its own, the session registers
//! them unasked.

use std::collections::BTreeMap;

use mortar_common::Gfid;
use mortar_proto::lease::LeaseKey;

/// Maximum number of unregistered opens. Further opens are sent to the primary.
const OPENS_MAX: usize = 256;
/// The age at which an open is registered, so that it survives a restart of all replicas.
const REGISTER_AFTER_MS: u64 = 1_000;

/// Identifies an open within its session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LocalOpenId(u64);

/// Selects the opens to register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenFilter {
    /// Every open.
    All,
    /// Those that are old, or whose key was recalled.
    Due,
    /// Those of one file.
    File(Gfid),
}

#[derive(Debug)]
struct LocalOpen {
    gfid: Gfid,
    since_ms: u64,
    /// The first recall of its key.
    recall: Option<u64>,
}

/// The unregistered opens of one session.
#[derive(Debug, Default)]
pub struct LocalOpens {
    opens: BTreeMap<LocalOpenId, LocalOpen>,
    last: LocalOpenId,
    /// The files that requests in flight may change; `None` stands for any.
    changing: Vec<Option<Gfid>>,
}

impl LocalOpens {
    pub(super) fn add(&mut self, gfid: Gfid, now_ms: u64) -> Option<LocalOpenId> {
        if self.is_changing(gfid) || self.opens.len() >= OPENS_MAX {
            return None;
        }
        self.last.0 += 1;
        self.opens.insert(
            self.last,
            LocalOpen {
                gfid,
                since_ms: now_ms,
                recall: None,
            },
        );
        Some(self.last)
    }

    pub(super) fn is_changing(&self, gfid: Gfid) -> bool {
        self.changing
            .iter()
            .any(|it| it.is_none_or(|it| it == gfid))
    }

    /// Forgets the local open `id`, which was made without a request, once it is closed or has been
    /// registered at the primary.
    pub fn remove(&mut self, id: LocalOpenId) {
        self.opens.remove(&id);
    }

    /// Returns the opens that `filter` selects.
    pub fn select(&self, filter: OpenFilter, now_ms: u64) -> Vec<(LocalOpenId, Gfid)> {
        let selected = self.opens.iter().filter(|(_, open)| match filter {
            OpenFilter::All => true,
            OpenFilter::Due => open.recall.is_some() || now_ms >= open.since_ms + REGISTER_AFTER_MS,
            OpenFilter::File(gfid) => open.gfid == gfid,
        });
        selected.map(|(id, open)| (*id, open.gfid)).collect()
    }

    /// Refuses opens of `file`, or of all files, until [`LocalOpens::end_change`]. The change may free
    /// the file, and other mounts may see it before its reply arrives.
    pub fn begin_change(&mut self, file: Option<Gfid>) {
        self.changing.push(file);
    }

    /// Allows local opens (those without a request) again after the change that
    /// [`LocalOpens::begin_change`] has announced for `file`, or for all files if it is `None`.
    pub fn end_change(&mut self, file: Option<Gfid>) {
        if let Some(at) = self.changing.iter().position(|it| *it == file) {
            self.changing.swap_remove(at);
        }
    }

    pub(super) fn recall(&mut self, key: LeaseKey, number: u64) {
        for open in self
            .opens
            .values_mut()
            .filter(|it| key.covers(LeaseKey::object(it.gfid)))
        {
            open.recall = Some(open.recall.map_or(number, |first| first.min(number)));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.opens.is_empty()
    }

    pub(super) fn first_unsettled(&self) -> Option<u64> {
        self.opens.values().filter_map(|open| open.recall).min()
    }
}
