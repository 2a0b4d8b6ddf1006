//! Volume options: the table behind `volume set`, `get`, `reset` and `set help`, and the typed
//! values that the rest of Mortar reads.

mod hosts;
mod throttle;

use std::time::Duration;

use mortar_common::placement::policy::PlacementPolicy;
use mortar_proto::registry::Volume;

use crate::split::decide::{FavoriteChildPolicy, SplitUnit};

pub use hosts::{HostList, MountAccess};
pub use throttle::{ClientActivity, RebalanceThrottle};

/// The error for an unknown option or an invalid value: a message for the administrator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidOption(pub String);

/// The value type of an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Whole seconds.
    Seconds,
    /// Whole percent.
    Percent,
    /// Bytes. Accepts `64MiB`, `64MB` and `64M`, all as binary units, like GlusterFS.
    Bytes,
    /// A plain number.
    Count,
    /// `on` or `off` (also enable, disable, yes, no, true, false, 1, 0).
    Switch,
    /// One of the listed keywords. The numeric value is its index in the list.
    Keyword(&'static [&'static str]),
    /// A list of hosts in [`HostList`] syntax.
    Hosts,
}

/// The definition of one option. Numbers are in the unit of its kind.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The full option name, such as `network.ping-timeout`.
    pub key: &'static str,
    /// The value type.
    pub kind: Kind,
    /// Lowest value allowed.
    pub min: u64,
    /// Highest value allowed.
    pub max: u64,
    /// The default value, as it is printed.
    pub default: &'static str,
    /// The description that `volume set help` prints.
    pub description: &'static str,
}

const PING_TIMEOUT: Spec = Spec {
    key: "network.ping-timeout",
    kind: Kind::Seconds,
    min: 1,
    max: 60,
    default: "5",
    description: "Time after which an unreachable peer or brick is evicted and the other replicas \
         continue without it. Takes effect when a brick starts.",
};
const STALL_TIMEOUT: Spec = Spec {
    key: "storage.stall-timeout",
    kind: Kind::Seconds,
    min: 1,
    max: 600,
    default: "20",
    description: "Disk timeout: a brick whose disk takes this long to apply one change is evicted from \
         its replica set. Takes effect when a brick starts.",
};
const RESERVE: Spec = Spec {
    key: "storage.reserve",
    kind: Kind::Percent,
    min: 0,
    max: 50,
    default: "1",
    description: "Percentage of a brick's space and inodes that is reserved; the space reserve is at \
         least 256 MiB. Writes that would use the reserve fail with ENOSPC. Takes effect when a \
         brick starts.",
};
const SELF_HEAL: Spec = Spec {
    key: "cluster.self-heal-daemon",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "on",
    description: "Whether out-of-sync and new replicas are healed automatically.",
};
const IO_TIMEOUT: Spec = Spec {
    key: "client.io-timeout",
    kind: Kind::Seconds,
    min: 0,
    max: 86_400,
    default: "0",
    description: "How long a client waits for unavailable bricks before it returns EIO; 0 waits \
         indefinitely.",
};
const INODE_LIMIT: Spec = Spec {
    key: "client.inode-limit",
    kind: Kind::Count,
    min: 1_000,
    max: 100_000_000,
    default: "500000",
    description: "Number of inodes that a client caches before it asks the kernel to evict the oldest.",
};
const READDIR_MEMORY: Spec = Spec {
    key: "brick.readdir-memory",
    kind: Kind::Bytes,
    min: 1 << 20,
    max: 16 << 30,
    default: "64MiB",
    description: "Memory limit per brick for sorting directory listings. A larger directory is read in \
         several passes.",
};

const FAVORITE_CHILD: Spec = Spec {
    key: "cluster.favorite-child-policy",
    kind: Kind::Keyword(&["none", "size", "ctime", "mtime", "majority"]),
    min: 0,
    max: 4,
    default: "none",
    description: "Policy that automatically picks the winning version of a file in split-brain.",
};
const SPLIT_UNIT: Spec = Spec {
    key: "cluster.split-unit",
    kind: Kind::Keyword(&["file", "volume"]),
    min: 0,
    max: 1,
    default: "file",
    description: "How a split-brain is resolved: 'file' merges the replicas file by file; 'volume' keeps \
         one replica's whole state, for data such as databases that must not be mixed.",
};

const SCRUB_FREQUENCY: Spec = Spec {
    key: "features.scrub-freq",
    kind: Kind::Keyword(&[
        "monthly", "biweekly", "weekly", "daily", "hourly", "minute", "never",
    ]),
    min: 0,
    max: 6,
    default: "monthly",
    description: "How often the replicas of every file are compared and checksummed. New files are \
         scrubbed within a day.",
};
/// The scrub interval in seconds for each keyword of [`SCRUB_FREQUENCY`], except `never`.
const SCRUB_INTERVAL_SECS: [u64; 6] = [30 * 86_400, 14 * 86_400, 7 * 86_400, 86_400, 3_600, 60];

