//! The `client` commands, as mounts experience them.

use std::fs::{self, File};
use std::io::Write;
use std::time::{Duration, Instant};

use tests::cluster::wait_until;
use tests::report;

use super::{SOON, SOURCE, assert_contains, mount_refusal, secured};

#[test(timed)]
fn removal_ends_the_sessions_within_a_second() {
    let cluster = secured(&["client", "other"]);
    let [mount, other] = ["client", "other"].map(|it| cluster.mount(it, SOURCE, ""));
    let mut held = File::create(mount.join("file")).unwrap();
    held.lock().unwrap();
    let wanted = File::open(other.join("file")).unwrap();
    assert!(wanted.try_lock().is_err());

    let began = Instant::now();
    cluster.mortar("gfs03", "client remove client").ok();
    wanted.lock().unwrap();
    report::measurement(&format!("the lock was free after {:?}", began.elapsed()));
    assert!(began.elapsed() < Duration::from_secs(1));
    held.write_all(b"late").unwrap_err();
    let attempts = cluster.host("client").connection_attempts();
    report::measurement(&format!("the client connected {attempts} times"));
    assert!(attempts < 400);
    assert_eq!(fs::read(other.join("file")).unwrap(), b"");
    assert_contains(mount_refusal(&cluster, "client"), "not registered");
}

#[test]
fn rights_apply_to_running_mounts() {
    let cluster = secured(&["client"]);
    let set = |rights| {
        cluster
            .mortar("gfs01", &format!("client set client {rights}"))
            .ok()
    };
    let mount = cluster.mount("client", SOURCE, "");
    let mut file = File::create(mount.join("file")).unwrap();
    file.write_all(b"one").unwrap();

    set("v01=read-only");
    assert_eq!(
        file.write(b"two").unwrap_err().raw_os_error(),
        Some(libc::EROFS)
    );
    assert_eq!(fs::read(mount.join("file")).unwrap(), b"one");
    set("all=read-write v01=none");
    assert_contains(
        mount_refusal(&cluster, "client"),
        "lacks the right v01=read-only",
    );
    set("v01=admin");
    wait_until(SOON, "writes resume", || {
        fs::write(mount.join("file"), "x").is_ok()
    });
    cluster
        .mortar("client", "--host gfs01 volume status v01")
        .ok();
    assert_contains(
        cluster
            .mortar("client", "--host gfs01 volume status all")
            .refused(),
        "all=admin",
    );
}

#[test]
fn bad_input_and_used_tokens_change_nothing() {
    let cluster = secured(&["client"]);
    let mortar = |words: &str| cluster.mortar("gfs01", words);
    let token = cluster.host("client").token();
    mortar(&format!("client add client {token} all=read-write")).ok();
    let before = mortar("client list").ok();
    assert_contains(before.clone(), "all=read-write");
    for (words, cause) in [
        ("add second TOKEN v01=admin", "from client client"),
        ("add client TOKENx v01=admin", "token is not valid"),
        ("add a/b TOKEN v01=admin", "name must have"),
        ("set client v02=admin", "does not exist"),
        ("set client v01", "not a right"),
        ("set client v01=admin v01=none", "twice"),
        ("remove nobody", "no client"),
    ] {
        assert_contains(
            mortar(&format!("client {}", words.replace("TOKEN", &token))).refused(),
            cause,
        );
    }
    assert_eq!(mortar("client list").ok(), before);
    mortar("client remove client").ok();
    assert_contains(
        mortar(&format!("client add client {token} v01=admin")).refused(),
        "token was used",
    );
    cluster.add_client("client", "v01=read-only");
    cluster.mount("client", SOURCE, "").unmount();
}
