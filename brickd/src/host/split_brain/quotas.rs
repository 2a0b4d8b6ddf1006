//! Keeps quotas in force across a split-brain merge, and keeps claims from deleting merged files.

use brickd_jobs::volume_tree::claims::CLAIM_XATTR;
use brickd_registry::apply;
use brickd_repair::split_brain::merge::Merger;
use mortar_common::Gfid;
use mortar_proto::registry::change_quotas::What;
use mortar_proto::registry::{
    ChangeQuotas, Command, Quota, QuotaState, RescanQuotas, SwapQuota, View, Volume, command,
};
use tracing::{info, warn};

use super::{BrickHost, MergeFailure};

fn change(volume: &str, what: What) -> command::What {
    command::What::ChangeQuotas(ChangeQuotas {
        volume: volume.to_owned(),
        what: Some(what),
    })
}

/// Returns the registry command that moves the quota `old` of `volume` to the directory `root`.
/// Fails with the reason if a client is confined to that quota, or if the registry state `view`
/// would reject the command.
fn move_quota(view: &View, volume: &str, old: &Quota, root: Gfid) -> Result<command::What, String> {
    let mut clients = view.security.iter().flat_map(|it| it.clients.values());
    if let Some(client) = clients.find(|it| it.projects.get(volume) == Some(&old.id)) {
        return Err(format!(
            "the confined client {} would get access to other files",
            client.name
        ));
    }
    let mut new = Quota {
        root_hi: root.hi,
        root_lo: root.lo,
        // A claim deletes only a directory that was created for it.
        is_provisioned: false,
        ..old.clone()
    };
    new.rescan();
    let (old, new) = (Some(old.clone()), Some(new));
    let swap = change(
        volume,
        What::Swap(SwapQuota {
            old,
            new,
            may_nest: true,
        }),
    );
    let what = Some(swap.clone());
    let refusal = apply(&mut view.clone(), &Command { what }).refusal;
    refusal.is_empty().then_some(swap).ok_or(refusal)
}

impl BrickHost {
    /// Adjusts the quotas of `volume` for the split-brain merge `merger`. Moves each quota whose
    /// directory was merged into another directory of the surviving replica. If the merge has left
    /// unrelated files in the directory of a Kubernetes volume (claim), ensures that the directory
    /// is kept when the claim is deleted.
    ///
    /// Must succeed before the merge ends: the heal then erases the fenced side, and deletions
    /// resume.
    pub(super) fn adjust_quotas(
        &self,
        volume: &str,
        merger: &Merger<'_>,
    ) -> Result<(), MergeFailure> {
        let view = self.registry.view();
        let quotas = view.volumes.get(volume).and_then(Volume::enabled_quotas);
        let quotas = quotas.into_iter().flat_map(|it| it.projects.values());
        for claim in quotas.clone().filter(|it| it.is_provisioned) {
            if merger.holds_foreign_files(claim.root())? {
                merger.remove_mark(claim.root(), &CLAIM_XATTR)?;
                info!(
                    volume,
                    path = claim.path,
                    "a split-brain merge left unrelated files in the directory of a Kubernetes \
                     volume; the directory will be kept when that Kubernetes volume is deleted"
                );
            }
        }
        for old in quotas.filter(|it| it.state() != QuotaState::QuotaDeleting) {
            match merger
                .successor_of(old.root())
                .map(|it| move_quota(&view, volume, old, it))
            {
                Some(Ok(swap)) => self.commit(swap).map_err(MergeFailure::Quota)?,
                // The refusal is permanent, so it must not stall the merge.
                Some(Err(why)) => warn!(
                    volume,
                    path = old.path,
                    why,
                    "after a split-brain merge, a merged directory has lost its quota: check the \
                     directory's files, and set its quota limit again"
                ),
                None => {}
            }
        }
        Ok(())
    }

    /// Orders a new scan of all quotas of `volume` after a split-brain merge. Merged objects keep
    /// the quota id that they had on their side, which may not be their directory's. A failure is
    /// only logged.
    pub(super) fn rescan_quotas(&self, volume: &str) {
        let view = self.registry.view();
        let quotas = view.volumes.get(volume).and_then(Volume::enabled_quotas);
        if quotas.is_some()
            && let Err(why) = self.commit(change(volume, What::Rescan(RescanQuotas {})))
        {
            warn!(
                volume, %why,
                "cannot start a quota rescan after a split-brain merge, so the merged files may \
                 be missing from their quota's usage: run 'mortar volume check'"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_with_a_confined_client_does_not_move() {
        let (mut view, mut old) = (View::default(), Quota::default());
        old.id = 7;
        let volume = view.volumes.entry("v".to_owned()).or_default();
        let quotas = volume.quotas.get_or_insert_default();
        quotas.is_enabled = true;
        quotas.projects.insert(old.id, old.clone());
        move_quota(&view, "v", &old, Gfid::ROOT).unwrap();

        let clients = &mut view.security.get_or_insert_default().clients;
        let client = clients.entry(Default::default()).or_default();
        client.projects.insert("v".to_owned(), old.id);
        let refusal = move_quota(&view, "v", &old, Gfid::ROOT).unwrap_err();
        assert!(refusal.contains("confined"), "{refusal}");
    }
}
