//! What the model in `cairn-chaos` does not judge: who waits, shared volumes, and guests without a name.

use cairn_client::core::api::MetaError;
use cairn_client::fencing::api::{
    Arrival, Challenge, ClaimMode, Effect, GuestAction, GuestEvent, RequiredAccess, SessionId,
};
use cairn_client::fencing::{Gate, api, limits};
use cairn_meta::state::guests::{Guests, Liveness};
use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Guest, Ruling, Verdict};
use cairn_proto::ids::{ClaimNumber, ClientId, Generation, GuestName, GuestTurn};
use cairn_proto::time::Time;

/// A gate and meta's record. Operations are numbers, and end as soon as they start.
struct Bench {
    gate: Gate<u32>,
    meta: Guests,
    claim: Option<Claim>,
    started: Vec<u32>,
    failed: Vec<u32>,
    closed: Vec<u64>,
}

impl Bench {
    /// Sessions from 0 on, each with a name and a claim mode.
    fn new(shared: bool, sessions: &[(u8, ClaimMode)]) -> Bench {
        let gate = Gate::new(ClientId([1; 16]), ClaimNumber(0));
        let meta = Guests::of_names(shared, None, &[]);
        let mut bench = Bench {
            gate,
            meta,
            claim: None,
            started: vec![],
            failed: vec![],
            closed: vec![],
        };
        for (&(name, mode), id) in sessions.iter().zip(0..) {
            bench.arrive(id, name, mode);
        }
        bench
    }

    fn arrive(&mut self, id: u64, name: u8, mode: ClaimMode) {
        let guest = Guest {
            name: GuestName([name; 16]),
            ..Guest::default()
        };
        self.tell(GuestEvent::Arrived(
            SessionId(id),
            Arrival {
                guest,
                mode,
                turn: self.meta.turn,
                is_marked: false,
                rings: None,
                terms: Default::default(),
            },
        ));
    }

    fn tell(&mut self, event: GuestEvent) {
        self.gate.handle(Time::ZERO, event);
        self.handle_command();
    }

    fn submit(&mut self, id: u64, need: RequiredAccess, op: u32) -> &mut Bench {
        if let Some(op) = self.gate.submit(Time::ZERO, SessionId(id), need, op) {
            self.start(SessionId(id), need, op);
        }
        self.handle_command();
        self
    }

    fn start(&mut self, id: SessionId, need: RequiredAccess, op: u32) {
        self.started.push(op);
        if need == RequiredAccess::Write {
            self.gate.written(id);
        }
    }

    /// Meta answers the claim in flight.
    fn rule(&mut self) -> &mut Bench {
        let ruling = self.meta.arbitrate(
            1,
            &self.claim.take().unwrap(),
            ClaimTerms::default(),
            Generation::new(1),
            Liveness::Dead,
        );
        self.tell(GuestEvent::Ruling(Ok(ruling)));
        self
    }

    fn handle_command(&mut self) {
        while let Some(effect) = self.gate.poll_effect() {
            match effect {
                Effect::Start(id, need, op) => self.start(id, need, op),
                Effect::Fail(op, _) => self.failed.push(op),
                Effect::Attach { .. } => {
                    self.gate.attached();
                    self.gate.sealed();
                }
                Effect::Driver(GuestAction::Claim(claim, _)) => self.claim = Some(claim),
                Effect::Driver(GuestAction::Close(id)) => self.closed.push(id.0),
                Effect::Driver(_) | Effect::Fence => {}
            }
        }
    }
}

#[test]
fn owner_write_waits_for_a_competing_claim_only_if_meta_responded_recently() {
    for is_meta_up in [false, true] {
        let mut bench = Bench::new(false, &[(1, ClaimMode::Local), (2, ClaimMode::Local)]);
        bench
            .submit(0, RequiredAccess::Write, 1)
            .rule()
            .submit(1, RequiredAccess::Read, 2)
            .rule()
            .submit(1, RequiredAccess::Write, 3);
        if is_meta_up {
            bench.rule();
        }
        bench.submit(0, RequiredAccess::Write, 4).rule();
        let (winner, loser) = if is_meta_up { (3, 4) } else { (4, 3) };
        assert_eq!((bench.started, bench.failed), (vec![1, 2, winner], vec![loser]));
    }
}

