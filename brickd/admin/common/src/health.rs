//! The health problem messages shared by `volume status --check`, the status page and `doctor`.

use std::collections::BTreeSet;

use mortar_common::name::{QUARANTINE_DIR, REMOTE_DIR};
use mortar_proto::control::{
    BrickHeal, BrickState, CopyRole, Coverage, PeerState, VolumeStatusReply,
};
use mortar_proto::data::LogStatus;
use mortar_proto::registry::{Brick, Pause, QuotaState, View, Volume, VolumeStatus};

use crate::geo_status;

/// A disk with less than this percentage of its space or inodes free is reported.
const FREE_PERCENT_MIN: u64 = 10;
/// Maximum number of names in one message, and of messages that repeat one cause.
pub const LISTED_MAX: usize = 4;
/// Maximum number of mounts that the problems of one volume name.
const LISTED_MOUNTS_MAX: usize = 10;
/// How long a health check looks for quotas whose directory was just removed.
pub const QUOTA_REFRESH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
/// Part of the state of a peer whose release is older than the oldest supported one.
const IS_TOO_OLD: &str = "which is too old for this pool";

/// Joins the first few `names`, and counts the rest.
pub fn listed(names: impl IntoIterator<Item = String>) -> String {
    let names = Vec::from_iter(names);
    match names.len().saturating_sub(LISTED_MAX) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..LISTED_MAX].join(", ")),
    }
}

/// Groups `items` by their `cause`, in the order of their first occurrence.
pub fn by_cause<T, C: PartialEq>(
    items: impl IntoIterator<Item = T>,
    cause: impl Fn(&T) -> C,
) -> Vec<Vec<T>> {
    let mut groups = Vec::<(C, Vec<T>)>::new();
    for item in items {
        let own = cause(&item);
        match groups.iter_mut().find(|it| it.0 == own) {
            Some(group) => group.1.push(item),
            None => groups.push((own, vec![item])),
        }
    }
    groups.into_iter().map(|it| it.1).collect()
}

/// Formats a brick's name as `HOST:/PATH`.
pub fn brick_name(host: &str, path: &str) -> String {
    format!("{host}:{path}")
}

/// Returns the status word for a replica's role, such as "primary" or "syncing".
pub fn role_name(role: CopyRole) -> &'static str {
    match role {
        CopyRole::CopyDown => "down",
        CopyRole::CopyStarting => "starting",
        CopyRole::CopyWaiting => "waiting",
        CopyRole::CopySyncing => "syncing",
        CopyRole::CopyBackup => "backup",
        CopyRole::CopyPrimary => "primary",
        CopyRole::CopyOut => "out",
    }
}

/// Returns the status word for how many of a brick's files have checksums.
pub fn coverage_name(coverage: Coverage) -> &'static str {
    match coverage {
        Coverage::None => "none",
        Coverage::Disabled => "disabled",
        Coverage::Partial => "partial",
        Coverage::Complete => "complete",
    }
}

/// Returns the free bytes on the brick's disk that users can write to, excluding reserved space.
pub fn bytes_usable(brick: &BrickState) -> u64 {
    brick.bytes_free.saturating_sub(brick.bytes_reserved)
}

/// Returns the state of the peer `host`, whose `release` is no longer supported, with the fix.
pub fn too_old_state(host: &str, release: &str) -> String {
    format!(
        "{host} runs Mortar {}, {IS_TOO_OLD}: upgrade Mortar on {host} to 0.5.0 or later",
        release.escape_debug()
    )
}

/// Returns whether the state of `peer` is a [`too_old_state`].
pub fn is_too_old(peer: &PeerState) -> bool {
    peer.state.contains(IS_TOO_OLD)
}

/// Returns a problem message if `peer` is unreachable, is too old, or has recently refused
/// connections. Peers without bricks (witnesses) count too, because the registry needs their votes
/// for quorum.
pub fn peer_problem(peer: &PeerState) -> Option<String> {
    let host = peer.peer.as_ref().map_or("?", |peer| peer.host.as_str());
    match (peer.connected, peer.overloaded) {
        (false, _) => Some(format!("{host} does not respond")),
        (true, _) if is_too_old(peer) => Some(peer.state.clone()),
        (true, true) => Some(format!(
            "{host} has refused connections in the last minute because it reached a resource limit"
        )),
        (true, false) => None,
    }
}

