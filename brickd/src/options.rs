//! The options a volume has: the one table behind `volume set`, `get`, `reset` and `set help`,
//! and the typed values the rest of Mortar reads.

mod hosts;
mod pace;

use std::time::Duration;

use mortar_proto::registry::Volume;

use crate::split::decide::{Favorite, Unit};

pub use hosts::{Clients, HostList};
pub use pace::{Pace, Programs};

/// Why there is no such option, or not with this value: one sentence for the administrator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidOption(pub String);

/// What values an option takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Whole seconds.
    Seconds,
    /// Whole percent.
    Percent,
    /// Bytes; `64MiB`, `64MB` and `64M` are understood (all binary, as gluster has it).
    Bytes,
    /// A plain number.
    Count,
    /// `on` or `off` (also enable, disable, yes, no, true, false, 1, 0).
    Switch,
    /// One of these words; its number is its place among them.
    Word(&'static [&'static str]),
    /// Hosts, as [`HostList`] reads them.
    Hosts,
}

/// One option. Numbers are in the unit of its kind.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The full name.
    pub key: &'static str,
    /// What values it takes.
    pub kind: Kind,
    /// Lowest value allowed.
    pub min: u64,
    /// Highest value allowed.
    pub max: u64,
    /// The value when it is not set, as it is printed.
    pub default: &'static str,
    /// What it does.
    pub sentence: &'static str,
}

const PING_TIMEOUT: Spec = Spec {
    key: "network.ping-timeout",
    kind: Kind::Seconds,
    min: 1,
    max: 60,
    default: "5",
    sentence: "How long a peer or brick may be unreachable before the others go on without it. Bricks read it when they start.",
};
const STALL_TIMEOUT: Spec = Spec {
    key: "storage.stall-timeout",
    kind: Kind::Seconds,
    min: 1,
    max: 600,
    default: "20",
    sentence: "How long a brick's disk may sit on one change before the brick is put out. Bricks read it when they start.",
};
const RESERVE: Spec = Spec {
    key: "storage.reserve",
    kind: Kind::Percent,
    min: 0,
    max: 50,
    default: "1",
    sentence: "Share of a brick's bytes and inodes kept free, 256 MiB at least: writes into it get ENOSPC. Bricks read it when they start.",
};
const SELF_HEAL: Spec = Spec {
    key: "cluster.self-heal-daemon",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "on",
    sentence: "Whether copies that lack changes, and new ones, are healed by themselves.",
};
const IO_TIMEOUT: Spec = Spec {
    key: "client.io-timeout",
    kind: Kind::Seconds,
    min: 0,
    max: 86_400,
    default: "0",
    sentence: "How long a client waits for bricks before it answers EIO; 0 = until they serve.",
};
const INODE_LIMIT: Spec = Spec {
    key: "client.inode-limit",
    kind: Kind::Count,
    min: 1_000,
    max: 100_000_000,
    default: "500000",
    sentence: "How many inodes a client remembers before it gives the oldest back to the kernel.",
};
const READDIR_MEMORY: Spec = Spec {
    key: "brick.readdir-memory",
    kind: Kind::Bytes,
    min: 1 << 20,
    max: 16 << 30,
    default: "64MiB",
    sentence: "Memory of a brick for sorted directory listings; beyond it they take several passes.",
};

const FAVORITE_CHILD: Spec = Spec {
    key: "cluster.favorite-child-policy",
    kind: Kind::Word(&["none", "size", "ctime", "mtime", "majority"]),
    min: 0,
    max: 4,
    default: "none",
    sentence: "Which version of a file that both sides of a split changed is taken without asking.",
};
const SPLIT_UNIT: Spec = Spec {
    key: "cluster.split-unit",
    kind: Kind::Word(&["file", "volume"]),
    min: 0,
    max: 1,
    default: "file",
    sentence: "What is decided at once after a split; with volume nothing is merged (databases).",
};

