//! Commands that remove data or metadata.

use std::time::Duration;

use brickd_store::brick::{Brick, BrickIdentity};
use mortar_admin_client::{Admin, BrickdAddress};
use mortar_common::destruction::Site;
use mortar_common::{BrickId, FsError, VolumeId};
use mortar_proto::control::{QuotaAction, VolumeQuotaRequest};
use mortar_proto::registry::{Limit, Quota};

use super::merges::diverge;
use super::{assert_fails, scenarios};
use crate::os::in_the_past;
use crate::os::network::address_of;
use crate::os::scheduler::sleep;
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
    deleting_a_claim_keeps_the_foreign_files_of_a_merge { peers: 2 }
    removing_a_missing_quota_keeps_the_one_that_took_its_path {}
    a_brick_that_an_interrupted_command_has_left_is_reused { reaches: &[Site::UnusedBrick] }
}

/// Sends a request of the CSI driver, until it succeeds.
pub(super) fn send_for_claim(action: QuotaAction, path: &str, project: u32) -> Option<Quota> {
    eventually(&format!("{action:?} succeeds"), || {
        try_for_claim(action, path, project)
    })
}

pub(super) fn try_for_claim(
    action: QuotaAction,
    path: &str,
    project: u32,
) -> Result<Option<Quota>, String> {
    let admin = Admin {
        address: BrickdAddress::Host(mortar_admin_client::host_and_port(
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
    runtime
        .block_on(admin.quota(request))
        .map_err(|it| it.to_string())
}

fn deleting_a_claim_removes_only_its_directory(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let [deleted, _] = ["/deleted", "/kept"].map(|path| {
        let quota = send_for_claim(QuotaAction::QuotaProvision, path, 0).unwrap();
        app.mkdir(&format!("{path}/dir")).unwrap();
        app.store(&format!("{path}/dir/file"), b"data").unwrap();
        quota
    });
    world.pool.run("quota v limit-usage / 1GB");
    world.pool.run("quota v limit-usage /deleted/dir 1MB");
    send_for_claim(QuotaAction::QuotaDelete, "", deleted.id);
    eventually("the claim is gone", || match app.stat("/deleted") {
        Err(failed) if failed.error == FsError::NotFound => Ok(()),
        other => Err(other.map(drop)),
    });
    assert_eq!(app.load("/kept/dir/file").unwrap(), b"data");
    assert!(!world.pool.run("quota v list").contains("/deleted"));
}

/// Each side uses its own claims, and takes the directories of the other side's claims out of them.
fn deleting_a_claim_keeps_the_foreign_files_of_a_merge(world: &World, _: &mut Random) {
    let ([app, ..], mut claims) = (world.apps(), Vec::new());
    for side in 0..2 {
        for name in ["recreated", "renamed", "plain"] {
            claims.extend(send_for_claim(
                QuotaAction::QuotaProvision,
                &format!("/top/{name}{side}"),
                0,
            ));
        }
        app.store(&format!("/top/renamed{side}/file"), b"renamed")
            .unwrap();
    }
    diverge(world, |app, side| {
        let other = 1 - side;
        app.store(&format!("/top/recreated{side}/own"), b"own")
            .unwrap();
        app.store(&format!("/top/plain{side}/own"), b"deleted")
            .unwrap();
        let recreated = format!("/top/recreated{other}");
        app.remove(&recreated)
            .and_then(|()| app.mkdir(&recreated))
            .unwrap();
        app.store(&format!("{recreated}/new"), b"new").unwrap();
        // The merge cannot replay the rename, because its target exists.
        app.mkdir(&format!("/top/archive{side}")).unwrap();
        app.rename(
            &format!("/top/renamed{other}"),
            &format!("/top/archive{other}"),
        )
        .unwrap();
    });
    sleep(Duration::from_secs(20));
    for claim in claims {
        send_for_claim(QuotaAction::QuotaDelete, "", claim.id);
    }
    sleep(Duration::from_secs(10));
    assert_eq!(
        world.contents("/top").unwrap(),
        ["new", "new", "own", "own", "renamed", "renamed"]
    );
    world.pool.run("quota v disable");
}

fn removing_a_missing_quota_keeps_the_one_that_took_its_path(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    pool.run("quota v enable");
    for path in ["/live", "/next"] {
        app.mkdir(path).unwrap();
        pool.run(&format!("quota v limit-usage {path} 1MB"));
    }
    app.rename("/next", "/live").unwrap();
    assert!(pool.run("quota v list").contains("missing"));
    pool.run("quota v remove /live");
    let file = app
        .open("/live/file", libc::O_CREAT | libc::O_WRONLY)
        .unwrap();
    assert_fails(file.truncate(2 << 20), FsError::Quota);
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
