//! A Samba server that exports the mount, tested with smbtorture and with smbclient transfers.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tests::cluster::{Cluster, Process, run, wait_until};
use tests::outage::{mounted, verify_and_unmount, workload_timeout};

use super::{BrickFault, run_workload, script};

const STARTS_WITHIN: Duration = Duration::from_secs(30);
/// The smbtorture suites that stress the file system most and that Samba also passes on plain ext4:
/// listing a directory filled after it was opened, byte-range locks, and reads at unusual offsets.
const SUITES: [&str; 4] = ["smb2.dir.find", "smb2.lock", "smb2.read", "smb2.mkdir"];

/// An smbd on the host `client` that exports a directory as share `v01`, to root with password `x`.
struct Server<'a> {
    cluster: &'a Cluster,
    smbd: Process,
}

impl<'a> Server<'a> {
    #[track_caller]
    fn start(cluster: &'a Cluster, share: &Path) -> Self {
        let own = cluster.scratch_dir("samba");
        let settings = [
            ("interfaces", "127.0.0.1/8".to_owned()),
            ("bind interfaces only", "yes".to_owned()),
            ("smb ports", "445".to_owned()),
            ("disable spoolss", "yes".to_owned()),
            ("passdb backend", format!("tdbsam:{}/passdb", own.display())),
            ("log file", format!("{}/log", own.display())),
        ];
        let dirs = ["private dir", "lock directory", "state directory"]
            .into_iter()
            .chain(["cache directory", "pid directory", "ncalrpc dir"])
            .map(|what| {
                let dir = own.join(what.replace(' ', "-"));
                fs::create_dir_all(&dir).unwrap();
                (what, dir.display().to_string())
            });
        let mut text = "[global]\n".to_owned();
        for (what, value) in settings.into_iter().chain(dirs) {
            text += &format!("{what} = {value}\n");
        }
        let manual = include_str!("../../../../../docs/use/gateways.md");
        let section = manual.split("```").find_map(|it| it.strip_prefix("ini\n"));
        text += &section
            .unwrap()
            .replace("/mnt/v01", share.to_str().unwrap());
        let config = own.join("smb.conf");
        fs::write(&config, text).unwrap();
        let add_root = "printf 'x\\nx\\n' | smbpasswd -c smb.conf -a -s root";
        run(script(cluster, &own, add_root), workload_timeout()).ok();
        let mut command = cluster.host("client").command("smbd");
        // smbd runs in its own process group, which it kills when it exits.
        command.args(["--foreground", "-s"]);
        command.arg(&config);
        let smbd = Process::start(command, &own.join("output"));
        let server = Server { cluster, smbd };
        wait_until(STARTS_WITHIN, "smbd responds", || {
            let ls = server.client("smbclient", &["-c", "ls"]);
            run(ls, workload_timeout()).status.success()
        });
        server
    }

    /// Builds a command that runs the Samba client `program` against the share.
    fn client(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = self.cluster.host("client").command(program);
        command.args(["//127.0.0.1/v01", "-U", "root%x"]);
        command.args(arguments);
        command
    }

    fn stop(mut self) {
        self.smbd.signal(Signal::TERM);
        self.smbd.wait(workload_timeout());
    }
}

#[test(requires("smbd", "smbtorture"))]
fn samba_passes_its_own_tests() {
    let (cluster, mount) = mounted();
    let server = Server::start(&cluster, mount.path());
    for suite in SUITES {
        run(server.client("smbtorture", &[suite]), workload_timeout()).ok();
    }
    server.stop();
    verify_and_unmount(&cluster, mount);
}

#[test(requires("smbd", "smbclient"))]
fn samba_shows_snapshots_as_previous_versions() {
    let (cluster, mount) = mounted();
    fs::write(mount.join("file"), "the old text").unwrap();
    cluster.mortar("gfs01", "snapshot create s v01 force").ok();
    fs::write(mount.join("file"), "new").unwrap();
    wait_until(STARTS_WITHIN, "the mount shows it", || {
        mount.join(".snaps").exists()
    });
    let server = Server::start(&cluster, mount.path());
    let ask = |words: &str| {
        run(
            server.client("smbclient", &["-c", words]),
            workload_timeout(),
        )
        .ok()
    };
    let info = ask("allinfo file");
    let version = info
        .lines()
        .find(|it| it.starts_with("@GMT-"))
        .expect(&info);
    assert!(ask(&format!("get {version}/file -")).contains("the old text"));
    server.stop();
    verify_and_unmount(&cluster, mount);
}

fn check_put_and_get(fault: BrickFault) {
    let (cluster, mount) = mounted();
    let server = Server::start(&cluster, mount.path());
    let text = "share() { smbclient //127.0.0.1/v01 -U root%x -c \"$1\"; }; \
                here=$(dirname \"$MIDDLE\"); head -c 300000 /dev/urandom >\"$here/sent\"; \
                share 'mkdir d'; \
                for i in $(seq 30); do [ $i != 15 ] || : >\"$MIDDLE\"; \
                share \"put $here/sent d/part-$i; rename d/part-$i d/$i\"; done; \
                [ $(share 'ls d\\*' | grep -c 300000) = 30 ]; \
                for i in 1 15 16 30; do share \"get d/$i $here/got\"; cmp \"$here/sent\" \"$here/got\"; \
                cmp \"$here/sent\" d/$i; done";
    run_workload(&cluster, &mount, fault, text);
    server.stop();
    verify_and_unmount(&cluster, mount);
}

#[test(requires("smbd", "smbclient"), full_scale)]
fn samba_returns_uploaded_files() {
    check_put_and_get(BrickFault::None);
}

#[test(requires("smbd", "smbclient"))]
fn samba_returns_uploaded_files_with_a_brick_failure() {
    check_put_and_get(BrickFault::Kill("gfs01"));
}
