//! `volume remove-brick V BRICK… start|commit` without a drain: the whole replica set moves to the
//! disks of other bricks.
//!
//! The set temporarily gets a second group of replicas, in directories next to other bricks.
//! Self-heal fills them while the volume stays in use, like any replica that was never in sync. So
//! open, locked and hard-linked files need no special handling, and redundancy never drops. The old
//! replicas are then removed.
//!
//! Old peers and clients: those of releases up to 0.2.0 cannot follow a drain.
//!
//! Test: `a_whole_set_moves_to_other_disks_while_an_old_client_is_mounted`.

use mortar_proto::control::PrepareStep;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Brick, Limits, MoveSet, ReplicaSet, Volume};

use crate::commands::move_targets::{MoveTarget, choose_move_targets, disk_of, disks_of};
use crate::commands::provisioning::{PlannedBrick, Provisioning};
use crate::commands::replace::OutgoingBrick;
use crate::commands::replica_count::check_no_set_moving;
use crate::commands::{AdminService, Refusal};

/// Starts to move the replica set `set` by adding its destination bricks as extra replicas. Fails
/// if any set of `volume` already has extra replicas.
pub(in crate::commands) async fn start_set_move(
    admin: &AdminService,
    volume: &Volume,
    set: &ReplicaSet,
) -> Result<String, Refusal> {
    let name = &volume.name;
    let index = set.index;
    if volume.sets.len() < 2 {
        return Err(Refusal(format!(
            "volume {name} has no other replica set to move the files to: use 'mortar volume \
             replace-brick' to move a single brick"
        )));
    }
    let (_, new) = volume.old_and_new_bricks(set);
    if !new.is_empty() {
        return Err(Refusal(format!(
            "replica set {index} of volume {name} is already being moved: 'status' shows the \
             progress"
        )));
    }
    // Two concurrent moves could count on the same free space.
    check_no_set_moving(volume)?;
    let view = admin.registry.view();
    if volume.replica > 1 && view.peers.len() == 2 {
        return Err(Refusal::new(
            "moving a replica set temporarily needs more than two replicas, which a two-peer \
             pool does not allow: add a third peer first, which needs no brick ('mortar peer \
             probe HOST')",
        ));
    }
    let states = admin.brick_states(&view, name).await;
    let targets = choose_move_targets(&view, volume, set, &states)?;
    let freed = disks_of(set, &states);
    let stays = targets.iter().any(|target| {
        let beside = states.get(&target.beside.id);
        beside.is_some_and(|brick| freed.contains(&disk_of(brick)))
    });
    let mut provisioning = Provisioning::for_volume(volume, Vec::new(), true)?;
    let mut limits = Limits::default();
    for MoveTarget { planned, beside } in targets {
        limits = limits
            .intersect(check_move_target(admin, volume, &provisioning, &planned, beside).await?);
        provisioning.planned.push(planned);
    }
    let command = MoveSet {
        volume: name.clone(),
        set: index,
        add: provisioning
            .planned
            .iter()
            .map(PlannedBrick::brick)
            .collect(),
        remove: Vec::new(),
        limits: Some(limits),
        replaces: 0,
    };
    admin
        .provision_bricks(&provisioning, What::MoveSet(command))
        .await?;
    let new: Vec<String> = provisioning
        .planned
        .iter()
        .map(|it| it.spec.to_string())
        .collect();
    tracing::info!(volume = name, set = index, to = ?new, "remove-brick started: self-heal \
        copies the replica set to replacement bricks; the old bricks stay in use until \
        'commit'");
    let mut message = format!(
        "replica set {index} is being moved to {}. 'status' shows the progress; when the \
         move is complete, 'commit' releases the old bricks. The set itself can be removed only \
         after all peers and clients are upgraded.",
        new.join(" and ")
    );
    if stays {
        message.push_str(
            "\nThis move will not free a disk, because the volume has no bricks on other \
             disks. To free one, run 'stop', add bricks on other disks with 'mortar volume \
             add-brick', and start again.",
        );
    }
    Ok(message)
}

/// Checks that the `planned` brick can be created on the same disk as the existing brick
/// `beside`, and that the disk has room for the data to be moved. Returns the limits of that
/// disk's file system.
async fn check_move_target(
    admin: &AdminService,
    volume: &Volume,
    provisioning: &Provisioning,
    planned: &PlannedBrick,
    beside: &Brick,
) -> Result<Limits, Refusal> {
    let request = provisioning.request(planned, PrepareStep::PrepareCheck);
    let limits = admin
        .check_sibling_dir(request.clone(), planned, beside)
        .await?;
    let error_prefix = || {
        format!(
            "{} is too small for replica set {}",
            planned.spec, planned.set
        )
    };
    admin
        .check_capacity(volume, &planned.peer, request, error_prefix)
        .await?;
    Ok(limits)
}

/// Completes the move of the replica set `set` by removing its old bricks, `outgoing`. Fails unless
/// the new bricks are in sync.
pub(in crate::commands) async fn commit_set_move(
    admin: &AdminService,
    volume: &Volume,
    set: &ReplicaSet,
    outgoing: &[OutgoingBrick],
) -> Result<String, Refusal> {
    admin.move_target_names(volume, set)?;
    let (_, new) = volume.old_and_new_bricks(set);
    let is_out_of_sync = |id: &u64| !set.is_in_sync(*id);
    let missing: Vec<u64> = new.iter().copied().filter(is_out_of_sync).collect();
    if !missing.is_empty() {
        return Err(Refusal(format!(
            "the data has not been fully copied to {} yet: 'status' shows the progress",
            admin.brick_names(volume, &missing).join(" and ")
        )));
    }
    admin.check_undamaged(volume, set).await?;
    let left = admin
        .remove_replicas_from_set(volume, set, outgoing)
        .await?;
    let freed: Vec<String> = outgoing.iter().map(|it| it.spec.to_string()).collect();
    let are = if freed.len() == 1 { "is" } else { "are" };
    let message = format!(
        "{} {are} no longer in use. The old data has not been deleted.",
        freed.join(" and ")
    );
    Ok(match left.is_empty() {
        true => message,
        false => format!("{message} {left}"),
    })
}
