//! `cairn explain slow` names each cause and no other, and `status` is true meanwhile. Also `cairn top`.
//!
//! The faults are gross, and sound disks take 40 ms here, so that a busy machine changes no verdict for long.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::ops::Range;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::dev::DevDir;
use cairn_testkit::inject::proxy::{Fault, Proxy};
use cairn_testkit::inject::shim::{Effect, Kind, Rule, Shim};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::process::run;
use cairn_testkit::rng::Rng;
use cairn_testkit::wait::{wait_for, wait_until};
use rustix::process::{Pid, setpriority_process};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use serde_json::Value;

use crate::power::can_mount;
use crate::support::cluster::WHOLE_BOUND;
use crate::support::runbook::Runbook;
use crate::support::{cairn, cluster_dir};

const DEVICE_BYTES: u64 = 1 << 30;
const SOUND_MS: u64 = 40;
const WRITE: Command = Command::Write { fua: false };

/// The fields end in this order.
struct Rig {
    cluster: Cluster,
    links: Vec<Proxy>,
    disks: Vec<Shim>,
    _dir: DevDir,
}

impl Rig {
    fn new(nodes: u8) -> Rig {
        let dir = cluster_dir();
        let options = ClusterOptions {
            program: cairn().into(),
            dir: dir.path().into(),
            metas: 1,
            nodes,
            device_bytes: DEVICE_BYTES,
            rebuild_after: Duration::from_secs(600),
            env: Vec::new(),
        };
        Rig {
            cluster: Cluster::new(options).unwrap(),
            links: Vec::new(),
            disks: Vec::new(),
            _dir: dir,
        }
    }

    /// Three nodes whose disks and links can be slowed, and the volume `vm`.
    fn with_faults() -> Rig {
        let mut rig = Rig::new(3);
        (1..=3).for_each(|node| rig.equip(node));
        rig.begin();
        (1..=3).for_each(|node| rig.disk_takes(node, SOUND_MS));
        rig.cairn("volume create vm 256M");
        rig
    }

    fn equip(&mut self, node: u8) {
        let cluster = &mut self.cluster;
        let part = Part::Node(node);
        let backing = cluster.device(node);
        let mount = cluster.dir().join(part.to_string());
        File::create(&backing).unwrap().set_len(DEVICE_BYTES).unwrap();
        fs::create_dir(&mount).unwrap();
        let disk = Shim::start(&backing, &mount, 1).unwrap();
        let [before, own] = [cluster.address_before(part), cluster.address(part)].map(|it| it.parse().unwrap());
        cluster.use_device(node, disk.device());
        cluster.advertise(part, before);
        self.disks.push(disk);
        self.links.push(Proxy::start(before, own, 1).unwrap());
    }

    fn begin(&mut self) {
        self.cluster.begin().unwrap();
        self.cluster.start(Part::Export(1)).unwrap();
        self.cairn("balance pause");
    }

    fn add_spare(&mut self) {
        let part = self.cluster.add_node().unwrap();
        self.equip(4);
        self.cluster.start(part).unwrap();
        assert!(wait_until(WHOLE_BOUND, || self.json("status")["devices_up"] == 4));
        self.disk_takes(4, SOUND_MS);
    }

    fn disk_takes(&self, node: usize, ms: u64) {
        self.disks[node - 1].heal();
        self.delay(node, Kind::Write, ms);
    }

    fn delay(&self, node: usize, kind: Kind, ms: u64) {
        let delay = Effect::Delay {
            fixed: Duration::from_millis(ms),
            jitter: Duration::ZERO,
        };
        self.disks[node - 1].add(Rule::always(Some(kind), delay)).unwrap();
    }

