//! Mount options that come from GlusterFS, and mounting before the servers are up.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::time::Duration;

use tests::cluster::{Cluster, wait_until};

#[test(also(Fuser))]
fn worm_allows_new_files_and_refuses_to_overwrite_or_remove_them() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "worm");
    fs::create_dir(mount.join("dir")).unwrap();
    let path = mount.join("file");
    let mut file = File::create(&path).unwrap();
    file.write_all(b"written once").unwrap();
    file.set_len(7).unwrap();
    drop(file);

    let attempts = [
        File::create(&path).map(drop),
        File::options().append(true).open(&path).map(drop),
        fs::rename(&path, mount.join("other")),
        fs::remove_file(&path),
        fs::remove_dir(mount.join("dir")),
    ];
    let errors = attempts.map(|result| result.err().map(|error| error.kind()));
    assert_eq!(errors, [Some(ErrorKind::ReadOnlyFilesystem); 5]);
    assert_eq!(fs::read_to_string(&path).unwrap(), "written");
}

#[test]
fn enable_ino32_gives_equal_32_bit_numbers_in_stat_and_readdir() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "enable-ino32,oom-score-adj=200");
    for number in 0..20 {
        File::create(mount.join(number.to_string())).unwrap();
    }
    let entries = fs::read_dir(mount.path()).unwrap().map(Result::unwrap);
    let numbers = entries.map(|it| (it.ino(), it.metadata().unwrap().ino()));
    let is_narrow = |&(listed, stat): &(u64, u64)| listed == stat && stat <= u32::MAX.into();
    assert_eq!(numbers.filter(is_narrow).count(), 20);

    let score = fs::read_to_string(format!("/proc/{}/oom_score_adj", mount.pid()));
    assert_eq!(score.unwrap(), "200\n");
}

#[test]
fn a_mount_waits_for_servers_that_start_later() {
    let cluster = Cluster::one_host();
    let (server, client) = (cluster.host("gfs01"), cluster.host("client"));
    server.stop_brickd();
    std::thread::scope(|scope| {
        let mounting = scope.spawn(|| client.mount("gfs01:/v01", ""));
        wait_until(Duration::from_secs(20), "the client retries", || {
            let mut logs = client.logs().into_iter().flat_map(fs::read_to_string);
            logs.any(|log| log.contains("retrying for up to 30 s"))
        });
        server.start_brickd();
        let mount = mounting.join().unwrap();
        fs::write(mount.join("file"), "mounted").unwrap();
    });
}
