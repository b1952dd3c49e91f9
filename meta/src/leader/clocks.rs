//! The cluster's wall-clock time. Raft messages carry their sender's clock, and a time is trusted only if a majority of
//! the servers agree on it.
//!
//! *Why not the leader's clock:* 1. One server is two days ahead and is the leader for a second: it empties the
//! trash. 2. Or it is two days behind and moves a volume to the trash. The next leader finds that the volume's day in
//! the trash is already over.

use std::collections::BTreeMap;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;
use cairn_proto::units::utc;

use crate::leader::ClusterView;
use crate::limits::CLOCK_TOLERANCE_MS;

/// The metadata servers' wall clocks, as known to one server. All values are Unix times in milliseconds.
#[derive(Debug)]
pub struct Clocks {
    own: u64,
    /// Clock readings by server id, including this server's.
    readings: BTreeMap<u64, u64>,
    /// Total number of metadata servers, including unresponsive ones.
    members: usize,
}

impl Clocks {
    /// Returns the time that a majority of the servers agree on, preferring this server's clock. `None` if no majority
    /// agrees.
    pub fn agreed_ms(&self) -> Option<u64> {
        let has_majority =
            |time: &u64| self.readings.values().filter(|it| agree(**it, *time)).count() * 2 > self.members;
        std::iter::once(self.own)
            .chain(self.readings.values().copied())
            .find(has_majority)
    }

    /// Returns the time to use for timestamps. Without a majority it is the latest reading, so that a period starting
    /// now does not expire too early.
    pub fn stamp_ms(&self) -> u64 {
        self.agreed_ms()
            .unwrap_or_else(|| self.readings.values().copied().fold(self.own, u64::max))
    }

    /// Returns the Unix time in milliseconds to use for expiry checks: the time that a majority of the servers agree on
    /// or, without a majority, the earliest clock reading, so that nothing expires too early.
    pub fn expiry_ms(&self) -> u64 {
        self.agreed_ms()
            .unwrap_or_else(|| self.readings.values().copied().fold(self.own, u64::min))
    }

    /// Returns a problem for each wrong clock, or a single problem if no majority shows which clocks are wrong.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let Some(agreed) = self.agreed_ms() else {
            let all = self
                .readings
                .iter()
                .map(|(id, time)| format!("server {id} reports {}", utc(*time)));
            let message = format!(
                "clock skew between the metadata servers ({}): expiry and schedules are suspended until a majority \
                 of the clocks agree. Synchronize them with NTP",
                Vec::from_iter(all).join(", ")
            );
            return Vec::from_iter(
                self.readings
                    .values()
                    .any(|time| !agree(*time, self.own))
                    .then(|| Problem::new(ProblemCode::ClockWrong, message)),
            );
        };
        let wrong = self.readings.iter().filter(|(_, time)| !agree(**time, agreed));
        let message = |(id, time): (&u64, &u64)| {
            let seconds = time.abs_diff(agreed) / 1000;
            let way = if *time > agreed { "ahead of" } else { "behind" };
            format!(
                "clock skew: metadata server {id} is {seconds} s {way} the majority, whose time the cluster uses. \
                 Synchronize its clock with NTP"
            )
        };
        wrong
            .map(|it| Problem::new(ProblemCode::ClockWrong, message(it)).about(it.0))
            .collect()
    }
}

fn agree(one: u64, other: u64) -> bool {
    one.abs_diff(other) <= CLOCK_TOLERANCE_MS
}

impl ClusterView<'_> {
    /// Returns this server's wall clock and the clocks of the members that have recently sent a message.
    pub fn clocks(&self) -> Clocks {
        let recent = self.state.members().keys().filter_map(|id| {
            let seen = self
                .leader
                .members
                .get(id)
                .filter(|_| self.leader.is_member_alive(*id, self.now))?;
            let since_ms = self.now.saturating_since(seen.last_seen).as_millis() as u64;
            Some((*id, seen.unix_ms.saturating_add(since_ms)))
        });
        let own = self.unix_ms;
        Clocks {
            own,
            readings: recent.chain([(self.status.id, own)]).collect(),
            members: self.state.members().len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    fn of_three(days: &[u64]) -> Clocks {
        Clocks {
            own: days[0] * DAY,
            readings: (1..).zip(days.iter().map(|day| day * DAY)).collect(),
            members: 3,
        }
    }

    #[test]
    fn time_follows_the_majority_of_clocks_and_expiry_uses_the_earliest_without_one() {
        for (days, wrong) in [([7, 5, 5], "1 is 172800 s ahead"), ([5, 3, 5], "2 is 172800 s behind")] {
            let clocks = of_three(&days);
            assert_eq!((clocks.stamp_ms(), clocks.expiry_ms()), (5 * DAY, 5 * DAY));
            assert!(matches!(&clocks.problems()[..], [only] if only.message.contains(wrong)));
        }
        let split = of_three(&[5, 7]);
        assert_eq!(
            (split.agreed_ms(), split.stamp_ms(), split.expiry_ms()),
            (None, 7 * DAY, 5 * DAY)
        );
        assert!(split.problems()[0].message.contains("clock skew between"));
        assert_eq!((of_three(&[5]).agreed_ms(), of_three(&[5]).problems()), (None, vec![]));
    }
}
