//! A lock goes with the last descriptor of its open file, and is free when close(2) has returned.

use tests::locks;

use super::*;

/// Rounds of each kind.
const ROUNDS: usize = 200;

const BY_OPEN_FILE: LockWay = |file, how| {
    assert_eq!(how, FlockOperation::NonBlockingLockExclusive);
    locks::range(file, libc::F_OFD_SETLK, libc::F_WRLCK, 0, 0).map(drop)
};

fn open(path: &Path) -> File {
    let mut options = File::options();
    options.read(true).write(true).open(path).unwrap()
}

/// The kernel closes without waiting for the file system, so the next taker may be quicker than the
/// news that the lock is free.
#[track_caller]
fn is_free_after_close(holder: &Path, taker: &Path) {
    let lock = FlockOperation::NonBlockingLockExclusive;
    for (kind, way) in [("flock", BY_FLOCK), ("OFD lock", BY_OPEN_FILE)] {
        for round in 0..ROUNDS {
            let (held, next) = (open(holder), open(taker));
            way(&held, lock).unwrap_or_else(|error| panic!("{kind}, round {round}: {error}"));
            if round % 20 == 0 {
                // Another descriptor of the same open file keeps it.
                let other = held.try_clone().unwrap();
                drop(held);
                assert_eq!(way(&next, lock), Err(Errno::WOULDBLOCK), "{kind}");
                drop(other);
            } else {
                drop(held);
            }
            let taken = way(&next, lock);
            assert_eq!(taken, Ok(()), "{kind}, round {round}, after close");
        }
    }
}

#[test]
fn a_lock_is_free_for_this_mount_when_its_file_was_closed() {
    let pair = Pair::new();
    let path = pair.one.join("file");
    fs::write(&path, "").unwrap();
    is_free_after_close(&path, &path);
    pair.end();
}

/// The holder's client is asked before another one is refused.
#[test]
fn a_lock_is_free_for_another_mount_when_its_file_was_closed() {
    let pair = Pair::new();
    let [here, there] = pair.paths("file");
    fs::write(&here, "").unwrap();
    is_free_after_close(&here, &there);
    pair.end();
}
