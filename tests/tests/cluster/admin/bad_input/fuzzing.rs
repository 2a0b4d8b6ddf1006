//! Random messages in every role. No process may panic, exit or exceed its memory limit.

use std::fs;
use std::io::Write;
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use mortar_common::Gfid;
use mortar_common::placement::name_slot;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    Hello, LinkMessage, Object, Op, Ordered, Reply, ReplyStatus, Request, Role,
};
use mortar_proto::frame::{self, Kind};
use prost::Message;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use tests::acl::acl;
use tests::cluster::{Cluster, PORT, Process, VOLUME, program, wait_until};
use tests::counted::CountedVolume;
use tests::fuzz::grpc::Method;
use tests::fuzz::{self, Generator};
use tests::raw_client::{RawClient, backup_of, client_hello, primary_of};
use tonic::transport::Endpoint;

const REQUESTS: usize = 8_000;
const CONNECTIONS: usize = 600;
const REPLIES: usize = 2_000;
const CALLS: usize = 600;
/// Each brick has its own disk, because requests can fill it.
const DISK_MIB: u32 = 1024;
const SOON: Duration = Duration::from_secs(20);
/// The fuzzer moves on after this time, because some messages start long waits.
const PATIENCE: Duration = Duration::from_millis(30);

fn pool<const SETS: usize>() -> Cluster {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let of_set = |set| ["gfs01", "gfs02"].map(|it| cluster.host(it).disk_of_set(set, DISK_MIB));
    let bricks = Vec::from_iter((0..SETS).flat_map(of_set));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks, 2);
    cluster
}

fn learn_pool(cluster: &Cluster, generator: &mut Generator) {
    let (view, volume) = (cluster.any_peer().view().unwrap(), cluster.volume(VOLUME));
    generator.ids.push(view.pool);
    generator
        .ids
        .extend(volume.bricks.iter().flat_map(|it| [it.id, it.peer]));
    generator.words.push(volume.id);
}

/// Returns a random operation that does not wait, with the payload bytes that it consumes.
fn operation(generator: &mut Generator) -> (Op, u64) {
    let mut op: Op = generator.message(".mortar.data.Op");
    let mut bytes = 0;
    match &mut op.op {
        Some(OpKind::Keepalive(it)) => it.attend_ms %= 4,
        Some(OpKind::Setlock(it)) => it.wait_ms %= 4,
        Some(OpKind::Write(it)) => bytes = it.len.into(),
        Some(OpKind::Update(it)) => bytes = it.extents.iter().map(|it| it.len % (1 << 20)).sum(),
        Some(OpKind::Create(it)) if generator.random.random_bool(0.8) => {
            let types = [libc::S_IFREG, libc::S_IFREG, libc::S_IFDIR, libc::S_IFLNK];
            it.mode = it.mode & 0o7777 | types.choose(&mut generator.random).unwrap();
            it.parent = it
                .parent
                .filter(|_| generator.random.random())
                .or(Some(Gfid::ROOT));
            let slot = name_slot(it.parent.unwrap(), &it.name);
            it.gfid = Some(Gfid::new(slot, 1, generator.random.random()));
        }
        _ => {}
    }
    (op, bytes.min(1 << 20))
}

