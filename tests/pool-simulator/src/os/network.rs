//! TCP between simulated hosts, with latency, partitions, timeouts and resets.
//!
//! Nothing here is preempted, so the lock is never contended.

mod socket;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use mortar_sys::net::{AsyncStream, Listener, Stream, TcpStream};

use super::Host;
use super::scheduler::{self, Process};
use super::steps::{self, Step};
use crate::random::Random;
use socket::Socket;

/// A lost packet is first sent again after this time. As in Linux, each further loss doubles it.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// Interval at which a lost SYN is sent again.
const SYN_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the keepalive timers are checked.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Linux gives up on a connection attempt after this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(127);
/// More than two lease terms.
const CONGESTION_DELAY_MAX_MS: u64 = 1_300;
/// The most that a [`NarrowPath`] lets through in one packet.
const NARROW_PACKET_BYTES_MAX: usize = 1_400;

/// One end of a connection. The two ends differ in the lowest bit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct EndId(u64);

impl EndId {
    fn peer(self) -> EndId {
        EndId(self.0 ^ 1)
    }
}

enum Packet {
    Data(Vec<u8>),
    Fin,
    Reset,
}

impl Packet {
    fn is_large(&self) -> bool {
        matches!(self, Packet::Data(it) if it.len() > NARROW_PACKET_BYTES_MAX)
    }
}

struct End {
    process: Process,
    local: SocketAddr,
    remote: SocketAddr,
    /// Each packet with the time at which it was sent.
    in_flight: VecDeque<(Duration, Packet)>,
    received: VecDeque<u8>,
    is_at_eof: bool,
    has_sent_data: bool,
    has_sent_fin: bool,
    is_closed: bool,
    error: Option<ErrorKind>,
    user_timeout: Option<Duration>,
    keepalive_timeout: Option<Duration>,
    last_reached: Duration,
    changed: Arc<Condvar>,
    reader: Option<Waker>,
}

struct Port {
    process: Process,
    backlog: VecDeque<EndId>,
    changed: Arc<Condvar>,
}

struct Network {
    random: Random,
    latency_us: u64,
    connections: u64,
    ends: BTreeMap<EndId, End>,
    ports: BTreeMap<SocketAddr, Port>,
    /// When each end next tries to deliver its packets.
    deliveries: BTreeSet<(Duration, EndId)>,
    /// The directions in which packets are dropped, once for each fault that drops them.
    cuts: Vec<(IpAddr, IpAddr)>,
    /// The directions in which a firewall refuses new connections.
    rejections: Vec<(IpAddr, IpAddr)>,
    /// The hosts of which some packets are late.
    congested: Vec<IpAddr>,
    /// The processes whose large packets are dropped.
    narrow: Vec<Process>,
    /// A host, and the time that its packets take in each direction.
    distant: Option<(IpAddr, Duration)>,
    /// A host, and the extra time that its packets take once a connection has been greeted.
    delayed: Option<(IpAddr, Duration)>,
    /// One direction between two hosts, and the extra time that its packets take.
    slow_link: Option<([IpAddr; 2], Duration)>,
    /// The bytes that each host has sent.
    sent_bytes: BTreeMap<IpAddr, u64>,
    /// How many more packets of at least which size [`wait_for_packets`] awaits.
    awaited: (u64, usize),
    /// Woken when the lock is released, because waking a task may close its sockets.
    to_wake: Vec<Waker>,
}

static NETWORK: Mutex<Network> = Mutex::new(Network {
    random: Random::new(0),
    latency_us: 0,
    connections: 0,
    ends: BTreeMap::new(),
    ports: BTreeMap::new(),
    deliveries: BTreeSet::new(),
    cuts: Vec::new(),
    rejections: Vec::new(),
    congested: Vec::new(),
    narrow: Vec::new(),
    distant: None,
    delayed: None,
    slow_link: None,
    sent_bytes: BTreeMap::new(),
    awaited: (0, 0),
    to_wake: Vec::new(),
});
static SCHEDULED: Condvar = Condvar::new();
static AWAITED_SENT: Condvar = Condvar::new();