#[test]
fn host_alternating_between_paths_is_rate_limited() {
    let mut bench = Bench::new(false, &[(1, ClaimMode::Initiator); 2]);
    assert!(bench.submit(0, RequiredAccess::Write, 1).claim.take().is_some());
    bench.tell(GuestEvent::Ruling(Ok(Ruling {
        verdict: Verdict::Granted,
        turn: GuestTurn(1),
        held: None,
        is_shared: false,
        is_vacant: false,
    })));
    bench.tell(GuestEvent::Path(api::PathEvent::Responded(SessionId(0), Challenge(1))));
    bench.submit(1, RequiredAccess::Write, 2);
    assert!(bench.started == [1] && bench.claim.is_none());
    bench.gate.handle_timeout(Time::ZERO + limits::CONTEST_PAUSE);
    bench.handle_command();
    assert_eq!(bench.claim.unwrap().kind, ClaimKind::Path);
}

#[test]
fn second_guest_that_only_read_becomes_the_owner_when_the_first_exits() {
    let mut bench = Bench::new(false, &[(1, ClaimMode::Local), (2, ClaimMode::Local)]);
    bench
        .submit(0, RequiredAccess::Write, 1)
        .rule()
        .submit(1, RequiredAccess::Read, 2)
        .rule();
    bench.tell(GuestEvent::Left {
        session: SessionId(0),
        clean_exit: true,
    });
    bench.rule().rule();
    assert_eq!(
        (bench.meta.name(), bench.meta.lost_names()),
        (Some(GuestName([2; 16])), vec![])
    );
}

#[test]
fn guest_arriving_after_an_eviction_does_no_io_until_the_volume_is_reattached() {
    // Guest 0 has no name.
    for (shared, evicted, next, mode) in [
        (false, 1, 2, ClaimMode::Local),
        (false, 0, 2, ClaimMode::Local),
        (false, 0, 0, ClaimMode::Direct),
        (true, 1, 2, ClaimMode::Local),
    ] {
        let mut bench = Bench::new(shared, &[(evicted, mode)]);
        bench.submit(0, RequiredAccess::Write, 1).rule();
        bench.meta.guest = None;
        bench.meta.turn.0 += 1;

        // The metadata servers are slow, but a marker file does not replace their response.
        bench.arrive(1, next, mode);
        bench.submit(1, RequiredAccess::Read, 2);
        bench.tell(GuestEvent::Marked(GuestName([next; 16])));
        assert_eq!(bench.started, [1]);

        // They report the evicted guest's attachment as lost.
        let ruling = bench.meta.arbitrate(
            1,
            &bench.claim.take().unwrap(),
            ClaimTerms::default(),
            None,
            Liveness::Dead,
        );
        bench.tell(GuestEvent::Ruling(Ok(ruling)));
        bench
            .rule()
            .submit(1, RequiredAccess::Write, 3)
            .submit(0, RequiredAccess::Write, 4);
        assert_eq!((bench.started, bench.failed), (vec![1, 2, 3], vec![4]));
    }
}

#[test]
fn after_guest_exit_its_write_fails_and_only_the_disconnect_claim_is_retried() {
    let mut bench = Bench::new(false, &[(1, ClaimMode::Local)]);
    bench.submit(0, RequiredAccess::Write, 1);
    bench.tell(GuestEvent::Left {
        session: SessionId(0),
        clean_exit: true,
    });
    for _ in 0..2 {
        bench.claim = None;
        bench.tell(GuestEvent::Ruling(Err(MetaError::Unreachable(String::new()))));
        bench.gate.handle_timeout(Time::MAX);
        bench.handle_command();
        assert_eq!(
            (bench.claim.as_ref().unwrap().kind, bench.gate.finished()),
            (ClaimKind::Disconnect, None)
        );
    }
    assert!(bench.rule().gate.finished().is_some());
    assert_eq!(bench.failed, [1]);
}

