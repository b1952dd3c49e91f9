//! What holders report, what becomes of devices that are gone, and how it is told.

use super::*;

async fn health(client: &MetaClient) -> VolumeHealth {
    let volume = by_name("a");
    let details = true;
    client
        .get_volume(GetVolumeRequest { volume, details })
        .await
        .unwrap()
        .health
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attachment_report_response_flags_outdated_groups_and_unwanted_repair_workers() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    for number in 1..=3 {
        client.register_node(registration(number)).await.unwrap();
    }
    client.create_volume(create("a")).await.unwrap();
    let granted = client.attach(attach("a", 1, false)).await.unwrap();
    let volume_id = granted.volume.unwrap().id;
    let report = |generation, epoch, repair_worker| AttachmentReport {
        volume_id,
        generation,
        repair_worker,
        groups: vec![GroupReport {
            compared_percent: 100,
            index: 0,
            epoch,
            phase: GroupPhase::Serving.into(),
            members: vec![],
            wait: None,
        }],
        ..AttachmentReport::default()
    };
    let advice = async |report| {
        let reports = vec![report];
        let answer = client
            .report_attachments(ReportAttachmentsRequest {
                reports,
                ..Default::default()
            })
            .await;
        answer.unwrap().advice.remove(0)
    };
    let quiet = AttachmentAdvice {
        revision: 1,
        volume_id,
        generation: 1,
        ..AttachmentAdvice::default()
    };
    assert_eq!(advice(report(1, 1, false)).await, quiet);
    let look = AttachmentAdvice {
        look: vec![0],
        ..quiet.clone()
    };
    assert_eq!(advice(report(1, 0, false)).await, look);
    assert!(
        advice(report(1, 1, true)).await.give_way,
        "nobody has asked for a repair worker"
    );
    let repair = AttachRequest {
        repair_worker: true,
        ..attach("a", 2, true)
    };
    assert_eq!(code(client.attach(repair).await), Code::Denied, "nobody has the task");
    let odd = AttachmentReport {
        groups: vec![GroupReport::default()],
        ..report(1, 1, false)
    };
    let odd = ReportAttachmentsRequest {
        reports: vec![odd],
        ..Default::default()
    };
    assert_eq!(code(client.report_attachments(odd).await), Code::InvalidArgument);
    cluster.stop(1).await.unwrap();
}

