//! Gives up work that keeps killing the client. Each attempt counts against the work until it ends.

use mortar_client::session::Exit;

/// A crash during an attempt weighs this much more than SIGKILL.
pub const CRASH_BLAME: u64 = 10;
/// At this weight, the work is given up.
pub const BLAME_MAX: u64 = 3 * CRASH_BLAME;

/// Returns the weight of work that had `blame` when its process ended by `exit`.
pub fn after(exit: Exit, blame: u64) -> u64 {
    match exit {
        Exit::Crash => blame.next_multiple_of(CRASH_BLAME),
        Exit::Imposed => blame,
    }
}
