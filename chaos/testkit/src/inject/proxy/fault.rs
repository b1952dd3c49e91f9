//! The faults that a proxy can inject, and their text form for control commands.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::super::limits::PROXY_DELAY_MAX;

/// Direction of traffic through the proxy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Direction {
    /// From the client to the target.
    ToTarget,
    /// From the target to the client.
    ToClient,
}

/// A network fault. It lasts until [`Proxy::heal`](super::Proxy::heal), except for the one-shot faults `Drop` and
/// `Silence`. Different faults combine, and setting a fault again replaces its previous parameters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Delays bytes, and keeps their order.
    Delay {
        /// Fixed delay in each direction.
        fixed: Duration,
        /// Maximum additional random delay.
        jitter: Duration,
    },
    /// Limits the bandwidth in each direction of each connection.
    Bandwidth {
        /// At least 1.
        bytes_per_s: u64,
    },
    /// Resets all current connections. New ones are not affected.
    Drop,
    /// New connections are accepted, and nothing is forwarded; not even a connection to the target is made.
    HalfOpen,
    /// Forwards nothing on any connection, and notifies neither end. Traffic resumes when the proxy is healed.
    BlackHole,
    /// Silences the current connections permanently, even after healing, and notifies neither end, as when a router has
    /// forgotten a connection. New ones are not affected.
    Silence,
    /// Forwards only this direction on all connections.
    OneWay(Direction),
    /// Resets each connection, including new ones, after a number of further bytes in either direction.
    ResetAfter {
        /// Number of bytes until the reset.
        bytes: u64,
    },
    /// Flips a bit in one of `one_in` bytes, on average. TLS ends a connection at the first flip. So the proxy also
    /// offers a device's Unix socket meanwhile: clients reconnect there, and only checksums protect their frames.
    Corrupt {
        /// At least 1.
        one_in: u64,
    },
    /// Refuses new connections, as if no process listened.
    Refuse,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Delay { fixed, jitter } => write!(f, "delay {} {}", fixed.as_millis(), jitter.as_millis()),
            Fault::Bandwidth { bytes_per_s } => write!(f, "bandwidth {bytes_per_s}"),
            Fault::Drop => f.write_str("drop"),
            Fault::HalfOpen => f.write_str("half-open"),
            Fault::BlackHole => f.write_str("black-hole"),
            Fault::Silence => f.write_str("silence"),
            Fault::OneWay(Direction::ToTarget) => f.write_str("one-way to-target"),
            Fault::OneWay(Direction::ToClient) => f.write_str("one-way to-client"),
            Fault::ResetAfter { bytes } => write!(f, "reset-after {bytes}"),
            Fault::Corrupt { one_in } => write!(f, "corrupt {one_in}"),
            Fault::Refuse => f.write_str("refuse"),
        }
    }
}

/// Help text for the commands.
pub const COMMANDS: &str = "delay MS [JITTER_MS], bandwidth BYTES_PER_S, drop, half-open, black-hole, silence, \
                            one-way to-target|to-client, reset-after BYTES, corrupt ONE_IN_BYTES, refuse, heal, status";

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Fault, String> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let fault = match words[..] {
            ["delay", fixed] => delay(fixed, "0")?,
            ["delay", fixed, jitter] => delay(fixed, jitter)?,
            ["bandwidth", rate] => Fault::Bandwidth {
                bytes_per_s: at_least_one(rate)?,
            },
            ["drop"] => Fault::Drop,
            ["half-open"] => Fault::HalfOpen,
            ["black-hole"] => Fault::BlackHole,
            ["silence"] => Fault::Silence,
            ["one-way", "to-target"] => Fault::OneWay(Direction::ToTarget),
            ["one-way", "to-client"] => Fault::OneWay(Direction::ToClient),
            ["reset-after", bytes] => Fault::ResetAfter { bytes: number(bytes)? },
            ["corrupt", one_in] => Fault::Corrupt {
                one_in: at_least_one(one_in)?,
            },
            ["refuse"] => Fault::Refuse,
            _ => return Err(format!("no fault is called `{text}`: there are {COMMANDS}")),
        };
        Ok(fault)
    }
}

fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("`{word}` is no number"))
}

fn at_least_one(word: &str) -> Result<u64, String> {
    match number(word)? {
        0 => Err("that is at least 1".to_string()),
        number => Ok(number),
    }
}

fn delay(fixed: &str, jitter: &str) -> Result<Fault, String> {
    let span = |word| {
        let span = Duration::from_millis(number(word)?);
        if span > PROXY_DELAY_MAX {
            return Err(format!("a delay is at most {} s", PROXY_DELAY_MAX.as_secs()));
        }
        Ok(span)
    };
    Ok(Fault::Delay {
        fixed: span(fixed)?,
        jitter: span(jitter)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_round_trips_through_text() {
        for text in [
            "delay 100 20",
            "bandwidth 4096",
            "drop",
            "half-open",
            "black-hole",
            "silence",
            "one-way to-target",
            "one-way to-client",
            "reset-after 0",
            "corrupt 1000",
            "refuse",
        ] {
            assert_eq!(text.parse::<Fault>().unwrap().to_string(), text);
        }
        assert_eq!("delay 5".parse::<Fault>().unwrap().to_string(), "delay 5 0");
    }

    #[test]
    fn invalid_fault_is_rejected_with_message() {
        for (text, words) in [
            ("", "no fault is called ``: there are delay MS"),
            ("delay", "no fault is called `delay`"),
            ("delay x", "`x` is no number"),
            ("delay 999999999", "a delay is at most 600 s"),
            ("corrupt 0", "at least 1"),
            ("drop now", "no fault is called `drop now`"),
        ] {
            let error = text.parse::<Fault>().unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
