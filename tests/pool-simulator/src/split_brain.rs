//! A prelude to a history: two peers both continue in a partition, merge, and then grow into a pool of three.

use std::collections::BTreeMap;
use std::sync::Arc;

use mortar_common::FsError;

use crate::kernel::{App, Failed, Mount};
use crate::os::Host;
use crate::os::network::{Cut, address_of};
use crate::os::scheduler::sleep;
use crate::plan::{CLIENTS, PEERS};
use crate::pool::{Pool, eventually};
use crate::random::Random;
use crate::workload::content;

const FILES: usize = 8;
pub const VERSIONS_DIR: &str = "/.split-brain";

/// The last change that one side has made to each path: new content, or a removal.
type Changes = BTreeMap<String, Option<Vec<u8>>>;

/// What the merge must make of two sides' changes.
pub struct Merged {
    app: App,
    /// By path, all versions of a file. Several are a conflict.
    versions: BTreeMap<String, Vec<Vec<u8>>>,
}

fn mount(client: Host, peer: Host) -> Arc<Mount> {
    Mount::new(client, &format!("{}:/v", address_of(peer)), "").unwrap()
}

fn store(app: &App, path: &str, random: &mut Random) -> Result<Vec<u8>, Failed> {
    let data = content(random.next(), random.within(16..9_000) as usize);
    app.store(path, &data).map(|()| data)
}

/// Changes files on one side. The first half of the names exist before the partition.
fn change(app: &App, random: &mut Random) -> Result<Changes, Failed> {
    let mut changes = Changes::new();
    for number in 0..2 * FILES {
        let path = format!("/sides/{number}");
        match random.below(4) {
            0 if number < FILES => {
                _ = changes.insert(path.clone(), app.remove(&path).map(|()| None)?)
            }
            1 | 2 => _ = changes.insert(path.clone(), Some(store(app, &path, random)?)),
            _ => {}
        }
    }
    Ok(changes)
}

/// Separates the second peer and the second client from all other hosts. A client that reached both
/// peers would prevent the split-brain.
pub fn partition() -> Cut {
    let (one, other) = ([PEERS[0], CLIENTS[0], CLIENTS[2]], [PEERS[1], CLIENTS[1]]);
    Cut::new(
        one.into_iter()
            .flat_map(|a| other.into_iter().flat_map(move |b| [(a, b), (b, a)])),
    )
}

/// Partitions the first two peers, changes files on both sides, and reconnects them.
pub fn diverge(random: &mut Random) -> Merged {
    let apps = [0, 1].map(|side| App::new(&mount(CLIENTS[side], PEERS[side])));
    apps[0].mkdir("/sides").unwrap();
    let mut versions = BTreeMap::new();
    for number in 0..2 * FILES {
        let path = format!("/sides/{number}");
        let data = (number < FILES).then(|| store(&apps[0], &path, random).unwrap());
        versions.insert(path, Vec::from_iter(data));
    }
    sleep(random.millis(1_000..3_000));
    let cut = partition();
    let sides = std::thread::scope(|scope| {
        let threads = apps.each_ref().map(|app| {
            let mut random = random.fork();
            scope.spawn(move || change(app, &mut random).unwrap())
        });
        threads.map(|it| it.join().unwrap())
    });
    sleep(random.millis(0..3_000));
    drop(cut);
    for (path, versions) in &mut versions {
        let changes = Vec::from_iter(sides.iter().filter_map(|it| it.get(path)));
        if !changes.is_empty() {
            *versions = Vec::from_iter(changes.into_iter().flatten().cloned());
        }
    }
    let merged = Merged {
        app: random.pick(&apps),
        versions,
    };
    eventually("the sides are merged", || merged.verify());
    merged
}

impl Merged {
    fn read(&self, path: &str) -> Result<Vec<u8>, FsError> {
        self.app.load(path).map_err(|it| it.error)
    }

    fn verify(&self) -> Result<(), String> {
        for (path, versions) in &self.versions {
            match (&versions[..], self.read(path)) {
                ([], Err(FsError::NotFound)) => {}
                ([only], Ok(data)) if data == *only => {}
                ([_, _], Err(error)) if error.errno() == libc::EIO => {}
                (_, seen) => {
                    return Err(format!(
                        "{path} has {} versions, but reads {:?}",
                        versions.len(),
                        seen.map(|it| it.len())
                    ));
                }
            }
        }
        Ok(())
    }

    /// Resolves all conflicts, by commands or by removing the saved versions.
    pub fn resolve(&mut self, pool: &Pool, random: &mut Random) {
        let conflicts = self.versions.iter().filter(|it| it.1.len() > 1);
        let conflicts = Vec::from_iter(conflicts.map(|it| it.0.clone()));
        if conflicts.is_empty() {
            return;
        }
        let saved = self.app.list(VERSIONS_DIR).unwrap();
        assert_eq!(
            saved.len(),
            conflicts.len(),
            "{saved:?} are saved for {conflicts:?}"
        );
        let rule = random.pick(&[None, Some("latest-mtime"), Some("bigger-file")]);
        for (path, saved) in conflicts.iter().zip(&saved) {
            match rule {
                Some(rule) => {
                    _ = eventually("a conflict is resolved", || {
                        pool.volume(&format!("heal v split-brain {rule} {path}"))
                    })
                }
                None => self.app.remove(&format!("{VERSIONS_DIR}/{saved}")).unwrap(),
            }
        }
        for path in conflicts {
            let data = self.read(&path).unwrap();
            assert!(
                self.versions[&path].contains(&data),
                "{path} has neither version"
            );
            self.versions.insert(path, vec![data]);
        }
        self.verify().unwrap();
    }

    /// Checks that the directory of saved versions shows none of the root's entries in other replica sets.
    pub fn verify_grown(mut self, random: &mut Random) {
        for number in 0..FILES {
            let path = format!("/beside-{number}");
            self.versions
                .insert(path.clone(), vec![store(&self.app, &path, random).unwrap()]);
        }
        match self.app.list(VERSIONS_DIR) {
            Ok(saved) => assert!(saved.is_empty(), "{VERSIONS_DIR} lists {saved:?}"),
            Err(failed) => assert_eq!(failed.error, FsError::NotFound),
        }
        self.verify().unwrap();
    }
}
