//! Who gets past the handshake, and what unauthenticated peers can hold.

use cairn_trust::limits::{UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_PER_ADDRESS_MAX};
use cairn_trust::{Authority, Claims};

use super::*;

for_each_engine!(
    async:
    wrong_certificates_stolen_capabilities_and_revoked_keys_are_rejected_with_message,
    unauthenticated_peers_have_connection_byte_and_time_limits,
);

fn member(key: &ClusterKey, claims: &Claims) -> Identity {
    Identity::new(&Authority::new(CLUSTER, key).issue(claims, &[]))
}

#[track_caller]
fn assert_refused(answer: &Message, words: &str) {
    let is_it = |failed: &Failed| failed.kind == FailureKind::Unauthorized && failed.message.contains(words);
    assert!(matches!(answer, Message::Failed(failed) if is_it(failed)), "{answer:?}");
}

async fn wrong_certificates_stolen_capabilities_and_revoked_keys_are_rejected_with_message(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let config = config_with(engine, dir.path(), &meta.address);
    let node = config.meta.identity().clone();
    let served = Served::start(config).await;
    let whom = meta.whom().await;
    let mut holder = Client::attached(served.address, whom, 1);

    let claims = Claims::new("h", &[Role::Hypervisor]);
    let other = member(&KEY, &claims);
    let mut thief = Client::connect_as(served.address, &other);
    assert!(matches!(thief.hello(whom), Message::Hello(_)));
    let capability = whom.capability(2);
    assert_refused(
        &thief.ask(Message::Seal(Seal::new(capability))),
        "the access token was issued to another client",
    );
    node.revoke([other.key().fingerprint]);
    assert!(thief.is_closed());

    let expired = Claims {
        expires_unix_s: Some(86_400),
        ..claims.clone()
    };
    let revoked = format!("`h` (key {}) is unknown to this cluster", other.key().fingerprint);
    for (who, words) in [
        (other, revoked.as_str()),
        (member(&ClusterKey([1; 32]), &claims), "is not signed by this cluster"),
        (member(&KEY, &expired), "expired on"),
        (member(&KEY, &Claims::new("g", &[Role::Guest])), "is a guest"),
    ] {
        let mut client = Client::connect_as(served.address, &who);
        assert_refused(&client.receive().message, words);
        assert!(client.is_closed());
    }
    assert!(matches!(holder.write(1, 1, range(0, 4), 4), Message::Durable(_)));
    let mut local = Client::connect_locally(served.address).attach(whom, 1);
    node.revoke([HOST.key().fingerprint]);
    assert!(local.is_closed() && holder.is_closed());
    served.running.stop().await;
    meta.running.stop().await;
}

async fn unauthenticated_peers_have_connection_byte_and_time_limits(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let mut config = config_with(engine, dir.path(), &meta.address);
    config.metrics_listen = Some(cairn_http::HttpPort::new("127.0.0.1:0".parse().unwrap(), None).unwrap());
    let node = Node::start(config).await.unwrap();
    let address = node.address();
    let metrics = node.metrics_address().unwrap();
    let running = Running::spawn(|stopped| node.run(until(stopped)));
    let whom = meta.whom().await;
    let mut plain = Client::without_tls(address);
    let mut endless = Client::without_tls(address);
    plain.send(Message::Ping(Empty));
    // The start of a record of 16 KiB.
    let record = [&[0x16, 3, 1, 0x40, 0][..], &[1; UNAUTHENTICATED_BYTES_MAX]].concat();
    endless.stream.write_all(&record).unwrap();
    assert!(plain.is_closed() && endless.is_closed());
    let mut idle: Vec<_> = (0..UNAUTHENTICATED_PER_ADDRESS_MAX)
        .map(|_| Client::without_tls(address))
        .collect();
    let mut holder = Client::attached(address, whom, 1);
    assert!(idle.iter_mut().all(Client::is_closed));
    assert!(matches!(holder.write(1, 1, range(0, 4), 4), Message::Durable(_)));
    let mut expected = vec![("bad-handshake", 2), ("displaced", 1), ("no-handshake", idle.len() - 1)];
    if rustix::process::geteuid().is_root() {
        let as_nobody = std::thread::spawn(move || {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).unwrap();
            let socket = UnixStream::connect_addr(&socket_names(address)[0]).unwrap();
            assert!(cairn_wire::local::check_same_user(&socket).is_err());
            assert!(Client::over(socket).is_closed());
        });
        as_nobody.join().unwrap();
        expected.push(("other-user", 1));
    } else {
        cairn_testkit::tools::skip_part("only root can connect as another user");
    }
    let mut scrape = TcpStream::connect(metrics).unwrap();
    let mut text = String::new();
    scrape
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .unwrap();
    scrape.read_to_string(&mut text).unwrap();
    for (why, count) in expected {
        let line = format!(
            "closed_total{{device=\"{}\",why=\"{why}\"}} {count}\n",
            whom.device.uuid
        );
        assert!(text.contains(&line), "{line} is not in {text}");
    }
    running.stop().await;
    meta.running.stop().await;
}
