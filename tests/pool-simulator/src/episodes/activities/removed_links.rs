//! Snapshots are taken while the links of a file are removed. Each must count the links that it shows, although the
//! file's replica set learns of a removal only later.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const LINKS: usize = 60;

/// The volume must have several replica sets. No fault may strike meanwhile.
pub fn run(world: &World, episode: usize, mut random: Random) {
    let ([app, reader, _], is_done) = (world.apps(), AtomicBool::new(false));
    let dir = world.create_in(0, "/links-", |it| app.mkdir(it).unwrap());
    let file = world.create_in(1, "/linked-", |it| app.store(it, b"data").unwrap());
    let links = Vec::from_iter((0..LINKS).map(|it| format!("{dir}/{it}")));
    links.iter().for_each(|it| app.link(&file, it).unwrap());
    let names = [0, 1].map(|it| format!("s{episode}-{it}"));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let gap_max = random.pick(&[5, 20]);
            for link in links
                .iter()
                .take_while(|_| !is_done.load(Ordering::Relaxed))
            {
                app.remove(link).unwrap();
                sleep(random.millis(1..gap_max));
            }
        });
        for name in &names {
            let words = format!("snapshot create {name} v no-timestamp");
            world.pool.mortar(&words).unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    });
    for name in names {
        let shown = eventually("a snapshot is read", || {
            reader.list(&format!("/.snaps/{name}{dir}"))
        });
        let counted = reader.stat(&format!("/.snaps/{name}{file}")).unwrap().nlink;
        assert_eq!(counted as usize, shown.len() + 1, "the links in {name}");
    }
    app.empty(&dir).and_then(|()| app.remove(&dir)).unwrap();
    app.remove(&file).unwrap();
    world.sync_disks();
}
