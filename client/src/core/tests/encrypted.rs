//! An encrypted volume that was opened before it had a key.

use std::sync::Arc;

use cairn_crypt::VolumeKey;

use super::*;
use crate::volume::crypt::{Draft, Encryption, StoredKey};

/// Opens the volume anew, with a draft.
fn reopen(bench: &mut Bench) {
    let draft = Draft {
        key: VolumeKey::new(&[1; 64]),
        stored: StoredKey {
            kek: "a".to_string(),
            wrapped: vec![1],
        },
    };
    let encryption = Encryption::Drafted(Arc::new(draft));
    let description = VolumeDescription {
        encryption,
        ..description()
    };
    bench.tell(Event::CloseVolume { volume: V });
    bench.tell(Event::OpenVolume { volume: V, description });
}

#[test]
fn write_attaches_volume_and_waits_for_committed_key() {
    let mut bench = Bench::new();
    reopen(&mut bench);
    bench.write(7, 0);
    bench.pass(Duration::from_secs(2));
    assert_eq!(bench.asked, [MetaCall::Attach]);
    assert!(bench.replies.is_empty() && bench.nodes.values().all(|node| node.blocks.is_empty()));

    let key = VolumeKey::new(&[2; 64]);
    let mut expected = [0; BLOCK_BYTES];
    key.encrypt(0, &[7; BLOCK_BYTES], &mut expected);
    bench.tell(Event::Unlocked { volume: V, key });
    assert!(bench.replies[&OpId(7)].is_ok());
    assert!(
        bench
            .nodes
            .values()
            .all(|node| node.blocks[&(ChunkIndex(0), 0)].1 == expected[..])
    );
}

#[test]
fn a_probe_without_the_key_returns_holes_but_no_ciphertext() {
    let mut bench = Bench::held_by_another();
    reopen(&mut bench);
    bench.probe(1, BLOCK_BYTES as u64);
    bench.assert_read(1, 0);
    bench.probe(2, 0);
    assert!(matches!(bench.replies[&OpId(2)], Err(VolumeError::Damaged)));
}
