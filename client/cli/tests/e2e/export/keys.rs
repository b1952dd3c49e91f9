//! A guest works over TLS while records are harmed, its volume grows, and keys are rotated and revoked.

use std::future::pending;
use std::path::Path;
use std::time::{Duration, Instant};

use cairn_api::{MetaClient, admin};
use cairn_export::{ExportConfig, ExportServer, ListenAddress};
use cairn_proto::limits::CHUNK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_storage_node::config::{DeviceConfig, FailureDomain, NodeConfig};
use cairn_storage_node::process::Node;
use cairn_testkit::nbd::Connection;
use cairn_trust::{Certificate, Credential, generate_key};
use tokio::runtime::Runtime;

use super::lone_meta;
use super::tamper::{Harm, Tamperer};

const BOUND: Duration = Duration::from_secs(90);
const EIO: u32 = 5;

/// The operator. It makes and rotates the credentials of the others.
struct Operator {
    credential: Credential,
    meta: MetaClient,
}

impl Operator {
    async fn start(dir: &Path) -> Operator {
        let listener = tokio::net::TcpListener::bind(cairn_testkit::addresses::unused())
            .await
            .unwrap();
        let config = lone_meta(dir, listener.local_addr().unwrap());
        let credential = Credential {
            cluster_key: None,
            ..config.credential.clone()
        };
        tokio::spawn(cairn_meta_server::run_on(listener, config, pending()));
        Operator {
            meta: MetaClient::of(&credential).with_deadline(BOUND),
            credential,
        }
    }

    /// A new principal with this role, or without a role the next key of one that exists.
    async fn issue(&self, name: &str, role: Option<&str>) -> Credential {
        let key = generate_key();
        let public_key = key.public().0.to_vec();
        let owner = name.to_string();
        let issued = match role {
            Some(role) => {
                let request = admin::CreatePrincipalRequest {
                    name: owner,
                    public_key,
                    roles: vec![role.to_string()],
                    ..Default::default()
                };
                self.meta.create_principal(request).await
            }
            None => {
                let request = admin::RotatePrincipalRequest {
                    name: owner,
                    public_key,
                    lifetime_ms: None,
                };
                self.meta.rotate_principal(request).await
            }
        };
        Credential {
            name: name.to_string(),
            key,
            certificate: Certificate(issued.unwrap().certificate),
            ..self.credential.clone()
        }
    }

    /// A node that others reach only through a proxy, and so only with TLS.
    async fn node(&self, dir: &Path, name: &str) -> (MetaClient, Tamperer) {
        let meta = MetaClient::of(&self.issue(name, Some("node")).await);
        let proxy = Tamperer::start().await;
        let config = NodeConfig {
            smart_dir: "/nonexistent".into(),
            salvage_dir: "/nonexistent".into(),
            memory: cairn_proto::units::ByteSize(64 << 20),
            name: name.to_string(),
            devices: vec![DeviceConfig {
                create_size: Some(ByteSize(512 << 20)),
                ..DeviceConfig::new(dir.join(name))
            }],
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: proxy.address.to_string(),
            meta: meta.clone(),
            domain: FailureDomain {
                host: name.to_string(),
                ..FailureDomain::default()
            },
            metrics_listen: None,
            background: Default::default(),
            limits: Default::default(),
        };
        let node = Node::start(config).await.unwrap();
        proxy.seen().target = Some(node.address());
        tokio::spawn(node.run(pending()));
        (meta, proxy)
    }

