//! Attachments whose write numbers come to an end, and what follows them.

use cairn_proto::replication::{ReplicaPolicy, ReplicationLimits, RequestId};

use super::*;

impl Bench {
    /// Another attachment is wanted after so many writes to a group.
    fn renewed_after(writes: u64) -> Bench {
        let replication = ReplicationLimits {
            renew_after: writes,
            ..ReplicationLimits::DEFAULT
        };
        Bench::with(CoreLimits {
            replication,
            ..CoreLimits::DEFAULT
        })
    }

    fn renewals(&self) -> u32 {
        let renewals = self.asked.iter().filter(|question| **question == MetaCall::Renew);
        u32::try_from(renewals.count()).unwrap()
    }

    #[track_caller]
    fn assert_holds(&mut self, op: u64, offset: u64, byte: u8) {
        self.read(op, offset);
        match &self.replies[&OpId(op)] {
            Ok(VolumeReply::Read(pieces)) => assert_eq!(pieces.concat(), [byte; BLOCK_BYTES]),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn reattaching_prevents_write_number_exhaustion() {
    let mut bench = Bench::renewed_after(5);
    for op in 1..=60 {
        bench.write(op, op % 7 * 4096);
        bench.pass(Duration::from_secs(1));
        assert!(matches!(bench.replies[&OpId(op)], Ok(VolumeReply::Done)), "{op}");
    }
    assert!((6..=12).contains(&bench.renewals()), "{:?}", bench.asked);
    assert_eq!(
        bench.core.status(V).unwrap().attachment,
        AttachmentPhase::Attached(Generation::new(1 + bench.renewals()).unwrap())
    );
    let numbers = bench.nodes.values().flat_map(|node| node.blocks.values());
    let highest = numbers.map(|(state, _)| state.version.seq().get()).max();
    assert!(highest.unwrap() < 12, "{highest:?}");
    for op in 54..=60 {
        bench.assert_holds(100 + op, op % 7 * 4096, op as u8);
    }
    bench.tell(Event::CloseVolume { volume: V });
    assert!(bench.closed && bench.conns.is_empty());
}

#[test]
fn io_in_flight_during_renewal_executes_once_under_next_attachment() {
    let mut bench = Bench::renewed_after(3);
    (1..=3).for_each(|op| bench.write(op, op * 4096));
    bench.nodes.values_mut().for_each(|node| node.mute = true);
    bench.write(4, 4096);
    let part = VolumeOp::Write {
        offset: 8192 + 512,
        data: Bytes::from(vec![5; 512]),
    };
    bench.tell(Event::Submit {
        volume: V,
        op: OpId(5),
        request: part,
    });
    bench.read(6, 3 * 4096);
    bench.pass(Duration::from_millis(100));
    assert!(bench.renewals() == 1 && bench.replies.len() == 3, "{:?}", bench.asked);
    bench.nodes.values_mut().for_each(|node| node.mute = false);
    bench.pass(Duration::from_secs(10));
    bench.assert_holds(7, 4096, 4);
    bench.assert_holds(8, 3 * 4096, 3);
    assert!(bench.replies[&OpId(5)].is_ok() && bench.replies[&OpId(6)].is_ok());
    let held = &bench.nodes[&device(1)].blocks[&(ChunkIndex(0), 2)].1;
    assert!(held[..512] == [2; 512] && held[512..1024] == [5; 512] && held[1024..] == [2; 3072]);
}

#[test]
fn attachment_is_not_renewed_while_meta_is_down_or_a_replica_lags() {
    let mut bench = Bench::renewed_after(3);
    bench.write(1, 0);
    bench.meta_down = true;
    for op in 2..=20 {
        bench.write(op, 0);
        bench.pass(Duration::from_secs(1));
        assert!(bench.replies[&OpId(op)].is_ok(), "{op}");
    }
    assert_eq!(bench.renewals(), 0);
    bench.refuse = true;
    bench.lose(device(3));
    bench.meta_down = false;
    bench.pass(Duration::from_secs(5));
    bench.write(21, 0);
    assert!(bench.replies[&OpId(21)].is_ok() && bench.renewals() == 0);
    bench.refuse = false;
    bench.pass(Duration::from_secs(10));
    assert_eq!(bench.renewals(), 1);
    bench.assert_holds(22, 0, 21);
}

#[test]
fn renewal_does_not_take_volume_back_from_another_client() {
    let mut bench = Bench::renewed_after(3);
    (1..=3).for_each(|op| bench.write(op, 0));
    // Whose guest may have written, and have gone again.
    bench.holder = true;
    bench.pass(Duration::from_secs(5));
    assert_eq!(bench.renewals(), 1);
    assert_eq!(bench.core.status(V).unwrap().attachment, AttachmentPhase::Fenced);
    bench.write(4, 0);
    assert!(matches!(bench.replies[&OpId(4)], Err(VolumeError::Fenced)));
    assert!(bench.generation == 1 && bench.conns.is_empty());
}

#[test]
fn close_fails_operations_that_need_a_renewal_without_waiting_for_its_timeout() {
    let mut bench = Bench::new();
    bench.nodes.values_mut().for_each(|node| node.mute = true);
    bench.write(1, 0);
    bench.tell(Event::CloseVolume { volume: V });
    // A group that is not served yet can adopt other quorums only under a new generation (rule RC1).
    bench.lineage.policy = Some(ReplicaPolicy {
        revision: Default::default(),
        replicas: 3,
        quorums: Quorums {
            write_quorum: 3,
            ..description().quorums
        },
        needs_confirmation: false,
    });
    bench.tell(Event::Revised { volume: V });
    bench.pass(CoreLimits::DEFAULT.close_timeout / 4);
    assert!(matches!(bench.replies.get(&OpId(1)), Some(Err(VolumeError::Shutdown))));
    let is_released = matches!(bench.asked.last(), Some(MetaCall::Detach { .. }));
    assert!(bench.closed && is_released, "{:?}", bench.asked);
}

#[test]
fn responses_to_old_attachment_are_not_delivered_to_next_one() {
    let ours = Bench::new().core.hello(device(1));
    let mut theirs = ours.clone();
    theirs.limits.requests_in_flight = 1;
    let mut shared = Device::new(device(1), Time::ZERO);
    shared.accept_hello(ConnId(1), &ours, &theirs).unwrap();
    let other = VolumeHandle(2);
    for (volume, correlation) in [(V, 1), (V, 2), (other, 3)] {
        let request = envelope(Correlation(correlation), Class::Guest, Message::Ping(Empty));
        shared.admit(Time::ZERO, Some((volume, RequestId(correlation))), &request);
    }
    shared.forget(V);
    let answered = shared.complete_request(Time::ZERO, Correlation(1)).unwrap();
    assert_eq!(answered.requester, None);
    let next = shared.next_queued(Time::ZERO).unwrap();
    assert_eq!(next.correlation, Correlation(3), "the second is not sent any more");
}

#[test]
fn failing_path_to_a_former_member_is_watched_across_a_renewal_until_it_works() {
    let mut bench = Bench::renewed_after(20);
    let mut ops = 1..;
    let mut write = |bench: &mut Bench| {
        bench.write(ops.next().unwrap(), 0);
        bench.pass(Duration::from_secs(2));
    };
    write(&mut bench);
    bench.nodes.get_mut(&device(3)).unwrap().mute = true;
    (0..10).for_each(|_| write(&mut bench));
    assert_eq!(bench.renewals(), 0);
    for config in &mut bench.configs {
        assert_eq!(config.in_sync, [device(1), device(2)]);
        config.stale.clear();
        config.epoch.0 += 1;
    }
    (0..20).for_each(|_| write(&mut bench));
    assert!(bench.renewals() > 0);
    assert!(bench.core.devices[&device(3)].path.history.is_down());

    bench.nodes.get_mut(&device(3)).unwrap().mute = false;
    bench.pass(Duration::from_secs(30));
    assert!(!bench.core.devices.contains_key(&device(3)));
    assert_eq!(bench.conns.len(), 2);
}
