//! Measures how competing volumes share one device. Runs the real `DeviceHost` and store on a file, with senders in the
//! same thread instead of a network.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use cairn_proto::capability::{ClusterKey, Grant, Rights};
use cairn_proto::checksum::range_checksums;
use cairn_proto::frame::Class;
use cairn_proto::ids::*;
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::message::*;
use cairn_proto::qos::Share;
use cairn_proto::replication::GroupConfig;
use cairn_proto::time::Time;
use cairn_proto::units::ByteSize;
use cairn_storage_node::driver::BareDevice;
use cairn_storage_node::host::{ConnId, DeviceHost, HostAction, HostConfig, HostEvent};
use cairn_storage_node::store::StoreLimits;
use cairn_testkit::rng::Rng;

use crate::quiet_guest::{self, ExportOptions};
use crate::store::cases::prepare;
use crate::store::content::Content;
use crate::store::disk::Disk;
use crate::store::driven::{Driven, format_params, now, range, version};
use crate::store::stats::{Latencies, Spread};

const KEY: ClusterKey = ClusterKey([3; 32]);
/// Number of volumes that are copied. The guest has one more.
const COPIED: usize = 100;
/// Blocks that a guest uses of its volume.
const GUEST_BLOCKS: u64 = 8192;
/// The depth needs a second to adapt.
const WARM_UP: Duration = Duration::from_millis(1500);
/// Timeout for a response of the device.
const TIMEOUT: Duration = Duration::from_secs(30);
/// What a busy guest must keep of its rate beside copies, in percent.
const SHARE_MIN: f64 = 75.0;

/// The aim for what a guest at queue depth 1 keeps of its rate, in percent.
const QUIET_AIM: f64 = 50.0;

/// What to measure.
#[derive(clap::Args, Debug)]
pub struct NeighboursOptions {
    /// Seconds per case; 1 by default with --export.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    #[arg(default_value_if("export", "true", Some("1")))]
    pub runtime: u64,
    /// How often each case is measured; 7 by default with --export. The table has the medians.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(default_value_if("export", "true", Some("7")))]
    pub rounds: u16,
    /// Where the files lie; the device under it is what is measured.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Only the guests at queue depth 1.
    #[arg(long, conflicts_with = "export")]
    pub quiet_only: bool,
    /// Instead of one device, measure a real cluster with TLS: a quiet guest beside a loud one, or beside background
    /// work. With fewer than 3 rounds, a missed bound is no error.
    #[arg(long)]
    pub export: bool,
    /// The options that need `--export`.
    #[command(flatten)]
    pub cluster: ExportOptions,
}

/// The workload that one volume's sender keeps in flight.
#[derive(Clone, Copy)]
struct Load {
    class: Class,
    write: bool,
    blocks: u32,
    depth: usize,
}

const fn writes(blocks: u32, depth: usize) -> Load {
    Load {
        class: Class::Guest,
        write: true,
        blocks,
        depth,
    }
}

const QUIET: Load = Load {
    write: false,
    ..writes(1, 1)
};
const HEAVY: Load = writes(16, 128);
/// For the device a copy is a write of the class repair.
const COPIES: (&str, &[Load]) = (
    "copies of 100 volumes",
    &[Load {
        class: Class::Repair,
        ..writes(256, 1)
    }; COPIED],
);
const LONG_WRITES: (&str, &[Load]) = ("writes 1 MiB × 8", &[writes(256, 8)]);
const ALONE: (&str, &[Load]) = ("nobody", &[]);

