//! What a volume may use, and what it is promised (rules Q1 to Q3). In all of these, 0 means "not set".

use std::fmt;

/// The weight of a volume that has none set.
pub const WEIGHT_DEFAULT: u16 = 100;
/// The highest weight.
pub const WEIGHT_MAX: u16 = 1000;
/// The longest burst.
pub const BURST_SECONDS_MAX: u32 = 86_400;

/// A sustained rate, and a higher one for a while.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rate {
    /// The sustained rate.
    pub per_second: u32,
    /// The rate of a burst.
    pub burst: u32,
    /// How long a burst lasts after a long pause.
    pub burst_seconds: u32,
}

/// The upper bounds. The holder enforces them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rates {
    /// Operations.
    pub iops: Rate,
    /// MiB that are read or written.
    pub mib: Rate,
}

/// A volume's part of a busy device. The device enforces it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Share {
    /// Requests of one block that go before all others, each second.
    pub floor_iops: u32,
    /// Its part of what the floors leave, relative to other volumes.
    pub weight: u16,
}

/// Both.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Qos {
    /// For the holder.
    pub rates: Rates,
    /// For the devices.
    pub share: Share,
}

fn or<T: Default + PartialEq>(own: T, default: T) -> T {
    if own == T::default() { default } else { own }
}

impl Share {
    /// The weight that counts.
    pub fn weight(self) -> u16 {
        or(self.weight, WEIGHT_DEFAULT)
    }
}

impl Qos {
    /// Takes what is not set from `default`. A rate and its burst go together.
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

    /// Checks that the numbers fit together.
    ///
    /// # Errors
    /// What to change, for people.
    pub fn check(self) -> Result<(), String> {
        for (rate, unit) in self.with_units() {
            if (rate.burst, rate.burst_seconds) == (0, 0) {
                continue;
            }
            if !(1..rate.burst).contains(&rate.per_second) {
                return Err(format!(
                    "a burst of {} {unit} needs a limit below it: change one of them",
                    rate.burst
                ));
            }
            if !(1..=BURST_SECONDS_MAX).contains(&rate.burst_seconds) {
                return Err("let a burst last for 1s to 1d".to_string());
            }
        }
        let (limit, floor) = (self.rates.iops.per_second, self.share.floor_iops);
        if (1..floor).contains(&limit) {
            return Err(format!(
                "a floor of {floor} IOPS is above the limit of {limit}: change one of them"
            ));
        }
        if self.share.weight > WEIGHT_MAX {
            return Err(format!("give a weight of 1 to {WEIGHT_MAX}"));
        }
        Ok(())
    }

    fn with_units(self) -> [(Rate, &'static str); 2] {
        [(self.rates.iops, "IOPS"), (self.rates.mib, "MiB/s")]
    }
}

impl fmt::Display for Qos {
    /// As "3000 IOPS (10000 for 30 s), 250 MiB/s, floor 500 IOPS, weight 200", or "none".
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
