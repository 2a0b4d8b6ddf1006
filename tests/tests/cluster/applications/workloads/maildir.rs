//! Maildir: messages are delivered through two mounts and fetched concurrently, without locking.
//!
//! All fetching uses one mount. If another mount has just made the same rename, a kernel that still
//! caches the old dentry treats the rename as a successful no-op (docs/reference/caching-and-locks.md).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tests::cluster::wait_until;
use tests::outage::{mounted, verify_and_unmount, workload_timeout};
use tests::scale;

use super::BrickFault;

const DOWNTIME: Duration = Duration::from_secs(2);

/// Returns the body of message `name`, with enough content to detect a torn message.
fn text_of(name: &str) -> String {
    format!("to whom it may concern: {name}\n").repeat(40)
}

/// Writes a message to `tmp`, fsyncs it, and links it into `new` under the same name.
fn deliver(root: &Path, name: &str) {
    let (tmp, new) = (root.join("tmp").join(name), root.join("new").join(name));
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .open(&tmp)
        .unwrap();
    file.write_all(text_of(name).as_bytes()).unwrap();
    file.sync_all().unwrap();
    fs::hard_link(&tmp, &new).unwrap();
    fs::remove_file(&tmp).unwrap();
}

/// Moves the messages in `new` to `cur` and returns their names, skipping any that a concurrent
/// fetcher moved first.
fn fetch(root: &Path) -> Vec<String> {
    let names = fs::read_dir(root.join("new"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let fetched = names.filter(|name| {
        let seen = root.join("cur").join(format!("{name}:2,S"));
        match fs::rename(root.join("new").join(name), &seen) {
            Ok(()) => {
                assert_eq!(fs::read_to_string(&seen).unwrap(), text_of(name));
                true
            }
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => panic!("{name}: {error}"),
        }
    });
    fetched.collect()
}

fn check_each_message_is_fetched_once(fault: BrickFault) {
    /// Delivery threads per mount.
    const SENDERS: usize = 2;
    const FETCHERS: usize = 2;
    let messages = scale::pick(100, 3_000);
    let (cluster, mount) = mounted();
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    let roots = [&mount, &other].map(|mount| mount.join("Maildir"));
    for dir in ["tmp", "new", "cur"] {
        fs::create_dir_all(roots[0].join(dir)).unwrap();
    }
    let (delivered, all_delivered) = (AtomicUsize::new(0), AtomicBool::new(false));
    let fetched = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let senders: Vec<_> = (0..2 * SENDERS)
            .map(|number| {
                let (root, delivered) = (&roots[number % 2], &delivered);
                scope.spawn(move || {
                    for message in 0..messages {
                        deliver(root, &format!("{number}.{message}"));
                        delivered.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        for _ in 0..FETCHERS {
            let (fetched, all_delivered, root) = (&fetched, &all_delivered, &roots[0]);
            scope.spawn(move || {
                loop {
                    let last = all_delivered.load(Ordering::Acquire);
                    let names = fetch(root);
                    let none = names.is_empty();
                    fetched.lock().unwrap().extend(names);
                    if last && none {
                        return;
                    }
                }
            });
        }
        if let BrickFault::Kill(victim) = fault {
            wait_until(
                workload_timeout(),
                "half of the messages are delivered",
                || delivered.load(Ordering::Relaxed) > SENDERS * messages,
            );
            cluster.host(victim).kill_brickd();
            assert!(!senders.iter().all(|sender| sender.is_finished()));
            std::thread::sleep(DOWNTIME);
            cluster.host(victim).start_brickd();
        }
        senders
            .into_iter()
            .for_each(|sender| sender.join().unwrap());
        all_delivered.store(true, Ordering::Release);
    });
    let fetched = fetched.into_inner().unwrap();
    let names: BTreeSet<_> = fetched.iter().collect();
    assert_eq!(fetched.len(), names.len(), "a message was fetched twice");
    assert_eq!(names.len(), 2 * SENDERS * messages, "a message was lost");
    let kept = |dir: &str| fs::read_dir(roots[0].join(dir)).unwrap().count();
    assert_eq!(["tmp", "new", "cur"].map(kept), [0, 0, names.len()]);
    other.unmount();
    verify_and_unmount(&cluster, mount);
}

#[test]
fn maildir_delivery_from_two_mounts() {
    check_each_message_is_fetched_once(BrickFault::None);
}

#[test]
fn maildir_delivery_from_two_mounts_with_a_brick_failure() {
    check_each_message_is_fetched_once(BrickFault::Kill("gfs01"));
}