fn lock() -> MutexGuard<'static, Network> {
    NETWORK.lock().unwrap()
}

pub fn address_of(host: Host) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, 10 + host.0 as u8).into()
}

pub fn start(mut random: Random) {
    let mut network = lock();
    network.latency_us = random.pick(&[30, 200, 2_000]);
    network.random = random;
    std::thread::spawn(deliver_forever);
}

/// Replaces the one-way latency that the seed has drawn.
pub fn set_latency(latency: Duration) {
    lock().latency_us = latency.as_micros() as u64;
}

/// Returns the shortest round trip between two hosts.
pub fn round_trip() -> Duration {
    2 * Duration::from_micros(lock().latency_us)
}

fn deliver_forever() {
    let mut next_probe = Duration::ZERO;
    loop {
        let (mut network, now) = (lock(), scheduler::now());
        while network.deliveries.first().is_some_and(|it| it.0 <= now) {
            let (_, id) = network.deliveries.pop_first().unwrap();
            network.deliver(id, now);
        }
        if now >= next_probe {
            network.probe(now);
            next_probe = now + PROBE_INTERVAL;
        }
        let to_wake = std::mem::take(&mut network.to_wake);
        if to_wake.is_empty() {
            let next = network.deliveries.first().map_or(next_probe, |it| it.0);
            drop(SCHEDULED.wait_timeout(network, next.min(next_probe) - now));
        } else {
            drop(network);
            to_wake.into_iter().for_each(Waker::wake);
        }
    }
}

impl Network {
    fn end(&mut self, id: EndId) -> &mut End {
        self.ends.get_mut(&id).expect("the socket is open")
    }

    fn latency(&mut self) -> Duration {
        let spread = if self.random.percent(1) { 10 } else { 2 };
        Duration::from_micros(
            self.random
                .within(self.latency_us..spread * self.latency_us),
        )
    }

    fn distance(&self, id: EndId) -> Duration {
        let End { local, remote, .. } = self.ends[&id];
        self.distant
            .filter(|it| (it.0 == local.ip()) != (it.0 == remote.ip()))
            .map_or(Duration::ZERO, |it| it.1)
    }

    fn is_cut(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.cuts.contains(&(from.ip(), to.ip()))
    }

    fn schedule(&mut self, id: EndId, at: Duration) {
        if self.deliveries.first().is_none_or(|it| at < it.0) {
            SCHEDULED.notify_one();
        }
        self.deliveries.insert((at, id));
    }

    fn send(&mut self, id: EndId, packet: Packet) {
        steps::record(Step::Packet);
        let (now, mut latency) = (scheduler::now(), self.latency());
        let hosts = [self.end(id).local.ip(), self.end(id).remote.ip()];
        if hosts.iter().any(|it| self.congested.contains(it)) && self.random.percent(25) {
            latency += self.random.millis(0..CONGESTION_DELAY_MAX_MS);
        }
        if let Packet::Data(data) = &packet {
            *self.sent_bytes.entry(hosts[0]).or_default() += data.len() as u64;
        }
        latency += self.distance(id);
        latency += self
            .slow_link
            .filter(|it| it.0 == hosts)
            .map_or(Duration::ZERO, |it| it.1);
        if std::mem::replace(&mut self.end(id).has_sent_data, true)
            && let Some((_, delay)) = self.delayed.filter(|it| it.0 == hosts[0])
        {
            latency += delay;
        }
        if let (Packet::Data(data), (1.., len_min)) = (&packet, self.awaited)
            && data.len() >= len_min
        {
            self.awaited.0 -= 1;
            AWAITED_SENT.notify_all();
        }
        let end = self.end(id);
        end.in_flight.push_back((now, packet));
        if end.in_flight.len() == 1 {
            self.schedule(id, now + latency);
        }
    }

