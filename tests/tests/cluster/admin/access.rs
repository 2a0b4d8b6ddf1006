//! Access control: which hosts may mount a volume or administer the pool, and root squashing.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use mortar_proto::data::{Hello, Role};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Command, SetAdminAllow};
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;
use tests::cluster::{AllowedLogLine, Cluster, PORT, VOLUME, run, wait_until};
use tests::raw_client;

const SOON: Duration = Duration::from_secs(30);
/// Maximum time that an application may block before it gets EACCES.
const EACCES_WITHIN: Duration = Duration::from_secs(10);
/// Every command that contacts a brickd, except the lock and group commands, which are open to any
/// host that may mount a volume.
const COMMANDS: [&str; 34] = [
    "peer status",
    "peer probe gfs03",
    "peer detach gfs02 force",
    "pool list",
    "pool admin-allow",
    "pool admin-allow all",
    "registry status",
    "registry backup -",
    "registry recover --force",
    "doctor",
    "top --once",
    "brick stop gfs01:/b",
    "brick start gfs01:/b",
    "volume info",
    "volume list",
    "volume status",
    "volume status --check",
    "volume get v01 all",
    "volume set v01 auth.allow *",
    "volume reset v01",
    "volume heal v01",
    "volume heal v01 info",
    "volume heal v01 split-brain latest-mtime /file",
    "volume check v01",
    "volume profile v01 info",
    "volume rebalance v01 start",
    "volume start v01 force",
    "volume stop v01",
    "volume delete v01",
    "volume create v02 gfs01:/other force",
    "volume add-brick v01 gfs01:/c gfs02:/c force",
    "volume remove-brick v01 replica 1 gfs02:/b force",
    "volume replace-brick v01 gfs01:/b gfs01:/c commit force",
    "volume reset-brick v01 gfs01:/b start",
];

#[test]
fn only_allowed_hosts_can_mount_a_volume() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client", "other"]);
    cluster.bootstrap(&["gfs01", "gfs02"], 2);
    let source = "gfs01,gfs02:/v01";
    let [client, other, own] =
        ["client", "other", "gfs02"].map(|host| cluster.mount(host, source, ""));
    let mut open = File::create(other.join("open")).unwrap();
    open.lock().unwrap();
    let set = |args: &str| cluster.mortar("gfs02", &format!("volume set {VOLUME} {args}"));

    let refused = set("auth.allow 10.0.0").refused();
    assert!(
        refused.contains("'10.0.0' is not a valid host"),
        "{refused}"
    );
    set(&format!(
        "auth.allow {},gfs77",
        cluster.host("client").address
    ))
    .ok();
    wait_until(SOON, "the existing mount gets EACCES", || {
        let made = fs::write(other.join("new"), "new");
        made.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    });
    assert_eq!(
        open.write_all(b"lost").unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    let Err(refused) = cluster.host("other").try_mount(source, "") else {
        panic!("a host outside auth.allow mounted the volume");
    };
    let refused = refused.refused();
    let address = cluster.host("other").address;
    assert!(
        refused.contains(&format!("{address} is not allowed to mount volume v01")),
        "{refused}"
    );
    for mount in [&client, &own] {
        fs::write(mount.join("new"), "new").unwrap();
    }
    let same = File::open(client.join("open")).unwrap();
    wait_until(SOON, "the rejected client's lock is released", || {
        same.try_lock().is_ok()
    });
    drop(same);

    // Use a host name instead of an address, and auth.reject instead of auth.allow.
    set("auth.allow * auth.reject client,gfs77").ok();
    wait_until(SOON, "the readmitted mount works again", || {
        fs::read(other.join("new")).is_ok_and(|text| text == b"new")
    });
    wait_until(SOON, "writes of the rejected client fail", || {
        fs::write(client.join("new"), "new").is_err()
    });
    let reset = format!("volume reset {VOLUME}");
    cluster.mortar("gfs02", &reset).ok();
    wait_until(SOON, "the client can write again after the reset", || {
        fs::write(client.join("new"), "new").is_ok()
    });
    drop(open);
    [client, other, own]
        .into_iter()
        .for_each(|mount| mount.unmount());
    let wanted =
        ["is not allowed to mount volume v01", "1 locks are lost"].map(|text| AllowedLogLine {
            text,
            why: "the test rejects clients on purpose",
        });
    cluster.assert_logs_clean(&wanted);
}