/// Returns a problem message, with its fix, for each stopped managed volume in `view` that has a
/// brick which `must_move`.
pub fn stopped_moves(view: &View, must_move: &dyn Fn(&Brick) -> bool) -> Vec<String> {
    let waiting = view.volumes.values().filter(|it| {
        it.status() != VolumeStatus::VolumeStarted
            && brickd_options::is_managed(it)
            && it.bricks.iter().any(must_move)
    });
    let messages = BTreeSet::from_iter(waiting.map(|it| {
        format!(
            "{0} is stopped, so its bricks on a lost or retiring disk are not moved: run 'mortar \
             volume start {0}'",
            it.name
        )
    }));
    Vec::from_iter(messages)
}

/// Returns a problem message, with its fix, for each thing in `view` that keeps the pool from using
/// or emptying a disk.
pub fn disk_problems(view: &View) -> Vec<String> {
    let failed = view.disks().filter(|it| it.has_failed && !it.is_retiring);
    let failed = listed(failed.map(|it| view.disk_name(it)));
    let mut problems = stopped_moves(view, &|it| view.is_retiring(it));
    if !failed.is_empty() {
        problems.push(format!(
            "these disks have failed: {failed}: see 'mortar doctor'"
        ));
    }
    if view.pause() != Pause::None && view.volumes.values().any(brickd_options::is_managed) {
        problems.push(
            "no brick is rebuilt while the planner is paused: see 'mortar disk plan'".to_owned(),
        );
    }
    problems
}

/// Returns the bricks in `status`, except those that the planner has stopped in order to remove them.
pub fn expected_bricks(status: &VolumeStatusReply) -> impl Iterator<Item = &BrickState> {
    let sets = || status.volume.iter().flat_map(|it| &it.sets);
    status
        .bricks
        .iter()
        .filter(move |brick| brick.id == 0 || sets().all(|it| it.dismissed != brick.id))
}

/// Returns a problem message for each replica set of a started volume that has no primary.
pub fn sets_without_primary(status: &VolumeStatusReply) -> Vec<String> {
    let is_primary = |id: &u64| {
        let mut bricks = status.bricks.iter();
        bricks.any(|brick| brick.id == *id && brick.online && brick.role() == CopyRole::CopyPrimary)
    };
    let sets = status.volume.iter().flat_map(|volume| &volume.sets);
    let unserved = Vec::from_iter(sets.filter(|set| !set.bricks.iter().any(is_primary)));
    if unserved.len() > LISTED_MAX {
        return vec![format!(
            "the replica sets {} have no primary that this peer reaches, so their files may be unavailable",
            listed(unserved.iter().map(|it| it.index.to_string()))
        )];
    }
    unserved.iter()
        .map(|set| {
            format!(
                "replica set {} has no primary that this peer reaches, so its files may be unavailable",
                set.index
            )
        })
        .collect()
}

/// Returns a (problem, suggested fix) pair for each replica set that has quarantined objects, or
/// that was started from a backup or a stale replica and is not yet reconciled with the other sets.
pub fn restore_problems(status: &VolumeStatusReply) -> Vec<(String, String)> {
    let behind = status
        .bricks
        .iter()
        .filter(|brick| brick.is_behind)
        .map(|brick| {
            let set = status.volume.as_ref().map_or(0, |it| it.set_of(brick.id));
            (
                format!(
                    "replica set {set} was restored from a backup or started from an out-of-sync \
                     replica, so its files are unavailable until it is reconciled with the other sets"
                ),
                "wait. If another replica set is down, bring it back. Abandon it only if it is lost".to_owned(),
            )
        });
    behind.chain(quarantine_problems(status)).collect()
}

fn quarantine_problems(status: &VolumeStatusReply) -> Vec<(String, String)> {
    let bricks = status.bricks.iter().filter(|brick| brick.quarantined > 0);
    let of_brick = |brick: &BrickState| {
        let set = status.volume.as_ref().map_or(0, |it| it.set_of(brick.id));
        let (count, name) = (brick.quarantined, brick_name(&brick.host, &brick.path));
        (
            format!(
                "replica set {set} has quarantined {count} files or directories that lost their \
                 directory entries"
            ),
            format!(
                "as root, move them out of /{QUARANTINE_DIR}{set} on the mount (or that of a \
                 drained set), or remove them. \
                 Any that do not appear there are on the brick in {name}/{REMOTE_DIR}{set}; the \
                 brickd log lists them"
            ),
        )
    };
    bricks.map(of_brick).collect()
}