const SCRUB_FREQUENCY: Spec = Spec {
    key: "features.scrub-freq",
    kind: Kind::Word(&[
        "monthly", "biweekly", "weekly", "daily", "hourly", "minute", "never",
    ]),
    min: 0,
    max: 6,
    default: "monthly",
    sentence: "How often the replicas of every file are compared and checksummed. New files are within a day.",
};
/// The seconds that the words of [`SCRUB_FREQUENCY`] stand for.
const SCRUB_INTERVAL_SECS: [u64; 6] = [30 * 86_400, 14 * 86_400, 7 * 86_400, 86_400, 3_600, 60];

const REBAL_THROTTLE: Spec = Spec {
    key: "cluster.rebal-throttle",
    kind: Kind::Word(&["lazy", "normal", "aggressive"]),
    min: 0,
    max: 2,
    default: "normal",
    sentence: "How much of its time a rebalance, or the move of a replica set, leaves to programs: most of it, half, or none.",
};

const REBAL_MIN_FILE_SIZE: Spec = Spec {
    key: "cluster.rebal-min-file-size",
    kind: Kind::Bytes,
    min: 0,
    max: 1 << 50,
    default: "16KiB",
    sentence: "A rebalance leaves smaller files where they are: a name that leads to another replica set takes room too.",
};

const AUTH_ALLOW: Spec = Spec {
    key: "auth.allow",
    kind: Kind::Hosts,
    min: 0,
    max: 0,
    default: "*",
    sentence: "Which hosts may mount the volume. Those of the pool always may.",
};
const AUTH_REJECT: Spec = Spec {
    key: "auth.reject",
    kind: Kind::Hosts,
    min: 0,
    max: 0,
    default: "none",
    sentence: "Which hosts may not mount the volume, also if auth.allow has them.",
};

const ROOT_SQUASH: Spec = Spec {
    key: "server.root-squash",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "off",
    sentence: "Whether root may do on a mount only what nobody (65534) may. Hosts of the pool are left out.",
};

/// Every option there is, in the order `volume set help` shows them.
pub const TABLE: &[Spec] = &[
    PING_TIMEOUT,
    STALL_TIMEOUT,
    RESERVE,
    SELF_HEAL,
    FAVORITE_CHILD,
    SPLIT_UNIT,
    SCRUB_FREQUENCY,
    REBAL_THROTTLE,
    REBAL_MIN_FILE_SIZE,
    IO_TIMEOUT,
    INODE_LIMIT,
    READDIR_MEMORY,
    AUTH_ALLOW,
    AUTH_REJECT,
    ROOT_SQUASH,
];

/// Options that older peers would not heed: they are set when every peer knows them.
pub const OF_ACCESS: [&str; 2] = [AUTH_ALLOW.key, AUTH_REJECT.key];

/// An option that older clients would not heed.
pub const ROOT_SQUASH_KEY: &str = ROOT_SQUASH.key;

/// Whether root of clients is nobody.
pub fn squashes_root(volume: &Volume) -> bool {
    value(volume, &ROOT_SQUASH) == 1
}

/// The name of the option that `volume heal V enable|disable` sets.
pub const SELF_HEAL_KEY: &str = SELF_HEAL.key;

/// Whether healing starts by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfHeal {
    /// It does.
    On,
    /// It waits.
    Off,
}

/// A volume's options as values. What is not set, or was set by a newer version to something this
/// one cannot read, has its default.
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
    pub favorite_child: Favorite,
    /// `cluster.split-unit`.
    pub split_unit: Unit,
    /// `cluster.rebal-throttle`.
    pub rebalance_pace: Pace,
    /// `cluster.rebal-min-file-size`.
    pub rebalance_file_bytes_min: u64,
    /// `client.io-timeout`; `None` = wait.
    pub io_timeout_ms: Option<u64>,
    /// `client.inode-limit`.
    pub inode_limit: u64,
    /// `brick.readdir-memory`.
    pub readdir_memory_bytes: u64,
}

