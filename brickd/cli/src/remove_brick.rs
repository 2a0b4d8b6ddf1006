//! `mortar volume remove-brick`: removes bricks and reports the progress of their data migration.

use std::fmt::Write;

use mortar_admin_common::bricks::BrickSpec;
use mortar_proto::control::{
    BrickHeal, BrickState, HealAction, RemoveBrickStep, VolumeHealRequest, VolumeName,
    VolumeRemoveBrickRequest, VolumeStatusReply,
};
use mortar_proto::registry::{Brick, BrickStatus, ReplicaSet, Volume};
use serde_json::{Value, json};

use crate::format::{brick_name, format_bytes, format_hms, format_task_id};
use crate::gluster::schema;
use crate::gluster::xml::Element;
use crate::keywords::{self, RemoveBrick};
use crate::query::check_name;
use crate::session::Session;
use crate::states::drain::{Progress, TargetBrick, drain_progress, status_word};
use crate::{Failure, Next, Report, report_outcome};

/// Per-object overhead, expressed as the bytes that could be copied in the same time.
const OBJECT_COST_BYTES: u64 = 16 << 10;
/// The remaining time is estimated only once the work done exceeds the remaining work divided by
/// this value.
const ESTIMATE_THRESHOLD_DIVISOR: u64 = 1000;

const REDUCE_REPLICAS_QUESTION: &str = "The removed bricks will no longer be kept up to date, and the volume will have fewer \
     replicas of each file. Do you want to continue?";

const ABANDON_SET_QUESTION: &str = "This abandons the replica set that these bricks form, and is allowed only if the set is \
     down. All its files will be lost. Do you want to continue?";

/// Runs `mortar volume remove-brick` on volume `name`. `words` holds the bricks and the action:
/// `start`, `status`, `stop`, `commit` or `force`. Asks for confirmation before `force`. `watch` is
/// valid only with `status`, and repeats it until the data migration completes.
pub async fn run(
    name: String,
    words: &[String],
    watch: bool,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let what = "volume remove-brick";
    check_name(what, &name)?;
    let failed = |why: &str| Failure(format!("{what}: failed: {why}"));
    let request = match keywords::remove_brick(words).map_err(|failure| failed(&failure.0))? {
        RemoveBrick::Status(bricks) => return show_status(name, &bricks, watch, session).await,
        RemoveBrick::Change(_) if watch => {
            return Err(failed("'--watch' is only valid with 'status'"));
        }
        RemoveBrick::Change(request) => request,
    };
    let what = match request.step() {
        RemoveBrickStep::RemoveCopies => {
            let what = "volume remove-brick commit force";
            let question = match request.replica {
                0 => ABANDON_SET_QUESTION,
                _ => REDUCE_REPLICAS_QUESTION,
            };
            session.prompter().confirm(what, question)?;
            what
        }
        RemoveBrickStep::RemoveStart => "volume remove-brick start",
        RemoveBrickStep::RemoveStop => "volume remove-brick stop",
        RemoveBrickStep::RemoveCommit => "volume remove-brick commit",
    };
    let request = VolumeRemoveBrickRequest {
        volume: name,
        ..request
    };
    let mut client = session.client().await?;
    let report = report_outcome(
        what,
        session
            .call(client.volume_remove_brick(request.clone()))
            .await?,
    )?;
    let xml = session.xml(|view| {
        let volume = view
            .volumes
            .get(&request.volume)
            .cloned()
            .unwrap_or_default();
        let named = volume.bricks.iter().filter(|it| {
            request
                .bricks
                .iter()
                .any(|name| name.ends_with(&format!(":{}", it.path)))
        });
        let drain = named
            .filter_map(|it| Some(volume.set_with(it.id)?.drain))
            .max();
        Element::new("volRemoveBrick").field("task-id", format_task_id(drain.unwrap_or(0)))
    });
    Ok(report.and_xml(xml.await?))
}

