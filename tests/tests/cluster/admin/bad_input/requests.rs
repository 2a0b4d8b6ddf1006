//! Requests that the real client never sends: out-of-range slots, late duplicates and invalid
//! names.

use std::fs;
use std::time::Duration;

use mortar_common::Gfid;
use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Lookup, Op, Read, ReadDir, Request, SetXattr};
use tests::cluster::{VOLUME, wait_until};
use tests::fuzz;
use tests::raw_client::{RawClient, backup_of, primary_of};

use super::*;

const FAILOVER_WITHIN: Duration = Duration::from_secs(30);

/// Every valid slot caches its last reply, so a duplicate request is applied only once. A slot out
/// of range has no reply cache and is rejected.
#[test]
fn every_slot_caches_its_reply_and_out_of_range_slots_are_rejected() {
    let cluster = Cluster::two_hosts();
    let volume = cluster.volume(VOLUME);
    let host = cluster.primary(VOLUME);
    let mut client = RawClient::open(host, &volume);
    for slot in [1, 63, 64, SLOTS_PER_SESSION - 1] {
        let name = format!("in-slot-{slot}");
        let twice = [1, 2].map(|_| client.create_as((slot, 1), name.as_bytes()));
        assert_eq!(twice, [Some(0), Some(0)], "slot {slot}");
    }
    let beyond = (SLOTS_PER_SESSION, 1);
    assert_eq!(client.create_as(beyond, b"in no slot"), None);
    assert!(!cluster.brick("gfs01").join("in no slot").exists());
}

/// A create fails with EEXIST, and a duplicate of it arrives after the name is unlinked. The
/// duplicate must not create the file, either on the same primary or on the next one after a
/// failover.
#[test(guarantee)]
fn late_duplicate_of_a_failed_request_changes_nothing() {
    let cluster = Cluster::two_hosts();
    let volume = cluster.volume(VOLUME);
    let primary = cluster.primary(VOLUME);
    let mut client = RawClient::open(primary, &volume);
    assert_eq!(client.create_as((1, 1), b"name"), Some(0));
    // The retransmission gets the reply while the original request is still in flight.
    let mut again = client.connect_same_session(primary, &volume, primary_of(&volume));
    again.mark_as_retransmit();
    assert_eq!(again.create_as((2, 1), b"name"), Some(libc::EEXIST));
    assert_eq!(client.unlink_as((1, 2), b"name"), Some(0));
    assert_eq!(client.create_as((2, 1), b"name"), Some(libc::EEXIST));
    let survivor = cluster.backup(VOLUME);
    let mut late = client.connect_same_session(survivor, &volume, backup_of(&volume));
    primary.kill_brickd();
    let mut reply = None;
    wait_until(FAILOVER_WITHIN, "the new primary replies", || {
        reply = late.create_as((2, 1), b"name");
        reply.is_some()
    });
    assert_eq!(reply, Some(libc::EEXIST));
    assert!(!cluster.brick(&survivor.name).join("name").exists());
    // The slot accepts its next sequence number as usual.
    assert_eq!(late.create_as((2, 2), b"name"), Some(0));
}

#[test(guarantee)]
fn an_abandoned_request_does_not_take_effect_after_a_later_one() {
    let cluster = Cluster::one_host();
    let mut client = RawClient::open(cluster.host("gfs01"), &cluster.volume(VOLUME));
    client.abandon((1, 1));
    assert_eq!(client.create_as((2, 1), b"later"), Some(0));
    assert_eq!(client.create_as((1, 1), b"abandoned"), None);
    assert!(!cluster.brick("gfs01").join("abandoned").exists());
    assert_eq!(client.create_as((1, 2), b"next"), Some(0));
}

#[test(guarantee)]
fn invalid_names_on_the_wire_are_rejected() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    let volume = cluster.volume(VOLUME);
    let around = || fs::read_dir(host.dir.join("glusterfs")).unwrap().count();
    let before = around();
    let longest = [b'n'; 256];
    let names: [&[u8]; 9] = [
        b"",
        b".",
        b"..",
        b"a/b",
        b"../escaped",
        b"/etc/x",
        b"nul\0nul",
        b".mortar",
        &longest,
    ];
    for name in names {
        let mut client = RawClient::open(host, &volume);
        let errno = client.create(name);
        assert_ne!(
            errno,
            Some(0),
            "{:?} was created",
            String::from_utf8_lossy(name)
        );
    }
    let mut client = RawClient::open(host, &volume);
    assert_eq!(client.create(b"good"), Some(0));
    assert!(client.is_served());
    assert_eq!(around(), before);
    let names = fs::read_dir(cluster.brick("gfs01"))
        .unwrap()
        .flatten()
        .map(|entry| entry.file_name());
    assert!(
        names
            .into_iter()
            .all(|name| name == ".mortar" || name == "good")
    );
}

#[test]
fn request_for_a_huge_reply_does_not_exhaust_memory() {
    let cluster = Cluster::one_host();
    let (host, volume) = (cluster.host("gfs01"), cluster.volume(VOLUME));
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::write(mount.join("file"), vec![1; 1 << 20]).unwrap();
    for number in 0..200 {
        fs::write(mount.join(format!("{number:0255}")), "").unwrap();
    }
    let lookup = Lookup {
        parent: Some(Gfid::ROOT),
        name: "file".into(),
    };
    let found = RawClient::open(host, &volume)
        .request(OpKind::Lookup(lookup))
        .unwrap();
    let read = Read {
        gfid: found.results[0].objects[0].gfid,
        offset: 0,
        len: 1 << 20,
    };
    let list = ReadDir {
        gfid: Some(Gfid::ROOT),
        max_bytes: 1 << 20,
        ..Default::default()
    };
    fuzz::cap_memory(host);
    for op in [OpKind::Read(read), OpKind::Readdir(list)] {
        let request = Request {
            ops: vec![Op { op: Some(op) }; 50_000],
            ..Default::default()
        };
        let reply = RawClient::open(host, &volume)
            .exchange(request, &[])
            .unwrap();
        assert!(reply.reason.contains("would not fit"), "{}", reply.reason);
    }
    fuzz::assert_alive(host);
}

#[test]
fn changes_that_the_disk_would_refuse_are_not_ordered() {
    let cluster = Cluster::one_host();
    let mut client = RawClient::open(cluster.host("gfs01"), &cluster.volume(VOLUME));
    let mut errno = |op| {
        client
            .request(op)
            .unwrap()
            .results
            .first()
            .map(|it| it.errno)
    };
    let capability = |head: &[u8], tail: &[u8]| {
        OpKind::Setxattr(SetXattr {
            gfid: Some(Gfid::ROOT),
            name: "security.capability".into(),
            value: [head, tail].concat().into(),
            ..Default::default()
        })
    };
    for (op, expected) in [
        (capability(&[], &[]), libc::EINVAL),
        (capability(&[1, 0, 0, 1], &[0; 8]), libc::EINVAL),
        (capability(&[2, 0, 0, 2], &[0; 16]), libc::EINVAL),
        (capability(&[1, 0, 0, 3], &[0xff; 20]), libc::EINVAL),
        (capability(&[1, 0, 0, 3], &[1; 20]), 0),
        (capability(&[0, 0, 0, 2], &[1; 16]), 0),
        (OpKind::TakeOver(Default::default()), libc::EPERM),
    ] {
        assert_eq!(errno(op.clone()), Some(expected), "{op:?}");
    }
}
