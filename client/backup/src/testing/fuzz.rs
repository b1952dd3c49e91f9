//! Fuzz targets for the backup format, called by `chaos fuzz`. The first byte of an input selects the decoder.
//!
//! Corrupted bytes never pass authentication, so [`jobs`] encrypts them with the store's key, as a buggy writer would.

use std::time::Duration;

use bytes::Bytes;
use cairn_proto::codec::Reader;
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};

use super::{SeededHost, Volume, finish, kek, new_store};
use crate::format::catalog::Adoption;
use crate::format::key::{StoreKey, WrappedKey, decode_marker, encode_marker, kek_of};
use crate::format::manifest::{Manifest, Section};
use crate::format::map::{MapIndex, Pack};
use crate::format::names::{Item, ObjectId};
use crate::format::pack::{self, Frame, PackIndex, PackWriter};
use crate::format::page::{BlockLocation, Page};
use crate::format::seal::{Kind, ObjectShape, SealedBytes, Sealer, compress, decompress};
use crate::format::{BLOCK, FormatResult, Record};
use crate::{Backup, Catalog, Group, Progress, Result, RunId, SeriesId, Store, UnfinishedBackup, Uuid};

const RUN: RunId = RunId {
    number: 1,
    random: [7; 16],
};

/// Returns well-formed seed inputs for the fuzz target [`jobs`]: one encoded metadata record of each kind that the
/// backup format has.
pub fn parts() -> Vec<Vec<u8>> {
    Forger::new(&[]).parts
}

/// Returns well-formed seed inputs for [`decode`].
pub fn corpus() -> Vec<Vec<u8>> {
    let key = StoreKey::new([1; 32]);
    let id = Uuid::default();
    let others = [
        WrappedKey::new(&key, id, &kek(), "ticket".to_string(), [2; 12]).encode(),
        encode_marker(id).into_bytes(),
        compress(&b"a text that compresses".repeat(9)),
        sealed_pack(&key).0.to_vec(),
        RUN.object(Item::Pack(3)).name(SeriesId::default()).into_bytes(),
        format!("keys/backup-{:032}", 5).into_bytes(),
    ];
    (7u8..)
        .zip(others)
        .map(|(tag, bytes)| [vec![tag], bytes].concat())
        .chain(parts())
        .collect()
}

/// Feeds `input` to the decoder selected by its first byte. Asserts that any accepted record re-encodes to the same
/// bytes.
pub fn decode(input: &[u8]) {
    fn check_round_trip<R: Record>(bytes: &[u8]) {
        assert!(R::decode(bytes).ok().is_none_or(|record| record.encode() == bytes));
    }
    let Some((tag, bytes)) = input.split_first() else {
        return;
    };
    match tag {
        1 => check_round_trip::<Frame>(bytes),
        2 => check_round_trip::<PackIndex>(bytes),
        3 => check_round_trip::<Page>(bytes),
        4 => check_round_trip::<MapIndex>(bytes),
        5 => check_round_trip::<Manifest>(bytes),
        6 => check_round_trip::<Catalog>(bytes),
        7 => check_round_trip::<WrappedKey>(bytes),
        8 => drop(decode_marker(bytes)),
        9 => drop(decompress(bytes)),
        10 => {
            let key = StoreKey::new([1; 32]);
            let object = SealedBytes {
                key: key.object_key(""),
                start: 0,
                bytes: Bytes::copy_from_slice(bytes),
            };
            let (entire, shape) = sealed_pack(&key);
            pack::frame_offsets(&object, shape);
            assert_eq!(
                pack::check(&object, &key).is_ok(),
                entire == bytes,
                "only an unchanged pack passes"
            );
        }
        _ => {
            let name = String::from_utf8_lossy(bytes);
            assert!(kek_of(&name).is_none_or(|kek| !kek.contains('/')));
            ObjectId::from_name(
                name.split('/').find_map(|part| part.parse().ok()).unwrap_or_default(),
                &name,
            );
        }
    }
}

/// Fuzz target: runs every kind of job on a backup store in which one record (such as the catalog or the manifest) is
/// replaced by `input`. Returns whether all jobs succeeded.
pub fn jobs(input: &[u8]) -> bool {
    let store = Forger::new(input).store;
    let progress = Progress::default();
    let mut volume = volume();
    let series = volume.request(0).series;
    let Ok(Some(catalog)) = finish(store.catalog(series)) else {
        return false;
    };
    let mut results: Vec<Result<()>> = Vec::new();
    for backup in &catalog.backups {
        results.push(volume.check(&store, series.id, backup, true).map(drop));
        results.push(finish(async {
            let mut reader = store.reader(series.id, backup, true).await?;
            reader.extents(0).await?;
            reader.read(0..volume.size).await.map(drop)
        }));
    }
    results.push(finish(store.verify(&catalog, None, &progress)).and_then(|verified| verified.check()));
    volume.write([2], 9);
    results.push(finish(store.backup(&volume.request(2), &volume, &progress)).map(drop));
    results.push(finish(store.sweep(series, Duration::ZERO)).map(drop));
    results.iter().all(Result::is_ok)
}

