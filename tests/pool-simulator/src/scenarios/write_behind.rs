//! A mount has buffered a write, and cannot flush it at once when another mount asks for the file.

use std::time::Duration;

use super::{BUFFERING, QUICK_EVICTION, SPREAD, scenarios};
use crate::faults::{ServerFault, isolate};
use crate::os::network::Cut;
use crate::os::scheduler::{now, sleep};
use crate::plan::{Part, WRITE_BEHIND};
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_primary_that_stalls_in_a_recall_passes_over_no_writer { parts: BUFFERING }
    a_short_partition_of_the_primary_passes_over_no_writer { parts: BUFFERING }
    a_primary_that_may_be_cut_off_passes_over_no_writer { parts: BUFFERING }
    a_retransmitted_flush_does_not_wait_for_its_own_lease { parts: BUFFERING }
    a_stop_that_waits_for_a_buffer_keeps_the_backup_in_sync { parts: &[Part::VolumeOption(WRITE_BEHIND), QUICK_EVICTION] }
    an_fsync_that_waits_for_another_set_blocks_no_other_file {
        sets: 2,
        replicas: 1,
        parts: &[SPREAD, Part::VolumeOption(WRITE_BEHIND)],
    }
}

/// Exceeds the silence for which a writer is otherwise passed over.
const LATENESS: Duration = Duration::from_secs(1);
/// The longest pause that the failure of one host may cause.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Freezes the replica number `victim` at the time `after` the recall begins. The writer replies only some
/// time after that outage has ended.
fn freeze_during_recall(world: &World, victim: usize, after: Duration) {
    let [writer, reader, _] = world.apps();
    let replicas = world.pool.replicas_of(0);
    let victim = world.pool.process(replicas[victim].host);
    reader.stat("/top").unwrap();
    let file = writer
        .open("/top/file", libc::O_CREAT | libc::O_WRONLY)
        .unwrap();
    let is_buffered = |len: &u64| {
        file.write(*len - 1, b"x").unwrap();
        writer.mount.freeze();
        sleep(Duration::from_millis(50));
        let stored = std::fs::metadata(replicas[0].path.join("top/file"))
            .unwrap()
            .len();
        if stored == *len {
            writer.mount.thaw();
        }
        stored < *len
    };
    let len = (1..20).find(is_buffered).expect("no write is buffered");
    std::thread::scope(|scope| {
        let seen = scope.spawn(|| reader.stat("/top/file").unwrap().size);
        sleep(after);
        victim.stop();
        sleep(LATENESS);
        victim.resume();
        sleep(LATENESS);
        writer.mount.thaw();
        assert_eq!(
            seen.join().unwrap(),
            len,
            "the reader has passed the buffer"
        );
    });
    file.fsync().unwrap();
}

fn a_primary_that_stalls_in_a_recall_passes_over_no_writer(world: &World, _: &mut Random) {
    freeze_during_recall(world, 0, Duration::from_millis(200));
}

/// A frozen backup looks like a partition to the primary, whose read lease is still running.
fn a_primary_that_may_be_cut_off_passes_over_no_writer(world: &World, _: &mut Random) {
    freeze_during_recall(world, 1, Duration::ZERO);
}

/// The partition ends just after a retransmission of the flush, so the next one is seconds away.
fn a_short_partition_of_the_primary_passes_over_no_writer(world: &World, random: &mut Random) {
    let [writer, reader, _] = world.apps();
    for millis in [1_450, 3_050, 3_300, 4_000] {
        let (path, primary) = (format!("/top/{millis}"), world.pool.primary_of(0));
        sleep(random.millis(6_000..7_000));
        let file = writer.open(&path, libc::O_CREAT | libc::O_WRONLY).unwrap();
        (0..3).for_each(|_| file.write(0, b"old").and_then(|()| file.fsync()).unwrap());
        let cut = isolate(primary);
        file.write(0, b"new").unwrap();
        sleep(Duration::from_millis(millis));
        drop(cut);
        assert_eq!(reader.load(&path).unwrap(), b"new", "after {millis} ms");
        file.close().unwrap();
    }
}

