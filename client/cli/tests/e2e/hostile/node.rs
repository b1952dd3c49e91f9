//! A node with a valid credential tells meta that the metadata is an old copy (rule T1).

use cairn_proto::volume_report::VolumeReport;

use super::*;

const FAR: u32 = 1_000_000;

/// Speaks for `node-1`, whose process has ended.
struct Liar {
    meta: MetaClient,
    registration: internal::RegisterNodeRequest,
    /// A later epoch of `demo`, signed with the node's own key.
    forged: internal::FoundVolume,
}

impl Liar {
    async fn take_over(dev: &mut Dev) -> Liar {
        let own = Credential::load(dev.path().join("node.cairn")).unwrap();
        let listed = json(dev, &["device", "list"]);
        let listed = listed["devices"]
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["node"] == "node-1")
            .unwrap();
        let device = DeviceId {
            uuid: listed["uuid"].as_str().unwrap().parse().unwrap(),
            incarnation: Incarnation(listed["incarnation"].as_str().unwrap().parse().unwrap()),
        };
        let forge = |volume| {
            let config = internal::GroupConfig {
                epoch: FAR.into(),
                in_sync: vec![device.into()],
                incarnation: u64::MAX,
                ..Default::default()
            };
            let layout = cairn_proto::layout::Layout::new(1, 64 << 20).unwrap();
            let config = config.to_config().unwrap().sign(
                &own.key,
                own.cluster,
                GroupId { volume, index: GROUP },
                layout,
                false,
            );
            internal::FoundVolume::from(&VolumeReport {
                volume,
                sealed: Generation::NONE,
                descriptor: None,
                groups: vec![(GROUP, config)],
                table: None,
            })
        };
        dev.kill("node-1");
        let registration = internal::RegisterNodeRequest {
            name: "node-1".into(),
            run_id: CLIENT.to_vec(),
            feature_level: cairn_proto::level::FEATURE_LEVEL.0,
            location: Some(admin::Location {
                host: "node-1".into(),
                ..Default::default()
            }),
            devices: vec![internal::RegisterDevice {
                id: Some(device.into()),
                addresses: vec!["127.0.0.1:1".into()],
                capacity_bytes: 1 << 30,
                commit_seq: FAR.into(),
                cluster_id: own.cluster.0.to_vec(),
                last_volume: Some(forge(VolumeId(FAR.into()))),
                ..Default::default()
            }],
            ..Default::default()
        };
        let demo = json(dev, &["volume", "show", "demo"])["id"].as_u64().unwrap();
        Liar {
            meta: MetaClient::of(&own),
            registration,
            forged: forge(VolumeId(demo)),
        }
    }

    /// Claims a later volume, epoch and table, and this generation.
    async fn lie(&self, sealed: u32) {
        let registered = self.meta.register_node(self.registration.clone()).await.unwrap();
        assert_eq!(registered.devices[0].code, "", "{registered:?}");
        let node_id = registered.node_id;
        let device = &registered.devices[0].id;
        let volume_id = self.forged.volume_id;
        let devices = vec![internal::DeviceHeartbeat {
            id: device.clone(),
            capacity_bytes: 1 << 30,
            commit_seq: FAR.into(),
            last_volume_id: FAR.into(),
            ..Default::default()
        }];
        let heartbeat = internal::HeartbeatRequest {
            node_id,
            run_id: CLIENT.to_vec(),
            devices,
            ..Default::default()
        };
        self.meta.heartbeat(heartbeat).await.unwrap();
        let groups = vec![internal::HeldGroup {
            volume_id,
            index: 0,
            epoch: FAR.into(),
            sealed,
            table_revision: FAR,
            table_generation: FAR,
        }];
        let mut page = internal::ReportInventoryRequest {
            node_id,
            run_id: CLIENT.to_vec(),
            device: device.clone(),
            groups,
            last: true,
            ..Default::default()
        };
        assert_eq!(
            self.meta.report_inventory(page.clone()).await.unwrap().prove_volume_id,
            Some(volume_id)
        );
        page.proof = Some(self.forged.clone());
        assert_eq!(self.meta.report_inventory(page).await.unwrap().prove_volume_id, None);
    }
}

/// The message of `metadata-behind`.
fn doubt(dev: &Dev) -> Option<String> {
    let status: serde_json::Value = serde_json::from_str(&run(&mut dev.cairn(&["status", "--json"])).out).unwrap();
    let problem = status["problems"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["code"] == "metadata-behind")?;
    Some(problem["message"].to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unsigned_claim_by_node_cannot_prove_metadata_stale_or_stop_metadata_backups() {
    let mut dev = start_with_one_group("64M", &["--metas", "1"]);
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    guest.write(0, &[1; 4096]);
    // Nobody waits for the snapshot of a schedule.
    ends(&dev, 0, "schedule set daily --volume demo --every 1d --keep 2");
    assert!(wait_until(WHOLE_BOUND, || unconfirmed(&dev, "demo").first() == Some(&false)));
    let is_noted = || dev.metrics("meta-1").unwrap().contains("command=\"ConfirmSnapshots\"");
    assert!(wait_until(WHOLE_BOUND, is_noted));

    let liar = Liar::take_over(&mut dev).await;
    liar.lie(FAR).await;
    assert_eq!(doubt(&dev), None);
    ends(&dev, 0, "volume create next 1M --replicas 2");

    // From here on, too few members are left to refute a generation, or to confirm a snapshot.
    let line = dev.kill("meta-1");
    dev.kill("node-2");
    let backups = dev.path().join("meta-1/backups");
    let _ = std::fs::remove_dir_all(&backups);
    dev.restart("meta-1", &line);
    assert!(wait_until(WHOLE_BOUND, || run(&mut dev.cairn(&["volume", "list"]))
        .status
        .success()));
    liar.lie(0).await;
    assert_eq!(doubt(&dev), None);
    liar.lie(FAR).await;
    assert!(wait_until(WHOLE_BOUND, || backups
        .read_dir()
        .is_ok_and(|mut files| files.next().is_some())));
    assert!(doubt(&dev).unwrap().contains("metadata for volume `demo`"));
    assert!(!unconfirmed(&dev, "demo")[0]);
}

#[test]
fn rolled_back_metadata_is_detected_from_signed_snapshot_table() {
    let mut dev = start_with_one_group("64M", &["--metas", "1"]);
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    guest.write(0, &[1; 4096]);
    let live = dev.path().join("meta-1");
    let old = dev.path().join("old");
    let line = dev.kill("meta-1");
    crate::recover::copy(&live, &old);
    dev.restart("meta-1", &line);
    wait_healthy(&dev);
    ends(&dev, 0, "snapshot create demo@a");
    dev.kill("meta-1");
    std::fs::remove_dir_all(&live).unwrap();
    std::fs::rename(&old, &live).unwrap();
    dev.restart("meta-1", &line);
    assert!(wait_until(WHOLE_BOUND, || run(&mut dev.cairn(&["status"]))
        .out
        .contains("metadata for volume `demo`")));
}
