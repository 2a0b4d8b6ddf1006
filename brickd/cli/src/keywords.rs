//! Parsers for gluster's keyword arguments, which follow the volume name.

use mortar_admin_common::bricks::{BrickSpec, check_request, check_shape, parse};
use mortar_common::name::volume_name_error;
use mortar_common::values;
use mortar_proto::control::{
    HealAction, RemoveBrickStep, ResetBrickStep, VolumeAddBrickRequest, VolumeCreateRequest,
    VolumeHealRequest, VolumeRemoveBrickRequest, VolumeResetBrickRequest,
};

use super::Failure;

/// Whether 'force' was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Force {
    /// The arguments include 'force'.
    Yes,
    /// The arguments do not include 'force'.
    No,
}

/// The output format of `volume status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusView {
    /// The summary table.
    Table,
    /// Full details of each brick.
    Detail,
    /// The connected clients.
    Clients,
    /// The rebalance and the remove-brick.
    Tasks,
    /// The file locks.
    Locks,
}

/// Parses the arguments of `volume create NAME [replica N] [sets N] [transport T] [BRICK...] [force]`, and
/// validates everything that can be checked without contacting the pool.
pub fn create(name: &str, words: &[String]) -> Result<VolumeCreateRequest, Failure> {
    if let Some(refusal) = volume_name_error(name) {
        return Err(Failure(refusal));
    }
    let (words, force) = match words.split_last() {
        Some((last, rest)) if last == "force" => (rest, Force::Yes),
        _ => (words, Force::No),
    };
    let (mut replica, mut sets) = (None, 0);
    let mut transport = "tcp".to_owned();
    let mut bricks = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let mut value = |what: &str| {
            words
                .next()
                .ok_or_else(|| Failure(format!("'{what}' takes a value")))
        };
        match word.as_str() {
            "replica" => {
                let count = value("replica")?;
                replica = Some(count.parse().map_err(|_| {
                    Failure(format!("replica count must be a number, not '{count}'"))
                })?);
            }
            "sets" => {
                let count = value("sets")?;
                sets = count.parse().ok().filter(|it| *it > 0).ok_or_else(|| {
                    Failure(format!(
                        "the number of sets must be 1 or more, not '{count}'"
                    ))
                })?;
            }
            "transport" => transport = values::keyword(value("transport")?),

            "disperse" | "disperse-data" | "redundancy" | "stripe" => {
                return Err(Failure(format!(
                    "'{word}' volumes do not exist in Mortar: use 'replica' instead"
                )));
            }
            brick => bricks.push(brick.to_owned()),
        }
    }
    let bricks = match (replica, bricks.is_empty()) {
        (Some(replica), true) => check_shape(replica, &transport).map(|()| Vec::new())?,
        // A single replica is never the choice of a pool that places the bricks itself.
        (None, true) => {
            return Err(Failure(
                "no bricks given: write 'replica 2' to place them on the pool's disks, or specify \
                 each as HOST:/ABSOLUTE/PATH"
                    .to_owned(),
            ));
        }
        (_, false) if sets > 0 => {
            return Err(Failure(
                "listed bricks determine the number of sets: leave out 'sets', or the bricks"
                    .to_owned(),
            ));
        }
        (replica, false) => check_request(replica.unwrap_or(1), &transport, &bricks)?,
    };
    let replica = replica.unwrap_or(1);
    Ok(VolumeCreateRequest {
        sets,
        is_dry_run: false,
        volume: name.to_owned(),
        replica,
        transport,
        bricks: bricks.iter().map(BrickSpec::to_string).collect(),
        force: force == Force::Yes,
    })
}

/// Parses an optional `force` keyword, and rejects any other argument.
pub fn force(words: &[String]) -> Result<Force, Failure> {
    match strs(words)[..] {
        [] => Ok(Force::No),
        ["force"] => Ok(Force::Yes),
        _ => Err(unrecognized(words, &["force"])),
    }
}

/// Parses the `[force [BRICK]]` arguments of `volume start`. Returns whether `force` was given, and
/// the brick to treat as authoritative, if any.
pub fn start(words: &[String]) -> Result<(Force, Option<BrickSpec>), Failure> {
    match strs(words)[..] {
        [] => Ok((Force::No, None)),
        ["force"] => Ok((Force::Yes, None)),
        ["force", brick] => Ok((Force::Yes, Some(brick.parse()?))),
        ["force", _, ..] => Err(unrecognized_after(2, words, &["nothing more"])),
        _ => Err(unrecognized(words, &["force"])),
    }
}