async fn show_status(
    name: String,
    named: &[BrickSpec],
    watch: bool,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let failed = |why: String| Failure(format!("volume remove-brick status: failed: {why}"));
    let mut client = session.client().await?;
    let request = VolumeName {
        volume: name.clone(),
    };
    let reply = session.call(client.volume_status(request)).await?;
    if let Some(problem) = &reply.problem {
        return Err(failed(problem.message.clone()));
    }
    let volume = reply.volume.clone().unwrap_or_default();
    let set = find_replica_set(&volume, &reply, named).ok_or_else(|| {
        let bricks: Vec<String> = named.iter().map(BrickSpec::to_string).collect();
        failed(format!("{} is not part of volume {name}", bricks.join(" ")))
    })?;
    let report = async |progress: &Progress<'_>| {
        let next = match watch && !progress.is_done {
            true => Next::Again,
            false => Next::End,
        };
        let moved = set.relocations(&reply.bricks).cloned().unwrap_or_default();
        let xml = session
            .xml(|view| schema::remove_brick_status(view, set, &moved, progress))
            .await?;
        Ok(Report::new(text(progress), to_json(&name, set, progress))
            .with_xml(xml)
            .with_next(next))
    };
    if set.drain != 0 {
        return report(&drain_progress(set, &reply.bricks)).await;
    }
    let (_, new) = volume.old_and_new_bricks(set);
    if new.is_empty() {
        return Err(failed(format!(
            "no remove-brick is in progress for replica set {} of volume {name}: begin one with \
             'start'",
            set.index
        )));
    }
    let request = VolumeHealRequest {
        volume: name.clone(),
        action: HealAction::HealInfoSummary.into(),
        ..VolumeHealRequest::default()
    };
    let heals = session.call(client.volume_heal(request)).await?.bricks;
    let mut progress = estimate_progress(&volume, set, &reply.bricks, &heals);
    let (old, _) = volume.old_and_new_bricks(set);
    let down = |brick: &&Brick| brick.status() == BrickStatus::BrickDown && old.contains(&brick.id);
    progress.commit_interrupted = volume.bricks.iter().any(|brick| down(&brick));
    report(&progress).await
}

/// Estimates the progress and remaining time of migrating replica set `set` to its new bricks. The
/// work done is the bytes and objects that self-heal has copied, according to `heals`. The total is
/// approximated by the highest disk and inode usage among the old bricks.
fn estimate_progress<'a>(
    volume: &Volume,
    set: &ReplicaSet,
    bricks: &'a [BrickState],
    heals: &[BrickHeal],
) -> Progress<'a> {
    let (old, new) = volume.old_and_new_bricks(set);
    let old = bricks.iter().filter(|brick| old.contains(&brick.id));
    let used = old
        .clone()
        .map(|brick| brick.bytes_total.saturating_sub(brick.bytes_free));
    let all = used.max().unwrap_or(0);
    let old_bricks = old.clone();
    let heals = old.filter_map(|brick| {
        let place = (&brick.host, &brick.path);
        heals.iter().find(|heal| (&heal.host, &heal.path) == place)
    });
    let (copied, copied_objects, secs) = heals.fold((0, 0, 0), |(bytes, objects, secs), heal| {
        let (bytes, objects) = (bytes + heal.bytes_healed, objects + heal.objects_healed);
        (bytes, objects, secs.max(heal.seconds))
    });
    let targets = bricks.iter().filter(|brick| new.contains(&brick.id));
    let unsynced_count = targets
        .clone()
        .filter(|brick| !set.is_in_sync(brick.id))
        .count() as u64;
    let bytes_per_target = copied / unsynced_count.max(1);
    let inodes = old_bricks.map(|brick| brick.inodes.saturating_sub(brick.inodes_free));
    let objects = match copied_objects {
        0 => 0,
        _ => inodes.max().unwrap_or(0),
    };
    let work = |bytes: u64, objects: u64| bytes.saturating_add(objects * OBJECT_COST_BYTES);
    let done = work(bytes_per_target, copied_objects / unsynced_count.max(1));
    let left = work(all, objects).saturating_sub(done);
    Progress {
        targets: targets
            .map(|brick| {
                let is_in_sync = set.is_in_sync(brick.id);
                TargetBrick {
                    brick,
                    is_done: is_in_sync,
                    bytes: (!is_in_sync).then_some(bytes_per_target),
                }
            })
            .collect(),
        is_done: unsynced_count == 0,
        commit_interrupted: false,
        activity: "",
        secs_left: match (unsynced_count, done) {
            (0, _) => Some(0),
            // If only directory entries were copied so far, the rate does not predict the rest.
            (_, done) if done <= left / ESTIMATE_THRESHOLD_DIVISOR => None,
            (_, done) => Some((u128::from(left) * u128::from(secs) / u128::from(done)) as u64),
        },
    }
}

/// Returns the replica set that contains one of the bricks given on the command line (`named`), or
/// `None`. If no brick matches by host and path, matches by path only, because the user may have
/// given a host name that the pool does not use.
fn find_replica_set<'a>(
    volume: &'a Volume,
    reply: &VolumeStatusReply,
    named: &[BrickSpec],
) -> Option<&'a ReplicaSet> {
    let with = |fits: &dyn Fn(&BrickState, &BrickSpec) -> bool| {
        let mut bricks = reply.bricks.iter();
        bricks.find(|brick| named.iter().any(|spec| fits(brick, spec)))
    };
    let by_name = with(&|brick, spec| brick.path == spec.path && brick.host == spec.host);
    let brick = by_name.or_else(|| with(&|brick, spec| brick.path == spec.path))?;
    volume.set_with(brick.id)
}

