//! Network paths that fail while both of their ends reach the metadata leader. Each process has a network namespace of
//! its own, and real packet filters break the paths.

use std::process::Command;
use std::time::Duration;

use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::dev::DevDir;
use cairn_testkit::inject::netns;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::tools::available;
use cairn_testkit::wait::wait_for;

use crate::support::runbook::Runbook;
use crate::support::{cairn, cluster_dir};

const BOUND: Duration = Duration::from_secs(120);
const EXPORT: Part = Part::Export(1);
static DATA: [u8; 64 << 10] = [7; 64 << 10];

/// A cluster with the volume `v`, to which a guest has written.
struct Network {
    cluster: Cluster,
    guest: Option<Connection>,
    _dir: DevDir,
}

/// Whether this machine can filter packets in namespaces. Otherwise the test is skipped.
pub(crate) fn can_filter() -> bool {
    available(&[("iptables", "iptables"), ("nsenter", "util-linux")]) && netns::available()
}

impl Network {
    fn start(metas: u8, nodes: u8, rebuild_after_s: u64) -> Option<Network> {
        if !can_filter() {
            return None;
        }
        let dir = cluster_dir();
        let options = ClusterOptions {
            program: cairn().into(),
            dir: dir.path().into(),
            metas,
            nodes,
            device_bytes: 128 << 20,
            rebuild_after: Duration::from_secs(rebuild_after_s),
            env: Vec::new(),
        };
        let mut cluster = Cluster::new(options).unwrap();
        cluster.use_namespaces().unwrap();
        cluster.begin().unwrap();
        cluster.create_volume("v", "8MiB").unwrap();
        cluster.start(EXPORT).unwrap();
        let mut guest = wait_for(BOUND, || Connection::open(&cluster.socket(1), "v").ok()).expect("the export serves");
        guest.write(0, &DATA);
        Some(Network {
            cluster,
            guest: Some(guest),
            _dir: dir,
        })
    }

    /// Runs iptables on the host of `part`.
    fn iptables(&self, part: Part, rule: &str) {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &self.cluster.pid(part).to_string()]);
        command.arg(cairn_testkit::tools::find("iptables").unwrap());
        run(command.args(rule.split_whitespace())).expect_success();
    }

    /// Drops the packets from `from` to the port of `to` that match `condition`.
    fn drop_packets(&self, from: Part, to: Part, condition: &str) {
        let source = self.cluster.address(from);
        let target = self.cluster.address(to);
        let (ip, _) = source.split_once(':').unwrap();
        let (_, port) = target.split_once(':').unwrap();
        self.iptables(
            to,
            &format!("-A INPUT -s {ip} -p tcp --dport {port} {condition} -j DROP"),
        );
    }

    /// Waits for the problem `path-failing` about `subject` whose message has all of `texts`.
    #[track_caller]
    fn await_problem(&self, subject: &str, texts: &[&str]) {
        let found = wait_for(BOUND, || {
            let status = self.cluster.ask(&["status"]).json;
            let mut problems = status["problems"].as_array()?.iter();
            let problem = problems.find(|it| it["code"] == "path-failing" && it["subject"] == subject)?;
            let message = problem["message"].as_str()?;
            texts
                .iter()
                .all(|text| message.contains(text))
                .then(|| println!("{message}"))
        });
        assert!(found.is_some(), "{texts:?}: {:#?}", self.cluster.problems());
    }

    /// Waits until `node` has no replica, and every group has all its replicas elsewhere.
    #[track_caller]
    fn await_move_off(&self, node: Part) {
        let moved = wait_for(BOUND, || {
            let is_healthy = self.cluster.ask(&["status"]).json["volumes_unhealthy"] == 0;
            let holders = self.cluster.holders();
            (is_healthy && holders.len() >= 3 && !holders.contains(&node)).then_some(())
        });
        assert!(moved.is_some(), "{:#?}", self.cluster.ask(&["explain", "heal"]));
    }

    /// Starts another node, and waits until its device is up. `advertised` replaces its true address.
    fn add_node(&mut self, advertised: Option<String>) -> Part {
        let node = self.cluster.add_node().unwrap();
        if let Some(address) = advertised {
            self.cluster.advertise(node, address.parse().unwrap());
        }
        self.cluster.start(node).unwrap();
        let count = self.cluster.nodes().count();
        wait_for(BOUND, || {
            (self.cluster.ask(&["status"]).json["devices_up"] == count).then_some(())
        })
        .unwrap();
        node
    }

    fn drain_node_1(&self) {
        let drain = self.cluster.ask(&["node", "drain", "node-1", "--yes"]);
        assert!(drain.is_success(), "{drain:?}");
    }

    fn runbook(&self) -> Runbook {
        let credential = self.cluster.credential(Part::Meta(1));
        Runbook::new(self.cluster.dir(), "CAIRN_CREDENTIAL", &credential)
    }
}

