//! Real servers on loopback, as real clients see them.

mod access;
mod healing;
mod support;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use cairn_api::admin::*;
use cairn_api::internal::*;
use cairn_api::{CODE_KEY, ClientError, Code, LEADER_KEY, MetaClient};
use cairn_proto::capability::{Capability, ClusterKey, Rights};
use cairn_proto::codec::Reader;
use cairn_proto::ids::{ClusterId, DeviceUuid};
use cairn_testkit::addresses::unused;
use support::*;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use cairn_trust::{Authority, Role};

use crate::config::MetaConfig;
use crate::{Bootstrap, MetaError, run, run_on};

const KEY: ClusterKey = ClusterKey([7; 32]);

struct Server {
    shutdown: oneshot::Sender<()>,
    task: JoinHandle<Result<(), MetaError>>,
}

struct Cluster {
    dir: tempfile::TempDir,
    addresses: BTreeMap<u64, SocketAddr>,
    servers: BTreeMap<u64, Server>,
}

fn config(dir: &Path, id: u64, listen: SocketAddr) -> MetaConfig {
    MetaConfig {
        id: Some(id),
        dir: dir.join(format!("meta-{id}")),
        listen,
        advertise: String::new(),
        join: None,
        credential: bootstrap(listen).1,
        audit_log: None,
        backup_to: None,
        planted: Default::default(),
        metrics_listen: None,
    }
}

