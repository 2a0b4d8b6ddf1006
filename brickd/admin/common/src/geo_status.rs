//! Describes a geo-replication session, for the CLI, `doctor`, the metrics and the status page.

use mortar_proto::registry::GeoRole::{
    GeoDemoted, GeoDemoting, GeoOpening, GeoPrimary, GeoPromoting, GeoSecondary,
};
use mortar_proto::registry::{
    Damage, GeoCost, GeoSession, GeoState, RestoreKind, Volume, VolumeStatus,
};
use serde_json::{Value, json};

use crate::wall_clock::{format_secs, now_secs};

/// By how much the age of a secondary's data may exceed two intervals. The alert has the same rule.
const LAG_SECS_MAX: u64 = 600;

/// Returns the age, in seconds, of the data on the secondary of the geo-replication `session`.
/// Returns `None` if the secondary does not hold a copy of the primary yet.
pub fn age_secs(session: &GeoSession) -> Option<i64> {
    let is_own = matches!(
        (session.role(), session.other_role()),
        (GeoDemoted, GeoPrimary) | (GeoPrimary, GeoDemoted)
    );
    session
        .report
        .as_ref()
        .filter(|it| it.content != 0 && it.synced_secs != 0 && !is_own)
        .map(|it| now_secs().saturating_sub(it.synced_secs).max(0))
}

/// Returns the message for the volume `name` when its bricks belong to a geo-replication secondary,
/// but a rolled-back registry lists it as the primary.
pub fn lost_role(name: &str) -> String {
    format!(
        "the registry is older than the bricks, which were being overwritten: if this volume was \
         the secondary, run 'stop', 'mortar snapshot abort {name} force' and 'demote'"
    )
}

/// Returns the failure message for a transfer that has left out the unreadable objects in `damage`.
pub fn outdated_files(damage: &Damage) -> String {
    format!(
        "the last round was incomplete, because the primary cannot read {damage}: see 'mortar \
         doctor' there. Everything else is copied, and later rounds try again"
    )
}

/// Returns a message with the reason why the geo-replication `session` does not advance and the
/// remedy, or `None` if it is not stalled.
pub fn stall_of(volume: &Volume, session: &GeoSession) -> Option<String> {
    let name = &volume.name;
    let failure = session.report().failure;
    let why = match (session.role(), session.other_role()) {
        _ if volume.status() != VolumeStatus::VolumeStarted => {
            format!("the volume is stopped: run 'mortar volume start {name}'")
        }
        (GeoDemoting, _) if !failure.is_empty() => format!(
            "{failure}. Mounts cannot use the volume meanwhile; to take the demotion back, run \
             'promote force'"
        ),
        (GeoPromoting, _) if !failure.is_empty() && !failure.contains("promote as-is") => format!(
            "{failure}. To admit writers without undoing the incomplete round, run 'promote as-is'"
        ),
        (GeoDemoting | GeoPromoting | GeoOpening, _) => failure,
        (GeoPrimary, _)
            if volume
                .running_restores()
                .any(|it| it.kind() == RestoreKind::RestoreUnknown) =>
        {
            lost_role(name)
        }
        _ if !session.link_failure.is_empty() => session.link_failure.clone(),
        (GeoPrimary, GeoPrimary) => {
            "both volumes are primaries: run 'demote' at the site whose changes are to be set aside"
                .to_owned()
        }
        (GeoDemoted, GeoDemoted) | (GeoSecondary, GeoSecondary) => {
            "no volume is the primary: run 'promote force' at the site with the wanted data"
                .to_owned()
        }
        _ => failure,
    };
    let pins = session.role() == GeoPrimary
        && (session.other_role() != GeoPrimary || !session.link_failure.is_empty())
        && (session.report().damage.is_none() || !session.link_failure.is_empty())
        && volume.rounds(session.id).next().is_some();
    let release = format!(
        ". Meanwhile the primary keeps what is overwritten or removed; to give up the session \
         and release that space, run 'mortar volume geo-replication {name} {} delete force'",
        session.other()
    );
    (!why.is_empty()).then(|| why + if pins { &release } else { "" })
}

/// Returns whether the secondary of `session` has older data than its interval explains, or has
/// none and is not getting any.
pub fn is_behind(session: &GeoSession) -> bool {
    let settings = session.settings();
    match age_secs(session) {
        Some(age) => age.unsigned_abs() > 2 * settings.interval().as_secs() + LAG_SECS_MAX,
        None => settings.state() != GeoState::GeoStarted,
    }
}

