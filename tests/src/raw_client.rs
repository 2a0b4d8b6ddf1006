//! A raw data-protocol client, for sending a brick requests that the real client never would.

use std::net::TcpStream;
use std::time::Duration;

use mortar_common::Gfid;
use mortar_net::tls::Protocol;
use mortar_net::{Dialer, Socket};
use mortar_proto::data::{
    Caller, Create, Hello, KeepAlive, Lookup, Op, Reply, Request, Role, SessionOpen, SlotSeq,
    Unlink, op,
};
use mortar_proto::frame::{self, Frame, FrameError, Kind};
use mortar_proto::registry::Volume;

use crate::cluster::Host;

const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// A data connection to a brick, with its own session.
pub struct RawClient {
    stream: Socket,
    session: u64,
    seq: u64,
    retransmit: bool,
    abandoned: Vec<SlotSeq>,
}

impl RawClient {
    /// Connects to the brickd on `host`, which must be the primary of `volume`, and opens a
    /// session.
    ///
    /// # Panics
    /// If the brick rejects the connection or the session.
    #[track_caller]
    pub fn open(host: &Host, volume: &Volume) -> Self {
        RawClient::open_as(host, volume, &host.dialer())
    }

    /// Like [`RawClient::open`], but with the credentials of `dialer`.
    #[track_caller]
    pub fn open_as(host: &Host, volume: &Volume, dialer: &Dialer) -> Self {
        let session = rand::random::<u64>().max(1);
        let greeting = client_hello(volume, primary_of(volume), session);
        let mut client = RawClient::connect(host, dialer, &greeting);
        let open = SessionOpen {
            mount: 0,
            host: host.name.clone(),
            pid: 1,
            mount_point: "/raw".to_owned(),
        };
        let reply = client
            .request(op::Op::SessionOpen(open))
            .expect("open a session");
        assert_eq!(
            reply.results.first().map(|result| result.errno),
            Some(0),
            "{reply:?}"
        );
        client
    }

    /// Opens another connection for the same session, to `brick` on `host`.
    ///
    /// # Panics
    /// If the brick rejects the connection.
    #[track_caller]
    pub fn connect_same_session(&self, host: &Host, volume: &Volume, brick: u64) -> Self {
        RawClient::connect(
            host,
            &host.dialer(),
            &client_hello(volume, brick, self.session),
        )
    }

    /// Returns the id of the session.
    pub fn session(&self) -> u64 {
        self.session
    }

    /// Sends `greeting` with the credentials of `dialer`, and opens no session.
    #[track_caller]
    pub fn connect(host: &Host, dialer: &Dialer, greeting: &Hello) -> Self {
        let mut stream = host.connect_as(dialer, Protocol::Data);
        let response = frame::send(&mut stream, Kind::Hello, greeting, &[])
            .and_then(|()| frame::receive(&mut stream)?.decode::<Hello>());
        let response = response.expect("receive the Hello reply");
        assert_eq!(response.refusal, "", "the brick rejected the Hello");
        RawClient {
            stream,
            session: greeting.session,
            seq: 0,
            retransmit: false,
            abandoned: Vec::new(),
        }
    }

    /// Flags all further requests as retransmissions.
    pub fn mark_as_retransmit(&mut self) {
        self.retransmit = true;
    }

    /// Lists the request with this (session slot, sequence number) as abandoned in the next one.
    pub fn abandon(&mut self, (slot, seq): (u32, u64)) {
        self.abandoned.push(SlotSeq { slot, seq });
    }

    /// Sends `op` with the next sequence number and returns the reply.
    ///
    /// # Errors
    /// If the brick closes the connection instead of replying.
    pub fn request(&mut self, op: op::Op) -> Result<Reply, FrameError> {
        self.seq += 1;
        self.request_as((0, self.seq), op)
    }

    /// Sends `op` with the given session slot and sequence number, and returns the reply.
    ///
    /// # Errors
    /// If the brick closes the connection instead of replying.
    pub fn request_as(&mut self, (slot, seq): (u32, u64), op: op::Op) -> Result<Reply, FrameError> {
        let request = Request {
            slot,
            seq,
            epoch: None,
            caller: Some(Caller::default()),
            ops: vec![Op { op: Some(op) }],
            again: self.retransmit,
            abandoned: std::mem::take(&mut self.abandoned),
            ..Default::default()
        };
        self.exchange(request, &[])
    }

