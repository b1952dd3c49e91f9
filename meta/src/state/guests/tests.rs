use cairn_api::internal;
use cairn_proto::ids::ExportId;
use proptest::prelude::*;

use super::*;
use crate::state::Outcome;
use crate::state::command::{Attach, DeleteVolume, Detach, Logged, SettingsPatch, UpdateVolume};
use crate::state::events::EventKind;
use crate::state::tests::{Fixture, GIB, attach, by_name, create, forced_claim};

/// A cluster with volume `v`. Runs 1 and 3 belong to one export, run 2 to another.
struct Story {
    fixture: Fixture,
    claims: u64,
}

impl Story {
    fn new() -> Story {
        let mut fixture = Fixture::new(3);
        fixture.apply(create("v", GIB)).unwrap();
        Story { fixture, claims: 0 }
    }

    fn guests(&self) -> Guests {
        self.fixture.0.find(&by_name("v")).unwrap().1.guests.clone()
    }

    /// Returns a forced claim, which skips D10 to D12, so that D1 to D8 alone decide it.
    fn claim(&mut self, run: u8, guest: u8, want: ClaimKind) -> ArbitrateClaim {
        self.claims += 1;
        let claim = Claim {
            run: ClientId([run; 16]),
            number: ClaimNumber(self.claims),
            guest: Guest {
                name: GuestName([guest; 16]),
                export: ExportId([1 + run % 2; 16]),
                process: Some(guest.into()),
                family: (guest > 1).then_some(Family([guest / 2; 16])),
                description: format!("VM{guest}"),
            },
            kind: want,
            turn: self.guests().turn,
            holds: false,
            known_since: ClaimNumber(0),
            rings: None,
            may_wait: false,
        };
        forced_claim(claim)
    }

    /// Applies the command, and checks the encodings on its way.
    fn send(&mut self, command: &ArbitrateClaim) -> Verdict {
        let wire = internal::ClaimVolumeRequest::of(None, command.claim.clone(), ClaimTerms::default());
        assert_eq!(wire.to_claim().as_ref(), Some(&command.claim));
        let logged = Logged {
            by: None,
            time_ms: 1,
            command: command.clone().into(),
        };
        assert_eq!(Logged::decode(&logged.encode().unwrap()), Ok(logged));
        let Ok(Outcome::ClaimDecided(ruling)) = self.fixture.apply(command.clone()) else {
            panic!("no ruling on {command:?}")
        };
        assert_eq!(
            internal::ClaimVolumeResponse::from(ruling.clone()).to_ruling().as_ref(),
            Some(&ruling)
        );
        ruling.verdict
    }

    fn ask(&mut self, run: u8, guest: u8, want: ClaimKind) -> Verdict {
        let claim = self.claim(run, guest, want);
        self.send(&claim)
    }

    /// The same for a guest whose only ring stands at this index.
    fn ask_at(&mut self, run: u8, guest: u8, want: ClaimKind, index: u16) -> Verdict {
        let mut command = self.claim(run, guest, want);
        command.claim.rings = RingPosition::of(&[index]);
        self.send(&command)
    }

    fn refusal(&mut self, command: impl Into<crate::state::command::Command>) -> Option<Code> {
        self.fixture.apply(command).err().map(|refusal| refusal.code)
    }
}

#[test]
fn takeover_is_logged_with_both_guests_and_the_displaced_guest_is_refused() {
    let mut story = Story::new();
    story.ask(1, 1, ClaimKind::Take);
    let turn = Some(story.guests().turn);
    story.ask(2, 2, ClaimKind::Read);
    let (_, event) = story.fixture.0.events().next_back().unwrap();
    assert_eq!(
        (event.kind(), &*event.message()),
        (EventKind::TakenOver, "VM2 took over volume `v` from VM1")
    );
    assert_eq!(
        story.refusal(Attach {
            turn,
            ..attach("v", 1, true)
        }),
        Some(Code::LostDisk)
    );
    story.ask(2, 2, ClaimKind::Disconnect);
    assert_eq!(
        story.ask(3, 1, ClaimKind::Read),
        Verdict::Lost("the volume was taken over by VM2 0 s ago".into())
    );
    story.ask(3, 1, ClaimKind::Disconnect);
    assert_eq!(story.ask(3, 1, ClaimKind::Read), Verdict::Granted);
}

