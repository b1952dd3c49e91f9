//! The messages with which a mover serves a backup to a volume that is being filled from it (IR4).

use std::ops::Range;

use cairn_proto::block::{BlockState, Content, Cursor, Run};
use cairn_proto::capability::Rights;
use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::ids::{ClientId, ClusterId, Version, VolumeId};
use cairn_proto::keys::{Fingerprint, Roots};
use cairn_proto::level::Level;
use cairn_proto::limits::COLLECT_RUNS_MAX;
use cairn_proto::message::{
    Collected, Failed, FailureKind, Hello, Message, PeerLimits, Purpose, ReadResponse, features,
};
use cairn_proto::tasks::CloneOrigin;
use cairn_proto::units::BlockRange;

use crate::ImageBlock;

/// Maximum number of requests that a client may have in flight on one connection.
pub const REQUESTS_MAX: u32 = 64;

/// Returns the response to a client's `Hello`, from a mover whose program has the feature `level`. It accepts any
/// device id, so that the route which a client has stays valid when the mover restarts.
pub fn hello(theirs: Hello, cluster: ClusterId, level: Level) -> Message {
    Message::Hello(Hello {
        version_min: level.previous().version(),
        version_max: level.version(),
        purpose: Purpose::Snapshot,
        features: features::NONE,
        cluster,
        client: ClientId([0; 16]),
        limits: PeerLimits {
            requests_in_flight: REQUESTS_MAX,
            ..PeerLimits::default()
        },
        capability: None,
        ..theirs
    })
}

/// Returns the response that makes the client repeat its request.
pub fn unavailable() -> Message {
    Message::Failed(Failed::new(FailureKind::Starting, "the backup is not available yet"))
}

/// Returns the volume whose backup `request` reads, if its capability allows that to the owner of the key `peer`.
pub fn authorize(request: &Message, peer: Fingerprint, roots: &Roots, cluster: ClusterId) -> Option<VolumeId> {
    let capability = match request {
        Message::ReadSnapshot(read) => &read.capability,
        Message::CollectSnapshot(list) => &list.capability,
        _ => return None,
    };
    let is_allowed = capability.key == peer
        && capability.rights == Rights::Snapshot(CloneOrigin::BACKUP_LAYER)
        && !capability.while_public
        && capability.is_valid(roots, cluster);
    is_allowed.then_some(capability.volume)
}

fn written(content: Content) -> BlockState {
    BlockState {
        content,
        version: Version::OF_ORIGIN,
    }
}

/// Builds the response to a read of `range` by `volume`.
pub fn read_response(volume: VolumeId, range: BlockRange, blocks: Vec<ImageBlock>) -> ReadResponse {
    let mut response = ReadResponse::default();
    let mut buffers = Vec::new();
    for (block, number) in blocks.into_iter().zip(range.volume_block(0)..) {
        response.blocks.push(match block {
            ImageBlock::Zero => BlockState::ABSENT,
            ImageBlock::Damaged => written(Content::Damaged),
            ImageBlock::Data(data) => {
                let checksum = block_checksum(volume, number, &data);
                buffers.push(data);
                written(Content::Data(checksum))
            }
        });
    }
    response.bytes = buffers.into();
    response
}

/// Returns the page that begins at `from` of the list of a chunk's `used` blocks. Clients list one chunk at a time.
pub fn page(used: &[Range<u32>], from: Cursor) -> Collected {
    let mut runs = used.iter().filter_map(|blocks| {
        let start = blocks.start.max(from.block);
        Some(Run {
            layer: from.layer,
            range: BlockRange::new(from.chunk, start, blocks.end.saturating_sub(start))?,
            state: written(Content::Data(Checksum(0))),
        })
    });
    Collected {
        runs: runs.by_ref().take(COLLECT_RUNS_MAX).collect(),
        next: runs.next().map(|run| Cursor {
            block: run.range.start(),
            ..from
        }),
        ..Collected::default()
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::capability::Grant;
    use cairn_proto::ids::{ChunkIndex, Generation, GroupIndex, Layer};
    use cairn_proto::keys::SecretKey;
    use cairn_proto::message::ReadSnapshot;

    use super::*;

    #[test]
    fn only_the_owner_of_a_capability_for_the_backup_may_read_it() {
        let [root, forger] = [1, 2].map(|seed| SecretKey::from_seed(&[seed; 32]));
        let cluster = ClusterId([3; 16]);
        let peer = Fingerprint([4; 32]);
        let layer = CloneOrigin::BACKUP_LAYER;
        let check = |grant: Grant, signer: &SecretKey| {
            let request = Message::ReadSnapshot(ReadSnapshot {
                capability: Box::new(grant.sign(signer, cluster)),
                cut: Version::ZERO,
                reads_origin: false,
                group: GroupIndex(0),
                layer,
                range: BlockRange::new(ChunkIndex(0), 0, 1).unwrap(),
            });
            authorize(&request, peer, &Roots(vec![root.public()]), cluster)
        };
        let good = Grant::of_any_size(VolumeId(7), Generation::NONE, Rights::Snapshot(layer), peer);
        assert_eq!(check(good, &root), Some(VolumeId(7)));
        assert_eq!(check(good, &forger), None);
        for bad in [
            Grant {
                key: Fingerprint([5; 32]),
                ..good
            },
            Grant {
                rights: Rights::Snapshot(Layer(0)),
                ..good
            },
            Grant {
                rights: Rights::Write,
                ..good
            },
            Grant {
                while_public: true,
                ..good
            },
        ] {
            assert_eq!(check(bad, &root), None, "{bad:?}");
        }
    }

    #[test]
    fn a_long_list_is_sent_in_pages() {
        let used = Vec::from_iter((0..5000).map(|index| 3 * index..3 * index + 2));
        let mut listed = Vec::new();
        let mut next = Some(Cursor {
            block: 4,
            ..Cursor::default()
        });
        while let Some(from) = next {
            let page = page(&used, from);
            assert!(page.runs.len() <= COLLECT_RUNS_MAX);
            listed.extend(page.runs.iter().map(|run| run.range.start()..run.range.end()));
            next = page.next;
        }
        assert_eq!(listed[0], 4..5);
        assert_eq!(listed[1..], used[2..]);
    }
}
