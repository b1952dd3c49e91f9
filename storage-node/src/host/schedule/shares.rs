//! The floors and weights of volumes, as their capabilities tell them (rules Q2 and Q3).
//!
//! A floor is the reservation tag of mClock (Gulati et al., OSDI 2010): the time from which the volume's next request
//! goes before all turns. Only such requests advance it, so a volume gets its floor and its part of the rest.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::VolumeId;
use cairn_proto::qos::{Share, WEIGHT_DEFAULT};
use cairn_proto::time::Time;

use crate::host::limits::{FLOOR_CREDIT, Medium, WEIGHT_SCALE};

#[derive(Default)]
pub(super) struct Shares {
    /// The attached volumes that have a share, and their tags.
    volumes: BTreeMap<VolumeId, (Share, Time)>,
    /// Those with a floor that may have waiting requests, by their tags.
    waiting: BTreeSet<(Time, VolumeId)>,
}

impl Shares {
    pub(super) fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    pub(super) fn of(&self, volume: VolumeId) -> Share {
        self.volumes.get(&volume).map(|(share, _)| *share).unwrap_or_default()
    }

    /// A known volume keeps its tag. Otherwise each seal would bring new credit.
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

    /// How much of its turns a request of this cost takes.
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

    /// The volume whose tag has passed longest ago, among those that `may_go`. That is `None` without a request.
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

    /// A request of the volume that was [`due`](Self::due) has gone first.
    pub(super) fn advance(&mut self, now: Time, volume: VolumeId, cost: u64, medium: Medium) {
        let (share, tag) = self.volumes.get_mut(&volume).expect("it was due");
        let from = tag
            .as_nanos()
            .max(now.as_nanos().saturating_sub(FLOOR_CREDIT.as_nanos() as u64));
        *tag = Time::from_nanos(from + cost * 1_000_000_000 / (medium.cost(1) * u64::from(share.floor_iops)));
        self.waiting.insert((*tag, volume));
    }
}
