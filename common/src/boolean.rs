//! Parsing of boolean option values.

/// Parses a boolean option value (`on`/`off`, `enable`/`disable`, `yes`/`no`, `true`/`false`,
/// `1`/`0`), ignoring case. Returns `None` for any other text.
pub fn parse(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "on" | "enable" | "yes" | "true" | "1" => Some(true),
        "off" | "disable" | "no" | "false" | "0" => Some(false),
        _ => None,
    }
}
