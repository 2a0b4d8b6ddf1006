//! Reports the state of the local bricks for `volume status` and `volume heal … info`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use brickd_distribute::Distributor;
use brickd_options::Options;
use brickd_registry::GenerationStatus;
use brickd_replica::core::Role;
use brickd_replica::{Replica, SelfStopReason};
use brickd_store::brick::SpaceClass;
use mortar_common::BrickId;
use mortar_common::destruction::Site;
use mortar_common::placement::SetIndex;
use mortar_proto::control::{
    BrickHeal, BrickState, CopyReason, CopyRole, Done, HealAction, HealEntry, VolumeHealReply,
    VolumeHealRequest,
};
use mortar_proto::registry::{self as reg, View, Volume};

use super::volume_paths::VolumePaths;
use super::{BrickHost, StartObstacle, reserve_from_options};

/// Maximum time to wait for the local registry view to catch up with the requesting host's.
const VIEW_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a heal report may ask other replica sets for paths. Its caller waits 2.5 s in all.
pub(super) const PATHS_TIMEOUT: Duration = Duration::from_secs(1);
const HEAL_IN_PROGRESS: &str = "heal in progress";

pub(super) fn states(host: &BrickHost, volume: &str) -> Vec<BrickState> {
    let view = host.registry.view();
    let me = host.registry.local();
    let mut states = Vec::new();
    for volume in view
        .volumes
        .values()
        .filter(|v| volume.is_empty() || v.name == volume)
    {
        for brick in volume.bricks.iter().filter(|brick| brick.peer == me.id) {
            states.push(state(host, volume, brick, &me));
        }
    }
    states
}

fn state(host: &BrickHost, volume: &Volume, brick: &reg::Brick, me: &reg::Peer) -> BrickState {
    let mut state = BrickState {
        id: brick.id,
        host: me.host.clone(),
        path: brick.path.clone(),
        port: me.port,
        pid: std::process::id(),
        reason: CopyReason::ReasonOther.into(),
        has_later_quotas: host.with_later_quotas.lock().contains(&BrickId(brick.id)),
        ..BrickState::default()
    };
    describe_disk(&mut state, Path::new(&brick.path));
    let reserve = reserve_from_options(&Options::of(volume));
    state.bytes_reserved = reserve.bytes_of(state.bytes_total);
    let running = host.lock_running().get(&BrickId(brick.id)).cloned();
    match running {
        Some(distributor) => {
            let replica = distributor.replica();
            describe_replica(&mut state, &distributor);
            // A running brick has allocated a part of the reserve as ballast, which is not free any more.
            if let Ok(usable) = replica.store().free_space(SpaceClass::Users)
                && !mortar_sys::is_planted("count-ballast-twice")
            {
                state.bytes_reserved = state.bytes_free.saturating_sub(usable.bytes);
            }
            if replica.split_brain().is_fenced() && replica.split_brain().is_ahead_of_restore() {
                state.is_ahead_of_restore = true;
                state.detail = format!(
                    "split-brain: the replica set has continued from a backup that is older than this \
                     brick, whose data is preserved. Copy what only one side has with 'mortar salvage' or \
                     from a mount, then run 'mortar volume heal {} split-brain source-brick HOST:BRICK' to \
                     keep that brick and overwrite the others",
                    volume.name
                );
            } else if replica.split_brain().is_fenced()
                && let Some(why) = host.split_brain_status_note(volume, BrickId(brick.id))
            {
                state.detail = format!("{}; {why}", state.detail);
            }
        }
        None if let GenerationStatus::Superseded(newer) = host.registry.generation_status() => {
            state.set_role(CopyRole::CopyWaiting);
            state.detail = newer.advice(&me.host);
        }
        None => {
            state.set_role(CopyRole::CopyDown);
            let problems = host.lock_start_failures();
            if let Some(problem) = problems.get(&BrickId(brick.id)) {
                state.detail = problem.message.clone();
                state.has_later_definition = problem.cause == StartObstacle::Definition;
            }
            drop(problems);
            if host.is_brick_still_open(BrickId(brick.id)) {
                state.set_reason(CopyReason::ReasonStopping);
                // Peers that read no reason code recognize this state by the beginning of the text.
                state.detail = "writes back what it has before it ends (stopping)".to_owned();
            }
        }
    }
    state
}

