//! Container layers on a shared volume: overlayfs with its lower, upper and work directories on the
//! mount, and two containers that share one base layer.

use std::path::Path;

use tests::cluster::{Cluster, run};
use tests::outage::{mounted, verify_and_unmount, workload_timeout};
use tests::{scale, trees};

use super::{BrickFault, run_workload, script};

/// Returns a script that modifies an image's files as a container would. The result on overlayfs
/// must match that in a local directory.
fn changes(container: usize) -> String {
    format!(
        "find . -name 'Cargo.toml' | while read -r file; do echo 'container {container}' >>\"$file\"; done; \
         find . -name '*.md' -exec rm {{}} +; \
         first=$(find . -mindepth 3 -maxdepth 3 -type d | sort | sed -n {container}p); \
         rm -r \"$first\"; mkdir \"$first\"; echo new >\"$first/only of {container}\"; \
         second=$(find . -name 'src' -type d | sort | sed -n {container}p); \
         mv \"$second\" \"$second.moved\"; \
         file=$(find . -name 'lib.rs' -type f | sort | head -n 1); \
         ln \"$file\" hard; ln -s \"$file\" soft; chmod 600 \"$file\"; chown 1000:1000 soft -h; \
         mkfifo fifo; setfattr -n user.container -v {container} \"$file\"; \
         mv hard renamed; echo more >>renamed"
    )
}

/// Script that lists the names, types, modes, owners, symlink targets and xattrs below the current
/// directory.
const LISTING: &str = "find . -mindepth 1 -printf '%P %y %m %U %G %l\\n' | sort; \
                       find . -print0 | sort -z | xargs -0 getfattr -h -d -m '^user'";

fn two_containers(fault: BrickFault) {
    let files = scale::pick(150, 3_000);
    let (cluster, mount) = mounted();
    let plain = cluster.scratch_dir("plain");
    trees::copy_sources(&plain.join("base"), files);
    let copy = format!(
        "cp -a '{}' base; mkdir up1 work1 merged1 up2 work2 merged2",
        plain.join("base").display()
    );
    run(script(&cluster, mount.path(), &copy), workload_timeout()).ok();
    let both = [1, 2]
        .map(|n| {
            format!(
                "mount -t overlay layers -o lowerdir=base,upperdir=up{n},workdir=work{n} merged{n}; \
                 (cd merged{n}; {}); : >\"$MIDDLE\"",
                changes(n)
            )
        })
        .join("; ");
    run_workload(&cluster, &mount, fault, &both);
    for container in [1, 2] {
        let merged = mount.join(format!("merged{container}"));
        let expected = plain.join(format!("expected{container}"));
        let make = format!(
            "cp -a base expected{container}; cd expected{container}; {}",
            changes(container)
        );
        run(script(&cluster, &plain, &make), workload_timeout()).ok();
        assert_same(&cluster, &expected, &merged);
        // Remount the layers and compare again, to get another container host's view.
        let again = format!(
            "umount merged{container}; mount -t overlay layers -o \
             lowerdir=base,upperdir=up{container},workdir=work{container} merged{container}"
        );
        run(script(&cluster, mount.path(), &again), workload_timeout()).ok();
        assert_same(&cluster, &expected, &merged);
        run(
            script(&cluster, mount.path(), &format!("umount merged{container}")),
            workload_timeout(),
        )
        .ok();
    }
    assert_same(&cluster, &plain.join("base"), &mount.join("base"));
    verify_and_unmount(&cluster, mount);
}

#[track_caller]
fn assert_same(cluster: &Cluster, one: &Path, other: &Path) {
    let listings =
        [one, other].map(|dir| run(script(cluster, dir, LISTING), workload_timeout()).ok());
    assert!(
        listings[0] == listings[1],
        "{} and {} differ:\n{}\n---\n{}",
        one.display(),
        other.display(),
        listings[0],
        listings[1]
    );
    let diff = format!(
        "diff -r --no-dereference -x fifo '{}' '{}'",
        one.display(),
        other.display()
    );
    assert_eq!(
        run(script(cluster, one, &diff), workload_timeout()).ok(),
        ""
    );
}

#[test(requires("setfattr"), full_scale)]
fn two_containers_share_a_base() {
    two_containers(BrickFault::None);
}

#[test(requires("setfattr"))]
fn two_containers_share_a_base_with_a_brick_failure() {
    two_containers(BrickFault::Kill("gfs01"));
}
