//! What somebody sees who records all traffic between the hosts of a cluster.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::inject::netns;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{self, Guarded};
use cairn_testkit::tools;
use cairn_testkit::wait::{wait_for, wait_until};
use cairn_trust::Credential;
use rustix::process::Signal;

use crate::support::{cairn, cluster_dir};

const BOUND: Duration = Duration::from_secs(90);
const VOLUME: &str = "payroll-volume";
const TENANT: &str = "quiet-tenant";
const CONTENT: &str = "a guest's secret";
const WRITTEN_BYTES: usize = 128 << 10;

fn has(recording: &[u8], wanted: &[u8]) -> bool {
    recording.windows(wanted.len()).any(|window| window == wanted)
}

/// Commands, Raft, heartbeats, writes, reads, and a copy from node to node.
fn work(cluster: &mut Cluster) {
    cluster.begin().unwrap();
    for line in [
        format!("tenant create {TENANT}"),
        format!("volume create {VOLUME} 64M --tenant {TENANT}"),
        format!("access create auditor --role observer --tenant {TENANT}"),
    ] {
        let said = cluster.ask(&line.split(' ').collect::<Vec<_>>());
        assert!(said.is_success(), "{said:?}");
    }
    cluster.kill(&[Part::Node(3)]);
    cluster.start(Part::Export(1)).unwrap();
    let mut guest = wait_for(BOUND, || {
        Connection::open(&cluster.socket(1), &format!("{TENANT}/{VOLUME}")).ok()
    })
    .unwrap();
    let blocks = CONTENT.repeat(WRITTEN_BYTES / CONTENT.len()).into_bytes();
    guest.write(0, &blocks);
    assert_eq!(guest.read(0, WRITTEN_BYTES as u32), blocks);
    assert!(wait_until(BOUND, || cluster
        .ask(&["events"])
        .json
        .to_string()
        .contains("\"ejected\"")));
    cluster.start(Part::Node(3)).unwrap();
    cluster.wait_well(BOUND).unwrap();
}

#[test]
fn network_capture_contains_no_name_key_or_block_data() {
    if !netns::available() || !tools::available(&[("tcpdump", "tcpdump")]) {
        return;
    }
    let dir = cluster_dir();
    let mut cluster = Cluster::new(ClusterOptions {
        program: cairn().into(),
        dir: dir.path().to_path_buf(),
        metas: 3,
        nodes: 3,
        device_bytes: 256 << 20,
        rebuild_after: Duration::from_secs(600),
        env: Vec::new(),
    })
    .unwrap();
    cluster.use_namespaces().unwrap();
    let file = dir.path().join("recording");
    let log = dir.path().join("tcpdump.log");
    let mut tcpdump = Command::new(tools::find("tcpdump").unwrap());
    tcpdump.args(["-n", "-U", "-B", "32768", "-w", "-", "-i", &cluster.bridge().unwrap()]);
    tcpdump
        .stdout(fs::File::create(&file).unwrap())
        .stderr(fs::File::create(&log).unwrap());
    let mut tcpdump = Guarded::new(tcpdump.spawn().unwrap());
    // Plaintext at both ends shows that the recording covers the run, and that the search finds what is there.
    let host = cluster.address(Part::Node(1));
    let mark = |text: &[u8]| {
        let is_recorded = || {
            UdpSocket::bind("0.0.0.0:0").unwrap().send_to(text, &host).unwrap();
            has(&fs::read(&file).unwrap(), text)
        };
        assert!(wait_until(BOUND, is_recorded), "{:?}", fs::read_to_string(&log));
    };
    mark(b"the run begins");
    work(&mut cluster);
    mark(b"the run has ended");
    process::signal(tcpdump.pid(), Signal::INT);
    tcpdump.wait(BOUND).unwrap();
    assert!(
        fs::read_to_string(&log)
            .unwrap()
            .contains("\n0 packets dropped by kernel")
    );

    let recording = fs::read(&file).unwrap();
    assert!(
        recording.len() > 4 * WRITTEN_BYTES,
        "the blocks did not cross the network"
    );
    let mut secrets = [VOLUME, TENANT, CONTENT, "auditor", "cairn:", "HTTP/2"]
        .map(Vec::from)
        .to_vec();
    for part in [Part::Meta(1), Part::Node(1), Part::Export(1)] {
        let own = Credential::load(cluster.credential(part)).unwrap();
        let keys = [*own.key.seed(), own.key.public().0, own.key.public().fingerprint().0];
        secrets.extend(keys.into_iter().chain(own.cluster_key.map(|key| key.0)).map(Vec::from));
        secrets.extend([own.name.into_bytes(), own.cluster.0.to_vec()]);
    }
    println!(
        "{} bytes recorded, {} patterns searched",
        recording.len(),
        secrets.len()
    );
    for secret in secrets {
        assert!(
            !has(&recording, &secret),
            "{} is in the recording",
            secret.escape_ascii()
        );
    }
}
