//! Seeds that test quality of service: rate limits, guaranteed rates (floors) and weights (rules Q1 to Q3). In some
//! seeds, four guests saturate one device and their throughput is measured. In others, volumes have limits while the
//! usual faults occur.

use std::time::Duration;

use cairn_meta::state::command::{SetVolumeLimits, VolumeRef};
use cairn_proto::qos::{Qos, Rate, Rates, Share};
use cairn_testkit::rng::Rng;

use super::actors::{Input, operator};
use super::guest::Plan;
use super::options::{Options, VolumeOptions};
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// The index of the client that ignores its rate limit, and has the most requests in flight.
pub(super) const GREEDY: u8 = 2;
/// The queue depths of the four guests: one with a guaranteed rate, one with a high weight, one that ignores its limit,
/// and one that obeys its limit.
const DEPTHS: [usize; 4] = [64, 96, 160, 12];
/// Time before throughput is measured. In this time the device's queue depth adapts, and the guests use up their burst
/// allowance.
const WARM_UP: Duration = Duration::from_secs(4);
const MEASURED: Duration = Duration::from_secs(4);

/// The kind of quality-of-service test that a seed runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QosLoad {
    /// Guests saturate one device.
    Saturated,
    /// Volumes get random rate limits, and the seed runs its usual workload and faults.
    WithFaults,
}

impl Options {
    /// Configures a seed in which guests saturate one device.
    pub(super) fn use_saturation(&mut self) {
        self.use_size();
        (self.size, self.tiny_limits, self.qos) = (false, false, Some(QosLoad::Saturated));
        (self.nodes, self.clients, self.ops_max, self.probe_permille) = (1, 4, u32::MAX, 0);
        (self.disk.latency, self.disk.block_time) = (Duration::from_micros(100), Duration::from_millis(1));
        self.disk.bytes = 96 << 20;
        let volume = |depth| VolumeOptions {
            bytes: 4 << 20,
            regions: vec![(0, 1024)],
            depth,
            mix: [0, 1, 0, 0, 0, 0, 0],
            blocks_max: 1,
            think: Duration::ZERO,
            copies: 1,
            write_quorum: 1,
            ..self.volumes[0].clone()
        };
        self.volumes = DEPTHS.map(volume).into();
    }
}

/// Returns the settings with these rates. The limit allows a burst of twice its rate for one second.
fn qos(iops: u64, floor_iops: u64, weight: u64) -> Qos {
    let iops = Rate {
        per_second: iops as u32,
        burst: 2 * iops as u32,
        burst_seconds: (iops > 0).into(),
    };
    Qos {
        rates: Rates {
            iops,
            ..Rates::default()
        },
        share: Share {
            floor_iops: floor_iops as u32,
            weight: weight as u16,
        },
    }
}

impl World {
    fn limit(&mut self, volume: usize, own: Qos) -> Result<(), Violation> {
        *self.faulting.counts.entry("limited").or_default() += 1;
        let command = SetVolumeLimits {
            volume: VolumeRef::Id(self.volumes[volume].created.id),
            own,
        };
        self.deliver(
            Process::Operator,
            Input::Operator(operator::OperatorRequest::Try(Box::new(command.into()))),
        )?;
        self.collect_network();
        Ok(())
    }

    pub(super) fn limit_at_random(&mut self) -> Result<(), Violation> {
        let rng = &mut Rng::stream(self.options.seed, "qos");
        (0..self.volumes.len()).try_for_each(|volume| {
            self.limit(
                volume,
                qos(*rng.pick(&[10, 30, 200]), rng.below(10), rng.within(1, 1000)),
            )
        })
    }

    /// Runs the saturating load, in place of the load with faults. The limits are set after the volumes are attached.
    pub(super) fn saturate(&mut self) -> Result<(), Violation> {
        let rng = &mut Rng::stream(self.options.seed, "qos");
        let floor = rng.within(150, 300);
        let limit = rng.within(15, 30);
        let weights = [rng.within(5, 30), rng.within(200, 400), rng.within(50, 100)];
        let all = [
            qos(0, floor, weights[0]),
            qos(0, 0, weights[1]),
            qos(10, 0, weights[2]),
            qos(limit, 0, 0),
        ];
        for (guest, own) in all.into_iter().enumerate() {
            let session = self.open(guest as u8, guest)?;
            self.finish(session)?;
            self.submit(session, Plan::write(0, 1))?;
            self.collect_network();
            self.finish(session)?;
            self.limit(guest, own)?;
        }
        self.pass(Duration::from_secs(15))?;
        self.busy = true;
        for guest in 0..4 {
            self.wake_guest(Process::Client(guest), self.sessions[usize::from(guest)].handle);
        }
        let first = self.rates_during(WARM_UP)?;
        let rates = self.rates_during(MEASURED)?;
        let [floor, limit] = [floor, limit].map(|it| it as f64);
        let rest = rates[..3].iter().sum::<f64>() - floor;
        let part = |guest: usize| rest * weights[guest] as f64 / weights.iter().sum::<u64>() as f64;
        let is_near = |rate: f64, aim: f64| (rate / aim - 1.0).abs() <= 0.1;
        let promises = [
            ("a limit is kept", is_near(rates[3], limit)),
            (
                "a burst comes once",
                is_near(first[3], limit + limit / WARM_UP.as_secs_f64()),
            ),
            ("a floor is kept", rates[0] >= floor * 0.98),
            (
                "weights share the rest",
                [floor + part(0), part(1), part(2)]
                    .iter()
                    .zip(rates)
                    .all(|(aim, rate)| is_near(rate, *aim)),
            ),
        ];
        let figures = format!("floor {floor}, weights {weights:?}, limit {limit}: {first:?} IOPS, then {rates:?}");
        let broken = promises.into_iter().find(|(_, is_kept)| !is_kept);
        broken.map_or(Ok(()), |(promise, _)| Err(self.broken(promise, figures)))
    }

    fn rates_during(&mut self, span: Duration) -> Result<[f64; 4], Violation> {
        let before: [u64; 4] = std::array::from_fn(|guest| self.sessions[guest].done);
        self.pass(span)?;
        Ok(std::array::from_fn(|guest| {
            (self.sessions[guest].done - before[guest]) as f64 / span.as_secs_f64()
        }))
    }
}
