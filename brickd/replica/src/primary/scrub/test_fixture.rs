//! Test fixture: an in-process primary on a real brick, and other replicas that it can query.

use std::collections::HashMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use brickd_repair::heal::scrub::Scrub;
use brickd_store::brick::{Brick, BrickIdentity, HealSource, Reserve, Store};
use bytes::Bytes;
use mortar_common::ids::GfidGenerator;
use mortar_common::placement::name_slot;
use mortar_common::{BrickId, Gfid, Incarnation, StillWanted, VolumeId};
use mortar_net::Socket;
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    self, Change, CreateStep, EpochRef, Hello, Request, Role as HelloRole, SetAttrStep, Time,
    WriteStep, link_message,
};
use mortar_proto::frame::{self, FrameError};
use mortar_proto::registry::{Epoch, Limits};
use mortar_proto::service_locks::ServiceLockStanding;
use mortar_sys::Mutex;

use super::Scrubber;
use crate::clients::privilege::Privilege;
use crate::core::{ProposalOutcome, RegistryView, Role, Siblings, Timing, VotingMode};
use crate::{NotServed, Ports, Replica, ReplicaSettings, RequestHandler};

pub const ME: BrickId = BrickId(1);
pub const OTHER: BrickId = BrickId(2);
pub const THIRD: BrickId = BrickId(3);
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Fake ports: a single-node registry and connections to the other replicas of the set.
struct FakePorts {
    me: BrickId,
    epoch: Mutex<Epoch>,
    others: Mutex<HashMap<BrickId, Arc<Replica>>>,
}

impl FakePorts {
    fn view(&self) -> RegistryView {
        RegistryView {
            synced: 0,
            restores: Vec::new(),
            last_in_sync: Vec::new(),
            epoch: self.epoch.lock().clone(),
            ancestry: Vec::new(),
            bricks: vec![self.me],
            votes: VotingMode::Quorum,
            linearizable: true,
        }
    }
}

impl Ports for FakePorts {
    fn propose(&self, _: EpochRef, next: &Epoch, _: &[Epoch], _: StillWanted) -> ProposalOutcome {
        *self.epoch.lock() = next.clone();
        ProposalOutcome::Committed
    }
    fn read_registry(&self) -> Option<RegistryView> {
        Some(self.view())
    }
    fn connect(&self, to: BrickId, hello: Hello) -> Result<(Socket, Hello), FrameError> {
        let other = self.others.lock().get(&to).cloned();
        let other = other.ok_or(FrameError::Closed)?;
        assert_eq!(
            hello.role(),
            HelloRole::Peer,
            "the fixture supports only peer queries"
        );
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut here = std::net::TcpStream::connect(listener.local_addr()?)?;
        let (there, _) = listener.accept()?;
        // The thread exits when the connection closes.
        std::thread::spawn(move || serve_to_end(&other, there, hello));
        let greeting = frame::receive(&mut here)?.decode()?;
        Ok((here.into(), greeting))
    }
    fn send(&self, _: BrickId, _: link_message::What) {}
    fn last_in_sync(&self, _: BrickId, _: u64) -> Option<EpochRef> {
        None
    }
    fn bricks(&self) -> Vec<BrickId> {
        vec![ME, OTHER, THIRD]
    }
    fn name_of(&self, brick: BrickId) -> String {
        brick.to_string()
    }
    fn auto_merges_split_brain(&self) -> bool {
        false
    }
    fn wall_clocks_of_peers(&self) -> Option<Vec<std::time::SystemTime>> {
        None
    }
    fn standing_of(&self, _: mortar_proto::data::ServiceLockRef) -> ServiceLockStanding {
        ServiceLockStanding::Foreign
    }
    fn siblings(&self) -> Siblings {
        Siblings::None
    }
    fn notify_siblings(&self) {}
}

/// Stands in for the distribution layer, and serves no request of a client.
pub struct NoClients;

impl RequestHandler for NoClients {
    fn owns(&self, _: Gfid, _: &mortar_proto::data::Object) -> bool {
        true
    }

    fn layout_version(&self) -> u64 {
        0
    }
    fn handle(
        &self,
        _: &Request,
        _: Bytes,
        _: &mut Vec<u8>,
    ) -> Result<Vec<data::Result>, NotServed> {
        Err(NotServed::not_ready("the fixture serves no clients"))
    }
}

/// A running replica and its brick.
pub struct TestReplica {
    pub replica: Arc<Replica>,
    pub brick: Arc<Brick>,
    ports: Arc<FakePorts>,
    _dir: tempfile::TempDir,
}

