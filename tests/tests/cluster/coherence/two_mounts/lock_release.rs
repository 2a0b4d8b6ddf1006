//! A lock is released with the last descriptor of its open file description, and is free by the
//! time close(2) returns.

use tests::locks;

use super::*;

/// Rounds per lock type.
const ROUNDS: usize = 200;

const BY_OFD_LOCK: LockFn = |file, how| {
    assert_eq!(how, FlockOperation::NonBlockingLockExclusive);
    locks::range(file, libc::F_OFD_SETLK, libc::F_WRLCK, 0, 0).map(drop)
};

fn open(path: &Path) -> File {
    let mut options = File::options();
    options.read(true).write(true).open(path).unwrap()
}

/// Asserts that `taker` can lock the file right after `holder` has closed it. The kernel does not
/// wait for the file system on close, so the next lock request can overtake the release.
#[track_caller]
fn assert_free_after_close(holder: &Path, taker: &Path) {
    let lock = FlockOperation::NonBlockingLockExclusive;
    for (kind, lock_fn) in [("flock", BY_FLOCK), ("OFD lock", BY_OFD_LOCK)] {
        for round in 0..ROUNDS {
            let (held, next) = (open(holder), open(taker));
            lock_fn(&held, lock).unwrap_or_else(|error| panic!("{kind}, round {round}: {error}"));
            if round % 20 == 0 {
                // A duplicated descriptor keeps the lock held.
                let other = held.try_clone().unwrap();
                drop(held);
                assert_eq!(lock_fn(&next, lock), Err(Errno::WOULDBLOCK), "{kind}");
                drop(other);
            } else {
                drop(held);
            }
            let taken = lock_fn(&next, lock);
            assert_eq!(taken, Ok(()), "{kind}, round {round}, after close");
        }
    }
}

#[test]
fn a_lock_is_free_for_this_mount_when_its_file_was_closed() {
    let pair = Pair::new();
    let path = pair.one.join("file");
    fs::write(&path, "").unwrap();
    assert_free_after_close(&path, &path);
    pair.verify_and_unmount();
}

/// The lock holder's client is queried before another client's lock request is denied.
#[test]
fn a_lock_is_free_for_another_mount_when_its_file_was_closed() {
    let pair = Pair::new();
    let [here, there] = pair.paths("file");
    fs::write(&here, "").unwrap();
    assert_free_after_close(&here, &there);
    pair.verify_and_unmount();
}