/// Returns the message for a quota of `volume` whose directory was removed (state `missing`), with
/// the remedy.
pub fn missing_quota_directory(volume: &str) -> String {
    format!(
        "the directory of this quota was removed, so the limit is not enforced, not even in a new \
         directory of that name: set the limit again, or remove it, with 'mortar volume quota {volume}'"
    )
}

/// Returns a problem message, with its fix, for each quota limit of `volume` that is not enforced.
pub fn quota_problems(volume: &Volume) -> impl Iterator<Item = String> {
    let quotas = volume.quotas.iter().flat_map(|it| it.projects.values());
    quotas
        .filter(|it| it.state() == QuotaState::QuotaMissing)
        .map(|it| {
            format!(
                "{}: {}",
                it.path.escape_debug(),
                missing_quota_directory(&volume.name)
            )
        })
}

/// Returns a problem message, with its fix, for each geo-replication session of `volume` that is
/// stalled or behind.
pub fn geo_problems(volume: &Volume) -> impl Iterator<Item = String> {
    let sessions = volume.geo_sessions().iter();
    sessions.filter_map(|it| geo_status::problem_of(volume, it))
}

/// Returns the problem messages for a volume that is not started, each prefixed with its name. A
/// deliberate stop is no problem, until the data of a secondary is too old.
pub fn stopped_volume_problems(status: &VolumeStatusReply) -> Vec<String> {
    let Some(volume) = &status.volume else {
        return Vec::new();
    };
    let behind = volume
        .geo_sessions()
        .iter()
        .filter(|it| geo_status::is_behind(it));
    let problems = behind.filter_map(|it| geo_status::problem_of(volume, it));
    problems
        .map(|it| format!("{}: {it}", volume.name))
        .collect()
}

/// Returns the problem messages of `bricks`, each with its brick. Of the bricks that share a cause,
/// only the first is reported if they are many, and its message counts the others.
pub fn problems_of_bricks<'a>(
    bricks: impl IntoIterator<Item = &'a BrickState>,
) -> Vec<(&'a BrickState, String)> {
    let all = bricks
        .into_iter()
        .flat_map(|brick| brick_problems(brick).into_iter().map(move |it| (brick, it)));
    // The advice after the first sentence names the brick.
    let cause = |(brick, problem): &(&BrickState, String)| {
        let first_sentence = problem.split(". ").next().unwrap_or_default();
        first_sentence.replace(&brick_name(&brick.host, &brick.path), "")
    };
    let mut groups = by_cause(all, cause);
    for group in groups.iter_mut().filter(|it| it.len() > LISTED_MAX) {
        let (name, others) = (
            brick_name(&group[0].0.host, &group[0].0.path),
            group.len() - 1,
        );
        group.truncate(1);
        group[0].1 = group[0]
            .1
            .replacen(&name, &format!("{name} (like {others} more bricks)"), 1);
    }
    groups.concat()
}

/// Returns a problem message, with its fix, for each schedule that fails and for damaged snapshots.
pub fn snapshot_problems(status: &VolumeStatusReply) -> Vec<String> {
    let Some(volume) = &status.volume else {
        return Vec::new();
    };
    let (name, failing) = (
        &volume.name,
        volume
            .schedules()
            .iter()
            .filter(|it| !it.failure.is_empty()),
    );
    let mut found = Vec::from_iter(
        failing.map(|it| format!("the snapshot schedule {} fails: {}", it.name, it.failure)),
    );
    found.extend(
        volume
            .running_restores()
            .filter(|it| !it.failure.is_empty())
            .map(|it| {
                format!(
                    "{} is stalled: {}; to give up, run 'mortar snapshot abort {name}{}'",
                    it.title(),
                    it.failure,
                    if it.kind() == mortar_proto::registry::RestoreKind::RestoreUnknown {
                        " force"
                    } else {
                        ""
                    }
                )
            }),
    );
    if let count @ 1.. = volume
        .ready_snapshots()
        .filter(|it| !it.damaged_sets.is_empty())
        .count()
    {
        found.push(format!("{count} snapshots are damaged: see 'mortar snapshot info volume {name}', copy what you need, and delete them"));
    }
    found.extend(geo_problems(volume));
    found.extend(volume.schedules().iter().filter(|it| it.exceeds_limit).map(|it| {
        format!(
            "the snapshots of the schedule {} exceed its limit of space, and deleting those older \
             than a day would not be enough: see 'mortar snapshot status volume {name}'",
            it.name
        )
    }));
    let is_low = |it: &BrickState| bytes_usable(it) < it.bytes_total / 100 * FREE_PERCENT_MIN;
    if !volume.geo_sessions().is_empty() && status.bricks.iter().any(is_low) {
        found.push(format!("a disk is nearly full, and geo-replication keeps old data for a while: see 'mortar volume geo-replication {name} status detail', and add bricks"));
    }
    if volume.ready_snapshots().next().is_some() && status.bricks.iter().any(is_low) {
        found.push(format!("a disk is nearly full, and removing files frees nothing that a snapshot contains: see 'mortar snapshot status volume {name}', and delete the oldest"));
    }
    found
}