/// A client's requests must also leave the replicas in sync, and a file that they do not name intact.
fn send_requests(cluster: &Cluster, generator: &mut Generator) -> usize {
    let mount = cluster.mount("client", "gfs03:/v01", "");
    fs::write(mount.join("bystander"), "intact").unwrap();
    mount.unmount();
    let names = "user.a security.capability system.posix_acl_access system.posix_acl_default \
                 trusted.mortar user.mortar.placement spread . .. a/b .mortar";
    generator.words.extend(names.split(' ').map(Vec::from));
    generator.words.push(acl(&[
        (1, 7, 0),
        (2, 6, 9),
        (4, 5, 0),
        (16, 7, 0),
        (32, 5, 0),
    ]));
    for (revision, bytes) in [(2, 16), (3, 20)] {
        let capability = [vec![1, 0, 0, revision], vec![0; bytes]];
        generator.words.push(capability.concat());
    }
    let (host, volume) = (cluster.primary(VOLUME), cluster.volume(VOLUME));
    let mut client = RawClient::open(host, &volume);
    let mut succeeded = 0;
    for seq in 2..2 + REQUESTS as u64 {
        cluster.reset_watchdog();
        let (op, bytes) = operation(generator);
        let envelope: Request = generator.message(".mortar.data.Request");
        let request = Request {
            seq,
            caller: envelope.caller,
            again: envelope.again,
            ops: vec![op.clone()],
            ..Request::default()
        };
        let reply = client.exchange(request, &vec![1; bytes as usize]);
        let reply = reply.unwrap_or_else(|error| {
            fuzz::assert_alive(host);
            panic!("no reply to {op:?}: {error}")
        });
        let epoch = volume.sets[0].epoch.as_ref().map(|it| it.number);
        assert_eq!(
            reply.epoch.map(|it| it.number),
            epoch,
            "a brick failed: {op:?}"
        );
        if matches!(
            reply.status(),
            ReplyStatus::ReplyUnknownSession | ReplyStatus::ReplySessionEnded
        ) {
            client = RawClient::open(host, &volume);
        }
        if let Some(result) = reply.results.first().filter(|it| it.errno == 0) {
            succeeded += 1;
            if let Some(OpKind::Create(_)) = op.op {
                generator
                    .gfids
                    .extend(result.objects.first().and_then(|it| it.gfid));
            }
        }
    }
    assert!(
        succeeded > REQUESTS / 20,
        "only {succeeded} requests were valid"
    );
    assert!(generator.gfids.len() > 3, "too few creates were valid");
    let mount = cluster.mount("client", "gfs03:/v01", "");
    assert_eq!(fs::read(mount.join("bystander")).unwrap(), b"intact");
    REQUESTS
}

#[test(busy)]
fn requests_to_one_set() {
    fuzz::run(&[], pool::<1>, send_requests);
}

#[test(busy)]
fn requests_to_two_sets() {
    fuzz::run(&[], pool::<2>, send_requests);
}

#[test]
fn death_of_a_server_is_reported_with_its_signal_and_seed() {
    let round = |cluster: &Cluster, _: &mut Generator| {
        cluster.any_peer().signal_brickd(Signal::KILL);
        panic!("no reply")
    };
    let failure = std::panic::catch_unwind(|| fuzz::run(&[7], Cluster::one_host, round));
    let message = *failure.unwrap_err().downcast::<String>().unwrap();
    assert!(
        message.starts_with("MORTAR_FUZZ_SEED=7: brickd on") && message.contains("SIGKILL"),
        "{message}"
    );
}

#[test]
fn file_beyond_the_servers_size_limit_does_not_end_it() {
    const LIMIT: Option<u64> = Some(1 << 30);
    let cluster = Cluster::three_peers_and(2, &["client"]);
    let (backup, mount) = (
        cluster.backup(VOLUME),
        cluster.mount("client", "gfs03:/v01", ""),
    );
    let limit = Rlimit {
        current: LIMIT,
        maximum: LIMIT,
    };
    let pid = Pid::from_raw(backup.brickd_pid().unwrap() as i32);
    prlimit(pid, Resource::Fsize, limit).unwrap();
    let file = fs::File::create(mount.join("file")).unwrap();
    file.set_len(2 << 30)
        .and_then(|()| file.sync_all())
        .unwrap();
    fuzz::assert_alive(backup);
    wait_until(SOON, "the server logs the cause", || {
        fs::read_to_string(backup.log())
            .unwrap()
            .contains("too large")
    });
}