impl Options {
    /// The options of a volume.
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
                1 => Favorite::Size,
                2 => Favorite::Ctime,
                3 => Favorite::Mtime,
                4 => Favorite::Majority,
                _ => Favorite::None,
            },
            split_unit: match value(&SPLIT_UNIT) {
                1 => Unit::Volume,
                _ => Unit::File,
            },
            rebalance_pace: match value(&REBAL_THROTTLE) {
                0 => Pace::Lazy,
                2 => Pace::Aggressive,
                _ => Pace::Normal,
            },
            rebalance_file_bytes_min: value(&REBAL_MIN_FILE_SIZE),
            io_timeout_ms: (io_timeout_secs > 0).then_some(io_timeout_secs * 1000),
            inode_limit: value(&INODE_LIMIT),
            readdir_memory_bytes: value(&READDIR_MEMORY),
        }
    }
}

/// How often every file is scrubbed; `None` = never.
pub fn scrub_interval(volume: &Volume) -> Option<Duration> {
    let secs = SCRUB_INTERVAL_SECS.get(value(volume, &SCRUB_FREQUENCY) as usize);
    secs.copied().map(Duration::from_secs)
}

/// Whether two hosts that both went on alone merge what they changed. Of three copies only two can be
/// compared: the operator chooses.
pub fn merges_splits(volume: &Volume) -> bool {
    volume.bricks.len() == 2 && Options::of(volume).split_unit == Unit::File
}

/// The value of one option of a volume, in the unit of its kind (a switch is 1 or 0).
pub fn value(volume: &Volume, spec: &Spec) -> u64 {
    let set = volume
        .options
        .get(spec.key)
        .and_then(|text| spec.parse(text).ok());
    set.or_else(|| spec.parse(spec.default).ok())
        .unwrap_or(spec.min)
}

/// The option called `key`: by its full name, or by the part after the dot if only one has it.
///
/// # Errors
/// A sentence that names the nearest option.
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
    /// Reads a value; the number is in the unit of the option's kind.
    ///
    /// # Errors
    /// A sentence with the range.
    pub fn parse(&self, text: &str) -> Result<u64, InvalidOption> {
        let read = match self.kind {
            Kind::Seconds => number(text, &[("s", 1), ("sec", 1), ("min", 60)]),
            Kind::Percent => number(text, &[("%", 1)]),
            Kind::Bytes => number(text, BYTE_UNITS),
            Kind::Count => number(text, &[]),
            Kind::Switch => mortar_common::switch::read(text).map(u64::from),
            Kind::Word(words) => {
                let at = words.iter().position(|word| *word == text.trim());
                at.map(|at| at as u64)
            }
            Kind::Hosts => {
                HostList::typed(text)?;
                Some(0)
            }
        };
        match read {
            Some(value) if (self.min..=self.max).contains(&value) => Ok(value),
            _ => Err(InvalidOption(format!(
                "'{}' is not a value of {}: it takes {}",
                text.escape_debug(),
                self.key,
                self.range()
            ))),
        }
    }

    /// The range with its unit, for people.
    pub fn range(&self) -> String {
        match self.kind {
            Kind::Switch => "on or off".to_owned(),
            Kind::Word(words) => words.join(", "),
            Kind::Hosts => hosts::WORDS.to_owned(),
            Kind::Bytes => format!("{} to {} bytes", bytes_text(self.min), bytes_text(self.max)),
            _ => format!("{} to {}{}", self.min, self.max, self.unit_suffix()),
        }
    }

    /// The unit, for people.
    pub fn unit(&self) -> &'static str {
        match self.kind {
            Kind::Seconds => "seconds",
            Kind::Percent => "percent",
            Kind::Bytes => "bytes",
            Kind::Count => "number",
            Kind::Switch => "on/off",
            Kind::Word(_) => "word",
            Kind::Hosts => "hosts",
        }
    }

    fn unit_suffix(&self) -> &'static str {
        match self.kind {
            Kind::Seconds => " seconds",
            Kind::Percent => " percent",
            Kind::Bytes | Kind::Count | Kind::Switch | Kind::Word(_) | Kind::Hosts => "",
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

/// The option whose name takes the fewest edits, if it is near enough to be what was meant.
fn nearest(key: &str) -> Option<&'static str> {
    /// Names longer than this are not guessed at: the work grows with the length.
    const GUESSED_BYTES_MAX: usize = 64;
    if key.len() > GUESSED_BYTES_MAX {
        return None;
    }
    let near = |spec: &Spec| edits(key, spec.key).min(edits(key, spec.short()) + 1);
    let best = TABLE.iter().min_by_key(|spec| near(spec))?;
    (near(best) <= 3 + key.len() / 4).then_some(best.key)
}

