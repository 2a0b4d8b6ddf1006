//! Whom a secured pool admits after `registry recover` or `registry restore`.

use std::path::Path;
use std::time::Duration;

use brickd_store::brick::Brick;
use mortar_proto::registry::{Peer, Policy, View};

use brickd_registry::auth::policy_of;
use brickd_registry::{has_host_name, view_json};

/// A hung disk must not block a recovery. Its brick passes on its revocations when it starts.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the distinct security policies stored in the bricks of the peer `me`. The registry state
/// `view` supplies the list of bricks.
pub(super) async fn policies_in_bricks(view: &View, me: &Peer) -> Vec<Policy> {
    let is_me = |it: &Peer| it.port == me.port && has_host_name(it, &me.host);
    let paths = Vec::from_iter(
        view.volumes
            .values()
            .flat_map(|it| &it.bricks)
            .filter(|it| view.security.is_some() && view.peers.get(&it.peer).is_some_and(is_me))
            .map(|it| it.path.clone()),
    );
    let read = mortar_sys::task::run_blocking(move || {
        let mut policies = Vec::<Policy>::new();
        for policy in paths.iter().filter_map(|it| stored_policy(Path::new(it))) {
            if policies.iter().all(|it| it.security != policy.security) {
                policies.push(policy);
            }
        }
        policies
    });
    let read = tokio::time::timeout(READ_TIMEOUT, read).await;
    read.ok().and_then(Result::ok).unwrap_or_default()
}

fn stored_policy(brick: &Path) -> Option<Policy> {
    policy_of(&view_json::decode(&Brick::stored_definition(brick).ok()?).ok()?)
}
