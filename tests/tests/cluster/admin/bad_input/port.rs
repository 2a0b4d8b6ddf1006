//! Malformed traffic sent to brickd's port, and foreign services listening on that port.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_proto::data::Hello;
use mortar_proto::frame::{HEADER_BYTES_MAX, Kind, MAGIC, PAYLOAD_BYTES_MAX, PREAMBLE_BYTES, send};
use tests::cluster::{Host, PORT, VOLUME};
use tests::raw_client::{client_hello, hello, primary_of};

use super::*;

const SOON: Duration = Duration::from_secs(20);
/// Time within which brickd must close a connection that violates the protocol or stalls.
const CLOSED_WITHIN: Duration = Duration::from_secs(30);

/// Asserts that brickd still serves mounts and commands.
fn assert_still_serving(cluster: &Cluster) {
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::write(mount.join("served"), "yes").unwrap();
    assert_eq!(fs::read_to_string(mount.join("served")).unwrap(), "yes");
    cluster.mortar("gfs01", "volume info v01").ok();
}

/// Sends `bytes` to brickd's port and asserts that brickd closes the connection. Any reply is
/// ignored.
fn assert_closed_after(host: &Host, bytes: &[u8]) {
    let mut stream = host.connect(SOON).unwrap();
    stream.set_read_timeout(Some(CLOSED_WITHIN)).unwrap();
    // brickd may close the connection in the middle of this write.
    let _ = stream.write_all(bytes);
    let mut output = Vec::new();
    match stream.read_to_end(&mut output) {
        Ok(_) => {}
        Err(error) => assert_eq!(
            error.kind(),
            std::io::ErrorKind::ConnectionReset,
            "brickd did not close the connection"
        ),
    }
}

fn valid_hello(cluster: &Cluster) -> Hello {
    let volume = cluster.volume(VOLUME);
    client_hello(&volume, primary_of(&volume), 4711)
}

#[test]
fn garbage_on_the_port_closes_the_connection() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    assert_closed_after(host, b"GET / HTTP/1.1\r\nHost: gfs01\r\n\r\n");
    assert_closed_after(host, &[0xff; 4096]);
    assert_closed_after(host, b"MRTX0000000000000000");
    let random: Vec<u8> = (0..100_000).map(|_| rand::random()).collect();
    assert_closed_after(host, &random);
    assert_still_serving(&cluster);
}

/// A connection that stalls after a valid protocol prefix must not occupy a thread forever. Peeking
/// at the partial data succeeds immediately, so the read timeout never fires.
#[test]
fn connection_that_stalls_after_its_first_bytes_is_closed() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    assert_closed_after(host, b"M");
    assert_closed_after(host, b"PRI");
    assert_closed_after(host, b"PRI * HTTP/2.0\r\n");
    assert_closed_after(host, b"GET /metrics HTTP/1.1\r\n");
    assert_still_serving(&cluster);
}

#[test]
fn handshake_that_trickles_in_is_cut_off() {
    const BYTE_INTERVAL: Duration = Duration::from_millis(200);
    let cluster = Cluster::one_host();
    let mut hello = Vec::new();
    send(&mut hello, Kind::Hello, &valid_hello(&cluster), &[]).unwrap();
    for opening in [hello, [&b"GET /"[..], &[b'a'; 80]].concat()] {
        let mut stream = cluster.host("gfs01").connect(SOON).unwrap();
        stream.write_all(&opening[..4]).unwrap();
        let sent = opening[4..].chunks(1).try_for_each(|byte| {
            std::thread::sleep(BYTE_INTERVAL);
            stream.write_all(byte)
        });
        assert!(sent.is_err(), "brickd waited for the whole handshake");
    }
}

