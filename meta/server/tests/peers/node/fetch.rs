//! One device reads from another over real sockets.

use std::net::TcpListener;
use std::sync::Arc;

use cairn_proto::card::DeviceCard;

use super::*;

for_each_engine!(
    async:
    device_fetches_missing_blocks_from_peer,
    fetch_does_not_wait_for_absent_or_unresponsive_device,
    garbage_from_peer_device_closes_only_its_connection,
);

/// A node with two devices, and who they are.
pub(super) struct Pair {
    meta: Meta,
    running: Running<NodeError>,
    pub(super) address: SocketAddr,
    pub(super) whom: Vec<Whom>,
}

impl Pair {
    pub(super) async fn start(engine: IoEngineSetting, dir: &Path, change: impl FnOnce(&mut NodeConfig)) -> Pair {
        let meta = Meta::start(dir).await;
        let mut config = config_with(engine, dir, &meta.address);
        config.devices.push(DeviceConfig {
            create_size: Some(ByteSize(256 << 20)),
            ..DeviceConfig::new(dir.join("other"))
        });
        change(&mut config);
        let node = Node::start(config).await.unwrap();
        let address = node.address();
        let running = Running::spawn(|stopped| node.run(until(stopped)));
        let cluster = meta.whom().await.cluster;
        let devices = wait_devices(&meta, 2).await;
        let whom = devices.iter().map(|id| {
            assert_eq!(id.addresses, [address.to_string()]);
            let device = DeviceId {
                uuid: id.uuid.parse().unwrap(),
                incarnation: Incarnation(id.incarnation),
            };
            Whom { cluster, device }
        });
        let whom = whom.collect();
        Pair {
            meta,
            running,
            address,
            whom,
        }
    }

    fn attached(&self, index: usize) -> Client {
        Client::attached(self.address, self.whom[index], 1)
    }

    /// A card of the first device, with any address.
    fn card(&self, address: &str) -> Arc<DeviceCard> {
        let Whom { cluster, device } = self.whom[0];
        DeviceCard::sign(&KEY.root(), cluster, device, &[HOST.key().fingerprint], address).into()
    }

    /// Read from the first device, what the second is asked for.
    fn fetch(&self, recovered: CommitSeq, range: BlockRange) -> Fetch {
        Fetch {
            expected: Vec::new(),
            holder: holder(1),
            group: GroupIndex(0),
            layer: Layer(0),
            range,
            source: CopySource::Resync,
            from: self.card(&self.address.to_string()),
            recovered,
            commit: recovered,
            capability: self.whom[0].capability(1).into(),
            table: cairn_proto::ids::TableNumber(0),
        }
    }

    /// What the first device's hello says that it has recovered.
    fn recovered(&self) -> CommitSeq {
        let mut client = Client::connect(self.address);
        let answer = client.hello(self.whom[0]);
        let Message::Hello(hello) = answer else {
            panic!("{answer:?}")
        };
        assert_eq!(hello.features & features::FETCH, features::FETCH);
        hello.start.recovered
    }

    pub(super) async fn stop(self) {
        self.running.stop().await;
        self.meta.running.stop().await;
    }
}

