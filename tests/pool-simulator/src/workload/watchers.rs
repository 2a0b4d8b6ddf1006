//! Two writers raise numbers in one directory, while every mount watches them through its caches. Nobody
//! may see a number below one whose change has returned.
//!
//! Each number is in the name of a file, in the size of another, and in the number of subdirectories.

use std::sync::atomic::{AtomicU64, Ordering};

use mortar_common::FsError;

use super::run_together;
use crate::checker::{Anomaly, Excuse, ensure};
use crate::kernel::{App, File};
use crate::os::scheduler::{now, sleep};
use crate::random::Random;
use crate::world::World;

const WRITERS: usize = 2;

enum Role {
    Writer(usize),
    /// May keep a file open.
    Watcher(Option<File>),
}

/// For each writer, the last number that it has stored in this way.
#[derive(Default)]
struct Numbers {
    names: [AtomicU64; WRITERS],
    sizes: [AtomicU64; WRITERS],
    subdirectories: AtomicU64,
}

pub fn run(world: &World, top: &str, random: &mut Random) -> Result<(), Anomaly> {
    let (began, app, numbers) = (now(), world.any_app(random), Numbers::default());
    app.mkdir(top)?;
    for writer in 0..WRITERS {
        app.store(&format!("{top}/{writer}"), b"")?;
        app.store(&format!("{top}/{writer}-0"), b"data")?;
    }
    let writers = (0..WRITERS).map(|it| (world.any_app(random), Role::Writer(it)));
    let watchers = world.mounts.iter().cycle().take(2 * world.mounts.len());
    let roles = writers.chain(watchers.map(|it| (App::new(it), Role::Watcher(None))));
    let roles = Vec::from_iter(roles);
    run_together(
        world,
        (random, began),
        roles,
        |(app, role), random| match role {
            Role::Writer(writer) => {
                // A key that changes all the time is not granted.
                sleep(random.millis(0..4_000));
                numbers.raise(app, top, *writer, random)
            }
            Role::Watcher(kept) => {
                sleep(random.millis(0..60));
                let began = now();
                let seen = numbers.watch(app, top, kept, random);
                seen.or_else(|anomaly| match anomaly {
                    Anomaly::Wrong(_)
                        if world
                            .checker
                            .applied_since(Excuse::Stall(app.host()), began) =>
                    {
                        Ok(())
                    }
                    anomaly => Err(anomaly),
                })
            }
        },
    )
}

impl Numbers {
    fn raise(
        &self,
        app: &App,
        top: &str,
        writer: usize,
        random: &mut Random,
    ) -> Result<(), Anomaly> {
        let counter = random.pick(&[
            &self.names[writer],
            &self.sizes[writer],
            &self.subdirectories,
        ]);
        let old = counter.load(Ordering::Relaxed);
        if std::ptr::eq(counter, &self.names[writer]) {
            app.store(&format!("{top}/{writer}-{}", old + 1), b"data")?;
            app.remove(&format!("{top}/{writer}-{old}"))?;
        } else if std::ptr::eq(counter, &self.sizes[writer]) {
            app.open(&format!("{top}/{writer}"), libc::O_WRONLY)?
                .truncate(old + 1)?;
        } else {
            app.mkdir(&format!("{top}/directory-{writer}-{old}"))?;
        }
        counter.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn watch(
        &self,
        app: &App,
        top: &str,
        kept: &mut Option<File>,
        random: &mut Random,
    ) -> Result<(), Anomaly> {
        let (writer, host) = (random.below(WRITERS), app.host());
        let size = self.sizes[writer].load(Ordering::Relaxed);
        let seen = app.stat(&format!("{top}/{writer}"))?.size;
        ensure!(
            seen >= size,
            "{host:?} saw the size {seen} of {top}/{writer} after {size}"
        );
        let count = self.subdirectories.load(Ordering::Relaxed);
        if random.percent(10) {
            let seen = app
                .list(top)?
                .iter()
                .filter(|it| it.starts_with("directory"))
                .count();
            ensure!(
                seen as u64 >= count,
                "{host:?} listed {seen} of {count} directories in {top}"
            );
        }
        let number = self.names[writer].load(Ordering::Relaxed);
        let [removed, current] =
            [number.wrapping_sub(1), number].map(|it| format!("{top}/{writer}-{it}"));
        match app.stat(&removed) {
            Err(failed) if failed.error == FsError::NotFound => {}
            found => ensure!(
                found.map(|_| false)?,
                "{host:?} found {removed} after its removal"
            ),
        }
        if let Some(file) = kept.take_if(|_| random.percent(10)) {
            ensure!(
                file.read()? == b"data",
                "{host:?} read other data in {}",
                file.name
            );
        }
        match app.open(&current, libc::O_RDONLY) {
            // The writer may have gone on.
            Err(failed) if failed.error == FsError::NotFound => {}
            file => _ = kept.get_or_insert(file?),
        }
        Ok(())
    }
}