#[test]
fn shared_volume_admits_all_writers_and_a_reconnect_closes_the_old_connection() {
    let mut bench = Bench::new(
        true,
        &[
            (1, ClaimMode::Remote),
            (2, ClaimMode::Remote),
            (3, ClaimMode::Local),
            (1, ClaimMode::Remote),
        ],
    );
    bench.submit(0, RequiredAccess::Write, 1).rule();
    bench.submit(1, RequiredAccess::Write, 2).rule();
    bench
        .submit(2, RequiredAccess::Write, 3)
        .submit(0, RequiredAccess::Write, 4);
    bench.submit(3, RequiredAccess::Write, 5).rule();
    bench
        .submit(0, RequiredAccess::Write, 6)
        .submit(1, RequiredAccess::Write, 7);
    assert_eq!(
        (bench.started, bench.closed, bench.claim),
        (vec![1, 2, 3, 4, 5, 7], vec![0], None)
    );
}

#[test]
fn unnamed_connections_count_as_one_guest_and_a_new_one_regains_ownership() {
    let mut bench = Bench::new(
        false,
        &[(0, ClaimMode::Direct), (0, ClaimMode::Direct), (1, ClaimMode::Local)],
    );
    bench
        .submit(0, RequiredAccess::Write, 1)
        .rule()
        .submit(1, RequiredAccess::Write, 2);
    bench
        .submit(2, RequiredAccess::Write, 3)
        .rule()
        .rule()
        .submit(0, RequiredAccess::Nothing, 4)
        .submit(1, RequiredAccess::Read, 5);
    bench.arrive(3, 0, ClaimMode::Direct);
    bench
        .submit(3, RequiredAccess::Read, 6)
        .rule()
        .rule()
        .submit(2, RequiredAccess::Read, 7);
    assert_eq!((bench.started, bench.failed), (vec![1, 2, 3, 6], vec![4, 5, 7]));
}

#[test]
fn stale_claim_response_neither_closes_the_connection_nor_evicts_the_owner() {
    let mut bench = Bench::new(false, &[(1, ClaimMode::Remote), (2, ClaimMode::Local)]);
    bench.submit(0, RequiredAccess::Write, 1).rule();
    let present = std::mem::take(&mut bench.meta);
    bench.arrive(2, 1, ClaimMode::Remote);
    let mut old = std::mem::replace(&mut bench.meta, present);
    bench
        .submit(2, RequiredAccess::Write, 2)
        .rule()
        .submit(1, RequiredAccess::Read, 3);
    let ruling = old.arbitrate(
        1,
        &bench.claim.take().unwrap(),
        ClaimTerms::default(),
        None,
        Liveness::Dead,
    );
    bench.tell(GuestEvent::Ruling(Ok(ruling)));
    bench.submit(2, RequiredAccess::Write, 4);
    assert_eq!((bench.started, bench.closed), (vec![1, 2, 4], vec![0]));
}

#[test]
fn transferred_session_resumes_writing_only_if_the_owner_has_not_changed() {
    for (shared, name, mode) in [
        (false, 1, ClaimMode::Remote),
        (false, 0, ClaimMode::Direct),
        (true, 1, ClaimMode::Local),
    ] {
        for later_turns in [0, 1] {
            let mut bench = Bench::new(shared, &[(name, mode)]);
            let carried = bench
                .submit(0, RequiredAccess::Write, 1)
                .rule()
                .gate
                .takeover_state(SessionId(0))
                .unwrap();
            bench.tell(GuestEvent::TransferredOut(SessionId(0)));
            if name == 0 {
                bench.rule();
            }
            assert!(carried.has_disk && bench.claim.is_none());

            bench.gate = Gate::new(ClientId([2; 16]), ClaimNumber(0));
            bench.meta.turn.0 += later_turns;
            bench.arrive(0, name, mode);
            bench.tell(GuestEvent::TransferredIn(SessionId(0), carried));
            bench.submit(0, RequiredAccess::Write, 2);
            match later_turns {
                0 => assert_eq!(bench.rule().started, [1, 2]),
                _ => assert_eq!((bench.claim, bench.closed), (None, vec![0])),
            }
        }
    }
}
