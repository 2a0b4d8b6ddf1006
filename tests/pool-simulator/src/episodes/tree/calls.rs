//! Draws the calls on the tree, and predicts their effects.

use std::collections::BTreeMap;

use mortar_common::FsError;

use super::{Descriptor, Focus, ROOT, Setback, Target, Tree};
use crate::episodes::excuses::Excuses;
use crate::episodes::model::{Id, Inode, Seen, State};
use crate::kernel::{App, Failed};
use crate::plan::DIRSYNC;
use crate::workload::{content, difference};

pub(super) const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// Above this number of paths, removals replace the calls that add one.
const PATHS_MAX: usize = 14;
const DESCRIPTORS_MAX: usize = 3;
/// Most files stay below the first size. The second spans several blocks of a snapshot's version.
const FILE_BYTES_MAX: [u64; 4] = [12_000, 12_000, 12_000, 200_000];
const XATTRS: [&str; 2] = ["user.one", "user.other"];
const ACL: &str = "system.posix_acl_access";

/// A directory entry that may exist.
#[derive(Clone)]
struct Entry {
    dir: Id,
    name: String,
    /// Below the root.
    path: String,
}

impl Entry {
    fn key(&self) -> (Id, String) {
        (self.dir, self.name.clone())
    }

    fn absolute(&self) -> String {
        format!("{ROOT}{}", self.path)
    }

    fn is_at_or_below(&self, other: &Entry) -> bool {
        format!("{}/", self.path).starts_with(&format!("{}/", other.path))
    }
}

