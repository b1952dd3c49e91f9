//! A client's grants of write access, and the moments between a grant and its key, step by step.

use std::sync::Arc;

use cairn_api::{MetaClient, admin, internal};
use cairn_client::core::api::{MetaCall, MetaError};
use cairn_client::driver::testing::MetaCaller;
use cairn_client::keys::{Kek, KekSource, Keks, VolumeKey};
use cairn_client::volume::crypt::Draft;
use cairn_proto::ids::{ClientId, Generation, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_trust::Role::{Hypervisor, Meta, Node, Operator};
use tokio::net::TcpListener;

const ID: VolumeId = VolumeId(1);
const SELECTOR: Option<admin::VolumeSelector> = Some(admin::VolumeSelector {
    by: Some(admin::volume_selector::By::Id(ID.0)),
});

/// One encrypted volume without a key, and two hosts with credentials of their own.
struct Cluster {
    hosts: [MetaClient; 2],
    keys: Keks,
    _dir: tempfile::TempDir,
}

impl Cluster {
    async fn start() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listen = listener.local_addr().unwrap();
        let mut bootstrap = cairn_meta_server::Bootstrap::new(1, &listen.to_string()).unwrap();
        let credential = bootstrap.principal("h0", &[Meta, Node, Operator], &[]).unwrap();
        let hosts = [&credential, &bootstrap.principal("h1", &[Hypervisor], &[]).unwrap()].map(MetaClient::of);
        bootstrap.store(&dir.path().join("meta")).unwrap();
        let config = crate::meta_config(dir.path(), listen, credential);
        tokio::spawn(cairn_meta_server::run_on(listener, config, std::future::pending()));
        let node = internal::RegisterNodeRequest {
            name: "h0".to_string(),
            run_id: vec![1; 16],
            devices: vec![internal::RegisterDevice {
                id: Some(internal::DeviceId {
                    uuid: vec![1; 16],
                    incarnation: 1,
                }),
                addresses: vec!["127.0.0.1:1".to_string()],
                capacity_bytes: 1 << 40,
                ..Default::default()
            }],
            feature_level: cairn_proto::level::FEATURE_LEVEL.0,
            ..Default::default()
        };
        hosts[0].register_node(node).await.unwrap();
        let volume = admin::CreateVolumeRequest {
            name: "v".to_string(),
            size_bytes: 1 << 20,
            replicas: 1,
            kek: Some("a".to_string()),
            ..Default::default()
        };
        hosts[0].create_volume(volume).await.unwrap();
        let keys = Keks::from_iter(["a", "b"].map(|name| (name, KekSource::Given(Kek(cairn_trust::random())))));
        Cluster { hosts, keys, _dir: dir }
    }

    /// A host that has opened the volume.
    async fn host(&self, number: u8) -> (MetaCaller, Arc<Draft>) {
        let meta = &self.hosts[usize::from(number)];
        let host = MetaCaller::new(meta, ClientId([number; 16]), self.keys.clone());
        let draft = host.draft(ID, "v", "a").await;
        (host, draft)
    }
}

async fn attach(host: &MetaCaller) -> Generation {
    let request = internal::AttachRequest {
        volume: SELECTOR,
        client_id: host.client().0.to_vec(),
        force: true,
        ..Default::default()
    };
    Generation::new(host.meta().attach(request).await.unwrap().generation).unwrap()
}

/// Equal for equal keys.
fn sample(key: &VolumeKey) -> Vec<u8> {
    let mut out = [0; BLOCK_BYTES];
    key.encrypt(0, &[0; BLOCK_BYTES], &mut out);
    out[..16].to_vec()
}

#[tokio::test]
async fn holder_gets_same_key_after_lost_response_even_across_rekey() {
    let cluster = Cluster::start().await;
    let (host, draft) = cluster.host(1).await;
    for rekey in [false, false, true] {
        if rekey {
            cluster.keys.rekey(&cluster.hosts[0], ID, "b").await.unwrap();
        }
        // The host forgets each result, and begins again with a new grant.
        let key = host.granted(ID, draft.clone(), attach(&host).await).await.unwrap();
        assert_eq!(sample(&key), sample(&draft.key));
    }
}

#[tokio::test]
async fn holder_superseded_before_its_key_is_stored_gets_no_key() {
    let cluster = Cluster::start().await;
    let (slow, slow_draft) = cluster.host(1).await;
    let (fast, fast_draft) = cluster.host(0).await;
    let first = attach(&slow).await;
    let second = attach(&slow).await;
    let by_itself = slow.granted(ID, slow_draft.clone(), first).await;
    assert!(matches!(by_itself, Err(MetaError::Unreachable(_))), "{by_itself:?}");
    let third = attach(&fast).await;
    assert_eq!(
        slow.granted(ID, slow_draft.clone(), second).await,
        Err(MetaError::Superseded(third))
    );
    fast.granted(ID, fast_draft.clone(), third).await.unwrap();
    let key = slow.granted(ID, slow_draft.clone(), attach(&slow).await).await.unwrap();
    assert_eq!(sample(&key), sample(&fast_draft.key));

    // A holder that has lost its KEK gives the volume back.
    let keyless = MetaCaller::new(slow.meta(), slow.client(), Keks::default());
    let refused = keyless.granted(ID, slow_draft, attach(&keyless).await).await;
    assert!(matches!(refused, Err(MetaError::KeyUnavailable(_))), "{refused:?}");
    assert_eq!(fast.meta().get_volume(SELECTOR.into()).await.unwrap().attachment, None);
}

#[tokio::test]
async fn queued_attach_is_skipped_once_superseded_or_after_the_volume_is_closed() {
    let cluster = Cluster::start().await;
    let mut host = MetaCaller::new(&cluster.hosts[0], ClientId([1; 16]), Keks::default());
    let described = host.open(ID).await;
    let questions = [
        MetaCall::AttachFree,
        MetaCall::AttachFor(described.turn, None),
        MetaCall::Refresh,
    ];
    let [probe, guest, _] = questions.map(|question| host.queue(ID, question));
    assert!(host.execute(&guest).await);
    assert!(!host.execute(&probe).await);
    host.close();
    assert!(!host.execute(&guest).await);
    assert_eq!(host.meta().get_volume(SELECTOR.into()).await.unwrap().generation, 1);
}
