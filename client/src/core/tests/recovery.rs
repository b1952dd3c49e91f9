//! What members must have before their answers count, and how a holder outlasts a recovery.

use cairn_proto::descriptor::Descriptor;
use cairn_proto::guests::{Guest, Ruling, Verdict};
use cairn_proto::planted::{BUILT_IN, Planted};

use super::*;
use crate::core::api::WaitReason;
use crate::fencing::api::{Arrival, ClaimMode, GuestEvent, SessionId};

const NEW: ClusterIncarnation = ClusterIncarnation(5);
const A_WHILE: Duration = Duration::from_secs(5);

/// What the bench's meta knows of the volume.
pub(super) struct Metadata {
    pub(super) size: ByteSize,
    revision: u32,
    /// The answer to everything but a holder's report.
    error: Option<MetaError>,
    /// A renewal finds no holder until that has reported so often: once for each further recovery.
    reports_missing: u32,
}

impl Default for Metadata {
    fn default() -> Metadata {
        Metadata {
            size: ByteSize(2 << 30),
            revision: 1,
            error: None,
            reports_missing: 0,
        }
    }
}

impl Metadata {
    pub(super) fn described(&self) -> SizedDescriptor {
        let root = ClusterKey([0; 32]).root();
        let descriptor = Descriptor::sign(
            &root,
            CLUSTER,
            description().id,
            (Default::default(), Revision(self.revision)),
            &[],
        );
        SizedDescriptor {
            descriptor,
            size: self.size,
        }
    }

    pub(super) fn refusal(&mut self, question: &MetaCall, is_taken: bool) -> Option<MetaError> {
        match question {
            MetaCall::ReportHolder(_) => {
                self.reports_missing = self.reports_missing.saturating_sub(1);
                is_taken.then_some(MetaError::Superseded(Generation::MAX))
            }
            MetaCall::Renew if self.reports_missing > 0 => Some(MetaError::Superseded(Generation::MAX)),
            _ => self.error.clone(),
        }
    }
}

impl Bench {
    fn with_bug(planted: Planted) -> Bench {
        let mut limits = CoreLimits::DEFAULT;
        limits.replication.planted = planted;
        let mut bench = Bench::with(limits);
        bench.metadata.size = description().size;
        bench.write(1, 0);
        bench
    }

    fn refuse_on(&mut self, numbers: &[u8], message: &'static str) {
        for number in numbers {
            self.nodes.get_mut(&device(*number)).unwrap().refuses = message;
        }
    }

    /// Whether an operation has ended. It must not fail.
    fn has_done(&self, op: u64) -> bool {
        self.replies
            .get(&OpId(op))
            .map(|reply| reply.as_ref().unwrap())
            .is_some()
    }

    /// A device shows the new incarnation.
    fn show_recovery(&mut self) {
        let card = IncarnationCard::sign(&ClusterKey([0; 32]).root(), CLUSTER, NEW, &[]);
        let conn = *self.conns.keys().next().unwrap();
        let envelope = Envelope::new(Correlation(0), Message::Incarnation(card.into()));
        self.tell(Event::Frame { conn, envelope });
        self.pass(A_WHILE);
    }

    fn begin_recovery(&mut self) {
        self.metadata.error = Some(MetaError::Recovering(String::new()));
        self.show_recovery();
    }

    fn finish_recovery(&mut self) {
        self.finish_recovery_as(NEW);
    }

    fn finish_recovery_as(&mut self, incarnation: ClusterIncarnation) {
        for config in &mut self.configs {
            (config.origin.incarnation, config.epoch) = (incarnation, Epoch(config.epoch.0 + 1000));
        }
        (self.metadata.error, self.metadata.revision) = (None, self.metadata.revision + 1000);
        self.pass(A_WHILE);
    }

    fn advise(&mut self) {
        let id = description().id;
        let revision = Revision(self.metadata.revision);
        self.tell(Event::Advice(vec![Advice {
            id,
            should_release: false,
            should_release_when_done: false,
            generation: Default::default(),
            should_refresh: true,
            recovering: false,
            ended_waits: Vec::new(),
            revision,
        }]));
    }
}

