//! The metadata is lost in the middle of a long operation (rules M12 and M13). Mirrors, locks and rekeys have such
//! tests with their own rules.

use cairn_api::Code;
use cairn_proto::ids::{ClientId, GuestName, Layer, VolumeId};
use cairn_proto::planted::{BUILT_IN, Planted};
use cairn_proto::volume_report::VolumeReport;

use super::tests::{finish, holding, recovered, told};
use super::{AdoptVolume, Losses};
use crate::state::State;
use crate::state::backups::tests::{done, queue, restore};
use crate::state::backups::{ClaimTarget, FinishJob, QueueJob, QueueRestoreInPlace};
use crate::state::command::{Attach, EvictVolume, GrowVolume};
use crate::state::guests::Guests;
use crate::state::history::tests::{V, W, clone};
use crate::state::history::{FlattenVolume, Import, ImportStep, UndoImport};
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device, node, registration};
use crate::state::volumes::labels::tests::update;

const IMPORTER: ClientId = ClientId([2; 16]);
/// The layer with the contents of `v` before the operation.
const OLD: Layer = Layer(0);

type Step = fn(&mut Fixture);

/// The start and the end of each operation that overwrites `v`.
const OVERWRITES: [(Step, Step); 2] = [
    (begin_restore, |it| {
        drop(it.apply(FinishJob { restored: V, ..done(1) }).unwrap())
    }),
    (begin_increment, |it| step_import(it, "v", None, true)),
];

fn begin_restore(fixture: &mut Fixture) {
    let QueueJob { request, spec } = queue(1, restore("v", "v"));
    fixture
        .apply(QueueRestoreInPlace {
            request,
            spec,
            volume: V,
            size_bytes: GIB,
        })
        .unwrap();
    fixture
        .apply(ClaimTarget {
            id: 1,
            client: IMPORTER,
        })
        .unwrap();
    fixture.apply(attach("v", 2, false)).unwrap();
}

fn begin_increment(fixture: &mut Fixture) {
    fixture.apply(attach("v", 2, false)).unwrap();
    let undo = fixture.take(V, "undo");
    step_import(fixture, "v", Some(undo), false);
}

fn step_import(fixture: &mut Fixture, name: &str, undo: Option<Layer>, finish: bool) {
    let step = ImportStep {
        import: Import { client: IMPORTER, undo },
        finish,
        size_bytes: 0,
    };
    fixture.apply(update(name, |it| it.import = Some(step))).unwrap();
}

/// Runs `operation` on a cluster whose volume `v` was used. Also returns what a recovery may start from: nothing, and
/// backups from before and after `operation`.
pub(super) fn after(operation: Step) -> (Fixture, [State; 3]) {
    let mut old = Fixture::with_volume();
    old.apply(attach("v", 1, false)).unwrap();
    old.release(V, true);
    let before = old.0.clone();
    operation(&mut old);
    let sources = [State::default(), before, old.0.clone()];
    (old, sources)
}

pub(super) fn recover(from: &State, reports: &[&VolumeReport]) -> Fixture {
    recover_with(Planted::Nothing, from, reports)
}

fn recover_with(planted: Planted, from: &State, reports: &[&VolumeReport]) -> Fixture {
    let mut new = recovered(from, 10);
    new.hear(&[1, 2, 3], reports);
    new.hear(&[4], &[]);
    new.0.planted = planted;
    new.apply(finish(&[], &[])).unwrap();
    new
}

fn undo_import(fixture: &mut Fixture) {
    fixture.release(V, true);
    let import = fixture.0.volumes[&V].abandoned_import().unwrap();
    fixture.apply(UndoImport { volume: V, import }).unwrap();
}

fn is_reported(fixture: &Fixture, id: VolumeId) -> bool {
    fixture.0.watchlist().unfinished.iter().any(|it| *it == id)
}

