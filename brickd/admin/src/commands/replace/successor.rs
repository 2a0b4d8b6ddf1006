//! `replace-brick` in a managed volume. It gives the brick a successor, and the planner does the rest.

use mortar_proto::registry::command::What;
use mortar_proto::registry::{BrickStatus, ChangeMembers, Substitute, change_members};

use super::{IncomingBrick, OutgoingBrick};
use crate::commands::{AdminService, ProposeError, Refusal};

impl AdminService {
    /// Returns whether the planner replaces the bricks in the set of `outgoing`.
    pub(super) fn is_planner_in_charge(&self, outgoing: &OutgoingBrick) -> bool {
        let volume = &outgoing.volume;
        let has_two_voters = self.registry.view().peers.len() == 2 || self.registry.voters() == 2;
        volume.set_with(outgoing.brick.id).is_some_and(|set| {
            // Its files were given up with those of its set, so it must never serve again.
            let is_abandoned = set.given_up
                && set.skipped.contains(&outgoing.brick.id)
                && outgoing.brick.status() == BrickStatus::BrickDown;
            !set.outgoing.is_empty()
                || brickd_options::is_managed(volume)
                    && set.replaced == 0
                    && !has_two_voters
                    && !is_abandoned
        })
    }

    pub(super) async fn replace_with_successor(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
    ) -> Result<String, Refusal> {
        let limits = self.check_replacement_dir(outgoing, incoming, true).await?;
        self.check_replacement_capacity(outgoing, incoming).await?;
        let volume = self.volume(&outgoing.volume.name)?;
        let set = volume.set_with(outgoing.brick.id);
        let set =
            set.ok_or_else(|| Refusal(format!("{} has left the volume meanwhile", outgoing.spec)))?;
        let step = change_members::What::Substitute(Substitute {
            old: outgoing.brick.id,
            new: Some(incoming.brick()),
            limits,
        });
        let command = ChangeMembers {
            is_manual: true,
            ..ChangeMembers::of(&volume, set, step)
        };
        self.init_replacement_dir(outgoing, incoming, true).await?;
        match self.propose(What::ChangeMembers(command)).await {
            Ok(()) => Ok(format!(
                "replace-brick commit force operation successful. {} stays a member until {} is \
                 complete and verified: keep its disk until 'mortar disk plan' no longer lists the set",
                outgoing.spec, incoming.spec
            )),
            Err(ProposeError::NotApplied(why)) => Err(self
                .roll_back_replacement(outgoing, incoming, Refusal(why))
                .await),
            Err(ProposeError::Unknown(why)) => Err(Refusal(why)),
        }
    }
}
