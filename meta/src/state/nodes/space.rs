//! Space accounting: how full devices and pools are, how much space is promised to volumes, and when a pool will be
//! full.
//!
//! A *pool* is the set of all devices with the same storage medium.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::DeviceId;
use cairn_proto::units::ByteSize;

use crate::limits::{
    CLOSED_PERCENT, DEFAULT_REPLICAS, FORECAST_DAYS, FORECAST_SLOPES_MIN, FULL_DEVICE_ABSENCE_MS, FULL_PERCENT,
    NEARLY_FULL_PERCENT, USAGE_DAYS_KEPT,
};
use crate::state::Refusal;
use crate::state::command::DeviceReport;
use crate::state::model::{Device, DeviceState, Spread, State};
use crate::state::placement::Site;
use crate::state::policy::profiles::Medium;

const DAY_MS: u64 = 86_400_000;

/// Usage history for forecasting when devices will be full: maps each storage medium and day (counted from the Unix
/// epoch) to the bytes used on all devices of that medium at the day's first report.
pub(crate) type UsageDays = BTreeMap<Option<Medium>, BTreeMap<u64, u64>>;

/// Classification of how full a device is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fullness {
    /// The device has enough free space.
    Normal,
    /// At least [`NEARLY_FULL_PERCENT`] full: an operator should be warned.
    NearlyFull,
    /// At least [`CLOSED_PERCENT`] full: the device gets no new replicas, and existing ones are moved away.
    Closed,
    /// At least [`FULL_PERCENT`] full: the device refuses writes that need new blocks.
    Full,
}

/// Returns `part` as a percentage of `total`, rounded to the nearest integer. So a device that stops a few blocks short
/// of a threshold counts as having reached it.
pub(crate) fn percent(part: u64, total: u64) -> u64 {
    let halves = u128::from(part) * 200 / u128::from(total.max(1));
    u64::try_from(halves.div_ceil(2)).unwrap_or(u64::MAX)
}

impl Device {
    /// Returns the percentage of the device's capacity that was in use at its last report.
    pub fn used_percent(&self) -> u64 {
        percent(self.used_bytes, self.capacity_bytes)
    }

    /// Classifies how full the device was at its last report.
    pub fn fullness(&self) -> Fullness {
        match self.used_percent() {
            FULL_PERCENT.. => Fullness::Full,
            CLOSED_PERCENT.. => Fullness::Closed,
            NEARLY_FULL_PERCENT.. => Fullness::NearlyFull,
            _ => Fullness::Normal,
        }
    }

    /// Returns whether `report` changes the device's used percentage, or shows that the device has grown, so that
    /// placement and balancing should learn of it immediately.
    pub fn is_outdated_by(&self, report: &DeviceReport) -> bool {
        let added = report.capacity_bytes.saturating_sub(self.capacity_bytes);
        let has_grown = added > (self.capacity_bytes / 100).max(crate::limits::CAPACITY_NOISE_BYTES);
        has_grown || self.used_percent() != percent(report.used_bytes, report.capacity_bytes)
    }
}

/// Thin-provisioning totals of a pool (all devices of one storage medium): the space that its volumes would take if
/// completely written, and its capacity. Both figures count all replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Commitment {
    /// Bytes that the pool's volumes would take if they were completely written.
    pub promised_bytes: u64,
    /// Total capacity of the pool's devices in bytes.
    pub capacity_bytes: u64,
}

impl Commitment {
    /// Returns how many bytes of a thin-provisioned volume of `size_bytes` are backed by real capacity, assuming that
    /// all volumes in the pool fill up in the same proportion.
    pub fn covered_bytes(&self, size_bytes: u64) -> u64 {
        let total = self.promised_bytes.max(self.capacity_bytes).max(1);
        (u128::from(size_bytes) * u128::from(self.capacity_bytes) / u128::from(total)) as u64
    }

    /// Returns whether the space that the pool's volumes would take if completely written exceeds `percent` % of its
    /// capacity.
    pub fn exceeds(&self, percent: u32) -> bool {
        u128::from(self.promised_bytes) * 100 > u128::from(self.capacity_bytes) * u128::from(percent)
    }
}

/// Running totals for each storage medium: the bytes that its volumes would take if completely written, and the
/// capacity of its devices. Kept so that the overcommit check for a new volume need not scan all devices.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Commitments(BTreeMap<Option<Medium>, [i128; 2]>);

