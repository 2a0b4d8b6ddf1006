//! The time of day, for names, reports and schedules. No decision about data depends on it.

use jiff::Timestamp;

/// Returns the current time, in seconds since 1970.
pub fn now_secs() -> i64 {
    mortar_sys::wall_clock()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |it| it.as_secs() as i64)
}

/// Formats `secs`, in seconds since 1970, as a UTC time with the strftime(3) pattern `format`.
pub fn format_time(secs: i64, format: &str) -> String {
    Timestamp::from_second(secs)
        .unwrap_or_default()
        .strftime(format)
        .to_string()
}

/// Formats a duration of `secs` seconds in its largest suitable unit, such as `40 s` or `3 h`.
pub fn format_secs(secs: u64) -> String {
    match secs {
        0..120 => format!("{secs} s"),
        120..7_200 => format!("{} min", secs / 60),
        7_200..172_800 => format!("{} h", secs / 3_600),
        _ => format!("{} days", secs / 86_400),
    }
}
