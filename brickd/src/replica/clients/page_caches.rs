//! Reports to clients which page caches the replicas write through.

use mortar_proto::data::PageCache;

use crate::replica::Replica;

impl Replica {
    /// Returns the brick id and host boot id of this replica and of each in-sync backup that has
    /// reported one. The boot id identifies the host's page cache: if it changes, unsynced writes
    /// may have been lost. A disk removed without a reboot causes a brick failure instead.
    pub fn page_caches(&self) -> Vec<PageCache> {
        let mut caches = vec![self.own_page_cache()];
        let streams = self.streams.lock();
        let joined = streams.values().filter(|stream| stream.joined);
        caches.extend(joined.filter_map(|stream| stream.page_cache.clone()));
        caches
    }

    pub(in crate::replica) fn own_page_cache(&self) -> PageCache {
        PageCache {
            brick: self.setting.me.0,
            name: self.heal_tracker.page_cache_id().boot.clone().into(),
        }
    }
}
