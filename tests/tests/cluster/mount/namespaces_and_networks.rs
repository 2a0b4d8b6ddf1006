//! Clients that reach the peers at different addresses than the peers use for each other, and
//! mounts in another process's mount namespace.

use std::fs;
use std::process::Command;
use std::time::Duration;

use tests::cluster::{Cluster, RunningCommand, program, run, wait_until};

const SOON: Duration = Duration::from_secs(30);

#[test]
fn a_client_on_another_network_mounts_and_fails_over() {
    let cluster = Cluster::two_hosts();
    // 198.18.0.0/15 is reserved for network testing, and no traffic leaves the cluster.
    for (host, address) in [
        ("gfs01", "198.18.7.1/24"),
        ("gfs02", "198.18.7.2/24"),
        ("client", "198.18.7.9/24"),
    ] {
        let host = cluster.host(host);
        host.run(&format!("ip address add {address} dev eth0"), SOON)
            .ok();
    }
    let client = cluster.host("client");
    let own = client.address;
    client
        .run(&format!("ip address del {own}/24 dev eth0"), SOON)
        .ok();
    let mount = client.mount("198.18.7.1,198.18.7.2:/v01", "");
    fs::write(mount.join("file"), "x").unwrap();
    for host in ["gfs01", "gfs02"] {
        cluster.host(host).kill_brickd();
        fs::write(mount.join(host), "while it is gone").unwrap();
        cluster.host(host).start_brickd();
        cluster.wait_healed("v01");
    }
    assert_eq!(fs::read_to_string(mount.join("file")).unwrap(), "x");
    mount.unmount();
}

#[test]
fn volume_is_mounted_in_the_requested_mount_namespace() {
    let cluster = Cluster::two_hosts();
    let client = cluster.host("client");
    let point = cluster.scratch_dir("elsewhere");
    let mut other = Command::new("unshare");
    other.args(["--mount", "--propagation", "private", "sleep", "600"]);
    let other = RunningCommand::start(other);
    let namespace = format!("/proc/{}/ns/mnt", other.pid());
    wait_until(SOON, "the other mount namespace exists", || {
        fs::read_link(&namespace).ok() != fs::read_link("/proc/self/ns/mnt").ok()
    });
    let mut mount = client.command(program("mount-mortar"));
    let log = client.dir.join("log/elsewhere.log");
    mount
        .arg("gfs01,gfs02:/v01")
        .arg(&point)
        .args(["-N", &other.pid().to_string()])
        .args(["-o", &format!("log-file={}", log.display())]);
    run(mount, SOON).ok();
    let there = |script: &str| {
        let mut command = Command::new("nsenter");
        command.arg(format!("--mount={namespace}"));
        command.args(["sh", "-c", script]);
        run(command, SOON)
    };
    let at = point.display();
    there(&format!("mountpoint -q {at} && echo there >{at}/file")).ok();
    assert_eq!(
        fs::read_dir(&point).unwrap().count(),
        0,
        "the volume was mounted in the test's own namespace"
    );
    there(&format!("umount {at}")).ok();
    let mut here = client.command(program("mount-mortar"));
    here.arg("gfs01:/v01").arg(&point).args(["-N", "0"]);
    let output = run(here, SOON).refused();
    assert!(output.contains("mount namespace"), "{output}");
    drop(other);
}