    async fn export(&self, socket: &Path) -> (MetaClient, ExportServer) {
        let end = Instant::now() + BOUND;
        while self.meta.status().await.unwrap().devices < 3 {
            assert!(Instant::now() < end, "the devices never registered");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let demo = admin::CreateVolumeRequest {
            name: "demo".to_string(),
            size_bytes: CHUNK_BYTES,
            ..Default::default()
        };
        self.meta.create_volume(demo).await.unwrap();
        let meta = MetaClient::of(&self.issue("holder", Some("hypervisor")).await);
        let config = ExportConfig {
            listen: vec![ListenAddress::Unix(socket.into())],
            ..Default::default()
        };
        (meta.clone(), ExportServer::start(meta, config).await.unwrap())
    }

    async fn revoke(&self, name: &str) {
        let request = admin::RevokePrincipalRequest {
            name: name.to_string(),
            force: true,
        };
        self.meta.revoke_principal(request).await.unwrap();
    }
}

struct Guest {
    nbd: Connection,
    writes: u64,
}

impl Guest {
    /// Writes blocks and reads older ones, without any error, until something has happened and once more.
    fn works_until(&mut self, what: &str, has_happened: impl Fn() -> bool) {
        let began = Instant::now();
        let mut is_over = false;
        while !is_over {
            assert!(began.elapsed() < BOUND, "never happened: {what}");
            is_over = has_happened();
            self.nbd.write(self.writes % 16 * 4096, &[self.writes as u8; 4096]);
            let older = self.writes.saturating_sub(7);
            assert_eq!(self.nbd.read(older % 16 * 4096, 4096), [older as u8; 4096]);
            self.writes += 1;
        }
        println!("{what}: {:?}", began.elapsed());
    }
}

#[test]
fn a_guest_survives_key_rotation_and_tampered_traffic_but_fails_once_its_host_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    let operator = runtime.block_on(Operator::start(dir.path()));
    let socket = dir.path().join("nbd.sock");
    let nodes = ["a", "b", "c"].map(|name| runtime.block_on(operator.node(dir.path(), name)));
    let (holder, _export) = runtime.block_on(operator.export(&socket));
    let nbd = Connection::open(&socket, "demo").unwrap();
    let mut guest = Guest { nbd, writes: 0 };
    let proxy = &nodes[0].1;
    guest.works_until("all nodes are used", || {
        nodes.iter().all(|node| node.1.seen().accepted > 0)
    });

    // After these rotations no first key is valid any more.
    for process in [&holder].into_iter().chain(nodes.iter().map(|node| &node.0)) {
        let old = process.identity().key();
        let name = old.claims.name.clone();
        let before = nodes.each_ref().map(|node| node.1.seen().accepted);
        let new = runtime.block_on(operator.issue(&name, None));
        assert_eq!(process.identity().rotate(&new), Ok(true));
        if name == "holder" {
            let are_new = || {
                nodes
                    .iter()
                    .zip(before)
                    .all(|(node, before)| node.1.seen().accepted > before)
            };
            guest.works_until("the connections are replaced", are_new);
        }
        runtime.block_on(process.status()).unwrap();
        runtime
            .block_on(operator.meta.finish_rotation(admin::FinishRotationRequest { name }))
            .unwrap();
        let is_known = || holder.identity().revoked().contains(&old.fingerprint);
        let own = nodes
            .iter()
            .zip(before)
            .find(|(node, _)| std::ptr::eq(&node.0, process));
        let is_back = || own.is_none_or(|(node, before)| node.1.seen().accepted > before);
        guest.works_until("the old key is revoked", || is_known() && is_back());
    }

    let by = Some(admin::volume_selector::By::Name("demo".to_string()));
    let volume = Some(admin::VolumeSelector { by });
    let size_bytes = 2 * CHUNK_BYTES;
    let grow = admin::ResizeVolumeRequest {
        force: false,
        volume: volume.clone(),
        size_bytes,
    };
    runtime.block_on(operator.meta.resize_volume(grow)).unwrap();
    let mut larger = Connection::open(&socket, "demo").unwrap();
    // These are more than 1024 records.
    (0..5).for_each(|_| larger.write(CHUNK_BYTES, &vec![3; 4 << 20]));
    assert!(larger.read(CHUNK_BYTES, 4 << 20) == vec![3; 4 << 20]);
    guest.works_until("traffic keys are renewed", || proxy.seen().key_updates >= 2);

    for harm in [Harm::Replay, Harm::Reorder, Harm::Omit, Harm::Cut, Harm::Flip] {
        for is_up in [true, false] {
            let before = proxy.seen().noticed;
            proxy.seen().order = Some((harm, is_up));
            guest.works_until(&format!("{harm:?} is noticed"), || proxy.seen().noticed > before);
        }
    }
    assert!(nodes.iter().all(|node| !node.1.seen().has_plaintext));
    let shown = runtime.block_on(operator.meta.get_volume(volume.into()));
    assert_eq!(shown.unwrap().generation, 1);

    let open = || {
        let seen = proxy.seen();
        seen.accepted - seen.closed
    };
    guest.works_until("the node is used again", || open() > 0);
    runtime.block_on(operator.revoke("a"));
    guest.works_until("everybody leaves a revoked node", || open() == 0);
    runtime.block_on(operator.revoke("holder"));
    let began = Instant::now();
    while guest.nbd.try_write(0, &[1; 4096]).unwrap().is_ok() {
        assert!(began.elapsed() < BOUND, "a revoked holder still writes");
    }
    println!("a revoked holder gets errors: {:?}", began.elapsed());
    assert_eq!(guest.nbd.try_read(0, 4096).unwrap(), Err(EIO));
}
