//! A device with a checkpoint, and with each type of record in the log after it.

use std::collections::BTreeSet;

use cairn_proto::block::Cursor;
use cairn_proto::checksum::range_checksums;
use cairn_proto::codec::DecodeError;
use cairn_proto::disk::{DeviceBlock, DiskGeometry, DiskOp};
use cairn_proto::ids::{Epoch, Generation, GroupId, Layer, Seq, Version, VolumeId};
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::WritePurpose;
use cairn_storage_node::store::api::DoubtChange;
use cairn_storage_node::store::api::WriteContent;
use cairn_storage_node::store::inspect::inspect;
use cairn_storage_node::store::{
    Note, NoteSubject, ScrubCursor, ScrubState, StoreLimits, StoreReply, StoreRequest, StoreState, Superblock,
};
use cairn_storage_node::testing::store::containers;
use cairn_storage_node::testing::store::content::{DataKind, GROUP, contents, range, write};
use cairn_storage_node::testing::store::formats::{decode_entry, decode_record, records_after};
use cairn_storage_node::testing::store::model::Model;
use cairn_storage_node::testing::store::rig::{Rig, formatted};
use cairn_storage_node::testing::store::workload::Workload;
use cairn_storage_node::testing::{Fault, MemoryDevice, PowerCut, Prng};
use cairn_testkit::golden::{OF_THIS_LEVEL, Samples, accepted_values, facts};

use crate::golden;

const GEOMETRY: DiskGeometry = DiskGeometry {
    blocks: 2048,
    volatile_cache: true,
};
const SCRUB: ScrubState = ScrubState {
    pass: 2,
    cursor: Some(ScrubCursor::START),
    begun_s: 3,
    checked: 9,
    damaged: 4,
    finished_s: 5,
    finished_pass: 1,
    finished_checked: 8,
    finished_damaged: 6,
};

/// The types that a decoder does not treat like type 255.
fn known_types(decode: fn(&[u8]) -> Result<(), DecodeError>) -> BTreeSet<u8> {
    (0..u8::MAX)
        .filter(|kind| decode(&[*kind, 0, 4, 0]) != decode(&[u8::MAX, 0, 4, 0]))
        .collect()
}

fn open(device: MemoryDevice) -> Rig {
    open_as(FEATURE_LEVEL, device)
}