async fn wait_devices(meta: &Meta, count: usize) -> Vec<admin::Device> {
    for _ in 0..1200 {
        let answer = meta.client().list_devices(admin::ListDevicesRequest::default()).await;
        if let Ok(answer) = answer
            && answer.devices.len() == count
            && answer
                .devices
                .iter()
                .all(|device| device.state() == cairn_api::admin::State::Up)
        {
            return answer.devices;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("{count} devices were not registered within a minute");
}

fn kind(message: &Message) -> Option<FailureKind> {
    match message {
        Message::Failed(failed) => Some(failed.kind),
        _ => None,
    }
}

async fn device_fetches_missing_blocks_from_peer(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(engine, dir.path(), |_| ()).await;
    let mut source = pair.attached(0);
    for (seq, start, fill) in [(1, 0, 1), (2, 256, 2), (3, 700, 3)] {
        assert!(matches!(
            source.write(1, seq, range(start, 256), fill),
            Message::Durable(_)
        ));
    }
    let mut target = pair.attached(1);
    let recovered = pair.recovered();
    // More than go at a time.
    for i in 0..20 {
        target.send(Message::Fetch(pair.fetch(recovered, range(i * 48, 48))));
    }
    for _ in 0..20 {
        let answer = target.receive().message;
        assert!(matches!(answer, Message::Durable(_)), "{answer:?}");
    }
    assert_eq!(target.read(1, range(0, 256)), [1; 256]);
    assert_eq!(target.read(1, range(256, 256)), [2; 256]);
    assert_eq!(
        target.read(1, range(600, 256)),
        [3; 156],
        "what was never written is no data"
    );
    // The holder is superseded at the source: that one gives nothing any more.
    let mut newer = Client::attached(pair.address, pair.whom[0], 2);
    let answer = target.ask(Message::Fetch(pair.fetch(recovered, range(0, 8))));
    assert_eq!(kind(&answer), Some(FailureKind::NotFetched), "{answer:?}");
    assert_eq!(newer.read(2, range(0, 1)), [1]);
    pair.stop().await;
}

async fn fetch_does_not_wait_for_absent_or_unresponsive_device(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(engine, dir.path(), |config| {
        config.limits.host.fetch_connect_timeout = Duration::from_millis(300);
        config.limits.host.fetch_timeout = Duration::from_millis(600);
    })
    .await;
    let mut target = pair.attached(1);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let closed = cairn_testkit::addresses::unused();
    let at = |address: String| {
        Message::Fetch(Fetch {
            from: pair.card(&address),
            ..pair.fetch(CommitSeq(0), range(0, 8))
        })
    };
    for address in [
        closed.to_string(),
        silent.local_addr().unwrap().to_string(),
        "no address at all".to_string(),
    ] {
        let answer = target.ask(at(address.clone()));
        assert_eq!(
            kind(&answer),
            Some(FailureKind::PeerUnreachable),
            "{address}: {answer:?}"
        );
    }
    // The right device, whose card names another key. Then the right key, and a device that the node does not have.
    for (device, key) in [
        (pair.whom[0].device, cairn_proto::keys::Fingerprint([1; 32])),
        (DeviceId::default(), HOST.key().fingerprint),
    ] {
        let from = DeviceCard::sign(&KEY.root(), CLUSTER, device, &[key], &pair.address.to_string()).into();
        let answer = target.ask(Message::Fetch(Fetch {
            from,
            ..pair.fetch(pair.recovered(), range(0, 8))
        }));
        assert_eq!(kind(&answer), Some(FailureKind::PeerUnreachable), "{answer:?}");
    }
    // Whatever it has waited for, it serves on.
    assert!(matches!(target.write(1, 1, range(0, 4), 4), Message::Durable(_)));
    assert_eq!(target.read(1, range(0, 4)), [4; 4]);
    pair.stop().await;
}

async fn garbage_from_peer_device_closes_only_its_connection(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(engine, dir.path(), |_| ()).await;
    let mut target = pair.attached(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let garbage = std::thread::spawn(move || {
        let session = cairn_trust::rustls::ServerConnection::new(cairn_trust::tls::server_config(&HOST.key()).into());
        let mut stream = StreamOwned::new(session.unwrap(), listener.accept().unwrap().0);
        stream.write_all(&[0x55; 4096]).unwrap();
        // Until the other side has had enough.
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
    });
    let fetch = Fetch {
        from: pair.card(&address),
        ..pair.fetch(CommitSeq(0), range(0, 8))
    };
    let answer = target.ask(Message::Fetch(fetch));
    assert_eq!(kind(&answer), Some(FailureKind::PeerUnreachable), "{answer:?}");
    garbage.join().unwrap();
    assert!(matches!(target.write(1, 1, range(0, 4), 4), Message::Durable(_)));
    pair.stop().await;
}
