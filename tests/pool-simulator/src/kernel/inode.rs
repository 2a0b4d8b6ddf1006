//! A cached inode: its attributes, pages and child dentries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fuse_client::cache::{Attrs, NodeId};
use fuse_client::fs::Entry;
use mortar_sys::{Mutex, MutexGuard, Signal};

use super::{App, Connection};
use crate::os::scheduler::now;

pub const PAGE_BYTES: u64 = 4_096;
/// How long a thread is preempted between a change of the size and the invalidation of the pages.
const RESIZE_TIME: Duration = Duration::from_millis(2);

/// Dropping the last reference evicts the inode, which sends FORGET.
pub struct Inode {
    pub node: NodeId,
    /// Held for writes, and for lookups and changes in a directory.
    pub rwsem: Mutex<()>,
    connection: Arc<Connection>,
    state: Mutex<State>,
    page_unlocked: Signal,
}

#[derive(Default)]
pub struct State {
    pub attrs: Attrs,
    pub attr_version: u64,
    /// Set during a truncation or an extending write. Replies then change no attributes.
    pub is_size_unstable: bool,
    /// By index. The last page is padded with zeros.
    pub pages: BTreeMap<u64, Vec<u8>>,
    /// The pages that a mapping has modified, each with the handle that writes it back.
    pub dirty: BTreeMap<u64, (App, u64)>,
    /// Number of writebacks in flight.
    pub writebacks: usize,
    valid_until: Duration,
    /// A change through this mount has outdated the size and times, but not the mode.
    is_modified: bool,
    lookups: u64,
    locked_pages: BTreeSet<u64>,
    children: BTreeMap<String, Arc<Dentry>>,
    /// The only dentry of a directory.
    alias: Option<(Weak<Inode>, String)>,
}

pub struct Dentry {
    pub inode: Arc<Inode>,
    pub valid_until: Mutex<Duration>,
}

/// Pages that are being read or written. An invalidation waits for them.
pub struct LockedPages<'a>(&'a Inode, Range<u64>);

pub fn pages_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES)
}

