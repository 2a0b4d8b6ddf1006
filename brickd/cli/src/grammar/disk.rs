//! The subcommands of `mortar disk`.

use clap::Subcommand;

/// Subcommands of `mortar disk`.
#[derive(Clone, Debug, Subcommand)]
pub enum DiskCommand {
    /// Give the pool mounted file systems for its bricks
    #[command(override_usage = "mortar disk add [--replace] <HOST:/PATH>... [force]")]
    Add {
        /// The mount points as HOST:/PATH, and 'force' to allow the root partition or ext4 without a journal
        #[arg(value_name = "HOST:/PATH", required = true)]
        words: Vec<String>,
        /// The disk that the pool knows at that path has been exchanged: rebuild its bricks
        #[arg(long)]
        replace: bool,
    },
    /// Show the disks with their zones, space and bricks
    List,
    /// Show what is being rebuilt or moved, what waits and why, and what could not be rebuilt
    Plan,
    /// Move all bricks off a disk or a host; 'stop' cancels that
    #[command(override_usage = "mortar disk retire <HOST[:/PATH]> [stop] [--dry-run]")]
    Retire {
        /// The disk, or a host for all its disks
        #[arg(value_name = "HOST[:/PATH]")]
        disk: String,
        /// 'stop': cancel the retirement
        #[arg(value_parser = ["stop"], conflicts_with = "dry_run")]
        stop: Option<String>,
        /// Only show which bricks would move where
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete the former bricks on a disk, and remove it from the pool if it is retired
    #[command(override_usage = "mortar disk purge <HOST[:/PATH]> [force] [--dry-run]")]
    Purge {
        /// The disk, or a host for all its disks
        #[arg(value_name = "HOST[:/PATH]")]
        disk: String,
        /// 'force': also bricks that may hold the only intact copy of something
        #[arg(value_name = "force")]
        words: Vec<String>,
        /// Only show what would be deleted
        #[arg(long)]
        dry_run: bool,
    },
    /// Let the pool add, remove and delete no brick by itself
    Pause,
    /// End a pause
    Resume,
}
