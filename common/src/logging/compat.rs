//! The log targets of earlier releases, which an administrator's log filter may still name.

/// The beginnings of targets that a release has moved, with their new places. The first match applies.
type Moves = &'static [(&'static str, &'static [&'static str])];

const MOVED_AFTER_0_3: Moves = &[
    ("brickd::admin", &["brickd_pool::admin"]),
    ("brickd::auth", &["brickd_pool::auth"]),
    ("brickd::brick", &["brickd_store::brick"]),
    ("brickd::check", &["brickd_repair::check"]),
    ("brickd::distribute", &["brickd_distribute"]),
    ("brickd::heal", &["brickd_repair::heal"]),
    ("brickd::link", &["brickd_replica::link"]),
    ("brickd::registry", &["brickd_pool::registry"]),
    (
        "brickd::replica::primary::plan",
        &["brickd_namespace::plan"],
    ),
    ("brickd::replica", &["brickd_replica"]),
    ("brickd::security", &["brickd_pool::security"]),
    ("brickd::split", &["brickd_repair::split"]),
    ("brickd::web", &["brickd_pool::web"]),
];

const MOVED_AFTER_0_4: Moves = &[
    (
        "brickd_replica::primary::history",
        &["brickd_replica::primary::snapshots"],
    ),
    ("brickd_history", &["brickd_snapshots"]),
    ("brickd_pool::admin_adapters", &["brickd_admin::adapters"]),
    ("brickd_pool::admin", &["brickd_admin::commands"]),
    ("brickd_pool::auth", &["brickd_registry::auth"]),
    (
        "brickd_pool::registry::claims",
        &["brickd_registry::service_locks"],
    ),
    ("brickd_pool::registry", &["brickd_registry"]),
    (
        "brickd_pool",
        &["brickd_admin", "brickd_jobs", "brickd_registry"],
    ),
];

/// Translates the log filter `directive`, which may name a module of an older release, into the
/// directives that select the same code in this release.
pub(super) fn with_current_targets(directive: &str) -> Vec<String> {
    let in_0_4 = moved(directive, MOVED_AFTER_0_3);
    let current = in_0_4.iter().flat_map(|it| moved(it, MOVED_AFTER_0_4));
    current.collect()
}

fn moved(directive: &str, moves: Moves) -> Vec<String> {
    let found = moves.iter().find_map(|(old, places)| {
        let rest = directive.strip_prefix(old)?;
        Some(places.iter().map(|new| format!("{new}{rest}")).collect())
    });
    found.unwrap_or_else(|| vec![directive.to_owned()])
}
