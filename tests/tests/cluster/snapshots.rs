//! Snapshots through a real kernel. The simulator combines them with faults and other features.

use std::time::Duration;

use mortar_proto::data::{Request, SetAttr, op};
use tests::cluster::{Cluster, run, wait_until};
use tests::raw_client::RawClient;

const WITHIN: Duration = Duration::from_secs(60);
const PEERS: [&str; 3] = ["gfs01", "gfs02", "gfs03"];
/// Prints what `cp -a` preserves of the working directory.
pub const DESCRIBE: &str = "find . -printf '%p %y %m %U %T@ %l\\n' | sort; \
    find . -type f -printf '%p %s %n\\n' -size -9M -exec cksum {} + | sort";

#[test]
fn files_in_a_snapshot_grant_no_privileges() {
    let cluster = Cluster::new(&PEERS);
    cluster.bootstrap_sets(&PEERS, 1, 2);
    let mount = cluster.mount("gfs03", "gfs01:/v01", "");
    let shell = |script: &str| run(cluster.host("gfs03").script(mount.path(), script), WITHIN);
    shell(
        "for name in plain user group capable; do cp /usr/bin/id $name; done; \
         chmod u+s user; chmod g+s group; mknod -m 666 null c 1 3; mknod -m 666 device c 240 0",
    )
    .ok();
    // Revision 2 with the effective flag, and CAP_NET_RAW permitted.
    let capability = [0x0200_0001_u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes);
    let (name, flags) = ("security.capability", rustix::fs::XattrFlags::empty());
    rustix::fs::setxattr(
        mount.join("capable"),
        name,
        capability.as_flattened(),
        flags,
    )
    .unwrap();
    cluster
        .mortar("gfs01", "snapshot create s v01 no-timestamp force")
        .ok();
    wait_until(WITHIN, "the mount shows it", || {
        mount.join(".snaps/s").exists()
    });
    let frozen = cluster.mount("gfs03", "gfs01:/snaps/s/v01", "");
    let as_nobody = |directory: &str, command: &str| {
        let nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";
        shell(&format!(
            "cd {directory}; ls -l >/dev/null; {nobody} env {command} 2>&1 || :"
        ))
        .ok()
    };
    for directory in [".snaps/s", frozen.path().to_str().unwrap()] {
        assert_eq!(as_nobody(directory, "./plain -u"), "65534\n");
        assert_eq!(as_nobody(directory, "cat null"), "");
        for command in ["./user", "./group", "./capable", "stat device"] {
            let output = as_nobody(directory, command);
            assert!(output.contains("Permission denied"), "{command}: {output}");
        }
    }
    frozen.unmount();
    let restore =
        ".snaps/s/user -u; mkdir copy; cp -a .snaps/s/* copy; stat -c %a copy/user copy/device";
    assert_eq!(shell(restore).ok(), "0\n4755\n666\n");
    assert_eq!(as_nobody("copy", "./user -u"), "0\n");
}

