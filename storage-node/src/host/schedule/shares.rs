//! The floors (guaranteed IOPS) and weights of volumes, as given in their capabilities (rules Q2 and Q3).
//!
//! A floor is implemented with the reservation tag of mClock (Gulati et al., OSDI 2010): the time from which the
//! volume's next request bypasses the round robin. Only such requests advance the tag, so a volume gets its floor plus
//! its share of the remaining capacity.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::VolumeId;
use cairn_proto::qos::{Share, WEIGHT_DEFAULT};
use cairn_proto::time::Time;

use crate::host::limits::{FLOOR_CREDIT, Medium, WEIGHT_SCALE};

#[derive(Default)]
pub(super) struct Shares {
    /// For each attached volume with guaranteed IOPS or a scheduling weight: those settings, and the time from which
    /// its next request is due under the guarantee (mClock's reservation tag).
    volumes: BTreeMap<VolumeId, (Share, Time)>,
    /// Volumes with guaranteed IOPS that may have queued requests, ordered by the time at which their next request is
    /// due under the guarantee.
    waiting: BTreeSet<(Time, VolumeId)>,
}

impl Shares {
    pub(super) fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    pub(super) fn of(&self, volume: VolumeId) -> Share {
        self.volumes.get(&volume).map(|(share, _)| *share).unwrap_or_default()
    }

    /// Sets the guaranteed IOPS and scheduling weight of `volume`. A known volume keeps the time at which its next
    /// guaranteed request is due; otherwise a client could exceed its guaranteed rate by attaching repeatedly.
    pub(super) fn set(&mut self, now: Time, volume: VolumeId, share: Share) {
        if share != self.of(volume) {
            let (known, tag) = self.volumes.entry(volume).or_insert((share, now));
            *known = share;
            self.waiting.remove(&(*tag, volume));
            self.note_waiting(volume);
        }
    }

    pub(super) fn retain(&mut self, is_attached: impl Fn(&VolumeId) -> bool) {
        self.volumes
            .retain(|volume, (share, _)| *share != Share::default() && is_attached(volume));
        self.waiting.retain(|(_, volume)| self.volumes.contains_key(volume));
    }

    /// Returns how much of its round-robin turn `volume` uses up with a request of `cost` (estimated device time). A
    /// volume with a higher scheduling weight is charged less, and so gets more of the device.
    pub(super) fn charge(&self, volume: VolumeId, cost: u64) -> u64 {
        match self.is_empty() {
            true => cost,
            false => cost * WEIGHT_SCALE * u64::from(WEIGHT_DEFAULT) / u64::from(self.of(volume).weight()),
        }
    }

    pub(super) fn note_waiting(&mut self, volume: VolumeId) {
        if let Some((_, tag)) = self.volumes.get(&volume).filter(|(share, _)| share.floor_iops > 0) {
            self.waiting.insert((*tag, volume));
        }
    }

    /// Returns the volume that is furthest behind its guaranteed IOPS, among those that can submit a request now.
    /// `may_go` reports whether a volume's first queued request may be submitted, or `None` if it has none.
    pub(super) fn due(&mut self, now: Time, may_go: impl Fn(VolumeId) -> Option<bool>) -> Option<VolumeId> {
        loop {
            let mut passed = self.waiting.iter().take_while(|(tag, _)| *tag <= now);
            let (tag, volume) = *passed.find(|(_, volume)| may_go(*volume) != Some(false))?;
            self.waiting.remove(&(tag, volume));
            if may_go(volume).is_some() {
                return Some(volume);
            }
        }
    }

    /// Charges a dequeued request of `cost` (estimated device time) against the guaranteed IOPS of `volume`, which
    /// [`due`](Self::due) returned. This postpones the time at which the volume's next guaranteed request is due.
    pub(super) fn advance(&mut self, now: Time, volume: VolumeId, cost: u64, medium: Medium) {
        let (share, tag) = self.volumes.get_mut(&volume).expect("it was due");
        let from = tag
            .as_nanos()
            .max(now.as_nanos().saturating_sub(FLOOR_CREDIT.as_nanos() as u64));
        *tag = Time::from_nanos(from + cost * 1_000_000_000 / (medium.cost(1) * u64::from(share.floor_iops)));
        self.waiting.insert((*tag, volume));
    }
}
