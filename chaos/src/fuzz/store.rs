//! Fuzz target for the on-disk format, which corrupts one structure of a device image at a time. See
//! [`cairn_storage_node::testing::store::image`].
//!
//! An input consists of a byte whose lowest bit says whether to recompute the CRCs, the image number, a two-byte
//! structure number, and the bytes that replace that structure.

use std::sync::LazyLock;

use cairn_proto::limits::BLOCK_BYTES;
use cairn_storage_node::testing::store::containers;
use cairn_storage_node::testing::store::image::{Image, Kind, examine};
use cairn_testkit::rng::mix;

use super::Target;

/// The valid device images that inputs corrupt, each produced by a different workload.
static IMAGES: LazyLock<Vec<Image>> = LazyLock::new(|| {
    (1..=4)
        .map(Image::new)
        .chain((1..=2).map(Image::with_containers))
        .collect()
});

/// Length of an input's header (flags, image number and structure number), which precedes the replacement bytes.
const HEAD_BYTES: usize = 4;
/// Cost of one input of the store targets. Opening a device takes as long as decoding this many inputs of a simple
/// target.
const COST: u64 = 100;

/// One target for each kind of structure, so that each is reached while all others are valid.
pub(super) const TARGETS: [Target; 8] = [
    target(
        "store-superblock",
        "devices with a superblock that says something else",
        || corpus(Kind::Superblock),
    ),
    target(
        "store-checkpoint",
        "devices with a checkpoint header that says something else",
        || corpus(Kind::Checkpoint),
    ),
    target(
        "store-record",
        "devices with a record of the log that says something else",
        || corpus(Kind::Record),
    ),
    target(
        "store-directory",
        "devices with a directory block that says something else",
        || corpus(Kind::Directory),
    ),
    target(
        "store-page",
        "devices with a page of the index or the free-space map that says something else",
        || corpus(Kind::Page),
    ),
    target(
        "store-container",
        "devices with a container that says something else",
        || corpus(Kind::Container),
    ),
    Target {
        name: "container",
        what: "two consecutive containers of compressed blocks",
        cost: 5,
        corpus: || (1..=8).map(|seed| containers::sample(seed).to_vec()).collect(),
        fix_checksums: |_| (),
        run: run_containers,
    },
    Target {
        name: "store-nonsense",
        what: "devices with well-formed metadata that contradicts itself",
        cost: COST,
        corpus: || vec![vec![0; 9], vec![0x5a; 9]],
        fix_checksums: |_| (),
        run: run_nonsense,
    },
];

const fn target(name: &'static str, what: &'static str, corpus: fn() -> Vec<Vec<u8>>) -> Target {
    Target {
        name,
        what,
        cost: COST,
        corpus,
        fix_checksums: |input| input.iter_mut().take(1).for_each(|flags| *flags |= 1),
        run,
    }
}

fn corpus(kind: Kind) -> Vec<Vec<u8>> {
    let mut corpus = Vec::new();
    for (number, image) in (0..).zip(&*IMAGES) {
        for structure in image.all(kind) {
            let [low, high] = (structure as u16).to_le_bytes();
            corpus.push([&[1, number, low, high], image.content(structure)].concat());
        }
    }
    corpus
}

fn run(input: &[u8]) {
    let Some(([flags, image, low, high], content)) = input.split_first_chunk::<HEAD_BYTES>() else {
        return;
    };
    let image = &IMAGES[usize::from(*image) % IMAGES.len()];
    let structure = usize::from(u16::from_le_bytes([*low, *high])) % image.structures();
    examine(image.with(structure, content, flags & 1 == 1), 1);
}

/// The input is a seed that selects the image and its corruption.
fn run_nonsense(input: &[u8]) {
    let seed = input.iter().fold(0, |seed, byte| mix(seed ^ u64::from(*byte)));
    let image = &IMAGES[seed as usize % IMAGES.len()];
    examine(image.with_corrupt_fields(seed), 1);
}

/// An input is the content of two device blocks, padded with zeroes.
fn run_containers(input: &[u8]) {
    let mut blocks = [[0; BLOCK_BYTES]; 2];
    for (block, bytes) in blocks.iter_mut().zip(input.chunks(BLOCK_BYTES)) {
        block[..bytes.len()].copy_from_slice(bytes);
    }
    containers::decode(&blocks[0], Some(&blocks[1]));
    containers::decode(&blocks[1], None);
}
