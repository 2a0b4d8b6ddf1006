//! Tests of `mortar migrate`, `mortar bench` and restoring a pool from a registry backup.

use std::fs;
use std::process::Command;
use std::time::Duration;

use tests::cluster::{Cluster, VOLUME, program, run, wait_until};

const WITHIN: Duration = Duration::from_secs(120);

#[test(requires("rsync", "setfacl", "setfattr"))]
fn migrate_copies_a_source_that_changes_between_passes() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let old = cluster.scratch_dir("old");
    let new = mount.join("new");
    fs::create_dir(&new).unwrap();
    let host = cluster.host("client");
    let prepare = "mkdir -p a/b; echo one >a/one; echo aaaa >a/b/same; ln a/one a/b/two; ln -s ../a link; mkfifo pipe; \
        truncate -s 1M sparse; echo end >>sparse; chown 7:8 a/one; chmod 4711 a/one; \
        setfattr -n user.note -v text a/one; setfacl -m u:9:rw a/b; mkdir .glusterfs; touch .glusterfs/no";
    run(host.script(&old, prepare), WITHIN).ok();
    let migrate = |more: &[&str]| {
        let mut command = host.command(program("mortar"));
        command.arg("migrate").arg(&old).arg(&new).args(more);
        run(command, WITHIN)
    };
    let output = migrate(&[]).ok();
    assert!(
        output.contains("repeat this command with --last"),
        "{output}"
    );
    fs::write(old.join("a/one"), "changed").unwrap();
    // Change the content but keep the size and mtime.
    let same = "touch -r a/b/same ref; echo bbbb >a/b/same; touch -r ref a/b/same; rm ref";
    run(host.script(&old, same), WITHIN).ok();
    fs::remove_file(old.join("sparse")).unwrap();
    let touch = |dir, time| {
        run(
            host.script(
                dir,
                &format!("mkdir empty; touch -d @1700000000.{time} empty"),
            ),
            WITHIN,
        )
        .ok()
    };
    touch(&old, 9);
    touch(&new, 1);
    let output = migrate(&["--last"]).ok();
    assert!(output.contains("byte for byte"), "{output}");
    let list = "find . ! -path './.glusterfs*' -printf '%P %y %m %U:%G %n %l %s\\n' | grep -v '^ d\\| d ' | sort; \
        getfattr -d a/one; getfacl -n a/b; cat a/b/same; stat -c %y empty";
    let listed = |dir| run(host.script(dir, list), WITHIN).ok();
    assert_eq!(listed(&old), listed(&new));
    assert!(!new.join(".glusterfs").exists());

    // migrate must not delete files that it did not copy itself.
    let refused = migrate(&[]).refused();
    assert!(refused.contains("specify an empty directory"), "{refused}");
    assert!(new.join("a/one").exists());
    mount.unmount();
}

#[test(requires("rsync", "setfattr"))]
fn a_source_that_would_lose_data_is_refused_or_reported() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let (host, sources) = (cluster.host("client"), cluster.scratch_dir("sources"));
    let shell = |script: &str| run(host.script(&sources, script), WITHIN).ok();
    let migrate = |name: &str, more: &[&str]| {
        fs::create_dir_all(mount.join(name)).unwrap();
        let mut command = host.command(program("mortar"));
        command.arg("migrate").arg(sources.join(name));
        command.arg(mount.join(name)).args(more);
        run(command, WITHIN)
    };

    shell("mkdir old; mount -t tmpfs old old; echo data >old/file");
    migrate("old", &[]).ok();
    shell("umount old");
    let refused = migrate("old", &["--last"]).refused();
    assert!(refused.contains("is empty"), "{refused}");
    shell("touch old/below-the-mount");
    let refused = migrate("old", &["--last"]).refused();
    assert!(refused.contains("is a copy from tmpfs"), "{refused}");
    assert!(mount.join("old/file").exists());

    for (name, partial, why) in [
        ("sharded", "mkdir .shard; touch .shard/g.1", "shards"),
        ("linked", "install -m 1000 /dev/null link", "link files"),
        (
            "distributed",
            "setfattr -n trusted.glusterfs.dht -v 0x0000000100000000000000007fffffff .",
            "distributed",
        ),
        (
            "dispersed",
            "setfattr -n trusted.ec.version -v 1 .",
            "dispersed",
        ),
        (
            "arbiter",
            ": >file; setfattr -n trusted.afr.dirty -v 0 file",
            "arbiter",
        ),
        ("replica", "setfattr -n trusted.gfid -v 1 file", ""),
    ] {
        shell(&format!(
            "mkdir {name}; cd {name}; setfattr -n trusted.glusterfs.volume-id -v 1 .; \
             echo data >file; {partial}"
        ));
        let ran = migrate(name, &["--last"]);
        let is_copied = mount.join(name).join("file").exists();
        assert_eq!(is_copied, why.is_empty(), "{name}: {ran}");
        assert_eq!(ran.status.success(), is_copied, "{name}: {ran}");
        assert!(ran.combined_output().contains(why), "{name}: {ran}");
    }
    let mut names = [0; 256];
    let copied = rustix::fs::listxattr(mount.join("replica/file"), &mut names[..]);
    assert_eq!(copied, Ok(0), "GlusterFS xattrs were copied");

    shell("mkdir -p outer/inner; mount -t tmpfs inner outer/inner; echo data >outer/file");
    shell("setfattr -n security.selinux -v system_u:object_r:fusefs_t:s0 outer/file");
    let output = migrate("outer", &["--last"]).ok();
    assert!(
        output.contains("NOT copied") && output.contains("outer/inner"),
        "{output}"
    );
    shell("umount outer/inner");
    mount.unmount();
}

