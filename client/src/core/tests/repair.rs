//! What meta is told of volumes, and volumes that are only repaired.

use cairn_proto::replication::GroupPhase;

use super::*;

const REPAIRED: VolumeHandle = VolumeHandle(2);

/// A bench with nothing but a volume that is repaired.
fn caring(prepare: impl Fn(&mut Bench)) -> Bench {
    let mut bench = Bench::new();
    prepare(&mut bench);
    bench.tell(Event::RepairVolume {
        volume: REPAIRED,
        description: description(),
    });
    bench
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn told_at(bench: &Bench) -> Vec<u64> {
    let times = bench.reports.iter().map(|(at, _)| at.as_nanos() / 1_000_000_000);
    times.collect()
}

#[test]
fn holder_reports_healthy_volume_every_ten_seconds_and_degraded_every_two() {
    let mut bench = Bench::new();
    bench.pass(seconds(20));
    assert!(bench.reports.is_empty(), "nothing is held");
    bench.write(1, 0);
    bench.pass(seconds(25));
    // At once, when it has become whole, and then every ten seconds.
    assert_eq!(told_at(&bench), [20, 30, 40]);
    let (_, report) = &bench.reports[0];
    assert_eq!(
        (report.id, report.is_repair_worker, report.groups.len()),
        (VolumeId(5), false, 2)
    );
    bench.reports.clear();
    bench.refuse = true;
    bench.lose(device(3));
    bench.pass(seconds(6));
    assert!(bench.reports.len() >= 3, "{:?}", told_at(&bench));
    let (_, report) = bench.reports.last().unwrap();
    let missing = report.groups[0]
        .members
        .iter()
        .find(|member| member.device == device(3));
    assert!(missing.is_some_and(|member| !member.connected && !member.joined));
}

#[test]
fn digest_replaces_full_health_reports_only_while_meta_confirms_it() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    for failure in [Some(1), None] {
        bench.digest_error = Some(0);
        bench.pass(seconds(8));
        bench.reports.clear();
        bench.pass(seconds(60));
        assert!(bench.reports.is_empty(), "{:?}", told_at(&bench));
        bench.digest_error = failure;
        bench.pass(seconds(10));
        assert_eq!(bench.reports.len(), 1, "{failure:?}");
    }
    (bench.digest_error, bench.refuse) = (Some(0), true);
    bench.pass(seconds(8));
    bench.lose(device(3));
    bench.pass(seconds(2));
    assert_eq!(bench.reports.last().unwrap().1.mark, 0, "trouble is reported at once");
}

#[test]
fn holder_fetches_newer_configuration_when_meta_announces_it() {
    let mut bench = Bench::new();
    bench.write(1, 0);
    bench.asked.clear();
    // Meta has put a spare into the place of a lost device.
    bench.nodes.insert(
        device(4),
        Node {
            cluster: CLUSTER,
            ..Node::default()
        },
    );
    bench.configs[1].epoch = Epoch(2);
    bench.configs[1].in_sync = vec![device(1), device(2)];
    bench.configs[1].stale = vec![device(4)];
    let advice = |look| Advice {
        recovering: false,
        ended_waits: Vec::new(),
        revision: Revision(0),
        id: VolumeId(5),
        should_release: true,
        should_release_when_done: false,
        generation: Default::default(),
        should_refresh: look,
    };
    bench.tell(Event::Advice(vec![advice(false)]));
    assert!(bench.asked.is_empty() && !bench.closed, "a guest gives way to nobody");
    bench.tell(Event::Advice(vec![advice(true)]));
    assert_eq!(bench.asked, [MetaCall::Refresh]);
    bench.pass(seconds(20));
    assert_eq!(bench.configs[1].in_sync, [device(1), device(2), device(4)]);
    let status = bench.core.status(V).unwrap();
    let named: Vec<_> = status.groups[1].members.iter().map(|member| member.device).collect();
    assert!(
        !named.contains(&device(3)),
        "who was replaced is no member any more: {named:?}"
    );
}

#[test]
fn replica_moves_in_one_change_without_losing_redundancy() {
    let mut bench = caring(|bench| {
        let empty = Node {
            cluster: CLUSTER,
            ..Node::default()
        };
        bench.nodes.insert(device(4), empty);
        bench.configs[1].stale = vec![device(4)];
        bench.configs[1].moving = Some(Move {
            from: device(3),
            to: device(4),
        });
    });
    bench.pass(seconds(30));
    assert_eq!(bench.configs[1].in_sync, [device(1), device(2), device(4)]);
    assert_eq!(
        (bench.configs[1].stale.clone(), bench.configs[1].moving),
        (vec![device(3)], None)
    );
    let changes = bench.asked.iter().filter_map(|question| match question {
        MetaCall::Configure { changes, .. } => Some(changes),
        _ => None,
    });
    let counts: Vec<(usize, usize)> = changes
        .flatten()
        .map(|change| (change.in_sync.len(), change.joining.len()))
        .collect();
    assert_eq!(counts, [(3, 1), (3, 0)]);
    assert_eq!(bench.configs[0].epoch, Epoch(1), "the other group stays as it is");
    assert!(bench.closed, "it is whole, and released");
}

