//! Fuzz targets for input from connections and command lines, such as data plane frames, NBD messages and sizes.

use bytes::Bytes;
use cairn_client::volume::api::{VolumeError, VolumeOp};
use cairn_export::nbd::protocol::{
    ExportInfo, Handshake, HandshakeAction, Input, Negotiated, Refusal, TlsMode, Transmission, TransmissionLimits,
};
use cairn_proto::frame::FrameHeader;
use cairn_proto::limits::FRAME_HEADER_BYTES;
use cairn_proto::message::Envelope;
use cairn_proto::units::ByteSize;
use cairn_testkit::samples;

use super::Target;

/// The targets for input from connections and command lines.
pub(super) const TARGETS: &[Target] = &[
    Target {
        name: "frame",
        what: "frames of the data plane: header, control part and data",
        cost: 1,
        corpus: frames,
        fix_checksums: samples::fix_frame_checksums,
        run: run_frame,
    },
    super::views::TARGET,
    Target {
        name: "nbd-handshake",
        what: "what an NBD client says before transmission",
        cost: 1,
        corpus: handshakes,
        fix_checksums: |_| (),
        run: run_handshake,
    },
    Target {
        name: "nbd-transmission",
        what: "what an NBD client says in transmission",
        cost: 1,
        corpus: transmissions,
        fix_checksums: |_| (),
        run: run_transmission,
    },
    Target {
        name: "size",
        what: "sizes as people write them",
        cost: 1,
        corpus: || {
            ["10GiB", "512M", "4096", "1 TiB", "0"]
                .map(|text| text.as_bytes().to_vec())
                .to_vec()
        },
        fix_checksums: |_| (),
        run: |input| {
            let text = String::from_utf8_lossy(input);
            if let Ok(size) = text.parse::<ByteSize>() {
                assert!(text.contains(|c: char| c.is_ascii_digit()), "{size:?} of `{text}`");
            }
        },
    },
];

fn frames() -> Vec<Vec<u8>> {
    samples::messages().into_iter().map(samples::frame).collect()
}

fn run_frame(input: &[u8]) {
    let Some(start) = input.first_chunk::<FRAME_HEADER_BYTES>() else {
        return;
    };
    let Ok(header) = FrameHeader::decode(start) else { return };
    let head_bytes = FRAME_HEADER_BYTES + header.control_bytes as usize;
    let Some((head, rest)) = input.split_at_checked(head_bytes) else {
        return;
    };
    let Some(data) = rest.get(..header.data_bytes as usize) else {
        return;
    };
    let data = Bytes::copy_from_slice(data);
    if let Ok(envelope) = Envelope::decode(&header, head, data.clone()) {
        let again = envelope.encode().on_channel(header.channel);
        assert_eq!(&again.head[..], head, "a message has one encoding");
        assert_eq!(again.data.concat(), data, "data goes through as it is");
    }
}

/// Encodes an NBD handshake option.
fn option(number: u32, content: &[u8]) -> Vec<u8> {
    let mut out = b"IHAVEOPT".to_vec();
    out.extend(number.to_be_bytes());
    out.extend((content.len() as u32).to_be_bytes());
    out.extend(content);
    out
}

fn handshakes() -> Vec<Vec<u8>> {
    let name = |name: &str, more: &[u8]| [&(name.len() as u32).to_be_bytes()[..], name.as_bytes(), more].concat();
    let context = name(
        "demo",
        &[&1u32.to_be_bytes()[..], &name("base:allocation", &[])].concat(),
    );
    let session = |options: &[Vec<u8>]| [&3u32.to_be_bytes()[..], &options.concat()].concat();
    vec![
        session(&[option(1, b"demo")]),
        session(&[option(3, b""), option(2, b"")]),
        session(&[
            option(8, b""),
            option(9, &context),
            option(10, &context),
            option(7, &name("demo", &[0, 0])),
        ]),
        session(&[
            option(6, &name("demo", &[0, 2, 0, 0, 0, 3])),
            option(5, b""),
            option(99, b"what?"),
        ]),
    ]
}

