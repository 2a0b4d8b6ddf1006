//! Runs the binaries from `packaging/build-static.sh` on a host without a C library.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tests::cluster::{Cluster, program, run};

/// Timeout for linking, and for a rebuild if the binaries are older than their sources.
const BUILT_WITHIN: Duration = Duration::from_secs(1800);
const WITHIN: Duration = Duration::from_secs(60);
/// Debian's busybox-static.
const BUSYBOX: &str = "/bin/busybox";

/// Script that mounts the volume from a chroot. It runs in the chroot's directory, in its own mount
/// namespace.
const MOUNT_IN_CHROOT: &str = r#"
    mount --rbind /dev dev
    mount -t proc proc proc
    exec chroot . /bin/busybox sh -euc '
        export PATH=/bin
        busybox --install -s /bin
        mount.mortar gfs01,gfs02:/v01 /mnt
        echo "it is there" >/mnt/file
        cat /mnt/file
        mortar --host gfs02 volume info v01
        umount /mnt

        # As mount(8) finds it where only mortar is installed.
        mkdir /sbin
        ln -s /bin/mortar /sbin/mount.mortar
        /sbin/mount.mortar gfs01:/v01 /mnt
        cat /mnt/file
        umount /mnt
    '
"#;

#[test(requires(BUSYBOX))]
fn a_host_without_a_c_library_mounts_by_name() {
    let cluster = Cluster::two_hosts();
    let root = cluster.scratch_dir("root");
    for dir in ["bin", "dev", "etc", "mnt", "proc"] {
        fs::create_dir(root.join(dir)).unwrap();
    }
    fs::copy(BUSYBOX, root.join("bin/busybox")).unwrap();
    let names = cluster.hosts().iter();
    let names = names.map(|host| format!("{} {}\n", host.address, host.name));
    fs::write(root.join("etc/hosts"), names.collect::<String>()).unwrap();
    // Name NSS modules that a static binary cannot load.
    fs::write(root.join("etc/nsswitch.conf"), "hosts: compat ldap\n").unwrap();
    build_into(&root.join("bin"));

    let mut inside = cluster.host("client").command("unshare");
    inside.args(["--mount", "sh", "-euc", MOUNT_IN_CHROOT]);
    inside.current_dir(&root);
    let output = run(inside, WITHIN).ok();
    assert!(output.starts_with("it is there\n"), "{output}");
    assert!(output.ends_with("it is there\n"), "{output}");
    assert!(output.contains("Status: Started"), "{output}");
    let copy = fs::read_to_string(cluster.brick("gfs02").join("file"));
    assert_eq!(copy.unwrap(), "it is there\n");
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}

/// Builds the static binaries into the given directory. Reuses this test's target directory and
/// profile, where everything is already compiled.
fn build_into(dir: &Path) {
    let mut build = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../packaging/build-static.sh"
    ));
    let is_debug = cfg!(debug_assertions);
    build.env("PROFILE", if is_debug { "test" } else { "release" });
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent();
    build.env("CARGO_TARGET_DIR", target.unwrap());
    build.arg(dir);
    let built_at = || {
        fs::metadata(program("mount-mortar"))
            .unwrap()
            .modified()
            .unwrap()
    };
    let before = built_at();
    run(build, BUILT_WITHIN).ok();
    assert_eq!(
        built_at(),
        before,
        "the build has replaced the programs that other tests run"
    );
}
