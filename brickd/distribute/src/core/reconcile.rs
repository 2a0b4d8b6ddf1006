//! Brings a restored replica set in line with the migrations, renames and links that its backup lacks.
//!
//! The sets that are not behind are the *authorities*. A local object that one of them owns has
//! migrated, and is *superseded*. If several sets are behind, the highest generation goes first.
//!
//! | found on the brick | result |
//! |---|---|
//! | a name of an object that an authority owns | it leads to the owner, or is removed if the object was renamed |
//! | a superseded file | it is freed, or quarantined under a new gfid if it has changed since |
//! | a superseded directory | it is emptied and removed; entries that no pointer claims are quarantined |
//! | `/.split-brain`, after the root has migrated | it is removed, and its entries are treated like those of a superseded directory |
//! | an object that an authority has a pointer to | it gets that pointer's link |
//! | a pointer without a name | it is freed, so its target is quarantined if that still exists |
//! | a pointer that closes a directory cycle | it is removed, so its directory is quarantined |
//!
//! No object changes its owner meanwhile, because every cutover needs a reply from this set. Every step
//! can be repeated, and the generation is stored last.

pub(super) mod holdings;
mod inventory;
mod objects;
mod old_versions;
pub(super) mod pointer_renames;
mod pointers;
mod root;

use std::collections::BTreeMap;

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{Context, PlanError};
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::Object;
use mortar_proto::data::change::Step;
use tracing::warn;

use self::inventory::{Inventory, gfid_of};
use super::migration::{SkipReason, list_records};
use super::{generation, order_planned, sync_bricks};
use crate::Distributor;

/// One attempt to reconcile the local set.
struct Reconciler<'a> {
    set: &'a Distributor,
    layout: &'a Layout,
    epoch: u64,
    authorities: Vec<SetIndex>,
    inventory: Inventory,
    /// The number of superseded objects, and of those among them that have changed.
    superseded: u64,
    changed: u64,
}

/// Reconciles a replica set that was restored from a backup with the up-to-date sets. An error
/// means that the caller must try again.
pub(super) fn run(set: &Distributor) -> Result<(), SkipReason> {
    let (epoch, target) = (set.epoch(), set.generation.registered());
    let layout = set
        .layout()
        .filter(|_| set.is_current() && generation::is_behind(set))
        .ok_or(FsError::Again)?;
    // It lacks the history that has migrated here, and the repairs save nothing.
    set.damage_snapshots()?;
    // An abandoned set must not wait for another that is lost too.
    if !set.store().is_empty_dir(Gfid::ROOT)? {
        root::settle(set, &layout)?;
        let authorities = authorities(set, &layout)?;
        let renames = count_renames(set, &authorities)?;
        let mut reconciler = Reconciler {
            set,
            layout: &layout,
            epoch,
            inventory: Inventory::take(set, &layout, &authorities)?,
            authorities,
            superseded: 0,
            changed: 0,
        };
        reconciler.forget_renames()?;
        reconciler.forget_deferred_unlinks()?;
        reconciler.repair_pointers()?;
        reconciler.dissolve_versions_dir()?;
        reconciler.repair_objects()?;
        reconciler.break_cycles()?;
        reconciler.keep_old_versions()?;
        reconciler.order_planned(|it| it.ensure_pointers_root().map(|()| Vec::new()))?;
        sync_bricks(set)?;
        if count_renames(set, &reconciler.authorities)? != renames {
            return Err(FsError::Again.into());
        }
        warn!(
            set = set.index().0,
            migrated = reconciler.superseded,
            changed = reconciler.changed,
            "reconciled a replica set that was restored from a backup: objects that have migrated \
             since keep their current version, and the old versions of changed files are quarantined"
        );
    }
    // The set now differs from any other backup of that generation.
    set.generation.outdate();
    generation::store(set, target, epoch)
}

/// Returns the other replica sets that are up to date, and so can be trusted to reconcile this set
/// after a restore from a backup. Fails with EAGAIN while another restored set must go first, or an
/// unfinished migration could change which set owns an object.
fn authorities(set: &Distributor, layout: &Layout) -> Result<Vec<SetIndex>, SkipReason> {
    let (this, mut authorities) = (set.index(), Vec::new());
    let rank = (generation::stored(set)?, this);
    let mut must_wait = !list_records(set)?.is_empty();
    for other in layout.sets().filter(|it| *it != this) {
        let state = holdings::query(set, other, &[])?;
        must_wait |= state.is_handing_over || state.migrates_with.contains(&this.0);
        match state.is_behind {
            true => must_wait |= (state.generation, other) > rank,
            false => authorities.push(other),
        }
    }
    match must_wait {
        true => Err(FsError::Again.into()),
        false => Ok(authorities),
    }
}

/// Queries `authorities`, the replica sets that are up to date. Returns each one's epoch, and how
/// many renames it has made of entries that point into this set.
fn count_renames(
    set: &Distributor,
    authorities: &[SetIndex],
) -> Result<Vec<(u64, Option<u64>)>, SkipReason> {
    let mut counts = Vec::new();
    for other in authorities {
        let state = holdings::query(set, *other, &[])?;
        counts.push((
            state.epoch,
            state.pointer_renames.get(&set.index().0).copied(),
        ));
    }
    Ok(counts)
}

impl Reconciler<'_> {
    /// Returns the current attributes of those of `gfids` that another, up-to-date replica set
    /// owns.
    fn owned_elsewhere(
        &self,
        gfids: impl IntoIterator<Item = Gfid>,
    ) -> Result<BTreeMap<Gfid, Object>, SkipReason> {
        let gfids = Vec::from_iter(gfids.into_iter().filter(|it| !it.is_in_every_set()));
        let mut owned = BTreeMap::new();
        for other in self.authorities.iter().filter(|_| !gfids.is_empty()) {
            let found = holdings::query(self.set, *other, &gfids)?;
            if found.is_behind {
                return Err(FsError::Again.into());
            }
            owned.extend(
                found
                    .held
                    .iter()
                    .filter_map(|it| Some((gfid_of(it), it.object?))),
            );
        }
        Ok(owned)
    }

    /// Replicates the steps that `plan` returns, unless another primary may have served meanwhile.
    fn order_planned(
        &self,
        plan: impl Fn(&Context<'_>) -> Result<Vec<Step>, PlanError>,
    ) -> Result<(), SkipReason> {
        let in_epoch = |context: &Context<'_>| match self.set.epoch() == self.epoch {
            true => plan(context),
            false => Err(FsError::Again.into()),
        };
        Ok(order_planned(self.set, None, Keys::none(), in_epoch)?)
    }

    fn order(&self, step: Step) -> Result<(), SkipReason> {
        self.order_planned(|_| Ok(vec![step.clone()]))
    }
}
