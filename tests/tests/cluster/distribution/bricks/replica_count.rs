//! The replica count is raised and lowered under write load, with no loss of acknowledged data and
//! no application errors.

use std::fs;

use tests::cluster::{Cluster, VOLUME, assert_bricks_equal};
use tests::scale::pick;

use super::writer::{Writer, brick_dir, populate};

const FILES: usize = 200;

/// Asserts that the volume consists of `bricks` in that order, and that they are healed and
/// identical. `number` is the expected "Number of Bricks" in `volume info`.
#[track_caller]
fn assert_bricks_are(cluster: &Cluster, writer: &Writer, number: &str, bricks: &[&String]) {
    writer.wait_for_progress();
    cluster.wait_in_sync(VOLUME);
    // A volume with a single replica has nothing to heal.
    if bricks.len() > 1 {
        cluster.wait_healed(VOLUME);
    }
    let info = cluster
        .any_peer()
        .mortar(&format!("volume info {VOLUME}"))
        .ok();
    assert!(
        info.contains(&format!("Number of Bricks: {number}\n")),
        "{info}"
    );
    for (at, brick) in bricks.iter().enumerate() {
        assert!(
            info.contains(&format!("Brick{}: {brick}\n", at + 1)),
            "{info}"
        );
    }
    writer.while_paused(|| {
        for other in &bricks[1..] {
            assert_bricks_equal(&brick_dir(bricks[0]), &brick_dir(other));
        }
    });
    cluster.assert_volume_check_clean(VOLUME);
    writer.wait_for_progress();
}

#[test(busy)]
fn replicas_are_added_and_removed_under_load() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    populate(mount.path(), pick(FILES, FILES * 16));
    let writer = Writer::start(mount.path());
    let spec = |host: &str| format!("{host}:{}", cluster.brick(host).display());
    let [one, two] = ["gfs01", "gfs02"].map(spec);
    let three = cluster.host("gfs03").brick_spec("third");
    let mortar = |words: &str| cluster.mortar("gfs03", &format!("volume {words}"));

    let added = mortar(&format!("add-brick {VOLUME} replica 3 {three} force")).ok();
    assert_eq!(added.trim(), "volume add-brick: success");
    assert_bricks_are(&cluster, &writer, "1 x 3 = 3", &[&one, &two, &three]);

    // Remove the primary.
    let primary = cluster.primary(VOLUME).name.clone();
    let all = [("gfs01", &one), ("gfs02", &two), ("gfs03", &three)];
    let leaving = all.iter().find(|(host, _)| **host == *primary).unwrap().1;
    let remaining: Vec<&String> = all
        .iter()
        .map(|it| it.1)
        .filter(|it| *it != leaving)
        .collect();
    let removed = mortar(&format!("remove-brick {VOLUME} replica 2 {leaving} force")).ok();
    assert!(
        removed.starts_with("volume remove-brick commit force: success"),
        "{removed}"
    );
    assert_bricks_are(&cluster, &writer, "1 x 2 = 2", &remaining);
    assert!(
        brick_dir(leaving).join("big").exists(),
        "the removed brick must keep its files"
    );

    mortar(&format!(
        "remove-brick {VOLUME} replica 1 {} force",
        remaining[0]
    ))
    .ok();
    assert_bricks_are(&cluster, &writer, "1", &remaining[1..]);
    let last = remaining[1];
    let refused = mortar(&format!("remove-brick {VOLUME} replica 0 {last} force")).refused();
    assert!(refused.contains("at least 1"), "{refused}");

    // Add two replicas at once; one may share a host with the remaining replica.
    let [fourth, fifth] = ["gfs01", "gfs02"].map(|host| cluster.host(host).brick_spec("again"));
    let add = format!("add-brick {VOLUME} replica 3 {fourth} {fifth}");
    let shares = last.starts_with("gfs01") || last.starts_with("gfs02");
    if shares {
        let refused = mortar(&add).refused();
        assert!(refused.contains("on the same server"), "{refused}");
    }
    mortar(&format!("{add} force")).ok();
    assert_bricks_are(&cluster, &writer, "1 x 3 = 3", &[last, &fourth, &fifth]);
    writer.finish();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn each_set_of_a_distributed_volume_gets_a_second_replica() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let peers = ["gfs01", "gfs02", "gfs03"];
    let bricks = ["gfs01", "gfs02"].map(|host| cluster.host(host).brick_spec("one"));
    cluster.bootstrap_with_bricks(&peers, &bricks, 1);
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    for number in 0..FILES {
        fs::write(mount.join(format!("f{number}")), format!("{number}")).unwrap();
    }
    // The first new brick joins the first replica set.
    let new = ["gfs02", "gfs01"].map(|host| cluster.host(host).brick_spec("two"));
    let mortar = |words: &str| cluster.mortar("gfs03", &format!("volume {words}"));
    let refused = mortar(&format!("add-brick {VOLUME} replica 2 {}", new[0])).refused();
    assert!(refused.contains("but 1 were given"), "{refused}");
    mortar(&format!(
        "add-brick {VOLUME} replica 2 {} force",
        new.join(" ")
    ))
    .ok();
    cluster.wait_in_sync(VOLUME);
    cluster.wait_healed(VOLUME);
    let info = mortar(&format!("info {VOLUME}")).ok();
    for expected in [
        "Type: Distributed-Replicate",
        "Number of Bricks: 2 x 2 = 4",
        &format!("Brick2: {}", new[0]),
        &format!("Brick4: {}", new[1]),
    ] {
        assert!(info.contains(expected), "{expected}: {info}");
    }
    for (old, new) in bricks.iter().zip(&new) {
        assert_bricks_equal(&brick_dir(old), &brick_dir(new));
    }
    // Both sets survive the loss of a host that used to hold the only replica of one.
    cluster.host("gfs01").kill_brickd();
    for number in 0..FILES {
        let text = fs::read_to_string(mount.join(format!("f{number}"))).unwrap();
        assert_eq!(text, format!("{number}"));
    }
    cluster.host("gfs01").start_brickd();
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
    // Lowering the replica count must remove one brick from each set.
    let both = format!(
        "remove-brick {VOLUME} replica 1 {} {} force",
        bricks[0], new[0]
    );
    let refused = mortar(&both).refused();
    assert!(refused.contains("set 0 would lose 2"), "{refused}");
    mortar(&format!(
        "remove-brick {VOLUME} replica 1 {} {} force",
        bricks[0], new[1]
    ))
    .ok();
    for number in 0..FILES {
        let text = fs::read_to_string(mount.join(format!("f{number}"))).unwrap();
        assert_eq!(text, format!("{number}"));
    }
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
