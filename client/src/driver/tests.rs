//! The driver with stand-ins for the core and for meta. `cairn-export` has the tests with guests.

mod bulk_threads;
mod channels;
mod dedicated;
mod jobs;
mod lanes;
mod network_threads;
mod programs;
mod tls;

use std::io::{Read, Write};
use std::net::TcpListener;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::checksum::Checksum;
use cairn_proto::frame::FrameHeader;
use cairn_proto::ids::{Correlation, DeviceId};
use cairn_proto::limits::{BLOCK_BYTES, FRAME_HEADER_BYTES};
use cairn_proto::message::{Empty, Envelope, Message, Purpose};
use cairn_proto::units::{BlockRange, ByteSize};
use cairn_wire::local::listen_local;

use super::testing::{BOUND, HOST, Rig, SIZE, wait};
use super::*;
use crate::core::api::ConnId;
use crate::volume::api::VolumeError;

fn start() -> Rig {
    Rig::start(HOST.clone(), &Settings::default(), Vec::new())
}

fn connect_action(conn: u64, addresses: &[String]) -> Action {
    Action::Connect {
        conn: ConnId(conn),
        device: DeviceId::default(),
        purpose: Purpose::Guest,
        addresses: addresses.to_vec(),
        keys: vec![HOST.key().fingerprint],
        own_key: None,
        is_bulk: false,
    }
}

/// A write of so many blocks.
fn write(blocks: u32) -> Message {
    use cairn_proto::ids::*;
    use cairn_proto::message::*;

    let volume = VolumeId(7);
    let generation = Generation::new(3).unwrap();
    let bytes = BlockBuf::copied_from(&vec![blocks as u8; blocks as usize * BLOCK_BYTES]).freeze();
    let checksums = vec![Checksum(5); blocks as usize].into();
    Message::Write(Write {
        holder: Holder { volume, generation },
        group: GroupIndex(0),
        layer: Layer(0),
        range: BlockRange::new(ChunkIndex(1), 9, blocks).unwrap(),
        version: Version::new(generation, Seq::new(1).unwrap()),
        stable: Version::ZERO,
        data: WriteData::Data { bytes, checksums },
        purpose: WritePurpose::Guest,
    })
}

/// Returns the next frame, other than a request for a bulk lane. Without an offer, long frames stay on the main lane.
fn receive_frame(stream: &mut impl Read) -> Envelope {
    let mut frames = std::iter::repeat_with(|| receive_any_frame(stream));
    frames
        .find(|it| !matches!(it.message, Message::LaneRequest(_)))
        .unwrap()
}

fn receive_any_frame(stream: &mut impl Read) -> Envelope {
    let mut head = vec![0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut head).unwrap();
    let header = FrameHeader::decode(head.first_chunk().unwrap()).unwrap();
    head.resize(FRAME_HEADER_BYTES + header.control_bytes as usize, 0);
    stream.read_exact(&mut head[FRAME_HEADER_BYTES..]).unwrap();
    let mut data = vec![0; header.data_bytes as usize];
    stream.read_exact(&mut data).unwrap();
    Envelope::decode(&header, &head, data.into()).unwrap()
}

#[test]
fn frames_round_trip_to_every_device() {
    let world = start();
    let nodes = [0, 1].map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    // An address where nobody listens comes first.
    let dead = cairn_testkit::addresses::unused().to_string();
    let mut streams = Vec::new();
    for (conn, node) in nodes.iter().enumerate() {
        world.act(connect_action(
            conn as u64,
            &[dead.clone(), node.local_addr().unwrap().to_string()],
        ));
        streams.push(tls::accept(node));
        world.wait_for_event(&format!("connected {conn}"));
    }
    let write = write(256);
    let to = vec![ConnId(0), ConnId(1)];
    for number in 0..20 {
        let envelope = Envelope::new(Correlation(number), write.clone());
        world.act(Action::Send {
            to: to.clone().into(),
            envelope,
        });
    }
    for stream in &mut streams {
        for number in 0..20 {
            let envelope = receive_frame(stream);
            assert_eq!(envelope.correlation, Correlation(number));
            assert!(envelope.message == write);
            // Back it goes, frames with data and without in turn.
            let encoded = envelope.encode();
            let pong = Envelope::new(Correlation(number), Message::Pong(Empty)).encode();
            let all = [&[encoded.head][..], &encoded.data, &[pong.head]].concat().concat();
            stream.write_all(&all).unwrap();
        }
    }
    wait("all frames", || world.shared().frames.len() == 80);
    let frames: Vec<_> = world
        .shared()
        .frames
        .iter()
        .filter(|(conn, _)| *conn == ConnId(1))
        .cloned()
        .collect();
    for (index, (_, envelope)) in frames.iter().enumerate() {
        assert_eq!(envelope.correlation, Correlation(index as u64 / 2));
        assert_eq!(envelope.message == write, index % 2 == 0);
    }
    // What the core closes is closed; what the node closes is told.
    world.act(Action::Disconnect { conn: ConnId(0) });
    assert_eq!(
        streams[0].read(&mut [0; 1]).unwrap_err().kind(),
        std::io::ErrorKind::UnexpectedEof
    );
    streams.pop();
    world.wait_for_event("disconnected 1 refused=false");
    // It is reached again, a moment later.
    world.act(connect_action(7, &[nodes[1].local_addr().unwrap().to_string()]));
    let _again = tls::accept(&nodes[1]);
    world.wait_for_event("connected 7");
    assert_eq!(world.count("disconnected 0 refused=false"), 0);
}

#[test]
fn a_device_on_this_machine_is_reached_over_its_unix_socket() {
    let world = start();
    let node = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = node.local_addr().unwrap();
    let local = listen_local(address).unwrap();
    world.act(connect_action(1, &[address.to_string()]));
    world.wait_for_event("connected 1");
    local.set_nonblocking(true).unwrap();
    let mut stream = local.accept().expect("it has come over the Unix socket").0;
    stream.set_nonblocking(false).unwrap();
    let write = write(256);
    for number in 0..8 {
        let envelope = Envelope::new(Correlation(number), write.clone());
        let to = vec![ConnId(1)];
        world.act(Action::Send {
            to: to.into(),
            envelope,
        });
    }
    for number in 0..8 {
        let envelope = receive_frame(&mut stream);
        assert_eq!(envelope.correlation, Correlation(number));
        assert!(envelope.message == write);
        let frame = envelope.encode();
        let all = [&[frame.head][..], &frame.data].concat().concat();
        stream.write_all(&all).unwrap();
    }
    wait("all frames", || world.shared().frames.len() == 8);
    drop(stream);
    world.wait_for_event("disconnected 1 refused=false");
    node.set_nonblocking(true).unwrap();
    assert!(node.accept().is_err(), "nobody came over TCP");
}

#[test]
fn refused_connection_is_reported_immediately_and_garbage_closes_connection() {
    let world = start();
    let dead = cairn_testkit::addresses::unused().to_string();
    world.act(connect_action(1, &[dead]));
    world.wait_for_event("disconnected 1 refused=true");
    world.act(connect_action(2, &["no-such-host.invalid:1".to_string()]));
    world.wait_for_event("disconnected 2 refused=true");

    let node = TcpListener::bind("127.0.0.1:0").unwrap();
    world.act(connect_action(3, &[node.local_addr().unwrap().to_string()]));
    let mut stream = tls::accept(&node);
    world.wait_for_event("connected 3");
    stream.write_all(&[0x5a; 100]).unwrap();
    world.wait_for_event("disconnected 3 refused=false");
}
