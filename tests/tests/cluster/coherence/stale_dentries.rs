//! A mount caches dentries for one second. Another mount renames those files and creates new ones
//! under the old names. The first mount must read the new files, even if a host dies right
//! afterwards.

use std::fs;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use tests::cluster::{Cluster, VOLUME};

const SETS: usize = 3;
const FILES: usize = 12;
const KILLS: usize = 4;

#[test]
fn recreated_files_are_read_after_a_failover() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client", "other"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02"], 2, SETS);
    let [one, two] = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
    for kill in 0..KILLS {
        // Files in the root directory are distributed over all sets, but their dentries are in one
        // set.
        let names: Vec<String> = (0..FILES)
            .map(|file| format!("file{file}-{kill}"))
            .collect();
        for name in &names {
            fs::write(one.join(name), "old").unwrap();
        }
        let read = |name: &String| fs::read_to_string(two.join(name)).unwrap();
        names.iter().for_each(|name| assert_eq!(read(name), "old"));
        for name in &names {
            let path = one.join(name);
            fs::rename(&path, path.with_extension("kept")).unwrap();
            fs::write(path, "new").unwrap();
        }
        let victim = cluster.host(["gfs01", "gfs02"][kill % 2]);
        victim.kill_brickd();
        let late: Vec<_> = names.iter().filter(|name| read(name) != "new").collect();
        assert!(
            late.is_empty(),
            "stale files were read after kill {kill}: {late:?}"
        );
        victim.start_brickd();
        cluster.wait_healed(VOLUME);
    }
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn long_entry_timeout_does_not_misdirect_a_write_to_a_renamed_file() {
    let cluster = Cluster::one_host();
    let one = cluster.mount("client", "gfs01:/v01", "");
    let two = cluster.mount(
        "client",
        "gfs01:/v01",
        "entry-timeout=600,attribute-timeout=600",
    );
    for name in ["plain", "seen-again", "own"] {
        fs::write(one.join(name), "precious").unwrap();
        fs::read(two.join(name)).unwrap();
    }
    fs::rename(two.join("own"), two.join("renamed-here")).unwrap();
    let names = ["plain", "seen-again", "renamed-here"];
    for name in names {
        fs::rename(one.join(name), one.join(name).with_extension("saved")).unwrap();
    }
    // Outlast the 1.5 s during which the bricks themselves reject an invalidated dentry.
    std::thread::sleep(std::time::Duration::from_secs(2));
    fs::read(two.join("seen-again.saved")).unwrap();
    for name in names {
        fs::write(two.join(name), "new").unwrap();
        let saved = fs::read_to_string(one.join(name).with_extension("saved"));
        assert_eq!(saved.unwrap(), "precious", "{name}");
    }
}

/// The kernel does not look up a cached source or target again before it renames them.
#[test]
fn a_rename_with_a_stale_dentry_moves_the_current_entries() {
    let cluster = Cluster::one_host();
    let [mount, other] =
        ["entry-timeout=600", ""].map(|it| cluster.mount("client", "gfs01:/v01", it));
    let id = |name: &str| fs::read_to_string(mount.join(name).join("id")).unwrap();
    for name in ["a", "b", "c", "d"] {
        fs::create_dir(mount.join(name)).unwrap();
        fs::write(mount.join(name).join("id"), name).unwrap();
    }
    for (from, to) in [("a", "old-a"), ("b", "a"), ("c", "old-c"), ("d", "c")] {
        fs::rename(other.join(from), other.join(to)).unwrap();
    }
    let [a, c, aside] = ["a", "c", "aside"].map(|it| mount.join(it));
    fs::rename(a, &aside).unwrap();
    assert_eq!(id("aside"), "b");
    renameat_with(CWD, &aside, CWD, c, RenameFlags::EXCHANGE).unwrap();
    assert_eq!(["aside", "c", "old-a"].map(id), ["d", "b", "a"]);
}
