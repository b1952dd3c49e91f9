//! Fencing rules that a device enforces for each volume: which generation it serves (rules 3 and 5), how long an older
//! holder may still read under its lease (rule 8), and when a new holder's seal may be acknowledged.
//!
//! A generation goes through three steps on a device:
//!
//! 1. **seen**: a seal with a valid capability has arrived. From here on every lower generation is rejected.
//! 2. **durable**: the generation survives a power loss.
//! 3. **open**: every read grant of lower generations has expired or was released, and every write accepted under one
//!    has finished. Only now is the seal acknowledged, and requests of the generation are served.
//!
//! Accepted writes must finish before the seal is acknowledged. Otherwise, with holders H1, H2, H3 and devices a, b:
//!
//! 1. H1 (generation 1) sends write `v`; a and b accept it, but neither has made it durable.
//! 2. H2 (generation 2) seals a and b. Both seals are durable and acknowledged before `v` is.
//! 3. H2 lists the replicas: neither a nor b reports `v`, so H2 takes the old value as current and serves it to its
//!    guest.
//! 4. `v` becomes durable on a and b. Both respond to H1 (or H3 later finds `v` there): a write that H2's read did not
//!    see has appeared, and an older holder's write is acknowledged after H2's first operation.
//!
//! With the wait, every write that a device reports to H1 as durable was durable before the device acknowledged H2's
//! seal. H2's listing therefore finds it, and even a long-delayed acknowledgement refers to a write that is part of
//! H2's initial state.

mod fence;
mod grants;

use std::collections::BTreeMap;
use std::time::Duration;

pub use fence::{Fence, Refusal, SealStep};
pub use grants::ReadGrants;

use crate::ids::{Generation, VolumeId};
use crate::message::Holder;
use crate::planted::Planted;
use crate::time::Time;

/// Result of checking whether a device can confirm to a volume's new writer that all earlier writers are fenced, with
/// the reason if it can't.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenStatus {
    /// All earlier writers of the volume are fenced. The new writer's `Seal` request can be acknowledged, and its I/O
    /// is served from now on.
    Open,
    /// The new writer must wait, because its fencing token has not been stored durably yet.
    NotDurable,
    /// The volume's new writer must wait, because this number of requests accepted from an earlier writer are still in
    /// flight.
    InFlight(u32),
    /// The volume's new writer must wait, because an earlier writer's read lease is valid until the given time.
    Granted(Time),
    /// The device has seen the given higher fencing token, so an even newer writer has taken over the volume.
    Fenced(Generation),
}

/// Fencing state of one device: the recorded fencing tokens, read leases and in-flight writes of every volume it has
/// ever seen.
#[derive(Clone, Debug)]
pub struct ReplicaRules {
    grants: ReadGrants,
    volumes: BTreeMap<VolumeId, VolumeRules>,
    planted: Planted,
}

#[derive(Clone, Debug, Default)]
struct VolumeRules {
    fence: Fence,
    /// Number of the volume's accepted requests that are still in flight, and the fencing token that they all carry. A
    /// new writer must wait for them to finish.
    accepted: (u32, Generation),
}

impl ReplicaRules {
    /// Creates the fencing state for a device that starts at `now`; `recovered` lists the fencing token stored for each
    /// volume. The device can't know which read leases it gave before it stopped, so it accepts no writer for these
    /// volumes until the lease duration `grant` has passed. Other volumes had no lease, and need not wait.
    pub fn new(
        now: Time,
        grant: Duration,
        recovered: impl IntoIterator<Item = (VolumeId, Generation)>,
    ) -> ReplicaRules {
        let mut rules = ReplicaRules {
            grants: ReadGrants::new(grant),
            volumes: BTreeMap::new(),
            planted: Planted::Nothing,
        };
        for (volume, generation) in recovered {
            let fence = Fence::recovered(generation);
            let accepted = (0, Generation::NONE);
            rules.volumes.insert(volume, VolumeRules { fence, accepted });
            rules.grants.assume(now, volume);
        }
        rules
    }

    /// Enables a planted bug, for testing.
    pub fn plant(&mut self, planted: Planted) {
        self.planted = planted;
    }

    /// Checks that a request from the client `holder` may be served: its fencing token must be exactly the one that the
    /// device currently serves for the volume (rules 3 and 5).
    ///
    /// # Errors
    /// The device has seen a higher token, or has not acknowledged the `Seal` request that registers this one.
    pub fn admit(&self, holder: Holder) -> Result<(), Refusal> {
        match self.volumes.get(&holder.volume) {
            Some(rules) => rules.fence.admit(holder.generation),
            None => Err(Refusal::NotSealed),
        }
    }