impl Commitments {
    /// Updates the overcommit totals for one changed device. `change` holds the device and the bytes that its replicas
    /// would take if completely written, before and after the change.
    pub(in crate::state) fn apply_change(&mut self, change: [(Option<&Device>, Option<&u128>); 2]) {
        for ((device, promise), sign) in change.into_iter().zip([-1, 1]) {
            let Some(device) = device else { continue };
            let [promised, capacity] = self.0.entry(device.medium()).or_default();
            *promised += sign * promise.map_or(0, |bytes| *bytes as i128);
            *capacity += sign * i128::from(device.capacity_bytes) * i128::from(device.is_in_use());
        }
        self.0.retain(|_, sums| *sums != [0, 0]);
    }
}

/// Space summary of a pool: all devices with the same storage medium.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// Storage medium of the pool; `None` for devices whose medium is not known yet.
    pub medium: Option<Medium>,
    /// Total capacity of the pool's devices in bytes.
    pub capacity_bytes: u64,
    /// Total bytes in use on the pool's devices.
    pub used_bytes: u64,
    /// Used percentage of the devices that are up. No replica can move to the free space of the others.
    pub up_used_percent: u64,
    /// Bytes of user data that can still be written to the pool, assuming that each byte is stored `replicas` times.
    pub writable_bytes: u64,
    /// Replica count assumed for `writable_bytes`: the default, or fewer if the pool has fewer devices.
    pub replicas: u64,
    /// The device with the highest used percentage in the pool. One that has been down for `FULL_DEVICE_ABSENCE_MS`
    /// counts only if all are.
    pub fullest: DeviceId,
    /// Number of devices that are at least `Fullness::NearlyFull`, without those that have been down for so long.
    pub nearly_full: u64,
    /// Whether the pool is too full for a new volume: too few failure domains have a device that accepts new replicas.
    pub is_closed: bool,
}

/// Space totals of a pool's devices within one failure domain.
#[derive(Clone, Copy, Default)]
struct Domain {
    /// Bytes that the domain's devices hold when they reach their fill limit.
    limit_bytes: u64,
    free_bytes: u64,
    is_open: bool,
}

impl State {
    /// Returns the space that the volumes on devices of `medium` would take if completely written, and the capacity of
    /// those devices. Devices of unknown medium count towards every medium.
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

    /// Checks that the devices of `medium` stay within the thin-provisioning overcommit limit if a volume with
    /// `replicas` replicas is created with, or grown by, `bytes`.
    pub(in crate::state) fn check_overcommit(
        &self,
        medium: Option<Medium>,
        bytes: u64,
        replicas: u8,
    ) -> Result<(), Refusal> {
        if !self.settings.refuse_overcommit {
            return Ok(());
        }
        let mut after = self.commitment(medium);
        let allowed = self.settings.overcommit_percent;
        after.promised_bytes = after.promised_bytes.saturating_add(bytes * u64::from(replicas));
        if !after.exceeds(allowed) {
            return Ok(());
        }
        let needed = after.promised_bytes.div_ceil(allowed.into()).saturating_mul(100);
        let message = format!(
            "overcommit limit exceeded: the replicas of all volumes would total {} of provisioned space, more than \
             {} times the device capacity of {}: add {} of devices, raise the limit with `cairn setting set \
             overcommit FACTOR`, or create, clone or resize with --force",
            ByteSize(after.promised_bytes),
            f64::from(allowed) / 100.0,
            ByteSize(after.capacity_bytes),
            ByteSize(needed.saturating_sub(after.capacity_bytes)),
        );
        Err(Refusal::new(Code::Overcommitted, message))
    }

    /// Returns a space summary of each pool (the devices of one storage medium), excluding devices for which `is_lost`
    /// is true. Scans all devices. `leftover` gives the used bytes that a device is about to free, which count as
    /// writable.
    pub fn pools(&self, is_lost: impl Fn(&DeviceId) -> bool, leftover: impl Fn(&DeviceId) -> u64) -> Vec<Pool> {
        self.pools_up_to(FULL_PERCENT, is_lost, leftover)
    }

    /// Like [`pools`](Self::pools), for a writer that may fill each device to `fill_percent`.
    pub(super) fn pools_up_to(
        &self,
        fill_percent: u64,
        is_lost: impl Fn(&DeviceId) -> bool,
        leftover: impl Fn(&DeviceId) -> u64,
    ) -> Vec<Pool> {
        let mut by_medium: BTreeMap<Option<Medium>, Vec<(&DeviceId, &Device)>> = BTreeMap::new();
        for (id, device) in &self.devices {
            if device.state == DeviceState::Active && !is_lost(id) {
                by_medium.entry(device.medium()).or_default().push((id, device));
            }
        }
        by_medium
            .values()
            .filter_map(|devices| self.pool(devices, fill_percent, &leftover))
            .collect()
    }

