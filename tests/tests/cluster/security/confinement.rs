//! Clients that are confined to a directory.

use std::fs;

use mortar_common::Gfid;
use mortar_common::ids::GfidGenerator;
use mortar_common::placement::name_slot;
use mortar_proto::data::{
    CopyRange, Create, Link, Lookup, Op, Rename, Request, SnapshotRead, op, snapshot_read,
};
use prost::Message;
use tests::cluster::{Cluster, Mount, VOLUME};
use tests::fuzz::message_fields;
use tests::raw_client::RawClient;

use super::{SOURCE, assert_contains, mount_refusal, secured};

/// Confines `client` to `/a/mine`, and returns a mount of the whole volume.
fn confined() -> (Cluster, Mount) {
    let cluster = secured(&["client"]);
    let (whole, mortar) = (cluster.mount("gfs03", SOURCE, ""), |words: &str| {
        cluster.mortar("gfs01", words)
    });
    mortar("volume quota v01 enable").ok();
    for dir in ["a/mine", "a/theirs"] {
        fs::create_dir_all(whole.join(dir)).unwrap();
        fs::write(whole.join(dir).join("file"), dir).unwrap();
        mortar(&format!("volume quota v01 limit-usage /{dir} 1GB")).ok();
    }
    mortar("client set client v01/a/mine=read-write").ok();
    (cluster, whole)
}

#[test(also(Rebalance))]
fn confined_client_mounts_only_its_directory() {
    let (cluster, whole) = confined();
    let mortar = |words: &str| cluster.mortar("gfs01", words);
    mortar("volume set v01 performance.write-behind on cluster.placement file").ok();
    assert_contains(mount_refusal(&cluster, "client"), "confined to /a/mine");
    let mount = cluster.mount("client", &format!("{SOURCE}/a/mine"), "");
    for round in 0..8 {
        let dir = mount.join(round.to_string());
        fs::create_dir_all(dir.join("below")).unwrap();
        fs::copy(mount.join("file"), dir.join("below/copy")).unwrap();
        fs::hard_link(dir.join("below/copy"), dir.join("link")).unwrap();
        fs::write(dir.join("link"), "new").unwrap();
        fs::rename(dir.join("below"), mount.join("moved")).unwrap();
        assert_eq!(fs::read(whole.join("a/mine/moved/copy")).unwrap(), b"new");
        fs::remove_dir_all(mount.join("moved")).unwrap();
    }
    assert_eq!(
        rustix::fs::statvfs(mount.path()).map(|it| it.f_blocks * it.f_frsize),
        Ok(1 << 30)
    );
    assert_contains(mortar("client list").ok(), "v01/a/mine=read-write");
    assert_contains(
        mortar("volume quota v01 remove /a/mine").refused(),
        "confined",
    );
    assert_contains(
        mortar("client set client v01/a=read-write").refused(),
        "no active quota",
    );
    assert_contains(
        mortar("client set client v01/a/mine=admin").refused(),
        "is a directory",
    );
    mortar("client set client v01/a/theirs=read-write").ok();
    fs::write(mount.join("file"), "late").unwrap_err();
}

