//! Scale scenarios on a `cairn dev` cluster with default settings. None of them may cause a group member to be ejected.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairn_proto::ids::VolumeId;
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use serde_json::Value;

use super::SizeOptions;
use super::events::{self, Events};
use super::figures::Figures;
use super::guest::{Guest, under_load};
use super::rig::setup;
use crate::live::report::{Failure, FailureKind};
use crate::live::run::WELL_BOUND;
use crate::live::stop;

/// A write rate per second that no cluster reaches, for guests that write as fast as they can.
const UNLIMITED: u32 = 10_000_000;
/// Number of writes after which a load ends early, to limit the disk space that it uses. They fill half of a device of
/// 16 GiB.
const WRITES_MAX: u64 = 2 << 20;
/// Interval between two polls of the cluster's status.
const STATUS_PAUSE: Duration = Duration::from_millis(500);

/// `--scenario large-volume`: one guest writes as fast as it can all over a thin volume. Then everything is killed.
///
/// # Errors
/// A guest reads a wrong block, or gets an error or no reply. The cluster does not start, or does not heal.
pub fn large_volume(options: &SizeOptions, figures: &mut Figures) -> Result<(), Failure> {
    figures.begin("large-volume");
    let run = Run::start(options, 1, ByteSize(256 << 30), "16GiB")?;
    run.kill_all(UNLIMITED, options.span.unwrap_or(Duration::from_secs(70)), figures)
}

/// `--scenario many-guests`: each guest writes a little to a volume of its own. Then everything is killed.
///
/// # Errors
/// As [`large_volume`].
pub fn many_guests(options: &SizeOptions, figures: &mut Figures) -> Result<(), Failure> {
    figures.begin("many-guests");
    let run = Run::start(options, options.guests, ByteSize(20 << 30), "8GiB")?;
    run.kill_all(15, options.span.unwrap_or(Duration::from_secs(60)), figures)
}

/// `--scenario busy`: one guest writes as fast as it can, while busy loops starve all processes.
///
/// # Errors
/// As [`large_volume`].
pub fn busy(options: &SizeOptions, figures: &mut Figures) -> Result<(), Failure> {
    figures.begin("busy");
    let mut run = Run::start(options, 1, ByteSize(1 << 30), "8GiB")?;
    let span = options.span.unwrap_or(Duration::from_secs(120));
    let is_over = AtomicBool::new(false);
    let writes = under_load(&mut run.guests, UNLIMITED, |load| {
        std::thread::scope(|scope| {
            for _ in 0..options.busy_loops {
                scope.spawn(|| {
                    while !is_over.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                });
            }
            let waited = load.wait_for(span);
            is_over.store(true, Ordering::Relaxed);
            waited.map(|()| load.writes())
        })
    })?;
    figures.report("writes", writes as f64);
    run.finish(figures)
}

struct Run {
    guests: Vec<Guest>,
    dev: Dev,
    events: Events,
}

impl Run {
    /// Starts the cluster and attaches the guests. `size` is that of each volume, unless the options name one.
    fn start(options: &SizeOptions, guests: u32, size: ByteSize, device_size: &str) -> Result<Run, Failure> {
        let size = options.size.unwrap_or(size).0;
        let volumes = (1..=guests).map(|k| format!("v{k}:{size}")).collect();
        let dev = DevOptions::new(&options.program).device_size(device_size);
        let dir = DevDir::new(&options.dir).map_err(setup)?;
        let dev = Dev::start(DevOptions { volumes, ..dev }, dir).map_err(setup)?;
        // Hard-link the logs into the run's directory, because the cluster's own directory is removed even after a
        // failure.
        for log in std::fs::read_dir(dev.path().join("log")).map_err(setup)?.flatten() {
            let _ = std::fs::hard_link(log.path(), options.dir.join(log.file_name()));
        }
        let listed = ask(&dev, &["volume", "list"]);
        let guest = |volume: &Value| {
            let id = VolumeId(volume["id"].as_u64()?);
            Some(Guest::new(volume["name"].as_str()?, id, size, options.seed))
        };
        let all: Vec<Guest> = listed["volumes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(guest)
            .collect();
        if all.len() != guests as usize {
            return Err(setup(format!("{} of {guests} volumes are listed", all.len())));
        }
        let mut run = Run {
            guests: all,
            dev,
            events: Events::default(),
        };
        run.attach()?;
        Ok(run)
    }

    /// Runs `work` on all guests concurrently.
    fn each(&mut self, work: impl Fn(&mut Guest) -> Result<(), Failure> + Sync) -> Result<(), Failure> {
        std::thread::scope(|scope| {
            let threads: Vec<_> = self.guests.iter_mut().map(|it| scope.spawn(|| work(it))).collect();
            let mut seen = threads.into_iter().map(|it| it.join().expect("guests do not panic"));
            seen.try_for_each(|seen| seen)
        })
    }

    fn attach(&mut self) -> Result<(), Failure> {
        let socket = self.dev.socket();
        self.each(|guest| guest.attach(&socket))
    }

    fn ejections(&mut self, figures: &mut Figures) -> Result<usize, Failure> {
        let ejections = self.events.ejections(&ask(&self.dev, &events::LIST))?;
        ejections.iter().for_each(|it| figures.timeline.note(&it["message"]));
        Ok(ejections.len())
    }

    /// Kills all processes under load, and starts them again.
    fn kill_all(mut self, rate: u32, span: Duration, figures: &mut Figures) -> Result<(), Failure> {
        let before = self.ejections(figures)?;
        figures.judge("ejections_at_start", before as f64, 0.0);
        let dev = self.dev;
        let end = Instant::now() + span;
        let (dev, killed) = under_load(&mut self.guests, rate, |load| {
            load.wait(|| Instant::now() >= end || load.writes() >= WRITES_MAX)?;
            figures.report("writes", load.writes() as f64);
            let killed = Instant::now();
            let dev = dev.kill_all_and_start_again();
            let dev = dev.map_err(|error| Failure::new(FailureKind::Stall, error.to_string()))?;
            Ok((dev, killed))
        })?;
        let mut run = Run { dev, ..self };
        run.attach()?;
        figures.report("last_first_answer_s", killed.elapsed().as_secs_f64());
        run.finish(figures)
    }

    fn finish(&mut self, figures: &mut Figures) -> Result<(), Failure> {
        let begun = Instant::now();
        let stalls = self.guests.iter().map(|guest| guest.longest_stall);
        figures.report("longest_stall_s", stalls.max().unwrap_or_default().as_secs_f64());
        self.each(Guest::verify)?;
        let problems = loop {
            let status = ask(&self.dev, &["status"]);
            let is_healed = status["problems"] == Value::Array(Vec::new()) && status["repairs"] == 0;
            if is_healed || begun.elapsed() > WELL_BOUND * 5 {
                break (!is_healed).then(|| status["problems"].to_string());
            }
            stop::check()?;
            std::thread::sleep(STATUS_PAUSE);
        };
        figures.report("verified_and_healed_s", begun.elapsed().as_secs_f64());
        let ejections = self.ejections(figures)?;
        figures.judge("ejections", ejections as f64, 0.0);
        problems.map_or(Ok(()), |problems| Err(Failure::new(FailureKind::Unhealed, problems)))
    }
}

/// Returns the output of `cairn ARGS --json`, or `Null` if that is not JSON.
fn ask(dev: &Dev, args: &[&str]) -> Value {
    let output = dev.cairn(args).arg("--json").output();
    let parsed = output.ok().and_then(|it| serde_json::from_slice(&it.stdout).ok());
    parsed.unwrap_or(Value::Null)
}
