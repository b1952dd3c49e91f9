//! Every role makes every call of the `.proto` files. The answers must be what the guide's table says.

use cairn_api::client::code_of;
use cairn_trust::{Certificate, Credential, generate_key};
use prost_reflect::{DynamicMessage, MessageDescriptor, Value};
use tonic::transport::Channel;

use super::*;
use cairn_meta::state::access::Rpc;

const GUIDE: &str = include_str!("../../../../client/guide/reference/roles.md");
/// Volumes by name, with their tenants. Callers have the tenant `own` where their role may have one.
const VOLUMES: [(&str, &str); 3] = [("own/v", "own"), ("foreign/v", "foreign"), ("none", "")];

/// A call of the `.proto` files.
struct Method {
    name: String,
    path: String,
    has_volume: bool,
    request: MessageDescriptor,
}

fn methods() -> Vec<Method> {
    let mut all = Vec::new();
    for service in cairn_api::descriptors().services() {
        all.extend(service.methods().map(|method| {
            Method {
                name: method.name().to_string(),
                path: format!("/{}/{}", service.full_name(), method.name()),
                request: method.input(),
                has_volume: method
                    .input()
                    .get_field(1)
                    .is_some_and(|field| field.name() == "volume"),
            }
        }));
    }
    all
}

/// The guide's cell for a call and a role.
fn documented(call: &str, role: Role) -> &'static str {
    let mut table = GUIDE.lines().skip_while(|line| !line.starts_with("| call |"));
    let column = table
        .next()
        .unwrap()
        .split('|')
        .position(|cell| cell.trim() == role.as_str());
    let line = table.find(|line| line.contains(&format!("`{call}`")));
    let line = line.unwrap_or_else(|| panic!("the guide's table lacks {call}"));
    column.map_or("", |column| line.split('|').nth(column).unwrap().trim())
}

async fn send<M: prost::Message + 'static>(channel: &Channel, method: &Method, message: M) -> Option<Code> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<M, ()>::default();
    let answer = grpc
        .server_streaming(tonic::Request::new(message), method.path.parse().unwrap(), codec)
        .await;
    answer
        .err()
        .map(|status| code_of(&status).unwrap_or_else(|| panic!("{}: {status}", method.name)))
}

/// A request about a volume. If it has a generation, that was never granted.
fn about(method: &Method, volume: &str) -> DynamicMessage {
    let bytes = prost::Message::encode_to_vec(&GetVolumeRequest::from(by_name(volume)));
    let mut request = DynamicMessage::decode(method.request.clone(), &bytes[..]).unwrap();
    if let Some(generation) = request.get_field_by_name_mut("generation") {
        *generation = Value::U32(99);
    }
    request
}

fn of_tenant(name: &str, tenant: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        tenant: tenant.into(),
        ..create(name)
    }
}

/// Registers the nodes, so that they seem alive, and creates the volumes that are missing.
async fn furnish(admin: &MetaClient) {
    for number in 1..=3 {
        admin.register_node(registration(number)).await.unwrap();
    }
    for name in ["own", "foreign"] {
        let request = SetTenantRequest {
            name: name.into(),
            create: true,
            ..Default::default()
        };
        admin.set_tenant(request).await.unwrap();
    }
    for (name, tenant) in VOLUMES {
        let refused = admin.create_volume(of_tenant(name, tenant)).await.err();
        assert!(
            refused.as_ref().is_none_or(|error| error.code == Code::NameTaken),
            "{refused:?}"
        );
    }
}

/// A client whose principal has this role, and the role's name.
async fn with_role(admin: &MetaClient, role: Role) -> MetaClient {
    let host = bootstrap(&admin.endpoints()[0]).1;
    let key = generate_key();
    if role == Role::Meta {
        return MetaClient::of(&host.self_issued(role).unwrap());
    }
    let own_if = |wanted: bool| Vec::from_iter(wanted.then(|| "own".to_string()));
    let request = CreatePrincipalRequest {
        name: role.to_string(),
        public_key: key.public().0.to_vec(),
        roles: vec![role.to_string()],
        tenants: own_if(!matches!(
            role,
            Role::Operator | Role::Mover | Role::Console | Role::Guest
        )),
        volumes: Vec::from_iter((role == Role::Guest).then(|| "own/v".to_string())),
        ..Default::default()
    };
    let certificate = Certificate(admin.create_principal(request).await.unwrap().certificate);
    MetaClient::of(&Credential {
        name: role.to_string(),
        key,
        certificate,
        ..host
    })
}