#[test]
fn displaced_guest_list_drops_its_oldest_entry_and_survives_recovery() {
    let mut story = Story::new();
    for guest in 1..=66 {
        story.ask(1, guest, ClaimKind::Take);
    }
    let guests = story.guests();
    assert_eq!(
        guests.lost_names(),
        Vec::from_iter((2..=65).map(|guest| GuestName([guest; 16])))
    );
    let mut recovered = Guests::of_names(false, guests.name(), &guests.lost_names());
    assert_eq!(
        (recovered.name(), recovered.lost_names()),
        (guests.name(), guests.lost_names())
    );
    assert!(
        recovered
            .arbitrate(
                1,
                &story.claim(1, 66, ClaimKind::Disconnect).claim,
                ClaimTerms::default(),
                None,
                Liveness::Unknown
            )
            .is_vacant
    );
}

#[test]
fn released_volume_is_in_use_until_guest_disconnects_cleanly() {
    let mut story = Story::new();
    let volume = || by_name("v");
    let set = |shared, force| UpdateVolume {
        force,
        ..UpdateVolume::new(
            volume(),
            SettingsPatch {
                shared: Some(shared),
                ..Default::default()
            },
        )
    };
    let delete = || DeleteVolume {
        volume: volume(),
        force: false,
    };
    let in_use = Some(Code::VolumeAttached);
    story.ask(1, 1, ClaimKind::Take);
    story.fixture.apply(attach("v", 1, true)).unwrap();
    assert_eq!(story.refusal(set(true, true)), in_use);
    let generation = Generation::new(1).unwrap();
    story
        .fixture
        .apply(Detach {
            table_revision: None,
            revision: Default::default(),
            volume: volume(),
            generation,
            replicas_equal: true,
            next_write: None,
        })
        .unwrap();
    let import = story.claim(2, 0, ClaimKind::TakeIfUnused);
    assert_eq!(
        [
            story.refusal(import),
            story.refusal(delete()),
            story.refusal(set(true, false))
        ],
        [in_use; 3]
    );

    assert_eq!(story.refusal(set(true, true)), None);
    for guest in [2, 3, 2] {
        assert_eq!(story.ask(1, guest, ClaimKind::Take), Verdict::Granted);
    }
    assert_eq!(story.refusal(set(false, false)), None);
    assert!(matches!(story.ask(1, 1, ClaimKind::Take), Verdict::Lost(_)));
    assert_eq!(story.ask(2, 0, ClaimKind::TakeIfUnused), Verdict::Granted);
    assert_eq!(story.refusal(delete()), None);
}

#[test]
fn holder_claim_is_refused_after_recovery_until_the_holder_has_reported() {
    let mut story = Story::new();
    story.fixture.0.find_mut(&by_name("v")).unwrap().1.unclaimed = true;
    story.fixture.0.update_lookup();
    let mut reader = story.claim(1, 2, ClaimKind::ReadAlongside);
    reader.claim.holds = true;
    assert_eq!(story.refusal(reader), Some(Code::Recovering));
}

#[test]
fn read_only_guest_survives_an_export_restart_but_not_a_write_by_the_owner() {
    let mut story = Story::new();
    story.ask(1, 1, ClaimKind::Take);
    for run in [1, 3] {
        assert_eq!(story.ask(run, 2, ClaimKind::Read), Verdict::ReadAlongside);
    }
    story.ask(3, 1, ClaimKind::Take);
    assert!(matches!(story.ask(3, 2, ClaimKind::Take), Verdict::Lost(_)));
}

#[test]
fn read_only_guests_neither_push_out_fenced_guests_nor_gain_ownership_after_recovery() {
    let mut story = Story::new();
    for guest in 1..=70 {
        story.ask(
            1,
            guest,
            if guest <= 2 {
                ClaimKind::Take
            } else {
                ClaimKind::ReadAlongside
            },
        );
    }
    assert!(matches!(story.ask(1, 1, ClaimKind::Take), Verdict::Lost(_)));
    let mut recovered = Guests {
        turn: story.guests().turn,
        ..story.guests().for_descriptor().restored()
    };
    assert_eq!(
        recovered
            .arbitrate(
                1,
                &story.claim(3, 99, ClaimKind::Read).claim,
                ClaimTerms::default(),
                None,
                Liveness::Unknown
            )
            .verdict,
        Verdict::ReadAlongside
    );
}

