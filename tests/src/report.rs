//! Measured numbers, shown also when the test that took them passes.

use std::io::Write;

/// The runner shows lines that start with this.
pub(crate) const PREFIX: &str = "measured: ";

/// Writes one line to standard error past the test harness, which would show it on failure only.
pub fn say(line: &str) {
    // A number that cannot be shown fails nothing.
    let _ = writeln!(std::io::stderr().lock(), "{PREFIX}{line}");
}
