//! Lists the file locks of this host's primaries, and evicts sessions there.

use brickd_replica::Replica;
use brickd_replica::core::Role;
use mortar_common::SessionId;
use mortar_common::placement::SetIndex;
use mortar_proto::control::{ClientState, FileLock, SessionsReply, SessionsRequest, SessionsStep};

use super::BrickHost;
use super::report::{PATHS_TIMEOUT, local_replicas};
use super::volume_paths::VolumePaths;

/// Maximum number of locks that one host lists.
const LOCKS_MAX: usize = 2_000;
/// Maximum number of directory entries that one brick reads to find the paths of its locked files.
const ENTRIES_MAX: usize = 200_000;

pub(super) fn serve(host: &BrickHost, request: &SessionsRequest) -> SessionsReply {
    let (view, mut reply) = (host.registry.view(), SessionsReply::default());
    let Some(volume) = view.volumes.get(&request.volume) else {
        return reply;
    };
    let sessions = Vec::from_iter(request.evict.iter().copied().map(SessionId));
    for replica in local_replicas(host, volume)
        .iter()
        .filter(|it| it.role().0 == Role::Primary)
    {
        match request.step() {
            SessionsStep::SessionsListLocks => list_locks(
                replica,
                || VolumePaths::new(host, volume, PATHS_TIMEOUT),
                &mut reply,
            ),
            SessionsStep::SessionsSuspend => replica.sessions().suspend(&sessions),
            SessionsStep::SessionsEnd if replica.sessions().evict(&sessions) => {}
            SessionsStep::SessionsEnd => continue,
        }
        reply.sets.push(replica.setting().set);
    }
    reply
}

fn list_locks<'a>(
    replica: &Replica,
    paths: impl FnOnce() -> VolumePaths<'a>,
    reply: &mut SessionsReply,
) {
    let state = replica.lock_session_state();
    let mut all = state.all_locks();
    let locks = Vec::from_iter(all.by_ref().take(LOCKS_MAX - reply.locks.len()));
    reply.omitted += all.count() as u64;
    drop(state);
    let mut files = Vec::from_iter(locks.iter().map(|it| it.0));
    files.dedup();
    let (stored, clients, mut paths) = (
        replica.store().find_paths(&files, ENTRIES_MAX),
        replica.clients(),
        paths(),
    );
    reply.locks.extend(locks.into_iter().map(|(gfid, lock)| {
        let path = stored
            .get(&gfid)
            .and_then(|it| paths.convert(SetIndex(replica.setting().set), it));
        let holder = clients
            .iter()
            .find(|it| it.session == lock.session)
            .map(|it| ClientState {
                operations: Vec::new(),
                ..it.clone()
            });
        FileLock {
            path: path.unwrap_or_else(|| format!("<gfid:{gfid}>")),
            lock: Some(lock),
            holder,
        }
    }));
}
