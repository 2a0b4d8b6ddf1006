//! Mounts by an ordinary user, idmapped mounts, and repeated mounts.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use tests::cluster::{Cluster, Mount, program, run};

const WITHIN: Duration = Duration::from_secs(60);

/// Runs `script` as user 1000 under the command `wrapper`, in a mount of that user. Returns its output, and a mount by root.
fn as_user(cluster: &Cluster, wrapper: &str, script: &str) -> (String, Mount) {
    let (mount, home, host) = (
        cluster.mount("client", "gfs01:/v01", ""),
        cluster.scratch_dir("home"),
        cluster.host("client"),
    );
    run(
        host.script(
            mount.path(),
            "mkdir -m 700 own private; mkdir -m 777 shared; chown 1000:1000 own",
        ),
        WITHIN,
    )
    .ok();
    fs::copy(program("mount-mortar"), home.join("client")).unwrap();
    fs::write(
        home.join("script"),
        format!("./client gfs01,gfs01:/v01 mnt; cd mnt; {script}"),
    )
    .unwrap();
    let outer = format!(
        r#"mkdir mnt; chown -R 1000:1000 .; mknod -m 666 fuse c 10 229
        unshare -m sh -ec 'mount --bind fuse /dev/fuse; mount --bind . /mnt; cd /mnt
        setpriv --reuid 1000 --regid 1000 --clear-groups env -u XDG_STATE_HOME HOME=/mnt {wrapper} sh -e script'"#
    );
    (run(host.script(&home, &outer), WITHIN).ok(), mount)
}

fn owner(mount: &Mount, path: &str) -> (u32, u32) {
    let found = fs::metadata(mount.join(path)).unwrap();
    (found.uid(), found.gid())
}

#[test]
fn user_namespace_stores_the_ids_of_the_host() {
    let cluster = Cluster::one_host();
    let script = "touch own/file shared/file; chown 0:0 own/file; stat -c %u own; ls private || echo denied; chmod 700 shared || echo denied; cd; umount mnt";
    let (output, mount) = as_user(&cluster, "unshare -Urm", script);
    assert_eq!(output, "0\ndenied\ndenied\n");
    assert_eq!(
        ["own/file", "shared/file"].map(|it| owner(&mount, it)),
        [(1000, 1000); 2]
    );
}

#[test(requires("fusermount3"))]
fn user_mounts_through_fusermount() {
    let cluster = Cluster::one_host();
    let (output, mount) = as_user(
        &cluster,
        "",
        "touch own/file; ls private || echo denied; cd; fusermount3 -u mnt; ls .local/state/mortar",
    );
    assert_eq!(output, "denied\nmnt-mnt.log\n");
    assert_eq!(owner(&mount, "own/file"), (1000, 1000));
}

/// With idmapped mounts allowed, the kernel omits the caller's ids from these requests.
#[test]
fn callers_keep_their_identity_with_idmap() {
    let cluster = Cluster::one_host();
    let (mount, host) = (
        cluster.mount("client", "gfs01:/v01", "idmap=on"),
        cluster.host("client"),
    );
    let user = "setpriv --reuid 1000 --regid 1000 --clear-groups";
    let script = format!(
        "touch a b c; chmod 4777 a b; chmod 600 c; mkdir -m 700 own; chown 1000 c own; fallocate -l 9 a; {user} fallocate -l 9 b; stat -c %a a b"
    );
    assert_eq!(
        run(host.script(mount.path(), &script), WITHIN).ok(),
        "4777\n777\n"
    );
    cluster
        .mortar("gfs01", "volume set v01 server.root-squash on")
        .ok();
    tests::cluster::wait_until(WITHIN, "root is squashed", || {
        fs::read(mount.join("c")).is_err()
    });
    run(host.script(mount.path(), &format!("{user} cat c")), WITHIN).ok();
    // access(2) of a setuid program acts as the real user. The name is not cached.
    let (path, [real, effective]) = (
        mount.join("own/absent"),
        [1000, 0].map(rustix::process::Uid::from_raw),
    );
    let asks = std::thread::spawn(move || {
        rustix::thread::set_thread_res_uid(real, effective, effective).unwrap();
        rustix::fs::access(path, rustix::fs::Access::EXISTS)
    });
    assert_eq!(asks.join().unwrap(), Err(rustix::io::Errno::NOENT));
}

/// Root squash may be turned on later, and then needs the ids of the gateway's users.
#[test]
fn a_kernel_gateway_gets_the_ids_of_all_callers() {
    let cluster = Cluster::one_host();
    let script = format!(
        "unshare -m sh -ec 'mount -t tmpfs none /proc/fs; mkdir /proc/fs/nfsd m; touch /proc/fs/nfsd/threads; {} gfs01:/v01 m -o log-level=debug,log-file=$PWD/log; umount m'; grep -c 'idmapped mounts: Refused' log",
        program("mount-mortar").display()
    );
    assert_eq!(
        run(
            cluster
                .host("client")
                .script(&cluster.scratch_dir("gateway"), &script),
            WITHIN
        )
        .ok(),
        "1\n"
    );
}

#[test]
fn repeated_mount_changes_nothing() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let (before, mut again) = (
        fs::metadata(mount.path()).unwrap().dev(),
        cluster.host("client").command(program("mount-mortar")),
    );
    again.arg("gfs01:v01").arg(mount.path());
    cluster.host("gfs01").kill_brickd();
    let output = run(again, WITHIN);
    cluster.host("gfs01").start_brickd();
    assert!(
        output.status.success() && output.stderr.contains("already mounted"),
        "{output}"
    );
    assert_eq!(fs::metadata(mount.path()).unwrap().dev(), before);
}