const REBAL_THROTTLE: Spec = Spec {
    key: "cluster.rebal-throttle",
    kind: Kind::Keyword(&["lazy", "normal", "aggressive"]),
    min: 0,
    max: 2,
    default: "normal",
    description: "How much a rebalance or remove-brick yields to client I/O: it pauses most of the time \
         (lazy), at least half of the time (normal) or never (aggressive).",
};

const REBAL_MIN_FILE_SIZE: Spec = Spec {
    key: "cluster.rebal-min-file-size",
    kind: Kind::Bytes,
    min: 0,
    max: 1 << 50,
    default: "16KiB",
    description: "Minimum size of a file that a rebalance migrates without its directory. Such a \
         file leaves behind a directory entry that points to its new replica set.",
};

const PLACEMENT: Spec = Spec {
    key: "cluster.placement",
    kind: Kind::Keyword(&["subtree", "file"]),
    min: 0,
    max: 1,
    default: "subtree",
    description: "What is hashed to a replica set: 'subtree' keeps small directories together and hashes \
         the entries of wide ones; 'file' hashes every file, as GlusterFS does.",
};

const WRITE_BEHIND: Spec = Spec {
    key: "performance.write-behind",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "off",
    description: "Let a client buffer writes to a file that only it uses, for up to 10 ms. Data is then \
        on every replica after close, fsync or unlock, not after write.",
};
const AUTH_ALLOW: Spec = Spec {
    key: "auth.allow",
    kind: Kind::Hosts,
    min: 0,
    max: 0,
    default: "*",
    description: "Hosts that may mount the volume. The pool's own hosts are always allowed.",
};
const AUTH_REJECT: Spec = Spec {
    key: "auth.reject",
    kind: Kind::Hosts,
    min: 0,
    max: 0,
    default: "none",
    description: "Hosts that may not mount the volume, even if auth.allow lists them.",
};

const ROOT_SQUASH: Spec = Spec {
    key: "server.root-squash",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "off",
    description: "Map root on clients to the user nobody (65534). The pool's own hosts are exempt.",
};

/// All volume options, in the order in which `volume set help` lists them.
pub const TABLE: &[Spec] = &[
    PING_TIMEOUT,
    STALL_TIMEOUT,
    RESERVE,
    SELF_HEAL,
    FAVORITE_CHILD,
    SPLIT_UNIT,
    SCRUB_FREQUENCY,
    PLACEMENT,
    REBAL_THROTTLE,
    REBAL_MIN_FILE_SIZE,
    WRITE_BEHIND,
    IO_TIMEOUT,
    INODE_LIMIT,
    READDIR_MEMORY,
    AUTH_ALLOW,
    AUTH_REJECT,
    ROOT_SQUASH,
];

/// The access-control options. Older peers would ignore them, so they can be set only when every
/// peer supports them.
pub const ACCESS_KEYS: [&str; 2] = [AUTH_ALLOW.key, AUTH_REJECT.key];

/// The name of the root squash option, which older clients would ignore.
pub const ROOT_SQUASH_KEY: &str = ROOT_SQUASH.key;

/// Returns whether `server.root-squash` is on, which maps root on clients to the user `nobody`.
pub fn squashes_root(volume: &Volume) -> bool {
    value(volume, &ROOT_SQUASH) == 1
}

/// The name of the option that `volume heal V enable|disable` sets.
pub const SELF_HEAL_KEY: &str = SELF_HEAL.key;

/// Whether self-heal starts automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfHeal {
    /// Out-of-sync replicas are healed automatically.
    On,
    /// Healing is suspended.
    Off,
}

/// Whether clients may buffer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteBehind {
    /// The only user of a file gets a write lease.
    On,
    /// Every write is on all in-sync replicas when it returns.
    Off,
}

/// The typed option values of a volume. An option that is unset, or whose value from a newer
/// release cannot be parsed, has its default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// `network.ping-timeout`.
    pub ping_timeout_ms: u64,
    /// `storage.stall-timeout`.
    pub stall_timeout_ms: u64,
    /// `storage.reserve`, 0 to 50.
    pub reserve_percent: u64,
    /// `cluster.self-heal-daemon`.
    pub self_heal: SelfHeal,
    /// `cluster.favorite-child-policy`.
    pub favorite_child: FavoriteChildPolicy,
    /// `cluster.split-unit`.
    pub split_unit: SplitUnit,
    /// `cluster.placement`: the policy of directories that have none of their own.
    pub placement: PlacementPolicy,
    /// `cluster.rebal-throttle`.
    pub rebalance_pace: RebalanceThrottle,
    /// `cluster.rebal-min-file-size`.
    pub rebalance_file_bytes_min: u64,
    /// `client.io-timeout`; `None` waits indefinitely.
    pub io_timeout_ms: Option<u64>,
    /// `performance.write-behind`.
    pub write_behind: WriteBehind,
    /// `client.inode-limit`.
    pub inode_limit: u64,
    /// `brick.readdir-memory`.
    pub readdir_memory_bytes: u64,
}

