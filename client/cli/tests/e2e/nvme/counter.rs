//! Four hosts increment one counter by Compare and Write, while exports are killed and frozen (rule NV7). With the
//! planted bug `compare-unlocked` these tests fail, because an assertion stops both exports.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use cairn_testkit::cluster::Part;
use cairn_testkit::nvme::limits::LINUX_KEEP_ALIVE;
use cairn_testkit::nvme::{Host, SECTOR_BYTES, number};
use cairn_testkit::process;
use cairn_testkit::rng::Rng;

use super::{AT, Rig};

const HOSTS: usize = 4;
/// A sector in the middle of a block, like a lock of VMFS.
const COUNTER_AT: u64 = AT + 3 * SECTOR_BYTES as u64;
/// The longest pause after a lost race, for each increment of a round. A long count thus spends little CPU time on lost
/// races, and a short one still has many.
const BACKOFF_MAX: Duration = Duration::from_micros(200);

#[test]
fn short_counter_run_with_compare_and_write_loses_no_increment() {
    count(1, 2, 100);
}

#[test]
fn compare_and_write_loses_none_of_40000_increments_across_export_failures() {
    count(3, 10, 1000);
}

/// In each round, each host increments the counter `increments` times, and the serving export fails once.
fn count(nodes: u8, rounds: u64, increments: u64) {
    let mut rig = Rig::start(nodes);
    rig.create("v", "--shared");
    let mut contenders = Vec::from_iter((0..HOSTS).map(|index| Contender::connect(&rig, index)));
    for round in 0..rounds {
        contenders[0].read();
        let export = Part::Export(contenders[0].host.current_path() as u8 + 1);
        let is_kill = round % 2 == 1;
        thread::scope(|scope| {
            let (progress, wins) = mpsc::channel();
            for contender in &mut contenders {
                let progress = progress.clone();
                scope.spawn(move || contender.increment(increments, &progress));
            }
            drop(progress);
            let await_wins = |count| (0..count).for_each(|_| wins.recv().expect("the hosts are counting"));
            await_wins(increments / 2);
            match is_kill {
                true => rig.cluster.kill(&[export]),
                false => process::freeze(rig.cluster.pid(export)),
            }
            // The export returns while the hosts count on the other one, so that its old commands could do harm.
            await_wins(3 * increments / 2);
            match is_kill {
                true => rig.cluster.start(export).unwrap(),
                false => process::resume(rig.cluster.pid(export)),
            }
            wins.iter().for_each(drop);
        });
    }
    let mut won = Vec::from_iter(contenders.iter().flat_map(|it| it.won.clone()));
    won.sort_unstable();
    assert!(
        won.into_iter().eq(0..HOSTS as u64 * rounds * increments),
        "a value was won twice"
    );
    assert_eq!(contenders[0].read(), [rounds * increments; HOSTS]);
    let lost_races: u64 = contenders.iter().map(|it| it.lost_races).sum();
    let retries: u64 = contenders.iter().map(|it| it.host.retries()).sum();
    println!("{lost_races} lost races, {retries} retries");
    assert!(lost_races > 0 && retries > 0, "the run has tested nothing");
}

/// The increments of each host; the counter is their sum. A host needs its own share to learn whether a command that it
/// has retried had succeeded before.
type Shares = [u64; HOSTS];

fn encode(shares: Shares) -> Vec<u8> {
    let mut sector = shares.map(u64::to_le_bytes).concat();
    sector.resize(SECTOR_BYTES, 0);
    sector
}

struct Contender {
    host: Host,
    index: usize,
    rng: Rng,
    /// The values from which this host has incremented the counter.
    won: Vec<u64>,
    lost_races: u64,
}

impl Contender {
    fn connect(rig: &Rig, index: usize) -> Contender {
        let mut options = rig.allow("v", &format!("host-{index}"), "");
        options.keep_alive = LINUX_KEEP_ALIVE;
        options.has_digests = index % 2 == 1;
        Contender {
            host: rig.host(&options, &[1, 2]),
            index,
            rng: Rng::new(index as u64),
            won: Vec::new(),
            lost_races: 0,
        }
    }

    fn read(&mut self) -> Shares {
        let sector = self.host.read(COUNTER_AT, SECTOR_BYTES).unwrap();
        std::array::from_fn(|index| number(&sector[8 * index..][..8]))
    }

    fn increment(&mut self, times: u64, progress: &mpsc::Sender<()>) {
        for _ in 0..times {
            while !self.try_increment() {
                self.lost_races += 1;
                thread::sleep(self.rng.span(Duration::ZERO, BACKOFF_MAX * times as u32));
            }
            progress.send(()).unwrap();
        }
    }

    fn try_increment(&mut self) -> bool {
        let old = self.read();
        assert_eq!(
            old[self.index],
            self.won.len() as u64,
            "a value was won twice, or a failed command wrote"
        );
        let mut new = old;
        new[self.index] += 1;
        let retries = self.host.retries();
        let has_won = self
            .host
            .compare_and_write(COUNTER_AT, &encode(old), &encode(new))
            .unwrap()
            || (self.host.retries() > retries && self.read()[self.index] == new[self.index]);
        self.won.extend(has_won.then(|| old.iter().sum::<u64>()));
        has_won
    }
}