/// Parses the `[VOLUME|all] [BRICK] [VIEW]` arguments of `volume status`. The volume name is `None` for all volumes.
pub fn status(words: &[String]) -> Result<(Option<&str>, Option<BrickSpec>, StatusView), Failure> {
    let mut rest = words.iter().map(String::as_str).peekable();
    // A volume may be named like the other views.
    let volume = rest
        .next_if(|it| !["detail", "clients"].contains(it))
        .filter(|it| *it != "all");
    let brick = rest
        .next_if(|it| it.contains(":/"))
        .map(str::parse)
        .transpose()?;
    let view = rest
        .next_if(|it| parse_status_view(it).is_some())
        .and_then(parse_status_view);
    match rest.count() {
        0 => Ok((volume, brick, view.unwrap_or(StatusView::Table))),
        left => Err(unrecognized_after(
            words.len() - left,
            words,
            &["detail", "clients", "tasks", "locks"],
        )),
    }
}

/// Parses the keyword arguments of `volume heal` into a request. The caller fills in the volume
/// name.
pub fn heal(words: &[String]) -> Result<VolumeHealRequest, Failure> {
    let plain = |action: HealAction| {
        Ok(VolumeHealRequest {
            action: action.into(),
            ..Default::default()
        })
    };
    match strs(words)[..] {
        [] => plain(HealAction::HealLaunch),
        ["full"] => plain(HealAction::HealFull),
        ["accept", path] => Ok(VolumeHealRequest {
            action: HealAction::HealAccept.into(),
            argument: (*path).to_owned(),
            ..Default::default()
        }),
        ["accept"] => Err(Failure(
            "'accept' takes the path of a damaged file or directory".to_owned(),
        )),
        ["enable"] => plain(HealAction::HealEnable),
        ["disable"] => plain(HealAction::HealDisable),
        ["info"] => plain(HealAction::HealInfo),
        ["info", "summary"] => plain(HealAction::HealInfoSummary),
        ["info", "split-brain"] => plain(HealAction::HealInfoSplitBrain),
        ["statistics", "heal-count"] => plain(HealAction::HealCount),
        ["statistics"] => Err(Failure("'statistics' takes 'heal-count'".to_owned())),
        ["split-brain", ref how @ ..] => split_brain(how),
        _ => Err(unrecognized(
            words,
            &[
                "full",
                "enable",
                "disable",
                "info",
                "summary",
                "split-brain",
                "statistics",
                "heal-count",
            ],
        )),
    }
}

fn split_brain(how: &[&str]) -> Result<VolumeHealRequest, Failure> {
    let request = |action: HealAction, brick: &str, file: &str| {
        Ok(VolumeHealRequest {
            action: action.into(),
            brick: brick.to_owned(),
            argument: file.to_owned(),
            ..Default::default()
        })
    };
    match how {
        ["latest-mtime", file] => request(HealAction::HealSplitLatestMtime, "", file),
        ["bigger-file", file] => request(HealAction::HealSplitBiggerFile, "", file),
        ["source-brick", brick] => request(HealAction::HealSplitSourceBrick, brick, ""),
        ["source-brick", brick, file] => request(HealAction::HealSplitSourceBrick, brick, file),
        _ => Err(Failure(
            "'split-brain' takes 'latest-mtime FILE', 'bigger-file FILE' or \
             'source-brick HOST:BRICK [FILE]'"
                .to_owned(),
        )),
    }
}

/// Parses the `[KEY] [force]` arguments of `volume reset`. Returns the option keys to reset; an
/// empty list means all options.
pub fn reset(words: &[String]) -> Result<Vec<String>, Failure> {
    match strs(words)[..] {
        [] | ["force"] | ["all"] | ["all", "force"] => Ok(Vec::new()),
        [key] | [key, "force"] => Ok(vec![key.to_owned()]),
        _ => Err(unrecognized_after(1, words, &["force"])),
    }
}

/// Parses the `BRICK NEW-BRICK commit force` arguments of `volume replace-brick`. Returns the old
/// and the new brick.
pub fn replace_brick(words: &[String]) -> Result<(BrickSpec, BrickSpec), Failure> {
    match strs(words)[..] {
        [brick, new_brick, "commit", "force"] => Ok((brick.parse()?, new_brick.parse()?)),
        _ => Err(Failure(
            "expected the old brick, the new brick and 'commit force': volume replace-brick \
             <NAME> <HOST:/PATH> <NEW-HOST:/PATH> commit force"
                .to_owned(),
        )),
    }
}

/// Parses the `BRICK {start | BRICK commit [force]}` arguments of `volume reset-brick` into a
/// request. The caller fills in the volume name.
pub fn reset_brick(words: &[String]) -> Result<VolumeResetBrickRequest, Failure> {
    let commit = |brick: &str, new_brick: &str, force: bool| {
        Ok(VolumeResetBrickRequest {
            brick: brick.parse::<BrickSpec>()?.to_string(),
            with: new_brick.parse::<BrickSpec>()?.to_string(),
            step: ResetBrickStep::ResetBrickCommit.into(),
            force,
            ..Default::default()
        })
    };
    match strs(words)[..] {
        [brick, "start"] => Ok(VolumeResetBrickRequest {
            brick: brick.parse::<BrickSpec>()?.to_string(),
            step: ResetBrickStep::ResetBrickStart.into(),
            ..Default::default()
        }),
        [brick, new_brick, "commit"] => commit(brick, new_brick, false),
        [brick, new_brick, "commit", "force"] => commit(brick, new_brick, true),
        _ => Err(Failure(
            "expected the brick and 'start', or the brick twice and 'commit': volume reset-brick \
             <NAME> <HOST:/PATH> {start | <HOST:/PATH> commit [force]}"
                .to_owned(),
        )),
    }
}

