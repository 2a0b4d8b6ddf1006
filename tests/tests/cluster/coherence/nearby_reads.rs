//! A mount beside a backup reads from it.

use std::fs;
use std::os::unix::fs::FileExt;

use tests::cluster::{Cluster, VOLUME};

#[test(guarantee)]
fn a_mount_beside_a_backup_reads_without_the_network_and_stays_coherent() {
    const FILE_BYTES: usize = 64 << 20;
    let cluster = Cluster::three_peers_and(2, &["client"]);
    let primary = cluster.primary(VOLUME);
    let hosts = ["gfs01", "gfs02"].map(|it| cluster.host(it));
    let backup = hosts
        .into_iter()
        .find(|it| !std::ptr::eq(*it, primary))
        .unwrap();
    let (near, far) = (
        backup.mount("gfs01:/v01", ""),
        cluster.mount("client", "gfs01:/v01", ""),
    );
    let mut content = Vec::from_iter((0..FILE_BYTES).map(|it| (it / 4_093) as u8));
    fs::write(far.join("file"), &content).unwrap();

    let before = backup.network_bytes().0;
    assert!(fs::read(near.join("file")).unwrap() == content);
    let received = backup.network_bytes().0 - before;
    assert!(received <= FILE_BYTES as u64 / 50, "{received} bytes");

    let writer = fs::File::options()
        .write(true)
        .open(far.join("file"))
        .unwrap();
    writer.write_all_at(b"changed", 1 << 20).unwrap();
    content[1 << 20..][..7].copy_from_slice(b"changed");
    assert!(fs::read(near.join("file")).unwrap() == content);
}
