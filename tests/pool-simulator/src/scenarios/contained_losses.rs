//! `write-behind=full`: a loss fails the users and the directories that it affects, until it is acknowledged.

use libc::{O_CREAT, O_WRONLY};
use mortar_common::FsError;

use fuse_client::fs::LOSS_XATTR;

use super::change_logs::{log_in, open_leased, take};
use super::client_restarts::restart;
use super::{BUFFERING, assert_fails, scenarios};
use crate::faults::isolate;
use crate::kernel::App;
use crate::plan::FULL;
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_lost_log_spares_the_other_users { parts: BUFFERING, mount_options: FULL }
    each_user_acknowledges_their_own_loss { parts: BUFFERING, mount_options: FULL }
    a_lost_buffer_spares_the_other_users { parts: BUFFERING, mount_options: FULL }
}

/// Returns root, Ann and Bob on one mount, and root on another.
fn apps(world: &World) -> [App; 4] {
    let [other, root, _] = world.apps();
    root.mount.allow_kills();
    let [ann, bob] = [1_001, 1_002].map(|it| root.fork_as(it));
    for directory in ["/top/ann", "/top/ann/work", "/top/bob"] {
        root.mkdir(directory).unwrap();
    }
    root.fsync_dir("").unwrap();
    [root, ann, bob, other]
}

fn losses(app: &App) -> Vec<u8> {
    app.xattr("", LOSS_XATTR).unwrap()
}

fn acknowledge(app: &App, losses: &[u8]) {
    app.set_xattr("", LOSS_XATTR, losses).unwrap();
}

/// Checks what fails after Ann has lost changes in `/top/ann/work`.
fn assert_is_contained([root, ann, bob]: [&App; 3]) {
    bob.store("/top/bob/part", b"bob").unwrap();
    bob.rename("/top/bob/part", "/top/bob/file").unwrap();
    bob.fsync_dir("/top/bob").unwrap();
    assert_fails(ann.fsync_dir("/top/bob"), FsError::Io);
    assert_fails(ann.remove("/top/bob/file"), FsError::Io);
    assert_fails(ann.mkdir("/top/bob/ann"), FsError::Io);
    for ancestor in ["", "/top", "/top/ann", "/top/ann/work"] {
        assert_fails(root.fsync_dir(ancestor), FsError::Io);
    }
    assert_fails(root.rename("/top/ann", "/top/published"), FsError::Io);
    assert_eq!(ann.load("/top/bob/file").unwrap(), b"bob");
    assert!(losses(bob).is_empty() && losses(root) == losses(ann));
}

fn a_lost_log_spares_the_other_users(world: &World, _: &mut Random) {
    let [root, ann, bob, other] = &apps(world);
    let cut = log_in(ann, "/top/ann/work");
    let file = ann.open("/top/ann/work/open", O_CREAT | O_WRONLY).unwrap();
    other.commit("ann/work/old");
    drop(cut);
    let paths = losses(ann);
    assert_eq!(String::from_utf8_lossy(&paths), "top/ann/work/new\n");
    for _ in 0..2 {
        assert_is_contained([root, ann, bob]);
        assert_fails(bob.mkdir("/top/ann/work/bob"), FsError::Io);
        acknowledge(bob, &paths);
        acknowledge(root, b"another\n");
        restart(root);
    }
    acknowledge(ann, &paths);
    restart(root);
    assert!(losses(root).is_empty());
    assert_fails(file.write(0, b"data"), FsError::Io);
    ann.store("/top/ann/work/new", b"again").unwrap();
    ann.fsync_dir("").unwrap();
    assert_eq!(other.load("/top/ann/work/new").unwrap(), b"again");
}

fn a_lost_buffer_spares_the_other_users(world: &World, _: &mut Random) {
    let [root, ann, bob, other] = &apps(world);
    let file = open_leased(ann, "/top/ann/work/file");
    file.write(0, b"ann").unwrap();
    root.mount.freeze();
    other.store("/top/ann/work/file", b"other").unwrap();
    root.mount.thaw();
    assert_fails(file.close(), FsError::Io);
    assert_is_contained([root, ann, bob]);
    assert_fails(bob.store("/top/ann/work/file", b"bob"), FsError::Io);
    acknowledge(root, &losses(root));
    ann.store("/top/ann/work/file", b"again").unwrap();
    ann.fsync_dir("").unwrap();
}

fn each_user_acknowledges_their_own_loss(world: &World, _: &mut Random) {
    let [_, ann, bob, other] = &apps(world);
    take(ann, "/top/ann/work");
    bob.list("/top/bob").unwrap();
    bob.store("/top/bob/old", b"").unwrap();
    bob.fsync_dir("/top/bob").unwrap();
    let cut = isolate(ann.host());
    ann.store("/top/ann/work/new", b"ann").unwrap();
    bob.store("/top/bob/file", b"bob").unwrap();
    other.commit("ann/work/old");
    drop(cut);
    assert_eq!(losses(bob), b"top/bob/file\n");
    acknowledge(ann, &losses(ann));
    ann.store("/top/ann/work/new", b"again").unwrap();
    ann.fsync_dir("/top/ann").unwrap();
    assert_fails(ann.mkdir("/top/bob/ann"), FsError::Io);
    assert_fails(bob.fsync_dir("/top/ann"), FsError::Io);
}
