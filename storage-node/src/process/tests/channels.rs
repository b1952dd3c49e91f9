//! Two devices behind one connection.

use super::fetch::Pair;
use super::*;

for_each_engine!(
    async:
    each_channel_has_its_own_device_its_own_rights_and_its_own_end,
    a_full_backlog_ends_only_the_channel_that_adds_to_it,
    requests_that_wait_for_memory_or_for_their_reader_are_all_answered,
    the_only_device_of_a_node_serves_the_connection_itself,
    a_thread_that_hangs_or_dies_holds_up_no_other_device_and_gets_only_a_window,
);

fn fails(answer: &Message, kind: FailureKind) -> bool {
    matches!(answer, Message::Failed(failed) if failed.kind == kind)
}

async fn each_channel_has_its_own_device_its_own_rights_and_its_own_end(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(engine, dir.path(), |_| ()).await;
    let mut client = shared(pair.address, &pair.whom);
    for channel in [0, 1] {
        assert!(matches!(
            client.on(channel).write(1, 1, range(0, 1), 7 + channel as u8),
            Message::Durable(_)
        ));
    }
    let absent = Whom {
        device: DeviceId::default(),
        ..pair.whom[0]
    };
    assert!(fails(&client.on(2).hello(absent), FailureKind::WrongDevice));
    assert_eq!(client.receive().message, Message::Close(Empty));
    assert_eq!(client.on(0).read(1, range(0, 1)), [7]);
    client.send(Message::Pong(Empty));
    assert_eq!(
        client.receive().message,
        Message::Close(Empty),
        "the device ends who speaks out of turn"
    );
    assert_eq!(client.on(1).read(1, range(0, 1)), [8]);

    assert!(matches!(client.on(3).hello(pair.whom[1]), Message::Hello(_)));
    let answer = client.ask(Message::Confirm(Confirm { holder: holder(1) }));
    assert!(
        fails(&answer, FailureKind::NotSealed),
        "the seal was on another channel: {answer:?}"
    );
    client.send(write(1, 2, range(0, 1), 9));
    assert!(client.is_closed());
    pair.stop().await;
}

async fn a_full_backlog_ends_only_the_channel_that_adds_to_it(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(engine, dir.path(), |config| {
        config.limits.driver.backlog_bytes = 512 << 10
    })
    .await;
    let mut client = shared(pair.address, &pair.whom);
    client.on(0).send(write(1, 1, range(0, 256), 7));
    assert_eq!(client.receive().message, Message::Close(Empty));
    assert!(matches!(client.on(1).write(1, 1, range(0, 1), 7), Message::Durable(_)));
    pair.stop().await;
}

async fn requests_that_wait_for_memory_or_for_their_reader_are_all_answered(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let pair = Pair::start(engine, dir.path(), |config| {
        config.limits.driver.receive_bytes = BLOCK_BYTES
    })
    .await;
    let mut client = shared(pair.address, &pair.whom);
    (0..16).for_each(|at| client.send(write(1, u64::from(at) + 1, range(16 * at, 16), 7)));
    assert!((0..16).all(|_| matches!(client.receive().message, Message::Durable(_))));
    let read = Message::Read(cairn_proto::message::Read {
        holder: holder(1),
        group: GroupIndex(0),
        layer: Layer(0),
        range: range(0, 256),
        blocks: Blocks::Visible,
    });
    (0..64).for_each(|_| client.send(read.clone()));
    assert!((0..64).all(|_| matches!(client.receive().message, Message::ReadAnswer(_))));
    pair.stop().await;
}

async fn the_only_device_of_a_node_serves_the_connection_itself(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let meta = Meta::start(dir.path()).await;
    let served = Served::start(config_with(engine, dir.path(), &meta.address)).await;
    let whom = meta.whom().await;
    let mut client = Client::connect(served.address);
    client.send(hello(whom, features::CHANNELS));
    assert!(
        matches!(client.receive_any().1.message, Message::Hello(_)),
        "a relay begins with a credit"
    );
    client.on(1).send(Message::Ping(Empty));
    assert!(client.is_closed());
    served.running.stop().await;
    meta.running.stop().await;
}

async fn a_thread_that_hangs_or_dies_holds_up_no_other_device_and_gets_only_a_window(engine: IoEngineSetting) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config_with(engine, dir.path(), "127.0.0.1:1");
    config.limits.driver.receive_bytes = 1 << 20;
    config.devices.push(DeviceConfig {
        path: dir.path().join("second"),
        ..config.devices[0].clone()
    });
    let mut node = Node::start(config).await.unwrap();
    let mut whom = Vec::new();
    let mut threads = Vec::new();
    for mut device in std::mem::take(&mut node.devices) {
        device.start(&node.config, &node.port);
        let Phase::Opening(thread, opened) = device.phase else {
            panic!("it has no thread")
        };
        whom.push(Whom {
            cluster: CLUSTER,
            device: opened.await.unwrap().identity.device,
        });
        threads.push(thread);
    }
    node.port.serve(2);
    let [mut client, mut flooder] = [(); 2].map(|()| shared(node.address(), &whom));

    let hold = threads[0].hang();
    (1..=3).for_each(|seq| flooder.on(0).send(write(1, seq, range(256, 256), 6)));
    assert!(flooder.is_closed());
    (4..=5).for_each(|seq| client.on(0).send(write(1, seq, range(0, 256), 7)));
    assert!((1..=8).all(|seq| matches!(client.on(1).write(1, seq, range(0, 256), 8), Message::Durable(_))));
    drop(hold);
    assert!((4..=5).all(|_| matches!(client.on(0).receive().message, Message::Durable(_))));

    threads[0].panic();
    assert_eq!(client.receive().message, Message::Close(Empty));
    assert_eq!(client.on(1).read(1, range(0, 1)), [8]);
}