#[test]
fn no_replica_is_created_without_descriptor() {
    let mut bench = Bench::new();
    bench.refuse_on(&[1, 2, 3], "Describe");
    bench.write(1, 0);
    bench.pass(A_WHILE);
    assert!(!bench.sent.contains_key("Join"));
    bench.refuse_on(&[1, 2, 3], "");
    bench.pass(A_WHILE);
    assert!(bench.has_done(1));
}

#[test]
fn responses_count_only_from_members_that_have_the_configuration() {
    for (planted, is_early) in [(Planted::Nothing, false), (Planted::AnswerWithoutConfig, BUILT_IN)] {
        let mut bench = Bench::with_bug(planted);
        bench.refuse_on(&[2, 3], "Join");
        bench.configs[0].epoch = Epoch(2);
        bench.advise();
        bench.write(2, 0);
        bench.read(3, 4096);
        bench.pass(A_WHILE);
        assert_eq!([bench.has_done(2), bench.has_done(3)], [is_early; 2]);
        bench.refuse_on(&[2], "");
        bench.pass(A_WHILE);
        assert!(bench.has_done(2) && bench.has_done(3));
    }
}

#[test]
fn write_after_a_metadata_change_waits_until_a_quorum_has_the_new_descriptor() {
    let mut bench = Bench::with_bug(Planted::Nothing);
    (bench.metadata.revision, bench.meta_down) = (2, true);
    bench.tell(Event::Revised { volume: V });
    bench.write(2, 0);
    assert!(!bench.has_done(2));
    bench.refuse_on(&[2, 3], "Describe");
    bench.meta_down = false;
    bench.pass(A_WHILE);
    assert!(!bench.has_done(2));
    bench.refuse_on(&[2], "");
    bench.pass(A_WHILE);
    assert!(bench.has_done(2));
}

#[test]
fn write_to_grown_range_waits_until_quorum_has_new_size() {
    for (planted, is_early) in [(Planted::Nothing, false), (Planted::WriteBeforeDescribe, BUILT_IN)] {
        let mut bench = Bench::with_bug(planted);
        // The capability is large enough already.
        let size = ByteSize((1 << 30) + 4096);
        (bench.metadata.size, bench.metadata.revision, bench.meta_down) = (size, 2, true);
        bench.tell(Event::Grown { volume: V, size });
        bench.write(2, 1 << 30);
        bench.write(3, (1 << 30) - 4096);
        assert!(!bench.has_done(2) && bench.has_done(3));
        bench.refuse_on(&[2, 3], "Describe");
        bench.meta_down = false;
        bench.pass(A_WHILE);
        assert_eq!(bench.has_done(2), is_early);
        bench.refuse_on(&[2], "");
        bench.pass(A_WHILE);
        assert!(bench.has_done(2));
    }
}

#[test]
fn write_to_a_range_whose_resize_was_lost_waits_until_the_resize_is_repeated() {
    let mut bench = Bench::with_bug(Planted::Nothing);
    let size = ByteSize((1 << 30) + 4096);
    bench.tell(Event::Grown { volume: V, size });
    bench.write(2, 1 << 30);
    bench.pass(2 * A_WHILE);
    assert_eq!(bench.waits.last().unwrap().reason, Some(WaitReason::Metadata));
    (bench.metadata.size, bench.metadata.revision) = (size, 2);
    bench.pass(A_WHILE);
    assert!(bench.has_done(2));
}

#[test]
fn write_to_a_new_group_waits_until_an_existing_group_has_the_new_size() {
    for (planted, is_early) in [(Planted::Nothing, false), (Planted::NewGroupUnannounced, BUILT_IN)] {
        let mut bench = Bench::with_bug(planted);
        let in_sync = Vec::from_iter((4..=6).map(device));
        let node = || Node {
            cluster: CLUSTER,
            ..Node::default()
        };
        bench.nodes.extend(in_sync.iter().map(|device| (*device, node())));
        bench.configs.push(GroupConfig {
            in_sync,
            ..bench.configs[0].clone()
        });
        let size = ByteSize(9 << 30);
        (bench.metadata.size, bench.metadata.revision, bench.chunks) = (size, 2, 9 * 16);
        bench.refuse_on(&[2, 3], "Describe");
        bench.tell(Event::Grown { volume: V, size });
        bench.write(2, 8 << 30);
        bench.pass(A_WHILE);
        assert_eq!(bench.has_done(2), is_early);
        bench.refuse_on(&[2], "");
        bench.pass(A_WHILE);
        assert_eq!((bench.has_done(2), bench.generation), (true, 1));
    }
}

