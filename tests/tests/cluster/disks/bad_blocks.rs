//! Unreadable disk blocks are repaired from another replica and do not take a brick offline.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use rustix::fs::{SeekFrom, copy_file_range, seek};
use tests::cluster::{Cluster, FileSystem, Host, Mount, VOLUME, wait_until};

const TIMEOUT: Duration = Duration::from_secs(90);
const BLOCK: usize = 4096;
const BLOCKS: usize = 200;
/// Index of the block that is made unreadable.
const BAD: usize = 70;

fn block_marker(file: &str, block: usize) -> String {
    format!("{file} block {block};")
}

/// Returns the test content of `file`: full blocks and a partial last one, each starting with a
/// unique marker.
fn content(file: &str) -> Vec<u8> {
    let blocks = (0..=BLOCKS).map(|block| format!("{:BLOCK$}", block_marker(file, block)));
    let mut content = blocks.collect::<String>().into_bytes();
    content.truncate(BLOCKS * BLOCK + 100);
    content
}

fn mount_direct_io(cluster: &Cluster) -> Mount {
    cluster.mount(
        "client",
        "gfs01,gfs02:/v01",
        "direct-io-mode=enable,io-timeout=30",
    )
}

fn backend_path(host: &Host, file: &str) -> PathBuf {
    host.brick("disk/brick").join(file)
}

fn make_unreadable(host: &Host, file: &str, block: usize) {
    host.make_block_unreadable(
        &backend_path(host, file),
        block_marker(file, block).as_bytes(),
    );
}

fn is_intact_on(host: &Host, file: &str) -> bool {
    host.drop_caches_of(&backend_path(host, file));
    fs::read(backend_path(host, file)).is_ok_and(|bytes| bytes == content(file))
}

fn open(mount: &Mount, file: &str) -> File {
    File::options()
        .read(true)
        .write(true)
        .open(mount.join(file))
        .unwrap()
}

fn copy_all(from: &File, to: &File) -> io::Result<usize> {
    Ok(copy_file_range(
        from,
        Some(&mut 0),
        to,
        Some(&mut 0),
        2 * BLOCKS * BLOCK,
    )?)
}

#[track_caller]
fn assert_eio(result: io::Result<usize>) {
    assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EIO));
}

fn heal_info(cluster: &Cluster) -> String {
    cluster.mortar("gfs03", "volume heal v01 info").ok()
}

#[test]
fn reads_and_scrubs_repair_bad_blocks_from_the_other_replica() {
    let cluster = Cluster::with_brick_disks(FileSystem::Ext4);
    let mount = mount_direct_io(&cluster);
    for file in ["read", "scrubbed", "tail", "lost"] {
        fs::write(mount.join(file), content(file)).unwrap();
    }
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    let epoch = cluster.volume(VOLUME).sets[0].epoch.clone();
    let modified = || {
        fs::metadata(mount.join("read"))
            .unwrap()
            .modified()
            .unwrap()
    };
    let written = modified();
    make_unreadable(primary, "read", BAD);
    make_unreadable(backup, "scrubbed", BAD);
    make_unreadable(primary, "tail", BLOCKS);
    make_unreadable(primary, "lost", BAD);
    make_unreadable(backup, "lost", BAD);

    for file in ["read", "tail"] {
        assert!(
            fs::read(mount.join(file)).unwrap() == content(file),
            "{file}"
        );
    }
    assert!(is_intact_on(primary, "read") && is_intact_on(primary, "tail"));
    assert_eq!(modified(), written);
    let (lost, mut block) = (File::open(mount.join("lost")).unwrap(), [0; BLOCK]);
    let failed = lost.read_at(&mut block, (BAD * BLOCK) as u64).unwrap_err();
    assert_eq!(failed.raw_os_error(), Some(libc::EIO));
    for neighbour in [BAD - 1, BAD + 1] {
        lost.read_exact_at(&mut block, (neighbour * BLOCK) as u64)
            .unwrap();
        assert!(block.starts_with(block_marker("lost", neighbour).as_bytes()));
    }
    drop(lost);
    let check = cluster.mortar("gfs03", "volume status --check").refused();
    assert!(check.contains("1 files with unreadable blocks"), "{check}");

    // Apply the documented cure: replace the listed file with a good copy.
    assert!(heal_info(&cluster).contains("/lost"));
    fs::write(mount.join("copy"), content("lost")).unwrap();
    fs::rename(mount.join("copy"), mount.join("lost")).unwrap();
    cluster.mortar("gfs03", "volume heal v01 full").ok();
    wait_until(TIMEOUT, "the scrub repairs the backup", || {
        is_intact_on(backup, "scrubbed")
    });
    cluster.wait_healed(VOLUME);
    assert_eq!(cluster.volume(VOLUME).sets[0].epoch, epoch);
}

