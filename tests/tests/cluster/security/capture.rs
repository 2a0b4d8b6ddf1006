//! What a packet capture of the hosts' links reveals.

use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::net::{AddressFamily, RecvFlags, SocketType, eth, recv, socket};
use tests::cluster::{Cluster, VOLUME};

use super::SOURCE;

const NAME: &str = "confidential-name";
const CONTENT: &str = "confidential-content";
const REPEATS: usize = 10_000;
/// The socket buffers hold the whole capture.
const CAPTURE_BYTES_MAX: libc::c_int = 256 << 20;

fn packet_socket() -> OwnedFd {
    let socket = socket(AddressFamily::PACKET, SocketType::RAW, Some(eth::ALL)).unwrap();
    let size = CAPTURE_BYTES_MAX;
    // SAFETY: the option's value is the four bytes of `size`.
    let set = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVBUFFORCE,
            (&raw const size).cast(),
            4,
        )
    };
    assert_eq!(set, 0);
    socket
}

/// Writes, replicates, relays, heals, checks and reads files. Returns whether the packets contain the
/// name and the content.
fn captured(cluster: &Cluster, round: &str) -> [bool; 2] {
    let sockets = Vec::from_iter(
        cluster
            .hosts()
            .iter()
            .map(|it| it.in_network(packet_socket)),
    );
    let (mount, content) = (
        cluster.mount("client", SOURCE, "direct-io-mode=enable"),
        CONTENT.repeat(REPEATS),
    );
    let write_and_read = |step: &str| {
        let path = mount.join(format!("{NAME}-{round}-{step}"));
        fs::write(&path, &content).unwrap();
        assert!(fs::read_to_string(path).unwrap() == content);
    };
    write_and_read("replicated");
    let backup = cluster.backup(VOLUME);
    backup.kill_brickd();
    write_and_read("healed");
    cluster.mortar("gfs03", "volume heal v01 info");
    backup.start_brickd();
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    cluster.host("client").drop_between(cluster.primary(VOLUME));
    write_and_read("relayed");
    cluster
        .hosts()
        .iter()
        .for_each(|it| it.clear_packet_filters());

    let (mut all, mut packet) = (Vec::new(), vec![0; 1 << 17]);
    for socket in sockets {
        while let Ok((length, _)) = recv(&socket, &mut packet[..], RecvFlags::DONTWAIT) {
            all.extend(&packet[..length]);
        }
    }
    assert!(
        all.len() > 20 * content.len(),
        "only {} bytes were captured",
        all.len()
    );
    [NAME, CONTENT].map(|it| String::from_utf8_lossy(&all).contains(it))
}

#[test(long)]
fn capture_holds_names_and_content_only_until_the_pool_is_secured() {
    let cluster = Cluster::three_peers();
    assert_eq!(captured(&cluster, "open"), [true; 2]);
    cluster.secure();
    assert_eq!(captured(&cluster, "secured"), [false; 2]);
}