#[test]
fn detach_reports_a_revision_only_if_all_replicas_have_it() {
    for (refused, expected) in [("", 2), ("Describe", 0)] {
        let mut bench = Bench::with_bug(Planted::Nothing);
        bench.refuse_on(&[3], refused);
        bench.metadata.revision = 2;
        bench.advise();
        bench.pass(A_WHILE);
        bench.tell(Event::CloseVolume { volume: V });
        bench.pass(A_WHILE);
        assert!(matches!(bench.asked.last(), Some(MetaCall::Detach { revision, .. }) if revision.0 == expected));
    }
}

#[test]
fn holder_reports_once_during_metadata_recovery_and_keeps_its_generation() {
    let mut bench = Bench::with_bug(Planted::Nothing);
    bench.begin_recovery();
    assert_eq!(bench.sent["Incarnation"], 3);
    let reports: Vec<_> = bench
        .asked
        .iter()
        .filter(|it| matches!(it, MetaCall::ReportHolder(_)))
        .collect();
    let [MetaCall::ReportHolder(holding)] = reports[..] else {
        panic!("{reports:?}")
    };
    assert!(
        holding
            .volume
            .groups
            .iter()
            .map(|(_, config)| config)
            .eq(&bench.configs)
    );
    assert_eq!(holding.volume.descriptor, Some(bench.metadata.described().descriptor));
    bench.write(2, 0);
    assert!(bench.has_done(2));
    bench.finish_recovery();
    bench.write(3, 0);
    assert!(bench.has_done(3));
    assert_eq!(
        (bench.generation, bench.sent["Seal"], bench.sent["Describe"]),
        (1, 6, 6)
    );
    assert_eq!(bench.core.status(V).unwrap().groups[1].epoch, Epoch(1001));
    bench.lose(device(1));
    bench.pass(A_WHILE);
    assert_eq!(bench.sent["Incarnation"], 4);
}

#[test]
fn changed_members_after_recovery_cause_reattach_without_error() {
    for further_recoveries in 0..3 {
        let mut bench = Bench::new();
        bench.configs[0].in_sync.pop();
        bench.write(1, 0);
        bench.begin_recovery();
        bench.configs[0].in_sync.push(device(3));
        bench.metadata.reports_missing = further_recoveries;
        bench.finish_recovery();
        bench.write(2, 0);
        assert!(bench.has_done(2) && bench.asked.contains(&MetaCall::Renew));
        assert_eq!(bench.generation, 2);
    }
}

#[test]
fn holder_aware_of_a_recovery_is_fenced_only_by_the_new_metadata_servers() {
    let mut bench = Bench::with_bug(Planted::Nothing);
    bench.generation = 2;
    bench.show_recovery();
    bench.advise();
    assert!(!bench.core.has_ended(V));
    bench.holder = true;
    bench.begin_recovery();
    assert!(bench.core.has_ended(V));
}

#[test]
fn attach_waits_while_metadata_servers_are_recovering_or_lack_the_key() {
    for error in [MetaError::Recovering, MetaError::UnknownKey] {
        let mut bench = Bench::new();
        bench.metadata.error = Some(error(String::new()));
        bench.write(1, 0);
        bench.pass(A_WHILE);
        assert!(!bench.has_done(1));
        bench.finish_recovery();
        assert!(bench.has_done(1));
    }
}

#[test]
fn pre_recovery_attachment_ends_even_if_the_recovered_holder_has_a_lower_generation() {
    let mut bench = Bench::new();
    bench.generation = 7;
    bench.write(1, 0);
    bench.begin_recovery();
    assert!(!bench.core.has_ended(V));
    (bench.generation, bench.holder) = (3, true);
    bench.finish_recovery();
    assert!(bench.core.has_ended(V));
}

