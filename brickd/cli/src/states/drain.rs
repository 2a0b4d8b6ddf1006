//! The status of a `remove-brick`.

use mortar_proto::control::{BrickState, VolumeStatusReply};
use mortar_proto::registry::{ReplicaSet, Volume};

/// The progress of a `remove-brick`.
pub struct Progress<'a> {
    pub targets: Vec<TargetBrick<'a>>,
    pub is_done: bool,
    /// Whether an interrupted commit left an old brick stopped.
    pub commit_interrupted: bool,
    /// Estimated remaining time; `None` if it cannot be estimated yet.
    pub secs_left: Option<u64>,
    /// What the set's primary is doing or waiting for.
    pub activity: &'a str,
}

/// A brick that is being emptied, or a new brick to which a whole replica set is moving.
pub struct TargetBrick<'a> {
    pub brick: &'a BrickState,
    pub is_done: bool,
    /// Approximate bytes copied so far; `None` once it is done.
    pub bytes: Option<u64>,
}

/// Returns the volume's remove-brick status for `volume status`, if one has been started.
pub fn status_of(volume: &Volume, reply: &VolumeStatusReply) -> Option<&'static str> {
    let is_done = |set| match volume.old_and_new_bricks(set).1 {
        [] => (set.drain != 0).then(|| drain_progress(set, &reply.bricks).is_done),
        new => Some(new.iter().all(|brick| set.is_in_sync(*brick))),
    };
    volume
        .sets
        .iter()
        .filter_map(is_done)
        .min()
        .map(status_word)
}

/// Returns the progress of emptying `set`, as its primary reports it.
pub fn drain_progress<'a>(set: &ReplicaSet, bricks: &'a [BrickState]) -> Progress<'a> {
    let report = set.relocations(bricks);
    let current = report.filter(|it| it.run_id == set.drain);
    let is_done = current.is_some_and(|it| it.has_drained(set));
    let row = |brick| TargetBrick {
        brick,
        is_done,
        bytes: (!is_done).then(|| current.map_or(0, |it| it.bytes)),
    };
    Progress {
        targets: bricks
            .iter()
            .filter(|it| set.bricks.contains(&it.id))
            .map(row)
            .collect(),
        is_done,
        commit_interrupted: false,
        secs_left: current.and_then(super::rebalance::secs_left),
        activity: match report {
            Some(_) => current.map_or("", |it| &it.detail),
            None => "the replica set has no primary: its progress is unknown",
        },
    }
}

pub fn status_word(is_done: bool) -> &'static str {
    match is_done {
        true => "completed",
        false => "in progress",
    }
}
