//! The messages of the data path, and those between two exports.

use bytes::Bytes;
use cairn_proto::frame::{FrameError, FrameHeader};
use cairn_proto::level::Level;
use cairn_proto::limits::FRAME_HEADER_BYTES;
use cairn_proto::message::{Empty, Envelope, Message};
use cairn_testkit::golden::{OF_THIS_LEVEL, Samples, accepted_values};
use cairn_testkit::samples::{fix_frame_checksums, frame, messages};

use crate::golden;

/// `None` if the header is wrong.
fn decode(frame: &[u8]) -> Option<Result<Envelope, FrameError>> {
    let header = FrameHeader::decode(frame.first_chunk()?).ok()?;
    let (head, data) = frame.split_at_checked(FRAME_HEADER_BYTES + header.control_bytes as usize)?;
    (data.len() == header.data_bytes as usize).then(|| Envelope::decode(&header, head, Bytes::copy_from_slice(data)))
}

fn decode_changed(mut frame: Vec<u8>) -> Option<Result<Envelope, FrameError>> {
    fix_frame_checksums(&mut frame);
    decode(&frame)
}

#[test]
fn message_encoding_matches_golden_files() {
    let mut written = Samples::new();
    for message in messages() {
        let mut names = (1..).map(|number| format!("{} {number}", message.name()));
        let name = names.find(|name| !written.contains_key(name)).unwrap();
        let bytes = frame(message.clone());
        assert_eq!(decode(&bytes).unwrap().unwrap().message, message);
        if matches!(message, Message::TestOnly(_)) {
            continue;
        }
        let accepted = accepted_values(&bytes, |changed| decode_changed(changed).is_some_and(|it| it.is_ok()));
        written.insert(format!("{name}: accepted values{OF_THIS_LEVEL}"), accepted);
        written.insert(name, bytes);
    }
    let all = golden().exact("messages", &written);
    for message in messages() {
        let name = format!("{} 1", message.name());
        let first = all.iter().find(|(_, kept)| kept.contains_key(&name));
        assert_eq!(
            message.first_version(),
            first.map_or(Level::TEST_ONLY, |(level, _)| *level).version(),
            "`Message::first_version` is wrong for {name}"
        );
    }
}

#[test]
fn each_type_of_message_has_a_sample() {
    let [mut bytes, other] = [Message::Ping(Empty), Message::Pong(Empty)].map(frame);
    let kind_at = bytes.iter().zip(other).position(|(a, b)| *a != b).unwrap();
    let sampled = Vec::from_iter(messages().iter().map(Message::kind));
    for kind in (0..=u8::MAX).filter(|kind| !sampled.contains(kind)) {
        bytes[kind_at] = kind;
        let is_unknown = matches!(decode_changed(bytes.clone()), Some(Err(FrameError::Kind(_))));
        assert!(
            is_unknown,
            "add a message of type {kind:#x} to chaos/testkit/src/samples.rs"
        );
    }
}

#[test]
fn takeover_message_encoding_matches_golden_files() {
    use cairn_export::takeover::Message;
    let mut written = Samples::new();
    for (number, message) in Message::samples().iter().enumerate() {
        assert!(Message::decode(&message.encode()).unwrap() == *message);
        written.insert(format!("message {number:02}"), message.encode());
    }
    golden().exact("take-over", &written);
}
