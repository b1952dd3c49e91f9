//! Tracks which generation of a volume a device serves, in order to fence older holders.

use crate::ids::Generation;

/// Reason why a device rejects a request of some generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The device has seen the given higher generation.
    Fenced(Generation),
    /// The generation was never sealed here, or its seal has not been acknowledged yet.
    NotSealed,
}

/// Next step for the caller after a seal has arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealStep {
    /// Persist the seal. Lower generations are already being rejected.
    MakeDurable,
    /// The seal is already durable.
    Durable,
    /// Reject the seal: the device has seen the given higher generation.
    Fenced(Generation),
}

/// The highest generation of one volume at each stage of sealing. Invariant: open ≤ durable ≤ seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Fence {
    seen: Generation,
    durable: Generation,
    open: Generation,
}

impl Fence {
    /// Creates the state after a restart: `generation` is durable, but not served until it is sealed again.
    pub fn recovered(generation: Generation) -> Fence {
        Fence {
            seen: generation,
            durable: generation,
            open: Generation::NONE,
        }
    }

    /// Returns the highest generation seen in any seal.
    pub fn seen(&self) -> Generation {
        self.seen
    }

    /// Returns the highest generation whose seal is durable.
    pub fn durable(&self) -> Generation {
        self.durable
    }

    /// Checks that requests of `generation` may be served.
    ///
    /// # Errors
    /// The generation is fenced, or its seal has not been acknowledged.
    pub fn admit(&self, generation: Generation) -> Result<(), Refusal> {
        if generation < self.seen {
            Err(Refusal::Fenced(self.seen))
        } else if generation == self.open && generation > Generation::NONE {
            Ok(())
        } else {
            Err(Refusal::NotSealed)
        }
    }

    /// Processes a seal with a valid capability: every lower generation is rejected from now on. That is safe even
    /// before the seal is durable, because meta has already granted the higher generation.
    pub fn seal(&mut self, generation: Generation) -> SealStep {
        if generation < self.seen {
            return SealStep::Fenced(self.seen);
        }
        self.seen = generation;
        if self.durable < generation {
            SealStep::MakeDurable
        } else {
            SealStep::Durable
        }
    }

    /// Records that the seal of `generation` is now durable.
    pub fn made_durable(&mut self, generation: Generation) {
        assert!(
            generation <= self.seen,
            "seal {generation} is durable, only {} was asked for",
            self.seen
        );
        self.durable = self.durable.max(generation);
    }

    /// Starts serving requests of `generation`, which must be the highest seen.
    pub fn open(&mut self, generation: Generation) {
        assert!(
            generation == self.seen,
            "generation {generation} is opened, {} was seen",
            self.seen
        );
        self.open = generation;
    }
}
