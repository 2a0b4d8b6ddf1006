//! Records what the clients of a history have been promised.

use std::collections::BTreeMap;

use mortar_common::Gfid;
use mortar_common::placement::SetIndex;

use super::World;
use super::client::Client;
use super::model::{Action, Kind, Node, Tree};
use brickd::brick::Store;

/// What a client has been promised about a file.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Promise {
    /// The size at the last successful fsync.
    pub synced_len: Option<u64>,
    /// The number of links that were attempted.
    pub links: u32,
    /// Whether an action may have removed one of its names.
    pub may_be_removed: bool,
}

/// What the clients have recorded.
#[derive(Default)]
pub(super) struct Ledger {
    pub files: BTreeMap<Gfid, Promise>,
    /// For each client, the trees that its part of the volume may have now.
    pub expected: BTreeMap<String, Vec<Tree>>,
    /// The start of each client's latest action, by session.
    began_ms: BTreeMap<u64, u64>,
    /// A time by which a file had left a set; `u64::MAX` if it may still be there.
    stored_ms: BTreeMap<(Gfid, SetIndex), u64>,
    /// The files with a migration that a failover or a timeout has interrupted. Some are listed more than once.
    pub unfinished: Vec<Gfid>,
    pub totals: Totals,
}

/// How much a history has exercised.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Totals {
    pub actions: u64,
    pub migrations: u64,
    pub failovers: u64,
}

impl Ledger {
    /// Returns whether `file` may start migrating to set `to`, and records the start if so.
    ///
    /// A set serves a staged copy like any file. So a file returns to a set only when no client can
    /// still be using a lookup that named that set.
    pub fn may_migrate(&mut self, world: &World, file: Gfid, to: SetIndex) -> bool {
        let has_copy = |set: &SetIndex| world.set(*set).store.object(file).is_ok();
        let now_ms = world.clock_ms.get();
        for ((_, set), stored_ms) in self
            .stored_ms
            .range_mut((file, SetIndex(0))..(file, SetIndex(u32::MAX)))
        {
            if *stored_ms == u64::MAX && !has_copy(set) {
                *stored_ms = now_ms;
            }
        }
        let homes = world.indexes().filter(has_copy);
        self.stored_ms
            .extend(homes.map(|set| ((file, set), u64::MAX)));
        let is_forgotten =
            |left_ms: &u64| self.began_ms.values().all(|began_ms| began_ms > left_ms);
        let may_migrate = self.stored_ms.get(&(file, to)).is_none_or(is_forgotten);
        self.unfinished.extend(may_migrate.then_some(file));
        may_migrate
    }

    pub fn migration_ended(&mut self, file: Gfid) {
        let at = self.unfinished.iter().position(|it| *it == file);
        self.unfinished.swap_remove(at.unwrap());
    }

    /// Records what `action` may do from now on, even if it fails. It was resolved in `tree`.
    pub fn begin(&mut self, client: &Client, action: &Action, tree: &Tree) {
        self.began_ms
            .insert(client.session, client.world.clock_ms.get());
        self.totals.actions += 1;
        let mut promise = |path: &String, update: fn(&mut Promise)| {
            if let Some(node) = tree.0.get(path).filter(|it| it.kind != Kind::Directory) {
                update(self.files.entry(node.gfid).or_default());
            }
        };
        match action {
            Action::Link(path, _) => promise(path, |it| it.links += 1),
            Action::Unlink(path) | Action::Rename(_, path, _) | Action::Whiteout(_, path, _) => {
                promise(path, |it| it.may_be_removed = true);
            }
            Action::Create(..)
            | Action::Rmdir(_)
            | Action::Exchange(..)
            | Action::Append(_)
            | Action::Fsync(_)
            | Action::Stat(_) => {}
        }
    }

    /// Records the promise that the success of `action` gives.
    pub fn succeed(&mut self, action: &Action, tree: &Tree) {
        if let Action::Create(_, node) = action
            && node.kind != Kind::Directory
        {
            self.files.entry(node.gfid).or_default();
        }
        if let Action::Fsync(path) = action
            && let Node {
                gfid,
                kind: Kind::File(len),
            } = tree.0[path]
        {
            self.files.entry(gfid).or_default().synced_len = Some(len);
        }
    }
}
