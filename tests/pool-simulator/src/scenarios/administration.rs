//! Commands that remove data or metadata.

use std::time::Duration;

use brickd_store::brick::{Brick, BrickIdentity};
use mortar_admin::{Admin, BrickdAddress};
use mortar_common::destruction::Site;
use mortar_common::{BrickId, FsError, VolumeId};
use mortar_proto::control::{QuotaAction, VolumeQuotaRequest};
use mortar_proto::registry::{Limit, Quota};

use super::scenarios;
use crate::os::in_the_past;
use crate::os::network::address_of;
use crate::plan::{PEERS, Part};
use crate::pool::{KEY_DIR, eventually};
use crate::random::Random;
use crate::world::World;

scenarios! {
    deleting_a_claim_removes_only_its_directory {
        sets: 2,
        parts: &[Part::Quota],
        reaches: &[Site::ClaimDirectory],
    }
    a_brick_that_an_interrupted_command_has_left_is_reused { reaches: &[Site::UnusedBrick] }
}

/// Sends a request of the CSI driver, until it succeeds.
fn send_for_claim(action: QuotaAction, path: &str, project: u32) -> Option<Quota> {
    let admin = Admin {
        address: BrickdAddress::Host(mortar_admin::host_and_port(
            &address_of(PEERS[0]).to_string(),
        )),
        key_dir: KEY_DIR.into(),
        timeout: Duration::from_secs(20),
    };
    let request = VolumeQuotaRequest {
        volume: "v".to_owned(),
        action: action.into(),
        path: path.to_owned(),
        limit: Some(Limit {
            hard: 1 << 20,
            ..Limit::default()
        }),
        project,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    eventually(&format!("{action:?} succeeds"), || {
        runtime.block_on(admin.quota(request.clone()))
    })
}

fn deleting_a_claim_removes_only_its_directory(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let [deleted, _] = ["/deleted", "/kept"].map(|path| {
        let quota = send_for_claim(QuotaAction::QuotaProvision, path, 0).unwrap();
        app.mkdir(&format!("{path}/dir")).unwrap();
        app.store(&format!("{path}/dir/file"), b"data").unwrap();
        quota
    });
    send_for_claim(QuotaAction::QuotaDelete, "", deleted.id);
    eventually("the claim is gone", || match app.stat("/deleted") {
        Err(failed) if failed.error == FsError::NotFound => Ok(()),
        other => Err(other.map(drop)),
    });
    assert_eq!(app.load("/kept/dir/file").unwrap(), b"data");
}

fn a_brick_that_an_interrupted_command_has_left_is_reused(world: &World, _: &mut Random) {
    let bricks = world.pool.new_set(1, 2);
    let path = bricks.rsplit(':').next().unwrap();
    let identity = BrickIdentity {
        volume: VolumeId([7; 16]),
        volume_name: "unfinished".to_owned(),
        brick: BrickId(7),
        set: 0,
    };
    let initialize = || Brick::initialize(path.as_ref(), &identity, true).unwrap();
    in_the_past(Duration::from_secs(600), initialize);
    world.pool.run(&format!("add-brick v {bricks} force"));
}
