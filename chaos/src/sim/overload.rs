//! Overloads without a fault: guests offer three times the load that the cluster can serve.
//!
//! The cluster must keep its throughput and all its replicas, do little extra work, and return to normal soon after the
//! overload (rule OL1). Requests are smaller and links slower than in production, to save CPU time. The time that a
//! request takes on the bottleneck is realistic.

use std::fmt;
use std::time::Duration;

use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::Planted;

use super::guest::Plan;
use super::network::NetworkOptions;
use super::options::{Options, VolumeOptions};
use super::process::Process;
use super::run::{Report, run_script};
use super::swarm::Scenario;
use super::trace::Keep;
use super::world::World;
use crate::batch::Tally;
use crate::checker::history::{Op, Violation};

/// Approximate number of requests per second that pass the bottleneck. The longest queue then holds 2 s of work, which
/// drains in 4 s beside a load of half the capacity.
const CAPACITY: u64 = 64;
/// Number of places that the requests of all guests use. Each is in another stripe, so long reads use all members.
const PLACES: usize = 192;
const STRIPE_BLOCKS: u64 = 256;
const REPLICAS: u8 = 3;
/// Time for which a load runs before it is measured.
const WARM_UP: Duration = Duration::from_secs(2);
/// Duration of the measurements before and after the overload.
const MEASURED: Duration = Duration::from_secs(3);
/// Duration of the measurement during the overload. It is longer than the time after which a slow member is ejected.
const OVERLOAD: Duration = Duration::from_secs(12);
/// Time after the overload within which the latency must be back to normal.
const RECOVERY: Duration = Duration::from_secs(5);

/// The resource that the guests saturate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bottleneck {
    /// The network interface of the guests' host.
    ClientLink,
    /// The network interface of each node.
    NodeLinks,
    /// The disk of each node.
    Disks,
}

/// The requests that the guests send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    /// Reads of a healthy cluster.
    Reads,
    /// Reads while the disk of one node completes nothing.
    ReadsBesideHungDisk,
    /// Writes to a healthy cluster.
    Writes,
}

/// One combination of a bottleneck and a load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Case {
    /// The resource that is saturated.
    pub bottleneck: Bottleneck,
    /// The kind of requests.
    pub workload: Workload,
    /// Size of a request in blocks.
    pub blocks: u64,
    /// Number of guests, each with its own volume.
    pub guests: usize,
    /// Maximum number of requests that one guest has in flight. It drops those that arrive beyond this.
    pub depth: usize,
}

impl Case {
    /// Returns all cases. Their positions are their numbers.
    pub fn all() -> Vec<Case> {
        let mut cases = Vec::new();
        for bottleneck in [Bottleneck::ClientLink, Bottleneck::NodeLinks, Bottleneck::Disks] {
            for workload in [Workload::Reads, Workload::ReadsBesideHungDisk, Workload::Writes] {
                // The members of small and of long reads are chosen by different rules.
                for blocks in [8, 32] {
                    cases.extend([(1, 128), (8, 16), (32, 2), (32, 1)].map(|(guests, depth)| Case {
                        bottleneck,
                        workload,
                        blocks,
                        guests,
                        depth,
                    }));
                }
            }
        }
        cases
    }

    /// Returns the number of times that a request's data must cross the network.
    fn transfers(&self) -> u64 {
        match self.workload {
            Workload::Reads | Workload::ReadsBesideHungDisk => 1,
            Workload::Writes => REPLICAS.into(),
        }
    }

    /// Returns the blocks per second that each link or disk of the bottleneck passes.
    fn blocks_per_second(&self) -> u64 {
        let working_nodes = u64::from(REPLICAS) - u64::from(self.workload == Workload::ReadsBesideHungDisk);
        let total = CAPACITY * self.blocks * self.transfers();
        match self.bottleneck {
            Bottleneck::ClientLink => total,
            Bottleneck::NodeLinks | Bottleneck::Disks => total / working_nodes,
        }
    }

    fn options(&self, planted: Planted) -> Options {
        let mut options = Options::new(1, &Scenario::Calm.with(&[]));
        (options.metas, options.nodes, options.clients) = (1, REPLICAS, 1);
        (options.tiny_limits, options.probe_permille, options.planted) = (false, 0, planted);
        options.rebuild_after = Duration::from_secs(600);
        options.network = NetworkOptions::calm(Duration::from_micros(100));
        options.disk.latency = Duration::from_micros(100);
        options.disk.flush_latency = Duration::from_micros(200);
        options.disk.bytes = 256 << 20;
        let volume = VolumeOptions {
            bytes: (PLACES / self.guests) as u64 * STRIPE_BLOCKS * BLOCK_BYTES as u64,
            regions: vec![(0, 1)],
            copies: REPLICAS,
            write_quorum: 2,
            allow_single_replica: false,
            ..options.volumes[0].clone()
        };
        // The last volume is attached during the overload.
        options.volumes = vec![volume; self.guests + 1];
        options
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?}, {:?} of {} blocks, {} guests at depth {}",
            self.bottleneck, self.workload, self.blocks, self.guests, self.depth
        )
    }
}

