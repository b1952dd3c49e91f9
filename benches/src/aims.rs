//! Cairn's performance goals relative to other storage systems, and whether a run of the fio matrix met them. A goal
//! whose comparison system was not measured is reported as such.

use std::fmt::Write as _;

use crate::matrix::{CASES, Sample};
use crate::store::stats::Spread;
use crate::targets::Kind;

/// One performance goal: a bound on one measurement of one benchmark case.
#[derive(Clone, Copy)]
struct Aim {
    case: &'static str,
    what: Figure,
    /// The bound: a minimum for a ratio of rates, and a maximum for any other figure.
    bound: f64,
}

#[derive(Clone, Copy)]
enum Figure {
    /// Minimum ratio of the rate to that of this peer.
    Rate(Kind),

    /// Minimum ratio of an encrypted volume's rate to that of a plain one.
    Encrypted,
    /// Minimum ratio of the rate over vhost-user to that of this peer.
    Vhost(Kind),
    /// Maximum ratio of the machine's CPU time per I/O over vhost-user to that over NBD.
    VhostProcessor,
    /// Maximum ratio of the median latency with three replicas to that with one.
    Copies,
    /// Maximum ratio of the mean latency to that of this peer.
    Latency(Kind),
    /// Maximum CPU time of the whole machine per I/O, in microseconds.
    Processor,
    /// Maximum ratio of the 99.9th percentile of the latency to the median.
    Tail,
}

const fn aim(case: &'static str, what: Figure, bound: f64) -> Aim {
    Aim { case, what, bound }
}

const AIMS: &[Aim] = &[
    aim("randwrite-4k-qd1", Figure::Rate(Kind::Ceph), 5.0),
    aim("randwrite-4k-qd1", Figure::Latency(Kind::RawDsync3), 1.7),
    aim("randwrite-4k-qd1", Figure::Tail, 5.0),
    aim("randwrite-4k-qd64", Figure::Rate(Kind::Ceph), 10.0),
    aim("randwrite-4k-qd64", Figure::Rate(Kind::QemuNbd), 1.3),
    aim("randwrite-4k-qd64", Figure::Processor, 40.0),
    aim("randread-4k-qd1", Figure::Rate(Kind::QemuNbd), 0.8),
    aim("randread-4k-qd1", Figure::Rate(Kind::Ceph), 2.0),
    aim("randread-4k-qd64", Figure::Rate(Kind::QemuNbd), 1.0),
    aim("randread-4k-qd64", Figure::Rate(Kind::Ceph), 2.5),
    aim("randread-4k-qd64", Figure::Processor, 30.0),
    aim("seqwrite-1m-qd8", Figure::Rate(Kind::Ceph), 2.5),
    aim("seqread-1m-qd8", Figure::Rate(Kind::QemuNbd), 0.9),
    aim("scan-order-qd1", Figure::Rate(Kind::QemuNbd), 0.9),
    aim("scan-128k-qd1", Figure::Rate(Kind::QemuNbd), 0.6),
    aim("randwrite-4k-qd1", Figure::Vhost(Kind::Cairn), 1.2),
    aim("randread-4k-qd1", Figure::Vhost(Kind::Cairn), 1.4),
    aim("randread-4k-qd1", Figure::Vhost(Kind::QemuNbd), 1.0),
    aim("randwrite-4k-qd64", Figure::Vhost(Kind::QemuNbd), 1.3),
    aim("randwrite-4k-qd64", Figure::VhostProcessor, 0.7),
    aim("randread-4k-qd64", Figure::VhostProcessor, 0.5),
    aim("seqwrite-1m-qd8", Figure::Vhost(Kind::CairnFresh), 0.7),
    aim("seqread-1m-qd8", Figure::Vhost(Kind::CairnFresh), 0.7),
    aim("randwrite-4k-qd1", Figure::Copies, 1.5),
    aim("seqwrite-1m-qd8", Figure::Vhost(Kind::Floor), 0.9),
    aim("seqread-order-qd8", Figure::Vhost(Kind::Floor), 0.9),
    aim("randwrite-4k-qd1", Figure::Rate(Kind::CairnUnix), 0.9),
    aim("randread-4k-qd1", Figure::Rate(Kind::CairnUnix), 0.9),
    aim("randwrite-4k-qd64", Figure::Rate(Kind::CairnUnix), 0.8),
    aim("randread-4k-qd64", Figure::Rate(Kind::CairnUnix), 0.8),
    aim("seqread-order-qd8", Figure::Rate(Kind::CairnUnix), 0.6),
    aim("randwrite-4k-qd1", Figure::Encrypted, 0.85),
    aim("randread-4k-qd1", Figure::Encrypted, 0.85),
    aim("randwrite-4k-qd64", Figure::Encrypted, 0.85),
    aim("randread-4k-qd64", Figure::Encrypted, 0.85),
    aim("seqwrite-1m-qd8", Figure::Encrypted, 0.85),
    aim("seqread-order-qd8", Figure::Encrypted, 0.85),
];