/// Returns a Hello and three frames of its role, from the primary to the backup.
fn conversation(genuine: &Hello, generator: &mut Generator) -> Vec<u8> {
    let random: Hello = generator.message(".mortar.data.Hello");
    let hello = match generator.random.random_range(0..4) {
        0 => random,
        _ => Hello {
            role: random.role % 7,
            last_number: random.last_number,
            ..genuine.clone()
        },
    };
    let mut bytes = Vec::new();
    frame::send(&mut bytes, Kind::Hello, &hello, &[]).unwrap();
    for _ in 0..3 {
        let sent = match hello.role() {
            Role::Link | Role::Watch => {
                let message: LinkMessage = generator.message(".mortar.data.LinkMessage");
                frame::send(&mut bytes, Kind::Link, &message, &[])
            }
            Role::Stream | Role::Tail => {
                let message: Ordered = generator.message(".mortar.data.Ordered");
                frame::send(&mut bytes, Kind::Ordered, &message, &[b"ab"])
            }
            Role::Client | Role::Peer | Role::Unspecified => {
                let message: Request = generator.message(".mortar.data.Request");
                frame::send(&mut bytes, Kind::Request, &message, &[b"ab"])
            }
        };
        sent.unwrap();
    }
    if generator.random.random_bool(0.2) {
        generator.corrupt(&mut bytes);
    }
    bytes
}

