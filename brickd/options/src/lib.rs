//! Volume options: the table behind `volume set`, `get`, `reset` and `set help`, and the typed
//! values that the rest of Mortar reads.

mod gluster;
mod hosts;
mod names;
mod spec;
mod split_brain;
mod throttle;

use std::collections::HashMap;
use std::time::Duration;

use mortar_common::placement::policy::PlacementPolicy;
use mortar_proto::registry::Volume;

pub use hosts::{HostList, MountAccess};
pub use names::{Assignment, assign, find, stored_key};
pub use spec::{Kind, Spec};
pub use split_brain::{FavoriteChildPolicy, SplitBrainUnit};
pub use throttle::{ClientActivity, RebalanceThrottle};

/// The error for an unknown option or an invalid value: a message for the administrator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidOption(pub String);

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
const SILENCE_TIMEOUT: Spec = Spec {
    key: "client.silence-timeout",
    kind: Kind::Seconds,
    min: 0,
    max: 7 * 86_400,
    default: "3600",
    description: "How long an unreachable mount keeps the locks and open files that nobody else \
                  needs. With 0, it is evicted as soon as its session times out.",
};
const USS: Spec = Spec {
    key: "features.uss",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "on",
    description: "Whether users can read the active snapshots through `.snaps` in each directory.",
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

/// The option that `volume bitrot VOLUME enable|disable` sets.
pub const BITROT: Spec = Spec {
    key: "features.bitrot",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "on",
    description: "Whether the bricks keep checksums of files and directories, with which they verify every read.",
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

/// The option with which a nearly full replica set migrates files by itself.
const SPILL_FILES: Spec = Spec {
    key: "cluster.spill-files",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "off",
    description: "When a file grows in a nearly full replica set, migrate it and other files to sets with \
         free space. 'volume create' turns this on.",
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

const CHOOSE_LOCAL: Spec = Spec {
    key: "cluster.choose-local",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "on",
    description: "Read from the nearest in-sync replica: one on the client's host, or else in its zone.",
};

const READ_HASH_MODE: Spec = Spec {
    key: "cluster.read-hash-mode",
    kind: Kind::Count,
    min: 0,
    max: 5,
    default: "1",
    description: "With 2, the clients of one file read from different replicas among the nearest. Any \
         other value prefers the primary.",
};

const PRIMARY_PLACEMENT: Spec = Spec {
    key: "cluster.primary-placement",
    kind: Kind::Keyword(&["spread", "first"]),
    min: 0,
    max: 1,
    default: "spread",
    description: "Which brick of each replica set is preferred as primary: 'spread' balances the \
         primaries over the hosts; 'first' picks the brick that is listed first.",
};
const FAILBACK_DELAY: Spec = Spec {
    key: "cluster.failback-delay",
    kind: Kind::Seconds,
    min: 0,
    max: 86_400,
    default: "30",
    description: "How long all bricks of a replica set must be in sync before the preferred brick \
         becomes primary again; 0 never moves a working primary.",
};

/// The option that `volume create` sets if it places the bricks itself.
pub const MANAGED: Spec = Spec {
    key: "cluster.managed",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "off",
    description: "Whether the pool rebuilds and moves this volume's bricks on the disks of 'mortar disk add'. \
         'volume create' without bricks turns this on.",
};
const REBUILD_DELAY: Spec = Spec {
    key: "cluster.rebuild-delay",
    kind: Kind::SecondsOrNever,
    min: 10,
    max: 30 * 86_400,
    default: "1800",
    description: "How long a brick of a managed volume must be absent before it is rebuilt on another disk.",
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

/// The option that makes primaries refuse changes.
pub const READ_ONLY: Spec = Spec {
    key: "features.read-only",
    kind: Kind::Switch,
    min: 0,
    max: 1,
    default: "off",
    description: "Refuse all changes by clients with EROFS. Heals and rebalances continue.",
};
const OWNER_UID: Spec = Spec {
    key: "storage.owner-uid",
    kind: Kind::Count,
    min: 0,
    max: u32::MAX as u64 - 1,
    default: "0",
    description: "Owner of the root directory. Applied when it is set, and by 'volume start'.",
};
const OWNER_GID: Spec = Spec {
    key: "storage.owner-gid",
    description: "Group of the root directory. Applied when it is set, and by 'volume start'.",
    ..OWNER_UID
};

/// All volume options, in the order in which `volume set help` lists them.
pub const TABLE: &[Spec] = &[
    PING_TIMEOUT,
    STALL_TIMEOUT,
    SILENCE_TIMEOUT,
    USS,
    RESERVE,
    SELF_HEAL,
    FAVORITE_CHILD,
    SPLIT_UNIT,
    BITROT,
    SCRUB_FREQUENCY,
    PLACEMENT,
    PRIMARY_PLACEMENT,
    FAILBACK_DELAY,
    CHOOSE_LOCAL,
    READ_HASH_MODE,
    MANAGED,
    REBUILD_DELAY,
    REBAL_THROTTLE,
    REBAL_MIN_FILE_SIZE,
    SPILL_FILES,
    WRITE_BEHIND,
    IO_TIMEOUT,
    INODE_LIMIT,
    READDIR_MEMORY,
    AUTH_ALLOW,
    AUTH_REJECT,
    ROOT_SQUASH,
    READ_ONLY,
    OWNER_UID,
    OWNER_GID,
];

/// The access-control options.
const ACCESS_KEYS: [&str; 2] = [AUTH_ALLOW.key, AUTH_REJECT.key];

/// The owner and group that the root directory is to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootOwner {
    /// `storage.owner-uid`.
    pub uid: Option<u32>,
    /// `storage.owner-gid`.
    pub gid: Option<u32>,
}

impl RootOwner {
    /// Returns the owner and group that the stored volume `options` set for the volume's root
    /// directory, or `None` if they set neither.
    pub fn of(options: &HashMap<String, String>) -> Option<Self> {
        let id = |spec: &Spec| u32::try_from(spec.parse(options.get(spec.key)?).ok()?).ok();
        let (uid, gid) = (id(&OWNER_UID), id(&OWNER_GID));
        uid.or(gid).map(|_| RootOwner { uid, gid })
    }
}

/// Returns whether `cluster.spill-files` is on, which lets a nearly full replica set migrate files
/// to other sets.
pub fn spills_files(volume: &Volume) -> bool {
    value(volume, &SPILL_FILES) == 1
}

/// Returns whether `cluster.managed` is on, which lets the planner rebuild and move the volume's bricks.
pub fn is_managed(volume: &Volume) -> bool {
    value(volume, &MANAGED) == 1
}

/// Returns how long a brick of `volume` must be absent before it is rebuilt, or `None` if it never is.
pub fn rebuild_delay(volume: &Volume) -> Option<Duration> {
    let secs = value(volume, &REBUILD_DELAY);
    (secs != spec::NEVER).then(|| Duration::from_secs(secs))
}

/// Returns the options that are set explicitly on a newly created volume. They differ from the
/// defaults, which preserve the behavior of volumes that an older release created.
pub fn of_new_volume() -> HashMap<String, String> {
    HashMap::from([(SPILL_FILES.key.to_owned(), "on".to_owned())])
}

/// The name of the option that `volume heal V enable|disable` sets.
pub const SELF_HEAL_KEY: &str = SELF_HEAL.key;

/// The option that marks a volume for which GlusterFS would expect sets of three bricks.
pub const ARBITER_KEY: &str = "user.arbiter";

/// Whether self-heal starts automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfHeal {
    /// Out-of-sync replicas are healed automatically.
    On,
    /// Healing is suspended.
    Off,
}

/// Whether the bricks keep checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bitrot {
    /// Every change updates them.
    On,
    /// A change removes those of its file or directory.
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

/// Whether clients may change a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// They may.
    ReadWrite,
    /// Changes fail with EROFS.
    ReadOnly,
}

/// The typed option values of a volume. An option that is unset, or whose value from a newer
/// release cannot be parsed, has its default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// `network.ping-timeout`.
    pub ping_timeout_ms: u64,
    /// `storage.stall-timeout`.
    pub stall_timeout_ms: u64,
    /// `client.silence-timeout`.
    pub silence_timeout_ms: u64,
    /// `storage.reserve`, 0 to 50.
    pub reserve_percent: u64,
    /// `cluster.self-heal-daemon`.
    pub self_heal: SelfHeal,
    /// `features.bitrot`.
    pub bitrot: Bitrot,
    /// `cluster.favorite-child-policy`.
    pub favorite_child: FavoriteChildPolicy,
    /// `cluster.split-unit`.
    pub split_unit: SplitBrainUnit,
    /// `cluster.placement`: the policy of directories that have none of their own.
    pub placement: PlacementPolicy,
    /// `cluster.rebal-throttle`.
    pub rebalance_pace: RebalanceThrottle,
    /// `cluster.rebal-min-file-size`.
    pub rebalance_file_bytes_min: u64,
    /// `client.io-timeout`; `None` waits indefinitely.
    pub io_timeout_ms: Option<u64>,
    /// `features.read-only`.
    pub access: Access,
    /// `performance.write-behind`; off on a read-only volume.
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
            silence_timeout_ms: value(&SILENCE_TIMEOUT) * 1000,
            reserve_percent: value(&RESERVE),
            self_heal: if value(&SELF_HEAL) == 1 {
                SelfHeal::On
            } else {
                SelfHeal::Off
            },
            bitrot: match value(&BITROT) {
                1 => Bitrot::On,
                _ => Bitrot::Off,
            },
            favorite_child: match value(&FAVORITE_CHILD) {
                1 => FavoriteChildPolicy::Size,
                2 => FavoriteChildPolicy::Ctime,
                3 => FavoriteChildPolicy::Mtime,
                4 => FavoriteChildPolicy::Majority,
                _ => FavoriteChildPolicy::None,
            },
            split_unit: match value(&SPLIT_UNIT) {
                1 => SplitBrainUnit::Volume,
                _ => SplitBrainUnit::File,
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
            access: match value(&READ_ONLY) {
                1 => Access::ReadOnly,
                _ => Access::ReadWrite,
            },
            write_behind: match (value(&WRITE_BEHIND), value(&READ_ONLY)) {
                (1, 0) => WriteBehind::On,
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

/// How the preferred primaries of a volume are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrimaryPlacement {
    /// They are balanced over the hosts.
    Spread,
    /// The first brick of each replica set.
    First,
}

/// Returns the option `cluster.primary-placement` of `volume`, which selects the brick that each
/// replica set prefers as its primary.
pub fn primary_placement(volume: &Volume) -> PrimaryPlacement {
    match value(volume, &PRIMARY_PLACEMENT) {
        0 => PrimaryPlacement::Spread,
        _ => PrimaryPlacement::First,
    }
}

/// Returns the delay before the primary role returns to a replica set's preferred brick
/// (`cluster.failback-delay`), or `None` if it never returns.
pub fn failback_delay(volume: &Volume) -> Option<Duration> {
    Some(Duration::from_secs(value(volume, &FAILBACK_DELAY))).filter(|it| !it.is_zero())
}

/// Returns whether the diverged replicas of `volume` are merged automatically, file by file, after
/// a split-brain. This requires that the whole volume has exactly two bricks, never had
/// several replica sets, and that `cluster.split-unit` is `file`.
pub fn merges_split_brain(volume: &Volume) -> bool {
    volume.bricks.len() == 2
        && volume.retired_sets.is_empty()
        && Options::of(volume).split_unit == SplitBrainUnit::File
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

#[cfg(test)]
mod tests;