/// The primary fails after it has executed a flush with its fsync, and before the reply arrives. Its successor
/// repeats the fsync, while the writer still holds the write lease and waits for that reply.
fn a_retransmitted_flush_does_not_wait_for_its_own_lease(world: &World, _: &mut Random) {
    let ([writer, reader, _], pool) = (world.apps(), &world.pool);
    for fault in [ServerFault::Kill, ServerFault::Freeze] {
        let (path, primary) = (format!("/top/{fault:?}"), pool.primary_of(0));
        let file = writer.open(&path, libc::O_CREAT | libc::O_WRONLY).unwrap();
        (0..3).for_each(|_| file.write(0, b"old").and_then(|()| file.fsync()).unwrap());
        let cut = Cut::new([(primary, writer.host())]);
        let began = now();
        file.write(0, b"new").unwrap();
        assert!(now() - began < Duration::from_millis(5), "not buffered");
        std::thread::scope(|scope| {
            scope.spawn(|| {
                sleep(Duration::from_millis(50));
                fault.run(pool, primary, PAUSE_MAX);
                drop(cut);
            });
            let sync = scope.spawn(|| file.fsync().map(|()| now() - began).unwrap());
            // A silent writer would be passed over.
            while !sync.is_finished() {
                sleep(Duration::from_millis(100));
                writer.fsync_dir("/top").unwrap();
            }
            let pause = sync.join().unwrap();
            assert!(pause < PAUSE_MAX, "{fault:?} paused an fsync for {pause:?}");
        });
        assert_eq!(reader.load(&path).unwrap(), b"new");
        sleep(Duration::from_secs(1));
        pool.wait_healed();
    }
}

/// The fsync of a new file also syncs its directory entry, whose replica set is down. A mount acknowledges
/// recalls in order, so a flush that waited for that set would hold up the recalls of all its files.
fn an_fsync_that_waits_for_another_set_blocks_no_other_file(world: &World, _: &mut Random) {
    let ([writer, reader, _], pool) = (world.apps(), &world.pool);
    let up = world.set_of("");
    let directory = world.create_in(1 - up, "/down", |it| writer.mkdir(it).unwrap());
    let new = world.store_in(up, &format!("{directory}/new"), b"");
    writer.link(&new, "/link").unwrap();
    let other = world.store_in(up, "/other", b"");
    // Lets the leases of the set-up end.
    sleep(Duration::from_secs(2));
    let files = [&new, &other].map(|it| writer.open(it, libc::O_WRONLY).unwrap());
    let down = pool.primary_of(1 - up);
    pool.kill(down);
    for file in files.iter().cycle().take(6) {
        file.write(0, b"data").unwrap();
    }
    std::thread::scope(|scope| {
        let sync = scope.spawn(|| files[0].fsync().unwrap());
        sleep(Duration::from_millis(5));
        for path in ["/link", &other] {
            let began = now();
            assert_eq!(reader.stat(path).unwrap().size, 4);
            let pause = now() - began;
            assert!(pause < PAUSE_MAX, "a stat of {path} took {pause:?}");
        }
        sleep(PAUSE_MAX);
        assert!(!sync.is_finished(), "the directory entry is not synced");
        pool.start(down);
    });
}

/// The writer responds, but its data arrives only after the timeout of a replica.
fn a_stop_that_waits_for_a_buffer_keeps_the_backup_in_sync(world: &World, _: &mut Random) {
    let ([writer, reader, _], primary) = (world.apps(), world.pool.primary_of(0));
    let file = writer
        .open("/top/file", libc::O_CREAT | libc::O_WRONLY)
        .unwrap();
    (0..3).for_each(|_| file.write(0, b"old").and_then(|()| file.fsync()).unwrap());
    let narrow = writer.mount.drop_large_packets();
    file.write(0, &[1; 5_000]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sleep(4 * LATENESS);
            drop(narrow);
        });
        world.pool.while_stopped(&[primary], || {
            file.fsync().unwrap();
            assert_eq!(reader.load("/top/file").unwrap(), [1; 5_000]);
        });
    });
}
