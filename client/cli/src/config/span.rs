//! Times as people write them.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A length of time as people write and read it: `200us`, `90s`, `10m`, `1h 30m`, `7d`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Span(pub Duration);

impl Span {
    /// Whole milliseconds; `u64::MAX` if there are more.
    pub fn as_ms(self) -> u64 {
        u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // One unit, and none above days: `humantime` would write 45 days as months of 30.44.
        let units = [
            ("d", 86_400_000_000),
            ("h", 3_600_000_000),
            ("m", 60_000_000),
            ("s", 1_000_000),
            ("ms", 1000),
        ];
        let micros = self.0.as_micros();
        let unit = units.into_iter().find(|(_, each)| micros.is_multiple_of(*each));
        let (unit, each) = if micros == 0 {
            ("s", 1)
        } else {
            unit.unwrap_or(("us", 1))
        };
        write!(f, "{}{unit}", micros / each)
    }
}

/// The text is not a length of time.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("`{0}` is not a valid duration: use a number and a unit, for example 90s, 10m or 2h")]
pub struct ParseSpanError(String);

impl std::str::FromStr for Span {
    type Err = ParseSpanError;

    fn from_str(text: &str) -> Result<Span, ParseSpanError> {
        // `10M` is a slip for minutes far more often than it means months.
        let parsed = humantime::parse_duration(text.trim())
            .ok()
            .filter(|_| !text.contains('M'));
        parsed.map(Span).ok_or_else(|| ParseSpanError(text.to_string()))
    }
}

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Span, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl Serialize for Span {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_and_round_trip() {
        for (text, ms) in [
            ("500ms", 500),
            ("45d", 45 * 86_400_000),
            ("90s", 90_000),
            ("10m", 600_000),
            ("2h", 7_200_000),
            ("1d", 86_400_000),
            ("0s", 0),
        ] {
            let span = Span(Duration::from_millis(ms));
            assert_eq!(text.parse(), Ok(span), "{text}");
            assert_eq!(span.to_string(), text);
        }
        assert_eq!("1h 30m".parse::<Span>().unwrap().to_string(), "90m");
        assert_eq!("200us".parse::<Span>().unwrap().to_string(), "200us");
        assert_eq!(" 5 s ".parse(), Ok(Span(Duration::from_secs(5))));
        for text in [
            "",
            "5",
            "s",
            "-1s",
            "10M",
            "3x",
            "99999999999999999999s",
            "18446744073709551615d",
        ] {
            assert!(text.parse::<Span>().is_err(), "{text}");
        }
    }
}