/// Levenshtein's distance in bytes.
fn edits(one: &str, other: &str) -> usize {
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
mod tests {
    use super::*;

    #[test]
    fn every_default_is_in_its_range() {
        for spec in TABLE {
            assert!(spec.parse(spec.default).is_ok(), "{}", spec.key);
            assert!(spec.sentence.ends_with('.'), "{}", spec.key);
        }
        let options = Options::of(&Volume::default());
        assert_eq!(options.ping_timeout_ms, 5_000);
        assert_eq!(options.stall_timeout_ms, 20_000);
        assert_eq!(options.reserve_percent, 1);
        assert_eq!(options.self_heal, SelfHeal::On);
        assert_eq!(options.favorite_child, Favorite::None);
        assert_eq!(options.split_unit, Unit::File);
        assert_eq!(options.io_timeout_ms, None);
        assert_eq!(options.inode_limit, 500_000);
        assert_eq!(options.readdir_memory_bytes, 64 << 20);
    }

    #[test]
    fn what_is_set_is_read() {
        let mut volume = Volume::default();
        for (key, text) in [
            ("network.ping-timeout", "10s"),
            ("storage.reserve", "5%"),
            ("cluster.self-heal-daemon", "disable"),
            ("client.io-timeout", "2min"),
            ("brick.readdir-memory", "128MB"),
            ("cluster.favorite-child-policy", "mtime"),
            ("cluster.split-unit", "volume"),
            ("client.inode-limit", "unreadable"),
        ] {
            volume.options.insert(key.to_owned(), text.to_owned());
        }
        let options = Options::of(&volume);
        assert_eq!(options.ping_timeout_ms, 10_000);
        assert_eq!(options.reserve_percent, 5);
        assert_eq!(options.self_heal, SelfHeal::Off);
        assert_eq!(options.favorite_child, Favorite::Mtime);
        assert_eq!(options.split_unit, Unit::Volume);
        assert_eq!(options.io_timeout_ms, Some(120_000));
        assert_eq!(options.readdir_memory_bytes, 128 << 20);
        assert_eq!(options.inode_limit, 500_000);
    }

    #[test]
    fn values_out_of_range_are_refused_with_the_range() {
        for bad in [
            "0",
            "61",
            "-1",
            "5.5",
            "",
            "five",
            "99999999999999999999",
            "5h",
            "1 2",
        ] {
            let said = PING_TIMEOUT.parse(bad).unwrap_err().0;
            assert!(said.contains("1 to 60 seconds"), "{bad}: {said}");
        }
        assert!(
            READDIR_MEMORY
                .parse("1K")
                .unwrap_err()
                .0
                .contains("1MiB to 16GiB bytes")
        );
        assert!(
            SELF_HEAL
                .parse("maybe")
                .unwrap_err()
                .0
                .contains("on or off")
        );
    }

    #[test]
    fn names_are_found_and_guessed() {
        assert_eq!(find("ping-timeout").unwrap().key, "network.ping-timeout");
        let said = find("network.pingtimeout").unwrap_err().0;
        assert!(
            said.ends_with("Did you mean network.ping-timeout?"),
            "{said}"
        );
        assert!(
            find("self-heal-deamon")
                .unwrap_err()
                .0
                .contains("cluster.self-heal-daemon?")
        );
        assert!(
            find("performance.cache-size")
                .unwrap_err()
                .0
                .contains("set help")
        );
        assert!(
            find(&"x".repeat(10_000))
                .unwrap_err()
                .0
                .contains("set help")
        );
    }
}
