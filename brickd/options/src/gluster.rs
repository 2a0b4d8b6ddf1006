//! GlusterFS's volume options that have no counterpart in Mortar. They are stored, so that
//! configuration tools find what they have set, and a note says what applies instead. A value is
//! refused if Mortar would not do what it asks for.

use mortar_common::values;

use super::{Assignment, InvalidOption, WRITE_BEHIND};

/// Maximum length of a key or a value.
const TEXT_BYTES_MAX: usize = 255;

const TUNING: &str = "it tunes a part of GlusterFS that Mortar does not have";
const QUORUM: &str = "Mortar always requires quorum in a pool of three or more peers, and never in a \
     pool of two: add a third peer as a witness to prevent split-brain";
const SHARDS: &str = "Mortar does not shard files: a file must fit on one brick, and a heal copies \
     only the changed ranges";
const SELF_HEAL: &str = "the primary heals in the background: see cluster.self-heal-daemon";

/// What Mortar does with an option's value.
#[derive(Clone, Copy)]
enum Treatment {
    /// Any value is accepted, with this note.
    Ignored(&'static str),
    /// A switch that Mortar has in only this position, for this reason.
    Fixed(Position, &'static str),
    /// An administrator's annotation, which has no effect in GlusterFS either.
    Annotation,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    On,
    Off,
}

/// Keys, separated by spaces. A trailing `*` matches any rest, and the first match applies.
const OPTIONS: [(&str, Treatment); 18] = [
    (
        "features.trash",
        Treatment::Fixed(Position::Off, "Mortar has no trash: keep backups"),
    ),
    (
        "features.ctime",
        Treatment::Ignored("all replicas always have the same timestamps"),
    ),
    (
        "client.strict-locks",
        Treatment::Ignored("a file whose lock is lost always returns EIO"),
    ),
    (
        "server.manage-gids",
        Treatment::Ignored("the client's kernel checks permissions, with all groups of a user"),
    ),
    (
        "cluster.min-free-disk",
        Treatment::Ignored(
            "new files avoid full replica sets; see storage.reserve and cluster.spill-files",
        ),
    ),
    ("storage.build-pgfid", Treatment::Ignored(TUNING)),
    (
        "nfs.disable",
        Treatment::Fixed(Position::On, "Mortar has no built-in NFS server"),
    ),
    (
        "user.cifs user.smb",
        Treatment::Fixed(
            Position::Off,
            "Mortar does not configure Samba: share a mount in smb.conf",
        ),
    ),
    (
        "server.allow-insecure",
        Treatment::Fixed(
            Position::On,
            "Mortar does not check the ports of clients: use auth.allow",
        ),
    ),
    (
        "client.ssl server.ssl",
        Treatment::Fixed(
            Position::Off,
            "TLS applies to the whole pool; run 'mortar pool secure'",
        ),
    ),
    (
        "features.worm features.worm-file-level",
        Treatment::Fixed(Position::Off, "Mortar has only the mount option 'worm'"),
    ),
    (
        "features.quota-deem-statfs",
        Treatment::Fixed(Position::On, "df shows the limit of every quota"),
    ),
    ("user.*", Treatment::Annotation),
    (
        "cluster.quorum-type cluster.quorum-count cluster.server-quorum-type",
        Treatment::Ignored(QUORUM),
    ),
    (
        "features.shard features.shard-*",
        Treatment::Ignored(SHARDS),
    ),
    (
        "cluster.data-self-heal cluster.metadata-self-heal cluster.entry-self-heal \
         cluster.data-self-heal-algorithm cluster.granular-entry-heal cluster.heal-timeout \
         cluster.background-self-heal-count cluster.self-heal-window-size cluster.shd-*",
        Treatment::Ignored(SELF_HEAL),
    ),
    (
        "transport.address-family",
        Treatment::Ignored("brickd's --listen address selects IPv4 or IPv6"),
    ),
    (
        "performance.* diagnostics.* features.cache-invalidation* network.remote-dio \
         network.inode-lru-limit network.frame-timeout network.tcp-window-size \
         client.event-threads client.keepalive-* client.tcp-user-timeout \
         server.event-threads server.keepalive-* server.tcp-user-timeout \
         server.outstanding-rpc-limit transport.listen-backlog cluster.eager-lock \
         cluster.locking-scheme \
         cluster.lookup-optimize cluster.lookup-unhashed cluster.readdir-optimize \
         storage.fips-mode-rchecksum storage.linux-aio storage.linux-io_uring \
         storage.batch-fsync-delay-usec",
        Treatment::Ignored(TUNING),
    ),
];

fn treatment_of(key: &str) -> Option<Treatment> {
    let is_name = |it: char| it.is_ascii_alphanumeric() || ".-_".contains(it);
    let matches = |pattern: &str| match pattern.strip_suffix('*') {
        Some(prefix) => key.starts_with(prefix) && !key.ends_with('.'),
        None => key == pattern,
    };
    let (_, treatment) = OPTIONS.iter().find(|it| it.0.split(' ').any(matches))?;
    (key.len() <= TEXT_BYTES_MAX && key.chars().all(is_name)).then_some(*treatment)
}

/// Returns whether `key`, in lower case, is a GlusterFS volume option that Mortar knows but has no
/// counterpart for.
pub(super) fn accepts(key: &str) -> bool {
    treatment_of(key).is_some()
}

/// Validates `text` as the value of `key`, a GlusterFS option that has no counterpart in Mortar
/// (see [`accepts`]).
pub(super) fn assign(key: String, text: &str) -> Result<Assignment, InvalidOption> {
    let text = text.trim();
    let invalid = |why: String| {
        let text = text.escape_debug();
        InvalidOption(format!("'{text}' is not a valid value for {key}: {why}"))
    };
    if !(1..=TEXT_BYTES_MAX).contains(&text.len()) || text.contains(char::is_control) {
        return Err(invalid(format!(
            "expected 1 to {TEXT_BYTES_MAX} printable characters"
        )));
    }
    let note = match treatment_of(&key) {
        Some(Treatment::Fixed(position, why)) => {
            let (is_on, word) = match position {
                Position::On => (true, "on"),
                Position::Off => (false, "off"),
            };
            if values::switch(text) != Some(is_on) {
                return Err(invalid(format!("it is always {word}, because {why}")));
            }
            None
        }
        Some(Treatment::Ignored(why)) => Some(format!("{key} has no effect: {why}")),
        Some(Treatment::Annotation) | None => None,
    };
    Ok(Assignment {
        entry: Some((key, text.to_owned())),
        note,
    })
}

/// Validates the option group `name` in GlusterFS's `volume set VOLUME group NAME`.
pub(super) fn assign_group(name: &str) -> Result<Assignment, InvalidOption> {
    let name = values::keyword(name);
    let noted = |note: String| Assignment {
        entry: None,
        note: Some(format!("group {name} {note}")),
    };
    Ok(match name.as_str() {
        "virt" | "distributed-virt" | "gluster-block" => {
            noted(format!("changes no option. {SHARDS}. {QUORUM}"))
        }
        "metadata-cache" | "nl-cache" => {
            noted("changes no option: mounts cache metadata by default".to_owned())
        }
        "db-workload" | "samba" => Assignment {
            entry: Some((WRITE_BEHIND.key.to_owned(), "off".to_owned())),
            ..noted(format!("only turns {} off", WRITE_BEHIND.key))
        },
        _ => {
            return Err(InvalidOption(format!(
                "group '{}' does not exist: use virt, distributed-virt, gluster-block, \
                 metadata-cache, nl-cache, db-workload or samba",
                name.escape_debug()
            )));
        }
    })
}