    fn pool(
        &self,
        devices: &[(&DeviceId, &Device)],
        fill_percent: u64,
        leftover: impl Fn(&DeviceId) -> u64,
    ) -> Option<Pool> {
        let sum = |of: fn(&Device) -> u64| devices.iter().map(|(_, it)| of(it)).fold(0, u64::saturating_add);
        // A device that stays down blocks no write by being full, and no deletion can free space on it.
        let is_present = |it: &Device| !it.unresponsive || it.attributes.absent_ms < FULL_DEVICE_ABSENCE_MS;
        let (fullest, device) = devices
            .iter()
            .max_by_key(|(_, it)| (is_present(it), it.used_percent()))?;
        let is_nearly_full = |it: &Device| is_present(it) && it.fullness() >= Fullness::NearlyFull;
        let domains = self.domains(devices, fill_percent);
        let used_bytes = sum(|it| it.used_bytes);
        let replicas = (domains.len() as u64).clamp(1, DEFAULT_REPLICAS.into());
        let fitting = |room: fn(&Domain) -> u64| fitting(domains.iter().map(room).collect(), replicas);
        let kept = devices
            .iter()
            .map(|(id, it)| it.used_bytes.saturating_sub(leftover(id)));
        let after_moves = fitting(|it| it.limit_bytes).saturating_sub(kept.fold(0, u64::saturating_add) / replicas);
        let is_draining = self.is_any_draining(devices);
        let up_used_percent = percent(
            sum(|it| if it.unresponsive { 0 } else { it.used_bytes }),
            sum(|it| if it.unresponsive { 0 } else { it.capacity_bytes }),
        );
        Some(Pool {
            medium: device.medium(),
            capacity_bytes: sum(|it| it.capacity_bytes),
            used_bytes,
            up_used_percent,
            // Replicas moving off a draining device will consume some of the free space.
            writable_bytes: after_moves.max(if is_draining { 0 } else { fitting(|it| it.free_bytes) }),
            replicas,
            fullest: **fullest,
            nearly_full: devices.iter().filter(|(_, it)| is_nearly_full(it)).count() as u64,
            is_closed: device.fullness() >= Fullness::Closed
                && (domains.iter().filter(|it| it.is_open).count() as u64) < replicas,
        })
    }

    fn is_any_draining(&self, devices: &[(&DeviceId, &Device)]) -> bool {
        devices.iter().any(|(_, device)| device.attributes.draining.is_some())
            || self.nodes.values().any(|node| node.draining.is_some())
    }

    /// Sums up the space of `devices` by failure domain. Uses the widest level (room, rack, host or device) that has
    /// enough domains for the default replica count, because placement spreads replicas at that level and balancing
    /// preserves it.
    fn domains(&self, devices: &[(&DeviceId, &Device)], fill_percent: u64) -> Vec<Domain> {
        let usable = Vec::from_iter(devices.iter().filter_map(|(id, device)| {
            let node = self.nodes.get(&device.node)?;
            let stays = node.draining.is_none() && device.attributes.draining.is_none();
            stays.then(|| (Site::of_device(id, device, node), *device))
        }));
        let mut domains: BTreeMap<Site<'_>, Domain> = BTreeMap::new();
        for spread in [Spread::Room, Spread::Rack, Spread::Host, Spread::Device] {
            domains.clear();
            for (site, device) in &usable {
                let limit = match device.weight() {
                    0 => device.used_bytes,
                    _ => device.capacity_bytes / 100 * fill_percent,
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

    /// Records the bytes used on the devices of each storage medium, for the forecast of when they will be full. Does
    /// nothing if today's sample has already been taken.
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
            // Also drop samples dated in the future, which come from a wrong clock.
            days.retain(|day, _| *day <= today && today - day < USAGE_DAYS_KEPT);
        }
    }

    /// Estimates the number of days until `pool` is full. Uses the median daily growth, so that a single import does
    /// not distort the result. Returns `None` if the pool is not growing, or there are too few samples.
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

/// Returns the maximum bytes of volume data that can be stored with `replicas` replicas, given the available bytes of
/// each failure domain in `rooms`. Each domain holds at most one replica of any data, so the surplus of a large domain
/// is unusable.
fn fitting(mut rooms: Vec<u64>, replicas: u64) -> u64 {
    rooms.sort_unstable();
    let mut rest = rooms.iter().copied().fold(0, u64::saturating_add);
    let mut most = u64::MAX;
    for left in (1..=replicas).rev() {
        most = most.min(rest / left);
        rest = rest.saturating_sub(rooms.pop().unwrap_or(0));
    }
    most
}
