//! Generates random store requests, with mostly increasing versions.

mod views;

use bytes::BytesMut;
use cairn_proto::block::{ApplyMode, Content};
use cairn_proto::buffer::align;
use cairn_proto::checksum::block_checksum;
use cairn_proto::ids::{ClusterIncarnation, Epoch, Generation, Layer, Revision, Seq, Version, VolumeId};
use cairn_proto::units::BlockRange;
use cairn_proto::views::View;

use super::content::{DataKind, GROUP, range, write};
use crate::store::api::{BlockState, Note, NoteSubject, StoreRequest, WriteContent};
use crate::store::limits::NOTE_BYTES_MAX;
use crate::testing::Prng;

/// A generator of random requests for the test group [`GROUP`].
#[derive(Clone, Debug)]
pub struct Workload {
    /// Counter that supplies the sequence number in the version stamp of each generated write.
    pub seq: u64,
    /// Writer generation in the version stamps of the next generated writes.
    pub generation: u32,
    /// The snapshot or live volume state that the next request targets. `None` in a workload without snapshots.
    view: Option<View>,
    /// Number of blocks at the start of each chunk to which data is written.
    pub span: u32,
    /// Maximum size of a data write, in blocks.
    pub largest: u64,
    /// Whether the requests cover a short sequential area or one or two of its blocks, so that blocks have homes.
    pub is_ageing: bool,
    /// How well the written data compresses.
    pub data_kind: DataKind,
}

impl Workload {
    /// Creates a workload that writes at most `largest` blocks of data per request, within the first `span` blocks of
    /// four chunks.
    pub fn new(span: u32, largest: u64) -> Workload {
        Workload {
            seq: 0,
            generation: 1,
            view: None,
            span,
            largest,
            is_ageing: false,
            data_kind: DataKind::Repeated,
        }
    }

    fn version(&mut self, prng: &mut Prng) -> Version {
        self.seq += 1;
        if let Some(version) = self.old_version(prng) {
            return version;
        }
        let late = if prng.chance(1, 8) { prng.below(6) } else { 0 };
        // Keep versions unique, as they are in production.
        let seq = Seq::new(self.seq.saturating_sub(late) * 16 + self.seq % 16).expect("small numbers");
        Version::new(Generation::new(self.generation).expect("small numbers"), seq)
    }

    fn pick_range(&self, prng: &mut Prng) -> (u32, u32, u32) {
        if self.is_ageing {
            let area = self.span.min(24);
            return match prng.chance(1, 5) {
                true => (0, 0, area),
                false => (0, prng.below(u64::from(area) - 1) as u32, prng.between(1, 2) as u32),
            };
        }
        let chunk = prng.below(2) as u32 * 3;
        let count = if prng.chance(1, 4) {
            prng.between(1, self.largest)
        } else {
            prng.between(1, 4)
        } as u32;
        let start = prng.below(u64::from(self.span - count.min(self.span - 1))) as u32;
        (chunk, start, count.min(self.span - start))
    }

