//! The devices of one volume, as a list of versioned writes. The volume's real table of snapshots decides which writes
//! each snapshot sees.

use std::ops::Range;

use cairn_meta::state::history::SnapshotKind;
use cairn_meta::state::model::Volume;
use cairn_proto::ids::{Generation, Layer, Seq, Version};
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};

pub(super) const BLOCK: u64 = BLOCK_BYTES as u64;
pub(super) const SECTOR: u64 = SECTOR_BYTES as u64;
pub(super) const SECTORS_PER_BLOCK: usize = BLOCK_BYTES / SECTOR_BYTES;

/// The contents of a disk: for each sector, the byte that fills it.
pub(super) type Image = Vec<u8>;

#[derive(Default)]
pub(super) struct Replicas {
    /// All writes to the volume, in the order of their versions.
    writes: Vec<BlockWrite>,
    /// The only generation whose writes the devices accept.
    pub(super) sealed: Generation,
    last_seq: u64,
    /// The volume's metadata record at the time when a holder last sent its descriptor and view table to the devices.
    pub(super) delivered: Option<Volume>,
}

pub(super) struct BlockWrite {
    version: Version,
    block: u64,
    sectors: [u8; SECTORS_PER_BLOCK],
    is_damaged: bool,
}

/// A snapshot of a volume, or its current contents.
#[derive(Clone, Copy)]
pub(super) struct DiskView<'a> {
    pub(super) volume: &'a Volume,
    pub(super) replicas: &'a Replicas,
    pub(super) layer: Layer,
}

/// The earlier state against which changed blocks are listed. It corresponds to the client's `ChangeBase`.
pub(super) struct ChangeBase<'a> {
    above: Version,
    other_branch: Option<DiskView<'a>>,
}

impl Replicas {
    pub(super) fn is_current(&self, volume: &Volume) -> bool {
        self.delivered.as_ref().is_some_and(|it| it.revision == volume.revision)
    }

    pub(super) fn seal(&mut self, generation: Generation) {
        self.sealed = generation;
        self.last_seq = 0;
    }

    pub(super) fn next_version(&mut self) -> Version {
        self.last_seq += 1;
        Version::new(self.sealed, Seq::new(self.last_seq).expect("a walk is short"))
    }

    fn newest(&self, volume: &Volume, layer: Layer, block: u64) -> Option<usize> {
        let table = &volume.history.table;
        let is_visible = |version| {
            table
                .view_of_version(version)
                .is_some_and(|view| table.descends_from(layer, view))
        };
        self.writes
            .iter()
            .rposition(|it| it.block == block && is_visible(it.version))
    }

    /// Writes `sectors` at the byte `offset`. Zeroes are a discard. Any write repairs a damaged block.
    pub(super) fn write(&mut self, volume: &Volume, offset: u64, sectors: &[u8]) {
        let version = self.next_version();
        for (offset, value) in (offset..).step_by(SECTOR_BYTES).zip(sectors) {
            let block = offset / BLOCK;
            if self
                .writes
                .last()
                .is_none_or(|it| (it.version, it.block) != (version, block))
            {
                let old = self.newest(volume, volume.layer, block);
                let sectors = old.map(|at| self.writes[at].sectors).unwrap_or_default();
                self.writes.push(BlockWrite {
                    version,
                    block,
                    sectors,
                    is_damaged: false,
                });
            }
            let write = self.writes.last_mut().expect("the block was just added");
            write.sectors[(offset % BLOCK / SECTOR) as usize] = *value;
        }
    }

    /// Makes the current data of `block` unreadable, also in the snapshots that share it.
    pub(super) fn damage(&mut self, volume: &Volume, block: u64) {
        if let Some(at) = self.newest(volume, volume.layer, block) {
            self.writes[at].is_damaged = self.writes[at].sectors != [0; SECTORS_PER_BLOCK];
        }
    }
}

impl<'a> DiskView<'a> {
    pub(super) fn size_bytes(self) -> u64 {
        self.volume
            .history
            .snapshots
            .get(&self.layer)
            .map_or(self.volume.size_bytes, |it| it.size_bytes)
    }

    pub(super) fn blocks(self) -> Range<u64> {
        0..self.size_bytes().div_ceil(BLOCK)
    }

    fn newest(self, block: u64) -> Option<&'a BlockWrite> {
        self.replicas
            .newest(self.volume, self.layer, block)
            .map(|at| &self.replicas.writes[at])
    }

    pub(super) fn sectors(self, block: u64) -> [u8; SECTORS_PER_BLOCK] {
        self.newest(block).map(|it| it.sectors).unwrap_or_default()
    }

    /// Returns the contents. Damaged blocks have the data that was written to them.
    pub(super) fn image(self) -> Image {
        let sectors = self.blocks().flat_map(|block| self.sectors(block));
        sectors.take((self.size_bytes() / SECTOR) as usize).collect()
    }

    pub(super) fn is_damaged(self, block: u64) -> bool {
        self.newest(block).is_some_and(|it| it.is_damaged)
    }

    pub(super) fn has_data(self, block: u64) -> bool {
        self.sectors(block) != [0; SECTORS_PER_BLOCK]
    }

    /// Returns the base for the changes since the snapshot or bookmark `layer`, if the client can list them.
    pub(super) fn base(self, layer: Layer) -> Option<ChangeBase<'a>> {
        let history = &self.volume.history;
        let since = history
            .snapshots
            .get(&layer)
            .filter(|it| it.kind != SnapshotKind::Hidden)?;
        let parted = history
            .table
            .view(history.table.common_ancestor(self.layer, since.view?)?)?;
        if since.view == Some(parted.layer) {
            return Some(ChangeBase {
                above: since.cut,
                other_branch: None,
            });
        }
        let other_branch = Some(DiskView { layer, ..self });
        (since.kind == SnapshotKind::Live).then_some(ChangeBase {
            above: parted.cut,
            other_branch,
        })
    }

    pub(super) fn has_changed(self, base: &ChangeBase<'_>, block: u64) -> bool {
        let is_written = |disk: DiskView<'_>| disk.newest(block).is_some_and(|it| it.version > base.above);
        let differs_on_branch = |other: DiskView<'_>| {
            let is_beyond = self.size_bytes().min((block + 1) * BLOCK) > other.size_bytes();
            (other.blocks().contains(&block) && is_written(other)) || (is_beyond && self.has_data(block))
        };
        is_written(self) || base.other_branch.is_some_and(differs_on_branch)
    }
}
