//! Quality-of-service settings of a volume: rate limits, guaranteed IOPS and weight (rules Q1 to Q3). In every field, 0
//! means "not set".

use std::fmt;

/// Scheduling weight (relative share of a busy device) of a volume for which none is set.
pub const WEIGHT_DEFAULT: u16 = 100;
/// Maximum scheduling weight, a volume's relative share of a busy device.
pub const WEIGHT_MAX: u16 = 1000;
/// Maximum configurable duration of a burst.
pub const BURST_SECONDS_MAX: u32 = 86_400;

/// A rate limit: a sustained rate, plus a higher rate allowed for short bursts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rate {
    /// Sustained rate, in units per second.
    pub per_second: u32,
    /// Rate during a burst, in units per second.
    pub burst: u32,
    /// Duration for which the burst rate is available after a long idle period.
    pub burst_seconds: u32,
}

/// A volume's rate limits, enforced by the client that has the volume attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rates {
    /// Limit on operations per second.
    pub iops: Rate,
    /// Limit on MiB read or written per second.
    pub mib: Rate,
}

/// A volume's share of a busy device, enforced by the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Share {
    /// Guaranteed IOPS: the number of single-block requests per second that are scheduled ahead of all others.
    pub floor_iops: u32,
    /// Relative share of the capacity that remains after all volumes' guaranteed IOPS.
    pub weight: u16,
}

/// All quality-of-service settings of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Qos {
    /// Rate limits, enforced by the client that has the volume attached.
    pub rates: Rates,
    /// Guaranteed IOPS and relative share of a busy device (weight), enforced by the devices.
    pub share: Share,
}

fn or<T: Default + PartialEq>(own: T, default: T) -> T {
    if own == T::default() { default } else { own }
}

impl Share {
    /// Returns the volume's scheduling weight (its relative share of a busy device), or `WEIGHT_DEFAULT` if none is
    /// set.
    pub fn weight(self) -> u16 {
        or(self.weight, WEIGHT_DEFAULT)
    }
}

impl Qos {
    /// Fills unset values from `default`. A rate and its burst are taken together, never mixed.
    #[must_use]
    pub fn or(self, default: Qos) -> Qos {
        Qos {
            rates: Rates {
                iops: or(self.rates.iops, default.rates.iops),
                mib: or(self.rates.mib, default.rates.mib),
            },
            share: Share {
                floor_iops: or(self.share.floor_iops, default.share.floor_iops),
                weight: or(self.share.weight, default.share.weight),
            },
        }
    }

    /// Validates that the settings are consistent.
    ///
    /// # Errors
    /// A human-readable message that says what to change.
    pub fn check(self) -> Result<(), String> {
        for (rate, unit) in self.with_units() {
            if (rate.burst, rate.burst_seconds) == (0, 0) {
                continue;
            }
            if !(1..rate.burst).contains(&rate.per_second) {
                return Err(format!(
                    "a burst rate of {} {unit} requires a sustained limit that is lower: change the burst rate or \
                     the limit",
                    rate.burst
                ));
            }
            if !(1..=BURST_SECONDS_MAX).contains(&rate.burst_seconds) {
                return Err("the burst duration must be between 1s and 1d".to_string());
            }
        }
        let limit = self.rates.iops.per_second;
        let floor = self.share.floor_iops;
        if (1..floor).contains(&limit) {
            return Err(format!(
                "the guaranteed minimum (floor) of {floor} IOPS is above the limit of {limit} IOPS: change one of them"
            ));
        }
        if self.share.weight > WEIGHT_MAX {
            return Err(format!("the QoS weight must be between 1 and {WEIGHT_MAX}"));
        }
        Ok(())
    }

    fn with_units(self) -> [(Rate, &'static str); 2] {
        [(self.rates.iops, "IOPS"), (self.rates.mib, "MiB/s")]
    }
}

impl fmt::Display for Qos {
    /// Formats like "3000 IOPS (10000 for 30 s), 250 MiB/s, floor 500 IOPS, weight 200", or "none".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rates = self.with_units().into_iter().filter(|(rate, _)| rate.per_second > 0);
        let mut parts = Vec::from_iter(rates.map(|(rate, unit)| match rate.burst {
            0 => format!("{} {unit}", rate.per_second),
            burst => format!("{} {unit} ({burst} for {} s)", rate.per_second, rate.burst_seconds),
        }));
        let Share { floor_iops, weight } = self.share;
        parts.extend((floor_iops > 0).then(|| format!("floor {floor_iops} IOPS")));
        parts.extend((weight > 0).then(|| format!("weight {weight}")));
        f.write_str(or(&parts.join(", ")[..], "none"))
    }
}
