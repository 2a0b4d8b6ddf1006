//! A transmission of a request arrives long after the client has got its answer to another one.

use mortar_common::placement::name_slot;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{Create, ReplyStatus, Request};

use super::{NO_LEASES, assert_fails, scenarios};
use crate::random::Random;
use crate::raw_session::{RawSession, request};
use crate::world::World;

scenarios! {
    a_replica_that_has_joined_repeats_no_request { mount_options: NO_LEASES }
    a_request_that_has_failed_is_not_applied_later { mount_options: NO_LEASES }
}

/// Creates the file `name` in the root, which must not have it.
fn create(name: &'static str) -> Op {
    let slot = name_slot(Gfid::ROOT, name.as_bytes());
    Op::Create(Create {
        parent: Some(Gfid::ROOT),
        name: name.into(),
        // Random low bits could mark it as the gfid of a pointer.
        gfid: Some(Gfid::new(slot, 1, 0)),
        mode: libc::S_IFREG | 0o644,
        exclusive: true,
        ..Create::default()
    })
}

/// One slot has a cached reply. The other has only the sequence number of a later request.
fn a_replica_that_has_joined_repeats_no_request(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0)[it].host);
    let (cached, obsolete) = (request(1, 1, create("a")), request(2, 1, create("b")));
    let session = pool.while_stopped(&[backup], || {
        app.commit("file");
        let session = RawSession::open(pool);
        assert_eq!(session.errno_of(&cached), 0);
        assert_eq!(session.errno_of(&obsolete), 0);
        let later = request(2, 2, create("top"));
        assert_eq!(session.errno_of(&later), libc::EEXIST);
        app.remove("/a").and_then(|()| app.remove("/b")).unwrap();
        session
    });
    pool.wait_healed();
    pool.while_killed(&[primary], || {
        assert_eq!(session.errno_of(&cached), 0);
        assert_eq!(
            session.send(&obsolete).status(),
            ReplyStatus::ReplyMalformed
        );
        assert_fails(app.stat("/a"), FsError::NotFound);
        assert_fails(app.stat("/b"), FsError::NotFound);
    });
}

/// The retransmission overtakes the original, which reaches the next primary.
fn a_request_that_has_failed_is_not_applied_later(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    app.store("/a", b"").unwrap();
    let (session, original) = (RawSession::open(pool), request(1, 1, create("a")));
    let retransmission = Request {
        again: true,
        ..original.clone()
    };
    assert_eq!(session.errno_of(&retransmission), libc::EEXIST);
    app.remove("/a").unwrap();
    pool.while_killed(&[pool.primary_of(0)], || {
        assert_eq!(session.errno_of(&original), libc::EEXIST);
        assert_fails(app.stat("/a"), FsError::NotFound);
    });
}
