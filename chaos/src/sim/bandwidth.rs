//! Network interfaces of limited bandwidth. A connection sends one segment at a time, so the connections of a saturated
//! interface take turns and share it equally, as they do under TCP. The two directions of an interface are independent.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::time::Time;

use super::process::Process;

/// Maximum number of bytes that a connection sends in one turn.
pub(super) const SEGMENT_BYTES: usize = 16 << 10;

struct Interface {
    bytes_per_second: u64,
    sends_until: Time,
    receives_until: Time,
}

impl Interface {
    fn transfer_time(&self, bytes: usize) -> Duration {
        Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.bytes_per_second)
    }
}

/// The interfaces of the processes whose bandwidth is limited. All other processes have unlimited bandwidth.
#[derive(Default)]
pub(super) struct Interfaces(BTreeMap<Process, Interface>);

impl Interfaces {
    /// Limits each direction of the interface of `process` to `bytes_per_second`. `None` removes the limit.
    pub(super) fn limit(&mut self, process: Process, bytes_per_second: Option<u64>) {
        let Some(bytes_per_second) = bytes_per_second else {
            self.0.remove(&process);
            return;
        };
        let interface = Interface {
            bytes_per_second,
            sends_until: Time::ZERO,
            receives_until: Time::ZERO,
        };
        self.0.insert(process, interface);
    }

    /// Queues a segment of `bytes` bytes on both interfaces, and returns the time at which it has passed them. Returns
    /// `None` if neither is limited.
    pub(super) fn transfer(&mut self, now: Time, from: Process, to: Process, bytes: usize) -> Option<Time> {
        let sent = self.0.get_mut(&from).map(|sender| {
            sender.sends_until = sender.sends_until.max(now) + sender.transfer_time(bytes);
            sender.sends_until
        });
        let received = self.0.get_mut(&to).map(|receiver| {
            receiver.receives_until = receiver.receives_until.max(now) + receiver.transfer_time(bytes);
            receiver.receives_until
        });
        sent.max(received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_queue_in_each_direction_of_a_limited_interface() {
        let (client, nodes) = (Process::Client(0), [Process::Node(0), Process::Node(1)]);
        let mut interfaces = Interfaces::default();
        interfaces.limit(client, Some(1000));
        let mut transfer = |from, to| interfaces.transfer(Time::ZERO, from, to, 500);
        let after = |ms| Some(Time::ZERO + Duration::from_millis(ms));
        assert_eq!(transfer(nodes[0], client), after(500));
        assert_eq!(transfer(nodes[1], client), after(1000));
        assert_eq!(transfer(client, nodes[0]), after(500));
        assert_eq!(transfer(nodes[0], nodes[1]), None);
    }
}
