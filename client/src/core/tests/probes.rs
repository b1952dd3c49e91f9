//! A volume that another client holds, and what may be done to it without their noticing.

use super::*;
use crate::fencing::api::{Arrival, ClaimMode, PlugPolicy, SessionId};

impl Bench {
    /// Another client has written to the first block, and holds the volume.
    pub(super) fn held_by_another() -> Bench {
        let mut bench = Bench::new();
        bench.write(1, 0);
        let mut theirs = Bench::new();
        std::mem::swap(&mut bench.nodes, &mut theirs.nodes);
        theirs.generation = bench.generation;
        theirs.holder = true;
        theirs
    }

    pub(super) fn probe(&mut self, op: u64, offset: u64) {
        let length = BLOCK_BYTES as u32;
        self.tell(Event::Probe {
            volume: V,
            op: OpId(op),
            request: VolumeOp::Read { offset, length },
        });
    }

    fn took_it(&self) -> bool {
        let takes = |question: &MetaCall| matches!(question, MetaCall::Attach | MetaCall::AttachFree);
        self.asked.iter().any(takes)
    }

    /// Another client attaches the volume.
    pub(super) fn taken_by_another(&mut self) {
        self.generation += 1;
        self.holder = true;
        let generation = Generation::new(self.generation).unwrap();
        self.nodes.values_mut().for_each(|node| node.seal = generation);
    }

