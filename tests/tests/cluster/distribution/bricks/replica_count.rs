//! The replica count is raised and lowered while the volume is mounted.

use std::fs;

use tests::cluster::{Cluster, VOLUME, assert_bricks_equal};

use super::writer::brick_dir;

const FILES: usize = 200;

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
