//! One-time migrations of what earlier releases have stored in the data directory and the registry.
//!
//! | old state | migration | when |
//! |---|---|---|
//! | files that anybody may write | [`restrict_files`] | at the start |
//! | file system limits that were not measured | `limits` | when a view is published |
//! | volumes that admit old clients, or in which only files migrate | [`allow_directory_moves`] | once all their bricks run |
//!
//! None stores a mark: each recognizes the old state itself, so a restored backup is migrated again.
//! None changes how a command is applied, because every release must derive the same state from a log.

mod directory_moves;
mod file_modes;
mod limits;

pub use directory_moves::allow_directory_moves;
pub use file_modes::restrict_files;
pub(crate) use limits::with_complete_limits;