fn assert_blocked_until_rolled_back(mut new: Fixture) {
    assert!(is_reported(&new, V));
    assert_eq!(new.refused(attach("v", 3, true)), Code::Recovering);
    let repair = Attach {
        repair_worker: true,
        displace: Some(new.0.volumes[&V].generation),
        ..attach("v", 9, false)
    };
    new.apply(repair).unwrap();
    undo_import(&mut new);
    assert_eq!(new.history().rollback.as_ref().unwrap().snapshot, OLD);
    new.apply(attach("v", 3, false)).unwrap();
}

#[test]
fn half_overwritten_volume_is_blocked_until_it_is_rolled_back() {
    for (begin, _) in OVERWRITES {
        let (old, sources) = after(begin);
        for from in &sources {
            assert_blocked_until_rolled_back(recover(from, &[&told(&old, V)]));
        }
    }
}

#[test]
fn finished_import_is_not_rolled_back_by_an_older_backup_or_descriptor() {
    for (begin, end) in OVERWRITES {
        let (mut old, sources) = after(begin);
        let marked = told(&old, V);
        end(&mut old);
        old.release(V, true);
        old.apply(attach("v", 3, false)).unwrap();
        for from in &sources {
            assert_eq!(recover(from, &[&told(&old, V)]).history().import, None);
            let mut new = recover(from, &[&marked]);
            new.apply(holding(3, &told(&old, V))).unwrap();
            assert_eq!(new.history().import, None);
        }
    }
}

#[test]
fn late_holder_report_does_not_revive_an_import_finished_before_the_recovery() {
    for (begin, end) in OVERWRITES {
        let (mut old, [nothing, ..]) = after(begin);
        let stale = told(&old, V);
        end(&mut old);
        for mut new in [recover(&old.0, &[&stale]), recover(&nothing, &[&told(&old, V)])] {
            new.apply(holding(2, &stale)).unwrap();
            assert_eq!(new.history().import, None);
        }
    }
}

#[test]
fn late_holder_report_does_not_revive_an_import_finished_after_the_recovery() {
    let (old, sources) = after(begin_increment);
    let report = told(&old, V);
    for from in &sources {
        let mut new = recover(from, &[&report]);
        step_import(&mut new, "v", None, true);
        new.apply(holding(2, &report)).unwrap();
        assert_eq!(new.history().import, None);
    }
}

#[test]
fn late_holder_report_restores_its_import_even_after_two_recoveries() {
    let (old, [nothing, before, _]) = after(begin_increment);
    let unmarked = told(&Fixture(before), V);
    let first = recover(&nothing, &[&unmarked]);
    let mut second = recovered(&first.0, 20);
    second.hear(&[1, 2, 3], &[&unmarked]);
    second.hear(&[4], &[]);
    second.apply(finish(&[], &[])).unwrap();
    second.apply(holding(2, &told(&old, V))).unwrap();
    assert!(second.history().import.is_some());
}

#[test]
fn late_holder_report_restores_an_import_that_no_device_recorded() {
    for (begin, _) in OVERWRITES {
        let (old, [nothing, before, _]) = after(begin);
        let mut new = recover(&nothing, &[&told(&Fixture(before), V)]);
        new.apply(holding(2, &told(&old, V))).unwrap();
        assert_blocked_until_rolled_back(new);
    }
}

#[test]
fn rollback_of_an_import_is_repeated_if_the_devices_lack_its_table() {
    let (mut old, sources) = after(begin_increment);
    let table = told(&old, V).table;
    undo_import(&mut old);
    let torn = VolumeReport { table, ..told(&old, V) };
    for from in &sources {
        assert_blocked_until_rolled_back(recover(from, &[&torn]));
        assert_eq!(recover(from, &[&told(&old, V)]).history().import, None);
    }
}