    fn notify(&mut self, id: EndId) {
        let end = self.end(id);
        end.changed.notify_all();
        let reader = end.reader.take();
        self.to_wake.extend(reader);
    }

    fn fail(&mut self, id: EndId, error: ErrorKind) {
        let end = self.end(id);
        end.error.get_or_insert(error);
        end.in_flight.clear();
        self.notify(id);
    }

    fn deliver(&mut self, id: EndId, now: Duration) {
        let Some(end) = self.ends.get(&id) else {
            return;
        };
        let Some((sent_at, first)) = end.in_flight.front() else {
            return;
        };
        let is_narrow = self.narrow.contains(&end.process);
        let is_dropped = |packet: &Packet| is_narrow && packet.is_large();
        let is_peer_open = self
            .ends
            .get(&id.peer())
            .is_some_and(|it| !it.is_closed && it.error.is_none());
        if self.is_cut(end.local, end.remote)
            || is_dropped(first)
            || (!is_peer_open && self.is_cut(end.remote, end.local))
        {
            let deadline = end.user_timeout.map_or(Duration::MAX, |it| *sent_at + it);
            let backoff = RETRANSMIT_TIMEOUT + (now - *sent_at);
            match now >= deadline {
                true => self.fail(id, ErrorKind::TimedOut),
                false => self.schedule(id, deadline.min(now + backoff)),
            }
            return;
        }
        let distance = self.distance(id);
        if let Some((sent_at, _)) = self.ends[&id]
            .in_flight
            .iter()
            .find(|it| it.0 + distance > now)
        {
            self.schedule(id, *sent_at + distance);
        }
        while let Some((_, packet)) = self
            .end(id)
            .in_flight
            .pop_front_if(|it| it.0 + distance <= now && !is_dropped(&it.1))
        {
            match (packet, is_peer_open) {
                (Packet::Data(bytes), true) => self.end(id.peer()).received.extend(&bytes),
                (Packet::Fin, true) => self.end(id.peer()).is_at_eof = true,
                (Packet::Reset, true) => self.fail(id.peer(), ErrorKind::ConnectionReset),
                (Packet::Data(_), false) => self.fail(id, ErrorKind::ConnectionReset),
                (Packet::Fin | Packet::Reset, false) => {}
            }
        }
        if self
            .end(id)
            .in_flight
            .front()
            .is_some_and(|it| is_dropped(&it.1))
        {
            self.schedule(id, now + RETRANSMIT_TIMEOUT);
        }
        if is_peer_open {
            self.notify(id.peer());
        }
    }

    /// Sends keepalive probes, and forgets closed ends.
    fn probe(&mut self, now: Duration) {
        self.ends
            .retain(|_, end| !end.is_closed || !end.in_flight.is_empty());
        for id in Vec::from_iter(self.ends.keys().copied()) {
            let end = &self.ends[&id];
            let Some(timeout) = end.keepalive_timeout.filter(|_| end.error.is_none()) else {
                continue;
            };
            let timeout = end.user_timeout.unwrap_or(timeout);
            if self.is_cut(end.local, end.remote) || self.is_cut(end.remote, end.local) {
                if now > end.last_reached + timeout {
                    self.fail(id, ErrorKind::TimedOut);
                }
            } else if self
                .ends
                .get(&id.peer())
                .is_none_or(|it| it.error.is_some())
                && !end.is_at_eof
            {
                self.fail(id, ErrorKind::ConnectionReset);
            } else {
                self.end(id).last_reached = now;
            }
        }
    }

    fn close(&mut self, id: EndId) {
        let end = self.end(id);
        end.is_closed = true;
        if end.error.is_none() {
            let last = if end.received.is_empty() {
                Packet::Fin
            } else {
                Packet::Reset
            };
            self.send(id, last);
        }
    }