#[test]
fn oversized_truncated_and_corrupt_frames_are_rejected() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    let preamble = |header: u32, payload: u32| {
        let mut bytes = [0u8; PREAMBLE_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = 1;
        bytes[5] = Kind::Hello as u8;
        bytes[8..12].copy_from_slice(&header.to_le_bytes());
        bytes[12..16].copy_from_slice(&payload.to_le_bytes());
        bytes
    };
    assert_closed_after(host, &preamble(u32::MAX, u32::MAX));
    assert_closed_after(host, &preamble(HEADER_BYTES_MAX as u32 + 1, 0));
    assert_closed_after(host, &preamble(0, PAYLOAD_BYTES_MAX as u32 + 1));
    let mut good = Vec::new();
    send(&mut good, Kind::Hello, &valid_hello(&cluster), &[]).unwrap();
    let mut altered = good.clone();
    *altered.last_mut().unwrap() ^= 1;
    assert_closed_after(host, &altered);
    let mut torn = host.connect(SOON).unwrap();
    torn.write_all(&good[..good.len() / 2]).unwrap();
    drop(torn);
    assert_still_serving(&cluster);
}

#[test]
fn a_hundred_idle_connections_do_not_block_clients() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    let silent: Vec<TcpStream> = (0..100).map(|_| host.connect(SOON).unwrap()).collect();
    assert_still_serving(&cluster);
    drop(silent);
}

#[test]
fn unsupported_wire_version_is_rejected() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    for version in [0, mortar_proto::wire::NEWEST + 1, u32::MAX] {
        let stream = host.connect(SOON).unwrap();
        let other = Hello {
            wire_version: version,
            ..valid_hello(&cluster)
        };
        if let Ok(reply) = hello(&stream, &other) {
            assert!(
                reply.refusal.contains("version"),
                "version {version}: {reply:?}"
            );
        }
    }
    let mut newer = Vec::new();
    send(&mut newer, Kind::Hello, &valid_hello(&cluster), &[]).unwrap();
    newer[4] += 1;
    assert_closed_after(host, &newer);
    assert_still_serving(&cluster);
}

#[test]
fn hello_for_an_unknown_brick_volume_or_role_is_rejected() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    let good = valid_hello(&cluster);
    let wrong = [
        Hello {
            to_brick: good.to_brick ^ 1,
            ..good.clone()
        },
        Hello {
            volume: vec![7; 16].into(),
            ..good.clone()
        },
        Hello {
            volume: vec![7; 3].into(),
            ..good.clone()
        },
        Hello {
            role: 99,
            ..good.clone()
        },
    ];
    for one in wrong {
        let stream = host.connect(SOON).unwrap();
        if let Ok(reply) = hello(&stream, &one) {
            assert!(!reply.refusal.is_empty(), "accepted: {one:?}");
        }
    }
    assert_still_serving(&cluster);
}

/// Runs `work` while a foreign service listens on gfs02's brickd port. The service sends a banner
/// on each connection, then keeps it open and ignores all input.
fn with_foreign_service(cluster: &Cluster, banner: &[u8], work: impl FnOnce()) {
    let host = cluster.host("gfs02");
    let address = SocketAddr::from((host.address, PORT));
    let listener = host.in_network(|| TcpListener::bind(address)).unwrap();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut open = Vec::new();
            for stream in listener.incoming() {
                if done.load(Ordering::Relaxed) {
                    break;
                }
                let mut stream = stream.unwrap();
                let _ = stream.write_all(banner);
                open.push(stream);
            }
        });
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        done.store(true, Ordering::Relaxed);
        // Wakes the listener.
        drop(host.in_network(|| TcpStream::connect(address)));
        worked.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

#[test]
fn probe_and_mount_fail_against_a_foreign_service() {
    let cluster = single_peer_cluster();
    for banner in [
        b"SSH-2.0-OpenSSH_9.2p1 Debian\r\n".as_slice(),
        b"",
        &[0xff; 64],
    ] {
        with_foreign_service(&cluster, banner, || {
            let output = cluster.mortar("gfs01", "peer probe gfs02").refused();
            assert!(output.contains("peer probe: failed: "), "{output}");
            let mount = cluster
                .host("client")
                .try_mount("gfs02:/v01", "mount-timeout=3");
            mount.err().expect("the mount should fail").refused();
        });
    }
    let status = cluster.mortar("gfs01", "peer status").ok();
    assert!(status.contains("Number of Peers: 0"), "{status}");
}
