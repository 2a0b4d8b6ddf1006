//! Where the cache meets its overlay.

use mortar_common::Gfid;
use mortar_proto::lease::LeaseKey;

use super::LeaseCache;

impl LeaseCache {
    /// Returns whether `directory` is known to be empty after the logged changes.
    pub fn is_empty_directory(&self, directory: Gfid, now_ms: u64) -> bool {
        let pending = self.overlay.objects.get(&directory);
        let names = || pending.iter().flat_map(|it| &it.names);
        let removed = names()
            .map(|it| LeaseKey::name(directory, it.0).item)
            .collect();
        names().all(|(_, (target, _))| target.is_none())
            && (pending.is_some_and(|it| it.created_by.is_some())
                || self
                    .directory(directory, now_ms)
                    .is_some_and(|it| it.has_only(&removed)))
    }

    /// Returns whether `file` has buffered changes.
    pub fn is_dirty(&self, file: Gfid) -> bool {
        self.dirty.contains_key(&file)
    }

    /// Drops the predicted effects of the change log entries up to `number` from the cache. Returns
    /// the time until which the kernel may cache one of these effects without a lease that covers
    /// it, or 0 if all are covered.
    pub fn retire(&mut self, number: u64) -> u64 {
        let mut is_covered = true;
        self.overlay.objects.retain(|gfid, pending| {
            let scope = LeaseKey::object(*gfid).scope;
            for (name, (target, _)) in pending.names.extract_if(|_, it| it.1 <= number) {
                is_covered &= target.is_none()
                    || self
                        .directories
                        .get(&scope)
                        .is_some_and(|it| it.granted(&name).is_some());
            }
            pending.created_by.take_if(|it| *it <= number);
            let (stored, stays) = (
                self.objects
                    .get(&scope)
                    .filter(|it| it.expires_ms.is_none()),
                pending.changed_by > number,
            );
            match stored.map(|it| &it.object) {
                Some(it) if it.is_dir() => {
                    (pending.object.size, pending.object.begins) = (it.size, it.begins)
                }
                None if !stays => {
                    self.undisturbed.remove(&scope);
                    is_covered &= pending.object.nlink == 0;
                }
                Some(_) | None => {}
            }
            stays
        });
        if is_covered {
            0
        } else {
            self.kernel.all_expired_ms()
        }
    }
}
