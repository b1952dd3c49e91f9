//! How full devices and pools are, how much is promised, and when a pool will be full.
//!
//! A *pool* is all devices of one medium.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::DeviceId;
use cairn_proto::units::ByteSize;

use super::Refusal;
use super::command::DeviceReport;
use super::model::{Device, DeviceState, Spread, State};
use super::placement::Site;
use super::profiles::Medium;
use crate::limits::{
    CLOSED_PERCENT, DEFAULT_REPLICAS, FORECAST_DAYS, FORECAST_SLOPES_MIN, FULL_PERCENT, NEARLY_FULL_PERCENT,
    USAGE_DAYS_KEPT,
};

const DAY_MS: u64 = 86_400_000;

/// For each pool, its used bytes at the first report of each Unix day.
pub(crate) type UsageDays = BTreeMap<Option<Medium>, BTreeMap<u64, u64>>;

/// The level of a device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fullness {
    /// It has room.
    Normal,
    /// From [`NEARLY_FULL_PERCENT`] on an operator should know.
    NearlyFull,
    /// From [`CLOSED_PERCENT`] on it gets no new replicas, and replicas leave it.
    Closed,
    /// At [`FULL_PERCENT`] it refuses writes that need new blocks.
    Full,
}

/// `part` of `whole` in percent, rounded to the nearest. So a device that stops a few blocks below a level has reached
/// it.
pub(crate) fn percent(part: u64, whole: u64) -> u64 {
    let halves = u128::from(part) * 200 / u128::from(whole.max(1));
    u64::try_from(halves.div_ceil(2)).unwrap_or(u64::MAX)
}

impl Device {
    /// How full it was at its last report.
    pub fn used_percent(&self) -> u64 {
        percent(self.used_bytes, self.capacity_bytes)
    }

    /// Its level.
    pub fn fullness(&self) -> Fullness {
        match self.used_percent() {
            FULL_PERCENT.. => Fullness::Full,
            CLOSED_PERCENT.. => Fullness::Closed,
            NEARLY_FULL_PERCENT.. => Fullness::NearlyFull,
            _ => Fullness::Normal,
        }
    }

    /// Whether placement and balancing should know of this report at once.
    pub fn is_outdated_by(&self, report: &DeviceReport) -> bool {
        self.used_percent() != percent(report.used_bytes, report.capacity_bytes)
    }
}

/// What a pool has promised to volumes. Both figures count all replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Commitment {
    /// What the volumes take if they are filled.
    pub promised_bytes: u64,
    /// What the devices can hold.
    pub capacity_bytes: u64,
}

impl Commitment {
    /// The part of a volume that has room if all volumes are filled alike.
    pub fn covered_bytes(&self, size_bytes: u64) -> u64 {
        let whole = self.promised_bytes.max(self.capacity_bytes).max(1);
        (u128::from(size_bytes) * u128::from(self.capacity_bytes) / u128::from(whole)) as u64
    }

    /// Whether more is promised than so many percent of the capacity.
    pub fn exceeds(&self, percent: u32) -> bool {
        u128::from(self.promised_bytes) * 100 > u128::from(self.capacity_bytes) * u128::from(percent)
    }
}

/// The promised bytes and the capacity of each pool, so that no creation visits all devices.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Commitments(BTreeMap<Option<Medium>, [i128; 2]>);

impl Commitments {
    /// Takes a device with the bytes promised on it, before and after a change.
    pub(super) fn follow(&mut self, change: [(Option<&Device>, Option<&u128>); 2]) {
        for ((device, promise), sign) in change.into_iter().zip([-1, 1]) {
            let Some(device) = device else { continue };
            let [promised, capacity] = self.0.entry(device.medium()).or_default();
            *promised += sign * promise.map_or(0, |bytes| *bytes as i128);
            *capacity += sign * i128::from(device.capacity_bytes) * i128::from(device.is_in_use());
        }
        self.0.retain(|_, sums| *sums != [0, 0]);
    }
}

