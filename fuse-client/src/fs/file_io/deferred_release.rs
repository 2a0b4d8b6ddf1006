//! Background thread that releases the server-side opens of closed files in batches.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_client::lease::OpenFilter;
use mortar_client::session::{Call, Idempotency, Session};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Op, Release, op};

use crate::fs::Fs;

/// Delay between closing a file and releasing it. A file that is reopened sooner stays registered.
const RELEASE_AFTER: Duration = Duration::from_millis(50);
/// Maximum number of files released in one request.
const RELEASE_OPS_MAX: usize = 256;
/// Interval at which the idle thread checks whether its session has ended.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Spawns the thread that tells the primary, in batches, which files this mount has closed. The
/// thread also retries failed unlocks, registers local opens, and reclaims opens after a failover.
/// It exits when `session` ends.
pub fn spawn_release_thread(fs: &Weak<Fs>, session: &Arc<Session>) -> std::io::Result<()> {
    let fs = fs.clone();
    let session = Arc::downgrade(session);
    mortar_sys::spawn("closer", move || release_loop(&fs, &session))?;
    Ok(())
}

fn release_loop(fs: &Weak<Fs>, session: &Weak<Session>) {
    loop {
        let Some(session) = session.upgrade().filter(|session| !session.is_closing()) else {
            return;
        };
        if let Some(fs) = fs.upgrade()
            && let Err(error) = fs.file_locker().retry_unlocks(Caller::default(), &session)
        {
            tracing::debug!(%error, "cannot release a lock left by a closed file or a finished \
                rename; it may block other clients until a retry succeeds");
        }
        let waiting = session.wait_policy(&Caller::default());
        let registered = session
            .reclaim_opens(&waiting)
            .and_then(|()| session.register_local_opens(OpenFilter::Due, &waiting));
        if let Err(error) = registered {
            tracing::debug!(%error, "cannot register open files at the primary, will retry");
        }
        let opens = session.open_state().clone();
        if !opens.wait_idle(SHUTDOWN_POLL_INTERVAL) {
            continue;
        }
        mortar_sys::sleep(RELEASE_AFTER);
        let Some(fs) = fs.upgrade() else { return };
        let gfids = opens.take_idle(RELEASE_OPS_MAX, RELEASE_AFTER);
        release(&fs, &session, &gfids);
    }
}

/// Tells the primary of `session` that this mount has closed the files `gfids`. The caller must
/// have marked them as being released.
fn release(fs: &Fs, session: &Session, gfids: &[Gfid]) {
    let send = |gfids: &[Gfid]| {
        let release = |gfid: &Gfid| Op {
            op: Some(op::Op::Release(Release { gfid: Some(*gfid) })),
        };
        let ops = gfids.iter().map(release).collect();
        let reply = session.call(Call::new(Caller::default(), ops, Idempotency::Repeatable));
        reply.map(|it| Vec::from_iter(it.results.iter().map(|it| it.errno)))
    };
    let follow = |gfid| {
        fs.homes()
            .follow_migration(Caller::default(), gfid)
            .map(drop)
    };
    let Outcome { released, unsure } = release_all(gfids, send, follow);
    session.open_state().finish_release(&released);
    session.open_state().abort_release(&unsure);
}

/// Each file is in one list. Once its release has ended, an unlink may begin another.
#[derive(Default, PartialEq, Debug)]
struct Outcome {
    released: Vec<Gfid>,
    /// These may still be open at a primary.
    unsure: Vec<Gfid>,
}

/// Reports the final close of the files `gfids` to the primary, and returns the outcome. `send`
/// sends one request and returns the errno of each close that was executed. A request stops at a
/// file that the primary does not know; `follow` then finds out whether that file has migrated.
fn release_all(
    mut gfids: &[Gfid],
    send: impl Fn(&[Gfid]) -> Result<Vec<i32>, FsError>,
    follow: impl Fn(Gfid) -> Result<(), FsError>,
) -> Outcome {
    let mut outcome = Outcome::default();
    while !gfids.is_empty() {
        let errnos = send(gfids).unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot report closed files to the primary, will retry");
            Vec::new()
        });
        if errnos.is_empty() {
            break;
        }
        for (gfid, errno) in gfids.iter().zip(&errnos) {
            match *errno == 0 || follow(*gfid).is_ok() {
                true => outcome.released.push(*gfid),
                false => outcome.unsure.push(*gfid),
            }
        }
        gfids = gfids.get(errnos.len()..).unwrap_or_default();
    }
    outcome.unsure.extend(gfids);
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_found_is_retried_alone() {
        let [first, lost, last] = [1, 2, 3].map(|lo| Gfid { hi: 1, lo });
        let send = |gfids: &[Gfid]| {
            let known = gfids.iter().take_while(|it| **it != lost).count();
            let mut errnos = vec![0; known];
            errnos.extend(gfids.get(known).map(|_| libc::ESTALE));
            Ok(errnos)
        };
        let outcome = release_all(&[first, lost, last], send, |_| Err(FsError::Io));
        assert_eq!(outcome.unsure, [lost], "each release ends once");
        assert_eq!(outcome.released, [first, last]);
    }
}
