//! Alternative configurations for tests. Environment variables select them, so any test can also be
//! run in a variant manually.

/// A configuration for `#[test(also(...))]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Variant {
    /// The volume has three replica sets, and a rebalance continuously migrates files between them.
    Rebalance,
    /// Mounts use the fuser library instead of Mortar's own FUSE loop.
    Fuser,
    /// The workload includes an `SQLite` database.
    Sqlite,
    /// Power-cut tests use XFS instead of ext4.
    Xfs,
    /// The volume has `performance.write-behind on`.
    WriteBehind,
    /// The same, and mounts with leases have `write-behind=full`.
    ChangeLog,
    /// The pool requires TLS.
    Secured,
}

impl Variant {
    /// Returns whether this process's environment enables the variant.
    pub fn is_active(self) -> bool {
        let (switch, _value) = self.environment()[0];
        std::env::var_os(switch).is_some()
    }

    /// Returns the suffix that the variant adds to a case's name.
    pub(super) fn name(self) -> &'static str {
        match self {
            Variant::Rebalance => "under_rebalance",
            Variant::Fuser => "on_fuser",
            Variant::Sqlite => "with_sqlite",
            Variant::Xfs => "on_xfs",
            Variant::WriteBehind => "with_write_behind",
            Variant::ChangeLog => "with_change_log",
            Variant::Secured => "with_tls",
        }
    }

    /// Returns the variant's environment variables. The first one enables the variant.
    pub(super) fn environment(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Variant::Rebalance => &[("MORTAR_TEST_REBALANCE", "1"), ("MORTAR_TEST_SETS", "3")],
            Variant::Fuser => &[("MORTAR_TEST_FUSER", "1")],
            Variant::Sqlite => &[("MORTAR_TEST_SQLITE", "1")],
            Variant::WriteBehind => &[("MORTAR_TEST_WRITE_BEHIND", "1")],
            Variant::ChangeLog => &[
                ("MORTAR_TEST_CHANGE_LOG", "1"),
                ("MORTAR_TEST_WRITE_BEHIND", "1"),
            ],
            Variant::Secured => &[("MORTAR_TEST_TLS", "1")],
            Variant::Xfs => &[("MORTAR_TEST_XFS", "1")],
        }
    }

    /// Returns the third-party programs that the variant needs.
    pub(super) fn programs(self) -> &'static [&'static str] {
        match self {
            Variant::Rebalance
            | Variant::Fuser
            | Variant::WriteBehind
            | Variant::ChangeLog
            | Variant::Secured => &[],
            Variant::Sqlite => &["sqlite3"],
            Variant::Xfs => &["mkfs.xfs"],
        }
    }
}
