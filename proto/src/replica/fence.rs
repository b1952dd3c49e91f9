//! Tracks which generation of a volume a device serves, in order to fence older holders.

use crate::ids::Generation;

/// Reason why a device rejects a request of some generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The device has seen the given higher generation.
    Fenced(Generation),
    /// The holder has not registered this generation with a `Seal` request, or that request has not been acknowledged
    /// yet.
    NotSealed,
}

/// Next step for the caller after a seal (a holder's request to fence all lower generations) has arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealStep {
    /// Store the new holder's generation durably. Lower generations are already being rejected.
    MakeDurable,
    /// The holder's generation is already stored durably, so nothing needs to be written.
    Durable,
    /// Reject the holder's `Seal` request: the device has seen the given higher generation.
    Fenced(Generation),
}

/// Fencing state of one volume on a device: the highest generation seen in a `Seal` request, the highest stored
/// durably, and the one being served (`open`). Invariant: open ≤ durable ≤ seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Fence {
    seen: Generation,
    durable: Generation,
    open: Generation,
}

impl Fence {
    /// Creates the fencing state after a restart: `generation` is stored durably, but is not served until its holder
    /// sends another `Seal` request.
    pub fn recovered(generation: Generation) -> Fence {
        Fence {
            seen: generation,
            durable: generation,
            open: Generation::NONE,
        }
    }

    /// Returns the highest generation seen in any `Seal` request; all lower ones are fenced.
    pub fn seen(&self) -> Generation {
        self.seen
    }

    /// Returns the highest generation that the device has stored durably for the volume.
    pub fn durable(&self) -> Generation {
        self.durable
    }

    /// Checks that requests of `generation` may be served.
    ///
    /// # Errors
    /// The generation is fenced, or its holder's `Seal` request has not been acknowledged.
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

    /// Records that the device has durably stored `generation`.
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
