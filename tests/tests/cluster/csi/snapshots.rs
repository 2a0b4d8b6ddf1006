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