/// The space of a pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// `None` for devices whose medium is not known yet.
    pub medium: Option<Medium>,
    /// Of its devices.
    pub capacity_bytes: u64,
    /// Of its devices.
    pub used_bytes: u64,
    /// What guests can still write to volumes with `replicas` replicas.
    pub writable_bytes: u64,
    /// The default, or fewer if the pool has fewer devices.
    pub replicas: u64,
    /// Its fullest device.
    pub fullest: DeviceId,
    /// How many devices are nearly full, or fuller.
    pub nearly_full: u64,
    /// Whether too few failure domains have a device that takes the replicas of a new volume.
    pub is_closed: bool,
}

/// The devices of a pool in one failure domain.
#[derive(Clone, Copy, Default)]
struct Domain {
    /// What they hold when they are full.
    limit_bytes: u64,
    free_bytes: u64,
    is_open: bool,
}

impl State {
    /// What is promised in a pool. Devices of an unknown medium count for each pool.
    pub fn commitment(&self, medium: Option<Medium>) -> Commitment {
        let pools = self.lookup().commitments.0.iter();
        let counted = pools.filter(|(own, _)| medium.zip(**own).is_none_or(|(wanted, own)| wanted == own));
        let sums = counted.fold([0, 0], |sums, (_, it)| [sums[0] + it[0], sums[1] + it[1]]);
        let [promised_bytes, capacity_bytes] = sums.map(|sum| u64::try_from(sum).unwrap_or(u64::MAX));
        Commitment {
            promised_bytes,
            capacity_bytes,
        }
    }

    /// Checks that a pool may promise so many more bytes in each of so many replicas.
    pub(super) fn check_overcommit(&self, medium: Option<Medium>, bytes: u64, replicas: u8) -> Result<(), Refusal> {
        if !self.settings.refuse_overcommit {
            return Ok(());
        }
        let (mut after, allowed) = (self.commitment(medium), self.settings.overcommit_percent);
        after.promised_bytes = after.promised_bytes.saturating_add(bytes * u64::from(replicas));
        if !after.exceeds(allowed) {
            return Ok(());
        }
        let needed = after.promised_bytes.div_ceil(allowed.into()).saturating_mul(100);
        let words = format!(
            "the replicas of all volumes would be promised {}, more than {} times the {} of the devices: add {} of \
             devices, raise the limit with `cairn setting set overcommit FACTOR`, or create, clone or resize with \
             --force",
            ByteSize(after.promised_bytes),
            f64::from(allowed) / 100.0,
            ByteSize(after.capacity_bytes),
            ByteSize(needed.saturating_sub(after.capacity_bytes)),
        );
        Err(Refusal::new(Code::Overcommitted, words))
    }

    /// The space of each pool, without the devices that `is_lost` names. It visits all devices.
    /// `leftover` gives the used bytes that a device is about to free. They count as writable.
    pub fn pools(&self, is_lost: impl Fn(&DeviceId) -> bool, leftover: impl Fn(&DeviceId) -> u64) -> Vec<Pool> {
        let mut by_medium: BTreeMap<Option<Medium>, Vec<(&DeviceId, &Device)>> = BTreeMap::new();
        for (id, device) in &self.devices {
            if device.state == DeviceState::Active && !is_lost(id) {
                by_medium.entry(device.medium()).or_default().push((id, device));
            }
        }
        by_medium
            .values()
            .filter_map(|devices| self.pool(devices, &leftover))
            .collect()
    }

    fn pool(&self, devices: &[(&DeviceId, &Device)], leftover: impl Fn(&DeviceId) -> u64) -> Option<Pool> {
        let sum = |of: fn(&Device) -> u64| devices.iter().map(|(_, it)| of(it)).fold(0, u64::saturating_add);
        let (fullest, device) = devices.iter().max_by_key(|(_, device)| device.used_percent())?;
        let (domains, used_bytes) = (self.domains(devices), sum(|it| it.used_bytes));
        let replicas = (domains.len() as u64).clamp(1, DEFAULT_REPLICAS.into());
        let fitting = |room: fn(&Domain) -> u64| fitting(domains.iter().map(room).collect(), replicas);
        let kept = devices
            .iter()
            .map(|(id, it)| it.used_bytes.saturating_sub(leftover(id)));
        let after_moves = fitting(|it| it.limit_bytes).saturating_sub(kept.fold(0, u64::saturating_add) / replicas);
        let is_draining = self.is_any_draining(devices);
        Some(Pool {
            medium: device.medium(),
            capacity_bytes: sum(|it| it.capacity_bytes),
            used_bytes,
            // Replicas that leave a drained device take some of the free space.
            writable_bytes: after_moves.max(if is_draining { 0 } else { fitting(|it| it.free_bytes) }),
            replicas,
            fullest: **fullest,
            nearly_full: sum(|it| u64::from(it.fullness() >= Fullness::NearlyFull)),
            is_closed: device.fullness() >= Fullness::Closed
                && (domains.iter().filter(|it| it.is_open).count() as u64) < replicas,
        })
    }