#[test]
fn new_guest_on_an_attached_volume_writes_only_after_devices_record_its_name() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    let tell = |bench: &mut Bench, event| {
        bench.tell(Event::Guest(description().id, Box::new(event)));
        bench.pass(A_WHILE);
    };
    let session = SessionId(1);
    let turn = GuestTurn(1);
    let guest = Guest {
        name: GuestName::of_id("b"),
        ..Guest::default()
    };
    tell(
        &mut bench,
        GuestEvent::Arrived(
            session,
            Arrival {
                guest,
                mode: ClaimMode::Local,
                turn,
                is_marked: false,
                rings: None,
                terms: Default::default(),
            },
        ),
    );
    let request = VolumeOp::Write {
        offset: 0,
        data: vec![2; BLOCK_BYTES].into(),
    };
    bench.tell(Event::Request {
        volume: V,
        session,
        op: OpId(2),
        request,
        is_probe: false,
    });
    let granted = GuestEvent::Ruling(Ok(Ruling {
        verdict: Verdict::Granted,
        turn,
        held: Generation::new(1),
        is_shared: false,
        is_vacant: false,
    }));
    (bench.metadata.revision, bench.meta_down) = (2, true);
    tell(&mut bench, granted.clone());
    assert!(!bench.has_done(2), "meta failed right after the claim");

    bench.meta_down = false;
    bench.refuse_on(&[1, 2, 3], "Describe");
    tell(&mut bench, granted);
    assert!(!bench.has_done(2));
    bench.refuse_on(&[1, 2, 3], "");
    bench.pass(A_WHILE);
    assert!(bench.has_done(2));
}

#[test]
fn block_device_does_not_repeat_open_writes_after_its_memory_was_reverted() {
    let mut bench = Bench::new();
    let (session, turn) = (SessionId(1), GuestTurn(1));
    let arrival = Arrival {
        guest: Guest {
            name: GuestName::of_id("pod"),
            ..Guest::default()
        },
        mode: ClaimMode::Device(crate::fencing::api::PlugPolicy::New),
        turn: GuestTurn::default(),
        is_marked: false,
        rings: None,
        terms: Default::default(),
    };
    bench.tell(Event::Plugged(V, session, Box::new(arrival)));
    let ruling = Ruling {
        verdict: Verdict::Granted,
        turn,
        held: None,
        is_shared: false,
        is_vacant: true,
    };
    bench.tell(Event::Guest(description().id, Box::new(GuestEvent::Ruling(Ok(ruling)))));
    let write = |bench: &mut Bench, op: u64| {
        let request = VolumeOp::Write {
            offset: 0,
            data: vec![op as u8; BLOCK_BYTES].into(),
        };
        bench.tell(Event::Request {
            volume: V,
            session,
            op: OpId(op),
            request,
            is_probe: false,
        });
    };
    write(&mut bench, 1);
    bench.pass(A_WHILE);
    assert!(bench.has_done(1), "{:?}", bench.words);

    // The write is open in the snapshot of the host's memory. The devices have gone on since.
    bench.nodes.values_mut().for_each(|node| node.mute = true);
    write(&mut bench, 2);
    let later = Version::new(Generation::new(bench.generation).unwrap(), Seq::new(100).unwrap());
    for node in bench.nodes.values_mut() {
        (node.mute, node.newest) = (false, later);
    }
    (1..=3).for_each(|number| bench.lose(device(number)));
    bench.pass(A_WHILE);
    assert!(matches!(bench.replies[&OpId(2)], Err(VolumeError::Fenced)));
    let has_logged = |text: &str| bench.words.iter().any(|line| line.contains(text));
    assert!(has_logged("snapshot with memory") && !has_logged("newer attachment"));
}

#[test]
fn renewal_fails_the_volume_only_if_a_recovery_has_missed_the_members_that_have_its_writes() {
    for has_same_members in [true, false] {
        let mut bench = Bench::with_bug(Planted::Nothing);
        bench.configs[0].epoch = Epoch(2);
        bench.advise();
        bench.write(2, 0);
        assert!(bench.has_done(2));
        bench.begin_recovery();
        bench.configs[0].origin.found = Epoch(1);
        if has_same_members {
            bench.finish_recovery();
        }
        // Other members make the holder renew its generation.
        bench.configs[0].in_sync.pop();
        bench.finish_recovery_as(ClusterIncarnation(NEW.0 + 1));
        bench.advise();
        bench.read(3, 0);
        bench.pass(A_WHILE);
        let is_refused = matches!(bench.replies[&OpId(3)], Err(VolumeError::Gone(_)));
        assert_eq!(is_refused, !has_same_members, "{:?}", bench.replies[&OpId(3)]);
    }
}