    /// Sends `request` and `payload` in this client's session, and returns the reply.
    ///
    /// # Errors
    /// If the brick closes the connection instead of replying.
    pub fn exchange(&mut self, mut request: Request, payload: &[u8]) -> Result<Reply, FrameError> {
        request.session = self.session;
        frame::send(&mut self.stream, Kind::Request, &request, &[payload])?;
        frame::receive(&mut self.stream)?.decode()
    }

    /// Creates the regular file `name` in the root directory. Returns the errno (0 on success), or
    /// [`None`] if the request was rejected as malformed or the connection was closed.
    pub fn create(&mut self, name: &[u8]) -> Option<i32> {
        self.seq += 1;
        self.create_as((0, self.seq), name)
    }

    /// Like [`RawClient::create`], but with an explicit (session slot, sequence number).
    pub fn create_as(&mut self, slot_seq: (u32, u64), name: &[u8]) -> Option<i32> {
        let (slot, seq) = (u64::from(slot_seq.0), slot_seq.1);
        let create = Create {
            parent: Some(Gfid::ROOT),
            name: name.to_vec().into(),
            gfid: Some(Gfid::new(
                mortar_common::placement::name_slot(Gfid::ROOT, name),
                seq,
                slot << 32 | 99,
            )),
            mode: 0o100_644,
            exclusive: true,
            ..Default::default()
        };
        let reply = self.request_as(slot_seq, op::Op::Create(create)).ok()?;
        reply.results.first().map(|result| result.errno)
    }

    /// Unlinks `name` from the root directory with an explicit (session slot, sequence number).
    /// Returns the errno (0 on success), or `None` if the lookup fails or no result arrives.
    pub fn unlink_as(&mut self, slot_seq: (u32, u64), name: &[u8]) -> Option<i32> {
        let lookup = Lookup {
            parent: Some(Gfid::ROOT),
            name: name.to_vec().into(),
        };
        let found = self.request_as((0, 0), op::Op::Lookup(lookup)).ok()?;
        let unlink = Unlink {
            parent: Some(Gfid::ROOT),
            name: name.to_vec().into(),
            gfid: found.results.first()?.objects.first()?.gfid,
        };
        let reply = self.request_as(slot_seq, op::Op::Unlink(unlink)).ok()?;
        reply.results.first().map(|result| result.errno)
    }

    /// Returns whether the brick still replies to a keepalive on this session.
    pub fn is_served(&mut self) -> bool {
        self.request(op::Op::Keepalive(KeepAlive::default()))
            .is_ok()
    }
}

/// Returns the `Hello` that a client of this release sends to `brick` for `session`.
pub fn client_hello(volume: &Volume, brick: u64, session: u64) -> Hello {
    Hello {
        volume: volume.id.clone().into(),
        to_brick: brick,
        session,
        ..Hello::new(Role::Client)
    }
}

/// Returns the brick id of the primary of the volume's first replica set.
///
/// # Panics
/// If the set has no epoch.
#[track_caller]
pub fn primary_of(volume: &Volume) -> u64 {
    volume.sets[0].epoch.as_ref().expect("no epoch").primary
}

/// Returns the brick id of an in-sync backup in the volume's first replica set.
///
/// # Panics
/// If there is none.
#[track_caller]
pub fn backup_of(volume: &Volume) -> u64 {
    let epoch = volume.sets[0].epoch.as_ref().expect("no epoch");
    let mut replicas = epoch.in_sync.iter().map(|replica| replica.brick);
    replicas
        .find(|brick| *brick != epoch.primary)
        .expect("no backup is in sync")
}

/// Sends `hello` and returns the peer's `Hello`.
///
/// # Errors
/// If the peer closes the connection or does not reply in time.
pub fn hello(mut stream: &TcpStream, hello: &Hello) -> Result<Hello, FrameError> {
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    frame::send(&mut stream, Kind::Hello, hello, &[])?;
    let response: Frame = frame::receive(&mut stream)?;
    response.decode()
}
