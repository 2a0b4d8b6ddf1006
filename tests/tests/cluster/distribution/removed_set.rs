//! A mount still has open files of a replica set that has been removed.

use std::fs::File;

use rustix::fs::XattrFlags;

use super::fixture::{SOURCE, cluster, create_dir_in_set, drain};

#[test]
fn requests_to_a_removed_set_do_not_use_up_the_slots_of_its_session() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "io-timeout=10");
    let top = create_dir_in_set(&cluster, &mount, 1, "moves");
    rustix::fs::setxattr(
        &top,
        "user.mortar.placement",
        b"together",
        XattrFlags::empty(),
    )
    .unwrap();
    let files = Vec::from_iter(
        (0..mortar_proto::SLOTS_PER_SESSION + 8)
            .map(|it| File::create(top.join(it.to_string())).unwrap()),
    );
    drain(
        &cluster,
        &cluster.host("gfs02").brick_spec("brick"),
        "commit",
    );
    for file in files {
        file.sync_all().unwrap();
    }
}
