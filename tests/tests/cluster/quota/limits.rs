//! What programs experience under a quota.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use libc::{EDQUOT, EOPNOTSUPP, EXDEV};
use rustix::fs::{CWD, FallocateFlags, RenameFlags};
use tests::cluster::{VOLUME, wait_until};
use tests::report;

use super::{SOON, errno, quota, recount, volume, wait_for_usage};

#[test]
fn every_kind_of_growth_is_refused_and_no_replica_is_evicted() {
    let (cluster, mount) = volume(1);
    cluster
        .mortar("gfs01", "volume set v01 performance.write-behind on")
        .ok();
    quota(&cluster, "limit-usage /tenant 1MB").ok();
    quota(&cluster, "limit-objects /tenant 3").ok();
    let (dir, epoch) = (
        mount.join("tenant"),
        cluster.volume(VOLUME).sets[0].epoch.clone(),
    );
    let [full, empty] = ["full", "empty"].map(|it| File::create_new(dir.join(it)).unwrap());
    full.write_all_at(&vec![1; 1 << 20], 0).unwrap();
    let allocate = |flags| errno(rustix::fs::fallocate(&empty, flags, 0, 1).map_err(Into::into));
    let outcomes = [
        errno(full.write_at(b"x", 1 << 20)),
        errno(
            File::options()
                .append(true)
                .open(dir.join("full"))
                .unwrap()
                .write(b"x"),
        ),
        errno(empty.set_len(1)),
        allocate(FallocateFlags::empty()),
        errno(rustix::fs::copy_file_range(&full, None, &empty, None, 1).map_err(Into::into)),
        errno(File::create(dir.join("new"))),
        errno(fs::create_dir(dir.join("new"))),
        errno(std::os::unix::fs::symlink("x", dir.join("new"))),
        errno(
            rustix::fs::renameat_with(
                CWD,
                dir.join("full"),
                CWD,
                dir.join("new"),
                RenameFlags::WHITEOUT,
            )
            .map_err(Into::into),
        ),
    ];
    assert_eq!(outcomes, [EDQUOT; 9]);
    assert_eq!(allocate(FallocateFlags::KEEP_SIZE), EOPNOTSUPP);
    let sizes = rustix::fs::statvfs(&dir).unwrap();
    assert_eq!(
        (
            sizes.f_blocks * sizes.f_frsize,
            sizes.f_bavail,
            sizes.f_files,
            sizes.f_ffree
        ),
        (1 << 20, 0, 3, 0)
    );
    assert!(rustix::fs::statvfs(mount.path()).unwrap().f_bavail > 0);

    quota(&cluster, "limit-usage /tenant 8KB").ok();
    full.write_all_at(b"overwrite", 0).unwrap();
    fs::remove_file(dir.join("full")).unwrap();
    assert_eq!(cluster.volume(VOLUME).sets[0].epoch, epoch);
    cluster.primary(VOLUME).kill_brickd();
    assert_eq!(
        errno(empty.set_len(1)),
        EDQUOT,
        "an open file counts, also after a failover"
    );
    drop(full);
    wait_until(SOON, "the file is freed", || empty.set_len(1).is_ok());
}

#[test]
fn renames_and_links_stay_within_a_quota() {
    let (cluster, mount) = volume(4);
    quota(&cluster, "limit-usage /tenant 1GB").ok();
    // Different names cover the combinations of replica sets.
    for round in 0..16 {
        let [inside, beside, outside] =
            ["tenant/a", "tenant/b", "c"].map(|it| mount.join(format!("{it}{round}")));
        for dir in [&inside, &beside, &outside] {
            fs::create_dir_all(dir.join("dir")).unwrap();
            fs::write(dir.join("file"), "x").unwrap();
        }
        for (from, to, expected) in [
            (&inside, &outside, EXDEV),
            (&outside, &inside, EXDEV),
            (&inside, &beside, 0),
        ] {
            let rename = |old, new, flags| {
                errno(
                    rustix::fs::renameat_with(CWD, from.join(old), CWD, to.join(new), flags)
                        .map_err(Into::into),
                )
            };
            let outcomes = [
                errno(fs::hard_link(from.join("file"), to.join("link"))),
                rename("file", "file", RenameFlags::EXCHANGE),
                rename("file", "new", RenameFlags::WHITEOUT),
                rename("dir", "dir", RenameFlags::empty()),
            ];
            assert_eq!(outcomes, [expected; 4], "{from:?} to {to:?}");
        }
        assert_eq!(recount(&outside), [4096, 1, 2]);
    }
    wait_for_usage(&cluster, "/tenant", recount(&mount.join("tenant")));
    cluster.assert_volume_check_clean(VOLUME);
}

