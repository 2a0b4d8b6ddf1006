//! Appends and reads of one file overlap on every mount.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{NO_LEASES, scenarios};
use crate::faults::both_ways;
use crate::kernel::{App, File};
use crate::os::network::Cut;
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::workload::Workload;
use crate::world::World;

scenarios! {
    readers_see_every_acknowledged_append { seeds: 3 }
    readers_see_every_acknowledged_append as without_leases { seeds: 2, mount_options: NO_LEASES }
    an_append_at_an_outdated_offset_is_not_hidden_by_the_next {}
    a_blocked_append_does_not_hide_that_of_another_mount {}
    a_reply_that_the_kernel_discards_hides_no_append { mount_options: NO_LEASES }
    a_listing_does_not_expose_the_padding_of_a_page { seeds: 3, mount_options: NO_LEASES }
    writeback_does_not_erase_an_append { seeds: 2 }
    writeback_does_not_erase_an_append as without_leases { mount_options: NO_LEASES }
    writeback_does_not_erase_the_append_of_another_mount {}
    writeback_does_not_erase_the_append_of_another_mount as without_leases { seeds: 2, mount_options: NO_LEASES }
    writeback_does_not_erase_a_direct_write {}
    writeback_does_not_erase_a_buffered_write { mount_options: NO_LEASES }
    a_direct_write_across_the_end_does_not_shrink_the_file {}
    zeros_that_a_mapping_stores_over_a_recent_append_are_written {}
    zeros_that_a_mapping_of_a_direct_handle_stores_are_written {}
    a_direct_read_drops_the_outdated_pages_of_a_mapping {}
}

fn readers_see_every_acknowledged_append(world: &World, random: &mut Random) {
    world.run_flat_out(Workload::SharedLog, Duration::from_millis(300), random);
}

const PATH: &str = "/top/log";
/// After this time, a file that two mounts have used is leased again.
const CONTENTION: Duration = Duration::from_secs(3);
/// After this time, a request has reached the primary.
const SEND_TIME: Duration = Duration::from_millis(100);
/// Several requests fit into this time.
const STEP: Duration = Duration::from_millis(20);

fn open_to_append(app: &App) -> File {
    app.open(PATH, libc::O_CREAT | libc::O_WRONLY | libc::O_APPEND)
        .unwrap()
}

/// Returns an appender and a reader on the first mount, and an appender on the second. The log holds
/// `a`, which the reader has cached.
fn open_log(world: &World) -> [File; 3] {
    let [app, other, _] = world.apps();
    let (own, reader) = (
        open_to_append(&app),
        app.open(PATH, libc::O_RDONLY).unwrap(),
    );
    own.write(0, b"a").unwrap();
    assert_eq!(reader.read().unwrap(), b"a");
    [own, reader, open_to_append(&other)]
}

/// Makes changes block at the primary, which still serves reads.
fn block_changes(world: &World) -> impl Fn() -> Cut {
    let replicas = world.pool.replicas_of(0);
    move || both_ways(replicas[0].host, &[replicas[1].host])
}

fn an_append_at_an_outdated_offset_is_not_hidden_by_the_next(world: &World, _: &mut Random) {
    let ([mut own, reader, other], block) = (open_log(world), block_changes(world));
    own.app.queue_time = CONTENTION + 2 * SEND_TIME;
    std::thread::scope(|scope| {
        scope.spawn(|| own.write(0, b"c").unwrap());
        other.write(0, b"b").unwrap();
        sleep(CONTENTION);
        assert_eq!(reader.read().unwrap(), b"ab");
    });
    own.app.queue_time = Duration::ZERO;
    std::thread::scope(|scope| {
        let _blocked = block();
        scope.spawn(|| own.write(0, b"d").unwrap());
        sleep(SEND_TIME);
        assert_eq!(reader.read().unwrap(), b"abc");
    });
}

