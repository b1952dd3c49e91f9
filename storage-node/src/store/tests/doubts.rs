//! Damage to the last commit, and disks that return to an earlier state (rules FD1 and FD2).

use cairn_proto::disk::{DeviceBlock, DiskOp};
use cairn_proto::doubt::{Doubt, Doubts};
use cairn_proto::ids::{CommitSeq, Epoch, Generation, GroupId, GroupIndex, Version};
use cairn_proto::limits::{BLOCK_BYTES, DOUBTS_MAX, SECTOR_BYTES};
use cairn_proto::message::ReplicaRole;
use cairn_proto::planted::Planted;
use cairn_proto::views::ViewTable;

use super::rig::*;
use crate::store::api::{CommitCheck, Content, DoubtChange, DoubtTable, StoreReply, StoreRequest, Ticket};
use crate::store::inspect::{DamageKind, InspectOptions, inspect};
use crate::store::{StoreLimits, StoreState};
use crate::testing::{MemoryDevice, PowerCut, Prng};

fn limits(planted: Planted) -> StoreLimits {
    StoreLimits {
        planted,
        checkpoint_log_pages: 100,
        checkpoint_dirty_pages: 100,
        ..StoreLimits::tiny()
    }
}

fn open(device: MemoryDevice, planted: Planted) -> Rig {
    opened(Rig::opening(device, limits(planted), 1))
}

fn opened(mut rig: Rig) -> Rig {
    rig.settle();
    assert_eq!(rig.store.state(), StoreState::Open);
    rig.store.check_invariants();
    rig
}

fn doubts(rig: &Rig) -> Doubts {
    rig.store.doubts(GROUP).cloned().unwrap_or_default()
}

fn change(rig: &mut Rig, change: DoubtChange) {
    let reply = rig.call(StoreRequest::ChangeDoubts(change));
    assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
}

/// Returns the version of a block, which must be intact.
fn version_at(rig: &mut Rig, block: u32) -> Version {
    match rig.read(0, block, 1) {
        StoreReply::Read { blocks, .. } if blocks[0].content != Content::Damaged => blocks[0].version,
        other => panic!("block {block}: {other:?}"),
    }
}

/// Submits `requests` so that they share a batch. Returns the blocks that it writes, with their content.
fn begin_batch(rig: &mut Rig, requests: Vec<StoreRequest>) -> Vec<(DeviceBlock, Vec<u8>)> {
    for request in requests {
        rig.next_ticket += 1;
        rig.store.submit(rig.now, Ticket(rig.next_ticket), request);
    }
    rig.take_actions();
    let mut written = Vec::new();
    for op in rig.device.in_flight() {
        if let DiskOp::Write { at, buffers, .. } = op {
            let content = buffers.concat();
            written.extend(
                (at.0..)
                    .map(DeviceBlock)
                    .zip(content.chunks(BLOCK_BYTES).map(Vec::from)),
            );
        }
    }
    written
}

/// The blocks of the last commit of [`acknowledged`], and their write numbers. Before it, all have number 1.
const LAST_WRITES: [(u32, u64); 3] = [(0, 2), (10, 3), (20, 4)];

/// Returns a device whose last commit is acknowledged, and the blocks of that commit. The commit has two writes, a
/// copy, a seal, and a note that makes its record two pages long.
fn acknowledged() -> (MemoryDevice, Vec<DeviceBlock>) {
    let mut rig = Rig::new(600, limits(Planted::Nothing), 1);
    rig.create();
    rig.write(0, 0, 21, 1);
    let seal = StoreRequest::Seal {
        volume: GROUP.volume,
        generation: Generation::new(7).unwrap(),
    };
    let note = StoreRequest::PutNote {
        subject: crate::store::NoteSubject::Cluster,
        note: crate::store::Note {
            bytes: vec![1; 3900].into(),
            ..Default::default()
        },
    };
    let [one, two] = [write_request(0, 0, 1, 2), write_request(0, 10, 2, 3)];
    let written = begin_batch(&mut rig, vec![one, two, copy_request(0, 20, 1, 4), seal, note]);
    assert_eq!(written.len(), 2 + 4);
    rig.settle();
    assert!(rig.replies.values().all(|it| matches!(it, StoreReply::Durable { .. })));
    assert_eq!(rig.replies.len(), 5);
    rig.device.power_cut_as(PowerCut::AllLost, &mut Prng::new(1));
    (rig.device, written.into_iter().map(|(at, _)| at).collect())
}