#[test]
fn no_operation_reaches_an_object_outside() {
    let (cluster, _whole) = confined();
    let (host, volume) = (cluster.primary(VOLUME), cluster.volume(VOLUME));
    cluster
        .mount("client", &format!("{SOURCE}/a/mine"), "")
        .unmount();
    let mut peer = RawClient::open(host, &volume);
    let [mine, my_file, theirs, their_file, untagged] =
        ["a/mine", "a/mine/file", "a/theirs", "a/theirs/file", "a"].map(|path| {
            path.split('/').try_fold(Gfid::ROOT, |parent, name| {
                let parent = Some(parent);
                peer.request(op::Op::Lookup(Lookup {
                    parent,
                    name: name.into(),
                }))
                .unwrap()
                .results[0]
                    .objects[0]
                    .gfid
            })
        });
    let send = |op: Op| {
        let request = Request {
            seq: 2,
            ops: vec![op],
            ..Request::default()
        };
        RawClient::open_as(host, &volume, &cluster.host("client").dialer())
            .exchange(request, &[])
            .unwrap()
            .results
            .remove(0)
    };
    cluster.mortar("gfs01", "snapshot create s v01 force").ok();
    let snapshot = cluster.host("gfs01").view().unwrap().volumes[VOLUME]
        .all_snapshots()
        .last()
        .cloned()
        .unwrap();
    let read_old = |gfid| {
        send(
            op::Op::SnapshotRead(SnapshotRead {
                number: snapshot.number,
                id: snapshot.id,
                gfid,
                what: Some(snapshot_read::What::Header(true)),
            })
            .into(),
        )
        .errno
    };
    assert_eq!(
        [my_file, their_file, untagged].map(read_old),
        [0, libc::EACCES, libc::EACCES]
    );
    // The first field of an operation is its object.
    for (tag, name) in message_fields(".mortar.data.Op") {
        for parent in [theirs, their_file, untagged] {
            let mut encoded = Vec::new();
            prost::encoding::message::encode(
                tag,
                &Lookup {
                    parent,
                    name: "".into(),
                },
                &mut encoded,
            );
            // A getattr of their file is allowed: it could have a link inside.
            if let Ok(op) = Op::decode(&encoded[..])
                && !["statfs", "session_open", "session_close"].contains(&name)
                && (name, parent) != ("getattr", their_file)
            {
                let result = send(op);
                assert!(
                    [libc::EACCES, libc::EPERM].contains(&result.errno)
                        && result.objects.is_empty(),
                    "{name}: {result:?}"
                );
            }
        }
    }
    let fresh = GfidGenerator::default().generate(name_slot(mine.unwrap(), b""));
    for (dir, file, new, expected) in [
        (theirs, their_file, their_file, libc::EACCES),
        (mine, my_file, Some(fresh), 0),
    ] {
        for op in [
            op::Op::Link(Link {
                gfid: file,
                parent: mine,
                name: "link".into(),
                ..Link::default()
            }),
            op::Op::CopyRange(CopyRange {
                from: my_file,
                to: file,
                to_offset: 9,
                len: 1,
                ..CopyRange::default()
            }),
            op::Op::Create(Create {
                parent: mine,
                gfid: new,
                open: true,
                ..Create::default()
            }),
            op::Op::Rename(Rename {
                from_parent: mine,
                from_name: "file".into(),
                to_parent: dir,
                to_name: "new".into(),
                ..Rename::default()
            }),
        ] {
            assert_eq!(
                send(Op {
                    op: Some(op.clone())
                })
                .errno,
                expected,
                "{op:?}"
            );
        }
    }
}

#[test]
fn right_names_the_directory_that_is_now_at_its_path() {
    let (cluster, whole) = confined();
    let (mine, source) = (whole.join("a/mine"), format!("{SOURCE}/a/mine"));
    let read = || fs::read_to_string(cluster.mount("client", &source, "").join("file")).unwrap();
    fs::rename(&mine, whole.join("archive")).unwrap();
    fs::rename(whole.join("a/theirs"), &mine).unwrap();
    cluster
        .mortar("gfs01", "client set client v01/a/mine=read-write")
        .ok();
    assert_eq!(read(), "a/theirs");

    fs::remove_dir_all(&mine).unwrap();
    fs::create_dir(&mine).unwrap();
    fs::write(mine.join("file"), "restored").unwrap();
    crate::quota::quota(&cluster, "limit-usage /a/mine 1GB").ok();
    assert_eq!(read(), "restored");
}

#[test]
fn confined_client_uses_inner_quotas_and_removes_shared_links() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    cluster.bootstrap_sets(&["gfs01"], 1, 2);
    cluster.secure();
    let (whole, peer) = (
        cluster.mount("gfs01", "gfs01:/v01", ""),
        cluster.host("gfs01"),
    );
    peer.mortar("volume set v01 cluster.placement file").ok();
    ["theirs", "mine/links", "mine/inner"]
        .iter()
        .for_each(|it| fs::create_dir_all(whole.join(it)).unwrap());
    for number in 0..12 {
        let file = whole.join(format!("theirs/{number}"));
        fs::write(&file, "x").unwrap();
        fs::hard_link(&file, whole.join(format!("mine/links/{number}"))).unwrap();
    }
    peer.mortar("volume quota v01 enable").ok();
    for limit in ["/theirs 1GB", "/mine/inner 1GB", "/mine 1MB"] {
        peer.mortar(&format!("volume quota v01 limit-usage {limit}"))
            .ok();
    }
    (0..6).for_each(|it| fs::remove_file(whole.join(format!("theirs/{it}"))).unwrap());
    peer.mortar("client set client v01:/mine=read-write").ok();
    let mount = cluster.mount("client", "gfs01:/v01/mine", "");
    fs::write(mount.join("inner/file"), "x").unwrap();
    assert_eq!(
        rustix::fs::statvfs(mount.join("inner")).map(|it| it.f_blocks * it.f_frsize),
        Ok(1 << 20)
    );
    fs::read(mount.join("links/0")).unwrap_err();
    fs::remove_dir_all(mount.join("links")).unwrap();
}
