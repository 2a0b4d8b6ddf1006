//! Takes and deletes snapshots among the faults, and checks that none ever changes.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use libc::{O_CREAT, O_RDWR};
use mortar_common::FsError;

use crate::checker::Excuse;
use crate::kernel::{App, Failed};
use crate::os::scheduler::now;
use crate::pauses;
use crate::plan::{CLIENTS, Part};
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::content;
use crate::world::{TOP, World};

/// Only [`change`] writes here, so its state at each snapshot is known.
pub const OWN: &str = "/top/own";
const KEPT_MAX: usize = 4;
/// The data of larger files is not compared.
pub const READ_BYTES_MAX: u64 = 16 << 20;
/// Three and a half blocks of a version.
const FILE_BYTES: u64 = 230_000;

/// Describes each object of a tree, by its path below the top.
pub type Image = BTreeMap<String, String>;

/// Reads the tree `top`.
pub fn image(app: &App, top: &str) -> Result<Image, Failed> {
    let mut image = Image::new();
    add(app, (top, ""), &mut image, &|_| false).map(|()| image)
}

fn add(
    app: &App,
    (top, below): (&str, &str),
    image: &mut Image,
    dangles: &dyn Fn(&Failed) -> bool,
) -> Result<(), Failed> {
    let (path, mut sum) = (format!("{top}{below}"), DefaultHasher::new());
    let attrs = match app.stat(&path) {
        Err(failed) if !below.is_empty() && dangles(&failed) => return Ok(()),
        other => other?,
    };
    if attrs.file_type() == libc::S_IFDIR {
        image.insert(
            below.to_owned(),
            format!("{:o}, {:?}", attrs.mode, attrs.mtime),
        );
        return app
            .list(&path)?
            .iter()
            .try_for_each(|it| add(app, (top, &format!("{below}/{it}")), image, dangles));
    }
    if attrs.size <= READ_BYTES_MAX && attrs.file_type() == libc::S_IFREG {
        app.load(&path)?.hash(&mut sum);
    }
    image.insert(
        below.to_owned(),
        format!(
            "{:o}, {:?}, {} bytes, sum {:x}",
            attrs.mode,
            attrs.mtime,
            attrs.size,
            sum.finish()
        ),
    );
    Ok(())
}

#[track_caller]
pub fn assert_same(what: &str, seen: &Image, expected: &Image) {
    if let Some(path) = seen
        .keys()
        .chain(expected.keys())
        .find(|it| seen.get(*it) != expected.get(*it))
    {
        panic!(
            "{what} has {:?} at {path}, instead of {:?}",
            seen.get(path),
            expected.get(path)
        );
    }
}

/// Makes one random change below `top`. It may fail.
pub fn change(app: &App, top: &str, random: &mut Random) -> Result<(), Failed> {
    let [one, other] =
        [(); 2].map(|()| top.to_owned() + random.pick(&["", "", "/a", "/b", "/a/c"]));
    let [file, second] = [&one, &other].map(|it| format!("{it}/{}", random.below(3)));
    let (open, at) = (
        || app.open(&file, O_CREAT | O_RDWR),
        random.within(0..FILE_BYTES),
    );
    let longest = random.pick(&[100, 5_000, 80_000]);
    let len = random.within(1..longest);
    match random.below(16) {
        0..2 => app.mkdir(&one),
        2..8 => open()?.write(at, &content(random.next(), len as usize)),
        8 => open()?.truncate(at),
        9 => open()?.fallocate(
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
            at,
            2 * len,
        ),
        10 => open()?.set_mode(random.pick(&[0o600, 0o644, 0o755])),
        11 => app.link(&file, &second),
        12 if file != second => {
            app.rename_with(&file, &second, random.pick(&[0, 0, libc::RENAME_EXCHANGE]))
        }
        13 if !one.starts_with(&other) && !other.starts_with(&one) => app.rename(&one, &other),
        13 if one != top => app.empty(&one).and_then(|()| app.remove(&one)),
        14 => open().and_then(|it| {
            app.remove(&file)
                .and_then(|()| it.write(at / 2, b"after its removal"))
        }),
        _ => app.remove(&file),
    }
}

