//! Formats the measured performance of a device for the command line and the console.

use crate::admin::{DevicePerformance, TransferPerformance};

const NOT_MEASURED: &str = "not measured yet";

impl DevicePerformance {
    /// Returns a title and a line each for reads, for writes and, if the device has done any, for flushes.
    pub fn summaries(&self) -> Vec<(&'static str, String)> {
        let transfer = |transfer: Option<TransferPerformance>| transfer.unwrap_or_default().summary();
        let mut lines = vec![("reads", transfer(self.read)), ("writes", transfer(self.write))];
        let remark = match (self.slow_flush, self.flush_blocks_io) {
            (false, _) => "",
            (true, Some(true)) => " (slow, and holds up other I/O)",
            (true, _) => " (slow)",
        };
        lines.extend(self.flush_us.map(|micros| ("flush", format!("{micros} µs{remark}"))));
        if self.implausible {
            lines.push((
                "measurement",
                "implausible, so safe bounds apply: check the disk".into(),
            ));
        }
        lines
    }
}

impl TransferPerformance {
    fn summary(&self) -> String {
        let parts = [
            self.latency_us.map(|micros| format!("{micros} µs")),
            self.bytes_per_second.map(|bytes| format!("{} MiB/s", bytes >> 20)),
            self.iops.map(|iops| format!("{iops} IOPS")),
        ];
        let parts = Vec::from_iter(parts.into_iter().flatten());
        match parts.is_empty() {
            true => NOT_MEASURED.to_string(),
            false => parts.join(", "),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_measured_figures_are_shown() {
        let performance = DevicePerformance {
            read: Some(TransferPerformance {
                latency_us: Some(111),
                bytes_per_second: Some(500 << 20),
                iops: None,
            }),
            flush_us: Some(1500),
            slow_flush: true,
            flush_blocks_io: Some(true),
            ..DevicePerformance::default()
        };
        let lines = Vec::from_iter(performance.summaries().into_iter().map(|(_, line)| line));
        assert_eq!(
            lines,
            [
                "111 µs, 500 MiB/s",
                NOT_MEASURED,
                "1500 µs (slow, and holds up other I/O)"
            ]
        );
    }
}
