//! Locks are enforced between mounts that use different FUSE loops.

use std::fs::{File, TryLockError};

use tests::cluster::Cluster;

#[test]
fn flocks_of_the_two_loops_exclude_each_other() {
    let cluster = Cluster::one_host();
    let options = ["fuse-loop=own", "fuse-loop=fuser"];
    let mounts = options.map(|options| cluster.mount("client", "gfs01:/v01", options));
    let files = mounts
        .each_ref()
        .map(|it| File::create(it.join("file")).unwrap());
    for (holder, other) in [(&files[0], &files[1]), (&files[1], &files[0])] {
        holder.lock().unwrap();
        assert!(matches!(
            other.try_lock_shared(),
            Err(TryLockError::WouldBlock)
        ));
        holder.lock_shared().unwrap();
        other.try_lock_shared().unwrap();
        holder.unlock().unwrap();
        other.unlock().unwrap();
    }
}