#[test]
fn forced_update_evicts_the_guest_even_if_no_setting_changes() {
    let mut story = Story::new();
    story.ask(1, 1, ClaimKind::Take);
    assert_eq!(
        story.refusal(UpdateVolume {
            force: true,
            ..UpdateVolume::new(
                by_name("v"),
                SettingsPatch {
                    shared: Some(false),
                    ..Default::default()
                }
            )
        }),
        None
    );
    assert_eq!(story.guests().lost_names(), [GuestName([1; 16])]);
}

#[test]
fn migrated_guest_gets_the_volume_only_at_the_ring_position_where_the_source_stopped() {
    let mut story = Story::new();
    story.ask(1, 1, ClaimKind::Take);
    let mut early = story.claim(2, 2, ClaimKind::Read);
    (early.claim.rings, early.claim.may_wait) = (RingPosition::of(&[7]), true);
    assert_eq!(story.send(&early), Verdict::NotGranted);
    story.ask_at(1, 1, ClaimKind::Handover, 7);
    assert!(matches!(story.ask_at(2, 3, ClaimKind::Read, 6), Verdict::Lost(_)));
    story.ask(1, 1, ClaimKind::Exited);
    assert_eq!(story.send(&early), Verdict::Granted);

    // The migration fails, and the source goes on. Its handover comes once more, and then the target wakes up.
    let mut late = story.claim(2, 2, ClaimKind::Handover);
    late.claim.rings = RingPosition::of(&[9]);
    story.send(&late);
    assert_eq!(story.ask_at(2, 2, ClaimKind::Read, 9), Verdict::Granted);
    story.send(&late);
    assert!(matches!(story.ask_at(1, 4, ClaimKind::Read, 9), Verdict::Lost(_)));
    assert!(
        matches!(story.ask(3, 4, ClaimKind::Read), Verdict::Lost(_)),
        "nor after a reboot"
    );

    // A saved VM is restored. A zombie hands nothing over.
    story.ask_at(2, 2, ClaimKind::Disconnect, 11);
    story.ask_at(3, 4, ClaimKind::Handover, 12);
    assert_eq!(story.ask_at(2, 5, ClaimKind::Read, 11), Verdict::Granted);
    let mut events = story.fixture.0.events();
    assert!(!events.any(|(_, event)| event.kind() == EventKind::TakenOver));
}

/// Guests 2 and 3 are of one family, and so are 4 and 5.
#[test]
fn migration_target_keeps_its_claim_across_restarts_until_another_guest_takes_over() {
    let mut story = Story::new();
    assert_eq!(story.ask(1, 2, ClaimKind::Plug), Verdict::Granted);
    let busy = "volume `v` is in use by VM2: stop the guest first, or evict it with `cairn volume evict v`";
    assert_eq!(story.ask(2, 4, ClaimKind::Plug), Verdict::Busy(busy.into()));
    let mut recovered = story.guests().for_descriptor().restored();
    recovered.turn = story.guests().turn;
    let plug = story.claim(2, 3, ClaimKind::Plug);
    assert_eq!(
        recovered
            .arbitrate(1, &plug.claim, ClaimTerms::default(), None, Liveness::Alive)
            .verdict,
        Verdict::Following
    );
    assert_eq!(story.send(&plug), Verdict::Following);
    assert_eq!(story.ask(3, 2, ClaimKind::Resume), Verdict::Granted);
    assert_eq!(story.ask(4, 3, ClaimKind::Resume), Verdict::Following);

    let mut other = story.claim(2, 4, ClaimKind::Plug);
    (other.liveness, other.turn) = (Liveness::Dead, plug.claim.turn);
    assert!(
        matches!(story.send(&other), Verdict::Busy(_)),
        "the guest has come back since"
    );
    (other.liveness, other.turn) = (Liveness::Dead, other.claim.turn);
    assert_eq!(story.send(&other), Verdict::Granted);
    story.ask(2, 4, ClaimKind::Exited);
    assert_eq!(
        story.ask(4, 3, ClaimKind::Follow),
        Verdict::Lost("the volume was taken over by VM4 0 s ago".into())
    );
}