/// A replica set that rejects a client must not be treated as offline: applications do not block on
/// it, and the peers do not serve their cached root directory listing in its place.
#[test]
fn distributed_volume_returns_eacces_while_the_client_is_rejected() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02"], 2, 2);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let names: Vec<String> = (0..8).map(|number| format!("file {number}")).collect();
    for name in &names {
        fs::write(mount.join(name), name).unwrap();
    }
    let (client, host) = (cluster.host("client"), cluster.host("gfs01"));
    let volume = cluster.volume(VOLUME);
    let cached_entries = || client.root_names_from(host, &volume).entries.len();
    wait_until(SOON, "gfs01 has cached the root directory listing", || {
        cached_entries() == names.len()
    });

    let reject = format!("volume set {VOLUME} auth.reject client");
    cluster.mortar("gfs01", &reject).ok();
    let is_refused = |name: &String| {
        let began = Instant::now();
        let read = fs::read(mount.join(name));
        assert!(began.elapsed() < EACCES_WITHIN, "{name}: {read:?}");
        read.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    wait_until(SOON, "the mount gets EACCES", || is_refused(&names[0]));
    for name in &names {
        assert!(is_refused(name), "{name}");
    }
    assert_eq!(cached_entries(), 0);

    cluster
        .mortar("gfs01", &format!("volume reset {VOLUME} auth.reject"))
        .ok();
    wait_until(SOON, "the mount works again", || {
        fs::read(mount.join(&names[0])).is_ok_and(|text| text == names[0].as_bytes())
    });
    mount.unmount();
    cluster.assert_logs_clean(&[AllowedLogLine {
        text: "is not allowed to mount volume v01",
        why: "the test rejects the client on purpose",
    }]);
}

#[test]
fn remote_commands_are_accepted_only_from_allowed_hosts() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.bootstrap(&["gfs01", "gfs02"], 2);
    let over_network = |from: &str, args: &str| {
        let args = format!("--host gfs01 {args}");
        cluster.host(from).mortar(&args)
    };
    let shown = || cluster.mortar("gfs01", "pool admin-allow").ok();
    over_network("client", "volume info").ok();
    assert_eq!(shown(), "all\n");

    // A setting made on one peer applies to all peers.
    cluster.mortar("gfs02", "pool admin-allow peers").ok();
    let address = cluster.host("client").address;
    wait_until(SOON, "the setting reaches the other peer", || {
        shown() == "peers\n"
    });
    for args in COMMANDS {
        let refused = over_network("client", args).refused();
        let expected = format!("{address} may not administer this pool");
        assert!(refused.starts_with(&expected), "{args}: {refused}");
    }
    let saved = cluster.scratch_dir("backup").join("pool.json");
    cluster
        .mortar("gfs01", &format!("registry backup {}", saved.display()))
        .ok();
    let restore = format!("registry restore {}", saved.display());
    let refused = over_network("client", &restore).refused();
    assert!(
        refused.contains("may not administer this pool"),
        "{refused}"
    );
    over_network("gfs02", "volume info").ok();
    over_network("gfs01", "volume info").ok();
    // admin-allow does not restrict mounts.
    cluster.mount("client", "gfs01:/v01", "").unmount();

    let refused = cluster.mortar("gfs01", "pool admin-allow 10.0.0").refused();
    assert!(
        refused.contains("'10.0.0' is not a valid host"),
        "{refused}"
    );
    cluster
        .mortar("gfs01", &format!("pool admin-allow gfs77 {address}"))
        .ok();
    over_network("client", "volume info").ok();
    over_network("client", "pool admin-allow all").ok();
    assert_eq!(shown(), "all\n");
    cluster.assert_logs_clean(&[]);
}

/// Script that tries privileged operations on another user's files and directories, and prints
/// those that succeed. Run as root on a mount with root squashing.
const AS_ROOT: &str = r#"
    cat public/file >/dev/null; echo more 2>/dev/null >>public/file && echo wrote
    cat private/file 2>/dev/null && echo read
    rm -f public/file 2>/dev/null && echo removed
    chown 0 public/file 2>/dev/null && echo chowned
    chmod 777 private 2>/dev/null && echo chmodded
    mknod dev c 1 3 2>/dev/null && echo device
    echo new >open/new && stat -c %u:%g open/new
    chmod 600 open/new && cat open/new && rm open/new