    /// Generates the next request. `alone` means that no request is in flight, which allows requests whose result
    /// depends on ordering.
    pub fn request(&mut self, prng: &mut Prng, alone: bool) -> StoreRequest {
        let (chunk, start, count) = self.pick_range(prng);
        let chunk = chunk + u32::from(prng.chance(1, 6));
        let layer = self.view.map_or(Layer(0), |view| view.layer);
        let version = self.version(prng);
        let at = range(chunk, start, count);
        match prng.below(if alone { 28 } else { 20 }) {
            0..=11 => write(layer, at, version, self.data_kind.data(at, version)),
            12..=14 => {
                let content = if prng.chance(1, 2) {
                    WriteContent::Zero
                } else {
                    WriteContent::Discard
                };
                write(layer, hole_range(prng, at), version, content)
            }
            15 if prng.chance(1, 2) => self.copy_hole(prng, layer, at, ApplyMode::IfNewer),
            15..=17 => self.copy(prng, layer, at, ApplyMode::IfNewer),
            18 => {
                self.generation += u32::from(prng.chance(1, 8));
                StoreRequest::Seal {
                    volume: GROUP.volume,
                    generation: Generation::new(self.generation).expect("small numbers"),
                }
            }
            19 if !self.seq.is_multiple_of(4) => StoreRequest::PutNote {
                // A volume note needs a seal, and a seal in flight could be applied before or after it.
                subject: if alone {
                    NoteSubject::Volume(GROUP.volume)
                } else {
                    NoteSubject::Cluster
                },
                note: self.note(),
            },
            19 => StoreRequest::Seal {
                volume: VolumeId(99),
                generation: Generation::new(self.generation).expect("small numbers"),
            },
            20..=22 => {
                let apply = ApplyMode::Resync(Generation::new(self.generation).expect("small numbers"));
                self.copy(prng, layer, at, apply)
            }
            23 => StoreRequest::RaiseFloor {
                group: GROUP,
                layer,
                chunk: at.chunk(),
                version,
            },
            24..=25 => {
                let apply = ApplyMode::Resync(Generation::new(self.generation).expect("small numbers"));
                self.copy_hole(prng, layer, at, apply)
            }
            26 => write(
                layer,
                BlockRange::full_chunk(at.chunk()),
                version,
                WriteContent::Discard,
            ),
            _ if prng.chance(1, 6) => StoreRequest::DropReplica {
                group: GROUP,
                epoch: Epoch(1),
            },
            _ => StoreRequest::CreateReplica {
                group: GROUP,
                role: prng.between(1, 2) as u8,
                epoch: Epoch(prng.between(1, 3)),
                config: self.note(),
            },
        }
    }

    /// Generates a note (a small opaque metadata record for the store) of varying length. Most notes have a newer
    /// revision than the preceding ones, and no two have the same.
    fn note(&self) -> Note {
        Note {
            incarnation: ClusterIncarnation(self.seq / 16 + self.seq % 2),
            revision: Revision(self.seq as u32),
            bytes: vec![self.seq as u8; 1 + self.seq as usize * 997 % NOTE_BYTES_MAX].into(),
        }
    }

    fn copy_hole(&mut self, prng: &mut Prng, layer: Layer, at: BlockRange, apply: ApplyMode) -> StoreRequest {
        let (content, version) = match prng.below(4) {
            0..=1 => (Content::Absent, self.version(prng)),
            2 => (Content::Zero, self.version(prng)),
            _ => (Content::Absent, Version::ZERO),
        };
        StoreRequest::CopyHole {
            group: GROUP,
            layer,
            range: hole_range(prng, at),
            block: BlockState { content, version },
            apply,
        }
    }

    fn copy(&mut self, prng: &mut Prng, layer: Layer, at: BlockRange, apply: ApplyMode) -> StoreRequest {
        let mut blocks = Vec::new();
        let mut bytes = BytesMut::new();
        for i in 0..at.count() {
            let version = self.copied_version(prng);
            let content = match prng.below(4) {
                _ if version == Version::ZERO => Content::Absent,
                0 => Content::Zero,
                1 => Content::Absent,
                _ => {
                    let block = self.data_kind.block(at.volume_block(i), version);
                    bytes.extend_from_slice(&block);
                    Content::Data(block_checksum(GROUP.volume, at.volume_block(i), &block))
                }
            };
            blocks.push(BlockState { content, version });
        }
        StoreRequest::Copy {
            group: GROUP,
            layer,
            range: at,
            blocks,
            bytes: align(bytes.freeze()),
            apply,
        }
    }
}

/// Chooses the block range for a request that zeroes or discards blocks: usually `at`, but sometimes a whole chunk or
/// whole index pages.
fn hole_range(prng: &mut Prng, at: BlockRange) -> BlockRange {
    match prng.below(4) {
        0 => BlockRange::full_chunk(at.chunk()),
        1 => range(at.chunk().0, at.start() / 256 * 256, 256 * prng.between(1, 3) as u32),
        _ => at,
    }
}