fn describe_replica(state: &mut BrickState, distributor: &Distributor) {
    let replica = distributor.replica();
    let (role, epoch) = replica.role();
    state.epoch_number = epoch.number;
    state.incarnation = replica.setting().incarnation.0;
    state.online = true;
    state.lacks_journal = replica.store().lacks_journal();
    state.first_change_missing_in_copy = replica
        .split_brain()
        .first_change_missing_in_copy()
        .unwrap_or(0);
    state.checksums = Some(replica.integrity().checksum_state());
    state.quota_version = replica.quota_enforcer().version();
    if role == Role::Primary {
        state.usage = replica.quota_enforcer().usage_report(distributor).stored;
        state.relocations = Some(distributor.rebalance_progress());
        state.quarantined = distributor.quarantined_count();
        state.is_behind = distributor.is_behind();
        state.snapshot_bytes = distributor.snapshot_bytes();
    }
    let (shown, detail) = match role {
        Role::Starting => (
            CopyRole::CopyStarting,
            "determining the current epoch of the replica set".to_owned(),
        ),
        Role::Waiting(awaited) => {
            let (reason, words) = replica.describe_wait(awaited);
            state.set_reason(reason);
            (CopyRole::CopyWaiting, words)
        }
        Role::Out => (
            CopyRole::CopyOut,
            "not in sync; waiting to be healed".to_owned(),
        ),
        Role::Syncing => (CopyRole::CopySyncing, heal_status_note(replica)),
        Role::Backup => (CopyRole::CopyBackup, String::new()),
        Role::Recovering => (CopyRole::CopyPrimary, "taking over as primary".to_owned()),
        Role::Primary => (CopyRole::CopyPrimary, primary_status_note(replica)),
        Role::SplitBrain => {
            state.set_reason(CopyReason::ReasonSplitBrain);
            let words = "split-brain: both replicas kept serving while partitioned; this replica is \
                 fenced and its data is preserved";
            (CopyRole::CopyOut, words.to_owned())
        }
        Role::Stopped(words) => {
            state.online = false;
            let volume = &replica.setting().volume_name;
            let read_only = match is_read_only(&state.mount_options) {
                true => " (the disk is mounted read-only)",
                false => "",
            };
            let again = match replica.self_stop_reason() {
                Some(SelfStopReason::DiskFull) => {
                    format!(
                        "{words}; the brick will restart and be healed automatically once its \
                         disk has free space"
                    )
                }
                Some(SelfStopReason::MissingFiles | SelfStopReason::Refusal) => {
                    format!("{words}; the brick will restart and be healed automatically")
                }
                None => format!(
                    "{words}{read_only}; after fixing the cause, run 'mortar volume start \
                     {volume} force' to restart and heal the brick"
                ),
            };
            let halted = replica.is_stopped();
            state.has_disk_failed = !halted && replica.self_stop_reason().is_none();
            (CopyRole::CopyDown, if halted { words } else { again })
        }
    };
    state.is_heal_stalled = match shown {
        CopyRole::CopySyncing => detail != HEAL_IN_PROGRESS,
        _ => replica.damaged_files().may_block_heal(),
    };
    state.set_role(shown);
    state.detail = detail;
    (state.clients, state.silent_clients) = replica
        .clients()
        .into_iter()
        .partition(|it| it.silent_secs.is_none());
    state.uptime_secs = replica.uptime().as_secs();
    (state.bytes_read, state.bytes_written) = replica.traffic();
    state.operations = replica.operation_times();
}

/// Returns the `volume status` note for the primary `replica`: a message if its full disk blocks
/// writes, or if a damaged directory on it may block a heal. Otherwise returns "".
fn primary_status_note(replica: &Replica) -> String {
    if replica.damaged_files().may_block_heal() && replica.space().blocked_change_error().is_none()
    {
        return format!(
            "a heal may wait for a damaged directory of this brick: 'mortar volume heal {} info' says \
             what to do",
            replica.setting().volume_name
        );
    }
    replica
        .space()
        .blocked_change_error()
        .map_or_else(String::new, |why| {
            format!(
                "writes are blocked until this brick's disk has free space, because no other \
                 in-sync replica can take over: {why}"
            )
        })
}

/// Returns the `volume status` note for a replica that is being healed, including whether the heal
/// is disabled or blocked by a full disk.
fn heal_status_note(replica: &Replica) -> String {
    if !replica.heal_driver().is_enabled() {
        let volume = &replica.setting().volume_name;
        return format!(
            "out of sync, and self-heal is disabled: run 'mortar volume heal {volume} enable' to \
             enable it"
        );
    }
    if let Some(what) = replica.space().missing_heal_resource() {
        return format!(
            "heal is waiting for {what}: this brick's disk is full, apart from the reserve \
             (storage.reserve); enlarge the disk, or remove files of this volume, of other volumes \
             or of other programs from it"
        );
    }
    match replica.space().recent_refusal() {
        Some(why) => format!(
            "heal in progress, but the disk refuses a change ({why}): check its free space, its limits \
             and the attributes of that file and its directory (lsattr)"
        ),
        None => HEAL_IN_PROGRESS.to_owned(),
    }
}