impl Inode {
    /// Returns the cached inode `node`, or else a new one with `attrs`, which have expired.
    fn get(connection: &Arc<Connection>, node: NodeId, attrs: Attrs) -> Arc<Inode> {
        let mut inodes = connection.inodes.lock();
        inodes
            .get(&node)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let inode = Arc::new(Inode {
                    node,
                    rwsem: Mutex::default(),
                    connection: connection.clone(),
                    state: Mutex::new(State {
                        attrs,
                        ..State::default()
                    }),
                    page_unlocked: Signal::default(),
                });
                inodes.insert(node, Arc::downgrade(&inode));
                inode
            })
    }

    pub fn root(connection: &Arc<Connection>) -> Arc<Inode> {
        let attrs = Attrs {
            mode: libc::S_IFDIR,
            ..Attrs::default()
        };
        Inode::get(connection, NodeId::ROOT, attrs)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn is_dir(&self) -> bool {
        self.state().attrs.mode & libc::S_IFMT == libc::S_IFDIR
    }

    pub fn size(&self) -> u64 {
        self.state().attrs.size
    }

    pub fn has_valid_mode(&self) -> bool {
        now() < self.state().valid_until
    }

    pub fn valid_attributes(&self) -> Option<Attrs> {
        let state = self.state();
        (now() < state.valid_until && !state.is_modified).then_some(state.attrs)
    }

    /// Applies the attributes of a reply, unless they have changed since the request's `version`.
    pub fn change_attributes(&self, attrs: Attrs, timeout: Duration, version: Option<u64>) {
        let state = self.state();
        if version.is_some_and(|it| state.attr_version > it) || state.is_size_unstable {
            return;
        }
        let old = self.replace_attributes(state, attrs, timeout);
        if old.size != attrs.size && !self.state().pages.is_empty() {
            // The size is published first, and the last page is zeroed beyond it while it is still cached.
            if let Some(page) = self.state().pages.get_mut(&(attrs.size / PAGE_BYTES)) {
                page[(attrs.size % PAGE_BYTES) as usize..].fill(0);
            }
            crate::os::scheduler::sleep(RESIZE_TIME);
        }
        if (old.size, old.mtime) != (attrs.size, attrs.mtime) {
            self.drop_pages(0..u64::MAX);
        }
    }

    /// Applies the reply to a SETATTR. A new mtime alone drops no pages.
    pub fn set_attributes(&self, attrs: Attrs, timeout: Duration) {
        if self.replace_attributes(self.state(), attrs, timeout).size != attrs.size {
            self.drop_pages(0..u64::MAX);
        }
    }

    /// Returns the former attributes.
    fn replace_attributes(
        &self,
        mut state: MutexGuard<'_, State>,
        attrs: Attrs,
        timeout: Duration,
    ) -> Attrs {
        state.attr_version = self.connection.next_attr_version();
        (state.valid_until, state.is_modified) = (now() + timeout, false);
        std::mem::replace(&mut state.attrs, attrs)
    }

    pub fn invalidate_attributes(&self) {
        let mut state = self.state();
        state.attr_version = self.connection.next_attr_version();
        state.valid_until = Duration::ZERO;
    }

    /// Records a change through this mount, after which the size is at least `end`.
    pub fn record_write(&self, end: u64) {
        self.modify(|attrs| attrs.size = attrs.size.max(end));
    }

    pub fn modify(&self, change: impl FnOnce(&mut Attrs)) {
        let mut state = self.state();
        state.attr_version = self.connection.next_attr_version();
        state.is_modified = true;
        change(&mut state.attrs);
    }

    fn wait_for_pages(&self, pages: &Range<u64>) -> MutexGuard<'_, State> {
        let is_locked = |it: &mut State| it.locked_pages.range(pages.clone()).next().is_some();
        self.page_unlocked.wait_while(self.state(), is_locked)
    }

    pub fn lock_pages(&self, pages: Range<u64>) -> LockedPages<'_> {
        self.wait_for_pages(&pages)
            .locked_pages
            .extend(pages.clone());
        LockedPages(self, pages)
    }

    pub fn drop_pages(&self, bytes: Range<u64>) {
        let pages = pages_of(&bytes);
        let is_busy = |it: &mut State| {
            it.writebacks > 0 || it.locked_pages.range(pages.clone()).next().is_some()
        };
        loop {
            let mut state = self.page_unlocked.wait_while(self.state(), is_busy);
            let Some(&index) = state.dirty.range(pages.clone()).next().map(|it| it.0) else {
                return state.pages.retain(|index, _| !pages.contains(index));
            };
            drop(state);
            let _locked = self.lock_pages(index..index + 1);
            // Only a fence refuses a page.
            let outcome = self.write_back(index, Duration::ZERO);
            assert!(
                matches!(outcome, Ok(()) | Err(mortar_common::FsError::Io)),
                "{outcome:?}"
            );
            self.state().pages.remove(&index);
        }
    }

    pub fn end_writeback(&self) {
        self.state().writebacks -= 1;
        self.page_unlocked.notify_all();
    }

    pub fn child(&self, name: &str) -> Option<Arc<Dentry>> {
        self.state().children.get(name).cloned()
    }

    pub fn remove_child(&self, name: &str) -> Option<Arc<Dentry>> {
        self.state().children.remove(name)
    }

    /// Adds `dentry` under `name`. A directory loses its former dentry.
    pub fn add_child(self: &Arc<Self>, name: &str, dentry: Arc<Dentry>) {
        if dentry.inode.is_dir() {
            let alias = (Arc::downgrade(self), name.to_owned());
            let former = dentry.inode.state().alias.replace(alias);
            if let Some((parent, name)) = former
                && let Some(parent) = parent.upgrade()
                && parent
                    .child(&name)
                    .is_some_and(|it| it.inode.node == dentry.inode.node)
            {
                parent.remove_child(&name);
            }
        }
        let replaced = self.state().children.insert(name.to_owned(), dentry);
        drop(replaced);
    }

    /// Counts the lookup in `entry`, applies its attributes, and returns its inode.
    pub fn enter(&self, entry: &Entry, version: Option<u64>) -> Arc<Inode> {
        let inode = Inode::get(&self.connection, entry.node, entry.attrs);
        inode.state().lookups += 1;
        inode.change_attributes(entry.attrs, entry.attr_timeout, version);
        inode
    }

    /// Caches the reply `entry` for `name` in this directory.
    pub fn link(self: &Arc<Self>, name: &str, entry: &Entry, version: Option<u64>) -> Arc<Inode> {
        let inode = self.enter(entry, version);
        let valid_until = Mutex::new(now() + entry.entry_timeout);
        self.add_child(
            name,
            Arc::new(Dentry {
                inode: inode.clone(),
                valid_until,
            }),
        );
        inode
    }

    pub fn evict_children(&self) {
        let children = self.state().children.clone();
        for (name, dentry) in children {
            dentry.inode.evict_children();
            if Arc::strong_count(&dentry.inode) == 1 && dentry.inode.state().children.is_empty() {
                self.remove_child(&name);
            }
        }
    }
}

impl Drop for Inode {
    fn drop(&mut self) {
        let lookups = self.state().lookups;
        self.connection.client.forget(self.node, lookups);
    }
}

impl Drop for LockedPages<'_> {
    fn drop(&mut self) {
        self.0
            .state()
            .locked_pages
            .retain(|it| !self.1.contains(it));
        self.0.page_unlocked.notify_all();
    }
}
