//! The client with which a primary queries another replica of its set during heals and scrubs.

use std::sync::{Arc, Weak};
use std::time::Duration;

use brickd_repair::heal::TargetLost;
use bytes::Bytes;
use mortar_common::{BrickId, Incarnation};
use mortar_net::Socket;
use mortar_proto::data::{self, Hello, Op, Reply, Request, Role as HelloRole};
use mortar_proto::frame::{self, Kind};
use mortar_sys::Mutex;

use crate::Replica;

/// Read and write timeout, after which a replica is considered unreachable.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends queries to one other replica over a dedicated connection.
pub struct ReplicaClient {
    replica: Weak<Replica>,
    brick: BrickId,
    /// The only incarnation that may reply. `None` accepts any.
    incarnation: Option<Incarnation>,
    connection: Mutex<Option<Socket>>,
}

impl ReplicaClient {
    /// Creates a client through which the local `replica` queries brick `remote`. Connects on first
    /// use.
    pub fn new(replica: &Replica, remote: BrickId) -> Self {
        ReplicaClient {
            replica: replica.this.clone(),
            brick: remote,
            incarnation: None,
            connection: Mutex::default(),
        }
    }

    /// Creates clients for the in-sync replicas `others`. Each accepts only the incarnation that
    /// the epoch lists: a brick that has restarted may have lost changes, and is evicted only a
    /// moment later.
    pub fn in_sync(replica: &Replica, others: &[BrickId]) -> Arc<[Self]> {
        let members = replica.role().1.in_sync;
        let client = |brick: &BrickId| ReplicaClient {
            incarnation: members
                .iter()
                .find(|it| it.brick == brick.0)
                .map(|it| Incarnation(it.incarnation)),
            ..ReplicaClient::new(replica, *brick)
        };
        others.iter().map(client).collect()
    }

    /// Returns the brick that this client queries.
    pub fn brick(&self) -> BrickId {
        self.brick
    }

    /// Sends `ops` to the remote replica, connecting if necessary. Returns their results, plus the
    /// data payload of any read.
    ///
    /// # Errors
    /// [`TargetLost`] if the remote replica refuses the connection or does not reply, or the local
    /// replica is stopped.
    pub fn query(&self, ops: Vec<Op>) -> Result<(Vec<data::Result>, Bytes), TargetLost> {
        self.query_during(ops, &mut || ())
    }

    /// Sends `ops` to the remote replica, and runs `meanwhile` before it waits for the reply.
    /// Returns their results, plus the data payload of any read.
    ///
    /// # Errors
    /// [`TargetLost`] if the remote replica refuses the connection or does not reply, or the local
    /// replica is stopped.
    pub fn query_during(
        &self,
        ops: Vec<Op>,
        meanwhile: &mut dyn FnMut(),
    ) -> Result<(Vec<data::Result>, Bytes), TargetLost> {
        let replica = self.replica.upgrade().ok_or(TargetLost)?;
        if replica.is_stopped() {
            return Err(TargetLost);
        }
        let cached = self.connection.lock().take();
        let mut connection = match cached {
            Some(connection) => connection,
            None => connect_to(&replica, self.brick, self.incarnation)?,
        };
        let (reply, payload) = exchange(&mut connection, ops, meanwhile)?;
        *self.connection.lock() = Some(connection);
        Ok((reply.results, payload))
    }
}

fn connect_to(
    replica: &Replica,
    remote: BrickId,
    incarnation: Option<Incarnation>,
) -> Result<Socket, TargetLost> {
    let hello = Hello {
        volume: replica.volume_bytes(),
        to_brick: remote.0,
        from_brick: replica.setting().me.0,
        ..Hello::new(HelloRole::Peer)
    };
    let (connection, answer) = replica
        .ports
        .connect(remote, hello)
        .map_err(|_| TargetLost)?;
    let ready = answer.refusal.is_empty()
        && incarnation.is_none_or(|it| it.0 == answer.from_incarnation)
        && connection.set_read_timeout(Some(REPLY_TIMEOUT)).is_ok()
        && connection.set_write_timeout(Some(REPLY_TIMEOUT)).is_ok();
    if ready {
        Ok(connection)
    } else {
        Err(TargetLost)
    }
}

fn exchange(
    connection: &mut Socket,
    ops: Vec<Op>,
    meanwhile: &mut dyn FnMut(),
) -> Result<(Reply, Bytes), TargetLost> {
    let request = Request {
        ops,
        ..Default::default()
    };
    frame::send(connection, Kind::Request, &request, &[]).map_err(|_| TargetLost)?;
    meanwhile();
    let answer = frame::receive(connection).map_err(|_| TargetLost)?;
    let reply = answer.decode().map_err(|_| TargetLost)?;
    Ok((reply, answer.payload))
}
