//! The memory and the places of a storage node.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use cairn_api::MetaClient;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::capability::Capability;
use cairn_proto::card::DeviceCard;
use cairn_proto::codec::Reader;
use cairn_proto::frame::FrameHeader;
use cairn_proto::ids::{ChunkIndex, ClientId, CommitSeq, Correlation, GroupIndex, Layer, Seq, Version};
use cairn_proto::limits::FRAME_HEADER_BYTES;
use cairn_proto::message::{
    Envelope, Hello, Holder, Message, PeerLimits, Purpose, Seal, Write, WriteData, WritePurpose, features,
};
use cairn_proto::replication::GroupConfig;
use cairn_proto::units::BlockRange;
use cairn_testkit::nbd::Connection;
use cairn_testkit::tls::{self, TlsStream};
use cairn_trust::Identity;
use cairn_trust::rustls::ClientConnection;
use cairn_trust::tls::{ServerIdentity, client_config, server_name};

use cairn_testkit::wait::busy_wait_until;

use super::*;
use crate::support::cluster::metric;

/// Has attached `evil`, and speaks to its device by itself.
struct Hypervisor {
    identity: Identity,
    card: DeviceCard,
    capability: Capability,
    config: GroupConfig,
}

/// Sends a message without its data.
fn send_head(stream: &mut TlsStream, message: Message) {
    stream
        .write_all(&Envelope::new(Correlation(1), message).encode().head)
        .unwrap();
}

fn ask(stream: &mut TlsStream, message: Message) -> Message {
    send_head(stream, message);
    loop {
        let mut start = [0; FRAME_HEADER_BYTES];
        stream.read_exact(&mut start).expect("the device keeps the connection");
        let header = FrameHeader::decode(&start).unwrap();
        let mut control = vec![0; header.control_bytes as usize];
        stream.read_exact(&mut control).unwrap();
        let answer = Envelope::decode(&header, &[&start[..], &control].concat(), Default::default()).unwrap();
        if answer.correlation == Correlation(1) {
            return answer.message;
        }
    }
}

impl Hypervisor {
    fn new(dev: &Dev) -> Hypervisor {
        let client = MetaClient::of(&mallory(dev, "hypervisor"));
        let attached = runtime().block_on(client.attach(attachment("evil"))).unwrap();
        Hypervisor {
            identity: client.identity().clone(),
            card: DeviceCard::decode(&mut Reader::new(&attached.devices[0].card)).unwrap(),
            capability: Capability::decode(&mut Reader::new(&attached.capability)).unwrap(),
            config: attached.groups[0].to_config().unwrap(),
        }
    }

    fn connect(&self) -> TlsStream {
        tls::connect(
            &self.identity,
            self.card.address().parse().unwrap(),
            self.card.keys(),
            BOUND,
        )
        .unwrap()
    }

    fn seal(&self, mut stream: TlsStream) -> TlsStream {
        let hello = Hello {
            version_min: Hello::VERSION,
            version_max: Hello::VERSION,
            purpose: Purpose::Guest,
            features: features::NONE,
            cluster: self.identity.cluster(),
            device: self.card.device(),
            start: Default::default(),
            commit: CommitSeq(0),
            client: ClientId([1; 16]),
            limits: PeerLimits::default(),
            capability: None,
        };
        ask(&mut stream, Message::Hello(hello));
        let sealed = ask(
            &mut stream,
            Message::Seal(Seal::of_member(self.capability, GroupIndex(0), self.config.clone())),
        );
        assert!(matches!(sealed, Message::Sealed(_)), "{sealed:?}");
        stream
    }

    fn write_of_a_mib(&self) -> Message {
        let volume = self.capability.volume;
        let generation = self.capability.generation;
        let range = BlockRange::new(ChunkIndex(0), 0, 256).unwrap();
        let bytes = BlockBuf::zeroed(256).freeze();
        let checksums = cairn_proto::checksum::range_checksums(volume, range, &bytes);
        Message::Write(Write {
            holder: Holder { volume, generation },
            group: GroupIndex(0),
            layer: Layer(0),
            range,
            version: Version::new(generation, Seq::new(1).unwrap()),
            stable: Version::ZERO,
            data: WriteData::Data { bytes, checksums },
            purpose: WritePurpose::Guest,
        })
    }
}

#[test]
fn slowly_sent_frames_are_limited_to_per_credential_buffer_share_and_logged() {
    let dev = start();
    let mallory = Hypervisor::new(&dev);
    let mut guest = Connection::open(&dev.socket(), "good").unwrap();
    guest.write(0, &[7; 4096]);
    let mut streams = Vec::from_iter((0..70).map(|_| mallory.seal(mallory.connect())));
    let write = mallory.write_of_a_mib();
    streams.iter_mut().for_each(|stream| send_head(stream, write.clone()));
    let mut has_written = false;
    let is_named = busy_wait_until(BOUND, || {
        streams.retain_mut(|stream| stream.write_all(&[0]).is_ok());
        let held = metric(&dev, "node-1", "cairn_node_receive_buffer_bytes") as u64 / MIB;
        assert!(held <= 33, "one key holds {held} of 64 MiB");
        if held > 0 && !std::mem::replace(&mut has_written, true) {
            guest.write(0, &[8; 64 << 10]);
        }
        has_written && has_logged(&dev, "node-1", ["`mallory`", "partially received frame"])
    });
    assert!(is_named, "{}", log_of(&dev, "node-1"));
}

#[test]
fn tls_handshake_survives_connection_flood_from_the_same_address() {
    let dev = start();
    let host = Hypervisor::new(&dev);
    let connect = || TcpStream::connect(host.card.address()).unwrap();
    let config = client_config(
        &host.identity,
        &host.identity.key(),
        ServerIdentity::Keys(host.card.keys().to_vec()),
    );
    let mut session = ClientConnection::new(Arc::new(config), server_name()).unwrap();
    let mut socket = connect();
    socket.set_read_timeout(Some(BOUND)).unwrap();
    session.write_tls(&mut socket).unwrap();
    socket.peek(&mut [0]).unwrap();
    let mut flood = Vec::new();
    for _ in 0..2 {
        flood.extend((0..70).map(|_| connect()));
        // The node accepts in order, so it has taken all of them after this.
        host.connect();
    }
    session.complete_io(&mut socket).unwrap();
    host.seal(TlsStream::new(session, socket));
    assert!(
        metric(&dev, "node-1", "cairn_node_connections_closed_total") > 0.0,
        "the flood was too small"
    );
}