fn a_blocked_append_does_not_hide_that_of_another_mount(world: &World, _: &mut Random) {
    let ([own, reader, other], block) = (open_log(world), block_changes(world));
    let mut app = own.app.clone();
    drop((own, reader));
    other.write(0, b"b").unwrap();
    sleep(CONTENTION);
    // The client sees the new size when the file is opened, but the kernel keeps the old one.
    app.is_overtaken = true;
    let (mut reader, own) = (
        app.open(PATH, libc::O_RDONLY).unwrap(),
        open_to_append(&app),
    );
    reader.app.is_overtaken = false;
    std::thread::scope(|scope| {
        let _blocked = block();
        scope.spawn(|| own.write(0, b"c").unwrap());
        sleep(SEND_TIME);
        assert_eq!(reader.read().unwrap(), b"ab");
    });
}

/// The kernel discards a reply if an append of its own has ended since the request.
fn a_reply_that_the_kernel_discards_hides_no_append(world: &World, _: &mut Random) {
    let [_own, mut reader, other] = open_log(world);
    other.write(0, b"b").unwrap();
    reader.app.is_overtaken = true;
    assert_eq!(reader.read().unwrap(), b"ab");
}

/// Readers have fetched the size, and get to the page cache while the listing's reply is being applied.
fn a_listing_does_not_expose_the_padding_of_a_page(world: &World, _: &mut Random) {
    let [own, _, other] = open_log(world);
    let readers = Vec::from_iter((0..20).map(|_| own.app.open(PATH, libc::O_RDONLY).unwrap()));
    assert_eq!(readers[0].read().unwrap(), b"a");
    std::thread::scope(|scope| {
        for (millis, mut reader) in (0..).zip(readers) {
            reader.app.read_delay = CONTENTION + Duration::from_millis(2 * millis);
            scope.spawn(move || assert!(!reader.read().unwrap().contains(&0), "read NUL bytes"));
        }
        scope.spawn(|| {
            sleep(SEND_TIME);
            other.write(0, b"b").unwrap();
        });
        sleep(CONTENTION + Duration::from_millis(5));
        own.app.list("/top").unwrap();
    });
}

/// Runs `append` a few times, while a slow writeback keeps zeroing the log's page beyond the kernel's size.
fn append_during_writeback(world: &World, reader: &File, mut append: impl FnMut()) {
    const APPENDS: usize = 6;
    let mapped = reader.app.open(PATH, libc::O_RDWR).unwrap();
    let is_done = AtomicBool::new(false);
    reader.app.mount.delay_stores(3 * STEP);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                mapped.store(0, b'a').unwrap();
                mapped.write_back(0, 10 * STEP).unwrap();
                sleep(STEP);
            }
        });
        for _ in 0..APPENDS {
            append();
            let log = reader.read();
            is_done.store(
                log.as_ref().is_ok_and(|it| it.contains(&0)),
                Ordering::Relaxed,
            );
            assert!(!log.unwrap().contains(&0), "read NUL bytes");
        }
        is_done.store(true, Ordering::Relaxed);
    });
    let [.., third] = world.apps();
    let stored = third.open(PATH, libc::O_RDONLY).unwrap().read().unwrap();
    assert!(stored.len() > APPENDS && !stored.contains(&0), "{stored:?}");
}

fn writeback_does_not_erase_an_append(world: &World, _: &mut Random) {
    let [mut own, reader, _] = open_log(world);
    own.app.resume_delay = 5 * STEP;
    append_during_writeback(world, &reader, || own.write(0, b"b").unwrap());
}

fn writeback_does_not_erase_the_append_of_another_mount(world: &World, _: &mut Random) {
    let [own, reader, other] = open_log(world);
    let app = own.app.clone();
    drop((own, reader));
    sleep(SEND_TIME);
    let reader = app.open(PATH, libc::O_RDONLY).unwrap();
    append_during_writeback(world, &reader, || {
        other.write(0, b"b").unwrap();
        // The page is dropped, and then read with a byte beyond the kernel's size.
        reader.stat().unwrap();
        other.write(0, b"b").unwrap();
        sleep(2 * STEP);
    });
}