/// The measurements of one case.
#[derive(Clone, Copy, Debug, Default)]
pub struct Figures {
    /// Throughput during the overload, divided by the best throughput with short queues.
    pub throughput: f64,
    /// Bytes on the network during the overload, divided by those that the completed requests need.
    pub traffic: f64,
    /// Mean latency at half of the best throughput 5 s after the overload, divided by that before it.
    pub latency_after: f64,
}

/// The result of one case.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The case that was run.
    pub case: Case,
    /// Its measurements; zero if the case has failed before they were complete.
    pub figures: Figures,
    /// The simulator's verdict.
    pub report: Report,
}

/// The results of many cases, in the order in which they have ended.
#[derive(Clone, Debug, Default)]
pub struct Totals(pub Vec<Outcome>);

impl Tally for Totals {
    type Outcome = Outcome;

    fn add(&mut self, outcome: Outcome) {
        self.0.push(outcome);
    }

    fn failures(&self) -> usize {
        self.0.iter().filter(|it| it.report.broken.is_some()).count()
    }
}

/// Runs `case` with the bug `planted`.
pub fn run(case: Case, planted: Planted, keep: Keep) -> Outcome {
    let mut figures = Figures::default();
    let (report, _) = run_script(case.options(planted), keep, |world| {
        world.set_up()?;
        let mut script = Script {
            world: &mut *world,
            case,
            submitted: vec![0; case.guests],
            next_guest: 0,
        };
        script.prepare()?;
        script.overload(&mut figures)?;
        world.check_history()
    });
    Outcome { case, figures, report }
}

/// The requests that have completed, and the work of the network, during one span of time.
struct Measurement {
    requests_per_second: f64,
    mean_latency: Duration,
    bytes_per_second: f64,
    messages_per_second: f64,
    connections: u64,
}

/// The guests of one case. The number of a guest is also that of its volume and of its session.
struct Script<'a> {
    world: &'a mut World,
    case: Case,
    /// For each guest, the number of requests that it has submitted.
    submitted: Vec<usize>,
    next_guest: usize,
}