    /// Completes a handshake, unless a packet is lost.
    fn handshake(&mut self, remote: SocketAddr) -> Option<io::Result<Socket>> {
        let process = Process::current();
        self.connections += 1;
        let local_port = 30_000 + (self.connections % 30_000) as u16;
        let local = SocketAddr::new(address_of(process.host()), local_port);
        if self.rejections.contains(&(local.ip(), remote.ip())) {
            return Some(Err(ErrorKind::ConnectionRefused.into()));
        }
        if self.is_cut(local, remote) || self.is_cut(remote, local) {
            return None;
        }
        let Some(port) = self.ports.get_mut(&remote) else {
            return Some(Err(ErrorKind::ConnectionRefused.into()));
        };
        let id = EndId(2 * self.connections);
        port.backlog.push_back(id.peer());
        port.changed.notify_all();
        self.ends
            .insert(id.peer(), End::new(port.process, remote, local));
        self.ends.insert(id, End::new(process, local, remote));
        Some(Ok(Socket::new(id)))
    }

    /// Closes the ports of `process`, and returns its open ends.
    fn abandon(&mut self, process: Process) -> Vec<EndId> {
        self.ports.retain(|_, port| port.process != process);
        let own = self
            .ends
            .iter_mut()
            .filter(|it| it.1.process == process && !it.1.is_closed);
        Vec::from_iter(own.map(|(id, end)| {
            std::mem::forget(end.reader.take());
            *id
        }))
    }
}

impl End {
    fn new(process: Process, local: SocketAddr, remote: SocketAddr) -> Self {
        End {
            process,
            local,
            remote,
            in_flight: VecDeque::new(),
            received: VecDeque::new(),
            is_at_eof: false,
            has_sent_data: false,
            has_sent_fin: false,
            is_closed: false,
            error: None,
            user_timeout: None,
            keepalive_timeout: None,
            last_reached: scheduler::now(),
            changed: Arc::default(),
            reader: None,
        }
    }
}

/// Closes the sockets of a process that has died.
pub fn close_sockets(process: Process) {
    let mut network = lock();
    for id in network.abandon(process) {
        network.close(id);
    }
}

/// Drops the sockets of a process whose host has lost power. Their peers are not told.
pub fn drop_sockets(process: Process) {
    let mut network = lock();
    for id in network.abandon(process) {
        network.ends.remove(&id);
    }
}

/// Resets the connections on which `from` has packets on their way to `to`. Those packets are lost.
pub fn reset_busy_connections(from: Host, to: Host) {
    let mut network = lock();
    let is_busy = |end: &End| {
        (end.local.ip(), end.remote.ip()) == (address_of(from), address_of(to))
            && !end.in_flight.is_empty()
    };
    let busy = network.ends.iter().filter(|it| is_busy(it.1));
    for id in Vec::from_iter(busy.flat_map(|it| [*it.0, it.0.peer()])) {
        if network.ends.contains_key(&id) {
            network.fail(id, ErrorKind::ConnectionReset);
        }
    }
    let to_wake = std::mem::take(&mut network.to_wake);
    drop(network);
    to_wake.into_iter().for_each(Waker::wake);
}

/// Blocks until `count` more packets of at least `len_min` bytes have been sent, or for `timeout`.
pub fn wait_for_packets(count: u64, len_min: usize, timeout: Duration) {
    let mut network = lock();
    network.awaited = (count, len_min);
    drop(AWAITED_SENT.wait_timeout_while(network, timeout, |it| it.awaited.0 > 0));
}

/// Returns how many bytes `host` has sent, also to itself.
pub fn bytes_sent_by(host: Host) -> u64 {
    lock()
        .sent_bytes
        .get(&address_of(host))
        .copied()
        .unwrap_or(0)
}

/// Lengthens every round trip between `host` and the others.
pub fn move_away(host: Host, round_trip: Duration) {
    lock().distant = Some((address_of(host), round_trip / 2));
}

/// Delays the packets that `host` sends from now on, except the first one of each connection.
pub fn delay_requests(host: Host, delay: Duration) {
    lock().delayed = Some((address_of(host), delay));
}

