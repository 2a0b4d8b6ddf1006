//! Parses the values of options and flags. Letter case and surrounding whitespace are ignored.

use std::time::Duration;

/// Parses `on`/`off`, `enable`/`disable`, `yes`/`no`, `true`/`false` or `1`/`0`.
pub fn switch(text: &str) -> Option<bool> {
    match keyword(text).as_str() {
        "on" | "enable" | "yes" | "true" | "1" => Some(true),
        "off" | "disable" | "no" | "false" | "0" => Some(false),
        _ => None,
    }
}

/// Returns the form in which `text` is compared with keywords.
pub fn keyword(text: &str) -> String {
    text.trim().to_ascii_lowercase()
}

/// Parses a size such as `4096`, `64M` or `1.5GB`. All units are binary, as in GlusterFS.
pub fn bytes(text: &str) -> Option<u64> {
    let parser = parse_size::Config::new().with_binary();
    parser.parse_size(single_number(text)?).ok()
}

/// Parses a rate, and returns it in bytes per second. A size, with or without `/s`, means bytes. A
/// link speed such as `100Mbit`, `100Mb/s` or `1Gbps` means bits, with decimal units.
pub fn rate(text: &str) -> Option<u64> {
    let text = text.trim();
    let per_second = ["/s", "/S", "/sec", "ps"]
        .iter()
        .find_map(|it| text.strip_suffix(it));
    let amount = per_second.unwrap_or(text);
    let lower = keyword(amount);
    let bits = match amount.strip_suffix('b').filter(|_| per_second.is_some()) {
        None => lower.trim_end_matches('s').strip_suffix("bit"),
        bits => bits,
    };
    match bits {
        Some(bits) => parse_size::parse_size(single_number(bits)?)
            .ok()
            .map(|it| it.div_ceil(8)),
        None => bytes(amount),
    }
}

/// Parses a duration such as `500ms`, `20s`, `1.5min` or `1h30m`. A bare number means seconds, and
/// `m` means minutes.
pub fn duration(text: &str) -> Option<Duration> {
    let text = keyword(text);
    match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => sum_of_terms(single_number(&text)?),
    }
}

/// Adds up the terms of a duration, each a number and a unit. Unlike jiff's own syntax, any term may
/// have a fraction, and their order is free.
fn sum_of_terms(mut text: &str) -> Option<Duration> {
    let is_numeric = |it: char| it.is_ascii_digit() || it == '.';
    let mut sum = Duration::ZERO;
    loop {
        let (number, rest) = text.split_at(text.find(|it| !is_numeric(it))?);
        let (unit, rest) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
        let seconds = number.parse::<f64>().ok()? * seconds_of(unit.trim())?;
        sum = sum.checked_add(Duration::try_from_secs_f64(seconds).ok()?)?;
        if rest.is_empty() {
            return Some(sum);
        }
        text = rest;
    }
}

/// Returns the length of the time unit `unit`. That of a month or a year is its average.
fn seconds_of(unit: &str) -> Option<f64> {
    /// This many months span a whole cycle of leap years.
    const COUNT: u32 = 48;
    if !unit.chars().all(char::is_alphabetic) {
        return None;
    }
    let span: jiff::Span = format!("{COUNT}{unit}").parse().ok()?;
    let length = span.to_duration(jiff::civil::date(2001, 1, 1)).ok()?;
    Some(length.as_secs_f64() / f64::from(COUNT))
}

/// Returns `text` trimmed, unless it has a space between digits. The parsers would join those.
fn single_number(text: &str) -> Option<&str> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_digit = |it: char| it.is_ascii_digit();
    let is_split = |pair: &[&str]| pair[0].ends_with(is_digit) && pair[1].starts_with(is_digit);
    (!words.windows(2).any(is_split)).then(|| text.trim())
}

/// Formats `time` in its largest unit, rounded up.
pub fn format_roughly(time: Duration) -> String {
    match time.as_secs() + u64::from(time.subsec_nanos() > 0) {
        secs @ ..120 => format!("{secs} s"),
        secs @ ..7_200 => format!("{} min", secs.div_ceil(60)),
        secs => format!("{} h", secs.div_ceil(3_600)),
    }
}

/// Formats a byte count as gluster does: binary units with one decimal, such as `1.5KB`.
pub fn format_bytes(bytes: u64) -> String {
    let units = [(50, "PB"), (40, "TB"), (30, "GB"), (20, "MB"), (10, "KB")];
    match units.iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1}{unit}", bytes as f64 / (1u64 << shift) as f64),
        None => format!("{bytes}Bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_in_bits_only_if_it_is_written_as_a_link_speed() {
        for text in [
            "100Mbit",
            "100 Mbit/s",
            "100Mbps",
            "100mbps",
            "100Mb/s",
            "0.1Gbit",
        ] {
            assert_eq!(rate(text), Some(12_500_000), "{text}");
        }
        for text in ["100Mb", "100M", "100MB/s", "100MBps", "100 MiB/s"] {
            assert_eq!(rate(text), Some(100 << 20), "{text}");
        }
        assert_eq!([rate("fast"), rate("1 0Mbit"), rate("/s")], [None; 3]);
    }

    #[test]
    fn sizes_are_binary_in_every_spelling() {
        for text in [
            "1536M",
            "1536mb",
            "1536 MiB\r",
            "1.5GB",
            "1.5g",
            "1610612736",
        ] {
            assert_eq!(bytes(text), Some(1536 << 20), "{text:?}");
        }
        for text in ["", "GB", "-1K", "1 2", "1,5GB", "1GG", "99999999999999T"] {
            assert_eq!(bytes(text), None, "{text:?}");
        }
    }

    #[test]
    fn durations_default_to_seconds() {
        for text in [
            "90", "90S\r", "90 sec", "1.5MIN", "1.5M", "1m30s", "30s 1m", "90000ms",
        ] {
            assert_eq!(duration(text), Some(Duration::from_secs(90)), "{text:?}");
        }
        for (text, hours) in [
            ("1.5d", 36),
            ("2 weeks", 336),
            ("4months", 2922),
            ("1y", 8766),
        ] {
            assert_eq!(
                duration(text),
                Some(Duration::from_hours(hours)),
                "{text:?}"
            );
        }
        assert_eq!(duration("300ms"), Some(Duration::from_millis(300)));
        for text in [
            "", "s", "-1", "-1s", "nan", "inf", "1 2s", "1m5", "1d ago", "5x", "1e99",
        ] {
            assert_eq!(duration(text), None, "{text:?}");
        }
    }
}