#[test]
fn users_get_their_files_back_with_the_old_permissions() {
    let cluster = Cluster::new(&PEERS);
    cluster.bootstrap_sets(&PEERS, 2, 2);
    let mortar = |words: &str| cluster.mortar("gfs01", words);
    mortar("volume set v01 cluster.placement file").ok();
    let mount = cluster.mount("gfs03", "gfs01:/v01", "");
    let shell = |script: &str| run(cluster.host("gfs03").script(mount.path(), script), WITHIN);
    shell(
        "mkdir -p d/sub; cd d; seq 99999 >sub/long; ln sub/long link; ln -s sub/long symlink; \
         mkfifo fifo; truncate -s 5G sparse; echo end >>sparse; touch $(seq 200); \
         echo secret >private; chmod 600 private; cp /bin/true .",
    )
    .ok();
    // With this xattr, the saved header needs more than the first read of its version.
    let xattr = b"old".repeat(300);
    rustix::fs::setxattr(
        mount.join("d/link"),
        "user.a",
        &xattr,
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    let describe = |path: &str| shell(&format!("cd {path}; {DESCRIBE}")).ok();
    let before = describe("d");
    mortar("snapshot create s v01 no-timestamp force").ok();
    wait_until(WITHIN, "the mount shows it", || {
        mount.join("d/.snaps/s").exists()
    });
    shell(
        "cd d; echo new >link; chmod 644 private; : >sparse; cp .snaps/s/link link; .snaps/s/true",
    )
    .ok();
    let as_nobody =
        |path: &str| shell(&format!("setpriv --reuid 65534 cat d/{path} 2>&1 || :")).ok();
    assert!(
        as_nobody("private").contains("secret") && as_nobody(".snaps/s/private").contains("denied")
    );
    assert!(
        shell("rm d/.snaps/s/link 2>&1 || :")
            .ok()
            .contains("Read-only")
    );
    assert_eq!(
        shell("rm -r d; ls -A; ls .snaps; cp -a .snaps/s/d d; tail -c 4 d/sparse").ok(),
        "s\nend\n"
    );
    assert_eq!([describe(".snaps/s/d"), describe("d")], [&*before; 2]);
    let mut value = vec![0; xattr.len()];
    rustix::fs::getxattr(mount.join("d/link"), "user.a", &mut value[..]).unwrap();
    assert_eq!(value, xattr);
    shell("rm -r d/sub; chown 7 d/private").ok();
    mortar("snapshot restore s --directory /d").ok();
    assert_eq!(describe("d"), before);
    let frozen = cluster.mount("gfs03", "gfs01:/snaps/s/v01", "");
    assert_eq!(describe(frozen.join("d").to_str().unwrap()), before);
    assert!(std::fs::write(frozen.join("new"), "").is_err());
    frozen.unmount();
    mortar("volume stop v01").ok();
    let (volume, copy) = (
        cluster.volume("v01"),
        cluster.scratch_dir("copy").display().to_string(),
    );
    let bricks =
        Vec::from_iter(volume.bricks.iter().step_by(2).map(|it| it.path.as_str())).join(" ");
    assert!(
        mortar(&format!("salvage --snapshot t {bricks} {copy}"))
            .refused()
            .contains(r#"["s"]"#)
    );
    mortar(&format!("salvage --snapshot s {bricks} {copy}")).ok();
    mortar("volume start v01").ok();
    cluster.wait_healed("v01");
    assert_eq!(describe(&format!("{copy}/d")), before);
    cluster.assert_volume_check_clean("v01");

    for (words, cause) in [
        ("create s v01 no-timestamp", "already exists"),
        ("create a/b v01", "not a valid name"),
        ("create t v01 --directory /none", "no directory"),
        ("delete t", "does not exist"),
        ("config snap-max-hard-limit 999", "too high"),
        ("schedule add j never v01 --keep 1", "not a schedule"),
        ("schedule add j @daily v01 --keep 256", "room for 255"),
    ] {
        let refusal = mortar(&format!("snapshot {words}")).refused();
        assert!(refusal.contains(cause), "{refusal}");
    }
    mortar("snapshot schedule standard v01").ok();
    assert!(mortar("snapshot schedule list").ok().contains("@daily"));
    mortar("snapshot schedule delete hourly v01").ok();
    mortar("snapshot schedule delete daily v01").ok();
    mortar("snapshot delete volume v01").ok();
    wait_until(WITHIN, "the history is freed", || {
        cluster.bricks("gfs01").iter().all(|it| {
            it.join(".mortar-history")
                .read_dir()
                .unwrap()
                .next()
                .is_none()
        })
    });
    cluster.assert_logs_clean(&[]);
}

#[test(guarantee)]
fn a_restore_names_and_fences_open_files() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let shell =
        |script: &str| run(cluster.host("client").script(mount.path(), script), WITHIN).ok();
    shell(
        "mkdir -p d/a/b; cd d; seq 99999 >a/long; ln a/long link; echo old >db; cp /bin/true .; chown 7 true; chmod 4755 true",
    );
    let before = shell(&format!("cd d; {DESCRIBE}"));
    for words in [
        "volume quota v01 enable",
        "volume quota v01 limit-usage /d 1GB",
        "snapshot create s v01 no-timestamp force --directory /d",
    ] {
        cluster.mortar("gfs01", words).ok();
    }
    shell("cd d; mv a/b .; mv a b/; : >link; rm true");
    let open = std::fs::File::create(mount.join("d/db")).unwrap();
    let restored = cluster.mortar("gfs01", "snapshot restore s");
    assert!(
        restored
            .stderr
            .contains(&format!("{} has open files", mount.path().display())),
        "{restored}"
    );
    restored.ok();
    // A host that was stalled during the job may still send its changes.
    let volume = cluster.volume("v01");
    let change = op::Op::Setattr(SetAttr {
        gfid: volume.restore_jobs()[0].to.parse().ok(),
        mode: Some(0),
        ..SetAttr::default()
    });
    let late = Request {
        slot: 1,
        seq: 1,
        for_set: true,
        job_token: volume.restore_jobs()[0].fence().token(),
        ops: vec![change.into()],
        caller: Some(Default::default()),
        ..Request::default()
    };
    let reply = RawClient::open(cluster.host("gfs01"), &volume)
        .exchange(late, &[])
        .unwrap();
    assert_eq!(reply.results[0].errno, libc::EINTR);
    assert_eq!(
        rustix::io::write(&open, b"stale"),
        Err(rustix::io::Errno::IO)
    );
    assert_eq!(shell(&format!("cd d; {DESCRIBE}")), before);
    cluster.assert_volume_check_clean("v01");
    cluster.assert_logs_clean(&[]);
}