/// Whether each of the last writes is there, or else the store admits that it may have lost it.
fn admits_losses(rig: &mut Rig) -> bool {
    let doubts = doubts(rig);
    LAST_WRITES.iter().all(|&(block, seq)| {
        let found = version_at(rig, block);
        let is_named = |it: &Doubt| (it.range.start(), it.version) == (block, version(seq));
        found == version(seq)
            || (found == version(1) && (doubts.has_lost_commits || doubts.writes.iter().any(is_named)))
    })
}

/// Flips bits of the last commit, one at a time: in each sector its first byte, its last nine bytes and one between,
/// and each byte of the record's header. Returns how many flips lose a write in silence.
fn silent_losses(planted: Planted) -> usize {
    let (device, blocks) = acknowledged();
    let mut silent = 0;
    for at in blocks {
        let header = if device.peek(at).starts_with(b"CAIRNREC") {
            192
        } else {
            0
        };
        let is_tried = |byte: &usize| *byte < header || matches!(byte % SECTOR_BYTES, 0 | 300 | 503..);
        for byte in (0..BLOCK_BYTES).filter(is_tried) {
            let mut device = device.clone();
            device.flip_bit(at, byte * 8 + byte % 8);
            silent += usize::from(!admits_losses(&mut open(device, planted)));
        }
    }
    silent
}

#[test]
fn bit_flip_in_last_commit_never_loses_a_write_silently() {
    assert_eq!(silent_losses(Planted::Nothing), 0);
}

#[test]
fn bit_flips_in_both_tag_and_payload_of_a_sector_never_lose_a_write_silently() {
    let (device, blocks) = acknowledged();
    for at in blocks {
        for sector in (0..BLOCK_BYTES).step_by(SECTOR_BYTES) {
            let mut device = device.clone();
            for byte in [300, 504, 507] {
                device.flip_bit(at, (sector + byte) * 8);
            }
            assert!(
                admits_losses(&mut open(device, Planted::Nothing)),
                "{at}, byte {sector}"
            );
        }
    }
}

#[cfg(feature = "canary")]
#[test]
fn planted_bugs_that_lose_writes_silently_are_caught() {
    assert!(silent_losses(Planted::DoubtForgotten) > 0);
    assert!(silent_losses(Planted::LostCommitsUnmarked) > 0);
}

#[test]
fn damage_to_last_commit_is_remembered_through_power_cuts_during_recovery() {
    let (device, blocks) = acknowledged();
    let mut prng = Prng::new(1);
    for at in blocks {
        let mut device = device.clone();
        device.flip_bit(at, 8 * 700);
        let expected = doubts(&open(device.clone(), Planted::Nothing));
        assert!(!expected.is_empty());
        let mut rig = Rig::opening_watched(device, limits(Planted::Nothing), 1);
        rig.settle();
        for point in rig.take_crash_points() {
            for _ in 0..12 {
                let mut device = point.device.clone();
                device.power_cut_as(PowerCut::Torn, &mut prng);
                let mut again = open(device, Planted::Nothing);
                assert_eq!(doubts(&again), expected, "{at}");
                assert!(admits_losses(&mut again));
            }
        }
    }
}

#[test]
fn log_corruption_is_still_reported_after_a_torn_write_replaces_the_bad_sector() {
    let (mut device, blocks) = acknowledged();
    let at = *blocks
        .iter()
        .find(|at| device.peek(**at).starts_with(b"CAIRNREC"))
        .unwrap();
    device.flip_bit(at, 8 * 700);
    let found = inspect(&mut device.clone(), InspectOptions::VERIFY, &mut |_| {});
    assert_eq!(found.damage.listed[0].kind, DamageKind::Log);
    let recovered = open(device.clone(), Planted::Nothing);
    let mut torn = *device.peek(at);
    torn[SECTOR_BYTES..2 * SECTOR_BYTES].copy_from_slice(&recovered.device.peek(at)[SECTOR_BYTES..2 * SECTOR_BYTES]);
    device.poke(at, &torn);
    let again = open(device, Planted::Nothing);
    assert!(doubts(&again).has_lost_commits && again.store.commit_check().has_unreported_loss);
}