"#;

#[test(guarantee)]
fn root_squash_maps_root_on_clients_to_nobody() {
    let cluster = Cluster::two_hosts();
    let source = "gfs01,gfs02:/v01";
    let [client, own] = ["client", "gfs02"].map(|host| cluster.mount(host, source, ""));
    let prepare = "mkdir public private open; chmod 755 public; chmod 700 private; chmod 1777 open
        echo text >public/file; echo secret >private/file";
    let sh = |host: &str, mount: &tests::cluster::Mount, script: &str| {
        let script = cluster
            .host(host)
            .script(mount.path(), &format!("set +e\n{script}"));
        run(script, SOON).stdout
    };
    sh("gfs02", &own, prepare);
    let as_nobody = "65534:65534\nnew\n";
    let forced = cluster.mount("client", source, "root-squash");
    assert_eq!(sh("client", &forced, AS_ROOT), as_nobody);
    forced.unmount();
    assert!(sh("client", &client, "cat private/file").contains("secret"));

    let set = format!("volume set {VOLUME} server.root-squash on");
    cluster.mortar("gfs01", &set).ok();
    wait_until(SOON, "the existing mount applies root squashing", || {
        fs::read(client.join("private/file")).is_err()
    });
    assert_eq!(sh("client", &client, AS_ROOT), as_nobody);
    // Capabilities that root grants to another user are ignored too.
    let capable = "setpriv --reuid 1000 --regid 1000 --clear-groups --inh-caps +dac_override,+chown,+fowner \
        --ambient-caps +dac_override,+chown,+fowner";
    let script =
        format!("{capable} cat private/file; {capable} chown 1000 public/file && echo chowned");
    assert_eq!(sh("client", &client, &script), "");
    let own_group = "setpriv --reuid 1000 --regid 1000 --groups 7 cat group/file";
    sh(
        "gfs02",
        &own,
        "mkdir group; echo shared >group/file; chgrp -R 7 group; chmod 750 group; chmod 640 group/file",
    );
    assert_eq!(sh("client", &client, own_group), "shared\n");
    // Hosts of the pool are exempt, so that an administrator can create directories for users.
    assert_eq!(sh("gfs02", &own, "cat private/file"), "secret\n");
    [client, own].into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}

/// The kernel skips these checks for a caller with CAP_DAC_OVERRIDE, so the client must make them.
#[test]
fn root_squash_checks_acl_groups_and_both_ends_of_an_exchange() {
    let cluster = Cluster::two_hosts();
    let source = "gfs01,gfs02:/v01";
    let own = cluster.mount("gfs02", source, "");
    let squashed = cluster.mount("client", source, "root-squash");
    let prepare = "mkdir -m 777 a b a/writable; mkdir -m 755 b/protected
        echo text >file; chgrp 65534 file";
    run(cluster.host("gfs02").script(own.path(), prepare), SOON).ok();
    // Tag, permissions and id. The owning group may read, and a second entry lets it write.
    let entries: [(u16, u16, u32); 5] = [
        (0x01, 6, u32::MAX),
        (0x04, 4, u32::MAX),
        (0x08, 2, 65_534),
        (0x10, 6, u32::MAX),
        (0x20, 0, u32::MAX),
    ];
    let mut acl = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        acl.extend([tag, permissions].map(u16::to_le_bytes).concat());
        acl.extend(id.to_le_bytes());
    }
    let name = "system.posix_acl_access";
    rustix::fs::setxattr(own.join("file"), name, &acl, XattrFlags::empty()).unwrap();

    let open = |flags| rustix::fs::open(squashed.join("file"), flags, Mode::empty()).map(drop);
    let [from, to] = ["a/writable", "b/protected"].map(|path| squashed.join(path));
    let exchanged = rustix::fs::renameat_with(CWD, &from, CWD, &to, RenameFlags::EXCHANGE);
    assert_eq!(
        (
            [OFlags::RDONLY, OFlags::WRONLY, OFlags::RDWR].map(open),
            exchanged
        ),
        ([Ok(()), Ok(()), Err(Errno::ACCESS)], Err(Errno::ACCESS))
    );
    [squashed, own]
        .into_iter()
        .for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}