    #[track_caller]
    fn cairn(&self, line: &str) -> String {
        let mut command = std::process::Command::new(cairn());
        command
            .env("CAIRN_CREDENTIAL", self.cluster.credential(Part::Meta(1)))
            .current_dir(self.cluster.dir());
        run(command.args(line.split(' '))).expect_success().out
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.cairn(&format!("{line} --json"))).unwrap()
    }

    fn open(&self, volume: &str) -> Connection {
        wait_for(WHOLE_BOUND, || Connection::open(&self.cluster.socket(1), volume).ok()).unwrap()
    }

    /// Writes so many requests of this size at once, and pauses, again and again.
    fn guest(&self, volume: &str, depth: u64, bytes: usize, pause_ms: u64) -> Repeated {
        let mut nbd = self.open(volume);
        let mut next = 0;
        Repeated::start(move || {
            write_each(&mut nbd, next..next + depth, bytes as u64, bytes);
            next = (next + depth) % 256;
            thread::sleep(Duration::from_millis(pause_ms));
        })
    }

    /// Waits until `vm` has exactly these causes, and the cluster exactly these problems. Returns the explanation.
    #[track_caller]
    fn finds(&self, causes: &[&str], problems: &[&str]) -> Value {
        let mut last = (Value::Null, Value::Null);
        let is_found = wait_until(WHOLE_BOUND, || {
            thread::sleep(Duration::from_millis(500));
            last = (self.json("explain slow vm"), self.json("status")["problems"].take());
            let name = |cause: &Value| match cause["kind"].as_str().unwrap() {
                kind @ ("device" | "network" | "index") => format!("{kind} {}", cause["node"].as_str().unwrap()),
                kind => kind.to_string(),
            };
            let found = BTreeSet::from_iter(last.0["volumes"][0]["causes"].as_array().unwrap().iter().map(name));
            let codes = Vec::from_iter(last.1.as_array().unwrap().iter().map(|it| it["code"].as_str().unwrap()));
            println!("{found:?} {codes:?} {}", last.0["volumes"][0]["message"]);
            last.0["examined"] == 1 && found.iter().eq(causes) && codes == problems
        });
        println!("{}\n{}", self.cairn("explain slow vm"), self.cairn("top --once"));
        assert!(is_found, "not {causes:?} and {problems:?}: {}\n{}", last.0, last.1);
        last.0["volumes"][0].take()
    }

    /// Waits until the leader's history of `vm`, of the cluster and of a device has a step with writes.
    fn wait_for_a_past(&self) {
        use cairn_api::admin::{GetLoadHistoryRequest, VolumeSelector};
        let credential = cairn_trust::Credential::load(self.cluster.credential(Part::Meta(1))).unwrap();
        let meta = cairn_api::MetaClient::of(&credential.self_issued(cairn_trust::Role::Operator).unwrap());
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let uuid = self.json("node show node-1")["devices"][0]["uuid"].take();
        for (volume, device) in [
            (VolumeSelector::name("vm"), ""),
            (None, ""),
            (None, uuid.as_str().unwrap()),
        ] {
            let request = GetLoadHistoryRequest {
                volume,
                device: device.into(),
                span_ms: 0,
            };
            assert!(wait_until(WHOLE_BOUND, || {
                thread::sleep(Duration::from_millis(200));
                let points = runtime.block_on(meta.get_load_history(request.clone())).unwrap().points;
                // The first step may be nearly empty.
                points
                    .iter()
                    .skip(1)
                    .any(|point| point.write.unwrap().mean_us >= SOUND_MS * 1000)
            }));
        }
    }
}

/// Does something on a thread until it is dropped.
struct Repeated(Option<(Arc<()>, JoinHandle<()>)>);

impl Repeated {
    fn start(mut step: impl FnMut() + Send + 'static) -> Repeated {
        let owner = Arc::new(());
        let wanted = Arc::downgrade(&owner);
        let thread = thread::spawn(move || {
            while wanted.strong_count() > 0 {
                step();
            }
        });
        Repeated(Some((owner, thread)))
    }
}

impl Drop for Repeated {
    fn drop(&mut self) {
        let (owner, thread) = self.0.take().unwrap();
        drop(owner);
        assert!(thread.join().is_ok() || thread::panicking());
    }
}

/// Writes at these multiples of `stride`, all at once.
fn write_each(nbd: &mut Connection, places: Range<u64>, stride: u64, bytes: usize) {
    for place in places.clone() {
        nbd.submit(WRITE, place * stride, bytes as u32, &vec![7; bytes])
            .unwrap();
    }
    for _ in places {
        assert_eq!(nbd.poll(WHOLE_BOUND).unwrap().unwrap().error, 0);
    }
}