#[test]
fn damaged_write_keeps_old_content_and_rest_of_its_batch_applies() {
    let (mut device, blocks) = acknowledged();
    let at = *blocks
        .iter()
        .find(|at| device.peek(**at)[..] == content(11, version(3)))
        .unwrap();
    device.flip_bit(at, 5);
    let mut rig = open(device, Planted::Nothing);
    let expected = Doubts {
        recorded_at: CommitSeq(rig.store.recovered_seq().0 + 1),
        has_lost_commits: false,
        merged_from: None,
        writes: vec![Doubt {
            range: range(0, 10, 2),
            version: version(3),
        }],
    };
    // The log has the doubt at first, and then the checkpoints. The skipped write's blocks are reused meanwhile.
    for round in 0..4 {
        assert_eq!(doubts(&rig), expected);
        assert_eq!(
            [0, 10, 11, 20].map(|block| version_at(&mut rig, block)),
            [2, 1, 1, 4].map(version)
        );
        assert_eq!(rig.store.seal_of(GROUP.volume).get(), 7);
        rig.write(1, 0, 30, 10 + round);
        rig = opened(rig.reopen(true));
    }
    change(
        &mut rig,
        DoubtChange::Settle(GROUP, CommitSeq(expected.recorded_at.0 - 1)),
    );
    assert_eq!(doubts(&rig), expected, "the holder has seen other doubts");
    change(&mut rig, DoubtChange::Settle(GROUP, expected.recorded_at));
    assert!(doubts(&opened(rig.reopen(true))).is_empty());
}

/// The checkpoint may have taken the blocks that the batch has freed, so their old content can't come back.
#[test]
fn damaged_batch_that_was_durable_before_checkpoint_end_is_applied_not_rolled_back() {
    let mut rig = Rig::new(600, limits(Planted::Nothing), 1);
    rig.create();
    rig.write(0, 0, 1, 1);
    rig.engine().checkpoints.request_for_space();
    let written = begin_batch(&mut rig, vec![write_request(0, 0, 1, 2)]);
    let (at, _) = written.iter().find(|(_, it)| *it == content(0, version(2))).unwrap();
    let is_header = |op: &DiskOp| matches!(op, DiskOp::Write { at, .. } if at.0 < 4);
    let is_batch = |op: &DiskOp| match op {
        DiskOp::Write { buffers, .. } => buffers
            .iter()
            .any(|it| it.starts_with(b"CAIRNREC") || *it == content(0, version(2))),
        _ => true,
    };
    while rig.replies.is_empty() {
        assert!(rig.step_among(is_batch, |_| None) && !rig.device.in_flight().any(is_header));
    }
    rig.settle();
    assert!(rig.store.checkpointed() < rig.store.commit_seq());
    rig.device.flip_bit(*at, 5);
    let mut rig = opened(rig.reopen(true));
    let StoreReply::Read { blocks, .. } = rig.read(0, 0, 1) else {
        panic!("the index is intact")
    };
    assert_eq!((blocks[0].version, blocks[0].content), (version(2), Content::Damaged));
}