/// Delays the packets from the first of `hosts` to the second.
pub fn slow_down_link(hosts: [Host; 2], delay: Duration) {
    lock().slow_link = Some((hosts.map(address_of), delay));
}

/// Runs `work` while a quarter of the packets from and to `host` are late.
pub fn while_congested(host: Host, work: impl FnOnce()) {
    lock().congested.push(address_of(host));
    work();
    let congested = &mut lock().congested;
    congested.swap_remove(
        congested
            .iter()
            .position(|it| *it == address_of(host))
            .unwrap(),
    );
}

/// Drops all packets in some directions, until this value is dropped.
pub struct Cut(Vec<(IpAddr, IpAddr)>);

impl Cut {
    pub fn new(directions: impl IntoIterator<Item = (Host, Host)>) -> Self {
        let directions = directions.into_iter().filter(|(from, to)| from != to);
        let cuts = Vec::from_iter(directions.map(|(from, to)| (address_of(from), address_of(to))));
        lock().cuts.extend(&cuts);
        Cut(cuts)
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        let cuts = &mut lock().cuts;
        for cut in &self.0 {
            cuts.remove(cuts.iter().position(|it| it == cut).unwrap());
        }
    }
}

/// Runs `work` while a firewall between two hosts refuses new connections, and drops all other packets.
pub fn while_rejected([one, other]: [Host; 2], work: impl FnOnce()) {
    let cut = Cut::new([(one, other), (other, one)]);
    lock().rejections.clone_from(&cut.0);
    work();
    lock().rejections.clear();
}

/// Drops the large packets that a process sends, as a wrong MTU does, until this value is dropped.
pub struct NarrowPath(Process);

impl NarrowPath {
    pub fn new(process: Process) -> Self {
        lock().narrow.push(process);
        NarrowPath(process)
    }
}

impl Drop for NarrowPath {
    fn drop(&mut self) {
        lock().narrow.retain(|it| *it != self.0);
    }
}

struct OpenPort(SocketAddr, Arc<Condvar>);

impl Listener for OpenPort {
    fn accept(&self) -> io::Result<TcpStream> {
        let mut network = lock();
        loop {
            match network
                .ports
                .get_mut(&self.0)
                .and_then(|it| it.backlog.pop_front())
            {
                Some(id) => return Ok(TcpStream(Box::new(Socket::new(id)))),
                None => network = self.1.wait(network).unwrap(),
            }
        }
    }
}

pub fn listen(address: SocketAddr) -> Box<dyn Listener> {
    let changed = Arc::<Condvar>::default();
    let port = Port {
        process: Process::current(),
        backlog: VecDeque::new(),
        changed: changed.clone(),
    };
    lock().ports.insert(address, port);
    Box::new(OpenPort(address, changed))
}

pub fn connect(to: SocketAddr, timeout: Duration) -> io::Result<Box<dyn Stream>> {
    let deadline = scheduler::now() + timeout;
    let mut delay = 2 * lock().latency();
    while scheduler::now() < deadline {
        scheduler::sleep(delay.min(deadline - scheduler::now()));
        if let Some(socket) = lock().handshake(to) {
            return Ok(Box::new(socket?));
        }
        delay = SYN_INTERVAL;
    }
    Err(ErrorKind::TimedOut.into())
}

pub async fn connect_async(
    to: SocketAddr,
    timeout: Option<Duration>,
) -> io::Result<Box<dyn AsyncStream>> {
    let deadline = scheduler::now() + timeout.unwrap_or(CONNECT_TIMEOUT);
    let mut delay = 2 * lock().latency();
    while scheduler::now() < deadline {
        tokio::time::sleep(delay.min(deadline - scheduler::now())).await;
        if let Some(socket) = lock().handshake(to) {
            return Ok(Box::new(socket?));
        }
        delay = SYN_INTERVAL;
    }
    Err(ErrorKind::TimedOut.into())
}
