//! A volume grows while the clocks of its hosts differ.

use std::fs;
use std::time::Duration;

use mortar_proto::registry::command::What;
use mortar_proto::registry::{Command, FenceLayout};
use tests::cluster::{FAKETIME, VOLUME, wait_until};

use super::two_sets::{SOURCE, cluster, contents, write_synced};

const WITHIN: Duration = Duration::from_secs(60);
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
    cluster.assert_check_finds_nothing(VOLUME);
}

#[test]
fn a_volume_grows_only_while_its_sets_answer_and_no_fence_stays() {
    let cluster = cluster();
    let host = cluster.host("gfs03");
    let mount = cluster.mount("client", SOURCE, "");
    let add = format!(
        "volume add-brick {VOLUME} {} force",
        host.brick_spec("brick")
    );
    cluster.host("gfs02").kill_brickd();
    wait_until(WITHIN, "the silent set is named", || {
        host.mortar(&add)
            .refused()
            .contains("replica set 1 must answer")
    });
    assert!(!host.view().unwrap().volumes[VOLUME].layout_fenced);
    cluster.host("gfs02").start_brickd();
    cluster.wait_in_sync(VOLUME);

    // What a command leaves when its host dies.
    let fence = What::FenceLayout(FenceLayout {
        volume: VOLUME.to_owned(),
        expect_layout_version: host.view().unwrap().volumes[VOLUME].layout_version,
        fenced: true,
    });
    let first = cluster.host("gfs01");
    let outcome = host.propose_at(first, Command { what: Some(fence) });
    assert_eq!(outcome.unwrap().refusal, "");
    wait_until(WITHIN, "the fence is lifted", || {
        fs::create_dir(mount.join("new")).unwrap();
        fs::remove_dir(mount.join("new")).unwrap();
        !cluster.volume(VOLUME).layout_fenced
    });
    host.mortar(&add).ok();
}