/// Nodes that send heartbeats until it is dropped.
fn heartbeats(client: &MetaClient, nodes: Vec<(u8, u64)>) -> tokio::task::JoinSet<()> {
    let mut tasks = tokio::task::JoinSet::new();
    for (number, node_id) in nodes {
        let client = client.clone();
        tasks.spawn(async move {
            loop {
                let heartbeat = HeartbeatRequest {
                    node_id,
                    run_id: vec![number; 16],
                    devices: vec![DeviceHeartbeat {
                        id: device(number).id,
                        capacity_bytes: 1 << 40,
                        ..DeviceHeartbeat::default()
                    }],
                    ..HeartbeatRequest::default()
                };
                client.heartbeat(heartbeat).await.unwrap();
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });
    }
    tasks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_device_is_replaced_and_each_step_is_reported() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    client
        .change_settings(ChangeSettingsRequest {
            settings: Some(Settings {
                rebuild_after_ms: Some(1000),
                ..Default::default()
            }),
        })
        .await
        .unwrap();
    let mut nodes = vec![];
    for number in 1..=3 {
        let id = client.register_node(registration(number)).await.unwrap().node_id;
        nodes.push((number, id));
    }
    client.create_volume(create("a")).await.unwrap();
    let node_id = client.register_node(registration(4)).await.unwrap().node_id;
    nodes.push((4, node_id));
    nodes.retain(|(number, _)| *number != 3);
    let beating = heartbeats(&client, nodes);
    let granted = client.attach(attach("a", 1, false)).await.unwrap();
    let volume_id = granted.volume.unwrap().id;
    let id = |number: u8| device(number).id.unwrap();
    let configure = ConfigureGroupsRequest {
        volume: by_name("a"),
        generation: 1,
        changes: vec![GroupChange {
            index: 0,
            epoch: 1,
            in_sync: vec![id(1), id(2)],
            joining: vec![],
            cause: "it takes too long to answer".into(),
        }],
    };
    let outcome = client.configure_groups(configure).await.unwrap().outcomes.remove(0);
    assert_eq!(outcome.code, "");
    let groups = || {
        client.get_groups(GetGroupsRequest {
            volume: by_name("a"),
            ..Default::default()
        })
    };
    let replaced = async {
        loop {
            let answer = groups().await.unwrap();
            if answer.groups[0].stale == [id(4)] {
                break answer;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let bound = Duration::from_secs(60);
    let answer = tokio::time::timeout(bound, replaced).await.expect("device 3 is silent");
    assert_eq!(
        (answer.groups[0].epoch, answer.groups[0].rebuilding.clone()),
        (3, vec![id(4)])
    );

    // The client hears of it, and reports how it fills the spare.
    let report = |copied_blocks| AttachmentReport {
        volume_id,
        generation: 1,
        groups: vec![GroupReport {
            compared_percent: 100,
            index: 0,
            epoch: 2,
            phase: GroupPhase::Serving.into(),
            members: vec![MemberReport {
                device: Some(id(4)),
                role: MemberRole::Joining.into(),
                connected: true,
                lacking_blocks: 100,
                copied_blocks,
                comparing: true,
                ..MemberReport::default()
            }],
            wait: None,
        }],
        ..AttachmentReport::default()
    };
    let reports = vec![report(50)];
    let advice = client
        .report_attachments(ReportAttachmentsRequest {
            reports,
            ..Default::default()
        })
        .await;
    assert_eq!(advice.unwrap().advice[0].look, [0]);
    let health = health(&client).await;
    let group = &health.groups[0];
    let repair = &health.repairs[0];
    assert_eq!(
        (group.replicas_wanted, group.replicas_reachable, group.stale),
        (3, 2, 1)
    );
    assert_eq!((health.groups_degraded, health.groups_unavailable), (1, 0));
    assert_eq!((repair.state(), repair.rebuild), (RepairState::Comparing, true));
    assert_eq!(
        (repair.copied_bytes, repair.remaining_ms, repair.node()),
        (50 * 4096, None, "node-4")
    );

    let status = client.status().await.unwrap();
    assert_eq!((status.groups, status.groups_degraded, status.repairs), (1, 1, 1));
    assert_eq!(
        (
            status.volumes_unhealthy,
            status.settings.as_ref().unwrap().rebuild_after_ms()
        ),
        (1, 1000)
    );
    assert_eq!(status.unhealthy[0].volume, "a");
    assert!(status.problems.iter().any(|problem| problem.code == "volumes-degraded"));

    let list = async |request| client.list_events(request).await.unwrap();
    let all = list(ListEventsRequest::default()).await;
    let told: Vec<&str> = all.events.iter().map(|event| event.kind.as_str()).collect();
    let order = ["volume-created", "attached", "ejected", "replaced"];
    let places: Vec<usize> = order
        .iter()
        .map(|kind| told.iter().position(|told| told == kind).expect(kind))
        .collect();
    assert!(places.is_sorted(), "{told:?}");
    assert_eq!(all.events[places[2]].cause(), "it takes too long to answer");
    assert!(all.events[places[3]].cause().contains("was down"), "{all:?}");
    assert_eq!(all.last_id(), all.events.len() as u64);
    let newest = ListEventsRequest {
        limit: 1,
        newest: true,
        volume: "a".into(),
        ..ListEventsRequest::default()
    };
    let newest = list(newest).await;
    assert_eq!((newest.events.len(), newest.events[0].kind.as_str()), (1, "replaced"));
    let page = ListEventsRequest {
        after: 1,
        limit: 2,
        ..ListEventsRequest::default()
    };
    let page = list(page).await;
    assert_eq!((page.events[0].id, page.events.len(), page.more), (2, 2, true));
    drop(beating);
    cluster.stop(1).await.unwrap();
}

/// The codes of the problems that status tells.
async fn problems(client: &MetaClient) -> Vec<String> {
    let status = client.status().await.unwrap();
    status.problems.into_iter().map(|problem| problem.code).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn swapping_or_reformatting_a_device_reports_degraded_and_clears_its_damage() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let mut node_id = 0;
    for number in 1..=3 {
        node_id = client.register_node(registration(number)).await.unwrap().node_id;
    }
    client.create_volume(create("a")).await.unwrap();
    let beat = |damaged_blocks| HeartbeatRequest {
        node_id,
        run_id: vec![3; 16],
        devices: vec![DeviceHeartbeat {
            id: device(3).id,
            capacity_bytes: 1 << 40,
            scrub: Some(DeviceScrub {
                pass: 1,
                damaged_blocks,
                ..DeviceScrub::default()
            }),
            ..DeviceHeartbeat::default()
        }],
        ..HeartbeatRequest::default()
    };
    client.heartbeat(beat(0)).await.unwrap();
    assert_eq!(problems(&client).await, Vec::<String>::new());
    client.heartbeat(beat(7)).await.unwrap();
    assert_eq!(problems(&client).await, ["device-damaged"]);

    // Another disk, within the time after which a device counts as silent.
    let mut other = registration(3);
    other.devices = vec![device(9)];
    client.register_node(other).await.unwrap();
    assert_eq!(problems(&client).await, ["volumes-degraded"], "a copy is missing");
    // The former one comes back, and is formatted anew.
    client.register_node(registration(3)).await.unwrap();
    assert_eq!(problems(&client).await, ["device-damaged"]);
    let mut anew = registration(3);
    anew.devices[0].id.as_mut().unwrap().incarnation = 2;
    client.register_node(anew).await.unwrap();
    assert_eq!(problems(&client).await, ["volumes-degraded"]);
    cluster.stop(1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_sent_before_shutdown_does_not_revive_node() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let node_id = client.register_node(registration(1)).await.unwrap().node_id;
    for leaving in [true, false] {
        let beat = HeartbeatRequest {
            node_id,
            run_id: vec![1; 16],
            leaving,
            ..HeartbeatRequest::default()
        };
        client.heartbeat(beat).await.unwrap();
        client.register_node(registration(1)).await.unwrap();
        assert_eq!(problems(&client).await, ["node-down"]);
        assert_eq!(client.status().await.unwrap().devices_up, Some(0));
    }
    client
        .register_node(RegisterNodeRequest {
            run_id: vec![2; 16],
            ..registration(1)
        })
        .await
        .unwrap();
    assert_eq!(problems(&client).await, Vec::<String>::new());
    cluster.stop(1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uncompared_replicas_have_unknown_health_and_count_for_quorum_unless_device_is_full() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    for number in 1..=3 {
        client.register_node(registration(number)).await.unwrap();
    }
    client.create_volume(create("a")).await.unwrap();
    client.attach(attach("a", 1, false)).await.unwrap();
    client
        .detach(DetachRequest {
            table_revision: None,
            volume: by_name("a"),
            generation: 1,
            ..Default::default()
        })
        .await
        .unwrap();
    assert_eq!(health(&client).await.state(), Health::Unknown);
    for full in [0, 1] {
        let mut third = registration(3);
        third.devices[0].used_bytes = full * third.devices[0].capacity_bytes;
        for node in [registration(2), third] {
            client.register_node(node).await.unwrap();
        }
        let told = client.explain_stop(ExplainStopRequest {
            node_ids: vec![1],
            ..Default::default()
        });
        assert_eq!(told.await.unwrap().stopped.unwrap().count, full);
    }
    cluster.stop(1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_are_relayed_in_a_large_cluster_and_succeed_if_the_relay_fails() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let mut requests = Vec::new();
    for number in 1..=cairn_meta::limits::RELAY_NODES_MIN as u8 {
        if let Some(request) = requests.last().cloned() {
            assert_eq!(client.heartbeat(request).await.unwrap().relay, "", "it is small");
        }
        let node_id = client.register_node(registration(number)).await.unwrap().node_id;
        requests.push(HeartbeatRequest {
            node_id,
            run_id: vec![number; 16],
            ..HeartbeatRequest::default()
        });
    }
    let mut by_relay: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for request in requests {
        let mut sender = cairn_api::client::Heartbeats::default();
        let relay = sender.send(&client, request.clone()).await.unwrap().relay;
        by_relay.entry(relay).or_default().push((sender, request));
    }
    assert_eq!(by_relay.len(), 3, "each server has its share");
    let (relay, mut nodes) = by_relay.pop_last().unwrap();

    let follower = client_of(vec![relay.clone()]).with_deadline(Duration::from_secs(3));
    let good = HeartbeatRequest {
        relay: true,
        ..nodes[0].1.clone()
    };
    let of_old_run = HeartbeatRequest {
        run_id: vec![99; 16],
        ..good.clone()
    };
    let patient = follower.clone().with_deadline(Duration::from_secs(30));
    let (refused, answered) = tokio::join!(follower.heartbeat(of_old_run), patient.heartbeat(good));
    assert!(refused.is_err());
    assert_eq!(answered.unwrap().relay, relay);

    let id = *cluster
        .addresses
        .iter()
        .find(|(_, at)| at.to_string() == relay)
        .unwrap()
        .0;
    cluster.stop(id).await.unwrap();
    let (mut sender, request) = nodes.pop().unwrap();
    sender.send(&client, request).await.unwrap();
    let _frozen = TcpListener::bind(&relay).await.unwrap();
    let (mut sender, request) = nodes.pop().unwrap();
    sender.send(&client, request).await.unwrap();
}