/// Returns whether the comma-separated `mount_options` describe a read-only mount. Newer kernels
/// show `emergency_ro` for an ext4 file system in which they found corruption.
fn is_read_only(mount_options: &str) -> bool {
    let mut options = mount_options.split(',');
    options.any(|option| matches!(option, "ro" | "emergency_ro"))
}

fn describe_disk(state: &mut BrickState, path: &Path) {
    if let Ok(stat) = rustix::fs::statvfs(path) {
        state.bytes_free = stat.f_bavail * stat.f_frsize;
        state.bytes_total = stat.f_blocks * stat.f_frsize;
        state.inodes = stat.f_files;
        state.inodes_free = stat.f_ffree;
    }
    let Ok(mounts) = std::fs::read_to_string("/proc/self/mounts") else {
        return;
    };
    let best = mounts
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ');
            let (device, point) = (words.next()?, words.next()?);
            let (kind, options) = (words.next()?, words.next()?);
            path.starts_with(point)
                .then_some((point.len(), device, kind, options))
        })
        .max_by_key(|(length, ..)| *length);
    if let Some((_, device, kind, options)) = best {
        state.device = device.to_owned();
        state.file_system = kind.to_owned();
        state.mount_options = options.to_owned();
    }
}

pub(super) fn heal(host: &BrickHost, request: &VolumeHealRequest) -> VolumeHealReply {
    let view = wait_for_view(host, request.view_index);
    let Some(volume) = view.volumes.get(&request.volume) else {
        let message = format!("Volume {} does not exist", request.volume);
        return VolumeHealReply {
            done: Some(Done {
                failed: true,
                message,
            }),
            bricks: Vec::new(),
        };
    };
    let mut bricks = Vec::new();
    if is_file_resolution(request.action()) {
        return host.resolve_split_brain(request);
    }
    if request.action() == HealAction::HealAccept {
        return accept(host, volume, &request.argument);
    }
    let trusted = authoritative_bricks(host, volume, request.brick_id);
    let mut paths = VolumePaths::new(host, volume, PATHS_TIMEOUT);
    for replica in local_replicas(host, volume) {
        match request.action() {
            HealAction::HealLaunch => replica.heal_driver().launch(false),
            HealAction::HealFull => {
                replica.heal_driver().launch(true);
                host.scrub(&replica, brickd_repair::heal::scrub::ScrubScope::All);
            }
            // These set a volume option, which the bricks pick up from the registry.
            HealAction::HealEnable | HealAction::HealDisable => {}
            HealAction::HealScrub if [0, replica.setting().me.0].contains(&request.brick_id) => {
                host.scrub(&replica, brickd_repair::heal::scrub::ScrubScope::All)
            }
            HealAction::HealScrub => {}
            HealAction::HealInfo | HealAction::HealInfoSplitBrain | HealAction::HealInfoDamaged => {
                let mut report = report(host, volume, &replica);
                // The volume's names may differ from those of a fenced replica.
                if !report.closed {
                    use_volume_paths(&mut paths, SetIndex(replica.setting().set), &mut report);
                }
                bricks.push(report);
            }
            HealAction::HealInfoSummary | HealAction::HealCount => {
                bricks.push(report(host, volume, &replica));
            }
            HealAction::HealSplitTrust if trusted.contains(&replica.setting().me.0) => {
                Site::DiscardedSide.record(&volume.name);
                replica.choose_as_survivor();
            }
            HealAction::HealSplitTrust => {}
            HealAction::HealAccept
            | HealAction::HealSplitLatestMtime
            | HealAction::HealSplitBiggerFile
            | HealAction::HealSplitSourceBrick => {}
        }
    }
    VolumeHealReply {
        done: Some(Done::default()),
        bricks,
    }
}

/// Accepts the current contents of the damaged object that `heal info` lists under the path or gfid
/// `name`. The reply's message is empty if no primary brick on this host lists that object.
fn accept(host: &BrickHost, volume: &Volume, name: &str) -> VolumeHealReply {
    let mut paths = VolumePaths::new(host, volume, PATHS_TIMEOUT);
    let name = name.strip_prefix("gfid:").unwrap_or(name);
    let is_named = |it: &&HealEntry| {
        it.gfid == name || !it.path.is_empty() && Path::new(&it.path) == Path::new(name)
    };
    let outcome = local_replicas(host, volume)
        .into_iter()
        .find_map(|replica| {
            let mut report = replica.heal_driver().report();
            use_volume_paths(&mut paths, SetIndex(replica.setting().set), &mut report);
            let entry = report
                .entries
                .iter()
                .filter(|it| it.damaged)
                .find(is_named)?;
            Some(replica.scrubs().accept(entry.gfid.parse().ok()?))
        });
    let done = outcome.map(|outcome| Done {
        failed: outcome.is_err(),
        message: match outcome {
            Ok(()) => format!("{name} is accepted as it is: check its content"),
            Err(error) => format!("{name} is not accepted yet ({error}): repeat the command"),
        },
    });
    VolumeHealReply {
        done: Some(done.unwrap_or_default()),
        bricks: Vec::new(),
    }
}

