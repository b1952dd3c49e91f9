//! Human-readable formatting of numbers, sizes and times.

use std::time::{SystemTime, UNIX_EPOCH};

use cairn_api::admin::{IoLoad, Limits};
use cairn_proto::qos::Qos;
use cairn_proto::units::ByteSize;

use crate::limits::HEADLINE_CHARS_MAX;

/// Placeholder shown for a missing value.
pub(crate) const DASH: &str = "–";

pub(crate) fn bytes(count: u64) -> String {
    ByteSize(count).to_string()
}

pub(crate) fn bandwidth(bytes_per_second: u64) -> String {
    format!("{}/s", ByteSize(bytes_per_second))
}

/// Formats `value` with thousands separators, such as `12,345`.
pub(crate) fn number(value: u64) -> String {
    match value {
        0..1000 => value.to_string(),
        _ => format!("{},{:03}", number(value / 1000), value % 1000),
    }
}

/// Formats `value` with the noun `one`, pluralised as needed: `1 node`, `2 nodes`.
pub(crate) fn count(value: u64, one: &str) -> String {
    format!("{} {one}{}", number(value), if value == 1 { "" } else { "s" })
}

pub(crate) fn latency(us: u64) -> String {
    match us {
        0 => DASH.to_string(),
        1..1000 => format!("{us} µs"),
        1000..1_000_000 => format!("{} ms", (us / 100) as f64 / 10.0),
        _ => format!("{} s", (us / 100_000) as f64 / 10.0),
    }
}

pub(crate) fn span(ms: u64) -> String {
    match ms / 1000 {
        s @ 0..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", (s + 30) / 60),
        s @ 7200..172_800 => format!("{} h", (s + 1800) / 3600),
        s => format!("{} d", (s + 43_200) / 86_400),
    }
}

/// Formats the timestamp `unix_ms` relative to now, such as `5 s ago` or `in 2 h`.
#[allow(clippy::disallowed_methods, reason = "a page is about the present")]
pub(crate) fn relative(unix_ms: u64) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64;
    let distance = span(now.abs_diff(unix_ms));
    if unix_ms > now + 1000 {
        format!("in {distance}")
    } else {
        format!("{distance} ago")
    }
}

pub(crate) fn percent(part: u64, total: u64) -> u64 {
    (u128::from(part) * 100).checked_div(u128::from(total)).unwrap_or(0) as u64
}

pub(crate) fn limits(limits: Option<Limits>) -> String {
    Qos::from(limits.unwrap_or_default()).to_string()
}

/// Combines read and write load: sums IOPS and bandwidth, and weights the mean latency by IOPS. Percentiles are left
/// at 0.
pub(crate) fn combined_load(read: Option<IoLoad>, write: Option<IoLoad>) -> IoLoad {
    let read = read.unwrap_or_default();
    let write = write.unwrap_or_default();
    let iops = read.iops.saturating_add(write.iops);
    let time = |it: IoLoad| it.iops as f64 * it.mean_us as f64;
    IoLoad {
        iops,
        bytes_per_second: read.bytes_per_second.saturating_add(write.bytes_per_second),
        mean_us: ((time(read) + time(write)) / iops.max(1) as f64) as u64,
        ..Default::default()
    }
}

/// Returns the name of the VM in a guest's `description`: its libvirt domain or guest id, or else its program.
pub(crate) fn vm_name(description: &str) -> &str {
    let guest = description.split(" at cairn ").next().unwrap_or_default();
    let guest = guest.rsplit_once(" (process ").map_or(guest, |it| it.0);
    let id = guest.strip_prefix("guest `").and_then(|rest| rest.strip_suffix('`'));
    id.or(guest.strip_prefix("domain ")).unwrap_or(guest)
}

/// Returns the host in a client's `description` of itself, such as `cairn serve export on host1 (process 7)`.
pub(crate) fn client_host(description: &str) -> Option<&str> {
    description.rsplit_once(" on ")?.1.split(' ').next()
}

/// Returns the first sentence of `message`, shortened to `HEADLINE_CHARS_MAX`. Punctuation within code or parentheses
/// ends no sentence.
pub(crate) fn headline(message: &str) -> &str {
    let mut is_code = false;
    let mut depth = 0usize;
    let mut last_space = None;
    for (count, (index, character)) in message.char_indices().enumerate() {
        let rest = &message[index..];
        match character {
            _ if count == HEADLINE_CHARS_MAX => return &message[..last_space.unwrap_or(index)],
            '\n' => return &message[..index],
            '`' => is_code = !is_code,
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            ' ' if !is_code => last_space = Some(index),
            '.' if !is_code && depth == 0 && rest.starts_with(". ") => return &message[..index],
            _ => {}
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_name_and_host_are_parsed_from_client_descriptions() {
        let export = "cairn serve export on host1 (process 7)";
        assert_eq!(client_host(export), Some("host1"));
        assert_eq!(client_host("a test"), None);
        for (guest, name) in [
            ("domain web 1 (process 9)", "web 1"),
            ("guest `db`", "db"),
            ("fio (process 9)", "fio"),
        ] {
            assert_eq!(vm_name(guest), name);
            assert_eq!(vm_name(&format!("{guest} at {export}")), name);
        }
    }

    #[test]
    fn a_headline_is_one_short_sentence() {
        assert_eq!(
            headline("`a. b` (e.g. 1.5) is down. Start it"),
            "`a. b` (e.g. 1.5) is down"
        );
        assert_eq!(headline("all is said"), "all is said");
        assert_eq!(headline(&"µ".repeat(500)).chars().count(), HEADLINE_CHARS_MAX);
        assert!(headline(&"slow disk ".repeat(50)).ends_with("slow disk"));
    }
}