impl Cluster {
    async fn start(count: u64) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let mut listeners = BTreeMap::new();
        for id in 1..=count {
            listeners.insert(id, TcpListener::bind(unused()).await.unwrap());
        }
        let addresses = listeners
            .iter()
            .map(|(id, listener)| (*id, listener.local_addr().unwrap()))
            .collect();
        let mut cluster = Cluster {
            dir,
            addresses,
            servers: BTreeMap::new(),
        };
        found(cluster.dir.path(), cluster.addresses[&1]);
        // The others join at the same time, in any order.
        for (id, listener) in listeners.into_iter().rev() {
            cluster.run(id, listener);
        }
        for attempt in 0.. {
            assert!(attempt < 1000, "the servers do not join");
            let status = cluster.client().status().await.unwrap_or_default();
            let has_log = |member: &&Member| member.matched_index >= Some(status.commit_index);
            if status.members.iter().filter(has_log).count() as u64 == count {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        cluster
    }

    fn run(&mut self, id: u64, listener: TcpListener) {
        let config = MetaConfig {
            join: Some(self.client().endpoints()),
            ..config(self.dir.path(), id, listener.local_addr().unwrap())
        };
        let (shutdown, stopped) = oneshot::channel();
        let task = tokio::spawn(run_on(listener, config, async {
            let _ = stopped.await;
        }));
        self.servers.insert(id, Server { shutdown, task });
    }

    async fn stop(&mut self, id: u64) -> Result<(), MetaError> {
        let server = self.servers.remove(&id).unwrap();
        let _ = server.shutdown.send(());
        server.task.await.unwrap()
    }

    async fn restart(&mut self, id: u64) {
        let listener = TcpListener::bind(self.addresses[&id]).await.unwrap();
        self.run(id, listener);
    }

    fn client(&self) -> MetaClient {
        let addresses = self.addresses.values().map(SocketAddr::to_string).collect();
        client_of(addresses).with_deadline(Duration::from_secs(30))
    }

    async fn leader(&self) -> u64 {
        let client = self.client();
        for _ in 0..1000 {
            if let Ok(status) = client.status().await
                && status.is_from_leader()
                && self.servers.contains_key(&status.leader_id())
            {
                return status.leader_id();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("no leader within 20 seconds");
    }
}

fn device(number: u8) -> RegisterDevice {
    RegisterDevice {
        last_volume: None,
        confirms_lost_writes: false,
        unverified: false,
        id: Some(DeviceId {
            uuid: vec![number; 16],
            incarnation: 1,
        }),
        addresses: vec![format!("127.0.0.1:{}", 7000 + u16::from(number))],
        capacity_bytes: 1 << 40,
        used_bytes: 0,
        commit_seq: 0,
        cluster_id: vec![],
    }
}

fn registration(number: u8) -> RegisterNodeRequest {
    RegisterNodeRequest {
        instance_id: 0,
        name: format!("node-{number}"),
        run_id: vec![number; 16],
        location: None,
        devices: vec![device(number)],
        version: "1".into(),
        feature_level: cairn_proto::level::FEATURE_LEVEL.0,
    }
}

fn by_name(name: &str) -> Option<VolumeSelector> {
    Some(VolumeSelector {
        by: Some(volume_selector::By::Name(name.into())),
    })
}

fn create(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        size_bytes: 10 << 30,
        ..CreateVolumeRequest::default()
    }
}

fn attach(name: &str, client: u8, force: bool) -> AttachRequest {
    AttachRequest {
        volume: by_name(name),
        client_id: vec![client; 16],
        address: "here".into(),
        force,
        repair_worker: false,
        after: None,
        guest_turn: None,
        device_guest_id: None,
        command: false,
        process: Default::default(),
    }
}

fn code<T: fmt::Debug>(result: Result<T, ClientError>) -> Code {
    result.unwrap_err().code
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_server_handles_client_and_node_requests() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    assert_eq!(code(client.create_volume(create("a")).await), Code::NotEnoughDevices);
    let mut ids = vec![];
    for number in 1..=3 {
        let answer = client.register_node(registration(number)).await.unwrap();
        assert_eq!(answer.devices[0].code, "");
        ids.push(answer.node_id);
    }
    // Sent again it is the same node.
    assert_eq!(client.register_node(registration(1)).await.unwrap().node_id, ids[0]);
    let volume = client.create_volume(create("a")).await.unwrap();
    assert_eq!((volume.group_count, volume.replicas, volume.write_quorum), (1, 3, 2));
    assert_eq!(code(client.create_volume(create("a")).await), Code::NameTaken);
    assert_eq!(code(client.create_volume(create("no space")).await), Code::InvalidName);
    assert_eq!(
        code(client.create_volume(create("no/tenant")).await),
        Code::TenantNotFound
    );
    let odd = CreateVolumeRequest {
        size_bytes: 4097,
        ..create("b")
    };
    assert_eq!(code(client.create_volume(odd).await), Code::InvalidSize);

    let first = client.attach(attach("a", 1, false)).await.unwrap();
    let capability = Capability::decode(&mut Reader::new(&first.capability)).unwrap();
    let cluster_id = ClusterId(first.cluster_id.clone().try_into().unwrap());
    assert!(capability.is_valid(&KEY.root().public().into(), cluster_id));
    assert_eq!((capability.generation.get(), capability.rights), (1, Rights::Write));
    assert_eq!(
        (first.groups.len(), first.groups[0].in_sync.len(), first.devices.len()),
        (1, 3, 3)
    );
    assert!(first.devices.iter().all(|device| !device.addresses.is_empty()));
    assert_eq!(code(client.attach(attach("a", 2, false)).await), Code::VolumeAttached);
    let second = client.attach(attach("a", 2, true)).await.unwrap();
    assert_eq!(second.generation, 2);

    let members = first.groups[0].in_sync.clone();
    let change = |epoch, in_sync: &[DeviceId]| GroupChange {
        index: 0,
        epoch,
        in_sync: in_sync.to_vec(),
        joining: vec![],
        cause: String::new(),
    };
    let configure = |generation, change| ConfigureGroupsRequest {
        volume: by_name("a"),
        generation,
        changes: vec![change],
    };
    let stale = client.configure_groups(configure(1, change(1, &members[..2]))).await;
    assert_eq!(code(stale), Code::StaleGeneration);
    for _ in 0..2 {
        // The second is the first sent again.
        let done = client
            .configure_groups(configure(2, change(1, &members[..2])))
            .await
            .unwrap();
        assert_eq!(
            (
                done.outcomes[0].code.as_str(),
                done.outcomes[0].config.as_ref().unwrap().epoch
            ),
            ("", 2)
        );
    }
    let done = client
        .configure_groups(configure(2, change(1, &members)))
        .await
        .unwrap();
    assert_eq!(done.outcomes[0].code, "stale-epoch");
    let groups = client
        .get_groups(GetGroupsRequest {
            volume: by_name("a"),
            probe: true,
            ..Default::default()
        })
        .await
        .unwrap();
    assert_eq!(groups.groups[0].stale, members[2..]);
    let plain = client.get_volume(by_name("a").into()).await.unwrap();
    assert_eq!(
        plain.health, None,
        "nobody has asked for it, and it takes a look at every group there is"
    );
    let beside = Capability::decode(&mut Reader::new(&groups.read_capability)).unwrap();
    assert_eq!((beside.generation.get(), beside.rights), (2, Rights::Read));
    assert!(beside.is_valid(&KEY.root().public().into(), cluster_id));

    client
        .detach(DetachRequest {
            table_revision: None,
            revision: Default::default(),
            volume: by_name("a"),
            generation: 2,
            replicas_equal: true,
            next_write: None,
        })
        .await
        .unwrap();
    let grown = ResizeVolumeRequest {
        force: false,
        volume: by_name("a"),
        size_bytes: 20 << 30,
    };
    assert_eq!(client.resize_volume(grown).await.unwrap().group_count, 1);
    let listed = client.list_volumes(ListVolumesRequest::default()).await.unwrap();
    assert_eq!((listed.volumes.len(), listed.more), (1, false));
    let nodes = client.list_nodes(ListNodesRequest::default()).await.unwrap().nodes;
    assert_eq!((nodes.len(), nodes[0].devices[0].groups), (3, 1));

    inventory_of_a_deleted_volume(&client, ids[0], volume.id).await;
    assert_eq!(code(client.get_volume(by_name("a").into()).await), Code::VolumeNotFound);
    cluster.stop(1).await.unwrap();
    cluster.restart(1).await;
    let devices = client
        .list_devices(ListDevicesRequest::default())
        .await
        .unwrap()
        .devices;
    assert_eq!(devices.len(), 3, "the state is back after a restart");
    cluster.stop(1).await.unwrap();
}

async fn inventory_of_a_deleted_volume(client: &MetaClient, node_id: u64, volume_id: u64) {
    let scrub = DeviceScrub {
        pass: 3,
        under_way: true,
        damaged_blocks: 2,
        ..DeviceScrub::default()
    };
    let heartbeat = |digest| HeartbeatRequest {
        node_id,
        run_id: vec![1; 16],
        devices: vec![DeviceHeartbeat {
            id: device(1).id,
            capacity_bytes: 1 << 40,
            used_bytes: 5,
            commit_seq: 9,
            inventory_digest: digest,
            write_cache: WriteCache::NoneByOperator.into(),
            scrub: Some(scrub),
            ..DeviceHeartbeat::default()
        }],
        ..HeartbeatRequest::default()
    };
    let inventory = |digest| ReportInventoryRequest {
        proof: None,
        node_id,
        run_id: vec![1; 16],
        device: device(1).id,
        groups: vec![
            HeldGroup {
                table_revision: 0,
                table_generation: 0,
                sealed: 0,
                volume_id,
                index: 0,
                epoch: 1,
            },
            HeldGroup {
                table_revision: 0,
                table_generation: 0,
                sealed: 0,
                volume_id: 999,
                index: 0,
                epoch: 1,
            },
        ],
        page: 0,
        last: true,
        inventory_digest: digest,
    };
    assert_eq!(client.heartbeat(heartbeat(1)).await.unwrap().send_inventory.len(), 1);
    let devices = client
        .list_devices(ListDevicesRequest::default())
        .await
        .unwrap()
        .devices;
    let found = devices
        .iter()
        .find(|found| found.uuid == DeviceUuid([1; 16]).to_string())
        .unwrap();
    assert_eq!(
        found.write_cache(),
        WriteCache::NoneByOperator,
        "what a node says is shown"
    );
    assert_eq!(found.scrub, Some(scrub));
    let problems = client.status().await.unwrap().problems;
    let damaged: Vec<_> = problems
        .iter()
        .filter(|problem| problem.code == "device-damaged")
        .collect();
    assert!(
        damaged.len() == 1 && damaged[0].message.contains("has 2 corrupt or unreadable blocks"),
        "{problems:?}"
    );
    assert_eq!(client.report_inventory(inventory(1)).await.unwrap().drop, []);
    assert_eq!(client.heartbeat(heartbeat(1)).await.unwrap().send_inventory.len(), 0);
    client
        .delete_volume(DeleteVolumeRequest {
            volume: by_name("a"),
            force: false,
        })
        .await
        .unwrap();
    assert_eq!(
        client.heartbeat(heartbeat(1)).await.unwrap().send_inventory.len(),
        1,
        "something was deleted"
    );
    let drop = client.report_inventory(inventory(1)).await.unwrap().drop;
    assert_eq!(
        drop,
        [HeldGroup {
            table_revision: 0,
            table_generation: 0,
            sealed: 0,
            volume_id,
            index: 0,
            epoch: 1
        }],
        "an id that was never drawn is not taken for deleted"
    );
    let old_run = HeartbeatRequest {
        run_id: vec![9; 16],
        ..heartbeat(1)
    };
    assert_eq!(code(client.heartbeat(old_run).await), Code::NodeSuperseded);
    let unknown = HeartbeatRequest {
        node_id: 77,
        ..heartbeat(1)
    };
    assert_eq!(code(client.heartbeat(unknown).await), Code::NodeNotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_survive_leader_loss_and_readmit_it() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    for number in 1..=3 {
        client.register_node(registration(number)).await.unwrap();
    }
    client.create_volume(create("a")).await.unwrap();
    let leader = cluster.leader().await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();

    // A follower says who leads, and a client that knows only the follower finds its way.
    let mut direct = volumes_client::VolumesClient::new(channel(client.identity(), cluster.addresses[&follower]));
    let refused = direct
        .get_volume(GetVolumeRequest::from(by_name("a")))
        .await
        .unwrap_err();
    assert_eq!(refused.metadata().get(CODE_KEY).unwrap(), "not-leader");
    let pointed = refused.metadata().get(LEADER_KEY).unwrap().to_str().unwrap();
    assert_eq!(pointed, cluster.addresses[&leader].to_string());
    let narrow = client_of(vec![cluster.addresses[&follower].to_string()]);
    narrow.get_volume(by_name("a").into()).await.unwrap();

    cluster.stop(leader).await.unwrap();
    // Nodes are heard of by who leads now. Both know only addresses; one of them is dead.
    for number in 1..=3 {
        client.register_node(registration(number)).await.unwrap();
    }
    client.create_volume(create("b")).await.unwrap();
    let granted = client.attach(attach("b", 1, false)).await.unwrap();
    assert_eq!(granted.generation, 1);
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    cluster.restart(leader).await;
    let address = cluster.addresses[&leader].to_string();
    for attempt in 0.. {
        assert!(attempt < 1000, "the old leader does not catch up");
        let caught_up = client.status_of(&address).await.is_ok_and(|status| status.volumes == 2);
        if caught_up {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for id in 1..=3 {
        cluster.stop(id).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_server_receives_the_state_and_removed_server_exits() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    client.register_node(registration(1)).await.unwrap();
    let listener = TcpListener::bind(unused()).await.unwrap();
    let address = listener.local_addr().unwrap();
    cluster.run(4, listener);
    for attempt in 0.. {
        assert!(attempt < 1000, "the new member does not get the state");
        if client
            .status_of(&address.to_string())
            .await
            .is_ok_and(|status| status.nodes == 1)
        {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let follower = {
        let leader = cluster.leader().await;
        (1..=3).find(|id| *id != leader).unwrap()
    };
    let left = client
        .remove_member(RemoveMemberRequest { id: follower })
        .await
        .unwrap()
        .members;
    assert_eq!(left.len(), 3);
    let server = cluster.servers.remove(&follower).unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(20), server.task)
        .await
        .expect("it hears of it")
        .unwrap();
    assert!(
        matches!(ended, Err(MetaError::Removed(_) | MetaError::Rejected(_))),
        "{ended:?}"
    );
    client.register_node(registration(2)).await.unwrap();
}

/// It would count for the majority, and never vote: with one server down as well nothing could be decided any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_unreachable_at_its_address_is_not_added() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.register_node(registration(1)).await.unwrap();
    let nobody = unused();
    // Nobody, and somebody else.
    for address in [nobody, cluster.addresses[&1]] {
        let join = AddMemberRequest {
            id: 2,
            address: address.to_string(),
            directory: 1,
        };
        let member = MetaClient::of(&bootstrap(cluster.addresses[&1]).1.self_issued(Role::Meta).unwrap());
        let refused = member.add_member(join).await.unwrap_err();
        assert_eq!(refused.code, Code::MemberUnreachable, "{refused}");
        assert!(refused.message.contains(&address.to_string()), "{refused}");
    }
    client.register_node(registration(2)).await.unwrap();
    cluster.stop(1).await.unwrap();
}

/// A member that is needed to decide anything is not removed; one that is gone is, and then the other may go, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_needed_for_quorum_is_not_removed() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    client.register_node(registration(1)).await.unwrap();
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.stop(others[0]).await.unwrap();
    let is_alive = |status: &ClusterStatus, id| {
        status
            .members
            .iter()
            .any(|member| member.id == id && member.state() == cairn_api::admin::State::Up)
    };
    for attempt in 0.. {
        assert!(attempt < 1000, "nobody notices that a server is gone");
        if client.status().await.is_ok_and(|status| !is_alive(&status, others[0])) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for needed in [others[1], leader] {
        let refused = client
            .remove_member(RemoveMemberRequest { id: needed })
            .await
            .unwrap_err();
        assert_eq!(refused.code, Code::MemberNeeded);
        assert!(
            refused.message.contains(&format!("({})", others[0])),
            "{}",
            refused.message
        );
    }
    let remove = |id| client.remove_member(RemoveMemberRequest { id });
    assert_eq!(remove(others[0]).await.unwrap().members.len(), 2);
    assert_eq!(remove(others[1]).await.unwrap().members.len(), 1);
    let alone = remove(leader).await.unwrap_err();
    assert_eq!(alone.code, Code::InvalidMember, "{alone}");
    client.register_node(registration(2)).await.unwrap();
}

/// A new leader takes all devices for served for a moment. A volume that it placed on one that is gone would have no
/// replica there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_places_no_volume_on_device_without_heartbeat() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    for number in 1..=3 {
        client.register_node(registration(number)).await.unwrap();
    }
    let leader = cluster.leader().await;
    cluster.stop(leader).await.unwrap();
    for number in 1..=2 {
        client.register_node(registration(number)).await.unwrap();
    }
    let needs_all = CreateVolumeRequest {
        write_quorum: 3,
        ..create("v")
    };
    let refused = client.create_volume(needs_all).await.unwrap_err();
    assert_eq!(refused.code, Code::NotEnoughDevices, "{refused}");
    for number in 1..=3 {
        client.register_node(registration(number)).await.unwrap();
    }
    client.create_volume(create("v")).await.unwrap();
}

/// Who holds a volume hears which servers there are, as nodes do with their heartbeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn report_response_lists_metadata_servers() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    cluster.leader().await;
    let told = client
        .report_attachments(ReportAttachmentsRequest::default())
        .await
        .unwrap();
    let mut addresses: Vec<String> = cluster.addresses.values().map(SocketAddr::to_string).collect();
    let mut members = told.members;
    addresses.sort();
    members.sort();
    assert_eq!(members, addresses);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_lost_its_directory_is_rejected() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    client.register_node(registration(1)).await.unwrap();
    let leader = cluster.leader().await;
    let victim = (1..=3).find(|id| *id != leader).unwrap();
    for attempt in 0.. {
        assert!(attempt < 1000, "the leader does not learn whose directory is which");
        let status = client.status().await.unwrap();
        if status.members.iter().all(|member| member.directory.is_some()) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.stop(victim).await.unwrap();
    std::fs::remove_dir_all(cluster.dir.path().join(format!("meta-{victim}"))).unwrap();
    cluster.restart(victim).await;
    let server = cluster.servers.remove(&victim).unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(20), server.task)
        .await
        .expect("it hears of it")
        .unwrap();
    let Err(MetaError::Rejected(words)) = ended else {
        panic!("{ended:?}")
    };
    assert!(words.contains("lost its Raft log"), "{words}");
    client.register_node(registration(2)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_peers_and_garbage_are_rejected_without_harm() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let address = cluster.addresses[&1];
    let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
    socket.write_all(&[0xff; 4096]).await.unwrap();
    let mut rest = vec![];
    let _ = socket.read_to_end(&mut rest).await;
    let huge = CreateVolumeRequest {
        name: "x".repeat(8 << 20),
        ..create("x")
    };
    assert!(client.create_volume(huge).await.is_err());
    let selectorless = client.get_volume(None.into()).await;
    assert_eq!(code(selectorless), Code::InvalidArgument);
    let short = AttachRequest {
        client_id: vec![1],
        ..attach("a", 1, false)
    };
    assert_eq!(code(client.attach(short).await), Code::InvalidArgument);
    client.register_node(registration(1)).await.unwrap();
}

/// The disk was put into another host while no metadata server led. Its new node would give it up if it were told that
/// the former one is alive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn device_moved_to_another_node_is_accepted_after_a_leader_restart() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.register_node(registration(1)).await.unwrap();
    cluster.stop(1).await.unwrap();
    cluster.restart(1).await;
    let moved = RegisterNodeRequest {
        devices: vec![device(1)],
        ..registration(2)
    };
    let answer = client.register_node(moved).await.unwrap();
    assert_eq!(answer.devices[0].code, "");
    cluster.stop(1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_start_reports_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind(unused()).await.unwrap();
    let taken = listener.local_addr().unwrap();
    found(dir.path(), taken);
    let words = |result: Result<(), MetaError>| result.unwrap_err().to_string();
    let forever = std::future::pending::<()>;
    let second = config(dir.path(), 1, taken);
    let listed = MetaClient::of(&second.credential);
    let (_, files) = watch::channel(second.credential.clone());
    let error = words(run(second, listed, files, forever()).await);
    assert!(
        error.contains("can't listen on") && error.contains("another address"),
        "{error}"
    );
    let other = || TcpListener::bind(unused());
    let error = words(
        run_on(
            other().await.unwrap(),
            MetaConfig {
                join: Some(vec![]),
                ..config(dir.path(), 0, taken)
            },
            forever(),
        )
        .await,
    );
    assert!(error.contains("greater than 0"), "{error}");
    let error = words(run_on(other().await.unwrap(), config(dir.path(), 2, taken), forever()).await);
    assert!(error.contains("cairn meta init") && error.contains("--join"), "{error}");
    let without_port = MetaConfig {
        advertise: "meta-1".to_string(),
        ..config(dir.path(), 1, taken)
    };
    let error = words(run_on(other().await.unwrap(), without_port, forever()).await);
    assert!(error.contains("host:port"), "{error}");

    // Two processes on one directory, and a directory of another member.
    let first = tokio::spawn(run_on(listener, config(dir.path(), 1, taken), forever()));
    let client = client_of(vec![taken.to_string()]);
    client.list_volumes(ListVolumesRequest::default()).await.unwrap();
    let error = words(run_on(other().await.unwrap(), config(dir.path(), 1, taken), forever()).await);
    assert!(error.contains("is locked by another process"), "{error}");
    drop(first);
}
