//! Placement hints: a directory's home set tells clients where to place new objects of that
//! directory. [`mortar_common::placement::policy`] makes the decision; this module gathers its
//! inputs.
//!
//! The client picks the replica set of a new object, because the set follows from the gfid. The
//! hint is piggybacked on the directory's attributes, so it costs no extra request, and the rules
//! can change without a client upgrade.
//!
//! | input | source |
//! |---|---|
//! | placement policy | the xattr `user.mortar.placement`, which new directories inherit, or `cluster.placement` |
//! | number of entries, size of recent files | a table in the primary's memory (`placement_hints/directory_stats.rs`) |
//! | whether this set is nearly full | `placement_hints/spill_over.rs` |

mod directory_stats;
mod spill_over;

use brickd_namespace::plan::is_internal;
use mortar_common::Gfid;
use mortar_common::placement::Layout;
use mortar_common::placement::policy::{
    Depth, LOCAL_DIRECTORIES, LOCAL_FILES, LocalEntries, NewKind, ParentInfo, PlacementPolicy,
    place_new,
};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Object, Op, Presence};
use mortar_sys::{Mutex, now_ms};

use self::directory_stats::DirectoryTable;
use self::spill_over::SpillOver;
use crate::Distributor;
use crate::core::list_entries;
use crate::core::location::is_local_directory;

/// A directory of this size on disk counts as wide without being listed.
const WIDE_DIRECTORY_BYTES: u64 = 64 << 10;

/// The primary's in-memory inputs for placement hints. Rebuilt over time after a failover.
#[derive(Default)]
pub struct PlacementHints {
    default_policy: Mutex<PlacementPolicy>,
    directories: Mutex<DirectoryTable>,
    spill_over: SpillOver,
}

impl Distributor {
    /// Sets the placement policy of directories that have none of their own.
    pub fn set_default_placement(&self, policy: PlacementPolicy) {
        if std::mem::replace(&mut *self.placement_hints.default_policy.lock(), policy) != policy {
            // Clients cache the hints with the attributes of directories.
            self.replica.leases().revoke_all();
        }
    }

    /// Attaches a placement hint to each client-visible directory of this replica set in `results`.
    /// The hint tells clients in which set to create the directory's new objects. Also records the
    /// objects that `ops` created, because they influence later hints.
    pub(super) fn attach_placement_hints(
        &self,
        layout: &Layout,
        ops: &[Op],
        results: &mut [data::Result],
    ) {
        for (op, result) in ops.iter().zip(results) {
            if let Some(OpKind::Create(create)) = &op.op
                && result.created
                && let (Some(parent), Some(created)) = (create.parent, result.objects.first())
                && parent != Gfid::ROOT
            {
                self.count_created(layout, parent, created);
                self.record_created_file(layout, parent, created);
            }
            for object in result.objects_mut() {
                if let Some(directory) = self.placement_inputs(layout, object) {
                    let code = |new| place_new(&directory, new).code(directory.slot);
                    object.begins = Some(data::Begins {
                        files: code(NewKind::File),
                        folders: code(NewKind::Directory),
                        covers_unnamed: true,
                    });
                }
            }
        }
    }

    /// If `ops` is a single granted directory delegation, adds the placement policy and the limits
    /// to its result in `results`. The mount needs the policy to compute the placement hints of new
    /// directories.
    pub(super) fn attach_delegation_terms(&self, ops: &[Op], results: &mut [data::Result]) {
        if let (
            [
                Op {
                    op: Some(OpKind::Delegate(op)),
                },
            ],
            [result],
        ) = (ops, results)
            && result.errno == 0
            && let Some((gfid, directory)) = op.directory.zip(result.objects.first())
        {
            let own = self
                .layout
                .get()
                .and_then(|_| self.placement_policy_of(gfid, directory));
            let placement = match own.unwrap_or_else(|| *self.placement_hints.default_policy.lock())
            {
                PlacementPolicy::None => "",
                PlacementPolicy::Together => "together",
                PlacementPolicy::Spread => "spread",
            };
            result.ok = Some(data::result::Ok::Terms(data::DelegationTerms {
                links_max: self.replica.links_max(),
                placement: placement.into(),
                is_inherited: own.is_some(),
                // The counts for clients are corrected later.
                links: directory.nlink,
                target_bytes_max: self.replica.target_bytes_max(),
                logs_links: true,
                default_acl: brickd_namespace::plan::default_acl_of(directory, self.store()),
            }));
        }
    }

