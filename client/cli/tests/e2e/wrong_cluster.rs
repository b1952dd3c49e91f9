//! All metadata is lost, and somebody creates another cluster at the same address.

use std::fs;
use std::time::Duration;

use cairn_meta_server::Bootstrap;
use cairn_testkit::cluster::{Cluster, ClusterOptions, Part, READY_BOUND};
use cairn_testkit::nbd::Connection;
use cairn_testkit::scrape::sum;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::wait::{wait_for, wait_until};
use cairn_trust::Role;

use crate::support::{cairn, cluster_dir};

const META: Part = Part::Meta(1);
const EXPORT: Part = Part::Export(1);

/// The other two addresses stay silent, as they do before servers join.
fn found_another(cluster: &mut Cluster) {
    cluster.kill(&cluster.metas().collect::<Vec<_>>());
    fs::remove_dir_all(cluster.meta_dir(1)).unwrap();
    fs::remove_file(cluster.credential(META)).unwrap();
    let mut bootstrap = Bootstrap::new(1, &cluster.address(META)).unwrap();
    let credential = bootstrap.principal("other", &[Role::Meta], &[]).unwrap();
    credential.save(&cluster.credential(META)).unwrap();
    bootstrap.store(&cluster.meta_dir(1)).unwrap();
    cluster.start(META).unwrap();
}

#[test]
fn nodes_and_guests_keep_working_when_metadata_server_belongs_to_another_cluster() {
    let dir = cluster_dir();
    let mut cluster = Cluster::new(ClusterOptions {
        program: cairn().into(),
        dir: dir.path().into(),
        metas: 3,
        nodes: 3,
        device_bytes: 256 << 20,
        rebuild_after: Duration::from_secs(600),
        env: Vec::new(),
    })
    .unwrap();
    cluster.begin().unwrap();
    cluster.create_volume("vm1", "16M").unwrap();
    cluster.start(EXPORT).unwrap();
    let mut guest = wait_for(READY_BOUND, || Connection::open(&cluster.socket(1), "vm1").ok()).unwrap();
    let mut disk = Stamped::new(0, 64, 1);
    disk.write_all(&mut guest).unwrap();
    cluster.wait_well(READY_BOUND).unwrap();

    found_another(&mut cluster);
    // A node that starts now serves its device too.
    cluster.kill(&[Part::Node(1)]);
    cluster.start(Part::Node(1)).unwrap();
    let nodes = cluster.nodes().map(|node| (node, "cairn_node_wrong_cluster"));
    for (part, metric) in nodes.chain([(EXPORT, "cairn_client_wrong_cluster")]) {
        let log = || fs::read_to_string(cluster.log(part)).unwrap();
        let has_said_so = wait_until(READY_BOUND, || {
            disk.step(&mut guest).unwrap();
            log().contains("wrong-cluster") && sum(&cluster.metrics(part), metric, "") > 0.0
        });
        let log = log();
        assert!(has_said_so && log.contains("`cairn meta recover`"), "{part}: {log}");
        assert!(!log.contains("format it"), "{part}: {log}");
    }
    cluster.kill(&[Part::Node(2)]);
    disk.check(&mut guest);
    disk.write_all(&mut guest).unwrap();
    assert_eq!(cluster.ended(), []);

    let device = cluster.device(2).display().to_string();
    let inspect = || Some(cluster.ask(&["device", "inspect", &device])).filter(|said| said.is_success());
    let found = wait_for(READY_BOUND, inspect)
        .expect("the killed node lets go of its device")
        .json;
    let configuration = &found["replicas"][0]["configuration"];
    assert!(found["cluster_incarnation"].as_u64() > Some(0), "{found}");
    assert_eq!(configuration["cluster_incarnation"], found["cluster_incarnation"]);
    assert!(configuration["in_sync"].as_array().unwrap().contains(&found["uuid"]));
    assert!(found["seals"][0]["descriptor_revision"].is_u64(), "{found}");
}
