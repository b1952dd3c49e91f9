//! Sessions that share a connection, with a stand-in for the node.

use cairn_proto::frame::ChannelId;
use cairn_proto::message::Credit;

use super::*;

/// Each session is with another device.
pub(super) fn connect(world: &Rig, conn: u64, node: &TcpListener) {
    let mut action = connect_action(conn, &[node.local_addr().unwrap().to_string()]);
    if let Action::Connect { device, .. } = &mut action {
        device.uuid.0[0] = conn as u8;
    }
    world.act(action);
}

pub(super) fn send(world: &Rig, conn: u64, number: u64, message: Message) {
    let to = vec![ConnId(conn)].into();
    let envelope = Envelope::new(Correlation(number), message);
    world.act(Action::Send { to, envelope });
}

pub(super) fn say(stream: &mut impl Write, channel: u32, message: Message) {
    let frame = Envelope::new(Correlation(0), message)
        .encode()
        .on_channel(ChannelId(channel));
    stream.write_all(&frame.head).unwrap();
}

/// Two sessions, of which the second waits for the node's first frame.
fn pair() -> (Rig, TcpListener, impl Read + Write) {
    let world = start();
    let node = TcpListener::bind("127.0.0.1:0").unwrap();
    connect(&world, 0, &node);
    connect(&world, 1, &node);
    let mut stream = tls::accept(&node);
    world.wait_for_event("connected 0");
    send(&world, 0, 0, Message::Ping(Empty));
    receive_frame(&mut stream);
    assert_eq!(world.count("connected 1"), 0);
    (world, node, stream)
}

#[test]
fn channel_without_credit_blocks_and_closes_independently() {
    let (world, _node, mut stream) = pair();
    say(&mut stream, 0, Message::Credit(Credit { bytes: 0 }));
    world.wait_for_event("connected 1");
    (1..=4).for_each(|number| send(&world, 0, number, write(256)));
    send(&world, 1, 5, write(256));
    assert_eq!([(); 3].map(|()| receive_frame(&mut stream).correlation.0), [1, 2, 5]);
    say(&mut stream, 0, Message::Credit(Credit { bytes: 1 << 20 }));
    assert_eq!(receive_frame(&mut stream).correlation.0, 3);
    say(&mut stream, 0, Message::Close(Empty));
    world.wait_for_event("disconnected 0 refused=false");
    send(&world, 1, 6, write(1));
    assert_eq!(receive_frame(&mut stream).correlation.0, 6);
    drop(stream);
    world.wait_for_event("disconnected 1 refused=false");
}

#[test]
fn session_opens_its_own_connection_if_sharing_is_unsupported_or_first_session_closes() {
    for gives_up in [false, true] {
        let (world, node, mut stream) = pair();
        match gives_up {
            true => world.act(Action::Disconnect { conn: ConnId(0) }),
            false => say(&mut stream, 0, Message::Pong(Empty)),
        }
        let _own = tls::accept(&node);
        world.wait_for_event("connected 1");
    }
}

#[test]
fn connection_with_an_unconfirmed_channel_is_not_reused_for_new_channels() {
    let (world, node, mut stream) = pair();
    say(&mut stream, 0, Message::Credit(Credit { bytes: 0 }));
    world.wait_for_event("connected 1");
    send(&world, 1, 1, Message::Ping(Empty));
    world.act(Action::Disconnect { conn: ConnId(1) });
    connect(&world, 2, &node);
    let _fresh = tls::accept(&node);
    world.wait_for_event("connected 2");
}