fn stage_ms(found: &Value, stage: &str) -> u64 {
    found["load"]["write_stages"][format!("{stage}_us")].as_u64().unwrap() / 1000
}

#[test]
fn one_or_two_slow_disks_are_identified_and_resolved() {
    if !can_mount() {
        return;
    }
    let mut rig = Rig::with_faults();
    rig.cairn("setting set slow-after 10s");
    // With shorter pauses, writes would queue at a single slow disk until it is ejected.
    let _guest = rig.guest("vm", 1, 4096, 300);
    rig.wait_for_a_past();
    rig.finds(&[], &[]);

    // They are the median, and under ten times the third: only their past tells.
    rig.disk_takes(1, 300);
    rig.disk_takes(2, 300);
    let found = rig.finds(&["device node-1", "device node-2"], &["device-slow"; 2]);
    assert!(stage_ms(&found, "device") >= 250, "{found}");
    assert!(rig.cairn("explain slow").contains("used to take"));

    rig.disk_takes(1, SOUND_MS);
    let found = rig.finds(&["device node-2"], &["device-slow"]);
    let credential = rig.cluster.credential(Part::Meta(1));
    let seen = Runbook::new(rig.cluster.dir(), "CAIRN_CREDENTIAL", &credential).sees("device-slow");
    assert_eq!(found["causes"][0]["device"], seen.subject());
    seen.follow(|| rig.add_spare());
    rig.finds(&[], &[]);
}

#[test]
fn slowness_is_attributed_to_limit_link_noisy_neighbour_or_rebuild() {
    if !can_mount() {
        return;
    }
    let mut rig = Rig::with_faults();
    // That makes the rebuild last. It holds from the start, or these disks would be slower than their past.
    (1..=3).for_each(|node| rig.delay(node, Kind::Read, 500));
    let guest = rig.guest("vm", 1, 4096, 150);
    rig.finds(&[], &[]);

    rig.cairn("volume limit vm --iops 1");
    rig.finds(&["limit"], &[]);
    rig.cairn("volume limit vm --none");

    let delay = Fault::Delay {
        fixed: Duration::from_millis(100),
        jitter: Duration::ZERO,
    };
    rig.links[2].set(delay).unwrap();
    rig.finds(&["network node-3"], &[]);
    rig.links[2].heal().unwrap();

    rig.cairn("tenant create acme");
    rig.cairn("volume create acme/loud 64M");
    let loud = rig.guest("acme/loud", 32, 16 << 10, 150);
    assert_eq!(rig.finds(&["neighbour"], &[])["causes"][0]["neighbour"], "acme/loud");
    let names = |top: &Value| Vec::from_iter(top["volumes"].as_array().unwrap().iter().map(|it| it["volume"].clone()));
    assert!(wait_until(WHOLE_BOUND, || names(&rig.json("top")) == ["acme/loud", "vm"]));
    let top = rig.json("top --sort bandwidth --limit 1");
    assert!(names(&top) == ["acme/loud"] && top["total"] == 2, "{top}");
    assert_eq!(top["devices"][0]["volumes"][0]["volume"], "acme/loud");
    drop((guest, loud));

    // A tenant learns that somebody is loud, but not who, nor where.
    let guests = (rig.guest("vm", 32, 16 << 10, 150), rig.guest("acme/loud", 1, 4096, 150));
    rig.cairn("access create app --role provisioner --tenant acme --out app.cairn");
    let told = wait_for(WHOLE_BOUND, || {
        thread::sleep(Duration::from_millis(500));
        Some(rig.cairn("explain slow --json --credential app.cairn")).filter(|it| it.contains("another volume causes"))
    });
    let told = told.unwrap() + &rig.cairn("top --json --credential app.cairn");
    assert!(
        !["node-", "\"vm\"", "`vm`"].iter().any(|name| told.contains(name)),
        "{told}"
    );
    drop(guests);
    rig.cairn("volume delete acme/loud --yes --now --force");

    let _guest = rig.guest("vm", 1, 4096, 150);
    let mut nbd = rig.open("vm");
    for first in (1..97).step_by(2) {
        write_each(&mut nbd, first..first + 2, 1 << 20, 1 << 20);
    }
    rig.add_spare();

    rig.cairn("setting set rebuild-after 1s");
    rig.cluster.kill(&[Part::Node(3)]);
    rig.finds(&["rebuild"], &["node-down", "volumes-degraded"]);
}

