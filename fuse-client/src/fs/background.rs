//! Background thread that releases the server-side opens of closed files in batches.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_client::session::{Call, Effect, Session};
use mortar_common::Gfid;
use mortar_proto::data::{Caller, Op, Release, op};

use super::Fs;

/// Delay between closing a file and releasing it. A file that is reopened sooner stays registered.
const RELEASE_AFTER: Duration = Duration::from_millis(50);
/// Maximum number of files released in one request.
const RELEASE_OPS_MAX: usize = 256;
/// Interval at which the idle thread checks whether its session has ended.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Spawns the thread that releases a session's closed files on the primary. It exits with the
/// session.
pub fn start(fs: &Weak<Fs>, session: &Arc<Session>) -> std::io::Result<()> {
    let (fs, session) = (fs.clone(), Arc::downgrade(session));
    std::thread::Builder::new()
        .name("closer".to_owned())
        .spawn(move || release(&fs, &session))?;
    Ok(())
}

fn release(fs: &Weak<Fs>, session: &Weak<Session>) {
    loop {
        let Some(session) = session.upgrade().filter(|session| !session.is_closing()) else {
            return;
        };
        let holdings = session.holdings().clone();
        if !holdings.wait_idle(LOOK_EVERY) {
            continue;
        }
        std::thread::sleep(RELEASE_AFTER);
        let Some(fs) = fs.upgrade() else { return };
        let gfids = holdings.take_idle(RELEASE_OPS_MAX, RELEASE_AFTER);
        if gfids.is_empty() {
            continue;
        }
        let release = |gfid: &Gfid| Op {
            op: Some(op::Op::Release(Release { gfid: Some(*gfid) })),
        };
        let answer = session.call(Call::new(
            Caller::default(),
            gfids.iter().map(release).collect(),
            Effect::Repeatable,
        ));
        match answer {
            Ok(answer) => {
                // The request stops at the first object that the primary does not know. The rest go
                // into the next batch.
                let (judged, left) = gfids.split_at(answer.results.len().min(gfids.len()));
                let is_unknown = answer.results.last().is_some_and(|it| it.errno != 0);
                let unknown = judged.last().filter(|_| is_unknown);
                let has_moved = |gfid: &Gfid| {
                    let followed = fs.follow(Caller::default(), *gfid);
                    followed.is_ok_and(|there| there.is_some())
                };
                if let Some(moved) = unknown.filter(|gfid| has_moved(gfid)) {
                    // The file has migrated and is released in its new replica set.
                    holdings.not_released(&[*moved]);
                    holdings.released(&judged[..judged.len() - 1]);
                } else {
                    holdings.released(judged);
                }
                holdings.not_released(left);
            }
            Err(error) => {
                tracing::debug!("cannot release closed files on the primary, will retry: {error}");
                holdings.not_released(&gfids);
            }
        }
    }
}