impl TestReplica {
    /// Starts a replica that its fake registry lists as the set's only member, and waits until it
    /// is primary.
    pub fn new(me: BrickId, reserve: Reserve) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("brick");
        let identity = BrickIdentity {
            volume: VolumeId([9; 16]),
            volume_name: "vol".to_owned(),
            brick: me,
            set: 0,
        };
        Brick::initialize(&path, &identity, true).unwrap();
        let brick = Arc::new(Brick::open(&path, &identity, reserve).unwrap());
        let ports = Arc::new(FakePorts {
            me,
            epoch: Mutex::default(),
            others: Mutex::default(),
        });
        let setting = ReplicaSettings {
            bitrot: brickd_options::Bitrot::Off,
            me,
            incarnation: Incarnation(me.0 * 11),
            volume: identity.volume,
            volume_name: identity.volume_name,
            set: 0,
            brick_dir: path,
            timing: Timing::default(),
        };
        let store: Arc<dyn HealSource> = brick.clone();
        let replica = Replica::start(
            setting,
            Limits::default(),
            store,
            ports.clone(),
            Some(ports.view()),
        );
        wait_until("the replica is primary", || {
            replica.role().0 == Role::Primary
        });
        TestReplica {
            replica,
            brick,
            ports,
            _dir: dir,
        }
    }

    /// Starts a primary that can scrub against `others`.
    pub fn with_others(others: &[&TestReplica]) -> Self {
        TestReplica::new(ME, Reserve::default()).connected_to(others)
    }

    /// Makes `others` reachable for scrubs, and starts tracking the changes that they could miss.
    pub fn connected_to(self, others: &[&TestReplica]) -> Self {
        for other in others {
            let id = other.replica.setting().me;
            let replica = Arc::clone(&other.replica);
            self.ports.others.lock().insert(id, replica);
        }
        for id in [OTHER, THIRD] {
            self.replica.heal_tracker.on_partner_in_sync(id);
            self.replica.heal_tracker.track_partner(id, 0);
        }
        self
    }

    /// Returns a scrubber that compares this replica with the connected ones.
    pub fn scrubber(&self) -> Scrubber<'_> {
        let mut others: Vec<BrickId> = self.ports.others.lock().keys().copied().collect();
        others.sort_unstable();
        Scrubber::new(
            &self.replica,
            Arc::<Scrub>::default(),
            self.replica.role().1.id,
            others,
        )
    }

    /// Creates a file of `size` bytes directly on the brick, bypassing replication. `parts` lists
    /// the offsets and data to write.
    pub fn create_file(&self, gfid: Gfid, size: u64, parts: &[(u64, &[u8])]) {
        let create = CreateStep {
            parent: Some(Gfid::ROOT),
            name: Bytes::from_static(NAME),
            gfid: Some(gfid),
            mode: libc::S_IFREG | 0o644,
            ..Default::default()
        };
        self.apply(Step::Create(create), &[]);
        for (offset, bytes) in parts {
            let write = WriteStep {
                gfid: Some(gfid),
                offset: *offset,
                len: bytes.len() as u32,
                ..Default::default()
            };
            self.apply(Step::Write(write), bytes);
        }
        let set = SetAttrStep {
            gfid: Some(gfid),
            size: Some(size),
            mtime: Some(time(5)),
            ..Default::default()
        };
        self.apply(Step::Setattr(set), &[]);
    }

    pub fn apply(&self, step: Step, payload: &[u8]) {
        apply(&self.brick, step, payload);
    }

    pub fn read(&self, gfid: Gfid, offset: u64, len: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.brick.read(gfid, offset, len, &mut bytes).unwrap();
        bytes
    }
}

fn apply(brick: &Brick, step: Step, payload: &[u8]) {
    let change = Change {
        number: 1,
        time: Some(time(1)),
        step: Some(step),
        ..Default::default()
    };
    brick.apply(&change, payload).unwrap();
}

impl Drop for TestReplica {
    fn drop(&mut self) {
        self.replica.halt();
        self.ports.others.lock().clear();
        self.replica.finish_stop();
    }
}

/// The name of the file that [`TestReplica::create_file`] creates.
const NAME: &[u8] = b"file";

pub fn file() -> Gfid {
    GfidGenerator::default().generate(name_slot(Gfid::ROOT, NAME))
}

fn time(after: i64) -> Time {
    Time {
        secs: 1_600_000_000 + after,
        nanos: 0,
    }
}

#[track_caller]
pub fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !done() {
        assert!(
            begin.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT:?} waiting until {what}"
        );
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Serves `socket` on this thread until it closes.
pub fn serve_to_end(replica: &Replica, socket: std::net::TcpStream, hello: Hello) {
    let rights = (Privilege::Peer, Default::default());
    let Ok(Some(mut connection)) = replica.accept(socket.into(), hello, rights) else {
        return;
    };
    let quiet = std::time::Duration::from_secs(1);
    while let Ok(crate::Pause::Quiet) = replica.serve(&mut connection, &NoClients, quiet) {}
}