impl Options {
    /// Parses the options of `volume`, using the default for any that is unset or invalid.
    pub fn of(volume: &Volume) -> Self {
        let value = |spec: &Spec| value(volume, spec);
        let io_timeout_secs = value(&IO_TIMEOUT);
        Options {
            ping_timeout_ms: value(&PING_TIMEOUT) * 1000,
            stall_timeout_ms: value(&STALL_TIMEOUT) * 1000,
            reserve_percent: value(&RESERVE),
            self_heal: if value(&SELF_HEAL) == 1 {
                SelfHeal::On
            } else {
                SelfHeal::Off
            },
            favorite_child: match value(&FAVORITE_CHILD) {
                1 => FavoriteChildPolicy::Size,
                2 => FavoriteChildPolicy::Ctime,
                3 => FavoriteChildPolicy::Mtime,
                4 => FavoriteChildPolicy::Majority,
                _ => FavoriteChildPolicy::None,
            },
            split_unit: match value(&SPLIT_UNIT) {
                1 => SplitUnit::Volume,
                _ => SplitUnit::File,
            },
            placement: match value(&PLACEMENT) {
                1 => PlacementPolicy::Spread,
                _ => PlacementPolicy::None,
            },
            rebalance_pace: match value(&REBAL_THROTTLE) {
                0 => RebalanceThrottle::Lazy,
                2 => RebalanceThrottle::Aggressive,
                _ => RebalanceThrottle::Normal,
            },
            rebalance_file_bytes_min: value(&REBAL_MIN_FILE_SIZE),
            io_timeout_ms: (io_timeout_secs > 0).then_some(io_timeout_secs * 1000),
            write_behind: match value(&WRITE_BEHIND) {
                1 => WriteBehind::On,
                _ => WriteBehind::Off,
            },
            inode_limit: value(&INODE_LIMIT),
            readdir_memory_bytes: value(&READDIR_MEMORY),
        }
    }
}

/// Returns the interval at which every file of `volume` is scrubbed, or `None` if scrubbing is
/// disabled.
pub fn scrub_interval(volume: &Volume) -> Option<Duration> {
    let secs = SCRUB_INTERVAL_SECS.get(value(volume, &SCRUB_FREQUENCY) as usize);
    secs.copied().map(Duration::from_secs)
}

/// Returns whether the diverged replicas of `volume` are merged automatically, file by file, after
/// a split-brain. This requires that the whole volume has exactly two bricks, never had
/// several replica sets, and that `cluster.split-unit` is `file`.
pub fn merges_splits(volume: &Volume) -> bool {
    volume.bricks.len() == 2
        && volume.retired_sets.is_empty()
        && Options::of(volume).split_unit == SplitUnit::File
}

/// Returns the numeric value of option `spec` for `volume`: a number in the option's unit, 1 or 0
/// for a switch, or a keyword's index. Falls back to the default if it is unset or invalid.
pub fn value(volume: &Volume, spec: &Spec) -> u64 {
    let set = volume
        .options
        .get(spec.key)
        .and_then(|text| spec.parse(text).ok());
    set.or_else(|| spec.parse(spec.default).ok())
        .unwrap_or(spec.min)
}

/// Looks up a volume option by its full name, or by the part after the dot if that is unambiguous.
///
/// # Errors
/// Fails for an unknown option. The message suggests a similar name, if there is one.
pub fn find(key: &str) -> Result<&'static Spec, InvalidOption> {
    if let Some(spec) = TABLE.iter().find(|spec| spec.key == key) {
        return Ok(spec);
    }
    let mut short = TABLE.iter().filter(|spec| spec.short() == key);
    if let (Some(spec), None) = (short.next(), short.next()) {
        return Ok(spec);
    }
    let guess = nearest(key).map_or_else(
        || "See 'mortar volume set help'.".to_owned(),
        |near| format!("Did you mean {near}?"),
    );
    Err(InvalidOption(format!(
        "option : {} does not exist. {guess}",
        key.escape_debug()
    )))
}

