//! The allocation map of an image: the clusters of the disk for which the image holds data or explicit zeroes.

use std::ops::Range;

use crate::Failure;
use crate::limits::{IMAGE_RUNS_MAX, SMALL_CLUSTERS_BYTES_MAX};

/// The content that an image records for a range: data or explicit zeroes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Data,
    Zeroes,
}

/// The allocation map of a disk image: the qcow2 clusters for which the image holds data or explicit zeroes, as sorted,
/// non-overlapping ranges of cluster numbers.
#[derive(Debug)]
pub(crate) struct Layout {
    pub(crate) size_bytes: u64,
    pub(super) cluster_bits: u32,
    pub(super) runs: Vec<(Range<u64>, Content)>,
}

impl Layout {
    /// Creates an empty layout for a full image, with 64 KiB clusters.
    pub(crate) fn full(size_bytes: u64) -> Layout {
        Layout {
            size_bytes,
            cluster_bits: 16,
            runs: Vec::new(),
        }
    }

    /// Creates an empty layout for an incremental image. Clusters are 4 KiB, so that the image holds only changed
    /// blocks, or 64 KiB for a disk above `SMALL_CLUSTERS_BYTES_MAX`.
    pub(crate) fn increment(size_bytes: u64) -> Layout {
        let cluster_bits = if size_bytes <= SMALL_CLUSTERS_BYTES_MAX { 12 } else { 16 };
        Layout {
            cluster_bits,
            ..Layout::full(size_bytes)
        }
    }

    /// Adds the disk range `bytes` to the image's allocation map, as data or zeroes according to `content`. The range
    /// must follow all earlier ranges. A partly covered qcow2 cluster counts as data.
    pub(crate) fn add(&mut self, bytes: Range<u64>, content: Content) -> Result<(), Failure> {
        let cluster = 1 << self.cluster_bits;
        let full_clusters = bytes.start.div_ceil(cluster)..bytes.end / cluster;
        self.push(bytes.start / cluster..full_clusters.start, Content::Data);
        self.push(full_clusters.clone(), content);
        self.push(full_clusters.end..bytes.end.div_ceil(cluster), Content::Data);
        if self.runs.len() > IMAGE_RUNS_MAX {
            return Err(Failure::failed(format!(
                "the data is too fragmented: more than {IMAGE_RUNS_MAX} extents"
            ))
            .hint("Copy it over NBD instead, with `qemu-img convert` or `nbdcopy`."));
        }
        Ok(())
    }

    fn push(&mut self, clusters: Range<u64>, content: Content) {
        let start = clusters.start.max(self.runs.last().map_or(0, |(last, _)| last.end));
        match self.runs.last_mut() {
            _ if start >= clusters.end => {}
            Some((last, same)) if last.end == start && *same == content => last.end = clusters.end,
            _ => self.runs.push((start..clusters.end, content)),
        }
    }

    /// Iterates in order over the byte ranges of the disk whose data the image stores.
    pub(crate) fn data(&self) -> impl Iterator<Item = Range<u64>> {
        let runs = self.runs.iter().filter(|(_, content)| *content == Content::Data);
        runs.map(|(run, _)| self.bytes_of(run))
    }

    /// Iterates over the parts of [`data`](Self::data) from the disk offset `from` on.
    pub(crate) fn data_from(&self, from: u64) -> impl Iterator<Item = Range<u64>> {
        self.data()
            .map(move |bytes| bytes.start.max(from)..bytes.end)
            .filter(|bytes| !bytes.is_empty())
    }

    /// Returns the number of bytes of [`data`](Self::data) below the disk offset `end`.
    pub(crate) fn data_bytes_below(&self, end: u64) -> u64 {
        self.data()
            .map(|bytes| bytes.end.min(end).saturating_sub(bytes.start))
            .sum()
    }

    /// Iterates in order over the byte ranges of the disk for which the image has data or explicit zeroes.
    pub(crate) fn covered(&self) -> impl Iterator<Item = Range<u64>> {
        self.runs.iter().map(|(run, _)| self.bytes_of(run))
    }

    fn bytes_of(&self, run: &Range<u64>) -> Range<u64> {
        run.start << self.cluster_bits..self.size_bytes.min(run.end << self.cluster_bits)
    }

    /// Returns the total length of the ranges of [`data`](Self::data), in bytes.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.data().map(|bytes| bytes.end - bytes.start).sum()
    }

    /// Returns the number of zero bytes that pad the last cluster of a qcow2 file, if the disk ends inside that
    /// cluster.
    pub(crate) fn padding_bytes(&self) -> u64 {
        self.data_bytes().next_multiple_of(1 << self.cluster_bits) - self.data_bytes()
    }
}
