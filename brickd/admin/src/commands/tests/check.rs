//! Tests of `volume check`.

use futures::StreamExt;
use mortar_common::Gfid;
use mortar_common::placement::Slot;
use mortar_proto::control::VolumeCheckReply;
use mortar_proto::registry::VolumeStatus;

use super::fixture::Pool;

/// Returns 20 gfids whose gfid order is the reverse of their creation order.
fn objects() -> Vec<Gfid> {
    let object = |age: u16| {
        Gfid::new(
            Slot::new(100 - age),
            1_700_000_000_000_000 + u64::from(age),
            7,
        )
    };
    (0..20).map(object).collect()
}

async fn check(pool: &Pool) -> VolumeCheckReply {
    let replies = pool.admin.check_volume("v".to_owned());
    let last = replies
        .filter_map(async |reply| reply.ok())
        .collect::<Vec<_>>();
    last.await.pop().unwrap()
}

#[tokio::test]
async fn equal_replicas_are_compared_page_by_page() {
    let pool = Pool::new().await;
    let bricks = [("gfs01", "/b"), ("gfs02", "/b")];
    pool.add_volume("v", &bricks, VolumeStatus::VolumeStarted);
    pool.local.set_objects(&objects());
    pool.remote.set_objects(&objects());
    let report = check(&pool).await;
    let done = report.done.unwrap();
    assert!(!done.failed, "{}", done.message);
    assert_eq!(report.findings, []);
    let counted: Vec<u64> = report.bricks.iter().map(|brick| brick.objects).collect();
    assert_eq!(counted, [20, 20]);
}
