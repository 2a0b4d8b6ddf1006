//! Reads the volume from the stores of all sets, and checks what must hold after any history.

use std::collections::BTreeMap;

use mortar_common::Gfid;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::SetIndex;
use mortar_proto::data::ReadDir;

use super::World;
use super::model::{Kind, Node, Tree, content};
use brickd::brick::{HealSource, Store};
use brickd::replica::primary::plan::{is_internal, pointer_dir_of, read_pointer};

/// What a walk from the root finds.
#[derive(Default)]
pub(super) struct Walk {
    pub tree: Tree,
    /// The set in which each object was found.
    pub homes: BTreeMap<Gfid, SetIndex>,
    /// The missing objects of pointers.
    pub dangling: Vec<Gfid>,
    /// The paths of pointers whose object exists, but lacks their link.
    pub unlinked: Vec<String>,
    /// The paths of pointers behind a local object, or to one.
    pub needless: Vec<String>,
}

impl World {
    /// Returns the entries of `directory` in the store of `set`, without internal directories.
    pub fn entries(&self, set: SetIndex, directory: Gfid) -> Vec<(String, Gfid)> {
        let page = self.set(set).store.read_dir(&ReadDir {
            gfid: Some(directory),
            ..ReadDir::default()
        });
        let entries = page.map_or(Vec::new(), |page| page.entries).into_iter();
        entries
            .map(|it| (String::from_utf8(it.name.into()).unwrap(), it.gfid.unwrap()))
            .filter(|(_, gfid)| directory != Gfid::ROOT || !is_internal(*gfid))
            .collect()
    }

    /// Returns the links of `set` to which pointers lead.
    pub fn links(&self, set: SetIndex) -> Vec<(String, Gfid)> {
        let entries = LinkDir::all().flat_map(|dir| self.entries(set, dir.gfid()));
        entries.filter(|(_, gfid)| !gfid.is_link_dir()).collect()
    }

    /// Walks the volume from its root. Misses objects whose pointers are being redirected.
    pub fn walk(&self) -> Walk {
        let mut walk = Walk::default();
        let layout = self.layout();
        let mut pending = vec![(String::new(), Gfid::ROOT, layout.home_of(Gfid::ROOT))];
        while let Some((path, directory, set)) = pending.pop() {
            let local = self.entries(set, directory).into_iter();
            let mut entries: BTreeMap<_, _> = local.map(|(name, it)| (name, (it, set))).collect();
            for (name, id) in self.entries(set, pointer_dir_of(directory)) {
                let pointer = read_pointer(&self.set(set).store, id).unwrap().unwrap();
                let home = pointer.home.unwrap_or(layout.home_of(pointer.object));
                let (store, link) = (&self.set(home).store, &pointer.remote_name);
                if store.object(pointer.object).is_ok()
                    && store.lookup(Gfid::link_dir_of(link), link).is_err()
                {
                    walk.unlinked
                        .push(format!("{path}/{name} to {}", pointer.object));
                }
                if home == set {
                    walk.needless.push(format!("{path}/{name}"));
                }
                match entries.contains_key(&name) {
                    true => walk.needless.push(format!("{path}/{name}")),
                    false => drop(entries.insert(name, (pointer.object, home))),
                }
            }
            for (name, (gfid, home)) in entries {
                let Ok(object) = self.set(home).store.object(gfid) else {
                    walk.dangling.push(gfid);
                    continue;
                };
                let path = format!("{path}/{name}");
                let kind = match object.mode & libc::S_IFMT {
                    libc::S_IFDIR => Kind::Directory,
                    libc::S_IFCHR => Kind::Whiteout,
                    _ => Kind::File(object.size),
                };
                // A directory has two names during a rename between sets.
                if kind == Kind::Directory && !walk.homes.contains_key(&gfid) {
                    pending.push((path.clone(), gfid, home));
                }
                walk.homes.insert(gfid, home);
                walk.tree.0.insert(path, Node { gfid, kind });
            }
        }
        walk
    }

    /// Checks a volume whose recovery has finished, and returns its walk.
    pub fn check_settled(&self) -> Walk {
        let walk = self.walk();
        let is_live = |path: &&String| walk.tree.0.contains_key(*path);
        assert_eq!(
            walk.needless.iter().find(is_live),
            None,
            "a needless pointer"
        );
        for set in self.indexes() {
            for directory in [
                Gfid::RENAME_INTENTS,
                Gfid::STAGED_POINTERS,
                Gfid::DECISIONS,
                Gfid::MIGRATIONS,
            ] {
                let left = self.entries(set, directory);
                assert!(left.is_empty(), "{set:?} has {left:?} in {directory}");
            }
            let is_stand_in = self.layout().home_of(Gfid::ROOT) != set;
            assert!(
                !is_stand_in || self.entries(set, Gfid::ROOT).is_empty(),
                "{set:?} has a second root"
            );
            let orphans = self.set(set).store.orphans().unwrap();
            assert!(orphans.is_empty(), "{set:?} has the orphans {orphans:?}");
        }
        for (path, node) in &walk.tree.0 {
            let Kind::File(len) = node.kind else {
                assert_eq!(walk.names_of(node.gfid), 1, "names of {path}");
                continue;
            };
            let (store, mut bytes) = (&self.set(walk.homes[&node.gfid]).store, Vec::new());
            store.read(node.gfid, 0, len as u32, &mut bytes).unwrap();
            assert!(
                bytes.into_iter().eq((0..len).map(content)),
                "data of {path}"
            );
            let object = store.object(node.gfid).unwrap();
            assert_eq!(object.mode, libc::S_IFREG | 0o644, "mode of {path}");
            let names = walk.names_of(node.gfid);
            assert!(object.nlink >= names, "{path} has more names than links");
        }
        walk
    }

    /// Checks that no space is leaked: every link has a name, and nothing with data lacks one. An
    /// interrupted create may leave an empty object. A hard link whose directory migrates before its
    /// retry may leave a link for the quarantine, so objects that `may_leak` are exempt.
    pub fn check_no_leaks(&self, walk: &Walk, may_leak: impl Fn(Gfid) -> bool) {
        for set in self.indexes() {
            for (name, gfid) in self.links(set).into_iter().filter(|it| !may_leak(it.1)) {
                let object = self.set(set).store.object(gfid).unwrap();
                if walk.homes.get(&gfid) != Some(&set) {
                    assert!(object.size == 0, "{set:?} leaks {name}");
                } else if object.mode & libc::S_IFMT == libc::S_IFREG {
                    assert_eq!(object.nlink, walk.names_of(gfid), "links of {name}");
                }
            }
        }
    }
}

impl Walk {
    /// Returns the number of paths that lead to `gfid`.
    pub fn names_of(&self, gfid: Gfid) -> u32 {
        self.tree.0.values().filter(|it| it.gfid == gfid).count() as u32
    }
}