/// Over vhost-user, Cairn is to be ahead of encrypted Ceph in every case. With small requests it is to be level with
/// Vitastor, and 1.5 times as fast at queue depth 64. Vitastor does not encrypt, so large requests have no such aim.
fn peer_aims() -> impl Iterator<Item = Aim> {
    let ceph = CASES.map(|case| aim(case.name, Figure::Vhost(Kind::CephEncrypted), 1.0));
    let small = CASES.into_iter().filter(|case| case.name.contains("4k"));
    let vitastor = small.map(|case| {
        let lead = if case.name.ends_with("qd64") { 1.5 } else { 1.0 };
        aim(case.name, Figure::Vhost(Kind::Vitastor), lead)
    });
    ceph.into_iter().chain(vitastor)
}

/// The aims of the cases that were run, each with the median of the rounds and their lowest and highest.
pub fn table(samples: &[Sample]) -> String {
    let mut out = String::from("\nAims (median of the rounds, lowest–highest)\n");
    for aim in AIMS.iter().copied().chain(peer_aims()) {
        let subject = match aim.what {
            Figure::Vhost(_) | Figure::VhostProcessor => Kind::CairnVhost,
            _ => Kind::Cairn,
        };
        let mine = || samples.iter().filter(|s| s.case == aim.case && s.target == subject);
        if mine().next().is_none() {
            continue;
        }
        let beside = |peer: Kind, figure: fn(&Sample) -> f64| {
            Spread::of(mine().filter_map(|s| {
                let other = samples
                    .iter()
                    .find(|other| other.case == s.case && other.target == peer && other.round == s.round)?;
                (figure(other) > 0.0).then(|| figure(s) / figure(other))
            }))
        };
        let (words, is_least, found) = match aim.what {
            Figure::Rate(peer) => (
                format!("rate / {}", peer.name()),
                true,
                beside(peer, |s| s.figures.iops),
            ),
            Figure::Vhost(peer) => (
                format!("rate of vhost / {}", peer.name()),
                true,
                beside(peer, |s| s.figures.iops),
            ),
            Figure::VhostProcessor => (
                "CPU of vhost / cairn".to_string(),
                false,
                beside(Kind::Cairn, |s| s.cpu.machine_us),
            ),

            Figure::Encrypted => (
                "rate of encrypted / cairn".to_string(),
                true,
                beside(Kind::CairnEncrypted, |s| s.figures.iops.recip()),
            ),
            Figure::Copies => (
                "median latency / single".to_string(),
                false,
                beside(Kind::CairnSingle, |s| s.figures.p50_us),
            ),
            Figure::Latency(peer) => (
                format!("mean latency / {}", peer.name()),
                false,
                beside(peer, |s| s.figures.mean_us),
            ),
            Figure::Processor => (
                "machine's CPU µs per I/O".to_string(),
                false,
                Spread::of(mine().map(|s| s.cpu.machine_us)),
            ),
            Figure::Tail => (
                "p99.9 / median".to_string(),
                false,
                Spread::of(
                    mine()
                        .filter(|s| s.figures.p50_us > 0.0)
                        .map(|s| s.figures.p999_us / s.figures.p50_us),
                ),
            ),
        };
        let verdict = match found.median {
            value if !value.is_finite() || value <= 0.0 => "not measured",
            value if (value >= aim.bound) == is_least || value == aim.bound => "met",
            _ => "MISSED",
        };
        let relation = if is_least { "at least" } else { "at most" };
        let _ = writeln!(
            out,
            "{:<18} {words:<27} {relation:<8} {:>5}  {:<24} {verdict}",
            aim.case,
            aim.bound,
            if found.median.is_finite() {
                found.to_string()
            } else {
                "-".to_string()
            }
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use cairn_testkit::fio::Figures;

    use super::*;
    use crate::calls::CallsPerIo;
    use crate::cost::CpuPerIo;

    fn sample(case: &'static str, target: Kind, iops: f64, machine_us: f64) -> Sample {
        Sample {
            case,
            target,
            round: 1,
            figures: Figures {
                iops,
                ..Figures::default()
            },
            cpu: CpuPerIo {
                machine_us,
                ..CpuPerIo::default()
            },
            calls: CallsPerIo::default(),
            stages: None,
        }
    }

    #[test]
    fn table_marks_each_performance_target_as_met_missed_or_not_measured() {
        let case = "randwrite-4k-qd64";
        let samples = [
            sample(case, Kind::Cairn, 1200.0, 39.0),
            sample(case, Kind::QemuNbd, 1000.0, 10.0),
        ];
        let table = table(&samples);
        let line = |words: &str| table.lines().find(|line| line.contains(words)).unwrap_or_default();
        assert!(line("rate / qemu-nbd").ends_with("MISSED"), "{table}");
        assert!(line("CPU").ends_with(" met"), "{table}");
        assert!(line("rate / ceph").ends_with("not measured"), "{table}");
        assert!(!table.contains("randread"), "{table}");
    }
}
