//! Writes qcow2 in one pass: header, refcount table, refcount blocks, L1 table, L2 tables, data.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, UNIX_EPOCH};

use bytes::BufMut as _;

use super::header::{BACKING_FORMAT, LINEAGE, MAGIC, UNTOUCHED, USED_ONCE, V3_BYTES, ZEROES, l1_entries};
use super::{Content, Digest, Format, Layout, Lineage};

/// The backing file of an incremental qcow2 image.
#[derive(Clone, Debug)]
pub(crate) struct Backing {
    /// Path of the backing file; at most [`crate::limits::QCOW2_BACKING_BYTES_MAX`] bytes.
    pub(crate) name: String,
    pub(crate) format: Format,
}

/// Index of the first cluster of each section of a qcow2 file. The refcount table starts at cluster 1.
struct SectionOffsets {
    refcounts: u64,
    l1: u64,
    l2: u64,
    data: u64,
    end: u64,
}

/// Writes the qcow2 header and all tables. The caller must then write the ranges of [`Layout::data`], followed by
/// [`Layout::padding_bytes`] zeroes.
pub(crate) fn write_tables(
    out: &mut impl Write,
    layout: &Layout,
    lineage: Option<Lineage>,
    backing: Option<&Backing>,
) -> io::Result<()> {
    let bits = layout.cluster_bits;
    let tables = l2_tables(layout);
    let places = SectionOffsets::of(layout, tables.len() as u64);
    let mut put = |mut bytes: Vec<u8>| {
        bytes.resize(bytes.len().next_multiple_of(1 << bits), 0);
        out.write_all(&bytes)
    };
    put(header(layout, &places, lineage, backing))?;
    put((places.refcounts..places.l1)
        .flat_map(|block| (block << bits).to_be_bytes())
        .collect())?;
    let per_block = 1 << (bits - 1);
    for first in (0..places.end).step_by(per_block) {
        put(1u16.to_be_bytes().repeat(per_block.min((places.end - first) as usize)))?;
    }
    let mut l1 = vec![[0; 8]; l1_entries(layout.size_bytes, bits) as usize];
    for (table, place) in tables.iter().zip(places.l2..) {
        l1[*table as usize] = (USED_ONCE | (place << bits)).to_be_bytes();
    }
    put(l1.into_flattened())?;
    let clusters = layout
        .runs
        .iter()
        .flat_map(|(run, content)| run.clone().map(|cluster| (cluster, *content)));
    let mut clusters = clusters.peekable();
    let mut place = places.data;
    let per_table = 1u64 << (bits - 3);
    for table in tables {
        let mut l2 = vec![[0; 8]; per_table as usize];
        while let Some((cluster, content)) = clusters.next_if(|(cluster, _)| cluster / per_table == table) {
            let entry = match content {
                Content::Data => USED_ONCE | (place << bits),
                Content::Zeroes => ZEROES,
            };
            l2[(cluster % per_table) as usize] = entry.to_be_bytes();
            place += u64::from(content == Content::Data);
        }
        put(l2.into_flattened())?;
    }
    assert_eq!(place, places.end, "the tables name other clusters than were counted");
    Ok(())
}

/// Returns the size in bytes of the qcow2 file for `layout`.
pub(crate) fn qcow2_bytes(layout: &Layout) -> u64 {
    SectionOffsets::of(layout, l2_tables(layout).len() as u64).end << layout.cluster_bits
}

/// Stores `digest` and a timestamp in the `Lineage` header extension of a finished file. This is a separate step
/// because the digest is known only after all data is written.
pub(crate) fn write_digest(file: &File, lineage: Lineage, digest: Digest) -> io::Result<()> {
    // Use a time in the past, so that any later write changes the mtime even on file systems with coarse timestamps.
    let stamp_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().saturating_sub(2) & !1;
    let lineage = Lineage {
        digest: Some(digest),
        stamp_s,
        ..lineage
    };
    file.write_all_at(&lineage.encode(), V3_BYTES as u64 + 8)?;
    // A failure is harmless: the next export then reads the whole file.
    let _ = file.set_modified(UNIX_EPOCH + Duration::from_secs(stamp_s));
    Ok(())
}

/// Returns the L1 indexes of the L2 tables that have at least one entry.
fn l2_tables(layout: &Layout) -> Vec<u64> {
    let mut tables = Vec::new();
    let shift = layout.cluster_bits - 3;
    for (run, _) in &layout.runs {
        let next = tables.last().map_or(0, |last| last + 1);
        tables.extend((run.start >> shift).max(next)..=(run.end - 1) >> shift);
    }
    tables
}

impl SectionOffsets {
    fn of(layout: &Layout, tables: u64) -> SectionOffsets {
        let clusters = |bytes: u64| bytes.div_ceil(1 << layout.cluster_bits);
        let mut blocks = 1;
        let data_clusters = clusters(layout.data_bytes());
        // The refcount blocks must also count themselves, so iterate until their number is stable.
        loop {
            let refcounts = 1 + clusters(blocks * 8);
            let l1 = refcounts + blocks;
            let l2 = l1 + clusters(l1_entries(layout.size_bytes, layout.cluster_bits) * 8);
            let data = l2 + tables;
            let end = l2 + tables + data_clusters;
            if clusters(end * 2) == blocks {
                return SectionOffsets {
                    refcounts,
                    l1,
                    l2,
                    data,
                    end,
                };
            }
            blocks = clusters(end * 2);
        }
    }
}

fn header(layout: &Layout, places: &SectionOffsets, lineage: Option<Lineage>, backing: Option<&Backing>) -> Vec<u8> {
    let mut extensions = Vec::new();
    let mut extend = |kind, body: &[u8]| {
        extensions.put_u32(kind);
        extensions.put_u32(body.len() as u32);
        extensions.put_slice(body);
        extensions.resize(extensions.len().next_multiple_of(8), 0);
    };
    if let Some(lineage) = lineage {
        extend(LINEAGE, &lineage.encode());
    }
    if let Some(backing) = backing {
        extend(BACKING_FORMAT, backing.format.driver().as_bytes());
    }
    extend(0, &[]);
    let bits = layout.cluster_bits;
    let name = backing.map_or("", |backing| &backing.name);
    let mut out = MAGIC.to_vec();
    out.put_u32(3); // version
    out.put_u64(backing.map_or(0, |_| (V3_BYTES + extensions.len()) as u64));
    out.put_u32(name.len() as u32);
    out.put_u32(bits);
    out.put_u64(layout.size_bytes);
    out.put_u32(0); // no encryption
    out.put_u32(l1_entries(layout.size_bytes, bits) as u32);
    out.put_u64(places.l1 << bits);
    out.put_u64(1 << bits); // the refcount table
    out.put_u32((places.refcounts - 1) as u32);
    out.put_bytes(0, 12 + 16); // no internal snapshots, no incompatible or compatible features
    out.put_u64(lineage.map_or(0, |_| UNTOUCHED));
    out.put_u32(4); // a refcount has 2^4 bits
    out.put_u32(V3_BYTES as u32);
    out.put_slice(&extensions);
    out.put_slice(name.as_bytes());
    assert!(out.len() <= 1 << bits, "a header of {} bytes", out.len());
    out
}
