//! The fault rules that the shim applies to matching I/O, and their text form for control commands.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use super::super::limits::SHIM_DELAY_MAX;
use crate::rng::Rng;

/// The type of I/O that a fault rule matches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Reads.
    Read,
    /// Writes.
    Write,
    /// Flushes.
    Flush,
}

/// The fault that a rule injects into a matching request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The request fails with EIO. A failed write changes nothing, and a failed flush flushes nothing.
    Eio,
    /// A write fails with ENOSPC.
    Enospc,
    /// The request is delayed.
    Delay {
        /// Fixed delay.
        fixed: Duration,
        /// Maximum additional random delay.
        jitter: Duration,
    },
    /// The request hangs until the shim is healed or its power is cut.
    Stick,
    /// The request succeeds without effect: a write leaves the old data, and a flush leaves data unflushed.
    Lose,
    /// A write lands somewhere else, at a multiple of its own length, and succeeds.
    Misdirect,
    /// A write succeeds, but leaves one of its 512-byte sectors unchanged.
    Stale,
    /// A bit in the range of a read is flipped permanently before the read.
    Rot,
}

/// Frequency with which a fault rule applies to matching requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum When {
    /// Every time.
    Always,
    /// For this number of matching requests.
    Times(u64),
    /// At random, for one in this number of matching requests.
    OneIn(u64),
}

/// A fault injection rule of the simulated disk. It lasts until the disk is healed, or until its count in `when` is
/// used up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rule {
    /// The type of I/O that the rule matches; `None` for all types.
    pub kind: Option<Kind>,
    /// The fault to inject.
    pub effect: Effect,
    /// How often the rule applies.
    pub when: When,
    /// Limits the rule to I/O that touches these bytes of the device; `None` for all I/O. A flush touches no bytes.
    pub range: Option<Range<u64>>,
}

impl Rule {
    /// Returns a rule that applies to every matching request, at any offset.
    pub fn always(kind: Option<Kind>, effect: Effect) -> Rule {
        Rule {
            kind,
            effect,
            when: When::Always,
            range: None,
        }
    }

    /// Returns a rule that applies to the next matching request, at any offset.
    pub fn once(kind: Option<Kind>, effect: Effect) -> Rule {
        Rule {
            when: When::Times(1),
            ..Rule::always(kind, effect)
        }
    }

    /// Whether the rule applies to this request. If so, the use is counted.
    pub(super) fn strikes(&mut self, kind: Kind, touched: &Range<u64>, rng: &mut Rng) -> bool {
        let of_kind = match self.effect {
            Effect::Enospc | Effect::Misdirect | Effect::Stale => kind == Kind::Write,
            Effect::Rot => kind == Kind::Read,
            Effect::Lose => kind != Kind::Read,
            Effect::Eio | Effect::Delay { .. } | Effect::Stick => true,
        };
        let overlaps = |range: &Range<u64>| range.start < touched.end && touched.start < range.end;
        if !of_kind || self.kind.is_some_and(|only| only != kind) || !self.range.as_ref().is_none_or(overlaps) {
            return false;
        }
        match &mut self.when {
            When::Always => true,
            When::Times(0) => false,
            When::Times(left) => {
                *left -= 1;
                true
            }
            When::OneIn(one_in) => rng.below((*one_in).max(1)) == 0,
        }
    }

    /// Whether the rule can still apply.
    pub(super) fn lives(&self) -> bool {
        self.when != When::Times(0)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            None => "any ",
            Some(Kind::Read) => "read ",
            Some(Kind::Write) => "write ",
            Some(Kind::Flush) => "flush ",
        })?;
        match self.effect {
            Effect::Eio => f.write_str("eio")?,
            Effect::Enospc => f.write_str("enospc")?,
            Effect::Delay { fixed, jitter } => write!(f, "delay {} {}", fixed.as_millis(), jitter.as_millis())?,
            Effect::Stick => f.write_str("stick")?,
            Effect::Lose => f.write_str("lose")?,
            Effect::Misdirect => f.write_str("misdirect")?,
            Effect::Stale => f.write_str("stale")?,
            Effect::Rot => f.write_str("rot")?,
        }
        match self.when {
            When::Always => f.write_str(" always")?,
            When::Times(times) => write!(f, " times {times}")?,
            When::OneIn(one_in) => write!(f, " one-in {one_in}")?,
        }
        match &self.range {
            None => Ok(()),
            Some(range) => write!(f, " {}..{}", range.start, range.end),
        }
    }
}