/// Parses the `[replica N] BRICK... [force]` arguments of `volume add-brick` into a request. An
/// omitted replica count becomes 0, which means unchanged. The caller fills in the volume name.
pub fn add_brick(words: &[String]) -> Result<VolumeAddBrickRequest, Failure> {
    let (words, force) = match words.split_last() {
        Some((last, rest)) if last == "force" => (rest, true),
        _ => (words, false),
    };
    let (replica, bricks) = replica_and_bricks(words)?;
    Ok(VolumeAddBrickRequest {
        replica: replica.unwrap_or(0),
        bricks,
        force,
        ..Default::default()
    })
}

/// A parsed `volume remove-brick` command.
#[derive(Debug)]
pub enum RemoveBrick {
    /// A request that modifies the volume; the volume name is not filled in yet.
    Change(VolumeRemoveBrickRequest),
    /// A query for the migration progress of the replica set with these bricks.
    Status(Vec<BrickSpec>),
}

/// Parses the arguments of `volume remove-brick`: `BRICK... start|status|stop|commit` or `[replica
/// N] BRICK... force`. Returns the bricks to query for `status`, otherwise a request in which the
/// caller fills in the volume name.
pub fn remove_brick(words: &[String]) -> Result<RemoveBrick, Failure> {
    let (last, words) = match words.split_last() {
        Some((last, rest)) => (last.as_str(), rest),
        None => ("", words),
    };
    let step = match last {
        "force" => RemoveBrickStep::RemoveCopies,
        "start" => RemoveBrickStep::RemoveStart,
        "stop" => RemoveBrickStep::RemoveStop,
        "commit" => RemoveBrickStep::RemoveCommit,
        "status" => {
            let (_, bricks) = replica_and_bricks(words)?;
            return Ok(RemoveBrick::Status(parse(&bricks)?));
        }
        _ => {
            return Err(Failure(
                "the last argument must be an action: 'start' migrates the files on these bricks \
                 to other disks, 'status' shows the progress, 'commit' then removes the bricks, \
                 and 'stop' cancels the removal"
                    .to_owned(),
            ));
        }
    };
    let (replica, bricks) = replica_and_bricks(words)?;
    Ok(RemoveBrick::Change(VolumeRemoveBrickRequest {
        replica: replica.unwrap_or(0),
        bricks,
        step: step.into(),
        ..Default::default()
    }))
}

/// Parses `[replica N] BRICK...` into the replica count, if given, and the normalized brick names.
fn replica_and_bricks(words: &[String]) -> Result<(Option<u32>, Vec<String>), Failure> {
    let (replica, bricks) = match words {
        [word, count, bricks @ ..] if word == "replica" => {
            let wrong = |_| Failure(format!("replica count must be a number, not '{count}'"));
            let replica_count = count.parse().map_err(wrong)?;
            if replica_count == 0 {
                return Err(Failure("replica count must be at least 1".to_owned()));
            }
            (Some(replica_count), bricks)
        }
        bricks => (None, bricks),
    };
    let bricks = parse(bricks)?;
    Ok((replica, bricks.iter().map(BrickSpec::to_string).collect()))
}

fn parse_status_view(word: &str) -> Option<StatusView> {
    match word {
        "detail" => Some(StatusView::Detail),
        "clients" => Some(StatusView::Clients),
        "tasks" => Some(StatusView::Tasks),
        "locks" => Some(StatusView::Locks),
        _ => None,
    }
}

/// Builds gluster's "unrecognized word" error for the first argument that is not one of the `known`
/// keywords. If all are known keywords, blames the last argument.
fn unrecognized(words: &[String], known: &[&str]) -> Failure {
    unrecognized_after(0, words, known)
}

/// Builds gluster's "unrecognized word" error for the first argument that is not one of the `known`
/// keywords, or else for the last. Skips the first `accepted` arguments, which are names or were
/// understood.
fn unrecognized_after(accepted: usize, words: &[String], known: &[&str]) -> Failure {
    let wrong = (accepted..words.len()).find(|at| !known.contains(&words[*at].as_str()));
    let at = wrong.unwrap_or(words.len().saturating_sub(1));
    let word = words.get(at).map_or("", String::as_str);
    Failure(format!(
        "unrecognized word: {} (position {}); expected: {}",
        word.escape_debug(),
        at + 1,
        known.join(", ")
    ))
}

/// Returns `words` as string slices, so that they can be matched against slice patterns.
pub fn strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}