/// Prints a table.
///
/// # Errors
/// A busy guest gets less than its share beside copies, a row of `--export` misses a bound, or the device fails.
pub fn run(options: &NeighboursOptions) -> anyhow::Result<()> {
    let dir = options
        .dir
        .clone()
        .unwrap_or_else(|| options.cluster.medium.default_dir());
    if options.export {
        return quiet_guest::run(options, &dir);
    }
    let made = std::fs::create_dir_all(&dir).and_then(|()| tempfile::tempdir_in(&dir));
    let dir = made.map_err(|error| anyhow!("{}: {error}", dir.display()))?;
    let mut device = Device::start(&dir.path().join("device"))?;
    let cases = [
        (
            "reads 4 KiB × 1",
            QUIET,
            &[ALONE, ("writes 64 KiB × 128", &[HEAVY]), LONG_WRITES, COPIES][..],
        ),
        ("writes 4 KiB × 1", writes(1, 1), &[ALONE, LONG_WRITES, COPIES]),
        (
            "writes 4 KiB × 64",
            writes(1, 64),
            &[ALONE, COPIES, ("writes 1 MiB × 16", &[writes(256, 16)])],
        ),
        ("writes 64 KiB × 128", HEAVY, &[ALONE, COPIES]),
        ("writes 1 MiB × 8", writes(256, 8), &[ALONE, COPIES]),
    ];
    println!("| guest | beside | I/O a second | % of alone | p99, µs | others, MiB/s |");
    println!("|---|---|---:|---:|---:|---:|");
    let mut is_met = true;
    let runtime = Duration::from_secs(options.runtime);
    let mut quiet_kept = f64::INFINITY;
    for (name, guest, neighbours) in cases
        .into_iter()
        .filter(|(_, guest, _)| guest.depth == 1 || !options.quiet_only)
    {
        // For each round and neighbour: the guest's rate, its p99, and the others' rate.
        let mut rounds = vec![Vec::new(); options.rounds.into()];
        for round in &mut rounds {
            for (_, others) in neighbours {
                let [own, rest] = device.measure(&[&[guest], *others].concat(), runtime)?;
                let [p99] = own.latencies.quantiles_us([0.99]);
                let seconds = runtime.as_secs_f64();
                round.push([
                    own.latencies.count() as f64 / seconds,
                    p99,
                    rest.blocks as f64 / 256.0 / seconds,
                ]);
            }
        }
        for (at, (beside, _)) in neighbours.iter().enumerate() {
            let [rate, p99, mib] = [0, 1, 2].map(|it| Spread::of(rounds.iter().map(|round| round[at][it])).median);
            let kept = Spread::of(rounds.iter().map(|round| 100.0 * round[at][0] / round[0][0]));
            println!("| {name} | {beside} | {rate:.0} | {kept} | {p99:.0} | {mib:.0} |");
            if guest.depth == 1 {
                quiet_kept = quiet_kept.min(kept.median);
            } else if *beside == COPIES.0 {
                is_met &= kept.median >= SHARE_MIN && mib > 0.0;
            }
        }
    }
    with_floor(&mut device, options)?;
    let verdict = if quiet_kept >= QUIET_AIM { "met" } else { "MISSED" };
    println!("at queue depth 1, lowest % of the rate alone: {quiet_kept:.0}; at least {QUIET_AIM}: {verdict}");
    device.disk.settle()?;
    is_met
        .then_some(())
        .ok_or_else(|| anyhow!("a busy guest got less than {SHARE_MIN} % beside copies, or these got nothing"))
}

/// The quiet guest beside the heavy writer, with a floor of 60 % of its rate alone.
fn with_floor(device: &mut Device, options: &NeighboursOptions) -> anyhow::Result<()> {
    let runtime = Duration::from_secs(options.runtime);
    let mut rounds = Vec::new();
    let figures = |tally: Tally| {
        (
            tally.latencies.count() as f64 / runtime.as_secs_f64(),
            tally.latencies.quantiles_us([0.99])[0],
        )
    };
    for _ in 0..options.rounds {
        let [alone, _] = device.measure(&[QUIET], runtime)?;
        let (rate_alone, p99_alone) = figures(alone);
        device.seal(
            0,
            Share {
                floor_iops: (rate_alone * 0.6) as u32,
                weight: 0,
            },
        )?;
        let [own, rest] = device.measure(&[QUIET, HEAVY], runtime)?;
        let (rate, p99) = figures(own);
        let mib = rest.blocks as f64 / 256.0 / runtime.as_secs_f64();
        rounds.push([rate, 100.0 * rate / rate_alone, p99, mib, p99 / p99_alone]);
    }
    let [rate, kept, p99, mib, slower] = [0, 1, 2, 3, 4].map(|it| Spread::of(rounds.iter().map(|round| round[it])));
    println!(
        "| reads 4 KiB × 1, with a floor | writes 64 KiB × 128 | {:.0} | {kept} | {:.0} | {:.0} |",
        rate.median, p99.median, mib.median
    );
    let verdict = |is_met| if is_met { "met" } else { "MISSED" };
    println!(
        "\nwith a floor, % of its rate alone: {kept}; at least 50: {}",
        verdict(kept.median >= 50.0)
    );
    println!(
        "with a floor, p99 / that alone: {slower}; at most 3: {}",
        verdict(slower.median <= 3.0)
    );
    Ok(())
}

