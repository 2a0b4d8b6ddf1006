//! State machine commands for service locks: the locks and group memberships that services hold.

use mortar_proto::registry::{ServiceLock, ServiceLockKind, TakeServiceLock, View};

use super::SERVICE_LOCKS_MAX;

/// Maximum length of a lock, group or holder name.
const NAME_BYTES_MAX: usize = 255;

/// Adds a service lock to the registry. Fails if the service lock is
/// malformed, is a lock that is already held, or would exceed `SERVICE_LOCKS_MAX`. Repeating a request with
/// the same id succeeds and changes nothing.
pub(super) fn take(view: &mut View, command: &TakeServiceLock) -> Result<(), String> {
    let service_lock = command
        .claim
        .as_ref()
        .ok_or("malformed command: the lock or group membership to acquire is missing")?;
    if view.claims.iter().any(|known| known.id == service_lock.id) {
        return Ok(());
    }
    if service_lock.id == 0 || service_lock.ttl_ms == 0 {
        return Err("a lock or group membership needs a non-zero id and time to live".to_owned());
    }
    for name in [&service_lock.name, &service_lock.holder] {
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
            return Err(format!(
                "invalid name '{}' for a lock, group or holder: must be 1 to {NAME_BYTES_MAX} \
                 bytes without control characters",
                name.escape_debug()
            ));
        }
    }
    let of_same =
        |known: &ServiceLock| known.kind == service_lock.kind && known.name == service_lock.name;
    // Group members may share a name: a service can restart before its old service lock expires.
    if service_lock.kind() == ServiceLockKind::Exclusive
        && let Some(holder) = view.claims.iter().find(|known| of_same(known))
    {
        return Err(format!("{} holds {}", holder.holder, holder.name));
    }
    if view.claims.len() >= SERVICE_LOCKS_MAX {
        return Err(format!(
            "the pool has reached the limit of {SERVICE_LOCKS_MAX} locks and group members"
        ));
    }
    view.claims.push(service_lock.clone());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::apply;
    use super::*;
    use mortar_proto::registry::{Command, EndServiceLock, command::What};

    fn service_lock(id: u64, kind: ServiceLockKind, name: &str, holder: &str) -> ServiceLock {
        ServiceLock {
            id,
            kind: kind.into(),
            name: name.to_owned(),
            holder: holder.to_owned(),
            ttl_ms: 1000,
            since_secs: 0,
        }
    }

    fn apply_take(view: &mut View, service_lock: ServiceLock) -> String {
        let command = TakeServiceLock {
            claim: Some(service_lock),
        };
        let what = Some(What::TakeClaim(command));
        apply(view, &Command { what }).refusal
    }

    #[test]
    fn a_lock_has_one_holder_until_it_ends() {
        let mut view = View::default();
        let lock = |id, holder| service_lock(id, ServiceLockKind::Exclusive, "notebook", holder);
        assert_eq!(apply_take(&mut view, lock(1, "a")), "");
        assert_eq!(apply_take(&mut view, lock(1, "a")), "", "a retry succeeds");
        assert_eq!(apply_take(&mut view, lock(2, "b")), "a holds notebook");
        let end = EndServiceLock { id: 1, term: 0 };
        let what = Some(What::EndClaim(end));
        apply(&mut view, &Command { what });
        assert_eq!(apply_take(&mut view, lock(2, "b")), "");
        assert_eq!(view.claims, [lock(2, "b")]);
    }

    #[test]
    fn group_members_are_kept_in_join_order() {
        let mut view = View::default();
        let member = |id, holder| service_lock(id, ServiceLockKind::Member, "all", holder);
        for (id, holder) in [(1, "c1"), (2, "c2"), (3, "c3"), (4, "c1")] {
            assert_eq!(apply_take(&mut view, member(id, holder)), "");
        }
        let holders: Vec<&str> = view.claims.iter().map(|it| it.holder.as_str()).collect();
        assert_eq!(holders, ["c1", "c2", "c3", "c1"]);
    }

    #[test]
    fn invalid_names_are_rejected_and_locks_are_bounded() {
        let mut view = View::default();
        let member = |id, holder: &str| service_lock(id, ServiceLockKind::Member, "all", holder);
        assert!(apply_take(&mut view, member(1, "")).contains("invalid name"));
        assert!(apply_take(&mut view, member(1, "a\nb")).contains("invalid name"));
        for id in 1..=SERVICE_LOCKS_MAX as u64 {
            assert_eq!(apply_take(&mut view, member(id, &format!("c{id}"))), "");
        }
        assert!(apply_take(&mut view, member(5000, "more")).contains("has reached the limit"));
    }
}