impl Script<'_> {
    /// Fills the volumes, and then creates the bottleneck.
    fn prepare(&mut self) -> Result<(), Violation> {
        let (world, case) = (&mut *self.world, self.case);
        for guest in 0..case.guests {
            let session = world.open(0, guest)?;
            world.collect_network();
            for place in 0..PLACES / case.guests {
                world.finish(session)?;
                world.submit(session, Plan::write(place as u64 * STRIPE_BLOCKS, case.blocks))?;
                world.collect_network();
            }
            world.finish(session)?;
        }
        world.pass(WARM_UP)?;
        let bytes_per_second = Some(case.blocks_per_second() * BLOCK_BYTES as u64);
        let block_time = Duration::from_nanos(1_000_000_000 / case.blocks_per_second());
        for node in 0..REPLICAS {
            match case.bottleneck {
                Bottleneck::ClientLink => world.net.limit_bandwidth(Process::Client(0), bytes_per_second),
                Bottleneck::NodeLinks => world.net.limit_bandwidth(Process::Node(node), bytes_per_second),
                Bottleneck::Disks => world.disks[usize::from(node)].set_block_time(block_time),
            }
        }
        if case.workload == Workload::ReadsBesideHungDisk {
            world.disks[0].stuck(true);
        }
        Ok(())
    }

    /// Measures the cluster before, during and after the overload, and checks the results.
    fn overload(&mut self, figures: &mut Figures) -> Result<(), Violation> {
        let epochs = self.epochs();
        let mut best = 0.0f64;
        for in_flight_max in [4, 12, 32] {
            self.offer(WARM_UP, 1000.0, in_flight_max)?;
            best = best.max(self.offer(MEASURED, 1000.0, in_flight_max)?.requests_per_second);
        }
        self.offer(WARM_UP, best / 2.0, usize::MAX)?;
        let before = self.offer(MEASURED, best / 2.0, usize::MAX)?;

        self.offer(WARM_UP, 3.0 * best, usize::MAX)?;
        let during = self.offer(OVERLOAD, 3.0 * best, usize::MAX)?;
        let newcomer = self.world.open(0, self.case.guests)?;
        self.offer(WARM_UP, 3.0 * best, usize::MAX)?;
        let first_request = match self.case.workload {
            Workload::Reads | Workload::Writes => Plan::write(0, 1),
            Workload::ReadsBesideHungDisk => Plan::read(0, 1),
        };
        self.world.submit(newcomer, first_request)?;
        self.offer(OVERLOAD / 2, 3.0 * best, usize::MAX)?;

        self.offer(RECOVERY, best / 2.0, usize::MAX)?;
        let after = self.offer(MEASURED, best / 2.0, usize::MAX)?;
        (0..=newcomer).try_for_each(|session| self.world.finish(session))?;

        let necessary_bytes = (self.case.blocks * self.case.transfers() * BLOCK_BYTES as u64) as f64;
        *figures = Figures {
            throughput: during.requests_per_second / best,
            traffic: during.bytes_per_second / during.requests_per_second / necessary_bytes,
            latency_after: after.mean_latency.div_duration_f64(before.mean_latency),
        };
        // A hung disk is a fault, for which ejections, reconnects and calls to the metadata servers are right.
        let has_fault = self.case.workload == Workload::ReadsBesideHungDisk;
        let promises = [
            ("an overload costs little throughput", figures.throughput >= 0.9),
            ("an overload causes little extra traffic", figures.traffic <= 1.1),
            (
                "latency returns to normal after an overload",
                figures.latency_after <= 1.5,
            ),
            ("an overload ejects no replica", has_fault || self.epochs() == epochs),
            ("an overload closes no connection", has_fault || during.connections == 0),
            (
                "an overload causes few calls to the metadata servers",
                has_fault || during.messages_per_second <= 1.5 * before.messages_per_second,
            ),
        ];
        let Some((promise, _)) = promises.into_iter().find(|(_, is_kept)| !is_kept) else {
            return Ok(());
        };
        let details = format!(
            "{figures:?}; at best {best:.1} requests a second; {:.1} messages a second, and {:.1} before",
            during.messages_per_second, before.messages_per_second
        );
        Err(self.world.broken(promise, details))
    }

    /// Returns the sum of the epochs of all groups, which rises with each change of members.
    fn epochs(&self) -> u64 {
        let groups = self.world.newest_groups().expect("no metadata server is stopped");
        groups.values().map(|group| group.epoch.0).sum()
    }

    /// Lets `rate` requests per second arrive for `span`. A request is dropped if all guests together have
    /// `in_flight_max` in flight, or if each guest's queue is full.
    fn offer(&mut self, span: Duration, rate: f64, in_flight_max: usize) -> Result<Measurement, Violation> {
        let (began, counts) = (self.world.now(), self.world.net.counts);
        while self.world.now() < began + span {
            self.submit_next(in_flight_max)?;
            self.world.collect_network();
            self.world.pass(Duration::from_secs_f64(1.0 / rate))?;
        }
        let seconds = self.world.now().saturating_since(began).as_secs_f64();
        let latency = |op: &Op| {
            let (_, ended, _) = op.ended.as_ref().filter(|(_, ended, _)| *ended > began)?;
            Some(ended.saturating_since(op.called.1))
        };
        // The guest that attaches during the overload is not part of the load.
        let ops = self.world.history.ops().iter();
        let ops = ops.filter(|op| (op.session as usize) < self.case.guests);
        let latencies = Vec::from_iter(ops.filter_map(latency));
        if latencies.is_empty() {
            return Err(self
                .world
                .broken("an overload stops no guest", format!("no response in {span:?}")));
        }
        let now = self.world.net.counts;
        Ok(Measurement {
            requests_per_second: latencies.len() as f64 / seconds,
            mean_latency: latencies.iter().sum::<Duration>() / latencies.len() as u32,
            bytes_per_second: (now.frame_bytes - counts.frame_bytes) as f64 / seconds,
            messages_per_second: (now.messages - counts.messages) as f64 / seconds,
            connections: now.connections - counts.connections,
        })
    }

    /// Gives a request to the next guest that has room for it, if there is one.
    fn submit_next(&mut self, in_flight_max: usize) -> Result<(), Violation> {
        let case = self.case;
        let in_flight = |guest: usize| self.world.sessions[guest].guest.in_flight.len();
        let has_room = (0..case.guests).map(in_flight).sum::<usize>() < in_flight_max;
        let mut guests = (0..case.guests).map(|turn| (self.next_guest + turn) % case.guests);
        let Some(guest) = guests.find(|guest| has_room && in_flight(*guest) < case.depth) else {
            return Ok(());
        };
        self.next_guest = guest + 1;
        self.submitted[guest] += 1;
        // The guests begin in different stripes, so that they do not all ask the same member at once.
        let first_block = ((guest + self.submitted[guest]) % (PLACES / case.guests)) as u64 * STRIPE_BLOCKS;
        let plan = match case.workload {
            Workload::Reads | Workload::ReadsBesideHungDisk => Plan::read(first_block, case.blocks),
            Workload::Writes => Plan::write(first_block, case.blocks),
        };
        self.world.submit(guest, plan)
    }
}
