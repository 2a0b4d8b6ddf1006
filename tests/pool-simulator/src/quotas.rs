//! Sets and removes nested quotas on a tree that applications change, and compares their usage with a recount.

use std::collections::BTreeMap;

use mortar_common::FsError;
use serde_json::Value;

use crate::kernel::{App, Failed};
use crate::pool::eventually;
use crate::random::Random;
use crate::world::{TOP, World};

const NEST: &str = "/top/nest";

fn any_directory(random: &mut Random) -> String {
    (0..random.within(0..4)).fold(NEST.to_owned(), |path, _| path + random.pick(&["/a", "/b"]))
}

/// Runs while faults are injected. Any call may fail: only the final usage is judged.
pub fn churn(world: &World, mut random: Random) {
    let mut commands = random.fork();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !world.is_past_faults() {
                for _ in 0..3 {
                    let path = if commands.percent(10) {
                        "/".to_owned()
                    } else {
                        any_directory(&mut commands)
                    };
                    drop(world.pool.volume(&match commands.percent(65) {
                        true => format!("quota v limit-usage {path} 10GB"),
                        false => format!("quota v remove {path}"),
                    }));
                }
                world.wait_for_trouble(&mut commands);
            }
        });
        while world.pause(&mut random) && !world.is_past_faults() {
            let (app, one, other) = (
                world.any_app(&mut random),
                any_directory(&mut random),
                any_directory(&mut random),
            );
            let file = format!("{one}/{}", random.below(3));
            drop(match random.below(8) {
                0..3 => app.mkdir(&one),
                3..5 => app
                    .open(&file, libc::O_CREAT | libc::O_WRONLY)
                    .and_then(|it| it.truncate(random.within(0..50_000))),
                5 => app.rename(&file, &format!("{other}/0")),
                6 if !one.starts_with(&other) && !other.starts_with(&one) => {
                    app.rename(&one, &other)
                }
                _ => app.remove(&file),
            });
        }
    });
}

/// Waits until each quota counts the bytes of its tree. With `may_have_nameless`, a power loss may have left
/// files that count, but have no name.
pub fn verify(world: &World, may_have_nameless: bool) {
    let [app, ..] = world.apps();
    eventually("the usage of each quota equals a recount", || {
        list(world)
            .iter()
            .filter(|it| it["state"] != "missing")
            .try_for_each(|quota| {
                let mut sizes = BTreeMap::new();
                add_sizes(
                    &app,
                    quota["path"].as_str().unwrap().trim_end_matches('/'),
                    &mut sizes,
                )
                .map_err(|it| format!("{it:?}"))?;
                let (counted, recount) = (quota["bytes"].as_u64().unwrap(), sizes.values().sum());
                match quota["state"] == "active"
                    && (counted == recount || may_have_nameless && counted > recount)
                {
                    true => Ok(()),
                    false => Err(format!("{quota} holds {recount} bytes")),
                }
            })
    });
}

/// Removes all quotas but that of [`TOP`].
pub fn remove_others(world: &World) {
    eventually("the other quotas are removed", || {
        let paths = Vec::from_iter(
            list(world)
                .iter()
                .map(|it| it["path"].as_str().unwrap().to_owned())
                .filter(|it| it != TOP),
        );
        paths
            .iter()
            .try_for_each(|it| world.pool.volume(&format!("quota v remove {it}")).map(drop))
    });
}

pub fn list(world: &World) -> Vec<Value> {
    let listed: Value = serde_json::from_str(&world.pool.run("quota v list --json")).unwrap();
    listed["quotas"].as_array().unwrap().clone()
}

/// Collects the charge of each file below `path`, by inode number.
fn add_sizes(app: &App, path: &str, sizes: &mut BTreeMap<u64, u64>) -> Result<(), Failed> {
    for path in app
        .list(path)?
        .iter()
        .filter(|it| !it.starts_with(".mortar-quarantine"))
        .map(|name| format!("{path}/{name}"))
    {
        match app.stat(&path) {
            Ok(attrs) if attrs.file_type() == libc::S_IFDIR => add_sizes(app, &path, sizes)?,
            Ok(attrs) if attrs.file_type() != libc::S_IFREG => {}
            Ok(attrs) => _ = sizes.insert(attrs.ino, attrs.size.next_multiple_of(4096)),
            // A dangling entry.
            Err(failed) if failed.error == FsError::NotFound => {}
            Err(failed) => return Err(failed),
        }
    }
    Ok(())
}
