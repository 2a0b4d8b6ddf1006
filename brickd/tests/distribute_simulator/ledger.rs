//! Records what the clients of a history have been promised.

use std::collections::BTreeMap;

use mortar_common::Gfid;

use super::model::{Action, Kind, Node, Tree};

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
    /// The tree before the clients began.
    pub initial: Tree,
    pub files: BTreeMap<Gfid, Promise>,
    /// For each client, the trees that its part of the volume may have now.
    pub expected: BTreeMap<String, Vec<Tree>>,
    pub totals: Totals,
}

/// How much a history has exercised.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Totals {
    pub actions: u64,
    pub migrations: u64,
    pub migrated_directories: u64,
    pub failovers: u64,
}

impl Ledger {
    /// Records what `action` may do from now on, even if it fails. It was resolved in `tree`.
    pub fn begin(&mut self, action: &Action, tree: &Tree) {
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