#[test]
fn eviction_survives_attachment_renewal_and_does_not_affect_the_next_guest() {
    let mut story = Story::new();
    story.ask(1, 2, ClaimKind::Plug);
    story.ask(2, 3, ClaimKind::Plug);
    story.fixture.apply(attach("v", 1, true)).unwrap();
    let evict = EvictVolume {
        volume: by_name("v"),
        turn: story.guests().turn,
    };
    assert_eq!(
        [story.refusal(evict.clone()), story.refusal(evict.clone())],
        [None, None]
    );
    story.fixture.apply(attach("v", 1, true)).unwrap();
    assert!(story.fixture.0.find(&by_name("v")).unwrap().1.is_evicted());
    for (run, guest) in [(1, 2), (2, 3)] {
        assert!(matches!(story.ask(run, guest, ClaimKind::Resume), Verdict::Lost(_)));
    }
    assert_eq!(story.ask(2, 4, ClaimKind::Plug), Verdict::Granted);
    assert_eq!(story.refusal(evict), Some(Code::StaleGeneration));
}

impl Story {
    /// Returns a cluster in which `guest` has been evicted, and run 1 still holds its attachment.
    fn after_eviction_of(guest: u8) -> Story {
        let mut story = Story::new();
        story.ask(1, guest, ClaimKind::Take);
        story.fixture.apply(attach("v", 1, true)).unwrap();
        let evict = EvictVolume {
            volume: by_name("v"),
            turn: story.guests().turn,
        };
        story.fixture.apply(evict).unwrap();
        story
    }
}

#[test]
fn eviction_of_an_unnamed_guest_survives_renewal_but_ends_when_another_client_attaches() {
    for (client, is_pending) in [(1, true), (2, false)] {
        let mut story = Story::after_eviction_of(0);
        story.fixture.apply(attach("v", client, true)).unwrap();
        assert_eq!(story.fixture.0.find(&by_name("v")).unwrap().1.is_evicted(), is_pending);
    }
}

#[test]
fn attachment_renewal_by_an_evicted_holder_raises_the_volume_revision() {
    let mut story = Story::after_eviction_of(1);
    let before = story.fixture.0.find(&by_name("v")).unwrap().1.revision;
    story.fixture.apply(attach("v", 1, true)).unwrap();
    assert!(story.fixture.0.find(&by_name("v")).unwrap().1.revision > before);
}

#[test]
fn new_guest_cannot_reuse_the_attachment_of_an_evicted_guest() {
    use ClaimKind::{Plug, Read, ReadAlongside, Take, TakeIfUnused};
    // Guest 0 has no name.
    for evicted in [0, 1] {
        for kind in [Plug, Read, ReadAlongside, Take, TakeIfUnused] {
            let mut story = Story::after_eviction_of(evicted);
            let mut claim = |kind, holds| {
                let mut command = story.claim(1, 2, kind);
                command.claim.holds = holds;
                match story.fixture.apply(command) {
                    Ok(Outcome::ClaimDecided(ruling)) => (ruling.verdict, ruling.held),
                    other => panic!("no ruling: {other:?}"),
                }
            };
            assert_eq!(claim(kind, true), (Verdict::NotGranted, None), "{kind:?}");
            assert_eq!(claim(Read, false), (Verdict::Granted, None), "{kind:?}");
        }
    }
}

#[test]
fn an_eviction_is_pending_again_if_the_next_guest_leaves_without_attaching() {
    let mut story = Story::after_eviction_of(1);
    for (kind, is_pending) in [(ClaimKind::Read, false), (ClaimKind::Disconnect, true)] {
        story.ask(1, 2, kind);
        assert_eq!(story.fixture.0.find(&by_name("v")).unwrap().1.is_evicted(), is_pending);
    }
}

impl Story {
    fn arbitrate(&mut self, claim: Claim, terms: ClaimTerms, liveness: Liveness) -> Verdict {
        let wire = internal::ClaimVolumeRequest::of(None, claim.clone(), terms);
        assert_eq!(wire.terms(), terms);
        let command = ArbitrateClaim {
            liveness,
            turn: claim.turn,
            ..ArbitrateClaim::new(by_name("v"), claim, terms)
        };
        let Ok(Outcome::ClaimDecided(ruling)) = self.fixture.apply(command) else {
            panic!("the claim got no ruling")
        };
        assert_eq!(
            internal::ClaimVolumeResponse::from(ruling.clone()).to_ruling().as_ref(),
            Some(&ruling)
        );
        ruling.verdict
    }

    fn count_refusals(&self) -> usize {
        self.fixture
            .0
            .events()
            .filter(|(_, event)| event.kind() == EventKind::GuestRefused)
            .count()
    }
}

