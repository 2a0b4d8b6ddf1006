//! tar, rsync and cp with every kind of file metadata, and git's garbage collection.

use std::fs;
use std::os::unix::fs::MetadataExt;

use tests::cluster::{VOLUME, run};
use tests::outage::{mounted, verify_and_unmount, workload_timeout};
use tests::{scale, trees};

use super::{BrickFault, run_workload, script};

/// Script that creates ACLs, xattrs, hard links, sparse and special files, and unusual modes and
/// timestamps.
const CREATE_RICH_TREE: &str = "\
    mkdir acl && touch acl/file && setfacl -m u:1234:rw,g:5678:r acl/file; \
    setfacl -d -m u:1234:rwx acl && mkdir acl/inherits; \
    mkdir attributes && echo a >attributes/file; \
    setfattr -n user.colour -v blue attributes/file; setfattr -n user.colour -v red attributes; \
    setfattr -n trusted.seal -v 1 attributes/file; \
    mkdir links && echo one >links/a && ln links/a links/b && ln links/a acl/c && ln -s a links/soft; \
    mkdir sparse && truncate -s 64M sparse/file && echo end >>sparse/file; \
    dd if=/dev/urandom of=sparse/file bs=64k count=1 seek=300 conv=notrunc status=none; \
    mkdir special && mkfifo special/fifo && mknod special/null c 1 3; \
    mkdir modes && touch modes/setuid modes/none && chmod 4755 modes/setuid && chmod 0 modes/none; \
    chmod 1777 modes && chown 1000:1001 modes/none; \
    mkdir times && touch -d '1965-01-02 03:04:05.123456789' times/old; \
    touch -d '2100-06-07 08:09:10.987654321' times/late; touch -d '2001-01-01' times";

/// Script that lists all metadata of a tree, including the timestamps of directories and symlinks.
/// Link counts of directories are omitted, because a directory does not maintain its count once
/// files in it have migrated to another replica set.
const LISTING: &str = "find . -mindepth 1 ! -type d -printf '%P %y %m %U %G %n %s %T@ %l\\n' | sort; \
    find . -mindepth 1 -type d -printf '%P %m %U %G %s %T@\\n' | sort; \
    find . -print0 | sort -z | xargs -0 getfacl -p -n; \
    find . -print0 | sort -z | xargs -0 getfattr -h -d -m '^(user|trusted)\\.[cs]'";

fn check_copy_preserves_metadata(fault: BrickFault, copy: &str) {
    let (cluster, mount) = mounted();
    let input = cluster.scratch_dir("input");
    trees::copy_sources(&input.join("sources"), scale::pick(150, 4_000));
    run(
        script(&cluster, &input, CREATE_RICH_TREE),
        workload_timeout(),
    )
    .ok();
    let from = input.display();
    let text =
        format!("mkdir 1 2; from='{from}'; to=1; {copy}; : >\"$MIDDLE\"; from=1; to=2; {copy}");
    run_workload(&cluster, &mount, fault, &text);
    let expected = run(script(&cluster, &input, LISTING), workload_timeout()).ok();
    for copy in ["1", "2"] {
        let copied = mount.join(copy);
        let listed = run(script(&cluster, &copied, LISTING), workload_timeout()).ok();
        assert!(
            expected == listed,
            "copy {copy} differs:\n{expected}\n---\n{listed}"
        );
        let diff = format!("diff -r --no-dereference -x fifo -x null '{from}' .");
        assert_eq!(
            run(script(&cluster, &copied, &diff), workload_timeout()).ok(),
            ""
        );
    }
    cluster.wait_healed(VOLUME);
    for (brick, copy) in [
        ("gfs01", "1"),
        ("gfs01", "2"),
        ("gfs02", "1"),
        ("gfs02", "2"),
    ] {
        let dir = match cluster.has_continuous_rebalance() {
            true => mount.join(copy),
            false => cluster.backend_dir(brick, copy),
        };
        let file = dir.join("sparse/file");
        let used_kib = fs::metadata(&file).unwrap().blocks() / 2;
        assert!(
            (64..1024).contains(&used_kib),
            "{used_kib} KiB of {}",
            file.display()
        );
    }
    verify_and_unmount(&cluster, mount);
}

const TAR: &str = "tar -C \"$from\" --acls --xattrs --xattrs-include='*' --sparse -cf - . \
                   | tar -C $to --acls --xattrs --xattrs-include='*' -xpf -";
/// Without `--modify-window`, rsync does not update an mtime that differs only in nanoseconds.
const RSYNC: &str = "rsync -aAXHS --modify-window=-1 \"$from/\" $to/";
const CP: &str = "cp -a --sparse=always \"$from/.\" $to/";

#[test(requires("setfacl", "setfattr"), full_scale)]
fn tar_preserves_metadata() {
    check_copy_preserves_metadata(BrickFault::None, TAR);
}

#[test(requires("setfacl", "setfattr"))]
fn tar_preserves_metadata_with_a_brick_failure() {
    check_copy_preserves_metadata(BrickFault::Kill("gfs02"), TAR);
}

#[test(requires("rsync", "setfacl", "setfattr"), full_scale)]
fn rsync_preserves_metadata() {
    check_copy_preserves_metadata(BrickFault::None, RSYNC);
}

#[test(requires("rsync", "setfacl", "setfattr"))]
fn rsync_preserves_metadata_with_a_brick_failure() {
    check_copy_preserves_metadata(BrickFault::Kill("gfs01"), RSYNC);
}

#[test(requires("setfacl", "setfattr"), full_scale)]
fn cp_preserves_metadata() {
    check_copy_preserves_metadata(BrickFault::None, CP);
}

#[test(requires("setfacl", "setfattr"))]
fn cp_preserves_metadata_with_a_brick_failure() {
    check_copy_preserves_metadata(BrickFault::Kill("gfs01"), CP);
}

/// Runs git commit, repack and gc, which create, link, rename and unlink many small files, then
/// verifies the repository.
fn check_git_gc(fault: BrickFault) {
    let (depth, commits) = scale::pick((20, 8), (1_000, 100));
    let (cluster, mount) = mounted();
    let text = format!(
        "git clone -q --no-local --depth {depth} '{}' w; cd w; \
         git config user.name m; git config user.email m@m; \
         i=0; while [ $i -lt {commits} ]; do echo $i >>README.md; git commit -qam $i; i=$((i+1)); \
         [ $i -ne 3 ] || : >\"$MIDDLE\"; done; git repack -q -a -d; \
         git gc -q --prune=now; git fsck --full --strict; git status --porcelain; \
         git log --format=%s -n 1",
        trees::repository().display()
    );
    let output = run_workload(&cluster, &mount, fault, &text).stdout;
    assert_eq!(output, format!("{}\n", commits - 1));
    let kept = fs::read_dir(mount.join("w/.git/objects/pack")).unwrap();
    assert!(kept.count() >= 2, "gc left no pack");
    let checked = run(
        script(&cluster, &mount.join("w"), "git fsck --full --strict"),
        workload_timeout(),
    );
    assert_eq!(checked.ok(), "");
    verify_and_unmount(&cluster, mount);
}

#[test(requires("git"), full_scale)]
fn git_gc_keeps_the_repository_intact() {
    check_git_gc(BrickFault::None);
}

#[test(requires("git"))]
fn git_gc_keeps_the_repository_intact_with_a_brick_failure() {
    check_git_gc(BrickFault::Kill("gfs02"));
}