/// Returns by how many bytes four writers exceed a limit of 64 MiB.
fn overshoot(sets: usize) -> u64 {
    let (cluster, mount) = volume(sets);
    quota(&cluster, "limit-usage /tenant 64MB").ok();
    let (dir, began) = (&mount.join("tenant"), Instant::now());
    let fill = |writer| {
        let mut outcomes = (0..200).map(|it| {
            errno(fs::write(
                dir.join(format!("{writer}-{it}")),
                vec![1; 1 << 20],
            ))
        });
        assert_eq!(outcomes.find(|it| *it != 0), Some(EDQUOT));
    };
    std::thread::scope(|scope| (0..4).for_each(|it| drop(scope.spawn(move || fill(it)))));
    fill(4);
    let (took, bytes) = (began.elapsed(), recount(dir)[0]);
    report::measurement(&format!(
        "{sets} sets: {} MiB under a limit of 64 MiB, written in {took:.2?}",
        bytes >> 20
    ));
    assert!(bytes >= 63 << 20);
    bytes.saturating_sub(64 << 20)
}

#[test(guarantee)]
fn no_overshoot_in_one_set() {
    assert_eq!(overshoot(1), 0);
}

#[test]
fn overshoot_in_four_sets_is_bounded() {
    assert!(overshoot(4) <= 3 * (64 << 20));
}

#[test]
fn every_set_learns_that_the_limit_is_reached() {
    let (cluster, mount) = volume(4);
    quota(&cluster, "limit-usage /tenant 1GB").ok();
    let files =
        Vec::from_iter((0..20).map(|it| File::create(mount.join(format!("tenant/{it}"))).unwrap()));
    files[0].set_len(1 << 30).unwrap();
    for file in &files[1..] {
        wait_until(SOON, "df shows no space", || {
            rustix::fs::fstatvfs(file).unwrap().f_bavail == 0
        });
        assert_eq!(errno(file.set_len(1)), EDQUOT);
    }
}

#[test]
fn buffered_write_cannot_add_a_hole_beyond_the_limit() {
    let (cluster, _) = volume(1);
    cluster
        .mortar("gfs01", "volume set v01 performance.write-behind on")
        .ok();
    quota(&cluster, "limit-usage /tenant 1GB").ok();
    let mount = cluster.mount("client", super::SOURCE, "");
    let file = File::create(mount.join("tenant/sparse")).unwrap();
    file.write_all_at(b"x", 0).unwrap();
    assert_eq!(errno(file.write_at(b"x", 100 << 30)), libc::EDQUOT);
}

#[test]
fn open_files_stop_buffering_when_the_quota_is_full() {
    const FILES: usize = 100;
    let (cluster, _) = volume(1);
    cluster
        .mortar("gfs01", "volume set v01 performance.write-behind on")
        .ok();
    quota(&cluster, "limit-usage /tenant 1GB").ok();
    let mount = cluster.mount("client", super::SOURCE, "");
    let create = |name: usize| File::create(mount.join(format!("tenant/{name}"))).unwrap();
    let files = Vec::from_iter((0..FILES).map(create));
    create(FILES).set_len(1 << 30).unwrap();
    let is_accepted = |file: &&File| file.write_all_at(&[1; 4096], 0).is_ok();
    let accepted = files.iter().filter(is_accepted).count();
    assert!(accepted < FILES / 2, "{accepted} files have grown");
}