#[test]
fn tcp_guest_is_refused_at_connect_unless_volume_allows_takeovers() {
    let mut story = Story::new();
    story.ask(1, 1, ClaimKind::Take);
    let before = story.guests();
    let tcp = ClaimTerms {
        is_tcp: true,
        ..ClaimTerms::default()
    };
    let connecting = ClaimTerms {
        is_connecting: true,
        ..tcp
    };
    let query = story.claim(2, 2, ClaimKind::Query).claim;
    let busy = "volume `v` is in use by VM1: stop the guest first, or evict it with `cairn volume evict v`";
    for (liveness, verdict) in [
        (Liveness::Unknown, Verdict::Contested),
        (Liveness::Alive, Verdict::Busy(busy.into())),
        (Liveness::Alive, Verdict::Busy(busy.into())),
        (Liveness::Dead, Verdict::NotGranted),
    ] {
        assert_eq!(story.arbitrate(query.clone(), connecting, liveness), verdict);
    }
    assert_eq!((story.guests(), story.count_refusals()), (before, 1));

    let allow = UpdateVolume::new(
        by_name("v"),
        SettingsPatch {
            tcp_takeover: Some(true),
            ..Default::default()
        },
    );
    assert_eq!(story.refusal(allow), None);
    assert_eq!(State::decode(&story.fixture.0.encode()).as_ref(), Ok(&story.fixture.0));
    let local = story.claim(2, 3, ClaimKind::Take).claim;
    assert!(matches!(
        story.arbitrate(local, ClaimTerms::default(), Liveness::Alive),
        Verdict::Busy(_)
    ));
    let remote = story.claim(2, 2, ClaimKind::Take).claim;
    assert_eq!(story.arbitrate(remote, tcp, Liveness::Alive), Verdict::Granted);
}

#[test]
fn unnamed_guests_are_distinguished_by_export_and_address() {
    let mut story = Story::new();
    let mut take = |run, address| {
        let mut claim = story.claim(run, 0, ClaimKind::Take).claim;
        claim.guest.family = Some(Family([address; 16]));
        story.arbitrate(claim, ClaimTerms::default(), Liveness::Alive) == Verdict::Granted
    };
    assert_eq!(
        [take(1, 1), take(1, 2), take(2, 1), take(3, 1)],
        [true, false, false, true]
    );
}

/// Guests 2 and 3 have one UUID, and guest 4 has another.
#[test]
fn incoming_migration_is_accepted_only_for_the_vm_that_owns_the_volume() {
    let mut story = Story::new();
    story.ask(1, 2, ClaimKind::Take);
    let incoming = ClaimTerms {
        is_incoming: true,
        ..ClaimTerms::default()
    };
    let mut claim = |guest, kind| {
        let claim = story.claim(2, guest, kind).claim;
        story.arbitrate(claim, incoming, Liveness::Alive)
    };
    assert!(matches!(claim(4, ClaimKind::Read), Verdict::Busy(_)));
    assert_eq!(claim(3, ClaimKind::Read), Verdict::Following);
    assert_eq!(claim(3, ClaimKind::Take), Verdict::Granted);
}

/// What a claim of a block device may do while nobody is dead.
fn check_device(before: &Guests, claim: &Claim, verdict: &Verdict, after: &Guests) {
    let name = claim.guest.name;
    let follows = |guests: &Guests| guests.lost.iter().any(|loser| loser.name == name && loser.follows);
    match verdict {
        Verdict::Granted if after == before || before.name() == Some(name) => {}
        Verdict::Granted if follows(before) => assert!(claim.kind == ClaimKind::Follow || before.guest.is_none(), "D8"),
        Verdict::Granted => assert!(
            claim.kind == ClaimKind::Plug && !before.is_taken() && !before.lost_names().contains(&name),
            "D1, D7"
        ),
        Verdict::Following => {
            assert!(follows(after) && after.guest == before.guest, "D8");
            assert_eq!(
                after.named().unwrap().family.unwrap(),
                claim.guest.family.unwrap(),
                "D8"
            );
        }
        _ => assert_eq!(after, before),
    }
}

