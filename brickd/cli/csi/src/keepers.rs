//! Runs a keeper for each mount in both of a node's pods. When one pod is deleted, the other starts the clients.

use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::Child;
use std::sync::Arc;
use std::time::Duration;

use fuse_client::keeper::control::{Group, sockets};
use mortar_sys::Mutex;

use crate::Role;

/// Interval at which missing keepers are started.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How often a new mount's keeper is looked for.
const ATTEMPTS_MAX: usize = 100;
/// Just below the default grace period of a pod.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(28);
const LEAVE_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of mounts that are handed over at the same time.
const HAND_OVERS_MAX: usize = 128;

pub struct Keepers {
    pub own: Group,
    other: Group,
    children: Mutex<Vec<Child>>,
}

impl Keepers {
    /// Starts this pod's standby keeper, a process that holds a FUSE mount open, for each existing
    /// mount. Spawns a thread that does the same for later mounts.
    pub fn start(state_dir: &Path, own: Role, other: Role) -> std::io::Result<Arc<Keepers>> {
        let [own, other] = [own, other].map(|it| Group {
            directory: state_dir.join("mounts"),
            number: it as u8,
        });
        mortar_common::private::directory(&own.directory)?;
        let this = Arc::new(Keepers {
            own,
            other,
            children: Mutex::default(),
        });
        this.scan(None);
        let keepers = this.clone();
        mortar_sys::spawn("keepers", move || {
            loop {
                mortar_sys::sleep(SCAN_INTERVAL);
                keepers.scan(None);
            }
        })?;
        Ok(this)
    }

    /// Starts this pod's standby keeper, a process that holds a FUSE mount open, for the new mount
    /// with the number `device`. Gives up after some attempts, because a mount with
    /// `fuse-loop=fuser` has no keeper.
    pub fn cover(&self, device: &str) {
        (0..ATTEMPTS_MAX)
            .take_while(|_| self.scan(Some(device)) == 0)
            .for_each(|_| mortar_sys::sleep(RETRY_INTERVAL));
    }

    /// Starts this pod's standby keeper, a process that holds a FUSE mount open, for each mount
    /// that lacks one, or only for the mount with the number `device`. Returns how many mounts have
    /// answered.
    fn scan(&self, device: Option<&str>) -> usize {
        self.children
            .lock()
            .retain_mut(|it| matches!(it.try_wait(), Ok(None)));
        let answers = sockets(&self.own.directory, device)
            .into_iter()
            .flat_map(|it| self.own.stand_by(&it));
        answers.fold(0, |count, child| {
            self.children.lock().extend(child);
            count + 1
        })
    }

    /// Hands every FUSE mount over to the node's other pod, so that this pod can exit without
    /// losing a mount or its buffered writes. Retries until that succeeds or this pod's grace
    /// period is nearly over.
    pub fn leave(&self) {
        let began = mortar_sys::now();
        loop {
            // A mount that is stalled must not use up the time of the others.
            let (all, errors) = (sockets(&self.own.directory, None), Mutex::new(Vec::new()));
            let hand_over = |share: &[std::path::PathBuf]| {
                let failed = Vec::from_iter(
                    share
                        .iter()
                        .filter_map(|it| self.other.take_charge(it).err()),
                );
                errors.lock().extend(failed)
            };
            std::thread::scope(|scope| {
                for it in all.chunks(all.len().div_ceil(HAND_OVERS_MAX).max(1)) {
                    if mortar_sys::spawn_scoped(scope, "hand-over", || hand_over(it)).is_err() {
                        hand_over(it);
                    }
                }
            });
            let problems = Vec::from_iter(errors.lock().drain(..).filter(|it| {
                !matches!(
                    it.kind(),
                    ErrorKind::ConnectionRefused | ErrorKind::NotFound
                )
            }));
            let Some(problem) = problems.first() else {
                return;
            };
            if began.elapsed() > LEAVE_TIMEOUT {
                // The log may be gone.
                let _ = writeln!(
                    std::io::stderr(),
                    "a mount is not ready for the end of this pod: {problem}"
                );
                return;
            }
            mortar_sys::sleep(LEAVE_INTERVAL);
        }
    }
}