/// Returns a problem message, with its fix, if the geo-replication `session` is stalled or behind.
pub fn problem_of(volume: &Volume, session: &GeoSession) -> Option<String> {
    let other = session.other();
    if let Some(why) = stall_of(volume, session) {
        return Some(format!("geo-replication with {other} is stalled: {why}"));
    }
    if let (GeoDemoted, GeoSecondary) | (GeoSecondary, GeoDemoted) =
        (session.role(), session.other_role())
    {
        return Some(format!(
            "neither this volume nor {other} accepts writes: run 'promote' at one of the sites"
        ));
    }
    let cause = match session.settings().state() {
        GeoState::GeoCreated => {
            "the session has not been started: run 'create' and 'start' on its primary"
        }
        GeoState::GeoPaused => "the session is paused: run 'resume' on its primary",
        GeoState::GeoStopped => "the session is stopped: run 'start' on its primary, or 'delete'",
        GeoState::GeoStarted => {
            "the rounds take too long: see its 'status detail', and check its bandwidth-limit"
        }
    };
    let data = data_of(session);
    is_behind(session)
        .then(|| format!("geo-replication with {other} is behind, with {data}, because {cause}"))
}

fn data_of(session: &GeoSession) -> String {
    match age_secs(session) {
        Some(age) => format!("data {} old", format_secs(age.unsigned_abs())),
        None => "no complete copy".to_owned(),
    }
}

/// Describes the geo-replication `session` of `volume` in a few words: the role, the state, and the
/// age of the secondary's data.
pub fn summary_of(volume: &Volume, session: &GeoSession) -> String {
    let state = status_of(volume, session)
        .trim_end_matches('.')
        .to_lowercase();
    format!(
        "{} for {}, {state}, {}",
        role_of(session),
        session.other(),
        data_of(session)
    )
}

/// Returns the bytes of file data per second of the running round `cost`, and its remaining seconds
/// if its total is known.
pub fn pace_of(cost: GeoCost) -> (u64, Option<u64>) {
    let rate = cost.data_bytes.saturating_mul(1_000) / cost.millis.max(1);
    let left = cost
        .total_bytes
        .checked_sub(cost.data_bytes)
        .filter(|_| cost.total_bytes != 0);
    (rate, left.and_then(|it| it.checked_div(rate)))
}

/// Returns the state of the geo-replication `session` in GlusterFS's words, such as `Active` or
/// `Faulty`.
pub fn status_of(volume: &Volume, session: &GeoSession) -> &'static str {
    match session.settings().state() {
        GeoState::GeoCreated => "Created",
        GeoState::GeoPaused => "Paused",
        GeoState::GeoStopped => "Stopped",
        GeoState::GeoStarted if stall_of(volume, session).is_some() => "Faulty",
        GeoState::GeoStarted if age_secs(session).is_none() => "Initializing...",
        GeoState::GeoStarted => "Active",
    }
}

/// Returns the name of this pool's role in the geo-replication `session`, as `status` prints it.
pub fn role_of(session: &GeoSession) -> &'static str {
    match session.role() {
        GeoPrimary => "primary",
        GeoDemoting => "demoting",
        GeoDemoted | GeoSecondary => "secondary",
        GeoPromoting | GeoOpening => "promoting",
    }
}

/// Returns the number and the paths of the damaged objects that a job could not copy, as `--json`
/// prints them.
pub fn json_of_damage(damage: &Damage) -> Value {
    let paths = Value::from_iter(damage.objects.iter().map(|it| it.path.clone()));
    json!({ "count": damage.count, "paths": paths })
}

/// Returns the status of the geo-replication `session` of `volume`, as `--json` prints it.
pub fn json_of(volume: &Volume, session: &GeoSession) -> Value {
    let settings = session.settings();
    let report = session.report();
    let age = age_secs(session);
    let checkpoint = (settings.checkpoint != 0).then(|| {
        json!({
            "secs": settings.checkpoint_secs,
            "completed": report.checkpoint == settings.checkpoint && age.is_some()
        })
    });
    json!({
        "volume": volume.name, "other": session.other(), "role": role_of(session),
        "status": status_of(volume, session), "stall": stall_of(volume, session),
        "behind": is_behind(session),
        "bytes_per_sec": report.running.map(|it| pace_of(it).0),
        "secs_left": report.running.and_then(|it| pace_of(it).1),
        "age_secs": age, "last_synced_secs": age.map(|_| report.synced_secs),
        "interval_secs": settings.interval().as_secs(), "bandwidth_limit": settings.bytes_per_sec,
        "checkpoint": checkpoint, "running_round": report.running, "last_round": report.last,
        "damage": report.damage.as_ref().map(json_of_damage),
        "rounds": Value::from_iter(volume.rounds(session.id).map(|it| it.name.clone())),
        "tls": session.site.as_ref().map(|it| it.security.is_some()),
    })
}
