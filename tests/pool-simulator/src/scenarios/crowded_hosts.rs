//! On hosts with many clients, sessions that only read now and then neither poll nor have their own connections.

use std::time::Duration;

use super::{SPREAD, scenarios};
use crate::os::scheduler::{now, sleep};
use crate::plan::Part::{self, Crowded};
use crate::random::Random;
use crate::world::World;

const CROWDED: &[Part] = &[Crowded, SPREAD];
/// A session that has sent no request for this long is idle, and has closed its connections.
const UNTIL_IDLE: Duration = Duration::from_secs(12);

scenarios! {
    a_sporadic_reader_delays_no_writer { sets: 4, parts: CROWDED }
    a_sporadic_reader_is_current_across_failovers { sets: 4, parts: CROWDED }
}

fn file_in_each_set(world: &World) -> [String; 4] {
    [0, 1, 2, 3].map(|it| world.store_in(it, &format!("/top/in{it}-"), b""))
}

fn a_sporadic_reader_delays_no_writer(world: &World, _: &mut Random) {
    let [writer, reader, _] = world.apps();
    for path in file_in_each_set(world) {
        let file = writer.open(&path, libc::O_WRONLY).unwrap();
        sleep(UNTIL_IDLE);
        reader.stat(&path).unwrap();
        let began = now();
        file.write(0, b"new").unwrap();
        assert!(now() - began < Duration::from_millis(200), "{path}");
        assert_eq!(reader.stat(&path).unwrap().size, 3);
    }
}

fn a_sporadic_reader_is_current_across_failovers(world: &World, random: &mut Random) {
    let ([writer, reader, _], paths) = (world.apps(), file_in_each_set(world));
    let read_all = |size| {
        for path in &paths {
            assert_eq!(reader.stat(path).unwrap().size, size, "{path}");
        }
    };
    for size in 0..4 {
        sleep(UNTIL_IDLE);
        read_all(size);
        let primary = world.pool.primary_of(random.below(paths.len()) as u32);
        world.pool.while_killed(&[primary], || {
            for path in &paths {
                let file = writer.open(path, libc::O_WRONLY).unwrap();
                file.write(size, b"x").unwrap();
            }
            read_all(size + 1);
        });
        world.pool.wait_healed();
    }
}
