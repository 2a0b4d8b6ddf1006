//! Appends and reads of one file overlap on every mount.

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
    a_listing_does_not_expose_the_padding_of_a_page { seeds: 3, mount_options: NO_LEASES }
}

fn readers_see_every_acknowledged_append(world: &World, random: &mut Random) {
    world.run_flat_out(Workload::SharedLog, Duration::from_millis(300), random);
}

const PATH: &str = "/top/log";
/// After this time, a file that two mounts have used is leased again.
const CONTENTION: Duration = Duration::from_secs(3);
/// After this time, a request has reached the primary.
const SEND_TIME: Duration = Duration::from_millis(100);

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