    #[track_caller]
    pub(super) fn assert_read(&self, op: u64, byte: u8) {
        match &self.replies[&OpId(op)] {
            Ok(VolumeReply::Read(pieces)) => assert_eq!(pieces.concat(), [byte; BLOCK_BYTES]),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn probe_read_does_not_take_over_the_volume_but_a_write_does() {
    let mut bench = Bench::held_by_another();
    bench.probe(1, 0);
    bench.assert_read(1, 1);
    bench.tell(Event::Submit {
        volume: V,
        op: OpId(2),
        request: VolumeOp::Flush,
    });
    bench.probe(3, 64 << 20);
    bench.assert_read(3, 0);
    let status = VolumeOp::BlockStatus {
        offset: 0,
        length: 8192,
    };
    bench.tell(Event::Probe {
        volume: V,
        op: OpId(4),
        request: status,
    });
    assert!(bench.replies[&OpId(4)].is_ok());
    bench.pass(Duration::from_secs(600));
    assert!(!bench.took_it(), "{:?}, {:?}", bench.asked, bench.sent);
    assert_eq!(bench.core.status(V).unwrap().attachment, AttachmentPhase::Idle);

    bench.write(5, 0);
    assert!(bench.took_it() && bench.replies[&OpId(5)].is_ok());
    assert_eq!(bench.conns.len(), 3, "those of the probes are closed");
    bench.probe(6, 0);
    bench.assert_read(6, 5);
}

#[test]
fn probe_of_detached_volume_attaches_it() {
    let mut bench = Bench::new();
    bench.probe(1, 0);
    bench.assert_read(1, 0);
    assert_eq!(bench.asked, [MetaCall::Probe, MetaCall::AttachFree]);
}

#[test]
fn probe_does_not_take_over_from_a_client_that_attaches_concurrently() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.tell(Event::CloseVolume { volume: V });
    bench.tell(Event::OpenVolume {
        volume: V,
        description: description(),
    });
    bench.rival = true;
    let generation = bench.generation;
    bench.probe(2, 0);
    bench.pass(Duration::from_secs(2));
    bench.assert_read(2, 1);
    assert_eq!(
        bench.generation,
        generation + 1,
        "nobody but them was granted it: {:?}",
        bench.asked
    );
}

#[test]
fn takeover_fences_probe_reads_only_if_the_client_has_written() {
    let mut bench = Bench::new();
    bench.probe(1, 0);
    bench.assert_read(1, 0);
    bench.taken_by_another();
    bench.probe(2, 0);
    bench.pass(Duration::from_secs(2));
    bench.assert_read(2, 0);
    assert_eq!(bench.core.status(V).unwrap().attachment, AttachmentPhase::Idle);

    // Who has written relies on having the volume.
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.taken_by_another();
    bench.probe(2, 0);
    assert!(matches!(bench.replies[&OpId(2)], Err(VolumeError::Fenced)));
}

#[test]
fn read_only_device_keeps_reading_after_another_client_takes_over_the_volume() {
    let mut bench = Bench::new();
    let session = SessionId(1);
    bench.write(1, 0);
    let arrival = Arrival {
        guest: Default::default(),
        mode: ClaimMode::Device(PlugPolicy::ReadOnly),
        turn: Default::default(),
        is_marked: false,
        rings: None,
        terms: Default::default(),
    };
    bench.tell(Event::Plugged(V, session, Box::new(arrival)));
    bench.taken_by_another();
    let request = VolumeOp::Read {
        offset: 0,
        length: BLOCK_BYTES as u32,
    };
    bench.tell(Event::Request {
        volume: V,
        session,
        op: OpId(2),
        request,
        is_probe: false,
    });
    bench.pass(Duration::from_secs(2));
    bench.assert_read(2, 1);
}

#[test]
fn probe_waits_for_offline_members_without_taking_over() {
    let mut bench = Bench::held_by_another();
    bench.meta_down = true;
    bench.nodes.values_mut().for_each(|node| node.mute = true);
    bench.probe(1, 0);
    bench.pass(Duration::from_secs(60));
    bench.meta_down = false;
    bench.pass(Duration::from_secs(60));
    assert!(bench.replies.is_empty());
    bench.nodes.values_mut().for_each(|node| node.mute = false);
    bench.pass(Duration::from_secs(5));
    bench.assert_read(1, 1);
    assert!(!bench.took_it());
}

#[test]
fn pending_probe_completes_when_a_write_attaches_the_volume() {
    let mut bench = Bench::held_by_another();
    bench.nodes.values_mut().for_each(|node| node.mute = true);
    bench.probe(1, 0);
    bench.nodes.values_mut().for_each(|node| node.mute = false);
    bench.write(2, 4096);
    bench.assert_read(1, 1);
    assert!(bench.replies[&OpId(2)].is_ok());
}

#[test]
fn restarted_devices_are_resealed_for_their_holder() {
    let mut bench = Bench::held_by_another();
    // The holder may have died with them.
    bench.nodes.values_mut().for_each(|node| node.unsealed = true);
    bench.probe(1, 0);
    bench.pass(Duration::from_secs(2));
    bench.assert_read(1, 1);
    assert!(!bench.took_it() && bench.nodes.values().all(|node| node.seal.get() == bench.generation));
}

#[test]
fn closing_probe_only_volume_sends_no_release() {
    let mut bench = Bench::held_by_another();
    bench.probe(1, 0);
    bench.tell(Event::CloseVolume { volume: V });
    assert!(bench.closed && bench.conns.is_empty());
    assert_eq!(bench.core.poll_timeout(), None);
    let detached = |question: &MetaCall| matches!(question, MetaCall::Detach { .. });
    assert!(!bench.asked.iter().any(detached));
}

#[test]
fn probe_after_long_pause_does_not_block() {
    let mut bench = Bench::held_by_another();
    bench.probe(1, 0);
    // Devices close connections over which nobody has asked for anything for a while.
    (1..=3).for_each(|number| bench.lose(device(number)));
    bench.probe(2, 0);
    bench.assert_read(2, 1);
}

#[test]
fn volume_whose_holder_died_before_creating_replicas_reads_as_zeroes() {
    let mut bench = Bench::new();
    bench.taken_by_another();
    bench.nodes.values_mut().for_each(|node| node.dropped = true);
    bench.probe(1, 0);
    bench.pass(Duration::from_secs(5));
    bench.assert_read(1, 0);
    assert!(!bench.took_it());

    // One that has none may have lost it.
    let mut bench = Bench::held_by_another();
    bench.nodes.get_mut(&device(1)).unwrap().dropped = true;
    bench.probe(1, 0);
    bench.assert_read(1, 1);
    bench.nodes.get_mut(&device(2)).unwrap().dropped = true;
    bench.probe(2, 0);
    bench.pass(Duration::from_secs(5));
    assert!(
        bench.replies.len() == 1,
        "the third alone says nothing of what was acknowledged"
    );
}

#[test]
fn probe_read_quorum_follows_the_current_write_quorum() {
    use cairn_proto::planted::{BUILT_IN, Planted};

    for planted in [Planted::Nothing, Planted::ProbeKeepsQuorum] {
        let mut limits = CoreLimits::DEFAULT;
        limits.replication.planted = planted;
        let mut bench = Bench::with(limits);
        let held = Bench::held_by_another();
        bench.nodes = held.nodes;
        bench.generation = held.generation;
        bench.holder = true;
        // The write quorum was lowered to one after the volume was opened, and only one member has the write.
        bench.lineage.policy = Some(cairn_proto::replication::ReplicaPolicy {
            revision: Default::default(),
            replicas: 1,
            quorums: Quorums {
                write_quorum: 1,
                ..description().quorums
            },
            needs_confirmation: false,
        });
        bench.nodes.values_mut().skip(1).for_each(|node| node.blocks.clear());
        bench.nodes.values_mut().take(1).for_each(|node| node.mute = true);
        bench.probe(1, 0);
        let has_stale_reply = bench.replies.contains_key(&OpId(1));
        assert_eq!(
            has_stale_reply,
            BUILT_IN && planted != Planted::Nothing,
            "with {planted}"
        );
    }
}

#[test]
fn probe_waits_for_all_replicas_if_one_may_have_lost_writes() {
    use cairn_proto::planted::{BUILT_IN, Planted};

    for planted in [Planted::Nothing, Planted::ProbeIgnoresDoubt] {
        let mut limits = CoreLimits::DEFAULT;
        limits.replication.planted = planted;
        let mut bench = Bench::with(limits);
        let held = Bench::held_by_another();
        bench.nodes = held.nodes;
        bench.generation = held.generation;
        bench.holder = true;
        // Member 1 has the write and is late. Member 2 has lost it, and member 3 has never had it.
        bench.nodes.values_mut().skip(1).for_each(|node| node.blocks.clear());
        bench.nodes.get_mut(&device(1)).unwrap().mute = true;
        bench.nodes.get_mut(&device(2)).unwrap().is_in_doubt = true;
        bench.probe(1, 0);
        bench.pass(Duration::from_secs(5));
        let has_bug = BUILT_IN && planted != Planted::Nothing;
        assert_eq!(bench.replies.contains_key(&OpId(1)), has_bug, "with {planted}");
        if !has_bug {
            bench.nodes.get_mut(&device(1)).unwrap().mute = false;
            bench.pass(Duration::from_secs(10));
            bench.assert_read(1, 1);
        }
    }
}