/// What one claim may do to the record.
fn check_rules(before: &Guests, claim: &Claim, holds: bool, verdict: &Verdict, after: &Guests) {
    let name = claim.guest.name;
    let names = |guests: &Guests| {
        let owner = guests.guest.iter().map(|owner| (owner.guest.name, owner.last));
        let all = owner.chain(guests.lost.iter().map(|loser| (loser.name, loser.last)));
        Vec::from_iter(all.filter(|(name, _)| *name != GuestName::NONE))
    };
    for (known, last) in names(before) {
        let is_heard = claim.kind == ClaimKind::Disconnect && last.run == claim.run && last.number < claim.number;
        let leaves = known == name && (is_heard || claim.kind == ClaimKind::Exited);
        let count = names(after).iter().filter(|(other, _)| *other == known).count();
        assert_eq!(count, usize::from(!leaves), "D1, D2: only a goodbye forgets {known}");
    }
    if !claim.kind.is_leaving() && (claim.turn != before.turn || (claim.holds && !holds)) {
        assert_eq!(after, before, "D4: an old claim changes nothing");
    }
    if matches!(claim.kind, ClaimKind::Plug | ClaimKind::Resume | ClaimKind::Follow) {
        return check_device(before, claim, verdict, after);
    }
    if matches!(claim.kind, ClaimKind::Path | ClaimKind::Drained) {
        assert!(matches!(verdict, Verdict::Lost(_) | Verdict::NotGranted), "NV2");
        assert_eq!(after, before, "NV2: a host that is not listed changes nothing");
        return;
    }
    if let Some(loser) = before.lost.iter().find(|loser| loser.name == name) {
        let is_known = loser.is_side_reader && loser.last.run == claim.run && loser.last.number >= claim.known_since;
        let is_known = is_known || loser.quiet_turn == Some(before.turn);
        assert!(
            is_known || matches!(verdict, Verdict::Lost(_) | Verdict::NotGranted),
            "D1, D5"
        );
    }
    for loser in after
        .lost
        .iter()
        .filter(|loser| loser.is_side_reader && !before.lost.contains(loser))
    {
        assert_eq!((loser.name, verdict), (name, &Verdict::ReadAlongside), "D5");
    }
    let is_new = name != GuestName::NONE && names(before).iter().all(|(known, _)| *known != name);
    if is_new && claim.rings.is_some() && claim.rings != before.handover {
        assert!(matches!(verdict, Verdict::Lost(_) | Verdict::NotGranted), "D6");
    }
    assert!(
        after.turn == before.turn || after.handover.is_none(),
        "D6: a grant ends it"
    );
    match verdict {
        Verdict::Granted => {
            assert_eq!(after.guest.as_ref().unwrap().guest, claim.guest);
            assert!(after == before || after.turn > before.turn, "D4");
        }
        Verdict::ReadAlongside => assert!(name == GuestName::NONE || after.lost_names().contains(&name), "D5"),
        Verdict::Lost(_) => {
            assert!(before.lost_names().contains(&name) || (claim.rings.is_some() && claim.rings != before.handover));
            assert_eq!(after.guest, before.guest);
        }
        Verdict::Following | Verdict::Busy(_) | Verdict::Contested => panic!("{verdict:?} for a forced claim"),
        Verdict::NotGranted => assert_eq!(after.turn, before.turn),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn claim_invariants_hold_for_late_and_duplicate_claims(
        steps in prop::collection::vec((1..4u8, 0..5u8, 0..ClaimKind::ALL.len(), 0..8u8, any::<prop::sample::Index>()), 1..60),
    ) {
        let mut story = Story::new();
        let mut made = Vec::new();
        let mut holder = 0;
        for (run, guest, want, twist, earlier) in steps {
            let before = story.guests();
            if ClaimKind::ALL[want] == ClaimKind::TakeIfUnused {
                story.fixture.apply(attach("v", run, true)).unwrap();
                holder = run;
                prop_assert_eq!(story.guests(), before, "D3: an attachment moves no name");
                continue;
            }
            let mut command = story.claim(run, guest, ClaimKind::ALL[want]);
            command.claim.holds = twist == 0;
            if twist == 1 {
                command.claim.known_since = command.claim.number;
            }
            command.claim.rings = RingPosition::of(&[u16::from(twist).saturating_sub(3) % 3]);
            made.push(command.clone());
            let command = if twist > 5 { earlier.get(&made) } else { &command };
            let verdict = story.send(command);
            check_rules(&before, &command.claim, command.claim.run.0[0] == holder, &verdict, &story.guests());
        }
        prop_assert_eq!(State::decode(&story.fixture.0.encode()), Ok(story.fixture.0));
    }
}
