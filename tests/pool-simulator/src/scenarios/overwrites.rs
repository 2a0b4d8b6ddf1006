//! Another mount overwrites an open file, and neither its size nor its mtime show that.

use std::time::Duration;

use super::{NO_LEASES, scenarios};
use crate::kernel::File;
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::world::World;

scenarios! {
    an_overwrite_that_keeps_the_mtime_is_read {}
    an_overwrite_that_keeps_the_mtime_is_read as without_leases { mount_options: NO_LEASES }
    listings_do_not_keep_old_data_beyond_the_timeout { mount_options: "attribute-timeout=1" }
    a_copy_through_the_page_cache_is_current {}
    a_copy_through_the_page_cache_is_current as without_leases { mount_options: NO_LEASES }
    a_truncation_is_not_undone_by_an_earlier_refresh {}
}

const PATH: &str = "/top/file";

/// Returns descriptors of one file on two mounts. The first has cached its content, `old`.
fn open_on_two_mounts(world: &World) -> [File; 2] {
    let [app, other, _] = world.apps();
    app.store(PATH, b"old").unwrap();
    let files = [app, other].map(|it| it.open(PATH, libc::O_RDWR).unwrap());
    assert_eq!(files[0].read().unwrap(), b"old");
    files
}

fn an_overwrite_that_keeps_the_mtime_is_read(world: &World, _: &mut Random) {
    let [reader, writer] = open_on_two_mounts(world);
    let mtime = writer.stat().unwrap().mtime;
    // The kernel adopts the mtime in the reply to a SETATTR, and keeps its pages.
    for (data, restorer) in [(b"new", &writer), (b"end", &reader)] {
        writer.write(0, data).unwrap();
        restorer.set_mtime(mtime).unwrap();
        assert_eq!(reader.read().unwrap(), data);
    }
    // As `cp -p` does.
    writer.write(0, b"own").unwrap();
    writer.set_mode(0o600).unwrap();
    writer.set_mtime(mtime).unwrap();
    assert_eq!(reader.read().unwrap(), b"own");
    assert_eq!(reader.stat().unwrap().mode & 0o777, 0o600);
}

fn listings_do_not_keep_old_data_beyond_the_timeout(world: &World, _: &mut Random) {
    let [reader, writer] = open_on_two_mounts(world);
    let mtime = writer.stat().unwrap().mtime;
    writer.write(0, b"new").unwrap();
    writer.set_mtime(mtime).unwrap();
    for _ in 0..10 {
        sleep(Duration::from_millis(200));
        reader.app.list("/top").unwrap();
    }
    assert_eq!(reader.read().unwrap(), b"new");
}

fn a_copy_through_the_page_cache_is_current(world: &World, _: &mut Random) {
    let [reader, writer] = open_on_two_mounts(world);
    let copy = reader
        .app
        .open("/top/copy", libc::O_CREAT | libc::O_RDWR)
        .unwrap();
    // The reader's lease is recalled, or has run out.
    for (data, idle_secs) in [(b"new", 0), (b"end", 5)] {
        sleep(Duration::from_secs(idle_secs));
        writer.write(0, data).unwrap();
        reader.copy_unaligned(&copy, 1).unwrap();
        assert_eq!(&copy.read().unwrap()[1..], data);
        assert_eq!(reader.read().unwrap(), data);
    }
}

fn a_truncation_is_not_undone_by_an_earlier_refresh(world: &World, _: &mut Random) {
    let [reader, writer] = open_on_two_mounts(world);
    writer.write(0, b"new").unwrap();
    reader.app.mount.delay_stores(Duration::from_millis(400));
    std::thread::scope(|scope| {
        scope.spawn(|| reader.stat().unwrap());
        sleep(Duration::from_millis(100));
        reader.truncate(1).unwrap();
    });
    assert_eq!(reader.cached_size(), 1);
}
