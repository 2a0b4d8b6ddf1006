//! Volume expansion with clock skew between hosts.

use std::fs;
use std::time::Duration;

use mortar_common::ids::GfidGenerator;
use mortar_common::placement::{Layout, MISPLACED_MAX, SetIndex};
use mortar_proto::layout::to_ranges;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{AddSets, Command, FenceLayout};
use tests::cluster::{Cluster, FAKETIME, VOLUME, run, wait_until};

use super::fixture::{HOSTS, SOURCE, cluster, contents, create_dir_in_set, write_synced};

const TIMEOUT: Duration = Duration::from_secs(60);
const FILES: usize = 60;

#[test(requires(FAKETIME))]
fn no_file_is_hidden_when_a_host_whose_clock_is_behind_adds_a_set() {
    let cluster = cluster();
    let host = cluster.host("gfs03");
    let mount = cluster.mount("client", SOURCE, "");
    host.stop_brickd();
    host.set_clock("-3h");
    host.start_brickd();
    let write = |name: String| write_synced(&mount.join(name), "data");
    (0..FILES).for_each(|number| write(format!("before{number}")));
    host.mortar(&format!(
        "volume add-brick {VOLUME} {} force",
        host.brick_spec("brick")
    ))
    .ok();
    let other = cluster.mount("client", SOURCE, "");
    assert_eq!(contents(other.path()).len(), FILES);
    cluster.assert_volume_check_clean(VOLUME);
}

/// Commits a layout change backdated by one hour, as release 0.2.0 proposed it on a host whose
/// clock was behind.
fn commit_backdated_layout(cluster: &Cluster) {
    let swapped = Layout::from_fn(|slot| match slot.get() {
        // The root directory stays in set 0.
        0 => SetIndex(0),
        _ => SetIndex(1 - Layout::even(2).set_of(slot).0),
    });
    let what = Some(What::AddSets(AddSets {
        volume: VOLUME.to_owned(),
        expect_layout_version: cluster.volume(VOLUME).layout_version,
        from_us: GfidGenerator::clock_us() - 3_600_000_000,
        layout: to_ranges(&swapped),
        ..AddSets::default()
    }));
    let hosts = HOSTS.map(|host| cluster.host(host));
    let outcome = cluster.host("gfs03").propose_at(hosts[0], Command { what });
    assert_eq!(outcome.unwrap().refusal, "");
    for host in hosts {
        host.stop_brickd();
        host.start_brickd();
    }
}

#[test]
fn files_hidden_by_a_backdated_layout_become_reachable_again() {
    for is_rebalanced in [false, true] {
        let cluster = cluster();
        let mount = cluster.mount("client", SOURCE, "");
        for number in 0..FILES / 2 {
            write_synced(&mount.join(format!("file{number}")), "data");
            fs::create_dir(mount.join(format!("dir{number}"))).unwrap();
            write_synced(&mount.join(format!("dir{number}/file")), "data");
        }
        mount.unmount();
        if is_rebalanced {
            for step in ["start", "stop"] {
                cluster
                    .mortar("gfs03", &format!("volume rebalance {VOLUME} {step}"))
                    .ok();
            }
        }
        commit_backdated_layout(&cluster);
        // After a rebalance, only the targets of pointers rely on the layout.
        for log in HOSTS[usize::from(is_rebalanced)..]
            .iter()
            .map(|host| cluster.host(host).log())
        {
            wait_until(TIMEOUT, "each set has recorded its objects", || {
                fs::read_to_string(&log).is_ok_and(|it| it.contains("They are reachable again"))
            });
        }
        // Use a new mount each time, because a mount caches the listings that it has read.
        wait_until(TIMEOUT, "all files are reachable again", || {
            contents(cluster.mount("client", SOURCE, "").path()).len() == FILES
        });
        let mount = cluster.mount("client", SOURCE, "");
        assert!(!cluster.volume(VOLUME).misplaced.is_empty());
        cluster.assert_volume_check_clean(VOLUME);
        // With the mark, a restored registry would not learn of these objects again.
        for host in &HOSTS[usize::from(is_rebalanced)..] {
            let pointers = cluster.host(host).brick("brick/.mortar-pointers");
            let mark = rustix::fs::getxattr(pointers, "trusted.mortar-upgraded", &mut [0; 8][..]);
            assert!(mark.is_err(), "{host} is marked as upgraded");
        }
        let script = "touch dir1/new; mv dir1 dir2; mv file1 dir3; rm -r *";
        run(
            cluster
                .host(HOSTS[0])
                .script(mount.path(), &format!("set -e; {script}")),
            TIMEOUT,
        )
        .ok();
        cluster.assert_volume_check_clean(VOLUME);
    }
}

