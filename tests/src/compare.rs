//! Differential testing: runs the same operations on the local file system and on a Mortar mount,
//! and compares the results.

use std::fmt::Debug;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::cluster::{Cluster, Mount, VOLUME};

/// A mounted volume, paired with a reference directory on the local file system that holds its
/// bricks.
pub struct DiskComparison {
    /// The cluster: gfs01 and gfs02 with one brick each.
    pub cluster: Cluster,
    /// The volume, mounted on the host `client`.
    pub mount: Mount,
    disk: PathBuf,
    cases: u32,
    observations: Vec<Observation>,
    differences: Vec<String>,
}

/// An observation that can be repeated in the directory of its test case.
struct Observation {
    what: String,
    case: String,
    observe: Box<dyn Fn(&Path) -> String>,
}

impl Default for DiskComparison {
    fn default() -> Self {
        DiskComparison::new()
    }
}

impl DiskComparison {
    /// Creates and mounts a replica-2 volume.
    #[track_caller]
    pub fn new() -> Self {
        let cluster = Cluster::two_hosts();
        let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
        let disk = cluster.scratch_dir("disk");
        DiskComparison {
            cluster,
            mount,
            disk,
            cases: 0,
            observations: Vec::new(),
            differences: Vec::new(),
        }
    }

    /// Runs `action` in a new world-writable directory, once on the local file system and once on the
    /// mount, and records any difference between the results under the label `what`.
    pub fn case<T: PartialEq + Debug>(&mut self, what: &str, action: impl Fn(&Path) -> T) {
        self.case_with_result(what, action);
    }

    /// Like [`DiskComparison::case`], but also returns the result from the mount.
    pub fn case_with_result<T: PartialEq + Debug>(
        &mut self,
        what: &str,
        action: impl Fn(&Path) -> T,
    ) -> T {
        self.cases += 1;
        let name = self.case_name();
        let [on_disk, on_mount] = [&self.disk, self.mount.path()].map(|root| {
            let dir = root.join(&name);
            fs::create_dir(&dir).unwrap();
            fs::set_permissions(&dir, Permissions::from_mode(0o777)).unwrap();
            action(&dir)
        });
        self.compare(what, &on_disk, &on_mount);
        on_mount
    }

    /// Runs `setup` and then `observe` on both file systems, and compares the results of `observe`.
    /// [`DiskComparison::recheck`] repeats that comparison later.
    pub fn persistent_case<T: PartialEq + Debug>(
        &mut self,
        what: &str,
        setup: impl Fn(&Path),
        observe: impl Fn(&Path) -> T + 'static,
    ) {
        self.case(what, |dir| {
            setup(dir);
            observe(dir)
        });
        self.observations.push(Observation {
            what: what.to_owned(),
            case: self.case_name(),
            observe: Box::new(move |dir| format!("{:?}", observe(dir))),
        });
    }

    /// Repeats the comparison of every [`DiskComparison::persistent_case`] case. `when` labels any difference.
    pub fn recheck(&mut self, when: &str) {
        for Observation {
            what,
            case,
            observe,
        } in std::mem::take(&mut self.observations)
        {
            let [on_disk, on_mount] =
                [&self.disk, self.mount.path()].map(|root| observe(&root.join(&case)));
            self.compare(&format!("{what}, {when}"), &on_disk, &on_mount);
            self.observations.push(Observation {
                what,
                case,
                observe,
            });
        }
    }

    /// Runs `cases` while the backup is offline and heals it. Then kills the primary and rechecks
    /// the persistent cases against the healed replica alone.
    #[track_caller]
    pub fn through_a_heal(&mut self, cases: impl FnOnce(&mut Self)) {
        let backup = self.cluster.backup(VOLUME).name.clone();
        let primary = self.cluster.primary(VOLUME).name.clone();
        self.cluster.host(&backup).kill_brickd();
        cases(self);
        self.cluster.host(&backup).start_brickd();
        self.cluster.wait_healed(VOLUME);
        self.cluster.host(&primary).kill_brickd();
        self.recheck("after the heal, read from the healed replica");
        self.cluster.host(&primary).start_brickd();
        self.cluster.wait_healed(VOLUME);
    }

    /// Asserts that no case differed, that the bricks are identical and that the logs are clean.
    /// Unmounts the volume.
    #[track_caller]
    pub fn finish(self) {
        let count = self.differences.len();
        assert!(
            count == 0,
            "{count} of {} cases differ from the local file system:\n{}",
            self.cases,
            self.differences.join("\n")
        );
        self.cluster.assert_healed_and_equal();
        self.mount.unmount();
        self.cluster.assert_logs_clean(&[]);
    }

    fn case_name(&self) -> String {
        format!("case-{:04}", self.cases)
    }

    fn compare<T: PartialEq + Debug>(&mut self, what: &str, on_disk: &T, on_mount: &T) {
        if on_disk != on_mount {
            self.differences.push(format!(
                "{what}:\n   disk  {on_disk:?}\n   mount {on_mount:?}"
            ));
        }
    }
}
