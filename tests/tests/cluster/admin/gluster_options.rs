//! Volume options that guides for GlusterFS set.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::time::Duration;

use tests::cluster::{Cluster, Mount, VOLUME, wait_until};

const SOON: Duration = Duration::from_secs(30);

fn is_refused<T>(result: std::io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem)
}

#[track_caller]
fn assert_read_only(mount: &Mount) {
    let (file, new) = (mount.join("file"), mount.join("new"));
    assert!(is_refused(File::create(&new)));
    assert!(is_refused(fs::create_dir(&new)));
    assert!(is_refused(symlink("file", &new)));
    assert!(is_refused(fs::hard_link(&file, &new)));
    assert!(is_refused(fs::rename(&file, &new)));
    assert!(is_refused(fs::remove_file(&file)));
    assert!(is_refused(chown(&file, Some(7), None)));
    assert!(is_refused(File::create(&file)));
    assert_eq!(fs::read_to_string(&file).unwrap(), "acknowledged");
}

#[test(also(WriteBehind))]
fn a_read_only_volume_keeps_acknowledged_writes_and_refuses_changes_across_a_failover() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    let mut file = File::create(mount.join("file")).unwrap();
    file.write_all(b"acknowledged").unwrap();

    let admin = cluster.host("gfs03");
    admin.mortar("volume set v01 features.read-only ON").ok();
    wait_until(SOON, "the primary refuses changes", || {
        is_refused(chown(mount.path(), Some(0), None))
    });
    wait_until(SOON, "the client refuses to open for writing", || {
        is_refused(File::options().write(true).open(mount.join("file")))
    });
    file.sync_all().unwrap();
    assert!(is_refused(file.write_all(b"late")));
    assert_read_only(&mount);

    let primary = cluster.primary(VOLUME);
    primary.kill_brickd();
    assert_read_only(&mount);
    primary.start_brickd();

    admin.mortar("volume reset v01 features.read-only").ok();
    wait_until(SOON, "the volume is writable", || {
        fs::write(mount.join("new"), "later").is_ok()
    });
    cluster.assert_healed_and_equal();
}

#[test]
fn the_owner_options_apply_to_the_root_when_set_and_at_the_start() {
    let cluster = Cluster::two_hosts();
    let admin = cluster.host("gfs01");
    let owner = || {
        let mount = cluster.mount("client", "gfs01:/v01", "");
        let root = fs::metadata(mount.path()).unwrap();
        (root.uid(), root.gid())
    };
    admin.mortar("volume set v01 storage.owner-uid 36").ok();
    assert_eq!(owner(), (36, 0));

    admin.mortar("volume stop v01").ok();
    admin.mortar("volume set v01 storage.owner-gid 107").ok();
    admin.mortar("volume start v01").ok();
    assert_eq!(owner(), (36, 107));
    cluster.assert_healed_and_equal();
}

#[test]
fn tuning_options_are_stored_with_a_note_and_missing_features_are_refused() {
    let cluster = Cluster::one_host();
    let mortar = |words| cluster.mortar("gfs01", words);
    let note = mortar("volume set v01 performance.cache-size 1.5GB").ok();
    assert!(note.contains("has no effect"), "{note}");
    let value = mortar("volume get v01 performance.cache-size").ok();
    assert!(value.contains("1.5GB"), "{value}");
    let note = mortar("volume set v01 group virt").ok();
    assert!(note.contains("does not shard"), "{note}");

    let options = cluster.volume(VOLUME).options;
    let refusal = mortar("volume set v01 nfs.disable off").refused();
    assert!(refusal.contains("NFS server"), "{refusal}");
    let refusal = mortar("volume set v01 client.ssl on").refused();
    assert!(refusal.contains("does not encrypt"), "{refusal}");
    assert_eq!(cluster.volume(VOLUME).options, options);

    mortar("volume reset v01 performance.cache-size").ok();
    assert!(!mortar("volume info").ok().contains("cache-size"));
}