#[test(full_scale, busy, long)]
fn misplaced_files_beyond_the_limit_are_recovered_as_the_log_says() {
    let cluster = cluster();
    let host = cluster.host(HOSTS[0]);
    let mount = cluster.mount("client", SOURCE, "");
    let directory = create_dir_in_set(&cluster, &mount, 0, "many");
    rustix::fs::setxattr(
        &directory,
        "user.mortar.placement",
        b"together",
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    let names: Vec<String> = (0..MISPLACED_MAX + 200).map(|it| it.to_string()).collect();
    for name in &names {
        fs::write(directory.join(name), name).unwrap();
    }
    mount.unmount();
    commit_backdated_layout(&cluster);
    wait_until(TIMEOUT, "the log describes the recovery", || {
        let log = fs::read_to_string(host.log()).unwrap();
        log.contains("copy the files that the mount cannot open")
    });
    wait_until(
        TIMEOUT,
        "the registry's list of misplaced objects is full",
        || cluster.volume(VOLUME).misplaced.len() == MISPLACED_MAX,
    );

    let mount = cluster.mount("client", SOURCE, "");
    fs::create_dir(mount.join("recovered")).unwrap();
    for name in &names {
        let text = fs::read_to_string(mount.join("many").join(name)).unwrap_or_else(|_| {
            let copy = mount.join("recovered").join(name);
            fs::copy(host.brick("brick/many").join(name), &copy).unwrap();
            fs::read_to_string(copy).unwrap()
        });
        assert_eq!(text, *name);
    }
    assert_ne!(contents(&mount.join("recovered")).len(), 0);
}

#[test]
fn add_brick_needs_all_sets_reachable_and_leaves_no_layout_fence() {
    let cluster = cluster();
    let host = cluster.host("gfs03");
    let mount = cluster.mount("client", SOURCE, "");
    let add = format!(
        "volume add-brick {VOLUME} {} force",
        host.brick_spec("brick")
    );
    cluster.host("gfs02").kill_brickd();
    wait_until(TIMEOUT, "add-brick names the unreachable set", || {
        host.mortar(&add)
            .refused()
            .contains("replica set 1 must be reachable")
    });
    assert!(!host.view().unwrap().volumes[VOLUME].layout_fenced);
    cluster.host("gfs02").start_brickd();
    cluster.wait_in_sync(VOLUME);

    // Simulate the layout fence that `add-brick` leaves behind if its host dies.
    let fence = What::FenceLayout(FenceLayout {
        volume: VOLUME.to_owned(),
        expect_layout_version: host.view().unwrap().volumes[VOLUME].layout_version,
        fenced: true,
    });
    let first = cluster.host("gfs01");
    let outcome = host.propose_at(first, Command { what: Some(fence) });
    assert_eq!(outcome.unwrap().refusal, "");
    wait_until(TIMEOUT, "the fence is lifted", || {
        fs::create_dir(mount.join("new")).unwrap();
        fs::remove_dir(mount.join("new")).unwrap();
        !cluster.volume(VOLUME).layout_fenced
    });
    host.mortar(&add).ok();
}