/// Returns a problem message, with its fix, for the mounts in `status` that have lost changes from
/// their change logs, or fail to send those changes to the bricks.
pub fn mount_problems(status: &VolumeStatusReply) -> Vec<String> {
    let primaries = status
        .bricks
        .iter()
        .filter(|it| it.role() == CopyRole::CopyPrimary);
    let all: BTreeSet<String> = primaries
        .flat_map(|it| &it.clients)
        .filter_map(|it| {
            let problem = match it.log_status() {
                LogStatus::LogLost => {
                    "has lost logged changes, and refuses further ones of the affected users: run \
                     'mount.mortar --acknowledge-loss' on it, and repeat the work since the last fsync"
                }
                LogStatus::LogNone | LogStatus::LogIntact => it.stalled_secs.map(|_| {
                    "has not sent the changes that it has buffered, although it responds, and so \
                     delays other mounts: check that host's network, especially its MTU"
                })?,
            };
            Some(format!("the mount on {}:{} {problem}", it.host, it.mount_point))
        })
        .collect();
    let unlisted = all.len().saturating_sub(LISTED_MOUNTS_MAX);
    let rest = (unlisted > 0).then(|| {
        format!("further mounts that have lost logged changes, or fail to send them: {unlisted}")
    });
    all.into_iter()
        .take(LISTED_MOUNTS_MAX)
        .chain(rest)
        .collect()
}

/// Returns all problem messages for a started volume, each prefixed with the volume name.
pub fn volume_problems(status: &VolumeStatusReply, heals: &[BrickHeal]) -> Vec<String> {
    let name = status.volume.as_ref().map_or("?", |it| it.name.as_str());
    let found = problems_of_bricks(expected_bricks(status))
        .into_iter()
        .map(|it| it.1);
    let found = found.chain(sets_without_primary(status));
    let found = found.chain(
        restore_problems(status)
            .into_iter()
            .map(|(message, _)| message),
    );
    let found = found.chain(heals.iter().flat_map(heal_problems));
    let found = found.chain(damage_without_replicas(status, heals));
    let found = found
        .chain(status.volume.iter().flat_map(quota_problems))
        .chain(snapshot_problems(status))
        .chain(mount_problems(status));
    found.map(|problem| format!("{name}: {problem}")).collect()
}

/// Returns a problem message, with its fix, for each brick in `status` that has damaged objects.
/// Applies only to a volume without heal reports: returns nothing unless `heals` is empty.
pub fn damage_without_replicas(status: &VolumeStatusReply, heals: &[BrickHeal]) -> Vec<String> {
    let volume = status.volume.as_ref().map_or("?", |it| it.name.as_str());
    let of_brick = |brick: &BrickState| {
        let count = brick
            .checksums
            .map(|it| it.damaged_objects)
            .filter(|it| *it > 0)?;
        let name = brick_name(&brick.host, &brick.path);
        Some(format!(
            "{name} has {count} damaged files or directories: 'mortar volume bitrot {volume} scrub status' lists them"
        ))
    };
    Vec::from_iter(
        status
            .bricks
            .iter()
            .filter(|_| heals.is_empty())
            .filter_map(of_brick),
    )
}

