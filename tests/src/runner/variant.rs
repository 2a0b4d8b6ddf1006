//! Other configurations that a test can run in. Environment variables select them, so any test
//! can also be run in one by hand.

/// A configuration for `#[test(also(...))]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Variant {
    /// The volume has three replica sets, and a rebalance migrates files between them all the time.
    Rebalance,
    /// Mounts use the fuser library instead of Mortar's own FUSE loop.
    Fuser,
    /// The workload includes an `SQLite` database.
    Sqlite,
    /// Disks that lose power hold XFS instead of ext4.
    Xfs,
}

impl Variant {
    /// Whether this process runs in that variant.
    pub fn is_active(self) -> bool {
        let (switch, _value) = self.environment()[0];
        std::env::var_os(switch).is_some()
    }

    /// The last part of a case's name.
    pub(super) fn name(self) -> &'static str {
        match self {
            Variant::Rebalance => "under_rebalance",
            Variant::Fuser => "on_fuser",
            Variant::Sqlite => "with_sqlite",
            Variant::Xfs => "on_xfs",
        }
    }

    /// The first variable switches the variant on.
    pub(super) fn environment(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Variant::Rebalance => &[("MORTAR_TEST_REBALANCE", "1"), ("MORTAR_TEST_SETS", "3")],
            Variant::Fuser => &[("MORTAR_TEST_FUSER", "1")],
            Variant::Sqlite => &[("MORTAR_TEST_SQLITE", "1")],
            Variant::Xfs => &[("MORTAR_TEST_XFS", "1")],
        }
    }

    /// The third-party programs that it runs.
    pub(super) fn programs(self) -> &'static [&'static str] {
        match self {
            Variant::Rebalance | Variant::Fuser => &[],
            Variant::Sqlite => &["sqlite3"],
            Variant::Xfs => &["mkfs.xfs"],
        }
    }
}
