//! Finds the directory to mount.

use std::time::Instant;

use bytes::Bytes;
use mortar_client::router::Router;
use mortar_client::session::{Call, CallReply, Idempotency};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Lookup, Object, Op, op};
use mortar_proto::routing_target;

use super::lookup::LOOKUP_ATTEMPTS_MAX;
use crate::fs::distribution::root_fallback::RootFallback;
use crate::fs::{FsResult, target_object};

/// Returns the directory from which to resolve the path `subdir`, and its depth: the volume's root,
/// or the quota directory to which this client is confined. Fails if `subdir` is outside that
/// directory.
fn starting_point(router: &Router, subdir: &[Vec<u8>]) -> Result<(Gfid, usize), String> {
    let Some(quota) = router.confinement() else {
        return Ok((Gfid::ROOT, 0));
    };
    let names = Vec::from_iter(
        quota
            .path
            .split('/')
            .filter(|it| !it.is_empty())
            .map(Vec::from),
    );
    match subdir.starts_with(&names) {
        true => Ok((quota.root(), names.len())),
        false => Err(format!(
            "this host is confined to {0}: mount HOST:/VOLUME{0}",
            quota.path
        )),
    }
}

/// Resolves the path components `subdir` from the volume's root directory. Returns the gfid,
/// attributes and request time of the directory to mount, or an error message for the user.
pub(in crate::fs) fn resolve_mount_root(
    router: &Router,
    root_fallback: &RootFallback,
    subdir: &[Vec<u8>],
) -> Result<(Gfid, Object, Instant), String> {
    let path = |depth: usize| {
        let parts: Vec<_> = subdir[..depth]
            .iter()
            .map(|part| String::from_utf8_lossy(part))
            .collect();
        format!("/{}", parts.join("/"))
    };
    let query = |op: op::Op, depth: usize| {
        let describe = |error: FsError| match error {
            FsError::NotFound | FsError::Stale => {
                format!("the volume has no directory {}", path(depth))
            }
            FsError::NotDirectory => format!("{} in the volume is not a directory", path(depth)),
            error => format!(
                "cannot read directory {} of the volume: {error}",
                path(depth)
            ),
        };
        let mut reply = query_for_mount(router, root_fallback, &op).map_err(describe)?;
        let result = reply.take(0).map_err(describe)?;
        let object = *target_object(&result).map_err(describe)?;
        if !object.is_dir() {
            return Err(describe(FsError::NotDirectory));
        }
        let gfid = object.gfid.ok_or_else(|| describe(FsError::Io))?;
        router.cache_home(gfid, object.home);
        Ok((gfid, object, reply.sent_at))
    };
    let (top, depth) = starting_point(router, subdir)?;
    let get_top = || query(op::Op::getattr(top), depth);
    // A confined client cannot ask the parent where its directory has migrated.
    let may_have_migrated =
        top != Gfid::ROOT && router.layout().is_some_and(|it| it.has_migrated());
    let mut found = get_top().or_else(|problem| {
        let mut sets = router.sets().into_iter().filter(|_| may_have_migrated);
        sets.find_map(|set| {
            router.cache_home(top, SetIndex::to_home(Some(set)));
            get_top().ok()
        })
        .ok_or(problem)
    })?;
    for (at, name) in subdir.iter().enumerate().skip(depth) {
        let lookup = Lookup {
            parent: Some(found.0),
            name: Bytes::copy_from_slice(name),
        };
        found = query(op::Op::Lookup(lookup), at + 1)?;
    }
    Ok(found)
}

/// Sends `op` to the replica set of its directory, and follows that directory if it migrates.
fn query_for_mount(
    router: &Router,
    root_fallback: &RootFallback,
    op: &op::Op,
) -> FsResult<CallReply> {
    let directory = routing_target(op).unwrap_or(Gfid::ROOT);
    for _ in 0..LOOKUP_ATTEMPTS_MAX {
        let ops = vec![Op {
            op: Some(op.clone()),
        }];
        let call = Call::new(Caller::default(), ops, Idempotency::Read);
        let session = router.session_of(directory)?;
        // Mounting waits only for the root directory's replica set. If another set is down, it
        // fails, so that the administrator notices.
        let reply = match directory != Gfid::ROOT && router.layout().is_some() {
            true => session.call_unless_down(&call)?.ok_or(FsError::SetDown)?,
            false => root_fallback.call(router, &session, call)?,
        };
        let Some(refused) = reply.results.first().filter(|it| it.errno == libc::ESTALE) else {
            return Ok(reply);
        };
        if let Some(hint) = refused
            .objects
            .first()
            .filter(|it| it.elsewhere && it.gfid == Some(directory))
        {
            router.cache_home(directory, hint.home);
        }
    }
    Err(FsError::Stale)
}