fn writeback_does_not_erase_a_direct_write(world: &World, _: &mut Random) {
    let [own, reader, _] = open_log(world);
    let mut direct = own.app.open(PATH, libc::O_WRONLY | libc::O_DIRECT).unwrap();
    direct.app.resume_delay = 5 * STEP;
    append_during_writeback(world, &reader, || {
        direct.write(direct.cached_size(), b"b").unwrap()
    });
}

/// The writeback zeroes the new byte in the cached page, and overtakes the WRITE that stores it.
fn writeback_does_not_erase_a_buffered_write(world: &World, _: &mut Random) {
    let [own, _, other] = open_log(world);
    let [mapped, mut writer] = [(); 2].map(|()| own.app.open(PATH, libc::O_RDWR).unwrap());
    writer.stat().unwrap();
    mapped.store(0, b'A').unwrap();
    writer.app.queue_time = 2 * SEND_TIME;
    std::thread::scope(|scope| {
        scope.spawn(|| writer.write(1, b"b").unwrap());
        // The write begins with a GETATTR.
        sleep(3 * SEND_TIME);
        mapped.write_back(0, Duration::ZERO).unwrap();
    });
    mapped.store(0, b'B').unwrap();
    mapped.write_back(0, Duration::ZERO).unwrap();
    let stored = other.app.open(PATH, libc::O_RDONLY).unwrap().read();
    assert_eq!(stored.unwrap(), b"Bb");
}

fn a_direct_write_across_the_end_does_not_shrink_the_file(world: &World, _: &mut Random) {
    let ([app, ..], block) = (world.apps(), block_changes(world));
    let file = app.open(PATH, libc::O_CREAT | libc::O_RDWR).unwrap();
    let direct = app.open(PATH, libc::O_WRONLY | libc::O_DIRECT).unwrap();
    file.write(0, b"abc").unwrap();
    file.store(0, b'A').unwrap();
    file.write_back(0, Duration::ZERO).unwrap();
    std::thread::scope(|scope| {
        let _blocked = block();
        scope.spawn(|| direct.write(1, b"BCD").unwrap());
        sleep(SEND_TIME);
        assert_eq!(file.stat().unwrap().size, 3);
    });
}

/// Zeroes the second byte of the log through a mapping of `file`, and checks that `other` sees it.
fn assert_zero_is_stored(file: &File, other: &App) {
    file.store(1, 0).unwrap();
    file.write_back(0, Duration::ZERO).unwrap();
    assert_eq!(other.load(PATH).unwrap(), b"a\0");
}

fn zeros_that_a_mapping_stores_over_a_recent_append_are_written(world: &World, _: &mut Random) {
    let [own, reader, other] = open_log(world);
    let mapped = App::new(&own.app.mount).open(PATH, libc::O_RDWR).unwrap();
    App::new(&own.app.mount).stat(&reader.path).unwrap();
    own.write(0, b"b").unwrap();
    assert_zero_is_stored(&mapped, &other.app);
}

fn zeros_that_a_mapping_of_a_direct_handle_stores_are_written(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    let flags = libc::O_CREAT | libc::O_RDWR | libc::O_APPEND;
    let file = app.open(PATH, flags).unwrap();
    file.write(0, b"-").unwrap();
    // From this writeback on, the client takes the second byte for padding.
    file.store(0, b'a').unwrap();
    file.write_back(0, Duration::ZERO).unwrap();
    file.write(0, b"b").unwrap();
    assert_zero_is_stored(&file, &other);
}

fn a_direct_read_drops_the_outdated_pages_of_a_mapping(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    app.store(PATH, b"old").unwrap();
    let file = app.open(PATH, libc::O_RDWR | libc::O_APPEND).unwrap();
    file.store(0, b'O').unwrap();
    file.write_back(0, Duration::ZERO).unwrap();
    other.store(PATH, b"newer").unwrap();
    assert_eq!(file.read().unwrap(), b"newer");
    file.store(4, b'R').unwrap();
    file.write_back(0, Duration::ZERO).unwrap();
    assert_eq!(other.load(PATH).unwrap(), b"neweR");
}