impl Spec {
    /// Parses and range-checks a value of this option. Returns the number in the option's unit, 1
    /// or 0 for a switch, the index of a keyword, or 0 for a valid host list.
    ///
    /// # Errors
    /// Fails for an invalid value, stating what is allowed.
    pub fn parse(&self, text: &str) -> Result<u64, InvalidOption> {
        let read = match self.kind {
            Kind::Seconds => number(text, &[("s", 1), ("sec", 1), ("min", 60)]),
            Kind::Percent => number(text, &[("%", 1)]),
            Kind::Bytes => number(text, BYTE_UNITS),
            Kind::Count => number(text, &[]),
            Kind::Switch => mortar_common::boolean::parse(text).map(u64::from),
            Kind::Keyword(words) => {
                let at = words.iter().position(|word| *word == text.trim());
                at.map(|at| at as u64)
            }
            Kind::Hosts => {
                HostList::parse_strict(text)?;
                Some(0)
            }
        };
        match read {
            Some(value) if (self.min..=self.max).contains(&value) => Ok(value),
            _ => Err(InvalidOption(format!(
                "'{}' is not a valid value for {}: expected {}",
                text.escape_debug(),
                self.key,
                self.range()
            ))),
        }
    }

    /// Returns a description of the option's allowed values for help and error messages, such as "1
    /// to 60 seconds".
    pub fn range(&self) -> String {
        match self.kind {
            Kind::Switch => "on or off".to_owned(),
            Kind::Keyword(words) => words.join(", "),
            Kind::Hosts => hosts::SYNTAX.to_owned(),
            Kind::Bytes => format!("{} to {} bytes", bytes_text(self.min), bytes_text(self.max)),
            _ => format!("{} to {}{}", self.min, self.max, self.unit_suffix()),
        }
    }

    /// Returns the name of the option's unit for display, such as "seconds".
    pub fn unit(&self) -> &'static str {
        match self.kind {
            Kind::Seconds => "seconds",
            Kind::Percent => "percent",
            Kind::Bytes => "bytes",
            Kind::Count => "number",
            Kind::Switch => "on/off",
            Kind::Keyword(_) => "word",
            Kind::Hosts => "hosts",
        }
    }

    fn unit_suffix(&self) -> &'static str {
        match self.kind {
            Kind::Seconds => " seconds",
            Kind::Percent => " percent",
            Kind::Bytes | Kind::Count | Kind::Switch | Kind::Keyword(_) | Kind::Hosts => "",
        }
    }

    fn short(&self) -> &'static str {
        self.key
            .split_once('.')
            .map_or(self.key, |(_, short)| short)
    }
}

const BYTE_UNITS: &[(&str, u64)] = &[
    ("B", 1),
    ("KB", 1 << 10),
    ("KiB", 1 << 10),
    ("K", 1 << 10),
    ("MB", 1 << 20),
    ("MiB", 1 << 20),
    ("M", 1 << 20),
    ("GB", 1 << 30),
    ("GiB", 1 << 30),
    ("G", 1 << 30),
];

fn number(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let text = text.trim();
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let unit = text[digits.len()..].trim();
    let factor = if unit.is_empty() {
        1
    } else {
        units
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(unit))?
            .1
    };
    digits.parse::<u64>().ok()?.checked_mul(factor)
}

fn bytes_text(bytes: u64) -> String {
    if bytes.is_multiple_of(1 << 30) {
        format!("{}GiB", bytes >> 30)
    } else {
        format!("{}MiB", bytes >> 20)
    }
}

/// Returns the volume option name most similar to the mistyped `key`, as a suggestion. Compares
/// `key` with each name both with and without its prefix (such as `cluster.`). Returns `None` if no
/// name is similar enough or `key` is very long.
fn nearest(key: &str) -> Option<&'static str> {
    /// Longer names get no suggestion, because the cost grows with the length.
    const GUESSED_BYTES_MAX: usize = 64;
    if key.len() > GUESSED_BYTES_MAX {
        return None;
    }
    let near = |spec: &Spec| edit_distance(key, spec.key).min(edit_distance(key, spec.short()) + 1);
    let best = TABLE.iter().min_by_key(|spec| near(spec))?;
    (near(best) <= 3 + key.len() / 4).then_some(best.key)
}

/// Returns the Levenshtein distance between two strings, compared byte by byte.
fn edit_distance(one: &str, other: &str) -> usize {
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (at, left) in one.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = at + 1;
        for (col, right) in other.bytes().enumerate() {
            let replaced = diagonal + usize::from(left != right);
            diagonal = row[col + 1];
            row[col + 1] = replaced.min(diagonal + 1).min(row[col] + 1);
        }
    }
    row[other.len()]
}

#[cfg(test)]
mod tests;