#[test]
fn heal_continues_past_a_bad_block_on_its_only_source() {
    let cluster = Cluster::with_brick_disks(FileSystem::Ext4);
    let mount = mount_direct_io(&cluster);
    let (source, target) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    target.stop_brickd();
    for file in ["first", "bad", "last"] {
        fs::write(mount.join(file), content(file)).unwrap();
    }
    make_unreadable(source, "bad", BAD);
    target.start_brickd();
    for file in ["first", "last"] {
        let is_healed = || fs::read(backend_path(target, file)).is_ok_and(|it| it == content(file));
        wait_until(TIMEOUT, &format!("{file} is healed"), is_healed);
    }
    wait_until(TIMEOUT, "heal info lists the damaged file", || {
        heal_info(&cluster).contains("unreadable block")
    });
    cluster.wait_in_sync(VOLUME);

    // The heal target now serves the file and knows which block is missing.
    source.stop_brickd();
    let bad = open(&mount, "bad");
    let (mut block, at) = ([0; BLOCK], (BAD * BLOCK) as u64);
    assert_eio(bad.read_at(&mut block, at));
    assert_eio(bad.write_at(b"part", at + 10));
    assert_eio(copy_all(&bad, &File::create(mount.join("copy")).unwrap()));
    assert_eq!(
        seek(&bad, SeekFrom::Hole(0)),
        Ok(content("bad").len() as u64)
    );
    for neighbour in [BAD - 1, BAD + 1] {
        bad.read_exact_at(&mut block, (neighbour * BLOCK) as u64)
            .unwrap();
        assert!(block.starts_with(block_marker("bad", neighbour).as_bytes()));
    }
    bad.write_all_at(&content("bad")[BAD * BLOCK..][..BLOCK], at)
        .unwrap();
    assert!(fs::read(mount.join("bad")).unwrap() == content("bad"));
    source.start_brickd();
    cluster.wait_healed(VOLUME);
    assert!(is_intact_on(source, "bad") && is_intact_on(target, "bad"));
}

#[test]
fn changes_that_touch_a_bad_block_evict_no_brick() {
    let cluster = Cluster::with_brick_disks(FileSystem::Ext4);
    let mount = mount_direct_io(&cluster);
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    let epoch = cluster.volume(VOLUME).sets[0].epoch.clone();
    let at = BAD * BLOCK + 10;
    let mut expected = Vec::new();
    for host in [primary, backup] {
        let [written, cut, source, copy] =
            ["written", "cut", "source", "copy"].map(|file| format!("{file}-{}", host.name));
        for file in [&written, &cut, &source] {
            fs::write(mount.join(file), content(file)).unwrap();
            make_unreadable(host, file, BAD);
        }
        open(&mount, &written)
            .write_all_at(b"part", at as u64)
            .unwrap();
        let mut patched = content(&written);
        patched[at..at + 4].copy_from_slice(b"part");
        open(&mount, &cut).set_len(at as u64).unwrap();
        copy_all(
            &open(&mount, &source),
            &File::create(mount.join(&copy)).unwrap(),
        )
        .unwrap();
        let kept = content(&cut)[..at].to_vec();
        expected.extend([(written, patched), (cut, kept), (copy, content(&source))]);
    }
    cluster.mortar("gfs03", "volume heal v01 full").ok();
    for (file, bytes) in expected {
        assert!(fs::read(mount.join(&file)).unwrap() == bytes, "{file}");
        for host in [primary, backup] {
            wait_until(
                TIMEOUT,
                &format!("{file} is intact on {}", host.name),
                || {
                    host.drop_caches_of(&backend_path(host, &file));
                    fs::read(backend_path(host, &file)).is_ok_and(|stored| stored == bytes)
                },
            );
        }
    }
    cluster.wait_healed(VOLUME);
    assert_eq!(cluster.volume(VOLUME).sets[0].epoch, epoch);
}
