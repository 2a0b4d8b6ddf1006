//! Background thread that releases the server-side opens of closed files in batches.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_client::lease::OpenFilter;
use mortar_client::session::{Call, Idempotency, Session};
use mortar_common::Gfid;
use mortar_proto::data::{Caller, Op, Release, op};

use crate::fs::Fs;

/// Delay between closing a file and releasing it. A file that is reopened sooner stays registered.
const RELEASE_AFTER: Duration = Duration::from_millis(50);
/// Maximum number of files released in one request.
const RELEASE_OPS_MAX: usize = 256;
/// Interval at which the idle thread checks whether its session has ended.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Spawns the thread that tells the primary, in batches, which files this mount has closed. The
/// thread also retries failed unlocks and registers local opens. It exits when `session` ends.
pub fn spawn_release_thread(fs: &Weak<Fs>, session: &Arc<Session>) -> std::io::Result<()> {
    let (fs, session) = (fs.clone(), Arc::downgrade(session));
    mortar_sys::spawn("closer", move || release_loop(&fs, &session))?;
    Ok(())
}

fn release_loop(fs: &Weak<Fs>, session: &Weak<Session>) {
    loop {
        let Some(session) = session.upgrade().filter(|session| !session.is_closing()) else {
            return;
        };
        if let Some(fs) = fs.upgrade()
            && let Err(error) = fs.retry_unlocks(Caller::default(), &session)
        {
            tracing::debug!(%error, "cannot release a lock left by a closed file or a finished \
                rename; it may block other clients until a retry succeeds");
        }
        let waiting = session.wait_policy(&Caller::default());
        if let Err(error) = session.register_local_opens(OpenFilter::Due, &waiting) {
            tracing::debug!(%error, "cannot register open files at the primary, will retry");
        }
        let opens = session.open_state().clone();
        if !opens.wait_idle(SHUTDOWN_POLL_INTERVAL) {
            continue;
        }
        mortar_sys::sleep(RELEASE_AFTER);
        let Some(fs) = fs.upgrade() else { return };
        let gfids = opens.take_idle(RELEASE_OPS_MAX, RELEASE_AFTER);
        if gfids.is_empty() {
            continue;
        }
        let release = |gfid: &Gfid| Op {
            op: Some(op::Op::Release(Release { gfid: Some(*gfid) })),
        };
        let reply = session.call(Call::new(
            Caller::default(),
            gfids.iter().map(release).collect(),
            Idempotency::Repeatable,
        ));
        match reply {
            Ok(reply) => {
                // The request stops at the first object that the primary does not know. The rest go
                // into the next batch.
                let (processed, left) = gfids.split_at(reply.results.len().min(gfids.len()));
                let is_unknown = reply.results.last().is_some_and(|it| it.errno != 0);
                let unknown = processed.last().filter(|_| is_unknown);
                let has_moved = |gfid: &Gfid| {
                    let followed = fs.follow_migration(Caller::default(), *gfid);
                    followed.is_ok_and(|there| there.is_some())
                };
                if let Some(moved) = unknown.filter(|gfid| has_moved(gfid)) {
                    // The file has migrated and is released in its new replica set.
                    opens.abort_release(&[*moved]);
                    opens.finish_release(&processed[..processed.len() - 1]);
                } else {
                    opens.finish_release(processed);
                }
                opens.abort_release(left);
            }
            Err(error) => {
                tracing::debug!(
                    "cannot tell the primary that this mount has closed files, will retry: {error}"
                );
                opens.abort_release(&gfids);
            }
        }
    }
}
