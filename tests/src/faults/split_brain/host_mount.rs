//! The client mount of one host. It dies when the host loses power and is mounted again afterwards.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::cluster::{Cluster, Mount};

const SOURCE: &str = "gfs01,gfs02:/v01";
/// No mount options: a mount that finds no volume yet fails after the default timeout and is
/// retried.
const OPTIONS: &str = "";

/// The mount on one host, and that host's power state.
pub struct HostMount {
    cluster: Arc<Cluster>,
    host: &'static str,
    state: Mutex<State>,
}

struct State {
    power: Power,
    mount: Option<Mount>,
    /// Mounts whose client was killed. They stay attached: a step in flight would otherwise reach
    /// the directory under the mount point, and succeed there.
    dead: Vec<Mount>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Power {
    On,
    Off,
}

impl HostMount {
    pub fn new(cluster: &Arc<Cluster>, host: &'static str) -> Self {
        let mount = cluster.mount(host, SOURCE, OPTIONS);
        HostMount {
            cluster: Arc::clone(cluster),
            host,
            state: Mutex::new(State {
                power: Power::On,
                mount: Some(mount),
                dead: Vec::new(),
            }),
        }
    }

    /// Returns the name of the host.
    pub fn host(&self) -> &'static str {
        self.host
    }

    /// Returns the mount point, mounting the volume first if necessary. Returns `None` if the host
    /// is powered off or mounting fails.
    pub fn root(&self) -> Option<PathBuf> {
        {
            let state = self.lock();
            match &state.mount {
                Some(mount) => return Some(mount.path().to_owned()),
                None if state.power == Power::Off => return None,
                None => {}
            }
        }
        // Mount without holding the lock: it may take long, and the power may be cut in the
        // meantime.
        let mount = self
            .cluster
            .host(self.host)
            .try_mount(SOURCE, OPTIONS)
            .ok()?;
        let mut state = self.lock();
        if state.power == Power::Off {
            drop(state);
            mount.kill();
            return None;
        }
        Some(state.mount.insert(mount).path().to_owned())
    }

    /// Marks the host as powered off and kills its client process.
    pub fn power_off(&self) {
        let mount = {
            let mut state = self.lock();
            state.power = Power::Off;
            state.mount.take()
        };
        if let Some(mount) = mount {
            mount.kill_client();
            self.lock().dead.push(mount);
        }
    }

    pub fn power_on(&self) {
        self.lock().power = Power::On;
    }

    /// Removes the mount even if it is still in use, and prevents further mounts.
    pub fn shut_down(&self) {
        let mounts = {
            let mut state = self.lock();
            state.power = Power::Off;
            (state.mount.take(), std::mem::take(&mut state.dead))
        };
        drop(mounts);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