fn open_as(program_level: Level, device: MemoryDevice) -> Rig {
    let without_checkpoints = StoreLimits {
        program_level,
        checkpoint_log_pages: 1000,
        checkpoint_dirty_pages: 1000,
        index_memory_max: 1 << 24,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::opening(device, without_checkpoints, 1);
    rig.settle();
    rig
}

fn create(rig: &mut Rig, group: GroupId) {
    rig.call(StoreRequest::CreateReplica {
        group,
        role: 1,
        epoch: Epoch(2),
        config: Default::default(),
    });
}

/// A replica is fragmented, compacted and dropped.
fn come_and_go(rig: &mut Rig) {
    let group = GroupId {
        volume: VolumeId(8),
        ..GROUP
    };
    create(rig, group);
    for block in (0..6).rev() {
        let range = range(0, block, 1);
        let version = Version::new(Generation::new(1).unwrap(), Seq::new(1).unwrap());
        let bytes = contents(range, version);
        let content = WriteContent::Data {
            checksums: range_checksums(group.volume, range, &bytes),
            bytes,
        };
        rig.call(StoreRequest::Write {
            group,
            layer: Layer(0),
            range,
            version,
            content,
            purpose: WritePurpose::Guest,
        });
    }
    rig.merge();
    rig.call(StoreRequest::Compact {
        from: ScrubCursor {
            group,
            at: Cursor::default(),
        },
    });
    rig.call(StoreRequest::DropReplica { group, epoch: Epoch(2) });
}

/// Writes data of mixed kinds to `chunk` of the head, in the workload's next version, and compresses the volume.
fn compress(rig: &mut Rig, workload: &mut Workload, chunk: u32) {
    let head = rig.store.table(GROUP.volume).map_or(Layer(0), |held| held.table.head());
    workload.seq += 1;
    let version = Version::new(
        Generation::new(workload.generation).unwrap(),
        Seq::new(workload.seq * 16).unwrap(),
    );
    let range = range(chunk, 0, 6);
    rig.call(write(head, range, version, DataKind::Mixed.data(range, version)));
    rig.compact_volume();
}

/// Writes a block and corrupts it, so that the next recovery skips the write.
fn damage_last_commit(rig: &mut Rig, workload: &Workload) {
    let head = rig.store.table(GROUP.volume).map_or(Layer(0), |held| held.table.head());
    let version = Version::new(
        Generation::new(workload.generation).unwrap(),
        Seq::new(workload.seq * 16 + 15).unwrap(),
    );
    let range = range(5, 0, 1);
    rig.call(write(head, range, version, DataKind::Repeated.data(range, version)));
    let written = DataKind::Repeated.blocks(range, version);
    let mut blocks = (0..GEOMETRY.blocks).map(DeviceBlock);
    if let Some(at) = blocks.find(|at| rig.device.peek(*at)[..] == written) {
        rig.device.flip_bit(at, 0);
    }
}

/// Whether a compressed block on the device continues in a second container.
fn has_continued_block(rig: &Rig) -> bool {
    (1..GEOMETRY.blocks)
        .filter(|at| !rig.store.is_free(DeviceBlock(*at)))
        .any(|at| {
            let first = rig.device.peek(DeviceBlock(at - 1));
            containers::decode(first, Some(rig.device.peek(DeviceBlock(at)))).len()
                > containers::decode(first, None).len()
        })
}

fn put_note(subject: NoteSubject, words: &'static str) -> StoreRequest {
    StoreRequest::PutNote {
        subject,
        note: Note {
            bytes: words.into(),
            ..Note::default()
        },
    }
}

fn story(seed: u64) -> (Rig, Workload) {
    let mut workload = Workload::new(300, 2);
    let mut prng = Prng::new(seed);
    let mut work = |rig: &mut Rig, workload: &mut Workload, requests, cold_chunk| {
        create(rig, GROUP);
        compress(rig, workload, cold_chunk);
        for _ in 0..requests {
            let request = workload.request_with_views(&mut prng, &rig.store, true, true);
            rig.call(request);
        }
    };
    let mut rig = Rig::new(GEOMETRY.blocks, StoreLimits::tiny(), seed);
    rig.store.raise_level(rig.now, FEATURE_LEVEL);
    rig.call(StoreRequest::SaveScrub { state: SCRUB });
    rig.call(put_note(NoteSubject::Server, "node-1"));
    work(&mut rig, &mut workload, 20, 6);
    damage_last_commit(&mut rig, &workload);
    let mut rig = open(rig.device);
    rig.call(StoreRequest::ChangeDoubts(DoubtChange::Mark(GROUP)));
    for subject in [NoteSubject::Cluster, NoteSubject::Revoked(1)] {
        rig.call(StoreRequest::PutNote {
            subject,
            note: Note {
                bytes: "note".into(),
                ..Note::default()
            },
        });
    }
    work(&mut rig, &mut workload, 40, 7);
    come_and_go(&mut rig);
    rig.call(put_note(NoteSubject::Server, "node-2"));
    rig.call(StoreRequest::SaveScrub { state: SCRUB });
    rig.advance_time();
    (rig, workload)
}

/// All that a store holds. Each block is read, and compared with its version.
fn content(rig: &mut Rig) -> Vec<u8> {
    let model = Model::observe(rig).unwrap();
    let (epoch, role) = model.replica.unwrap();
    let mut out = [epoch.0, role.into(), model.seal.into(), model.synced_through.to_bits()]
        .map(u64::to_le_bytes)
        .concat();
    model.table.unwrap().encode(&mut out);
    model.notes.values().for_each(|note| out.extend(&note.bytes));
    out.extend(rig.store.note(NoteSubject::Server).iter().flat_map(|note| &note.bytes));
    let mut cursor = Some(Cursor::default());
    while let Some(from) = cursor {
        let list = StoreRequest::Collect {
            group: GROUP,
            from,
            to: Cursor::END,
            above: Version::ZERO,
            runs_max: 1000,
            born_only: true,
        };
        let StoreReply::Collected { runs, next } = rig.call(list) else {
            panic!("the replica can't be listed")
        };
        for run in runs {
            out.extend(
                [run.layer.0, run.range.chunk().0, run.range.start(), run.range.count()]
                    .map(u32::to_le_bytes)
                    .concat(),
            );
            run.state.encode(&mut out);
        }
        cursor = next;
    }
    out
}

/// Returns the used blocks of `rig` after a damaged commit and a recovery that has ended before its checkpoint. Only
/// then does the log have a batch that names skipped records.
fn after_interrupted_recovery(mut rig: Rig, workload: &Workload) -> MemoryDevice {
    damage_last_commit(&mut rig, workload);
    let mut device = MemoryDevice::new(GEOMETRY);
    for at in (0..GEOMETRY.blocks)
        .map(DeviceBlock)
        .filter(|at| !rig.store.is_free(*at))
    {
        device.poke(at, rig.device.peek(at));
    }
    let mut recovering = Rig::opening(device, rig.store.limits().clone(), 1);
    while records_after(&recovering.device, rig.store.commit_seq().0).is_empty() {
        assert!(recovering.step());
    }
    recovering.device
}

fn image_of(device: &MemoryDevice) -> Vec<u8> {
    (0..GEOMETRY.blocks)
        .flat_map(|at| *device.peek(DeviceBlock(at)))
        .collect()
}

fn device_of(image: &[u8]) -> MemoryDevice {
    let mut device = MemoryDevice::new(GEOMETRY);
    for (at, block) in (0..).zip(image.chunks(BLOCK_BYTES)) {
        device.poke(DeviceBlock(at), block.try_into().unwrap());
    }
    device
}

fn record() -> Samples {
    let known = known_types(decode_record);
    let mut fewest = known_types(decode_record);
    for (rig, workload) in (0..2000).map(story) {
        let commit = rig.store.checkpointed().0;
        if commit == 0 || !has_continued_block(&rig) {
            continue;
        }
        let device = after_interrupted_recovery(rig, &workload);
        let missing = &known - &records_after(&device, commit).iter().map(|record| record[0]).collect();
        if missing.is_empty() {
            let image = image_of(&device);
            let content = content(&mut open(device_of(&image)));
            return [("image".into(), image), ("content".into(), content)].into();
        }
        fewest = std::cmp::min_by_key(fewest, missing, BTreeSet::len);
    }
    panic!("let `story` write the records of the types {fewest:?}");
}

fn set_level(device: &mut MemoryDevice, copy: DeviceBlock, level: Level) {
    let raised = Superblock::decode(device.peek(copy)).unwrap().raised_to(level);
    device.poke(copy, raised.encode()[..].try_into().unwrap());
}

#[test]
fn the_device_of_each_level_is_read() {
    let types = |what: &'static str, decode| {
        known_types(decode)
            .into_iter()
            .map(move |kind| format!("{what} {kind:02}"))
    };
    let mut formats =
        facts(types("record", decode_record as fn(&[u8]) -> _).chain(types("directory entry", decode_entry)));
    for (level, kept) in golden().recorded("device", record) {
        let mut device = device_of(&kept["image"]);
        for record in records_after(&device, 0) {
            let accepted = || accepted_values(&record, |changed| decode_record(&changed).is_ok());
            formats
                .entry(format!("record {:02}: accepted values{OF_THIS_LEVEL}", record[0]))
                .or_insert_with(accepted);
        }
        // Upgrades leave old records as they are.
        if level < FEATURE_LEVEL.previous() {
            set_level(&mut device, DeviceBlock(0), FEATURE_LEVEL);
        }
        assert_eq!(
            inspect(&mut device.clone(), Default::default(), &mut |_| {})
                .damage
                .total,
            0
        );
        let mut rig = open(device);
        assert_eq!((rig.store.state(), rig.store.scrub_state()), (StoreState::Open, SCRUB));
        assert!(
            content(&mut rig) == kept["content"],
            "the device of level {level} is misread: keep the old decoders"
        );
        rig.store.check_invariants();
        assert!(rig.store.space().containers > 0);
    }
    golden().exact("device-types", &formats);
}

