//! The clock of a simulated process. It never stops, even while the process is frozen, but it drifts slightly and may
//! jump forward.

use std::time::Duration;

use cairn_proto::time::Time;

/// Mapping from the simulator's virtual time to one process's local time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    origin_nanos: u64,
    drift_ppm: i64,
    /// Difference between the wall clock and the true time, in milliseconds.
    wall_error_ms: i64,
    /// Milliseconds by which the true time has skipped ahead of the virtual time.
    skipped_ms: u64,
}

/// Returns the true Unix time in milliseconds at the simulator's virtual time `world`.
pub fn true_unix_ms(world: Time) -> u64 {
    1_700_000_000_000 + world.as_nanos() / 1_000_000
}

impl Clock {
    /// Creates a clock that reads `origin_nanos` at the start of the simulation, and runs `drift_ppm` millionths too
    /// fast.
    pub fn new(origin_nanos: u64, drift_ppm: i64) -> Clock {
        assert!(drift_ppm.abs() < 100_000, "drift of {drift_ppm} ppm");
        Clock {
            origin_nanos,
            drift_ppm,
            wall_error_ms: 0,
            skipped_ms: 0,
        }
    }

    /// Makes the wall clock differ from the true time by `error_ms`. The monotonic clock is not affected.
    pub fn set_wall_error_ms(&mut self, error_ms: i64) {
        self.wall_error_ms = error_ms;
    }

    /// Advances the wall clock by `ms`, as the true time skips ahead. The monotonic clock is not affected.
    pub fn skip_wall_ms(&mut self, ms: u64) {
        self.skipped_ms += ms;
    }

    /// Returns the reading of the wall clock at the virtual time `world`, as Unix time in milliseconds.
    pub fn unix_ms(&self, world: Time) -> u64 {
        (true_unix_ms(world) + self.skipped_ms).saturating_add_signed(self.wall_error_ms)
    }

    /// Advances the clock by `span` at once.
    pub fn jump(&mut self, span: Duration) {
        self.origin_nanos += u64::try_from(span.as_nanos()).expect("jumps are short");
    }

    /// Returns the clock's reading at the virtual time `world`.
    pub fn local(&self, world: Time) -> Time {
        let nanos = i128::from(world.as_nanos());
        let drifted = nanos + (nanos * i128::from(self.drift_ppm)).div_euclid(1_000_000);
        let drifted = u64::try_from(drifted).expect("clocks run forward");
        Time::from_nanos(self.origin_nanos + drifted)
    }

    /// Returns the first virtual time at which the clock reads at least `local`.
    pub fn world(&self, local: Time) -> Time {
        let since = i128::from(local.as_nanos().saturating_sub(self.origin_nanos));
        let rate = i128::from(1_000_000 + self.drift_ppm);
        let nanos = (since * 1_000_000 + rate - 1) / rate;
        let mut world = Time::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        // Rounding may leave the result a nanosecond too early.
        while self.local_saturating(world) < local && world < Time::MAX {
            world = Time::from_nanos(world.as_nanos() + 1);
        }
        world
    }

    fn local_saturating(&self, world: Time) -> Time {
        if world.as_nanos() > 1 << 62 {
            Time::MAX
        } else {
            self.local(world)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_fires_by_process_local_clock() {
        for drift in [-200, 0, 7, 500] {
            let clock = Clock::new(123_456_789, drift);
            for nanos in [0, 1, 999, 1_000_000_007, 77_777_777_777] {
                let local = Time::from_nanos(123_456_789 + nanos);
                let world = clock.world(local);
                assert!(clock.local(world) >= local);
                if world > Time::ZERO {
                    assert!(
                        clock.local(Time::from_nanos(world.as_nanos() - 1)) < local,
                        "{drift} {nanos}"
                    );
                }
            }
        }
    }
}