/// Latencies and block count of the completed requests.
#[derive(Default)]
struct Tally {
    latencies: Latencies,
    blocks: u64,
}

/// The device under test, with its requests in flight. Sender `n` uses connection `n` and volume `n + 1`.
struct Device {
    host: DeviceHost,
    disk: BareDevice,
    content: Content,
    rng: Rng,
    sent: u64,
    /// Send time of each request that has no response yet.
    open: BTreeMap<Correlation, Time>,
}

fn holder(sender: usize) -> Holder {
    Holder {
        volume: VolumeId(sender as u64 + 1),
        generation: version(1).generation(),
    }
}

impl Device {
    fn start(path: &Path) -> anyhow::Result<Device> {
        let mut disk = prepare(path, ByteSize(512 << 20))?;
        let identity = disk.format(format_params())?;
        let store = disk.open(StoreLimits::default())?;
        let mut driven = Driven::new(disk, store);
        (0..=COPIED).try_for_each(|sender| driven.create_replica_of(holder(sender).group(GroupIndex(0))))?;
        let config = HostConfig::new(identity.cluster, KEY.root().public().into(), identity.device);
        let mut device = Device {
            host: DeviceHost::new(now(), config, driven.store),
            disk: driven.disk,
            content: Content::new(),
            rng: Rng::new(1),
            sent: 0,
            open: BTreeMap::new(),
        };
        for sender in 0..=COPIED {
            device.attach(sender, identity.cluster, identity.device)?;
        }
        for block in (0..GUEST_BLOCKS).step_by(256) {
            device.request_at(0, writes(256, 1), block);
            device.answers()?;
        }
        Ok(device)
    }

    fn attach(&mut self, sender: usize, cluster: ClusterId, device: DeviceId) -> anyhow::Result<()> {
        let conn = ConnId(sender as u64);
        self.host.handle(now(), HostEvent::Connected { conn, remote: None });
        let hello = Hello {
            version_min: Hello::VERSION,
            version_max: Hello::VERSION,
            purpose: Purpose::Guest,
            features: 0,
            cluster,
            device,
            start: Default::default(),
            commit: CommitSeq(0),
            client: ClientId([sender as u8 + 1; 16]),
            limits: PeerLimits::default(),
            capability: None,
        };
        self.send(sender, Class::Guest, Message::Hello(hello));
        self.answers()?;
        self.seal(sender, Share::default())
    }

    fn seal(&mut self, sender: usize, share: Share) -> anyhow::Result<()> {
        let Holder { volume, generation } = holder(sender);
        let grant = Grant {
            share,
            ..Grant::of_any_size(volume, generation, Rights::Write, Fingerprint([0; 32]))
        };
        let capability = grant.sign(&KEY.root(), format_params().cluster);
        let group = holder(sender).group(GroupIndex(0));
        let params = format_params();
        let config = GroupConfig {
            in_sync: vec![DeviceId {
                uuid: params.device,
                incarnation: params.incarnation,
            }],
            ..GroupConfig::default()
        };
        let config = config.sign(&KEY.root(), params.cluster, group, Layout::fixed(1), false);
        let seal = Seal::of_member(capability, group.index, config);
        self.send(sender, Class::Guest, Message::Seal(seal));
        self.answers().map(drop)
    }

