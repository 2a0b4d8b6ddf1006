//! Reports to clients which page caches the replicas write through.

use mortar_proto::data::PageCache;

use crate::Replica;
use crate::primary::streams::OutgoingStream;

impl Replica {
    /// Returns the page cache identities (brick id and host boot id) of this replica, and of each
    /// in-sync backup whose boot id is known. Clients compare them over time: after a reboot or a
    /// remount of a brick's file system, unsynced writes may be lost.
    pub fn page_caches(&self) -> Vec<PageCache> {
        self.page_caches_of(self.streams.lock().values())
    }

    /// Returns the ids of the page caches of this replica and its in-sync backups, by which clients
    /// detect that unsynced writes may be lost. Unlike [`Replica::page_caches`], returns `None`
    /// instead of waiting if the table of replication streams is locked.
    pub(super) fn try_page_caches(&self) -> Option<Vec<PageCache>> {
        Some(self.page_caches_of(self.streams.try_lock()?.values()))
    }

    fn page_caches_of<'a>(
        &self,
        streams: impl Iterator<Item = &'a OutgoingStream>,
    ) -> Vec<PageCache> {
        let mut caches = vec![self.own_page_cache()];
        let joined = streams.filter(|stream| stream.joined);
        caches.extend(joined.filter_map(|stream| stream.page_cache.clone()));
        caches
    }

    pub(crate) fn own_page_cache(&self) -> PageCache {
        PageCache {
            brick: self.setting.me.0,
            name: self.heal_tracker.page_cache_id().boot.clone().into(),
            mount: self.heal_tracker.page_cache_id().mount,
        }
    }
}