/// Returns a message if damage on the disk of `brick` has been repaired since the brick started.
pub fn repaired_damage(brick: &BrickState) -> Option<String> {
    let files = brick
        .checksums
        .map(|it| it.repaired_files)
        .filter(|it| *it > 0)?;
    let (name, disk) = (brick_name(&brick.host, &brick.path), &brick.device);
    Some(format!(
        "{files} files were damaged on {name} (disk {disk}), and were repaired from another replica"
    ))
}

/// Returns a message if a heal has set files aside on `brick`.
pub fn set_aside_files(brick: &BrickState) -> Option<String> {
    let name = brick_name(&brick.host, &brick.path);
    brick
        .checksums?
        .has_lost_and_found
        .then(|| format!("{name}/.mortar/stray/lost+found holds files that the volume lacks"))
}

/// Returns the problem messages for a brick of a started volume: why it is not serving normally,
/// and whether its disk is low on space or inodes.
pub fn brick_problems(brick: &BrickState) -> Vec<String> {
    let name = brick_name(&brick.host, &brick.path);
    let serves = matches!(brick.role(), CopyRole::CopyPrimary | CopyRole::CopyBackup);
    let mut problems = Vec::new();
    if !(brick.online && serves && brick.detail.is_empty()) {
        let why = match brick.detail.is_empty() {
            true => String::new(),
            false => format!(": {}", brick.detail),
        };
        problems.push(format!("{name} is {}{why}", role_name(brick.role())));
    }
    let left = |free: u64, of: u64| (of > 0).then(|| free.saturating_mul(100) / of);
    for (left, what) in [
        (left(bytes_usable(brick), brick.bytes_total), "space"),
        (left(brick.inodes_free, brick.inodes), "inodes"),
    ] {
        if let Some(left) = left.filter(|left| *left < FREE_PERCENT_MIN) {
            problems.push(format!(
                "the disk of {name} has {left} % of its {what} left"
            ));
        }
    }
    problems
}

/// Returns one summary message for each kind of problem in a brick's heal report: split-brain
/// files, mismatches found by `heal full`, and files with bad blocks or checksums. Pending heals
/// are not a problem.
pub fn heal_problems(heal: &BrickHeal) -> Vec<String> {
    let name = brick_name(&heal.host, &heal.path);
    let conflicts = format!(
        "split-brain: {name} has {} files or directories in conflict",
        heal.split_brain
    );
    let differing = format!(
        "replica mismatch: {name} was compared with the other replicas of its set, and the \
         copies differ in {} places",
        heal.differing
    );
    let conflicts = (heal.split_brain > 0).then_some(conflicts);
    let differing = (heal.differing > 0).then_some(differing);
    let unreadable = format!(
        "{name} has {} files with unreadable blocks or checksum mismatches, or directories that have lost entries",
        heal.unreadable
    );
    let unreadable = (heal.unreadable > 0).then_some(unreadable);
    [conflicts, differing, unreadable]
        .into_iter()
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatches_and_split_brain_are_problems() {
        let mut heal = BrickHeal::default();
        assert!(heal_problems(&heal).is_empty());
        (heal.total, heal.differing) = (55, 55);
        let messages = heal_problems(&heal);
        assert!(messages.len() == 1 && messages[0].contains("differ in 55 places"));
        heal.split_brain = 1;
        assert_eq!(heal_problems(&heal).len(), 2);
    }

    #[test]
    fn out_of_sync_or_nearly_full_brick_is_a_problem() {
        let mut brick = BrickState {
            host: "gfs01".to_owned(),
            path: "/b".to_owned(),
            online: true,
            bytes_free: 50,
            bytes_total: 100,
            ..BrickState::default()
        };
        brick.set_role(CopyRole::CopyBackup);
        assert!(brick_problems(&brick).is_empty());
        brick.bytes_free = 9;
        assert_eq!(
            brick_problems(&brick),
            ["the disk of gfs01:/b has 9 % of its space left"]
        );
        (brick.bytes_free, brick.bytes_reserved) = (50, 45);
        assert_eq!(
            brick_problems(&brick),
            ["the disk of gfs01:/b has 5 % of its space left"]
        );
        brick.bytes_reserved = 0;
        brick.set_role(CopyRole::CopySyncing);
        brick.detail = "heal in progress".to_owned();
        assert_eq!(
            brick_problems(&brick),
            ["gfs01:/b is syncing: heal in progress"]
        );
    }
}