#[test]
fn store_refuses_device_if_any_superblock_copy_has_a_newer_feature_level() {
    for copy in Superblock::copies(GEOMETRY.blocks) {
        let mut device = story(1).0.device;
        set_level(&mut device, copy, FEATURE_LEVEL.next());
        let before = device.changes();
        let rig = open(device);
        let StoreState::Refused(error) = rig.store.state() else {
            panic!("copy {copy} was ignored")
        };
        assert!(error.to_string().contains("too old for it"), "{error}");
        assert_eq!(rig.device.changes(), before);
    }
}

#[test]
fn level_is_taken_from_the_records_if_only_an_old_superblock_copy_is_intact() {
    let copies = Superblock::copies(GEOMETRY.blocks);
    let mut rig = open_as(Level::TEST_ONLY, formatted(GEOMETRY));
    let old = *rig.device.peek(copies[0]);
    rig.store.raise_level(rig.now, Level::TEST_ONLY);
    while rig.store.note(NoteSubject::TestOnly).is_none() {
        rig.call(put_note(NoteSubject::TestOnly, "node-1"));
        rig.advance_time();
    }
    let mut device = rig.device;
    device.poke(copies[0], &old);
    copies[1..].iter().for_each(|copy| device.flip_bit(*copy, 100));

    let rig = open_as(Level::TEST_ONLY, device);
    assert_eq!(rig.store.level(), Level::TEST_ONLY);
    let levels = copies.map(|copy| Superblock::decode(rig.device.peek(copy)).unwrap().level());
    assert_eq!(levels, [Level::TEST_ONLY; 3]);
}