#[test]
fn repair_worker_stays_until_volume_has_been_healthy_for_a_while() {
    let mut bench = caring(|bench| {
        bench.configs[0].in_sync.pop();
        bench.configs[0].stale = vec![device(3)];
    });
    assert_eq!(bench.asked[0], MetaCall::AttachForRepair);
    bench.pass(seconds(4));
    assert_eq!(bench.configs[0].in_sync.len(), 3, "the one that was ejected has joined");
    assert!(!bench.closed, "whole, but not for long");
    bench.pass(seconds(8));
    assert!(bench.closed);
    assert!(matches!(bench.asked.last(), Some(MetaCall::Detach { .. })));
    assert_eq!(bench.sent["Release"], 3);
    assert!(bench.reports.iter().all(|(_, report)| report.is_repair_worker));
    // But for the hello, nothing was sent in the class of guests.
    assert_eq!(bench.classes.iter().copied().collect::<Vec<_>>(), [0, 1]);
    let hellos: u64 = bench.sent["Hello"];
    assert_eq!(hellos, 3);
}

#[test]
fn repair_worker_yields_on_request_and_exits_quietly_when_fenced_or_refused() {
    let broken = |bench: &mut Bench| {
        bench.configs[0].in_sync.pop();
    };
    let mut bench = caring(broken);
    bench.pass(seconds(30));
    assert!(!bench.closed, "there is nobody to fill, and it waits for one");
    bench.tell(Event::Advice(vec![Advice {
        recovering: false,
        ended_waits: Vec::new(),
        revision: Revision(0),
        id: VolumeId(5),
        should_release: true,
        should_release_when_done: false,
        generation: Default::default(),
        should_refresh: false,
    }]));
    assert!(bench.closed);

    let mut bench = caring(broken);
    bench.pass(seconds(3));
    // The guest of the same volume; its attachment is a newer one. The repair worker sees it when it next speaks to a
    // device.
    bench.write(1, 0);
    assert!(matches!(bench.replies[&OpId(1)], Ok(VolumeReply::Done)));
    bench.lose(device(1));
    bench.pass(seconds(10));
    assert!(bench.closed && bench.core.status(REPAIRED).is_none());
    assert!(bench.core.status(V).is_some());

    let mut bench = caring(|bench| bench.held = true);
    assert!(bench.closed && bench.conns.is_empty());
    bench.pass(seconds(60));
    assert_eq!(bench.asked.len(), 1, "whoever wants it asks again");
}

#[test]
fn an_idle_holder_pings_its_devices_only_while_the_leader_does_not_respond() {
    let mut bench = Bench::new();
    let pings = |bench: &Bench| bench.sent.get("Ping").copied().unwrap_or(0);
    bench.digest_error = Some(0);
    bench.write(1, 0);
    bench.pass(seconds(60));
    assert_eq!(pings(&bench), 0);
    bench.digest_error = None;
    bench.pass(seconds(15));
    let first = pings(&bench);
    bench.pass(seconds(2));
    assert!(first > 0 && pings(&bench) > first);
    bench.digest_error = Some(0);
    bench.pass(seconds(10));
    let last = pings(&bench);
    bench.pass(seconds(60));
    assert_eq!(pings(&bench), last);
}

/// Gives the repair worker the leader's response to its last report.
pub(super) fn advise(bench: &mut Bench, should_release_when_done: bool, revisions_ahead: u32) {
    let (_, report) = bench.reports.last().unwrap();
    let advice = Advice {
        id: report.id,
        should_release: false,
        should_release_when_done,
        generation: report.generation,
        should_refresh: false,
        recovering: false,
        revision: Revision(report.revision.0 + revisions_ahead),
        ended_waits: Vec::new(),
    };
    bench.tell(Event::Advice(vec![advice]));
}

#[test]
fn repair_worker_releases_a_degraded_volume_as_soon_as_the_leader_has_no_repair_for_it() {
    let mut bench = caring(|bench| {
        bench.configs[0].in_sync.pop();
    });
    bench.pass(seconds(3));
    advise(&mut bench, false, 0);
    assert!(!bench.closed, "the leader expects a third replica");
    advise(&mut bench, true, 1);
    assert!(!bench.closed, "the new revision may ask for a flatten");
    advise(&mut bench, true, 0);
    assert!(bench.closed);
    let last = bench.asked.last();
    assert!(
        matches!(
            last,
            Some(MetaCall::Detach {
                replicas_equal: true,
                ..
            })
        ),
        "{last:?}"
    );
}

#[test]
fn repair_worker_releases_only_after_it_has_reported_that_its_groups_are_served() {
    let mut bench = caring(|bench| bench.nodes.get_mut(&device(2)).unwrap().refuses = "Seal");
    bench.pass(Duration::from_millis(1));
    let phases = |bench: &Bench| Vec::from_iter(bench.reports.last().unwrap().1.groups.iter().map(|it| it.phase));
    assert!(!phases(&bench).contains(&GroupPhase::Serving));
    advise(&mut bench, true, 0);
    bench.nodes.get_mut(&device(2)).unwrap().refuses = "";
    bench.pass(seconds(4));
    assert!(!bench.closed, "the leader would show the first report for ever");
    assert_eq!(phases(&bench), [GroupPhase::Serving; 2]);
    advise(&mut bench, true, 0);
    assert!(bench.closed);
}