/// Returns an ACL that names one user, and that agrees with `mode`.
fn acl_for(mode: u32) -> Vec<u8> {
    const VERSION: u32 = 2;
    const NOBODY: u32 = u32::MAX;
    let bits = |shift: u32| (mode >> shift & 7) as u16;
    // The tags are those of the owner, a named user, the group, the mask and the others.
    let entries: [(u16, u16, u32); 5] = [
        (0x01, bits(6), NOBODY),
        (0x02, 6, 1_234),
        (0x04, 4, NOBODY),
        (0x10, bits(3), NOBODY),
        (0x20, bits(0), NOBODY),
    ];
    let mut value = VERSION.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(permissions.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

impl Tree<'_> {
    pub(super) fn make_call(&mut self, excuses: &Excuses) -> Result<(), Setback> {
        let (app, paths) = (self.any_app(), self.state().paths());
        let (existing, any) = (self.existing_entry(&paths), self.any_entry(&paths));
        let Some(existing) = existing else {
            return self.create(excuses, &app, &any);
        };
        let choice = match self.focus {
            _ if self.random.percent(50) => self.random.below(24),
            Focus::Any => self.random.below(24),
            Focus::NewNames => self.random.below(7),
            Focus::Directories => self.random.pick(&[0, 7]),
            Focus::Attributes => 8,
            Focus::Data => return self.rewrite(excuses, &app, &existing, &any),
        };
        match choice {
            0..5 if paths.len() > PATHS_MAX => self.remove(excuses, &app, &existing),
            0..4 => self.create(excuses, &app, &any),
            4 => self.link(excuses, &app, &existing, &any),
            5 | 6 => self.rename(excuses, &app, &existing, &any),
            7 => self.remove(excuses, &app, &existing),
            8..11 => self.change_attributes(excuses, &app, &existing),
            11 => self.check_entry(excuses, &app, &any),
            12 | 13 => self.check_entry(excuses, &app, &existing),
            14 => self.sync_directory(excuses, &app, &any),
            _ if self.descriptors.len() > DESCRIPTORS_MAX => self.close(excuses, 0),
            15 | 16 => self.open(excuses, &app, &existing),
            _ => match self.random.any(0..self.descriptors.len()) {
                Some(at) => self.use_descriptor(excuses, at, &any),
                None => self.open(excuses, &app, &existing),
            },
        }
    }

    /// Opens a file and writes to it, or else creates something.
    fn rewrite(
        &mut self,
        excuses: &Excuses,
        app: &App,
        existing: &Entry,
        any: &Entry,
    ) -> Result<(), Setback> {
        let count = self.descriptors.len();
        self.open(excuses, app, existing)?;
        match self.descriptors.len() > count {
            true => self
                .write(excuses, count)
                .and_then(|()| self.close(excuses, count)),
            false if self.state().paths().len() > PATHS_MAX => self.remove(excuses, app, existing),
            false => self.create(excuses, app, any),
        }
    }

    fn existing_entry(&mut self, paths: &BTreeMap<String, Id>) -> Option<Entry> {
        let path = self.random.any(paths.keys().filter(|it| !it.is_empty()))?;
        let (dir, name) = path.rsplit_once('/')?;
        Some(Entry {
            dir: paths[dir],
            name: name.to_owned(),
            path: path.clone(),
        })
    }

    fn any_entry(&mut self, paths: &BTreeMap<String, Id>) -> Entry {
        let state = self.state();
        let dirs = Vec::from_iter(paths.iter().filter(|it| state.inode(*it.1).is_dir()));
        let ((path, dir), name) = (self.random.pick(&dirs), self.random.pick(&NAMES));
        Entry {
            dir: *dir,
            name: name.to_owned(),
            path: format!("{path}/{name}"),
        }
    }

    fn id_at(&self, entry: &Entry) -> Option<Id> {
        self.state().entries.get(&entry.key()).copied()
    }

    fn is_dir(&self, id: Id) -> bool {
        self.state().inode(id).is_dir()
    }

    fn has_children(&self, id: Id) -> bool {
        self.state().children(id).next().is_some()
    }

    /// Runs a call that has `effect` on the `entries`.
    fn change_entries<T>(
        &mut self,
        excuses: &Excuses,
        (app, entries): (&App, &[&Entry]),
        effect: impl FnOnce(&mut State),
        call: impl FnOnce() -> Result<T, Failed>,
    ) -> Result<T, Setback> {
        let names = entries.iter().map(|it| it.name.clone());
        self.expect(Target::Names(names.collect()), effect);
        let result = self.call(excuses, app.host(), call)?;
        self.acknowledge();
        // After a power loss, the paths may have led to other directories.
        if self.world.options_of(app.host()) == DIRSYNC && excuses.losses().is_empty() {
            entries.iter().for_each(|it| self.record_sync(it.dir));
        }
        Ok(result)
    }

    /// Runs a call that must fail with `error`.
    fn expect_error<T>(
        &self,
        excuses: &Excuses,
        (app, path): (&App, &str),
        error: FsError,
        call: impl FnOnce() -> Result<T, Failed>,
    ) -> Result<(), Setback> {
        let has_failed = self.read(excuses, app.host(), || match call() {
            Err(failed) if failed.error == error => Ok(true),
            outcome => outcome.map(|_| false),
        })?;
        assert!(has_failed, "a call on {path} did not fail with {error:?}");
        Ok(())
    }

    fn create(&mut self, excuses: &Excuses, app: &App, entry: &Entry) -> Result<(), Setback> {
        if self.id_at(entry).is_some() {
            return self.check_entry(excuses, app, entry);
        }
        let (path, id) = (entry.absolute(), self.state().next_id());
        let add = |inode: Inode| {
            move |state: &mut State| {
                let id = state.add(inode);
                state.entries.insert(entry.key(), id);
            }
        };
        let on = (app, &[entry][..]);
        match self.random.below(if self.focus == Focus::Directories {
            4
        } else {
            10
        }) {
            0..3 => {
                let effect = add(Inode::new(libc::S_IFDIR | 0o755));
                self.change_entries(excuses, on, effect, || app.mkdir(&path))
            }
            3 => {
                let mut inode = Inode::new(libc::S_IFLNK | 0o777);
                // A short target is stored in the inode.
                inode.data = content(self.random.next(), self.random.pick(&[9, 900]));
                let target = inode.data.clone();
                self.change_entries(excuses, on, add(inode), || app.make_symlink(&path, &target))
            }
            4 if self.random.percent(30) => {
                let effect = add(Inode::new(libc::S_IFIFO | 0o644));
                self.change_entries(excuses, on, effect, || app.make_fifo(&path))
            }
            4 => self.create_unnamed(excuses, app, entry),
            _ => {
                let effect = add(Inode::new(libc::S_IFREG | 0o644));
                let flags = libc::O_CREAT | libc::O_EXCL | libc::O_RDWR;
                let file = self.change_entries(excuses, on, effect, || app.open(&path, flags))?;
                self.descriptors.push(Descriptor {
                    file,
                    id,
                    is_unnamed: false,
                });
                self.write(excuses, self.descriptors.len() - 1)
            }
        }
    }

    fn create_unnamed(
        &mut self,
        excuses: &Excuses,
        app: &App,
        beside: &Entry,
    ) -> Result<(), Setback> {
        let (path, id) = (beside.absolute(), self.state().next_id());
        let (dir, _) = path.rsplit_once('/').expect("the path is absolute");
        let effect = |state: &mut State| _ = state.add(Inode::new(libc::S_IFREG | 0o644));
        let file = self.change_entries(excuses, (app, &[]), effect, || app.open_unnamed(dir))?;
        self.descriptors.push(Descriptor {
            file,
            id,
            is_unnamed: true,
        });
        self.write(excuses, self.descriptors.len() - 1)
    }

    fn link(
        &mut self,
        excuses: &Excuses,
        app: &App,
        from: &Entry,
        to: &Entry,
    ) -> Result<(), Setback> {
        let id = self.id_at(from).expect("the entry exists");
        if self.is_dir(id) || self.id_at(to).is_some() {
            return Ok(());
        }
        let count_links =
            |tree: &Self| tree.read(excuses, app.host(), || app.stat(&from.absolute()));
        let before = count_links(self)?.nlink;
        let outcome = self.change_entries(
            excuses,
            (app, &[to]),
            |state| _ = state.entries.insert(to.key(), id),
            || app.link(&from.absolute(), &to.absolute()),
        );
        if outcome == Err(Setback::NoSpace) {
            let after = count_links(self).map_or(before, |it| it.nlink);
            assert!(
                after <= before || excuses.has_pauses(),
                "a refused link of {} is counted",
                from.path
            );
        }
        outcome
    }

    fn rename(
        &mut self,
        excuses: &Excuses,
        app: &App,
        from: &Entry,
        to: &Entry,
    ) -> Result<(), Setback> {
        let (id, replaced) = (self.id_at(from).expect("the entry exists"), self.id_at(to));
        if to.is_at_or_below(from) || from.is_at_or_below(to) || replaced == Some(id) {
            return Ok(());
        }
        let can_replace = |old: Id| self.is_dir(old) == self.is_dir(id) && !self.has_children(old);
        let exchanged = replaced.filter(|it| !can_replace(*it));
        let flags = exchanged.map_or(0, |_| libc::RENAME_EXCHANGE);
        let effect = |state: &mut State| {
            state.entries.remove(&from.key());
            state.entries.insert(to.key(), id);
            state.entries.extend(exchanged.map(|it| (from.key(), it)));
        };
        self.change_entries(excuses, (app, &[from, to]), effect, || {
            app.rename_with(&from.absolute(), &to.absolute(), flags)
        })
    }

    fn remove(&mut self, excuses: &Excuses, app: &App, entry: &Entry) -> Result<(), Setback> {
        let (id, path) = (
            self.id_at(entry).expect("the entry exists"),
            entry.absolute(),
        );
        if self.has_children(id) {
            // After a power loss it may succeed.
            self.last_target = Target::Names(vec![entry.name.clone()]);
            let remove = || app.remove(&path);
            return self.expect_error(excuses, (app, &path), FsError::NotEmpty, remove);
        }
        let effect = |state: &mut State| _ = state.entries.remove(&entry.key());
        let outcome = self.change_entries(excuses, (app, &[entry]), effect, || app.remove(&path));
        assert_ne!(outcome, Err(Setback::NoSpace), "cannot remove {path}");
        outcome
    }

    fn change_attributes(
        &mut self,
        excuses: &Excuses,
        app: &App,
        entry: &Entry,
    ) -> Result<(), Setback> {
        let (id, path) = (
            self.id_at(entry).expect("the entry exists"),
            entry.absolute(),
        );
        let mut inode = self.state().inode(id).clone();
        let mode = inode.file_type() | self.random.pick(&[0o700, 0o750, 0o755, 0o664]);
        let (name, owner) = (self.random.pick(&XATTRS), self.random.within(1..4) as u32);
        let value = content(self.random.next(), self.random.pick(&[0, 10, 1_000]));
        let has_xattrs = matches!(inode.file_type(), libc::S_IFREG | libc::S_IFDIR);
        let call: &dyn Fn() -> Result<(), Failed> = match self.random.below(6) {
            0 | 1 if has_xattrs => {
                inode.xattrs.insert(name.to_owned(), value.clone());
                &|| app.set_xattr(&path, name, &value)
            }
            2 if inode.xattrs.remove(name).is_some() => &|| app.remove_xattr(&path, name),
            3 if has_xattrs => {
                inode.mode = mode;
                inode.xattrs.insert(ACL.to_owned(), acl_for(mode));
                &|| app.set_xattr(&path, ACL, &acl_for(mode))
            }
            4 if has_xattrs => {
                inode.mode = mode;
                if let Some(acl) = inode.xattrs.get_mut(ACL) {
                    *acl = acl_for(mode);
                }
                &|| app.chmod(&path, mode)
            }
            _ => {
                inode.owner = (owner, owner);
                &|| app.chown(&path, owner)
            }
        };
        self.record_buffering(id, app);
        self.expect(Target::AttributesOf(id), |state| {
            *state.inode_mut(id) = inode
        });
        self.call(excuses, app.host(), call)?;
        self.acknowledge();
        Ok(())
    }

    /// Records that the next change of the file `id` may stay in the buffer of the client of `app`.
    fn record_buffering(&mut self, id: Id, app: &App) {
        let is_open_there = |it: &Descriptor| it.id == id && it.file.app.host() == app.host();
        if self.world.has_write_behind() && self.descriptors.iter().any(is_open_there) {
            let changes = self.changes();
            self.buffered.entry((id, app.host())).or_insert(changes);
        }
    }

    fn check_entry(&mut self, excuses: &Excuses, app: &App, entry: &Entry) -> Result<(), Setback> {
        let (path, host) = (entry.absolute(), app.host());
        let Some(id) = self.id_at(entry) else {
            return self.expect_error(excuses, (app, &path), FsError::NotFound, || app.stat(&path));
        };
        let seen = self.read(excuses, host, || Seen::read_object(app, &path))?;
        let expected = self.state().inode(id);
        assert!(
            seen.inode == *expected,
            "{host:?} saw {path} with {}, not {}",
            seen.inode.describe(),
            expected.describe()
        );
        if expected.is_dir() {
            let listed = self.read(excuses, host, || app.list(&path))?;
            let names = Vec::from_iter(self.state().children(id).map(|it| it.0.clone()));
            assert_eq!(listed, names, "{host:?} listed {path}");
        } else {
            // A link that is being removed from another replica set can still be counted.
            let links = self.state().links_of(id);
            assert!(
                seen.links >= links,
                "{path} has {} of {links} links",
                seen.links
            );
        }
        Ok(())
    }

    fn sync_directory(
        &mut self,
        excuses: &Excuses,
        app: &App,
        entry: &Entry,
    ) -> Result<(), Setback> {
        let path = entry.absolute();
        let (dir, _) = path.rsplit_once('/').expect("the path is absolute");
        // After a power loss, the path may lead to another directory.
        self.read(excuses, app.host(), || app.fsync_dir(dir))?;
        self.record_sync(entry.dir);
        Ok(())
    }

    fn open(&mut self, excuses: &Excuses, app: &App, entry: &Entry) -> Result<(), Setback> {
        let id = self.id_at(entry).expect("the entry exists");
        if self.state().inode(id).file_type() == libc::S_IFREG {
            let open = || app.open(&entry.absolute(), libc::O_RDWR);
            let file = self.read(excuses, app.host(), open)?;
            self.descriptors.push(Descriptor {
                file,
                id,
                is_unnamed: false,
            });
        }
        Ok(())
    }

    fn close(&mut self, excuses: &Excuses, at: usize) -> Result<(), Setback> {
        let Descriptor { file, id, .. } = self.descriptors.remove(at);
        let host = file.app.host();
        self.read(excuses, host, || file.close())?;
        self.buffered.remove(&(id, host));
        Ok(())
    }

    fn use_descriptor(&mut self, excuses: &Excuses, at: usize, any: &Entry) -> Result<(), Setback> {
        let Descriptor { file, id, .. } = &self.descriptors[at];
        let (id, host) = (*id, file.app.host());
        self.world.wait_until_current(&file.app);
        match self.random.below(10) {
            0..4 if self.descriptors[at].is_unnamed && self.id_at(any).is_none() => {
                let effect = |state: &mut State| _ = state.entries.insert(any.key(), id);
                self.expect(Target::Names(vec![any.name.clone()]), effect);
                self.call(excuses, host, || {
                    self.descriptors[at].file.link(&any.absolute())
                })?;
                self.acknowledge();
                self.descriptors[at].is_unnamed = false;
            }
            0 => self.close(excuses, at)?,
            1 | 2 => self.sync_file(excuses, at)?,
            3 | 4 => {
                let seen = self.read(excuses, host, || file.read())?;
                let expected = &self.state().inode(id).data;
                assert!(
                    seen == *expected,
                    "{host:?} read {} in {}",
                    difference(&seen, expected),
                    file.name
                );
            }
            _ => self.write(excuses, at)?,
        }
        Ok(())
    }

    fn sync_file(&mut self, excuses: &Excuses, at: usize) -> Result<(), Setback> {
        let Descriptor { file, id, .. } = &self.descriptors[at];
        let (id, host) = (*id, file.app.host());
        // A successful fsync counts even if a power loss has come in between.
        self.call(excuses, host, || file.fsync())?;
        self.record_sync(id);
        self.buffered.remove(&(id, host));
        Ok(())
    }

    /// Changes the data of the open file number `at`, and perhaps syncs it.
    fn write(&mut self, excuses: &Excuses, at: usize) -> Result<(), Setback> {
        let (id, app) = (
            self.descriptors[at].id,
            self.descriptors[at].file.app.clone(),
        );
        let bytes_max = self.random.pick(&FILE_BYTES_MAX);
        let start = self.random.below(bytes_max as usize);
        let bytes = content(
            self.random.next(),
            self.random.within(1..bytes_max / 2) as usize,
        );
        let (choice, end) = (self.random.below(8), start + bytes.len());
        self.record_buffering(id, &app);
        self.expect(Target::Nothing, |state| {
            let data = &mut state.inode_mut(id).data;
            match choice {
                0 => data.resize(start, 0),
                1 => data.iter_mut().take(end).skip(start).for_each(|it| *it = 0),
                _ => {
                    data.resize(data.len().max(end), 0);
                    data[start..end].copy_from_slice(&bytes);
                }
            }
        });
        let (file, offset) = (&self.descriptors[at].file, start as u64);
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        self.call(excuses, app.host(), || match choice {
            0 => file.truncate(offset),
            1 => file.fallocate(punch, offset, bytes.len() as u64),
            _ => file.write(offset, &bytes),
        })?;
        self.acknowledge();
        match self.random.percent(20) {
            true => self.sync_file(excuses, at),
            false => Ok(()),
        }
    }
}