#[test]
fn power_cut_during_upgrade_never_leaves_new_format_record_with_old_superblock() {
    let levels = |device: &MemoryDevice| {
        Superblock::copies(GEOMETRY.blocks).map(|copy| Superblock::decode(device.peek(copy)).unwrap().level())
    };
    for (seed, volatile_cache) in [(1, true), (2, true), (3, false)] {
        let device = formatted(DiskGeometry {
            volatile_cache,
            ..GEOMETRY
        });
        let limits = StoreLimits {
            program_level: Level::TEST_ONLY,
            ..StoreLimits::tiny()
        };
        let mut rig = Rig::opening_watched(device, limits, seed);
        rig.settle();
        assert!(matches!(
            rig.call(put_note(NoteSubject::TestOnly, "early")),
            StoreReply::Failed(_)
        ));
        rig.store.raise_level(rig.now, Level::TEST_ONLY);
        while rig.store.note(NoteSubject::TestOnly).is_none() {
            rig.submit(put_note(NoteSubject::TestOnly, "node-1"));
            assert!(rig.step());
        }
        rig.store.raise_level(rig.now, Level::FIRST);
        rig.advance_time();
        assert_eq!(levels(&rig.device), [Level::TEST_ONLY; 3], "a level never falls");
        for moment in rig.take_crash_points() {
            for cut in (0..8).map(PowerCut::Blocks).chain([PowerCut::Torn]) {
                let mut device = moment.device.clone();
                device.power_cut_as(cut, &mut rig.prng);
                let found = levels(&device);
                let after = open_as(Level::TEST_ONLY, device);
                assert_eq!(after.store.state(), StoreState::Open);
                assert!(after.store.note(NoteSubject::TestOnly).is_none() || found == [Level::TEST_ONLY; 3]);
                assert_eq!(levels(&after.device), [found.into_iter().max().unwrap(); 3]);
            }
        }
    }
}

#[test]
fn feature_level_is_raised_only_after_a_superblock_write_succeeds() {
    let mut rig = open_as(Level::TEST_ONLY, formatted(GEOMETRY));
    for (bad_below, level) in [(GEOMETRY.blocks, FEATURE_LEVEL), (2, Level::TEST_ONLY)] {
        rig.store.raise_level(rig.now, Level::TEST_ONLY);
        rig.take_actions();
        while rig.step_with(|op| matches!(op, DiskOp::Write { at, .. } if at.0 < bad_below).then_some(Fault::Error(5)))
        {
        }
        assert_eq!((rig.store.state(), rig.store.level()), (StoreState::Open, level));
    }
}

#[test]
fn store_feature_level_never_exceeds_what_the_binary_supports() {
    let mut rig = open(formatted(GEOMETRY));
    let before = rig.store.level();
    rig.store.raise_level(rig.now, Level::TEST_ONLY);
    rig.advance_time();
    assert_eq!(rig.store.level(), before);
}