    fn is_any_draining(&self, devices: &[(&DeviceId, &Device)]) -> bool {
        devices.iter().any(|(_, device)| device.life.draining.is_some())
            || self.nodes.values().any(|node| node.draining.is_some())
    }

    /// The widest kind of failure domain of which the pool has one for each replica. Placement uses that kind, and
    /// balancing keeps it.
    fn domains(&self, devices: &[(&DeviceId, &Device)]) -> Vec<Domain> {
        let usable = Vec::from_iter(devices.iter().filter_map(|(id, device)| {
            let node = self.nodes.get(&device.node)?;
            let stays = node.draining.is_none() && device.life.draining.is_none();
            stays.then(|| (Site::of_device(id, device, node), *device))
        }));
        let mut domains: BTreeMap<Site<'_>, Domain> = BTreeMap::new();
        for spread in [Spread::Room, Spread::Rack, Spread::Host, Spread::Device] {
            domains.clear();
            for (site, device) in &usable {
                let limit = match device.weight() {
                    0 => device.used_bytes,
                    _ => device.capacity_bytes / 100 * FULL_PERCENT,
                };
                let domain = domains.entry(site.domain(spread)).or_default();
                domain.limit_bytes = domain.limit_bytes.saturating_add(limit);
                domain.free_bytes = limit
                    .saturating_sub(device.used_bytes)
                    .saturating_add(domain.free_bytes);
                domain.is_open |= device.fullness() < Fullness::Closed;
            }
            if domains.len() >= DEFAULT_REPLICAS.into() {
                break;
            }
        }
        domains.into_values().collect()
    }

    /// Notes the use of each pool, if this is the first report of its day.
    pub(super) fn sample_usage(&mut self, time_ms: u64) {
        let today = time_ms / DAY_MS;
        if self.usage_days.values().any(|days| days.contains_key(&today)) {
            return;
        }
        for device in self.devices.values().filter(|device| device.is_in_use()) {
            let sum = self
                .usage_days
                .entry(device.medium())
                .or_default()
                .entry(today)
                .or_default();
            *sum = sum.saturating_add(device.used_bytes);
        }
        for days in self.usage_days.values_mut() {
            // A later day comes from a wrong clock.
            days.retain(|day, _| *day <= today && today - day < USAGE_DAYS_KEPT);
        }
    }

    /// In how many days the pool is full, by the median of its daily growth. So a single import does not count.
    /// `None` if it does not grow, or if there are too few samples.
    pub fn days_until_full(&self, pool: &Pool, unix_ms: u64) -> Option<u64> {
        let today = unix_ms / DAY_MS;
        let days = self.usage_days.get(&pool.medium)?;
        let recent = days.range(today.saturating_sub(FORECAST_DAYS)..=today);
        let pairs = recent.clone().zip(recent.skip(1));
        let mut slopes = Vec::from_iter(pairs.map(|(a, b)| b.1.saturating_sub(*a.1) / (b.0 - a.0)));
        slopes.sort_unstable();
        let median = (slopes.len() >= FORECAST_SLOPES_MIN).then(|| slopes[(slopes.len() - 1) / 2])?;
        pool.writable_bytes.saturating_mul(pool.replicas).checked_div(median)
    }
}

/// The most data of which so many replicas fit into these failure domains. A domain takes one replica at the most, so
/// the surplus of a large one is of no use.
fn fitting(mut rooms: Vec<u64>, replicas: u64) -> u64 {
    rooms.sort_unstable();
    let (mut rest, mut most) = (rooms.iter().copied().fold(0, u64::saturating_add), u64::MAX);
    for left in (1..=replicas).rev() {
        most = most.min(rest / left);
        rest = rest.saturating_sub(rooms.pop().unwrap_or(0));
    }
    most
}
