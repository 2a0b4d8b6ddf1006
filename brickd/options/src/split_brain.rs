//! The options that select how a split-brain is resolved.

/// Value of `cluster.favorite-child-policy`: selects automatically which version wins when both
/// replicas changed a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FavoriteChildPolicy {
    /// No automatic choice: the file becomes a conflict.
    #[default]
    None,
    /// The larger version wins.
    Size,
    /// The version with the later ctime wins.
    Ctime,
    /// The version with the later mtime wins.
    Mtime,
    /// The version on most replicas wins. Two replicas never yield a majority.
    Majority,
}

/// Value of `cluster.split-unit`: the granularity at which a split-brain is resolved.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SplitBrainUnit {
    /// Each file is resolved separately.
    #[default]
    File,
    /// One replica wins for the whole volume; nothing is merged.
    Volume,
}
