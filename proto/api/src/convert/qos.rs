//! Protobuf conversions for a volume's QoS settings: rate limits, guaranteed IOPS (floor) and scheduling weight.

use cairn_proto::qos::{Qos, Rate, Rates, Share};

use crate::admin::{Burst, Limits};

impl Limits {
    /// Converts QoS settings to their protobuf message. `None` if all settings are at their defaults.
    pub fn of(qos: Qos) -> Option<Limits> {
        let set = |number: u32| (number > 0).then_some(number);
        let burst = |it: Rate| {
            set(it.burst).map(|rate| Burst {
                rate,
                seconds: it.burst_seconds,
            })
        };
        (qos != Qos::default()).then(|| Limits {
            iops: set(qos.rates.iops.per_second),
            iops_burst: burst(qos.rates.iops),
            mib_per_second: set(qos.rates.mib.per_second),
            mib_burst: burst(qos.rates.mib),
            floor_iops: set(qos.share.floor_iops),
            weight: set(qos.share.weight.into()),
        })
    }

    /// Returns `old` with every field that is set in `self` overridden. Does not validate the result.
    pub fn applied_to(self, old: Qos) -> Qos {
        let rate = |per_second: Option<u32>, burst: Option<Burst>, old: Rate| {
            let old = if per_second == Some(0) { Rate::default() } else { old };
            Rate {
                per_second: per_second.unwrap_or(old.per_second),
                burst: burst.map_or(old.burst, |it| it.rate),
                burst_seconds: burst.map_or(old.burst_seconds, |it| it.seconds),
            }
        };
        Qos {
            rates: Rates {
                iops: rate(self.iops, self.iops_burst, old.rates.iops),
                mib: rate(self.mib_per_second, self.mib_burst, old.rates.mib),
            },
            share: Share {
                floor_iops: self.floor_iops.unwrap_or(old.share.floor_iops),
                weight: self
                    .weight
                    .map_or(old.share.weight, |it| it.try_into().unwrap_or(u16::MAX)),
            },
        }
    }
}

impl From<Limits> for Qos {
    fn from(limits: Limits) -> Qos {
        limits.applied_to(Qos::default())
    }
}
