//! A session without a mount. A scenario chooses its requests, and can send one again at any later time,
//! as a network or a relay that has delayed it would.

use std::net::SocketAddr;
use std::time::Duration;

use mortar_proto::data::op::Op;
use mortar_proto::data::{Caller, Hello, Reply, ReplyStatus, Request, Role, SessionOpen};
use mortar_proto::frame::{self, FrameError, Kind};
use mortar_sys::net::TcpStream;
use serde_json::Value;

use crate::os::network::address_of;
use crate::os::scheduler::Process;
use crate::plan::OTHER_CLIENT;
use crate::pool::{Pool, eventually};

const SESSION: u64 = 1;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A session with the first replica set.
pub struct RawSession<'a> {
    pool: &'a Pool,
    process: Process,
}

/// Returns the request with the sequence number `seq` in `slot`.
pub fn request(slot: u32, seq: u64, op: Op) -> Request {
    Request {
        session: SESSION,
        slot,
        seq,
        caller: Some(Caller::default()),
        ops: vec![op.into()],
        ..Request::default()
    }
}

/// Returns the number in an id that the CLI prints.
fn parse_id(id: &Value) -> u128 {
    u128::from_str_radix(&id.as_str().unwrap().replace('-', ""), 16).unwrap()
}

impl RawSession<'_> {
    /// Opens the session. That takes the first sequence number of slot 0.
    pub fn open(pool: &Pool) -> RawSession<'_> {
        let process = Process::new(OTHER_CLIENT);
        let session = RawSession { pool, process };
        let open = Op::SessionOpen(SessionOpen {
            host: address_of(OTHER_CLIENT).to_string(),
            pid: process.id(),
            mount_point: "/raw".to_owned(),
            mount: 0,
        });
        assert_eq!(session.errno_of(&request(0, 1, open)), 0);
        session
    }

    /// Sends `request` to the current primary, until one is ready for it.
    pub fn send(&self, request: &Request) -> Reply {
        eventually("a primary answers", || {
            let reply = self.exchange(request).map_err(|it| it.to_string())?;
            match reply.status() {
                ReplyStatus::ReplyNotPrimary | ReplyStatus::ReplyNotReady => {
                    Err(format!("{reply:?}"))
                }
                _ => Ok(reply),
            }
        })
    }

    /// Like [`RawSession::send`], for a request that the primary must process.
    pub fn errno_of(&self, request: &Request) -> i32 {
        let reply = self.send(request);
        assert_eq!(reply.status(), ReplyStatus::ReplyOk, "{reply:?}");
        reply.results[0].errno
    }

    fn exchange(&self, request: &Request) -> Result<Reply, FrameError> {
        let info: Value = serde_json::from_str(&self.pool.run("info v --json")).unwrap();
        let volume = &info["volumes"][0];
        let hello = Hello {
            volume: parse_id(&volume["id"]).to_be_bytes().to_vec().into(),
            to_brick: parse_id(&volume["sets"][0]["epoch"]["primary"]) as u64,
            session: SESSION,
            ..Hello::new(Role::Client)
        };
        let host = address_of(self.pool.primary_of(0));
        let address = SocketAddr::new(host, brickd::daemon::DEFAULT_PORT);
        self.process.run(|| {
            let mut stream = &TcpStream::connect(address, CONNECT_TIMEOUT)?;
            frame::send(&mut stream, Kind::Hello, &hello, &[])?;
            frame::receive(&mut stream)?.decode::<Hello>()?;
            frame::send(&mut stream, Kind::Request, request, &[])?;
            frame::receive(&mut stream)?.decode()
        })
    }
}