fn volume() -> Volume {
    let mut volume = Volume::new(4 * BLOCK);
    volume.write([0], 5);
    volume
}

fn sealed_pack(key: &StoreKey) -> (Bytes, ObjectShape) {
    let mut pack = PackWriter::new(key, key.object_key(""));
    (0..2).for_each(|chunk| pack.add(chunk, 1, &[3; BLOCK_BYTES]));
    pack.finish()
}

/// A `Record` that consists of arbitrary bytes.
struct RawRecord(Vec<u8>);

impl Record for RawRecord {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(&self.0);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(RawRecord(input.bytes(input.remaining())?.to_vec()))
    }
}

/// Builds a backup store with one corrupted metadata record, for fuzzing. The first byte of the fuzz input selects the
/// record, and the rest of the input replaces its content.
struct Forger<'a> {
    input: &'a [u8],
    store: Store,
    parts: Vec<Vec<u8>>,
}

impl<'a> Forger<'a> {
    fn new(input: &'a [u8]) -> Self {
        let mut forger = Forger {
            input,
            store: new_store(SeededHost::new(0)).1,
            parts: Vec::new(),
        };
        let mut request = volume().request(1);
        let data = volume().bytes(0..BLOCK);
        let series = request.series.id;
        let name = |item| RUN.object(item).name(series);
        let index = PackIndex {
            hashes: vec![(0, forger.store.key.hash(&data))],
            frames: vec![(0, 0)],
        };
        let frame = Frame {
            chunk: 0,
            blocks: vec![0],
            data,
        };
        let shape = forger.put(
            name(Item::Pack(0)),
            Some((Kind::Frame, frame.encode())),
            Kind::PackIndex,
            &index,
        );
        let page = Page {
            extents: vec![(0..1, BlockLocation(2)), (1..BLOCKS_PER_CHUNK, BlockLocation::ZERO)],
        };
        let pack = Pack {
            run: RUN,
            number: 0,
            shape,
            blocks: 1,
            live: 1,
        };
        let index = MapIndex {
            packs: [(BlockLocation(2), pack)].into(),
            pages: [(0, 0)].into(),
            lost: 0,
        };
        let shape = forger.put(
            name(Item::Map(0)),
            Some((Kind::Page, page.encode())),
            Kind::MapIndex,
            &index,
        );
        request.volume.settings = b"replicas=3".to_vec();
        let section = Section {
            run: RUN,
            shape,
            stored: 1,
            live: 1,
            lost: 0,
        };
        let manifest = Manifest {
            volume: request.volume,
            sections: [(0, section)].into(),
        };
        forger.put(name(Item::Manifest), None, Kind::Manifest, &manifest);
        let id = volume().request(2).label.snapshot;
        request.label.group = Some(Group { id, volumes: 2 });
        let catalog = Catalog {
            owner: request.owner,
            backups: vec![Backup {
                label: request.label,
                run: RUN,
                ..Backup::default()
            }],
            unfinished: Some(UnfinishedBackup {
                snapshot: id,
                run: RUN,
                ..UnfinishedBackup::default()
            }),
            adopted: Some(Adoption { run: RUN, bookmark: id }),
            damaged: [(RUN.object(Item::Pack(1)), RUN)].into(),
            ..Catalog::default()
        };
        forger.put(RUN.catalog_name(series), None, Kind::Catalog, &catalog);
        forger
    }

    fn part(&mut self, kind: Kind, sound: Vec<u8>) -> Vec<u8> {
        self.parts.push([&[kind as u8][..], &sound].concat());
        self.input.strip_prefix(&[kind as u8]).map_or(sound, <[u8]>::to_vec)
    }

    fn put(&mut self, name: String, first: Option<(Kind, Vec<u8>)>, kind: Kind, last: &impl Record) -> ObjectShape {
        let mut sealer = Sealer::new(self.store.key.object_key(&name));
        if let Some((kind, sound)) = first {
            sealer.add(kind, &compress(&self.part(kind, sound)));
        }
        let index_offset = sealer.offset();
        let bytes = sealer.finish(kind, &RawRecord(self.part(kind, last.encode())));
        let length = bytes.len() as u32;
        finish(self.store.objects.put(&name, bytes)).expect("the store has no faults");
        ObjectShape { length, index_offset }
    }
}