fn read(world: &World, name: &str, random: &mut Random) -> Image {
    read_tree(world, &format!("{TOP}/.snaps/{name}"), random)
}

/// Reads the tree at `path` until no fault excuses a failure.
pub fn read_tree(world: &World, path: &str, random: &mut Random) -> Image {
    eventually(&format!("{path} can be read"), || {
        let (app, mut image, since) = (world.any_app(random), Image::new(), now());
        app.stat(path).map_err(Some)?;
        let may_dangle = world.may_have_had_dangling_entry();
        add(&app, (path, ""), &mut image, &|it| {
            may_dangle
                && it.error
                    == if path.contains(".snaps") {
                        FsError::Io
                    } else {
                        FsError::NotFound
                    }
        })
        .map_err(Some)?;
        let is_disturbed = [Excuse::Eviction(app.host()), Excuse::Outage(app.host())]
            .iter()
            .any(|it| world.checker.applied_since(*it, since));
        (!is_disturbed).then_some(image).ok_or(None::<Failed>)
    })
}

/// Runs until the pool has recovered. Under faults, any command may be refused.
pub fn run(world: &World, mut random: Random) {
    let mut taken: Vec<(String, Image)> = Vec::new();
    for name in (0..)
        .map(|it| format!("s{it}"))
        .take_while(|_| !world.is_past_faults())
    {
        world.wait_for_trouble(&mut random);
        let (app, since) = (world.any_app(&mut random), now());
        drop(app.mkdir(OWN));
        (0..12).for_each(|_| drop(change(&app, OWN, &mut random)));
        let (before, scope) = (
            image(&app, OWN),
            if world.plan.has(&Part::Quota) && random.percent(30) {
                "--directory /top"
            } else {
                ""
            },
        );
        world.checker.pauses.allow(&CLIENTS, pauses::OF_SNAPSHOT);
        if world
            .pool
            .mortar(&format!("snapshot create {name} v no-timestamp {scope}"))
            .is_err()
        {
            continue;
        }
        let is_known = image(&app, OWN).ok().as_ref() == before.as_ref().ok()
            && !world.checker.applied_since(Excuse::UnsyncedLoss, since);
        (0..12).for_each(|_| drop(change(&app, OWN, &mut random)));
        let seen = read(world, &name, &mut random);
        if let (true, Ok(before)) = (is_known, before) {
            assert_same(
                &name,
                &seen
                    .iter()
                    .filter_map(|it| Some((it.0.strip_prefix("/own")?.to_owned(), it.1.clone())))
                    .collect(),
                &before,
            );
        }
        taken.push((name, seen));
        if taken.len() > KEPT_MAX || random.percent(35) {
            let (name, expected) = taken.remove(random.below(taken.len()));
            assert_same(&name, &read(world, &name, &mut random), &expected);
            drop(world.pool.mortar(&format!("snapshot delete {name}")));
        }
    }
    while world.pause(&mut random) {}
    for (name, expected) in taken {
        assert_same(&name, &read(world, &name, &mut random), &expected);
    }
}

/// Deletes all snapshots, and waits until the bricks have no history.
pub fn delete_all(world: &World) {
    eventually("the history is freed", || {
        match world.pool.history_folders() {
            0 => Ok(()),
            left => Err((left, world.pool.mortar("snapshot delete all --now"))),
        }
    });
}

/// Frees the deleted snapshots that linger, because the simulator's applications never exit.
pub fn free_lingering(world: &World) {
    let status = world.pool.mortar("snapshot status").unwrap_or_default();
    for (name, _) in status
        .lines()
        .filter_map(|it| it.split_once(" is deleted, "))
    {
        drop(world.pool.mortar(&format!("snapshot delete {name} --now")));
    }
}