/// A host outside the pool poses as a peer with a made-up id and requests each data connection
/// role.
#[test]
fn non_member_cannot_open_peer_connections() {
    let cluster = Cluster::two_hosts();
    let view = cluster.host("gfs01").view().unwrap();
    let volume = &view.volumes[VOLUME];
    let address = (cluster.host("gfs01").address, PORT);
    let brick = volume
        .bricks
        .iter()
        .find(|it| view.peers[&it.peer].host == "gfs01");
    let brick = brick.unwrap().id;
    for role in [
        Role::Unspecified,
        Role::Stream,
        Role::Link,
        Role::Watch,
        Role::Tail,
        Role::Peer,
    ] {
        let hello = Hello {
            role: role.into(),
            pool: view.pool,
            from_peer: 7,
            from_brick: brick,
            ..raw_client::client_hello(volume, brick, 0)
        };
        let reply = cluster.host("client").in_network(|| {
            let stream = TcpStream::connect(address).unwrap();
            raw_client::hello(&stream, &hello).unwrap()
        });
        assert_ne!(
            reply.refusal, "",
            "a connection with role {role:?} was accepted"
        );
    }
}

#[test]
fn only_administrators_and_peers_change_the_registry() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "gfs04", "gfs05", "client"]);
    cluster.bootstrap(&["gfs01", "gfs02", "gfs03"], 2);
    cluster.mortar("gfs01", "pool admin-allow peers").ok();
    let [first, lagging, client] = ["gfs01", "gfs03", "client"].map(|it| cluster.host(it));
    let allow_all = Command {
        what: Some(What::SetAdminAllow(SetAdminAllow::default())),
    };
    let refused = client.propose_at(first, allow_all.clone()).unwrap_err();
    assert!(refused.contains("may not administer"), "{refused}");

    // A peer must admit a new member even if its own Raft log does not contain that member yet.
    wait_until(SOON, "gfs03 has applied admin-allow", || {
        lagging
            .view()
            .is_ok_and(|view| !view.admin_allow.is_empty())
    });
    lagging.stop_brickd();
    for new in ["gfs04", "gfs05"] {
        cluster.host(new).start_brickd();
        first.mortar(&format!("peer probe {new}")).ok();
    }
    let leader = cluster.leader();
    lagging.drop_between(leader);
    // Every other voter must miss a peer too, or the leader would hand over to it.
    lagging.drop_between(cluster.host("gfs04"));
    let informant = if leader.name == "gfs01" {
        "gfs02"
    } else {
        "gfs01"
    };
    cluster.host(informant).drop_between(cluster.host("gfs05"));
    lagging.start_brickd();
    let empty = Command::default();
    wait_until(SOON, "the new member is admitted", || {
        let reply = cluster.host("gfs05").propose_at(lagging, empty.clone());
        !reply.is_err_and(|why| why.contains("may not administer"))
    });
    assert_eq!(
        lagging.view().unwrap().peers.len(),
        3,
        "the Raft log of gfs03 should lag"
    );
    let refused = client.propose_at(lagging, allow_all).unwrap_err();
    assert!(refused.contains("may not administer"), "{refused}");
}

#[test]
fn root_is_squashed_on_a_client_that_can_bind_any_address() {
    let cluster = Cluster::one_host();
    let nonlocal_bind = "/proc/sys/net/ipv4/ip_nonlocal_bind";
    let client = cluster.host("client");
    client.in_network(|| fs::write(nonlocal_bind, "1")).unwrap();
    for option in ["server.root-squash on", "auth.allow all"] {
        cluster
            .mortar("gfs01", &format!("volume set {VOLUME} {option}"))
            .ok();
    }
    let refused = fs::write(client.mount("gfs01:/v01", "").join("file"), "");
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);
    fs::write(cluster.mount("gfs01", "gfs01:/v01", "").join("file"), "").unwrap();
}

#[test(long)]
fn a_mount_that_is_rejected_before_its_set_has_a_primary_gets_eacces() {
    let cluster = Cluster::three_peers();
    let (current, stale) = (cluster.host("gfs01"), cluster.host("gfs02"));
    let first = cluster.mount("client", "gfs03:/v01", "");
    stale.kill_brickd();
    fs::write(first.join("file"), "new").unwrap();
    first.unmount();
    current.kill_brickd();
    stale.start_brickd();
    let mount = cluster.mount("client", "gfs03:/v01", "io-timeout=20");
    stale.mortar("volume set v01 auth.reject client").ok();
    current.start_brickd();
    let error = fs::read(mount.join("file")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
}
