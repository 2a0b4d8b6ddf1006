//! Reads the arguments of `volume geo-replication` as people, and playbooks for GlusterFS, write them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use mortar_common::values;
use mortar_proto::control::volume_geo_request::What;
use mortar_proto::registry::{GeoSession, Volume};

use crate::Failure;
use crate::format::format_bytes;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const OWN_KEYS: [&str; 3] = ["interval", "bandwidth-limit", "checkpoint"];
/// The keys that tune GlusterFS's workers, their logs, and ssh, rsync and tar.
const TUNING_KEYS: [&str; 22] = [
    "use-meta-volume",
    "meta-volume-mnt",
    "sync-jobs",
    "sync-method",
    "use-tarssh",
    "log-level",
    "log-file",
    "gluster-log-level",
    "gluster-log-file",
    "changelog-log-level",
    "cli-log-level",
    "log-rsync-performance",
    "rsync-options",
    "rsync-command",
    "ssh-command",
    "ssh-port",
    "timeout",
    "change-detector",
    "max-rsync-retries",
    "access-mount",
    "slave-log-level",
    "secondary-log-level",
];
/// The switches of GlusterFS that change what is copied, each with the value that Mortar has.
const FIXED_KEYS: [(&str, bool); 3] = [
    ("ignore-deletes", false),
    ("sync-acls", true),
    ("sync-xattrs", true),
];

/// What `config` is to do. Each note says how the input was understood.
#[derive(PartialEq, Debug)]
pub enum Config {
    /// Show this setting, or all.
    Show(Option<&'static str>),
    Change(What, String),
    Ignore(String),
}

/// Removes the other site from `words`, and returns it as `HOST::VOLUME`. GlusterFS's form may name
/// a user for ssh. Where only a site can stand, one colon is enough.
pub fn take_other_site(words: &mut Vec<&str>) -> Option<String> {
    let usual = if words.get(1) == Some(&"accept") {
        2
    } else {
        1
    };
    let with_two_colons = words.iter().take(3).position(|it| it.contains("::"));
    let at = with_two_colons.or_else(|| words.get(usual)?.contains(':').then_some(usual))?;
    let site = words
        .remove(at)
        .trim_start_matches("ssh://")
        .rsplit('@')
        .next()?;
    Some(
        match site.rsplit_once(':').filter(|_| with_two_colons.is_none()) {
            Some((host, volume)) => format!("{host}::{}", volume.trim_start_matches('/')),
            None => site.to_owned(),
        },
    )
}

/// Returns whether `words` only tell GlusterFS's `create` how to use ssh.
pub fn are_ssh_options(words: &[&str]) -> bool {
    match words {
        ["ssh-port", _, rest @ ..] | ["push-pem" | "no-verify", rest @ ..] => are_ssh_options(rest),
        rest => rest.is_empty(),
    }
}

/// Returns those of `sessions` that `other`, a `HOST::VOLUME`, names. HOST may be any peer of the
/// other site.
pub async fn sessions_with<'a>(
    other: &str,
    mut sessions: Vec<(&'a Volume, &'a GeoSession)>,
) -> Vec<(&'a Volume, &'a GeoSession)> {
    if sessions.iter().any(|it| it.1.other() == other) {
        sessions.retain(|it| it.1.other() == other);
        return sessions;
    }
    let (host, volume) = other.rsplit_once("::").unwrap_or_default();
    let mut found = Vec::new();
    for session in sessions.into_iter().filter(|it| it.1.volume == volume) {
        let peers = session.1.site.iter().flat_map(|it| &it.addresses);
        for known in peers.chain([&session.1.host]) {
            if is_same_host(host, known).await {
                found.push(session);
                break;
            }
        }
    }
    found
}

/// Returns whether `typed` names the peer `known`. Both are `HOST` or `HOST:PORT`.
async fn is_same_host(typed: &str, known: &str) -> bool {
    let [typed, known] = [typed, known].map(|it| mortar_admin_client::endpoint_of(it).ok());
    let (Some(typed), Some(known)) = (typed, known) else {
        return false;
    };
    let [one, other] =
        [&typed, &known].map(|it| it.uri().host().unwrap_or_default().trim_matches(['[', ']']));
    typed.uri().port() == known.uri().port()
        && (one.eq_ignore_ascii_case(other)
            || !addresses_of(one)
                .await
                .is_disjoint(&addresses_of(other).await))
}