/// Help text for the syntax of a rule.
pub const RULE_WORDS: &str = "read|write|flush|any eio|enospc|delay MS [JITTER_MS]|stick|lose|misdirect|stale|rot \
                              [always|once|times N|one-in N] [FIRST_BYTE..END]";

impl FromStr for Rule {
    type Err = String;

    fn from_str(text: &str) -> Result<Rule, String> {
        let mut words = text.split_whitespace().peekable();
        let unknown = || format!("`{text}` is no rule: write {RULE_WORDS}");
        let kind = match words.next() {
            Some("any") => None,
            Some("read") => Some(Kind::Read),
            Some("write") => Some(Kind::Write),
            Some("flush") => Some(Kind::Flush),
            _ => return Err(unknown()),
        };
        let effect = match words.next() {
            Some("eio") => Effect::Eio,
            Some("enospc") => Effect::Enospc,
            Some("stick") => Effect::Stick,
            Some("lose") => Effect::Lose,
            Some("misdirect") => Effect::Misdirect,
            Some("stale") => Effect::Stale,
            Some("rot") => Effect::Rot,
            Some("delay") => Effect::Delay {
                fixed: span(words.next().ok_or_else(unknown)?)?,
                jitter: match words.peek().and_then(|word| span(word).ok()) {
                    Some(jitter) => {
                        words.next();
                        jitter
                    }
                    None => Duration::ZERO,
                },
            },
            _ => return Err(unknown()),
        };
        let mut rule = Rule::always(kind, effect);
        if let Some(&word) = words.peek()
            && !word.contains("..")
        {
            words.next();
            rule.when = match word {
                "always" => When::Always,
                "once" => When::Times(1),
                "times" => When::Times(number(words.next().ok_or_else(unknown)?)?),
                "one-in" => When::OneIn(number(words.next().ok_or_else(unknown)?)?.max(1)),
                _ => return Err(unknown()),
            };
        }
        if let Some(word) = words.next() {
            rule.range = Some(range(word)?);
        }
        if words.next().is_some() {
            return Err(unknown());
        }
        Ok(rule)
    }
}

pub(super) fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("`{word}` is no number"))
}

/// `FIRST..END`, in bytes.
pub(super) fn range(word: &str) -> Result<Range<u64>, String> {
    let (start, end) = word
        .split_once("..")
        .ok_or_else(|| format!("`{word}` is no range: write FIRST_BYTE..END"))?;
    let range = number(start)?..number(end)?;
    if range.is_empty() {
        return Err(format!("`{word}` is empty"));
    }
    Ok(range)
}

fn span(word: &str) -> Result<Duration, String> {
    let span = Duration::from_millis(number(word)?);
    if span > SHIM_DELAY_MAX {
        return Err(format!("a delay is at most {} s", SHIM_DELAY_MAX.as_secs()));
    }
    Ok(span)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_round_trips_through_text() {
        for text in [
            "any eio always",
            "write enospc times 3",
            "read delay 50 20 one-in 7",
            "flush stick times 1",
            "write lose always 0..4096",
            "write misdirect one-in 100 4096..8192",
            "write stale one-in 9",
            "read rot times 1",
        ] {
            assert_eq!(text.parse::<Rule>().unwrap().to_string(), text);
        }
        for (short, long) in [
            ("read eio", "read eio always"),
            ("read eio once", "read eio times 1"),
            ("read eio 0..512", "read eio always 0..512"),
            ("any delay 5", "any delay 5 0 always"),
            ("any delay 5 once", "any delay 5 0 times 1"),
        ] {
            assert_eq!(short.parse::<Rule>().unwrap().to_string(), long);
        }
        for text in [
            "",
            "read",
            "read explode",
            "read eio never",
            "read eio once 5..5",
            "read eio once 0..9 x",
            "any delay",
        ] {
            assert!(text.parse::<Rule>().is_err(), "{text}");
        }
    }
}
