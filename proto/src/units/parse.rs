//! Parses byte sizes from text. The arithmetic is exact: a size is never rounded.

use std::fmt;

use super::ByteSize;
use crate::limits::SECTOR_BYTES;

/// Error: the text is not a valid byte size.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParseByteSizeError {
    text: String,
    /// Set if the text is a valid number but not a whole number of bytes: the value rounded down.
    rounded_bytes: Option<u64>,
}

impl fmt::Display for ParseByteSizeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = &self.text;
        match self.rounded_bytes {
            Some(bytes) => write!(
                f,
                "`{text}` is not a whole number of bytes: use {}",
                nearest_sizes(bytes)
            ),
            None => write!(
                f,
                "`{text}` is not a valid size: use a number with a binary unit (powers of 1024), such as 512M, 10Gi \
                 or 1.5TiB"
            ),
        }
    }
}

impl std::error::Error for ParseByteSizeError {}

/// Formats the multiples of 512 on either side of `bytes`, like "512 or 1024", as suggestions in an error message. Zero
/// is omitted.
pub fn nearest_sizes(bytes: u64) -> String {
    let sector = SECTOR_BYTES as u128;
    match u128::from(bytes) / sector * sector {
        0 => sector.to_string(),
        below => format!("{below} or {}", below + sector),
    }
}

impl std::str::FromStr for ByteSize {
    type Err = ParseByteSizeError;

    fn from_str(text: &str) -> Result<ByteSize, ParseByteSizeError> {
        let error = |rounded_bytes| ParseByteSizeError {
            text: text.to_string(),
            rounded_bytes,
        };
        let (numerator, denominator) = fraction(&text.trim().to_ascii_lowercase()).ok_or_else(|| error(None))?;
        let bytes = u64::try_from(numerator / denominator).map_err(|_| error(None))?;
        match numerator % denominator {
            0 => Ok(ByteSize(bytes)),
            _ => Err(error(Some(bytes))),
        }
    }
}

/// Parses a lower-case size into an exact number of bytes, as numerator and denominator.
fn fraction(text: &str) -> Option<(u128, u128)> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let (number, suffix) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(text.len()),
    );
    let (integer, decimals) = number.split_once('.').unwrap_or((number, ""));
    let decimals = decimals.trim_end_matches('0');
    let digits: u128 = format!("{integer}{decimals}").parse().ok()?;
    let (unit, exponent) = match suffix.strip_prefix('e').map(str::parse::<i32>) {
        Some(Ok(exponent)) => (1, exponent),
        _ => (unit(suffix.trim_start())?, 0),
    };
    let exponent = exponent.checked_sub(decimals.len().try_into().ok()?)?;
    let scaled = digits.checked_mul(unit)?;
    let power = 10u128.checked_pow(exponent.unsigned_abs())?;
    Some(if exponent < 0 {
        (scaled, power)
    } else {
        (scaled.checked_mul(power)?, 1)
    })
}

/// Returns the number of bytes in a unit such as `g`, `gi`, `gb` or `gib`.
fn unit(name: &str) -> Option<u128> {
    match name.strip_suffix('b').unwrap_or(name).as_bytes() {
        [] => Some(1),
        [prefix] | [prefix, b'i'] => Some(1024 << (10 * b"kmgtpe".iter().position(|known| known == prefix)?)),
        _ => None,
    }
}
