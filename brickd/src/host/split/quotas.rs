//! Keeps quotas in force across a split-brain merge.

use brickd_pool::registry::apply;
use brickd_repair::split::merge::Merger;
use mortar_proto::registry::change_quotas::What;
use mortar_proto::registry::{
    ChangeQuotas, Command, Quota, QuotaState, RescanQuotas, SwapQuota, View, Volume, command,
};
use tracing::warn;

use super::{BrickHost, MergeFailure};

fn change(volume: &str, what: What) -> command::What {
    command::What::ChangeQuotas(ChangeQuotas {
        volume: volume.to_owned(),
        what: Some(what),
    })
}

impl BrickHost {
    /// Moves each quota whose directory was merged into a new directory of the surviving replica. If
    /// the other side had survived, the quota would cover the same files.
    ///
    /// Must succeed before the merge ends: the heal then removes the old directory.
    pub(super) fn move_quotas_to_successors(
        &self,
        volume: &str,
        merger: &Merger<'_>,
    ) -> Result<(), MergeFailure> {
        let view = self.registry.view();
        let quotas = view.volumes.get(volume).and_then(Volume::enabled_quotas);
        let quotas = quotas.into_iter().flat_map(|it| it.projects.values());
        for old in quotas.filter(|it| it.state() != QuotaState::QuotaDeleting) {
            let Some(root) = merger.successor_of(old.root())? else {
                continue;
            };
            let mut new = Quota {
                root_hi: root.hi,
                root_lo: root.lo,
                // A claim deletes only a directory that was created for it.
                is_provisioned: false,
                ..old.clone()
            };
            new.rescan();
            let (old, new) = (Some(old.clone()), Some(new));
            let swap = change(volume, What::Swap(SwapQuota { old, new }));
            // A permanent refusal, as of a nested quota, must not stall the merge.
            let what = Some(swap.clone());
            let dry_run = apply(&mut View::clone(&view), &Command { what });
            match dry_run.refusal.as_str() {
                "" => self.commit(swap).map_err(MergeFailure::Quota)?,
                why => warn!(volume, why, "a merged directory has lost its quota"),
            }
        }
        Ok(())
    }

    /// Merged objects keep the project that they had on their side, which may not be their directory's.
    pub(super) fn rescan_quotas(&self, volume: &str) {
        let view = self.registry.view();
        let quotas = view.volumes.get(volume).and_then(Volume::enabled_quotas);
        if quotas.is_some()
            && let Err(why) = self.commit(change(volume, What::Rescan(RescanQuotas {})))
        {
            warn!(volume, %why, "merged files may be missing from their quota: run 'mortar volume check'");
        }
    }
}
