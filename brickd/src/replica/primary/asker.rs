//! The client with which a primary queries another replica of its set during heals and scrubs.

use std::net::TcpStream;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::BrickId;
use mortar_proto::data::{self, Hello, Op, Reply, Request, Role as HelloRole};
use mortar_proto::frame::{self, Kind};

use crate::heal::Gone;
use crate::replica::{Replica, lock};

/// Read and write timeout, after which a replica is considered unreachable.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends queries to one other replica over a dedicated connection.
pub struct Asker {
    replica: Weak<Replica>,
    copy: BrickId,
    asking: Mutex<Option<TcpStream>>,
}

impl Asker {
    /// Creates a client through which the local `replica` queries brick `copy`. Connects on first
    /// use.
    pub fn new(replica: &Arc<Replica>, copy: BrickId) -> Self {
        Asker {
            replica: Arc::downgrade(replica),
            copy,
            asking: Mutex::default(),
        }
    }

    /// Returns the brick that this client queries.
    pub fn copy(&self) -> BrickId {
        self.copy
    }

    /// Sends `ops` to the remote replica and returns their results, plus the data payload of any
    /// read.
    ///
    /// # Errors
    /// [`Gone`] if the remote replica does not reply or the local replica is stopped.
    pub fn ask(&self, ops: Vec<Op>) -> Result<(Vec<data::Result>, Bytes), Gone> {
        let replica = self.replica.upgrade().ok_or(Gone)?;
        if replica.is_stopped() {
            return Err(Gone);
        }
        let kept = lock(&self.asking).take();
        let mut connection = match kept {
            Some(connection) => connection,
            None => connect_to(&replica, self.copy)?,
        };
        let (reply, payload) = exchange(&mut connection, ops)?;
        *lock(&self.asking) = Some(connection);
        Ok((reply.results, payload))
    }
}

fn connect_to(replica: &Replica, copy: BrickId) -> Result<TcpStream, Gone> {
    let hello = Hello {
        volume: replica.volume_bytes(),
        to_brick: copy.0,
        from_brick: replica.setting().me.0,
        ..Hello::new(HelloRole::Peer)
    };
    let (connection, answer) = replica.ports.connect(copy, hello).map_err(|_| Gone)?;
    let ready = answer.refusal.is_empty()
        && connection.set_read_timeout(Some(ANSWER_TIMEOUT)).is_ok()
        && connection.set_write_timeout(Some(ANSWER_TIMEOUT)).is_ok();
    if ready { Ok(connection) } else { Err(Gone) }
}

fn exchange(connection: &mut TcpStream, ops: Vec<Op>) -> Result<(Reply, Bytes), Gone> {
    let request = Request {
        ops,
        ..Default::default()
    };
    frame::send(connection, Kind::Request, &request, &[]).map_err(|_| Gone)?;
    let answer = frame::receive(connection).map_err(|_| Gone)?;
    let reply = answer.decode().map_err(|_| Gone)?;
    Ok((reply, answer.payload))
}
