//! Reports measurements, which are shown even if the test passes.

use std::io::Write;

/// The runner always shows output lines with this prefix.
pub(crate) const PREFIX: &str = "measured: ";

/// Writes a measurement directly to stderr, bypassing the test harness's output capture, which
/// would show it only on failure.
pub fn measurement(line: &str) {
    // Failing to print a measurement must not fail the test.
    let _ = writeln!(std::io::stderr().lock(), "{PREFIX}{line}");
}