#[test]
fn slowness_is_attributed_to_oversized_index_or_starved_export() {
    // A block in each chunk makes a large index out of little data.
    const CHUNKS: u64 = 40_000;
    let mut rig = Rig::new(1);
    rig.cluster.configure_nodes("memory = \"16MiB\"").unwrap();
    rig.begin();
    rig.cairn("volume create vm 4T --replicas 1");
    let mut nbd = rig.open("vm");
    let mut rng = Rng::new(1);
    for first in (0..CHUNKS).step_by(100) {
        write_each(&mut nbd, first..first + 100, 64 << 20, 4096);
    }
    let reader = Repeated::start(move || {
        assert_eq!(nbd.read(rng.below(CHUNKS) * (64 << 20), 4096), [7; 4096]);
        thread::sleep(Duration::from_millis(20));
    });
    rig.finds(&["index node-1"], &[]);
    drop(reader);

    let mut nbd = rig.open("vm");
    let reader = Repeated::start(move || {
        nbd.read(0, 4096);
        thread::sleep(Duration::from_millis(15));
    });
    rig.finds(&[], &[]);
    drop(reader);

    // A thread that mostly sleeps gets the CPU soon, whatever its priority. So this guest makes no pauses.
    let mut nbd = rig.open("vm");
    let _hog = starve(rig.cluster.pid(Part::Export(1)));
    let _reader = Repeated::start(move || drop(nbd.read(0, 4096)));
    rig.finds(&["export"], &[]);
}

/// Gives the I/O threads of an export the lowest priority, on a CPU that another thread fills.
fn starve(pid: i32) -> Repeated {
    let mut cpu = CpuSet::new();
    cpu.set(sched_getcpu());
    for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap().map(Result::unwrap) {
        if fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name.starts_with("cairn-driver")) {
            let id = Pid::from_raw(task.file_name().to_str().unwrap().parse().unwrap());
            sched_setaffinity(id, &cpu).unwrap();
            setpriority_process(id, 19).unwrap();
        }
    }
    Repeated::start(move || sched_setaffinity(None, &cpu).unwrap())
}

#[test]
fn write_latency_far_above_baseline_is_reported_as_slow_volume() {
    let mut rig = Rig::new(1);
    let part = Part::Node(1);
    let [before, own] = [rig.cluster.address_before(part), rig.cluster.address(part)].map(|it| it.parse().unwrap());
    rig.cluster.advertise(part, before);
    rig.links.push(Proxy::start(before, own, 1).unwrap());
    rig.begin();
    rig.cairn("volume create vm 16M --replicas 1");
    rig.cairn("setting set slow-after 10s");
    let _guest = rig.guest("vm", 1, 4096, 50);
    // The leader learns the usual latency from several reports.
    let mut reports = BTreeSet::new();
    assert!(wait_until(WHOLE_BOUND, || {
        thread::sleep(Duration::from_millis(500));
        reports.insert(rig.json("top")["volumes"][0]["write"].to_string());
        reports.len() > 5
    }));
    let delay = Fault::Delay {
        fixed: Duration::from_millis(700),
        jitter: Duration::ZERO,
    };
    rig.links[0].set(delay).unwrap();
    let credential = rig.cluster.credential(Part::Meta(1));
    let seen = Runbook::new(rig.cluster.dir(), "CAIRN_CREDENTIAL", &credential).sees("volume-slow");
    assert_eq!(seen.subject(), "vm");
    let status = rig.cairn("status");
    assert!(status.contains("slow I/O") && !status.contains("healthy"), "{status}");
    seen.follow(|| rig.links[0].heal().unwrap());
}