#[test]
fn half_filled_new_volume_is_reported_and_not_deleted() {
    for (name, is_import) in [("w.restoring", true), ("w.importing-1", true), ("w.copying", false)] {
        let (mut old, [nothing, before, _]) = after(|_| ());
        old.apply(create(name, GIB)).unwrap();
        old.apply(attach(name, 2, false)).unwrap();
        if is_import {
            step_import(&mut old, name, None, false);
        }
        for from in [&nothing, &before, &old.0] {
            let new = recover(from, &[&told(&old, V), &told(&old, W)]);
            assert!(is_reported(&new, W) && new.0.names[name] == W);
            assert_eq!(new.0.volumes[&W].abandoned_import(), None);
        }
    }
}

#[test]
fn rollback_flatten_and_resize_survive_recovery_once_recorded_on_devices() {
    let operations: [Step; 3] = [
        |it| {
            let snapshot = it.take(V, "s");
            let rollback = it.rollback(snapshot, false);
            it.apply(rollback).unwrap();
        },
        |it| {
            let snapshot = it.take(V, "s");
            it.apply(clone(V, snapshot, "w")).unwrap();
            it.apply(FlattenVolume { volume: by_name("w") }).unwrap();
        },
        |it| {
            it.apply(GrowVolume {
                force: true,
                volume: by_name("v"),
                size_bytes: 2 * GIB,
                unresponsive: Vec::new(),
            })
            .unwrap();
        },
    ];
    let contents = |fixture: &Fixture| {
        let volumes = fixture.0.volumes.values();
        Vec::from_iter(volumes.map(|it| (it.layer, it.size_bytes, it.history.origin, it.history.flatten)))
    };
    for operation in operations {
        let (old, sources) = after(operation);
        let reports = Vec::from_iter(old.0.volumes.keys().map(|id| told(&old, *id)));
        for from in &sources {
            assert_eq!(contents(&recover(from, &Vec::from_iter(&reports))), contents(&old));
        }
    }
}

fn raise_replicas(fixture: &mut Fixture) {
    fixture
        .apply(node("n4", [""; 3], vec![registration(device(4))]))
        .unwrap();
    fixture.apply(update("v", |it| it.settings.replicas = Some(4))).unwrap();
}

fn adopt(acknowledge: Losses) -> AdoptVolume {
    AdoptVolume {
        volume: V,
        lost: Vec::new(),
        accept_loss: false,
        acknowledge,
    }
}

#[test]
fn lost_increase_of_replicas_is_reported_until_it_is_acknowledged() {
    let (old, sources) = after(raise_replicas);
    for from in &sources {
        let mut new = recover(from, &[&told(&old, V)]);
        assert!(new.0.volumes[&V].replicas == 3 && is_reported(&new, V));
        new.apply(adopt(Losses {
            redundancy: true,
            ..Losses::NONE
        }))
        .unwrap();
        assert!(!is_reported(&new, V));
    }
}

#[test]
fn adopted_volume_stays_reported_while_a_loss_is_unacknowledged() {
    let (old, [nothing, ..]) = after(raise_replicas);
    let mut new = recover(&nothing, &[&told(&old, V)]);
    for schedules in [false, true] {
        new.apply(adopt(Losses {
            schedules,
            ..Losses::NONE
        }))
        .unwrap();
        assert!(is_reported(&new, V));
    }
}

#[test]
fn finishing_recovery_needs_every_cluster_wide_loss_acknowledged() {
    let (old, sources) = after(|_| ());
    assert!(old.0.cluster_losses().is_empty());
    for from in &sources {
        let state = recovered(from, 10).0;
        let all = Vec::from_iter(state.cluster_losses().iter().copied().map(String::from));
        state.check_losses_acknowledged(&all).unwrap();
        let refusal = state.check_losses_acknowledged(&all[1..]).unwrap_err();
        assert_eq!(refusal.code, Code::InvalidArgument);
    }
}

