//! Snapshots of claims, and claims with a source.

use std::fs;

use mortar_proto::csi::Reference;
use mortar_proto::csi::source::Kind;
use tests::cluster::{Cluster, wait_until};
use tonic::Code;

use super::SOON;
use super::kubelet::Kubelet;

#[test]
fn a_snapshot_outlives_its_claim_and_fills_new_ones() {
    let cluster = Cluster::three_peers();
    let (kubelet, mount) = (
        Kubelet::start(&cluster, "client"),
        cluster.mount("client", "gfs01:/v01", ""),
    );
    // The file system of the test may lack a journal.
    cluster
        .mortar("gfs01", "snapshot create first v01 no-timestamp force")
        .ok();
    let (claim, file) = (kubelet.create("a", 2 << 20).unwrap(), |it: &str| {
        mount.join(format!("csi/{it}/file"))
    });
    fs::write(file("a"), "old").unwrap();
    let id = kubelet.snapshot("s", &claim).unwrap().id;
    fs::write(file("a"), "new").unwrap();
    let of_claim = Some(Kind::Volume(Reference {
        id: claim.id.clone(),
    }));
    let clone = kubelet.create_from("b", 1 << 20, of_claim.clone()).unwrap();
    assert_eq!(
        (clone.bytes, kubelet.snapshot("s", &clone)),
        (2 << 20, Err(Code::AlreadyExists))
    );
    kubelet.delete(&claim);
    wait_until(SOON, "the claim is deleted", || {
        !mount.join("csi/a").exists()
    });
    let restore = |name| {
        kubelet.create_from(
            name,
            2 << 20,
            Some(Kind::Snapshot(Reference { id: id.clone() })),
        )
    };
    restore("c").unwrap();
    assert_eq!(
        ["b", "c"].map(|it| fs::read(file(it)).unwrap()),
        [b"new", b"old"]
    );

    fs::write(file("c"), "own").unwrap();
    kubelet.delete_snapshot(&id);
    assert_eq!(
        ["b", "c", "d"].map(|it| restore(it).err()),
        [Some(Code::AlreadyExists), None, Some(Code::NotFound)]
    );
    assert_eq!(kubelet.create_from("d", 1, of_claim), Err(Code::NotFound));
    assert_eq!(fs::read(file("c")).unwrap(), b"own");
    wait_until(SOON, "the driver has left no snapshot", || {
        cluster.mortar("gfs01", "snapshot list").ok().trim() == "first"
    });
    cluster.assert_logs_clean(&[]);
}

#[test]
fn a_refusal_is_final_and_leaves_nothing() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let brick = cluster.host("gfs01").small_disk(400, "noatime");
    cluster.bootstrap_single_set(&["gfs01"], &[brick]);
    let (mut kubelet, mount) = (
        Kubelet::start(&cluster, "client"),
        cluster.mount("client", "gfs01:/v01", ""),
    );
    kubelet.secret.insert("servers".into(), "gfs01".into());
    let of = |id: &str| Some(Kind::Volume(Reference { id: id.to_owned() }));
    let [large, used] = ["large", "used"].map(|it| kubelet.create(it, 1 << 30).unwrap());
    let file = fs::File::create(mount.join("csi/large/file")).unwrap();
    let disk = rustix::fs::fstatvfs(&file).unwrap();
    let bytes = disk.f_bavail * disk.f_frsize * 2 / 3;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    fs::write(mount.join("csi/used/file"), "own").unwrap();

    let refusals = [
        ("clone", of(&large.id)),
        ("used", of(&large.id)),
        ("clone", of("other/00000001/claim")),
    ];
    assert_eq!(
        refusals.map(|(name, source)| kubelet.create_from(name, 1 << 30, source).err()),
        [
            Code::FailedPrecondition,
            Code::AlreadyExists,
            Code::InvalidArgument
        ]
        .map(Some)
    );
    wait_until(SOON, "the clone has left nothing", || {
        !mount.join("csi/clone").exists()
            && !cluster
                .mortar("gfs01", "snapshot list")
                .ok()
                .contains("clone-")
    });
    assert_eq!(fs::read(mount.join("csi/used/file")).unwrap(), b"own");

    cluster
        .mortar("gfs01", "snapshot config v01 snap-max-hard-limit 1")
        .ok();
    kubelet.snapshot("first", &used).unwrap();
    assert_eq!(
        kubelet.snapshot("second", &used),
        Err(Code::FailedPrecondition)
    );
    cluster
        .mortar("gfs01", "volume set v01 features.read-only on")
        .ok();
    assert_eq!(kubelet.create("new", 1), Err(Code::FailedPrecondition));
}