    /// Returns the highest fencing token that the device has seen for `volume`, or `Generation::NONE`.
    pub fn seen(&self, volume: VolumeId) -> Generation {
        self.volumes
            .get(&volume)
            .map_or(Generation::NONE, |rules| rules.fence.seen())
    }

    /// Forgets the fencing token of each idle volume that `is_stored` denies, as a restart of the device would.
    pub fn forget_removed_seals(&mut self, is_stored: impl Fn(VolumeId) -> bool) {
        self.volumes.retain(|volume, rules| {
            is_stored(*volume) || rules.accepted.0 > 0 || rules.fence.seen() != rules.fence.durable()
        });
    }

    /// Processes the request of the client `holder` to record its fencing token and reject all lower ones, and returns
    /// the device's next step. The caller must have verified that the request is authorized.
    pub fn seal(&mut self, holder: Holder) -> SealStep {
        self.volumes
            .entry(holder.volume)
            .or_default()
            .fence
            .seal(holder.generation)
    }

    /// Records that the device has durably stored the fencing token of the client `holder`.
    pub fn made_durable(&mut self, holder: Holder) {
        let rules = self.volumes.get_mut(&holder.volume).expect("it was sealed before");
        rules.fence.made_durable(holder.generation);
    }

    /// Records the start of an accepted request from the client `holder` that modifies data, so that a newer writer
    /// waits for it to finish. Must be paired with a call to [`end_request`](Self::end_request).
    pub fn begin_request(&mut self, holder: Holder) {
        let rules = self.volumes.get_mut(&holder.volume).expect("it was admitted");
        let (count, generation) = &mut rules.accepted;
        // A generation opens only when no request of a lower one is in flight, so one counter is enough.
        assert!(
            *count == 0 || *generation == holder.generation || self.planted != Planted::Nothing,
            "{count} requests of generation {generation} are under way, one of {} was accepted",
            holder.generation
        );
        *count += 1;
        *generation = holder.generation;
    }

    /// Records that a request registered with `begin_request` has finished, successfully or not, and can have no
    /// further effect.
    pub fn end_request(&mut self, holder: Holder) {
        let rules = self.volumes.get_mut(&holder.volume).expect("it was accepted");
        rules.accepted.0 = rules.accepted.0.checked_sub(1).expect("it was accepted");
    }

    /// Checks whether all earlier writers of the volume are now fenced, so that the `Seal` request of the new writer
    /// `holder` can be acknowledged. If so, starts serving its requests.
    pub fn open(&mut self, now: Time, holder: Holder) -> OpenStatus {
        let opening = self.open_status(now, holder);
        if opening == OpenStatus::Open {
            let rules = self.volumes.get_mut(&holder.volume).expect("it was sealed before");
            rules.fence.open(holder.generation);
            self.grants.begin(holder);
        }
        opening
    }

    fn open_status(&self, now: Time, holder: Holder) -> OpenStatus {
        let Some(rules) = self.volumes.get(&holder.volume) else {
            return OpenStatus::NotDurable;
        };
        let seen = rules.fence.seen();
        let (accepted, accepted_under) = rules.accepted;
        if holder.generation < seen {
            return OpenStatus::Fenced(seen);
        }
        if rules.fence.durable() < holder.generation && !self.planted.is(Planted::SealNotDurable) {
            return OpenStatus::NotDurable;
        }
        if accepted > 0 && accepted_under < holder.generation && !self.planted.is(Planted::WritesOvertakeSeal) {
            return OpenStatus::InFlight(accepted);
        }
        match self.grants.blocks_until(now, holder) {
            Some(until) if !self.planted.is(Planted::GrantIgnored) => OpenStatus::Granted(until),
            _ => OpenStatus::Open,
        }
    }

    /// Extends the read lease of the client `holder` from `now`, if it is entitled to one (rule 8). Returns true if the
    /// response being sent may notify the client of the lease.
    pub fn grant(&mut self, now: Time, holder: Holder) -> bool {
        self.admit(holder).is_ok() && self.grants.extend(now, holder)
    }

    /// Ends the read lease of the client `holder`, which has promised not to use it, and stops giving it new ones.
    pub fn release(&mut self, holder: Holder) {
        self.grants.release(holder);
    }
}

#[cfg(test)]
mod tests;