#[test]
fn same_guest_can_reattach_after_recovery_until_it_is_evicted() {
    let name = GuestName([7; 16]);
    let (mut old, _) = after(|_| ());
    old.0.volumes.get_mut(&V).unwrap().guests = Guests::of_names(false, Some(name), &[]);
    let attach_for = |device| Attach {
        turn: Some(old.0.volumes[&V].guests.turn),
        device,
        ..attach("v", 2, true)
    };
    let mut new = recover(&State::default(), &[&told(&old, V)]);
    for other in [None, Some(GuestName([8; 16]))] {
        assert_eq!(new.refused(attach_for(other)), Code::LostDisk);
    }
    new.apply(attach_for(Some(name))).unwrap();
    let (volume, turn) = (by_name("v"), new.0.volumes[&V].guests.turn);
    new.apply(EvictVolume { volume, turn }).unwrap();
    assert_eq!(new.refused(attach_for(Some(name))), Code::LostDisk);
}

fn evict_holder(fixture: &mut Fixture) {
    fixture.apply(attach("v", 2, false)).unwrap();
    let turn = fixture.0.volumes[&V].guests.turn;
    fixture
        .apply(EvictVolume {
            volume: by_name("v"),
            turn,
        })
        .unwrap();
}

#[test]
fn evicted_holder_is_fenced_whether_it_reports_before_or_after_recovery_ends() {
    let (old, sources) = after(evict_holder);
    let report = told(&old, V);
    for from in &sources {
        for is_early in [false, true] {
            let mut new = recovered(from, 10);
            new.hear(&[1, 2, 3], &[&report]);
            new.hear(&[4], &[]);
            if is_early {
                new.apply(holding(2, &report)).unwrap();
            }
            new.apply(finish(&[], &[])).unwrap();
            assert!(new.0.volumes[&V].holder_revoked);
            assert_eq!(new.refused(holding(2, &report)), Code::StaleGeneration);
        }
    }
}

#[test]
fn evicted_holder_is_fenced_after_it_has_renewed_its_attachment() {
    let (mut old, sources) = after(evict_holder);
    let outdated = told(&old, V);
    old.apply(attach("v", 2, false)).unwrap();
    let renewed = told(&old, V);
    for from in &sources {
        let mut new = recover(from, &[&outdated, &renewed]);
        assert_eq!(new.refused(holding(2, &renewed)), Code::StaleGeneration);
    }
}

#[test]
fn late_holder_report_restores_an_eviction_that_no_device_recorded() {
    let (old, [nothing, before, _]) = after(evict_holder);
    let unmarked = VolumeReport {
        descriptor: told(&Fixture(before), V).descriptor,
        ..told(&old, V)
    };
    for (report, is_evicted) in [(&told(&old, V), true), (&unmarked, false)] {
        let mut new = recover(&nothing, &[&unmarked]);
        new.apply(holding(2, report)).unwrap();
        assert_eq!(new.0.volumes[&V].is_evicted(), is_evicted);
    }
}

#[test]
fn recovered_eviction_does_not_fence_a_later_holder() {
    let (mut old, sources) = after(evict_holder);
    let descriptor = told(&old, V).descriptor;
    old.apply(attach("v", 3, true)).unwrap();
    let report = VolumeReport {
        descriptor,
        ..told(&old, V)
    };
    for from in &sources {
        recover(from, &[&report]).apply(holding(3, &report)).unwrap();
    }
}

#[test]
fn interrupted_operation_is_reported_after_recovery_unless_a_bug_is_injected() {
    let cases: [(Planted, Step); 2] = [
        (Planted::ImportNotRecovered, begin_restore),
        (Planted::LossesNotReported, raise_replicas),
    ];
    for (bug, operation) in cases {
        let (old, [nothing, ..]) = after(operation);
        let is_hidden = |planted| !is_reported(&recover_with(planted, &nothing, &[&told(&old, V)]), V);
        assert!(!is_hidden(Planted::Nothing));
        assert_eq!(is_hidden(bug), BUILT_IN, "{bug:?}");
    }
}