    /// Returns the inputs for choosing the replica set of new objects in the directory `object`.
    /// Returns `None` unless it is a client-visible directory of this set.
    fn placement_inputs(&self, layout: &Layout, object: &Object) -> Option<ParentInfo> {
        let is_dir = object.is_dir() && !object.elsewhere;
        let gfid = object.gfid.filter(|_| is_dir)?;
        if is_internal(gfid) || !is_local_directory(self, layout, gfid) {
            return None;
        }
        let directories = self.placement_hints.directories.lock();
        let (entries, recent_file_bytes) =
            (directories.entries(gfid), directories.mean_bytes(gfid));
        drop(directories);
        let (own_policy, spill_over) = match gfid {
            // The versions directory holds no pointers.
            Gfid::SPLIT => (Some(PlacementPolicy::Together), None),
            _ => (
                self.placement_policy_of(gfid, object),
                self.spill_over_slot(layout),
            ),
        };
        Some(ParentInfo {
            depth: match gfid {
                Gfid::ROOT => Depth::Root,
                _ => Depth::Deeper,
            },
            policy: own_policy.unwrap_or_else(|| *self.placement_hints.default_policy.lock()),
            spill_over,
            slot: layout.slot_of(gfid, self.index()),
            entries,
            recent_file_bytes,
        })
    }

    /// Updates the number of local entries of `parent` after the create of `created`.
    fn count_created(&self, layout: &Layout, parent: Gfid, created: &Object) {
        let (table, now_ms) = (&self.placement_hints.directories, now_ms());
        let is_local = created
            .gfid
            .is_some_and(|it| layout.home_of(it) == self.index());
        let local = is_local.then(|| kind_of(created.mode));
        if table.lock().count_entry(parent, local, now_ms) {
            return;
        }
        let mut entries = LocalEntries::default();
        if self
            .store()
            .object(parent)
            .is_ok_and(|it| it.size >= WIDE_DIRECTORY_BYTES)
        {
            (entries.directories, entries.files) = (LOCAL_DIRECTORIES, LOCAL_FILES);
        } else if let Ok(listed) = list_entries(self, parent, parent) {
            listed
                .iter()
                .for_each(|it| entries.add(kind_of(it.r#type << 12)));
        }
        table.lock().record_listing(parent, entries, now_ms);
    }

    fn placement_policy_of(&self, gfid: Gfid, object: &Object) -> Option<PlacementPolicy> {
        if object.presence & Presence::User as u32 == 0 {
            return None;
        }
        let value = self
            .store()
            .get_xattr(gfid, PlacementPolicy::XATTR.as_bytes());
        PlacementPolicy::parse(&value.ok()?)
    }

    /// Updates the file size statistics of directory `parent` after a create, so that its later
    /// files can be placed in replica sets according to their expected size. Periodically re-reads
    /// the sizes of the directory's recent local files. Does nothing unless `created` is a regular
    /// file.
    fn record_created_file(&self, layout: &Layout, parent: Gfid, created: &Object) {
        let is_file = created.mode & libc::S_IFMT == libc::S_IFREG;
        let Some(gfid) = created.gfid.filter(|_| is_file) else {
            return;
        };
        if layout.home_of(gfid) != self.index() {
            return self
                .placement_hints
                .directories
                .lock()
                .record_remote_create(parent);
        }
        let now_ms = now_ms();
        // The table's lock is not held during disk I/O.
        let last = self
            .placement_hints
            .directories
            .lock()
            .files_to_sample(parent, now_ms);
        if let Some(files) = last {
            // A deleted file counts as empty.
            let bytes_of = |file| self.store().object(file).map_or(0, |file| file.size);
            let sizes = files.map(bytes_of);
            self.placement_hints
                .directories
                .lock()
                .record_sample(parent, sizes, now_ms);
        }
        self.placement_hints
            .directories
            .lock()
            .record_local_create(parent, gfid);
    }
}

fn kind_of(mode: u32) -> NewKind {
    match mode & libc::S_IFMT {
        libc::S_IFDIR => NewKind::Directory,
        _ => NewKind::File,
    }
}