#[test]
fn full_device_records_all_writes_in_doubt_across_many_power_cuts() {
    let mut rig = Rig::new(400, limits(Planted::Nothing), 1);
    rig.create();
    let mut seq = 1;
    while matches!(rig.write(0, seq as u32 - 1, 1, seq), StoreReply::Durable { .. }) {
        seq += 1;
    }
    let mut torn = 0;
    for _ in 0..60 {
        // Two checkpoints free the log, so that the next overwrites need not wait for that.
        rig.checkpoint();
        rig.checkpoint();
        // With the index page in memory, the batch starts at once.
        rig.read(0, 0, 4);
        seq += 4;
        let writes = (0..4).map(|i| write_request(0, i, 1, seq + u64::from(i)));
        let written = begin_batch(&mut rig, writes.collect());
        rig.device.power_cut_as(PowerCut::AllLost, &mut rig.prng);
        for (at, page) in written.iter().filter(|(_, it)| it.starts_with(b"CAIRNREC")) {
            rig.device.poke(*at, page[..].try_into().unwrap());
            torn += written
                .iter()
                .filter(|(_, it)| label_of(it).is_some_and(|(_, of)| of >= version(seq) && of < version(seq + 4)))
                .count();
        }
        rig = open(rig.device, Planted::Nothing);
        assert!(!rig.has_lost_commits());
    }
    assert!(torn >= 60, "{torn}");
    assert_eq!(doubts(&rig).writes.len(), torn);
    change(&mut rig, DoubtChange::MarkAll(CommitSeq(1)));
    assert!(matches!(rig.write(0, 0, 1, seq + 4), StoreReply::Durable { .. }));
}

#[test]
fn too_many_doubts_are_coalesced_instead_of_marking_the_replica() {
    let mut table = DoubtTable::default();
    let write = |i: u32| Doubt {
        range: range(i % 2, i, 1),
        version: version(u64::from(i) + 1),
    };
    let writes = Vec::from_iter((0..=DOUBTS_MAX as u32).map(write));
    table.add_writes(CommitSeq(1), GROUP, &writes, ViewTable::first());
    let doubts = table.get(GROUP).unwrap();
    assert_eq!(
        (doubts.has_lost_commits, doubts.writes.len(), table.writes()),
        (false, 2, 2)
    );
    assert_eq!(doubts.merged_from, Some(version(1)));
    for write in writes {
        let covers = |it: &Doubt| it.range.overlaps(&write.range) && it.version >= write.version;
        assert!(doubts.writes.iter().any(covers));
    }
}

fn verify(rig: &mut Rig) {
    let check = rig.store.commit_check();
    let verify = DoubtChange::Verify {
        commit: check.unverified_since.unwrap(),
        has_reported_loss: check.has_unreported_loss,
    };
    change(rig, verify);
    assert_eq!(rig.store.commit_check().unverified_since, None);
}

#[test]
fn rolled_back_disk_stays_detectable_across_restarts_and_new_writes() {
    let mut rig = Rig::new(600, limits(Planted::Nothing), 1);
    rig.create();
    verify(&mut rig);
    let (copy, kept) = (rig.device.clone(), rig.store.commit_seq());
    rig.write(0, 0, 1, 1);
    let reported = rig.store.commit_seq();

    let mut rig = open(copy, Planted::Nothing);
    for seq in 2..40 {
        rig.write(1, 0, 1, seq);
        rig = opened(rig.reopen(seq % 2 == 0));
        assert_eq!(rig.store.commit_check().unverified_since, Some(kept));
    }
    assert!(kept < reported && reported < rig.store.recovered_seq());

    change(&mut rig, DoubtChange::MarkAll(kept));
    let mut rig = opened(rig.reopen(true));
    let marked = CommitCheck {
        unverified_since: Some(kept),
        has_unreported_loss: true,
        has_ever_lost: true,
    };
    // Neither verdict is about the device as it is now.
    for (commit, has_reported_loss) in [(kept, false), (reported, true)] {
        change(
            &mut rig,
            DoubtChange::Verify {
                commit,
                has_reported_loss,
            },
        );
        assert_eq!(rig.store.commit_check(), marked);
    }
    verify(&mut rig);
    let mut rig = opened(rig.reopen(true));
    assert!(doubts(&rig).has_lost_commits && !rig.store.commit_check().has_unreported_loss);

    // The lost commits may have created replicas.
    for (index, role) in [(1, ReplicaRole::InSync), (2, ReplicaRole::Joining)] {
        let group = GroupId {
            index: GroupIndex(index),
            ..GROUP
        };
        let epoch = Epoch(1);
        rig.call(StoreRequest::CreateReplica {
            group,
            role: role as u8,
            epoch,
            config: Default::default(),
        });
        assert_eq!(rig.store.doubts(group).is_some(), role == ReplicaRole::InSync);
        rig.call(StoreRequest::DropReplica { group, epoch });
        assert_eq!(rig.store.doubts(group), None);
    }
}