#[test]
fn replica_unreachable_from_its_export_is_reported_and_relocated() {
    let Some(mut network) = Network::start(1, 3, 10) else {
        return;
    };
    let node = Part::Node(1);
    network.add_node(None);
    network.drop_packets(EXPORT, node, "");
    network.guest.as_mut().unwrap().write(0, &DATA);
    network.await_problem(
        "node-1",
        &["cairn serve export on", "node `node-1`", &network.cluster.address(node)],
    );
    network.await_move_off(node);
    assert_eq!(network.guest.as_mut().unwrap().read(0, DATA.len() as u32), DATA);
    network
        .runbook()
        .sees("path-failing")
        .follow(|| network.iptables(node, "-F"));
}

#[test]
fn a_path_that_loses_only_large_packets_is_reported_while_its_guest_is_idle() {
    let Some(network) = Network::start(1, 3, 600) else {
        return;
    };
    network.drop_packets(EXPORT, Part::Node(2), "-m length --length 1450:65535");
    network.await_problem("node-2", &["cairn serve export on", "large ones are lost", "MTU"]);
}

#[test]
fn a_path_with_heavy_loss_is_reported() {
    let Some(mut network) = Network::start(1, 3, 600) else {
        return;
    };
    let mut guest = network.guest.take().unwrap();
    network.drop_packets(EXPORT, Part::Node(3), "-m statistic --mode random --probability 0.3");
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| network.await_problem("node-3", &["cairn serve export on"]));
        while !watcher.is_finished() {
            guest.write(0, &DATA);
            std::thread::sleep(Duration::from_millis(100));
        }
    });
}

#[test]
fn a_drain_avoids_a_node_that_advertises_a_wrong_address() {
    let Some(mut network) = Network::start(1, 3, 10) else {
        return;
    };
    network.guest = None;
    let wrong = network.cluster.address(Part::Node(2));
    network.add_node(Some(wrong.clone()));
    network.drain_node_1();
    network.await_problem(
        "node-4",
        &[&wrong, "unreachable from", "node `node-", "fails TLS authentication"],
    );
    network.add_node(None);
    network.await_move_off(Part::Node(1));
    assert!(!network.cluster.holders().contains(&Part::Node(4)));
}

#[test]
fn a_drain_to_a_node_that_cannot_reach_the_others_is_reported_and_resumes() {
    let Some(mut network) = Network::start(1, 3, 600) else {
        return;
    };
    network.guest = None;
    let target = network.add_node(None);
    for node in 1..=3 {
        network.cluster.cut(target, Part::Node(node)).unwrap();
    }
    network.drain_node_1();
    network.await_problem("node-4", &["node `node-4`", "node `node-1`"]);
    let stalled = network.runbook().sees("copy-stalled");
    assert_eq!(stalled.subject(), "v");
    stalled.follow(|| network.cluster.open_ways().unwrap());
    network.await_move_off(Part::Node(1));
}

#[test]
fn broken_network_paths_are_reported_even_when_idle() {
    let Some(mut network) = Network::start(3, 3, 600) else {
        return;
    };
    let leader = network.cluster.leader().unwrap();
    let followers = Vec::from_iter((1..=3).filter(|id| Part::Meta(*id) != leader));
    let near = followers[0];
    let far = Part::Meta(followers[1]);
    network.drop_packets(Part::Meta(near), far, "-m length --length 1450:65535");
    network.cluster.configure_movers("").unwrap();
    network.cluster.start(Part::Mover(1)).unwrap();
    network.drop_packets(Part::Mover(1), Part::Node(1), "");
    let origin = format!("from metadata server {near}");
    network.await_problem(
        &followers[1].to_string(),
        &[&origin, &network.cluster.address(far), "MTU"],
    );
    network.await_problem("node-1", &["from mover `", &network.cluster.address(Part::Node(1))]);
}
