//! Two hosts without a witness that both went on alone: what becomes of what each changed.

mod conflicts;
mod merges;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tests::cluster::{Allowed, Cluster, Mount, VOLUME, wait_until};

/// Both sides are alone well before this.
const ALONE_WITHIN: Duration = Duration::from_secs(60);
const MERGED_WITHIN: Duration = Duration::from_secs(90);
/// What a test expects to be logged at a split.
const SPLIT_IS_LOGGED: Allowed<'static> = Allowed {
    text: "this copy is closed",
    why: "both sides went on alone: one of them closes until it is merged",
};

/// The operator goes on with the side that served others.
const UNSYNCED_MAY_BE_LOST: Allowed<'static> = Allowed {
    text: "every copy was started anew and the one that serves has another page cache",
    why: "what the other side's clients wrote is given up",
};

/// Two hosts, each with a client of its own.
struct Split {
    cluster: Cluster,
    mounts: [Mount; 2],
}

const SIDES: [&str; 2] = ["gfs01", "gfs02"];

impl Split {
    /// With what `before` makes while both hosts are one.
    fn new(before: impl FnOnce(&Path)) -> Self {
        let cluster = Cluster::two_hosts();
        let mounts = SIDES.map(|host| cluster.mount(host, "gfs01,gfs02:/v01", ""));
        before(mounts[0].path());
        Split { cluster, mounts }
    }

    /// Cuts the hosts off from each other, lets each side work alone, and joins them again.
    fn apart(&self, one: impl FnOnce(&Path) + Send, two: impl FnOnce(&Path) + Send) {
        let cluster = &self.cluster;
        cluster.host("gfs01").cut_link();
        std::thread::scope(|scope| {
            for mount in &self.mounts {
                // Only a side that has clients goes on alone.
                scope.spawn(move || fs::write(mount.join("alone"), "").unwrap());
            }
        });
        // That both could do this is the split.
        for host in SIDES {
            let what = format!("{host} went on alone");
            wait_until(ALONE_WITHIN, &what, || {
                cluster.brick(host).join("alone").exists()
            });
        }
        one(self.mounts[0].path());
        two(self.mounts[1].path());
        cluster.host("gfs01").restore_link();
    }

    fn both(&self, what: &str, holds: impl Fn(&Path) -> bool) {
        for mount in &self.mounts {
            wait_until(MERGED_WITHIN, what, || holds(mount.path()));
        }
    }

    fn merged(&self) {
        self.cluster.wait_in_sync(VOLUME);
    }

    fn heal(&self, words: &str) -> String {
        self.cluster
            .mortar("gfs02", &format!("volume heal {VOLUME} {words}"))
            .ok()
    }

    /// The places in the volume of the other side's versions, as the CLI lists them.
    fn versions(&self) -> Vec<(String, PathBuf)> {
        let info = self.heal("info split-brain");
        let listed = info
            .lines()
            .filter_map(|line| line.split_once(" - version of "));
        let mut versions: Vec<(String, PathBuf)> = listed
            .map(|(path, rest)| {
                let place = rest.split_once(": /").expect("where it is").1;
                (path.to_owned(), self.mounts[0].join(place))
            })
            .collect();
        versions.sort();
        versions.dedup();
        versions
    }

    fn end(self) {
        self.end_with(&[SPLIT_IS_LOGGED]);
    }

    fn end_with(self, allowed: &[Allowed<'_>]) {
        self.cluster.assert_healed_and_equal();
        self.mounts.into_iter().for_each(Mount::unmount);
        self.cluster.assert_logs_clean(allowed);
    }
}

fn read(path: PathBuf) -> Option<String> {
    fs::read_to_string(path).ok()
}