fn run_handshake(input: &[u8]) {
    for tls in [TlsMode::Off, TlsMode::Optional, TlsMode::Required] {
        run_handshake_with(tls, input);
    }
}

fn run_handshake_with(tls: TlsMode, input: &[u8]) {
    let mut handshake = Handshake::with_tls(tls);
    let mut may_ask = tls != TlsMode::Required;
    // Feed the input in pieces, as a socket would. The driver stops reading while a request is pending.
    for piece in input.chunks(100) {
        handshake.receive(piece);
        while let Some(action) = handshake.poll_action() {
            match action {
                HandshakeAction::StartTls => may_ask = true,
                HandshakeAction::ListExports | HandshakeAction::ListBitmaps(_) | HandshakeAction::Describe(_)
                    if !may_ask =>
                {
                    panic!("{action:?} before TLS")
                }
                HandshakeAction::ListBitmaps(_) => handshake.supply_bitmaps(&[cairn_export::nbd::protocol::Bitmap {
                    name: "a".to_string(),
                    above: Default::default(),
                }]),
                HandshakeAction::ListExports => handshake.supply_exports(Ok(vec!["demo".to_string()])),
                HandshakeAction::Describe(name) if name == "demo" => {
                    handshake.supply_description(Ok(ExportInfo {
                        size: 1 << 30,
                        read_only: false,
                    }));
                }
                HandshakeAction::Describe(_) => {
                    handshake.supply_description(Err(Refusal::Unknown));
                }
                HandshakeAction::Send(bytes) => assert!(bytes.len() < 1 << 20, "{} bytes to send", bytes.len()),
                HandshakeAction::Close(_) | HandshakeAction::Transmission(_) => return,
            }
        }
    }
}

/// Encodes an NBD transmission request.
fn request(flags: u16, command: u16, offset: u64, length: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = 0x2560_9513_u32.to_be_bytes().to_vec();
    out.extend(flags.to_be_bytes());
    out.extend(command.to_be_bytes());
    out.extend(0x0102_0304_0506_0708_u64.to_be_bytes());
    out.extend(offset.to_be_bytes());
    out.extend(length.to_be_bytes());
    out.extend(payload);
    out
}

fn transmissions() -> Vec<Vec<u8>> {
    vec![
        [
            request(0, 0, 0, 4096, &[]),
            request(0, 1, 4096, 512, &[7; 512]),
            request(0, 3, 0, 0, &[]),
        ]
        .concat(),
        [
            request(0, 4, 0, u32::MAX, &[]),
            request(2, 6, 8192, 4096, &[]),
            request(16, 6, 8192, 4096, &[]),
        ]
        .concat(),
        [
            request(8, 7, 0, 1 << 20, &[]),
            request(1, 1, 0, 4096, &[9; 4096]),
            request(0, 2, 0, 0, &[]),
        ]
        .concat(),
    ]
}

fn run_transmission(input: &[u8]) {
    let size = 1 << 30;
    let negotiated = Negotiated {
        export: "demo".to_string(),
        info: ExportInfo { size, read_only: false },
        structured: true,
        contexts: vec![cairn_export::nbd::protocol::Context::Allocation],
    };
    let mut transmission = Transmission::new(negotiated, &[], TransmissionLimits::default());
    let mut rest = input;
    loop {
        while let Some(given) = transmission.next_input() {
            match given {
                Input::Request { token, op } => {
                    if let VolumeOp::Write { offset, data } = &op {
                        assert!(offset + data.len() as u64 <= size, "a write past the end");
                    }
                    transmission.complete(token, Err(VolumeError::Shutdown));
                }
                Input::End(_) => return,
            }
        }
        let Some((first, second)) = transmission.read_target() else {
            return;
        };
        let count = rest.len().min(first.len() + second.len());
        if count == 0 {
            return;
        }
        let (now, later) = rest.split_at(count);
        let direct = count.min(first.len());
        first[..direct].copy_from_slice(&now[..direct]);
        second[..count - direct].copy_from_slice(&now[direct..]);
        transmission.received(count);
        rest = later;
        // The client reads all replies immediately.
        let outbox = transmission.outbox();
        outbox.advance(outbox.bytes() as usize);
    }
}