#[test]
fn bench_compares_a_volume_with_the_disk_of_its_brick() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("gfs01", "gfs01:/v01", "");
    let mut bench = cluster.host("gfs01").command(program("mortar"));
    bench.arg("bench").arg(mount.path()).args(["--each", "1s"]);
    let output = run(bench, WITHIN).ok();
    assert!(
        output.contains("A / B") && output.contains("append 4 KiB and fsync"),
        "{output}"
    );
    assert_eq!(
        fs::read_dir(mount.path()).unwrap().count(),
        0,
        "bench left files behind"
    );
    mount.unmount();
}

#[test]
fn a_pool_whose_data_directories_are_all_lost_is_restored() {
    let cluster = Cluster::two_hosts();
    let source = "gfs01,gfs02:/v01";
    let mount = cluster.mount("client", source, "");
    fs::write(mount.join("before"), "kept").unwrap();
    let file = cluster.scratch_dir("backup").join("pool.json");
    let backup = format!("registry backup {}", file.display());
    cluster
        .mortar(
            "gfs01",
            &format!("volume set {VOLUME} network.ping-timeout 7"),
        )
        .ok();
    cluster.mortar("gfs01", &backup).ok();
    // Advance the bricks' epoch beyond the one in the backup.
    cluster.host("gfs02").kill_brickd();
    fs::write(mount.join("after"), "kept too").unwrap();
    cluster.host("gfs02").start_brickd();
    cluster.wait_in_sync(VOLUME);
    mount.unmount();
    let restore = format!("registry restore {}", file.display());
    let refused = cluster.mortar("gfs01", &restore).refused();
    assert!(refused.contains("already in a pool"), "{refused}");

    for host in ["gfs01", "gfs02"] {
        cluster.host(host).stop_brickd();
        fs::remove_dir_all(cluster.host(host).data_dir()).unwrap();
        cluster.host(host).start_brickd();
    }
    let output = cluster.mortar("gfs01", &restore).ok();
    assert!(output.contains("'mortar peer probe gfs02'"), "{output}");
    cluster.mortar("gfs01", "peer probe gfs02").ok();
    cluster.wait_in_sync(VOLUME);
    let option = cluster
        .mortar(
            "gfs02",
            &format!("volume get {VOLUME} network.ping-timeout"),
        )
        .ok();
    assert!(option.contains('7'), "{option}");
    let mount = cluster.mount("client", source, "");
    for (name, text) in [("before", "kept"), ("after", "kept too")] {
        assert_eq!(fs::read_to_string(mount.join(name)).unwrap(), text);
    }
    wait_until(WITHIN, "the restored volume is writable", || {
        fs::write(mount.join("new"), "").is_ok()
    });
    mount.unmount();
    let mut ls = Command::new("ls");
    ls.arg(cluster.brick("gfs02"));
    assert!(run(ls, WITHIN).ok().contains("after"));
    cluster.assert_healed_and_equal();
}