#[test]
fn role_table_lists_exactly_the_rpc_methods_of_the_api() {
    let mut calls: Vec<String> = methods().into_iter().map(|method| method.name).collect();
    let mut lines: Vec<String> = Rpc::ALL.iter().map(|rpc| format!("{rpc:?}")).collect();
    calls.sort();
    lines.sort();
    assert_eq!(calls, lines);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_permissions_match_the_guide() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.client();
    let methods = methods();
    furnish(&admin).await;
    for role in Role::ALL {
        let client = with_role(&admin, role).await;
        for method in &methods {
            // A guest's connection ends after 8 KiB, so each call gets a new one.
            let channel = channel(client.identity(), cluster.addresses[&1]);
            for (volume, _) in &VOLUMES[..if method.has_volume { 3 } else { 1 }] {
                let code = match method.name.as_str() {
                    "Attach" => send(&channel, method, attach(volume, 1, true)).await,
                    _ if method.has_volume => send(&channel, method, about(method, volume)).await,
                    _ => send(&channel, method, ()).await,
                };
                // Other refusals are about the arguments: the caller got through.
                let seen =
                    code.filter(|code| matches!(code, Code::Denied | Code::VolumeNotFound | Code::Unauthenticated));
                let expected = match documented(&method.name, role) {
                    "" => Some(Code::Denied),
                    "t" if *volume != "own/v" => Some(Code::VolumeNotFound),
                    "r" if method.has_volume => Some(Code::VolumeNotFound),
                    _ => None,
                };
                println!(
                    "{:12} {:18} {volume:8} {}",
                    role.as_str(),
                    method.name,
                    seen.map_or("allowed", Code::as_str)
                );
                assert_eq!(seen, expected, "{role} calls {} for {volume}", method.name);
            }
            if matches!(method.name.as_str(), "DeleteVolume" | "TrashVolume") {
                furnish(&admin).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_neither_sees_nor_creates_the_volumes_of_others() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.client();
    furnish(&admin).await;
    let tenant = with_role(&admin, Role::Provisioner).await;
    assert_eq!(tenant.create_volume(create("own-2")).await.unwrap().tenant(), "own");
    assert_eq!(
        code(tenant.create_volume(of_tenant("x", "foreign")).await),
        Code::Denied
    );
    assert_eq!(code(tenant.create_volume(create("foreign/v")).await), Code::Denied);
    // A node comes back without its device, so the status has something to say about each volume.
    admin
        .register_node(RegisterNodeRequest {
            devices: vec![],
            ..registration(1)
        })
        .await
        .unwrap();
    for (client, sees_foreign) in [(&admin, true), (&tenant, false)] {
        for answer in [
            format!("{:?}", client.list_volumes(Default::default()).await.unwrap()),
            format!("{:?}", client.list_events(Default::default()).await.unwrap()),
            format!("{:?}", client.status().await.unwrap()),
        ] {
            assert!(
                answer.contains("own-2") && answer.contains("foreign") == sees_foreign,
                "{answer}"
            );
        }
    }
    let look = || tenant.get_volume(by_name("foreign/v").into());
    let hidden = look().await.unwrap_err();
    admin
        .delete_volume(DeleteVolumeRequest {
            volume: by_name("foreign/v"),
            force: false,
        })
        .await
        .unwrap();
    assert_eq!(look().await.unwrap_err(), hidden);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_groups_gives_capabilities_only_to_hypervisors_and_is_audited() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.client();
    furnish(&admin).await;
    let holder = with_role(&admin, Role::Hypervisor).await;
    holder.attach(attach("own/v", 1, false)).await.unwrap();
    let observer = with_role(&admin, Role::Observer).await;
    let backup = with_role(&admin, Role::Backup).await;
    for (client, id, gets) in [
        (&holder, 1, [true, true]),
        (&holder, 2, [false, true]),
        (&admin, 1, [false, true]),
        (&observer, 1, [false, false]),
        (&backup, 1, [false, false]),
    ] {
        let request = GetGroupsRequest {
            volume: by_name("own/v"),
            client_id: vec![id; 16],
            probe: true,
        };
        let answer = client.get_groups(request).await.unwrap();
        let key_of = |bytes: Vec<u8>| {
            Capability::decode(&mut Reader::new(&bytes))
                .ok()
                .map(|granted| granted.key)
        };
        let own = client.identity().key().fingerprint;
        assert_eq!(
            [answer.capability, answer.read_capability].map(key_of),
            gets.map(|gets| gets.then_some(own))
        );
    }
    let events = admin.list_events(Default::default()).await.unwrap().events;
    let readers: Vec<_> = events
        .iter()
        .filter(|event| event.kind == "probed")
        .map(|event| event.by())
        .collect();
    assert_eq!(readers, ["hypervisor", "host"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watching_clients_receive_key_revocations_after_a_leader_change() {
    let mut cluster = Cluster::start(3).await;
    let admin = cluster.client();
    let clients = [
        with_role(&admin, Role::Hypervisor).await,
        with_role(&admin, Role::Node).await,
    ];
    for client in clients.clone() {
        client.set_endpoints(admin.endpoints());
        tokio::spawn(async move { client.watch().await });
    }
    cluster.stop(cluster.leader().await).await.unwrap();
    admin.list_principals(Default::default()).await.unwrap();
    admin
        .revoke_principal(RevokePrincipalRequest {
            name: "hypervisor".into(),
            force: false,
        })
        .await
        .unwrap();
    let key = clients[0].identity().key().fingerprint;
    for client in &clients {
        let mut revoked = client.identity().watch_revoked();
        let heard = tokio::time::timeout(Duration::from_secs(30), revoked.wait_for(|keys| keys.contains(&key)));
        assert!(heard.await.is_ok());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_with_missing_or_forged_certificate_is_refused_on_every_rpc() {
    use cairn_trust::rustls::SignatureScheme;
    use cairn_trust::rustls::client::ResolvesClientCert;
    use cairn_trust::rustls::sign::CertifiedKey;
    use cairn_trust::{Claims, Identity, tls};

    #[derive(Debug)]
    struct Nothing;
    impl ResolvesClientCert for Nothing {
        fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<std::sync::Arc<CertifiedKey>> {
            None
        }
        fn has_certs(&self) -> bool {
            false
        }
    }

    let cluster = Cluster::start(1).await;
    let forged = |id, key| {
        let claims = Claims::new("host@cluster-key", &[Role::Operator, Role::Meta, Role::Node]);
        let issued = Authority::new(ClusterId([id; 16]), &ClusterKey([key; 32])).issue(&claims, &[]);
        tls::client_config(
            cluster.client().identity(),
            &Identity::new(&issued).key(),
            tls::ServerIdentity::Meta,
        )
    };
    let mut bare = forged(7, 8);
    bare.client_auth_cert_resolver = std::sync::Arc::new(Nothing);
    for (config, code, words) in [
        (bare, Code::Unauthenticated, "no credential was provided"),
        (
            forged(7, 8),
            Code::Unauthenticated,
            "the certificate is not signed by this cluster",
        ),
        (
            forged(8, 8),
            Code::ForeignCluster,
            "cluster mismatch: a credential for cluster 0808",
        ),
    ] {
        let endpoint = Channel::from_shared(format!("http://{}", cluster.addresses[&1])).unwrap();
        let connect = || endpoint.connect_with_connector_lazy(cairn_api::client::Connector::from(config.clone()));
        let refused = cluster_client::ClusterClient::new(connect())
            .get_status(GetStatusRequest {})
            .await
            .unwrap_err();
        assert!(refused.message().starts_with(words), "{refused}");
        for method in methods() {
            assert_eq!(send(&connect(), &method, ()).await, Some(code), "{}", method.name);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_beyond_per_address_connection_limit_all_get_responses() {
    let cluster = Cluster::start(1).await;
    let clients: Vec<_> = (0..16 + cairn_trust::limits::UNAUTHENTICATED_PER_ADDRESS_MAX)
        .map(|_| cluster.client())
        .collect();
    let calls: tokio::task::JoinSet<_> = clients
        .into_iter()
        .map(|client| async move {
            // `status` tries once, so it fails if a caller that has lost its place stays out. But so many handshakes
            // can outlast their timeout on a busy machine. Such a caller must get through within its deadline.
            match client.status().await {
                Err(error) if error.code == Code::Timeout || error.message.contains("(timed out)") => {
                    client.list_nodes(Default::default()).await.map(drop)
                }
                answer => answer.map(drop),
            }
        })
        .collect();
    for answer in calls.join_all().await {
        answer.unwrap();
    }
}

fn at(volume: &str, name: &str) -> SnapshotSelector {
    SnapshotSelector {
        volume: by_name(volume),
        name: name.into(),
        layer: None,
    }
}

async fn take(client: &MetaClient, volume: &str, name: &str) -> Result<Snapshot, ClientError> {
    let request = CreateSnapshotsRequest {
        snapshots: vec![at(volume, name)],
        ..Default::default()
    };
    Ok(client
        .take_snapshots(request, Duration::from_secs(60))
        .await?
        .snapshots
        .remove(0))
}

fn opening(volume: &str, name: &str) -> OpenSnapshotRequest {
    OpenSnapshotRequest {
        snapshot: Some(at(volume, name)),
    }
}

fn deletion(volume: &str, name: &str, force: bool) -> DeleteSnapshotsRequest {
    DeleteSnapshotsRequest {
        snapshots: vec![at(volume, name)],
        force,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_tenants_only_read_and_clone_a_public_snapshot() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.client();
    furnish(&admin).await;
    let tenant = with_role(&admin, Role::Provisioner).await;
    let backup = with_role(&admin, Role::Backup).await;
    let golden = take(&admin, "foreign/v", "v1").await.unwrap();
    assert_eq!(take(&admin, "foreign/v", "v1").await.unwrap(), golden);
    let clone = CloneVolumeRequest {
        present_state: false,
        source: Some(at("foreign/v", "v1")),
        volume: Some(create("vm")),
    };
    let targets = vec![RollBackTarget {
        snapshot: Some(at("foreign/v", "v1")),
        ..Default::default()
    }];
    let rollback = RollBackRequest {
        targets,
        id: DeviceUuid([1; 16]).to_string(),
        ..Default::default()
    };
    for public in [true, false] {
        furnish(&admin).await;
        admin
            .publish_snapshot(PublishSnapshotRequest {
                snapshot: Some(at("foreign/v", "v1")),
                public,
            })
            .await
            .unwrap();
        assert_eq!(
            code(backup.open_snapshot(opening("foreign/v", "")).await),
            Code::VolumeNotFound
        );
        assert_eq!(tenant.clone_volume(clone.clone()).await.is_ok(), public);
        assert_eq!(backup.open_snapshot(opening("foreign/v", "v1")).await.is_ok(), public);
        assert_eq!(
            tenant.all_snapshots(None).await.unwrap().snapshots.len(),
            usize::from(public)
        );
        assert_eq!(code(take(&tenant, "foreign/v", "x").await), Code::VolumeNotFound);
        assert_eq!(code(tenant.roll_back(rollback.clone()).await), Code::VolumeNotFound);
        assert_eq!(
            code(tenant.delete_snapshots(deletion("foreign/v", "v1", true)).await),
            Code::VolumeNotFound
        );
    }
    // The clone still reads its origin.
    let origins = backup.open_snapshot(opening("own/vm", "")).await.unwrap().sources;
    let granted = Capability::decode(&mut Reader::new(&origins[0].capability)).unwrap();
    assert_eq!(
        (granted.volume.0, granted.rights),
        (golden.volume_id, Rights::Snapshot(Default::default()))
    );
    assert_eq!(
        admin
            .roll_back_and_wait(rollback, Duration::from_secs(60))
            .await
            .unwrap()
            .undone
            .len(),
        1
    );

    take(&tenant, "own/v", "theirs").await.unwrap();
    let Snapshot {
        id, volume_id, layer, ..
    } = take(&backup, "own/v", "mine").await.unwrap();
    assert_eq!(
        code(backup.delete_snapshots(deletion("own/v", "theirs", true)).await),
        Code::Denied
    );
    let reading = |open| {
        backup.report_reading(ReportReadingRequest {
            client_id: vec![1; 16],
            address: "here".into(),
            open,
        })
    };
    reading(vec![SnapshotKey { volume_id, layer }]).await.unwrap();
    assert_eq!(
        code(backup.delete_snapshots(deletion("own/v", "mine", false)).await),
        Code::SnapshotInUse
    );
    reading(vec![]).await.unwrap();
    backup.delete_snapshots(deletion("own/v", "mine", false)).await.unwrap();
    assert_eq!(
        code(backup.open_snapshot(opening("own/v", "mine")).await),
        Code::SnapshotNotFound
    );
    assert_ne!(take(&backup, "own/v", "mine").await.unwrap().id, id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_task_goes_only_to_the_holder_and_other_responses_are_ignored() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.client();
    furnish(&admin).await;
    let holder = with_role(&admin, Role::Hypervisor).await;
    holder.attach(attach("own/v", 1, false)).await.unwrap();
    let [mut tasks, mut stolen] = [holder.clone(), admin.clone()].map(|client| {
        let (sender, tasks) = mpsc::channel(8);
        tokio::spawn(async move { client.watch_as(cairn_proto::ids::ClientId([1; 16]), sender).await });
        tasks
    });
    let cut = (1 << cairn_proto::limits::SEQ_BITS) + 9;
    let answering = tokio::time::timeout(Duration::from_secs(60), async {
        let task = tasks.recv().await.unwrap().remove(0);
        for (client, cut) in [(&admin, cut + 1), (&holder, cut)] {
            let ready = TaskAnswer {
                volume_id: task.volume.0,
                generation: 1,
                number: task.views.last_number.0,
                reply: "ready".into(),
                cut,
                ..Default::default()
            };
            client
                .report_tasks(ReportTasksRequest { answers: vec![ready] })
                .await
                .unwrap();
        }
        while tasks
            .recv()
            .await
            .unwrap()
            .iter()
            .all(|task| task.views.table.is_first())
        {}
    });
    tokio::select! {
        taken = take(&admin, "own/v", "s") => panic!("no device has confirmed it (rule T2): {taken:?}"),
        answered = answering => answered.unwrap(),
    }
    let listed = admin
        .list_snapshots(ListSnapshotsRequest {
            volume: by_name("own/v"),
            ..Default::default()
        })
        .await
        .unwrap()
        .snapshots;
    let taken = listed.iter().find(|it| it.name == "s").unwrap();
    assert_eq!((taken.cut, taken.unconfirmed), (cut, true));
    assert!(stolen.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_pagination_respects_prefix_tenant_and_trash_filters() {
    let cluster = Cluster::start(1).await;
    let admin = cluster.client();
    furnish(&admin).await;
    for (name, tenant) in [
        ("a", "own"),
        ("b", "own"),
        ("b1", "foreign"),
        ("b2", "own"),
        ("b3", "own"),
        ("b4", ""),
    ] {
        admin.create_volume(of_tenant(name, tenant)).await.unwrap();
    }
    let tenant = with_role(&admin, Role::Provisioner).await;
    let page = async |client: &MetaClient, prefix: &str, after: &str| {
        let request = ListVolumesRequest {
            after: after.into(),
            prefix: prefix.into(),
            limit: 2,
            scheduled: false,
        };
        let page = client.list_volumes(request).await.unwrap();
        (
            Vec::from_iter(page.volumes.into_iter().map(|it| it.name)).join(" "),
            page.more,
        )
    };
    assert_eq!(page(&admin, "", "").await, ("b4 foreign/b1".into(), true));
    assert_eq!(page(&tenant, "", "").await, ("own/a own/b".into(), true));
    assert_eq!(page(&tenant, "own/b", "").await, ("own/b own/b2".into(), true));
    assert_eq!(page(&tenant, "own/b", "own/b").await, ("own/b2 own/b3".into(), false));
    for name in ["foreign/b1", "own/b2"] {
        admin
            .trash_volume(TrashVolumeRequest {
                volume: by_name(name),
                ..Default::default()
            })
            .await
            .unwrap();
    }
    assert_eq!(page(&tenant, "own/b", "").await, ("own/b own/b3".into(), false));
    assert_eq!(tenant.all_trash().await.unwrap().volumes.len(), 1);
    assert_eq!(admin.all_trash().await.unwrap().volumes.len(), 2);
}
