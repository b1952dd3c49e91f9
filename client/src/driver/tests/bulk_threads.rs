//! Bulk sessions over TLS, whose sockets belong to bulk threads.

use std::net::TcpStream;

use cairn_trust::rustls::{ServerConnection, StreamOwned};

use super::*;
use crate::driver::limits::BULK_THREADS_MAX;

/// Connects `conn` to a node of its own, and returns the node's end.
fn connect(world: &Rig, conn: u64) -> StreamOwned<ServerConnection, TcpStream> {
    let node = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut action = connect_action(conn, &[node.local_addr().unwrap().to_string()]);
    if let Action::Connect { is_bulk, .. } = &mut action {
        *is_bulk = true;
    }
    world.act(action);
    let mut stream = tls::accept(&node);
    assert_eq!(receive_frame(&mut stream).message, Message::Bulk(Empty));
    world.wait_for_event(&format!("connected {conn}"));
    stream
}

/// Returns frame `number` of a stream in which long and short frames alternate.
fn frame(number: u64) -> Envelope {
    Envelope::new(Correlation(number), write([256, 1, 32, 31, 2][number as usize % 5]))
}

fn send(world: &Rig, to: impl IntoIterator<Item = u64>, envelope: Envelope) {
    let to = to.into_iter().map(ConnId).collect();
    world.act(Action::Send { to, envelope });
}

fn bytes_of(envelope: &Envelope) -> Vec<u8> {
    let encoded = envelope.encode();
    [&[encoded.head][..], &encoded.data].concat().concat()
}

#[test]
fn long_and_short_frames_keep_their_order_in_both_directions() {
    let world = start();
    let mut stream = connect(&world, 0);
    let count = 40;
    (0..count).for_each(|number| send(&world, [0], frame(number)));
    for number in 0..count {
        assert!(receive_frame(&mut stream) == frame(number), "frame {number}");
        stream.write_all(&bytes_of(&frame(number))).unwrap();
    }
    stream.flush().unwrap();
    wait("all frames", || world.shared().frames.len() as u64 == count);
    for (number, (_, envelope)) in (0..).zip(&world.shared().frames) {
        assert!(*envelope == frame(number), "frame {number}");
    }
}

#[test]
fn stalled_nodes_do_not_block_bulk_threads() {
    let world = start();
    let last = BULK_THREADS_MAX as u64;
    let mut streams: Vec<_> = (0..=last).map(|conn| connect(&world, conn)).collect();
    let mut healthy = streams.pop().unwrap();
    for stream in &mut streams {
        stream.write_all(&bytes_of(&frame(0))[..600 << 10]).unwrap();
    }
    // More than the buffers of a socket hold.
    let numbers = (0..16).map(|index| index * 5);
    numbers.clone().for_each(|number| send(&world, 0..=last, frame(number)));
    for number in numbers {
        assert!(receive_frame(&mut healthy) == frame(number), "frame {number}");
    }
}

#[test]
fn closing_a_connection_during_long_frames_does_not_affect_later_connections() {
    let world = start();
    for conn in 0..8 {
        let mut stream = connect(&world, conn);
        (0..3).for_each(|_| send(&world, [conn], frame(0)));
        assert!(receive_frame(&mut stream) == frame(0));
        world.act(Action::Disconnect { conn: ConnId(conn) });
        let end = std::io::copy(&mut stream, &mut std::io::sink()).unwrap_err();
        assert_eq!(end.kind(), std::io::ErrorKind::UnexpectedEof);
    }
}

#[test]
fn a_forged_record_in_a_long_frame_ends_the_connection() {
    let world = start();
    let mut stream = connect(&world, 0);
    stream.conn.set_buffer_limit(None);
    stream.conn.writer().write_all(&bytes_of(&frame(0))).unwrap();
    let mut records = Vec::new();
    while stream.conn.wants_write() {
        stream.conn.write_tls(&mut records).unwrap();
    }
    records[700 << 10] ^= 1;
    // The driver may close the connection before all bytes are written.
    let _ = stream.sock.write_all(&records);
    world.wait_for_event("disconnected 0 refused=false");
    assert!(world.shared().frames.is_empty());
}