    /// Runs the loads. Returns what the first one got, and what the others got together.
    fn measure(&mut self, loads: &[Load], runtime: Duration) -> anyhow::Result<[Tally; 2]> {
        for (sender, load) in loads.iter().enumerate() {
            (0..load.depth).for_each(|_| self.request(sender, *load));
        }
        let begin = now() + WARM_UP;
        let end = begin + runtime;
        let mut tallies = <[Tally; 2]>::default();
        while !self.open.is_empty() {
            let answers = self.answers()?;
            let at = now();
            for (sender, sent) in answers.into_iter().filter(|_| at < end) {
                let load = loads[sender];
                let tally = &mut tallies[sender.min(1)];
                if at >= begin {
                    tally.latencies.add(at.saturating_since(sent));
                    tally.blocks += u64::from(load.blocks);
                }
                self.request(sender, load);
            }
        }
        Ok(tallies)
    }

    fn request(&mut self, sender: usize, load: Load) {
        let blocks = u64::from(load.blocks);
        let places = if load.class == Class::Guest {
            GUEST_BLOCKS / blocks
        } else {
            1
        };
        let block = self.rng.below(places) * blocks;
        self.request_at(sender, load, block);
    }

    fn request_at(&mut self, sender: usize, load: Load, block: u64) {
        let holder = holder(sender);
        let group = GroupIndex(0);
        let layer = Layer(0);
        let range = range(block, load.blocks);
        let message = if load.write {
            let bytes = self.content.next(load.blocks);
            let checksums = range_checksums(holder.volume, range, &bytes);
            let data = WriteData::Data { bytes, checksums };
            Message::Write(Write {
                holder,
                group,
                layer,
                range,
                version: version(self.sent),
                stable: Version::ZERO,
                data,
                purpose: WritePurpose::Guest,
            })
        } else {
            Message::Read(Read {
                holder,
                group,
                layer,
                range,
                blocks: Blocks::Visible,
                verifier: Verifier::Reader,
            })
        };
        self.send(sender, load.class, message);
    }

    fn send(&mut self, sender: usize, class: Class, message: Message) {
        self.sent += 1;
        let at = now();
        let conn = ConnId(sender as u64);
        let envelope = Envelope {
            class,
            ..Envelope::new(Correlation(self.sent), message)
        };
        self.open.insert(envelope.correlation, at);
        self.host.handle(at, HostEvent::Frame { conn, envelope });
    }

    /// Waits for at least one response. Returns the sender and the send time of each completed request.
    fn answers(&mut self) -> anyhow::Result<Vec<(usize, Time)>> {
        let mut answers = Vec::new();
        let deadline = now() + TIMEOUT;
        while now() < deadline {
            while let Some(action) = self.host.poll_action() {
                match action {
                    HostAction::Disk(op) => self.disk.submit(op),
                    HostAction::Send { conn, envelope } if !matches!(envelope.message, Message::Failed(_)) => {
                        answers.extend(
                            self.open
                                .remove(&envelope.correlation)
                                .map(|sent| (conn.0 as usize, sent)),
                        );
                    }
                    other => return Err(anyhow!("the device says {other:?}")),
                }
            }
            if !answers.is_empty() {
                // The disk begins its next work while the senders make their requests.
                Disk::wait(&mut self.disk, Duration::ZERO)?;
                return Ok(answers);
            }
            let wake = self.host.poll_timeout().map_or(deadline, |at| at.min(deadline));
            if !self.complete() {
                Disk::wait(&mut self.disk, wake.saturating_since(now()))?;
                self.complete();
            }
            if wake <= now() {
                self.host.handle_timeout(now());
            }
        }
        Err(anyhow!("the device gave no answer for {TIMEOUT:?}"))
    }

    /// Passes the disk's completions to the host. Returns whether there were any.
    fn complete(&mut self) -> bool {
        let at = now();
        let mut any = false;
        while let Some(done) = self.disk.completion() {
            self.host.handle(at, HostEvent::Disk(done));
            any = true;
        }
        any
    }
}