async fn addresses_of(host: &str) -> BTreeSet<IpAddr> {
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
    found
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.ip())
        .collect()
}

/// Parses the `words` after `config`.
pub fn config(words: &[&str]) -> Result<Config, Failure> {
    let Some((key, value)) = words.split_first() else {
        return Ok(Config::Show(None));
    };
    let (key, value) = (values::keyword(key).replace('_', "-"), value.join(" "));
    let invalid = |text: &str, wanted: &str| {
        Failure(format!(
            "'{}' is not valid: give {wanted}",
            text.escape_debug()
        ))
    };
    let own = OWN_KEYS.into_iter().find(|it| *it == key);
    let fixed = FIXED_KEYS.iter().find(|it| it.0 == key).map(|it| it.1);
    Ok(match (key.as_str(), value.as_str()) {
        (_, "") if own.is_some() => Config::Show(own),
        ("!interval", "") => Config::Change(What::IntervalSecs(0), String::new()),
        ("!bandwidth-limit", "") => Config::Change(What::BytesPerSec(0), String::new()),
        ("interval", value) => {
            let secs = values::duration(value)
                .map(|it| it.as_secs())
                .filter(|it| *it > 0);
            let secs = secs.ok_or_else(|| invalid(value, "at least a second, such as 60 or 5m"))?;
            Config::Change(
                What::IntervalSecs(secs),
                format!("A round starts every {secs} s."),
            )
        }
        ("bandwidth-limit", value) => {
            let limit = values::rate(value);
            let limit = limit.ok_or_else(|| {
                invalid(value, "a rate such as 10MB/s or 100Mbit, or 0 for no limit")
            })?;
            let note = match limit {
                0 => String::new(),
                _ => format!(
                    "The limit is {}/s, or {:.1} Mbit/s.",
                    format_bytes(limit),
                    limit as f64 * 8e-6
                ),
            };
            Config::Change(What::BytesPerSec(limit), note)
        }
        ("checkpoint", "now") => Config::Change(What::Checkpoint(true), String::new()),
        (key, _) if TUNING_KEYS.contains(&key.trim_start_matches('!')) => Config::Ignore(format!(
            "Note: {key} tunes GlusterFS, and has no effect in Mortar."
        )),
        (_, value) if fixed.is_some() && fixed == values::switch(value) => {
            Config::Ignore(String::new())
        }
        (key, _) if fixed.is_some() => {
            return Err(Failure(format!(
                "{key} cannot be changed, because a secondary is an exact copy: to keep removed files \
                 there, give it a snapshot schedule"
            )));
        }
        _ => {
            return Err(invalid(
                &words.join(" "),
                "'interval DURATION', 'bandwidth-limit RATE' or 'checkpoint now'",
            ));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_is_found_in_each_form_that_people_type() {
        for line in [
            "v oslo::w start",
            "v oslo:w start",
            "v ssh://geo@oslo::w start",
            "v accept oslo:/w",
        ] {
            let mut words = Vec::from_iter(line.split(' '));
            assert_eq!(
                take_other_site(&mut words).as_deref(),
                Some("oslo::w"),
                "{line}"
            );
            assert_eq!(words.len(), 2);
        }
        assert_eq!(take_other_site(&mut vec!["v", "config", "a:b"]), None);
        assert_eq!(
            take_other_site(&mut vec!["oslo::w"]).as_deref(),
            Some("oslo::w")
        );
    }

    #[test]
    fn tuning_is_ignored_but_nothing_that_changes_the_copy() {
        let parsed = |line: &str| config(&Vec::from_iter(line.split(' '))).ok();
        assert!(matches!(
            parsed("Interval 5 min"),
            Some(Config::Change(What::IntervalSecs(300), _))
        ));
        let Some(Config::Change(limit, note)) = parsed("bandwidth_limit 100Mb") else {
            panic!("refused");
        };
        assert!(
            limit == What::BytesPerSec(100 << 20) && note.contains("838.9 Mbit/s"),
            "{note}"
        );
        assert!(matches!(
            parsed("use_meta_volume true"),
            Some(Config::Ignore(_))
        ));
        assert!(matches!(parsed("sync-acls true"), Some(Config::Ignore(_))));
        assert_eq!(
            [parsed("ignore-deletes true"), parsed("speed 3")],
            [None, None]
        );
    }
}
