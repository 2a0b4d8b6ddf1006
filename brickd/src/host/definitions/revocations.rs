//! Uses the security settings in a brick's definition to keep out those whom the registry has
//! forgotten to refuse.

use brickd_registry::auth::{policy_of, security_of};
use mortar_proto::registry::{self as reg, View};
use tracing::debug;

use super::{BrickHost, stored};

impl BrickHost {
    /// Commits to the registry the revocations of keys and rights that only the volume definition
    /// stored in `brick` knows of. After a failure they stay in that definition, and the thread
    /// that writes the definitions tries again.
    pub(super) fn adopt_revocations(&self, brick: &reg::Brick) {
        let Some(policy) = stored(brick).ok().as_ref().and_then(policy_of) else {
            return;
        };
        let source = format!("brick {}", brick.path);
        if let Err(error) = self.registry.adopt_revocations(policy, source) {
            debug!(
                brick.path, %error,
                "cannot commit to the registry the revocations of keys and access rights that are \
                 stored in this brick; will retry"
            );
        }
    }

    /// Returns whether `stored`, the volume definition in a brick, has security settings or
    /// revocations of keys and rights that the registry lacks. Overwriting that definition would
    /// restore revoked access.
    pub(super) fn has_unadopted_revocations(&self, stored: &View) -> bool {
        self.has_lost_security(stored)
            || policy_of(stored).is_some_and(|it| self.registry.lacks_revocations(&it))
    }

    /// Fails if `brick` last required TLS, but this host would now serve it to unauthenticated
    /// callers.
    pub(super) fn check_still_secured(&self, brick: &reg::Brick) -> Result<(), String> {
        match stored(brick).is_ok_and(|it| self.has_lost_security(&it)) {
            true => Err(
                "the registry is from before the pool was secured, and would admit every host to \
                 this brick: run 'mortar pool secure', or remove the brick's \
                 .mortar/definition.json to serve it without TLS"
                    .to_owned(),
            ),
            false => Ok(()),
        }
    }

    fn has_lost_security(&self, stored: &View) -> bool {
        stored.security.as_ref().is_some_and(|it| it.required)
            && stored.pool == self.registry.view().pool
            && !security_of(&self.authenticator().policy()).is_some_and(|it| it.required)
    }
}