#[test(busy)]
fn frames_of_every_role() {
    fuzz::run(&[3, 27], pool::<1>, |cluster, generator| {
        learn_pool(cluster, generator);
        let (host, volume) = (cluster.backup(VOLUME), cluster.volume(VOLUME));
        let (epoch, primary) = (volume.sets[0].epoch.clone().unwrap(), primary_of(&volume));
        let genuine = Hello {
            from_brick: primary,
            from_peer: volume
                .bricks
                .iter()
                .find(|it| it.id == primary)
                .unwrap()
                .peer,
            from_incarnation: epoch
                .in_sync
                .iter()
                .find(|it| it.brick == primary)
                .unwrap()
                .incarnation,
            epoch: Some(mortar_proto::data::EpochRef {
                number: epoch.number,
                id: epoch.id,
            }),
            joined: true,
            ..client_hello(&volume, backup_of(&volume), 1)
        };
        generator.ids.extend([epoch.id, genuine.from_incarnation]);
        for _ in 0..CONNECTIONS {
            cluster.reset_watchdog();
            let mut stream = host.connect(SOON).unwrap();
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            // brickd may close the connection at any point.
            let _ = stream.write_all(&conversation(&genuine, generator));
            let _ = stream.shutdown(Shutdown::Write);
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
        4 * CONNECTIONS
    });
}

#[test(busy)]
fn calls_of_every_grpc_method() {
    fuzz::run(&[6, 105, 1246], pool::<1>, |cluster, generator| {
        learn_pool(cluster, generator);
        let (host, methods) = (cluster.host("gfs01"), Method::all());
        let words = "v01 v01 v01 v01 gfs02 gfs02: gfs02:99999 [:: auth.allow storage.reserve \
                     network.ping-timeout group 10.*/99 ! 1e999GB -1% 99999999999999999999s on {}";
        generator.words.extend(words.split(' ').map(Vec::from));
        generator.words.push(host.brick_spec("/spare").into());
        let calls = async {
            let endpoint = Endpoint::from_shared(format!("http://{}:{PORT}", host.address));
            let channel = endpoint.unwrap().connect().await.unwrap();
            let mut succeeded = 0;
            for _ in 0..CALLS {
                cluster.reset_watchdog();
                let method = methods.choose(&mut generator.random).unwrap();
                let call = method.call(channel.clone(), generator.encoded(method.input));
                succeeded += usize::from(matches!(
                    tokio::time::timeout(PATIENCE, call).await,
                    Ok(Ok(()))
                ));
            }
            assert!(succeeded > 0, "no call was valid");
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        host.in_network(|| runtime.block_on(calls));
        CALLS
    });
}

/// Merges random fields into one part of `reply`.
fn damage(reply: &mut Reply, generator: &mut Generator) {
    let objects = reply.results.iter().flat_map(|it| &it.objects);
    // Damage to the top directories or to the epoch usually ends the round, so it is rare.
    let is_rare = generator.random.random_ratio(1, 50);
    let is_top = |it: &Object| it.gfid == Some(Gfid::ROOT) || it.mode & libc::S_ISVTX != 0;
    if objects.clone().any(is_top) && !is_rare {
        return;
    }
    generator.gfids.extend(objects.flat_map(|it| it.gfid));
    let part = generator.random.random_range(0..24);
    let mut random = |name| bytes::Bytes::from(generator.encoded(name));
    let merged = match (part, reply.results.last_mut()) {
        (0, _) if is_rare => reply.merge(random(".mortar.data.Reply")),
        (1, _) => reply
            .lease
            .get_or_insert_default()
            .merge(random(".mortar.data.LeaseReply")),
        (2, Some(result)) => result.merge(random(".mortar.data.Result")),
        (3 | 4, Some(result)) => result
            .merge(random(".mortar.data.Result"))
            .map(|()| result.errno = 0),
        (5..8, Some(result)) => result
            .objects
            .iter_mut()
            .try_for_each(|it| it.merge(random(".mortar.data.Object"))),
        _ => Ok(()),
    };
    merged.unwrap();
}

#[test(busy)]
fn replies_to_a_mount() {
    const WORK: &str = "set +e; for i in $(seq 1000); do d=$M/$$-$i; mkdir $d; echo x >$d/a; echo y >>$d/a; \
        ln -s a $d/s; ln $d/a $d/b; mv $d/b $d/c; flock -n $d/a head -c9 $d/s; ls -l $d; stat -f $d; rm -r $d; done";
    fuzz::repeat(&[], |mut generator| {
        let seed = generator.seed;
        let volume = CountedVolume::new(generator.random.random_range(1..=2));
        let (host, (replied, replies)) = (volume.client(), mpsc::channel());
        let (point, log) = (host.dir.join("fuzzed"), host.dir.join("fuzzed.log"));
        let watched = point.join("sub");
        fs::create_dir(&point)
            .and(fs::create_dir(volume.mount.join("sub")))
            .unwrap();
        fs::set_permissions(volume.mount.join("sub"), PermissionsExt::from_mode(0o1777)).unwrap();
        volume.mount.kill_client();
        generator.gfids = vec![Gfid::new(name_slot(Gfid::ROOT, b""), 1, 1)];
        let (start, started) = mpsc::channel::<()>();
        volume.counter.rewrite_replies(move |reply| {
            if started.try_recv() == Err(mpsc::TryRecvError::Disconnected)
                && replied.send(()).is_ok()
            {
                damage(reply, &mut generator);
            }
        });
        let mut command = host.command(program("mount-mortar"));
        command
            .args(["-F", "-o", "io-timeout=1", "gfs01:/v01"])
            .arg(&point);
        let mut client = Process::start(command, &log);
        fuzz::cap_memory_of(client.pid());
        wait_until(SOON, "the mount", || watched.exists());
        drop(start);
        let _workers = [(); 4].map(|()| {
            let mut script = host.script(&host.dir, WORK);
            script.env("M", &watched);
            Process::start(script, &host.dir.join("work.log"))
        });
        // A reply may legitimately make the mount wait, or the kernel give up on an inode.
        let began = Instant::now();
        let count = (0..REPLIES)
            .take_while(|_| began.elapsed() < SOON / 2)
            .map_while(|_| replies.recv_timeout(40 * PATIENCE).ok())
            .count();
        let exit = (!client.is_running()).then(|| client.wait(Duration::ZERO));
        if exit.is_none() {
            tests::client_processes::kill_for_good(client.pid());
        }
        client.kill();
        let log = String::from_utf8_lossy(&fs::read(log).unwrap()).into_owned();
        if let Some(status) = exit {
            panic!("MORTAR_FUZZ_SEED={seed}: the client ended with {status}\n{log}");
        }
        assert!(!log.contains("panicked"), "MORTAR_FUZZ_SEED={seed}: {log}");
        count
    });
}
