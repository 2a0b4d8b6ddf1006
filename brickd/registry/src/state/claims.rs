//! State machine commands for claims: the locks and group memberships that services hold.

use mortar_proto::registry::{Claim, ClaimKind, TakeClaim, View};

use super::CLAIMS_MAX;

/// Maximum length of a lock, group or holder name.
const NAME_BYTES_MAX: usize = 255;

/// Adds a claim (a leased lock or group membership) to the registry. Fails if the claim is
/// malformed, is a lock that is already held, or would exceed `CLAIMS_MAX`. Repeating a claim with
/// the same id succeeds and changes nothing.
pub(super) fn take(view: &mut View, command: &TakeClaim) -> Result<(), String> {
    let claim = command
        .claim
        .as_ref()
        .ok_or("malformed command: the lock or group membership to acquire is missing")?;
    if view.claims.iter().any(|known| known.id == claim.id) {
        return Ok(());
    }
    if claim.id == 0 || claim.ttl_ms == 0 {
        return Err("a lock or group membership needs a non-zero id and time to live".to_owned());
    }
    for name in [&claim.name, &claim.holder] {
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
            return Err(format!(
                "invalid name '{}' for a lock, group or holder: must be 1 to {NAME_BYTES_MAX} \
                 bytes without control characters",
                name.escape_debug()
            ));
        }
    }
    let of_same = |known: &Claim| known.kind == claim.kind && known.name == claim.name;
    // Group members may share a name: a service can restart before its old claim expires.
    if claim.kind() == ClaimKind::ClaimLock
        && let Some(holder) = view.claims.iter().find(|known| of_same(known))
    {
        return Err(format!("{} holds {}", holder.holder, holder.name));
    }
    if view.claims.len() >= CLAIMS_MAX {
        return Err(format!(
            "the pool has reached the limit of {CLAIMS_MAX} locks and group members"
        ));
    }
    view.claims.push(claim.clone());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::apply;
    use super::*;
    use mortar_proto::registry::{Command, EndClaim, command::What};

    fn claim(id: u64, kind: ClaimKind, name: &str, holder: &str) -> Claim {
        Claim {
            id,
            kind: kind.into(),
            name: name.to_owned(),
            holder: holder.to_owned(),
            ttl_ms: 1000,
            since_secs: 0,
        }
    }

    fn apply_take(view: &mut View, claim: Claim) -> String {
        let command = TakeClaim { claim: Some(claim) };
        let what = Some(What::TakeClaim(command));
        apply(view, &Command { what }).refusal
    }

    #[test]
    fn a_lock_has_one_holder_until_it_ends() {
        let mut view = View::default();
        let lock = |id, holder| claim(id, ClaimKind::ClaimLock, "notebook", holder);
        assert_eq!(apply_take(&mut view, lock(1, "a")), "");
        assert_eq!(apply_take(&mut view, lock(1, "a")), "", "a retry succeeds");
        assert_eq!(apply_take(&mut view, lock(2, "b")), "a holds notebook");
        let end = EndClaim { id: 1, term: 0 };
        let what = Some(What::EndClaim(end));
        apply(&mut view, &Command { what });
        assert_eq!(apply_take(&mut view, lock(2, "b")), "");
        assert_eq!(view.claims, [lock(2, "b")]);
    }

    #[test]
    fn group_members_are_kept_in_join_order() {
        let mut view = View::default();
        let member = |id, holder| claim(id, ClaimKind::ClaimMember, "all", holder);
        for (id, holder) in [(1, "c1"), (2, "c2"), (3, "c3"), (4, "c1")] {
            assert_eq!(apply_take(&mut view, member(id, holder)), "");
        }
        let holders: Vec<&str> = view.claims.iter().map(|it| it.holder.as_str()).collect();
        assert_eq!(holders, ["c1", "c2", "c3", "c1"]);
    }

    #[test]
    fn invalid_names_are_rejected_and_claims_are_bounded() {
        let mut view = View::default();
        let member = |id, holder: &str| claim(id, ClaimKind::ClaimMember, "all", holder);
        assert!(apply_take(&mut view, member(1, "")).contains("invalid name"));
        assert!(apply_take(&mut view, member(1, "a\nb")).contains("invalid name"));
        for id in 1..=CLAIMS_MAX as u64 {
            assert_eq!(apply_take(&mut view, member(id, &format!("c{id}"))), "");
        }
        assert!(apply_take(&mut view, member(5000, "more")).contains("has reached the limit"));
    }
}
