//! Read grants: leases during which a holder may read without reconfirming its generation with the device (rule 8).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::coverage::{self, Mark};
use crate::ids::{Generation, VolumeId};
use crate::message::Holder;
use crate::time::Time;

/// The read leases that a device has given to clients, during which they may read without checking that they have not
/// been fenced. There is at most one per volume, because a device starts serving a new writer only after the leases of
/// earlier ones have ended.
#[derive(Clone, Debug)]
pub struct ReadGrants {
    length: Duration,
    volumes: BTreeMap<VolumeId, Grant>,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    /// Fencing token of the client that has the read lease; `None` for a lease that may have been given before the
    /// device started.
    to: Option<Generation>,
    until: Time,
    /// True once the client has given up its read lease because it is detaching from the volume.
    released: bool,
}

impl ReadGrants {
    /// Creates an empty set of read leases, each of which will last for `length`.
    pub fn new(length: Duration) -> ReadGrants {
        ReadGrants {
            length,
            volumes: BTreeMap::new(),
        }
    }

    /// Assumes that an unknown client got a read lease for `volume` at `now`. Called at startup, when the device does
    /// not know which leases it gave earlier.
    pub fn assume(&mut self, now: Time, volume: VolumeId) {
        let to = None;
        let until = now + self.length;
        let released = false;
        self.volumes.insert(volume, Grant { to, until, released });
    }

    /// Returns the expiry time of a read lease that an earlier writer of the volume may still be using, if there is
    /// one. The device must not start serving the new writer `holder` before then.
    pub fn blocks_until(&self, now: Time, holder: Holder) -> Option<Time> {
        let grant = self.volumes.get(&holder.volume)?;
        let lower = grant.to.is_none_or(|to| to < holder.generation);
        coverage::hit_if(grant.to.is_none() && grant.until > now, Mark::SealAwaitsUnknownGrant);
        (lower && !grant.released && grant.until > now).then_some(grant.until)
    }

    /// Makes the client `holder`, the volume's new writer, the only one eligible for read leases on that volume.
    pub fn begin(&mut self, holder: Holder) {
        let grant = self.volumes.entry(holder.volume).or_insert(Grant {
            to: None,
            until: Time::ZERO,
            released: false,
        });
        if grant.to != Some(holder.generation) {
            *grant = Grant {
                to: Some(holder.generation),
                until: Time::ZERO,
                released: false,
            };
        }
        grant.released = false;
    }

    /// Extends the read lease of the client `holder` to last one full lease duration from `now`. Returns false if the
    /// client is not the volume's current writer, or has given up its lease.
    pub fn extend(&mut self, now: Time, holder: Holder) -> bool {
        let until = now + self.length;
        match self.volumes.get_mut(&holder.volume) {
            Some(grant) if grant.to == Some(holder.generation) && !grant.released => {
                grant.until = grant.until.max(until);
                true
            }
            _ => false,
        }
    }

    /// Ends the read lease of the client `holder`. Does nothing unless it is the volume's current writer, because a
    /// lease from before the device started may belong to another client.
    pub fn release(&mut self, holder: Holder) {
        if let Some(grant) = self.volumes.get_mut(&holder.volume)
            && grant.to == Some(holder.generation)
        {
            grant.released = true;
        }
    }
}
