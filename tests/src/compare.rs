//! Differential testing: runs the same operations on the local file system and on a Mortar mount,
//! and compares the results.

use std::fmt::Debug;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::cluster::{Cluster, Mount, VOLUME};

/// A mounted volume, paired with a reference directory on the local file system that holds its
/// bricks.
pub struct Both {
    /// The cluster: gfs01 and gfs02 with one brick each.
    pub cluster: Cluster,
    /// The volume, mounted on the host `client`.
    pub mount: Mount,
    disk: PathBuf,
    cases: u32,
    looks: Vec<Look>,
    differences: Vec<String>,
}

/// An observation that can be repeated in the directory of its test case.
struct Look {
    what: String,
    case: String,
    look: Box<dyn Fn(&Path) -> String>,
}

impl Default for Both {
    fn default() -> Self {
        Both::new()
    }
}

impl Both {
    /// Creates and mounts a replica-2 volume.
    #[track_caller]
    pub fn new() -> Self {
        let cluster = Cluster::two_hosts();
        let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
        let disk = cluster.folder("disk");
        Both {
            cluster,
            mount,
            disk,
            cases: 0,
            looks: Vec::new(),
            differences: Vec::new(),
        }
    }

    /// Runs `act` in a new world-writable directory, once on the local file system and once on the
    /// mount, and records any difference between the results under the label `what`.
    pub fn case<T: PartialEq + Debug>(&mut self, what: &str, act: impl Fn(&Path) -> T) {
        self.case_seen(what, act);
    }

    /// Like [`Both::case`], but also returns the result from the mount.
    pub fn case_seen<T: PartialEq + Debug>(&mut self, what: &str, act: impl Fn(&Path) -> T) -> T {
        self.cases += 1;
        let name = self.case_name();
        let [on_disk, on_mount] = [&self.disk, self.mount.path()].map(|place| {
            let folder = place.join(&name);
            fs::create_dir(&folder).unwrap();
            fs::set_permissions(&folder, Permissions::from_mode(0o777)).unwrap();
            act(&folder)
        });
        self.compare(what, &on_disk, &on_mount);
        on_mount
    }

    /// Runs `make` and then `look` on both file systems, and compares the results of `look`.
    /// [`Both::look_again`] repeats that comparison later.
    pub fn kept<T: PartialEq + Debug>(
        &mut self,
        what: &str,
        make: impl Fn(&Path),
        look: impl Fn(&Path) -> T + 'static,
    ) {
        self.case(what, |folder| {
            make(folder);
            look(folder)
        });
        self.looks.push(Look {
            what: what.to_owned(),
            case: self.case_name(),
            look: Box::new(move |folder| format!("{:?}", look(folder))),
        });
    }

    /// Repeats the comparison of every [`Both::kept`] case. `when` labels any difference.
    pub fn look_again(&mut self, when: &str) {
        for Look { what, case, look } in std::mem::take(&mut self.looks) {
            let [on_disk, on_mount] =
                [&self.disk, self.mount.path()].map(|place| look(&place.join(&case)));
            self.compare(&format!("{what}, {when}"), &on_disk, &on_mount);
            self.looks.push(Look { what, case, look });
        }
    }

    /// Runs `cases` while the backup is offline and heals it. Then kills the primary and rechecks
    /// the persistent cases against the healed replica alone.
    #[track_caller]
    pub fn through_a_heal(&mut self, cases: impl FnOnce(&mut Self)) {
        let away = self.cluster.backup(VOLUME).name.clone();
        let there = self.cluster.primary(VOLUME).name.clone();
        self.cluster.host(&away).kill_brickd();
        cases(self);
        self.cluster.host(&away).start_brickd();
        self.cluster.wait_healed(VOLUME);
        self.cluster.host(&there).kill_brickd();
        self.look_again("after the heal, read from the healed replica");
        self.cluster.host(&there).start_brickd();
        self.cluster.wait_healed(VOLUME);
    }

    /// Asserts that no case differed, that the bricks are identical and that the logs are clean.
    /// Unmounts the volume.
    #[track_caller]
    pub fn end(self) {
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