/// Rewrites the paths of the split-brain and damaged files in `report`, a heal report of replica
/// set `set`, from brick paths to the paths in a mount, where the administrator repairs them. An
/// entry keeps its brick path if its path in the mount is not found.
fn use_volume_paths(paths: &mut VolumePaths<'_>, set: SetIndex, report: &mut BrickHeal) {
    for entry in report.entries.iter_mut().filter(|it| {
        it.why.is_empty() && it.path.split('/').nth(1) == Some(mortar_common::name::POINTERS_DIR)
    }) {
        entry.why = "internal: directory entries that refer to other replica sets".to_owned();
    }
    for entry in report
        .entries
        .iter_mut()
        .filter(|it| it.split_brain || it.damaged)
    {
        if let Some(path) = paths
            .convert(set, &entry.path)
            .filter(|it| *it != entry.path)
        {
            let stored = std::mem::replace(&mut entry.path, path);
            entry.why = format!("stored as {}; {}", stored.escape_debug(), entry.why);
        }
    }
}

/// Waits up to one second for the local copy of the registry to reach version `index`, then returns
/// that copy. After a timeout it may be stale and lack a brick that was just replaced.
fn wait_for_view(host: &BrickHost, index: u64) -> Arc<View> {
    let mut views = host.registry.subscribe();
    host.control.block_on(async {
        let is_new = |view: &Arc<View>| view.index >= index;
        // On timeout, use the current view.
        let _ = tokio::time::timeout(VIEW_CATCH_UP_TIMEOUT, views.wait_for(is_new)).await;
    });
    host.registry.view()
}

/// Returns whether `action` resolves split-brain for individual files, which does not require a
/// local brick.
fn is_file_resolution(action: HealAction) -> bool {
    matches!(
        action,
        HealAction::HealSplitLatestMtime
            | HealAction::HealSplitBiggerFile
            | HealAction::HealSplitSourceBrick
    )
}

/// Returns the IDs of the bricks whose data is kept when the administrator resolves a split-brain
/// in favor of `brick`.
///
/// All replica sets of the volume must keep the same host's data. So if `brick` is local and may be
/// in split-brain, the result is every local brick of the volume that may be in split-brain.
/// Otherwise it is only `brick`.
fn authoritative_bricks(host: &BrickHost, volume: &Volume, brick: u64) -> Vec<u64> {
    let is_a_side = |replica: &Replica| replica.pairing().is_split_brain_candidate();
    let replicas = local_replicas(host, volume);
    let named = replicas
        .iter()
        .find(|replica| replica.setting().me.0 == brick);
    match named.is_some_and(|named| is_a_side(named)) {
        true => {
            let side = replicas.iter().filter(|replica| is_a_side(replica));
            side.map(|replica| replica.setting().me.0).collect()
        }
        false => vec![brick],
    }
}

pub(super) fn local_replicas(host: &BrickHost, volume: &Volume) -> Vec<Arc<Replica>> {
    volume
        .bricks
        .iter()
        .filter_map(|brick| host.running_replica(BrickId(brick.id)))
        .collect()
}

fn report(host: &BrickHost, volume: &Volume, replica: &Arc<Replica>) -> BrickHeal {
    let mut report = replica.heal_driver().report();
    report.host = host.registry.local().host;
    report.path = volume
        .bricks
        .iter()
        .find(|brick| brick.id == replica.setting().me.0)
        .map(|brick| brick.path.clone())
        .unwrap_or_default();
    let split = replica.split_brain().heal_entries();
    report.total += split.len() as u64;
    report.split_brain = split.len() as u64;
    report.entries.splice(0..0, split);
    report.status = "Connected".to_owned();
    report.closed = replica.split_brain().is_fenced();
    report.not_in_sync = match replica.role().0 {
        Role::Primary | Role::Backup | Role::Recovering => false,
        Role::Starting
        | Role::Waiting(_)
        | Role::Out
        | Role::Syncing
        | Role::SplitBrain
        | Role::Stopped(_) => true,
    };
    report
}