fn text(progress: &Progress<'_>) -> String {
    let mut text = format!(
        "{:>40} {:>13} {:>20} {:>18}\n{} {} {} {}\n",
        "Node",
        "size",
        "status",
        "time left in h:m:s",
        "-".repeat(40),
        "-".repeat(13),
        "-".repeat(20),
        "-".repeat(18),
    );
    let left = progress
        .secs_left
        .map_or_else(|| "-".to_owned(), format_hms);
    for it in &progress.targets {
        let _ = writeln!(
            text,
            "{:>40} {:>13} {:>20} {:>18}",
            it.brick.host,
            it.bytes.map_or_else(|| "all".to_owned(), format_bytes),
            status_word(it.is_done),
            if it.is_done { "0:00:00" } else { &left },
        );
    }
    let has_note = |it: &&TargetBrick<'_>| !it.brick.detail.is_empty();
    for it in progress.targets.iter().filter(has_note) {
        let name = brick_name(&it.brick.host, &it.brick.path);
        let _ = writeln!(text, "{name}: {}", it.brick.detail);
    }
    if !progress.activity.is_empty() {
        let _ = writeln!(text, "{}", progress.activity);
    }
    if progress.commit_interrupted {
        text.push_str("An interrupted 'commit' left an old brick stopped: run 'commit' again.\n");
    } else if progress.is_done {
        text.push_str("All files have been migrated: run 'commit' to remove the old bricks.\n");
    }
    text
}

/// Formats the migration progress as `{volume, set, seconds_left, detail, bricks: [{brick,
/// status, bytes}]}`. `seconds_left` is null while unknown, and `bytes` is null once it is done.
fn to_json(name: &str, set: &ReplicaSet, progress: &Progress<'_>) -> Value {
    let bricks = progress.targets.iter().map(|it| {
        json!({
            "brick": brick_name(&it.brick.host, &it.brick.path),
            "status": status_word(it.is_done),
            "bytes": it.bytes,
        })
    });
    json!({
        "volume": name,
        "set": set.index,
        "seconds_left": progress.secs_left,
        "detail": progress.activity,
        "bricks": bricks.collect::<Vec<Value>>(),
    })
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::{Copy, Epoch};

    use super::*;

    #[test]
    fn time_left_is_estimated_from_the_amount_copied() {
        let set = |in_sync: &[u64]| ReplicaSet {
            bricks: vec![1, 2, 3, 4],
            epoch: Some(Epoch {
                in_sync: in_sync
                    .iter()
                    .map(|brick| Copy {
                        brick: *brick,
                        incarnation: 0,
                    })
                    .collect(),
                ..Epoch::default()
            }),
            ..ReplicaSet::default()
        };
        let volume = Volume {
            replica: 2,
            ..Volume::default()
        };
        let bricks = [1, 2, 3, 4].map(|id| BrickState {
            id,
            path: format!("/b{id}"),
            bytes_total: 1000,
            bytes_free: 400,
            ..BrickState::default()
        });
        let heal = |bytes_healed| BrickHeal {
            path: "/b1".to_owned(),
            bytes_healed,
            seconds: 10,
            ..BrickHeal::default()
        };
        let left = |in_sync: &[u64], copied| {
            let progress = estimate_progress(&volume, &set(in_sync), &bricks, &[heal(copied)]);
            assert_eq!(progress.targets.len(), 2);
            (progress.secs_left, progress.is_done)
        };
        assert_eq!(left(&[1, 2], 0), (None, false));
        assert_eq!(left(&[1, 2], 400), (Some(20), false));
        assert_eq!(left(&[1, 2, 4], 200), (Some(20), false));
        assert_eq!(left(&[1, 2, 3, 4], 0), (Some(0), true));
        // Many empty files, a quarter of which have been copied.
        let bricks = bricks.clone().map(|brick| BrickState {
            inodes: 9_000,
            inodes_free: 1_000,
            ..brick
        });
        let heal = BrickHeal {
            objects_healed: 4_000,
            ..heal(0)
        };
        let progress =
            estimate_progress(&volume, &set(&[1, 2]), &bricks, std::slice::from_ref(&heal));
        assert_eq!(progress.secs_left, Some(30));
        // Only directory entries and a few bytes of data have been copied.
        let bricks = bricks.map(|brick| BrickState {
            bytes_total: 1 << 30,
            ..brick
        });
        let heal = BrickHeal {
            objects_healed: 0,
            bytes_healed: 20,
            ..heal
        };
        let progress = estimate_progress(&volume, &set(&[1, 2]), &bricks, &[heal]);
        assert_eq!(progress.secs_left, None);
    }
}
