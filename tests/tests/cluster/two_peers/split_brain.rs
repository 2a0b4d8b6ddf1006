//! Split-brain between two hosts without a witness: the fate of each side's changes.

mod conflicts;
mod merges;
mod open_files;
mod quotas;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tests::cluster::{AllowedLogLine, Cluster, Mount, VOLUME, wait_until};

/// Timeout for both sides to continue standalone.
const STANDALONE_TIMEOUT: Duration = Duration::from_secs(60);
const MERGE_TIMEOUT: Duration = Duration::from_secs(90);
/// The log line that is expected after a split-brain.
const FENCED_LOG: AllowedLogLine<'static> = AllowedLogLine {
    text: "replica does not serve clients",
    why: "split-brain: one replica is fenced until it is merged",
};

/// The log line that is expected when the administrator picks the side that a client was not using.
const UNSYNCED_LOSS_LOG: AllowedLogLine<'static> = AllowedLogLine {
    text: "all replicas restarted and the primary's page cache did not survive",
    why: "the writes of the other side's clients are discarded",
};

/// Two hosts, each with its own mount.
struct SplitBrain {
    cluster: Cluster,
    mounts: [Mount; 2],
}

const SIDES: [&str; 2] = ["gfs01", "gfs02"];

impl SplitBrain {
    /// Creates the cluster and runs `before` on a mount while the hosts are still connected.
    fn new(before: impl FnOnce(&Path)) -> Self {
        let cluster = Cluster::two_hosts();
        let mounts = SIDES.map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
        before(mounts[0].path());
        SplitBrain { cluster, mounts }
    }

    /// Partitions the hosts, runs `one` and `two` on their mounts once both are standalone, and
    /// reconnects them.
    fn diverge(&self, one: impl FnOnce(&Path) + Send, two: impl FnOnce(&Path) + Send) {
        let cluster = &self.cluster;
        cluster.host("gfs01").cut_link();
        std::thread::scope(|scope| {
            for mount in &self.mounts {
                // A side continues standalone only if it has clients.
                scope.spawn(move || fs::write(mount.join("alone"), "").unwrap());
            }
        });
        // The write reaching both bricks proves the split-brain.
        for host in SIDES {
            let what = format!("{host} continues standalone");
            wait_until(STANDALONE_TIMEOUT, &what, || {
                cluster.brick(host).join("alone").exists()
            });
        }
        one(self.mounts[0].path());
        two(self.mounts[1].path());
        cluster.host("gfs01").restore_link();
    }

    fn wait_on_both_mounts(&self, what: &str, holds: impl Fn(&Path) -> bool) {
        for mount in &self.mounts {
            wait_until(MERGE_TIMEOUT, what, || holds(mount.path()));
        }
    }

    fn wait_merged(&self) {
        self.cluster.wait_in_sync(VOLUME);
    }

    fn heal(&self, args: &str) -> String {
        self.cluster
            .mortar("gfs02", &format!("volume heal {VOLUME} {args}"))
            .ok()
    }

    /// Returns each conflict in `heal info split-brain` as the file's path in the volume and the
    /// mount path of the fenced replica's version.
    fn conflict_versions(&self) -> Vec<(String, PathBuf)> {
        let info = self.heal("info split-brain");
        let listed = info
            .lines()
            .filter_map(|line| line.split_once(" - version of "));
        let mut versions: Vec<(String, PathBuf)> = listed
            .map(|(path, rest)| {
                let place = rest
                    .split_once(": /")
                    .expect("the line has the version's path")
                    .1;
                (path.to_owned(), self.mounts[0].join(place))
            })
            .collect();
        versions.sort();
        versions.dedup();
        versions
    }

    fn finish(self) {
        self.finish_allowing(&[FENCED_LOG]);
    }

    fn finish_allowing(self, allowed: &[AllowedLogLine<'_>]) {
        self.cluster.assert_healed_and_equal();
        self.mounts.into_iter().for_each(Mount::unmount);
        self.cluster.assert_logs_clean(allowed);
    }
}

fn read(path: PathBuf) -> Option<String> {
    fs::read_to_string(path).ok()
}
