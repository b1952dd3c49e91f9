//! Tracks which generation of a volume a device serves, in order to fence older holders.

use crate::ids::Generation;

/// Reason why a device rejects a request because of the fencing token that it carries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The device has seen the given higher fencing token, so a newer writer has taken over the volume.
    Fenced(Generation),
    /// The client has not registered its fencing token on this device with a `Seal` request, or that request has not
    /// been acknowledged yet.
    NotSealed,
}

/// Next step for a device after a client has asked it to record a fencing token and reject all lower ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealStep {
    /// Store the new writer's fencing token durably. Lower tokens are already being rejected.
    MakeDurable,
    /// The writer's fencing token is already stored durably, so nothing needs to be written.
    Durable,
    /// Reject the client's request to become the volume's writer: the device has seen the given higher fencing token.
    Fenced(Generation),
}

/// Fencing state of one volume on a device. Tracks three fencing tokens: the highest that a client has presented
/// (`seen`), the highest stored durably, and the one whose requests are being served. Invariant: `open` ≤ `durable` ≤
/// `seen`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Fence {
    seen: Generation,
    durable: Generation,
    open: Generation,
}

impl Fence {
    /// Creates a volume's fencing state after a device restart. The fencing token `generation` is stored durably, but
    /// its requests are not served until the client registers it again with a `Seal` request.
    pub fn recovered(generation: Generation) -> Fence {
        Fence {
            seen: generation,
            durable: generation,
            open: Generation::NONE,
        }
    }

    /// Returns the highest fencing token that any client has asked this device to record for the volume. Requests with
    /// lower tokens are rejected.
    pub fn seen(&self) -> Generation {
        self.seen
    }

    /// Returns the highest fencing token that the device has stored durably for the volume.
    pub fn durable(&self) -> Generation {
        self.durable
    }

    /// Checks that requests with the fencing token `generation` may be served.
    ///
    /// # Errors
    /// The device has seen a higher token, or has not acknowledged the `Seal` request that registers this one.
    pub fn admit(&self, generation: Generation) -> Result<(), Refusal> {
        if generation < self.seen {
            Err(Refusal::Fenced(self.seen))
        } else if generation == self.open && generation > Generation::NONE {
            Ok(())
        } else {
            Err(Refusal::NotSealed)
        }
    }

    /// Processes an authorized request to record the fencing token `generation`: every lower token is rejected from now
    /// on. That is safe even before the token is durable, because the metadata service has already granted it.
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

    /// Records that the device has durably stored the fencing token `generation`.
    pub fn made_durable(&mut self, generation: Generation) {
        assert!(
            generation <= self.seen,
            "seal {generation} is durable, only {} was asked for",
            self.seen
        );
        self.durable = self.durable.max(generation);
    }

    /// Starts serving requests with the fencing token `generation`, which must be the highest that the device has seen
    /// for the volume.
    pub fn open(&mut self, generation: Generation) {
        assert!(
            generation == self.seen,
            "generation {generation} is opened, {} was seen",
            self.seen
        );
        self.open = generation;
    }
}
