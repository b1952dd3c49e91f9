//! What the table can't express: the other side of a mirror, the remedies that shortfalls name, and hostile peers.

use cairn_api::Code;
use cairn_api::admin::SafeguardKind;
use cairn_api::names::{NO_BACKUP_LABEL, NO_SNAPSHOTS_LABEL};
use cairn_proto::planted::{BUILT_IN, Planted};

use super::lacking;
use super::operations::{add_member, fail_back, fail_over, recreate, remove_member, replace, replace_by_clone, select};
use super::sites::{DAY_MS, Protection, Sites, gold};
use crate::limits::{FORMER_NAMES_MAX, LABELS_MAX, MIRROR_VACANCIES_MAX, TEXT_BYTES_MAX};
use crate::state::backups::CancelJob;
use crate::state::command::BeginPoint;
use crate::state::mirrors::{MemberPolicy, PeerPolicy};
use crate::state::volumes::labels::tests::update;
use crate::state::volumes::trash::tests::{retain, trash};

fn set_label(sites: &mut Sites, (key, value): (&str, &str)) {
    sites
        .update(|it| it.settings.labels = [(key.into(), Some(value.into()))].into())
        .unwrap();
}

#[test]
fn after_a_switchover_the_name_of_a_replaced_member_means_its_replacement() {
    let mut sites = Sites::new(Protection::MirrorByName);
    replace(&mut sites, "t/db", true, false).unwrap();
    let key = |sites: &Sites| sites.state().volumes[&sites.id()].mirror.as_ref().map(|it| it.key);
    let replacement = key(&sites);
    sites.switch_over().unwrap();
    assert_eq!(key(&sites), replacement);
    assert!(sites.state().names.contains_key("t/old"));
}

#[test]
fn volume_with_the_name_of_a_former_member_is_reported_until_it_is_added_or_excluded() {
    for remedy in [add_member, remove_member] {
        let mut sites = Sites::new(Protection::MirrorByName);
        recreate(&mut sites).unwrap();
        assert_eq!(lacking(&sites), [SafeguardKind::Mirror]);
        remedy(&mut sites).unwrap();
        assert_eq!(lacking(&sites), []);
    }
}

#[test]
fn removed_member_does_not_rejoin_from_the_trash() {
    let mut sites = Sites::new(Protection::MirrorByName);
    let restore = crate::state::command::RestoreVolume {
        volume: crate::state::command::VolumeRef::Id(sites.id()),
        name: None,
    };
    for is_member in [true, false] {
        sites.run(trash("t/db", false)).unwrap();
        sites.run(restore.clone()).unwrap();
        assert_eq!((sites.is_protected(), lacking(&sites)), (is_member, vec![]));
        assert_eq!(remove_member(&mut sites).is_ok(), is_member);
    }
}

/// Returns sites whose follower has a retired copy of `t/gone`, which the mirror's label had selected.
fn with_retired_copy() -> Sites {
    let mut sites = Sites::new(Protection::MirrorByLabel);
    sites.run(gold("t/gone")).unwrap();
    sites.round().unwrap();
    sites.run(trash("t/gone", false)).unwrap();
    sites.round().unwrap();
    sites
}

#[test]
fn copy_of_a_deleted_volume_does_not_rejoin_by_its_label_after_a_switchover() {
    let mut sites = with_retired_copy();
    sites.switch_over().unwrap();
    sites.name = "t/gone".into();
    assert_eq!(lacking(&sites), []);
    select(&mut sites, "tier=gold").unwrap();
    sites.round().unwrap();
    assert_eq!(sites.state().volumes[&sites.id()].mirror, None);
}

#[test]
fn volume_that_the_peer_has_never_received_rejoins_by_its_label_after_a_failback() {
    let mut sites = Sites::new(Protection::MirrorByLabel);
    sites.run(gold("t/new")).unwrap();
    select(&mut sites, "tier=gold").unwrap();
    fail_over(&mut sites).unwrap();
    fail_back(&mut sites).unwrap();
    sites.round().unwrap();
    sites.name = "t/new".into();
    assert!(sites.state().volumes[&sites.id()].mirror.is_some());
}

#[test]
fn refusal_to_delete_a_retired_copy_names_the_command_that_releases_it() {
    let mut sites = with_retired_copy();
    (sites.at, sites.name) = (1, "t/gone".into());
    let refusal = sites.run(trash("t/gone", false)).unwrap_err();
    assert!(refusal.message.contains("cairn mirror remove"), "{refusal}");
    remove_member(&mut sites).unwrap();
    sites.run(trash("t/gone", false)).unwrap();
}

#[test]
fn mirror_remembers_only_the_latest_names_of_its_members() {
    let mut sites = Sites::new(Protection::MirrorByName);
    for number in 0..=MIRROR_VACANCIES_MAX {
        let old = std::mem::replace(&mut sites.name, format!("t/{number}"));
        sites.rename(&old, &sites.name.clone()).unwrap();
    }
    let names = &sites.sites[0].mirror().vacancies.names;
    assert!(names.len() == MIRROR_VACANCIES_MAX && !names.contains_key("t/db"));
}

#[test]
fn follower_has_the_labels_of_its_last_point_except_those_of_imports() {
    let mut sites = Sites::new(Protection::BackupsByLabel);
    let labels = |sites: &Sites| {
        let follower = &sites.sites[1].0;
        Vec::from_iter(
            follower.volumes[&follower.names["t/db"]]
                .attributes
                .labels
                .keys()
                .cloned(),
        )
    };
    assert_eq!(labels(&sites), ["tier"]);
    let removal = update("t/db", |it| it.settings.labels = [("tier".into(), None)].into());
    assert_eq!(sites.sites[1].refused(removal.clone()), Code::IsFollower);
    sites.run(removal).unwrap();
    set_label(&mut sites, NO_BACKUP_LABEL);
    set_label(&mut sites, ("cairn/imported-turn", "1"));
    sites.round().unwrap();
    assert_eq!(labels(&sites), [NO_BACKUP_LABEL.0]);

    for number in 0..LABELS_MAX - 2 {
        set_label(&mut sites, (&format!("large{number}"), &"x".repeat(TEXT_BYTES_MAX)));
    }
    sites.round().unwrap();
    assert_eq!(labels(&sites), [NO_BACKUP_LABEL.0]);
    assert_eq!(lacking(&sites), [SafeguardKind::Mirror]);
}

#[test]
fn follower_refuses_invalid_labels_of_its_peer() {
    let mut site = Sites::new(Protection::MirrorByName)
        .sites
        .into_iter()
        .next_back()
        .unwrap();
    let valid = site.claim_round(200, &["v"]);
    for (key, value) in [("a b", ""), ("a", "\x1b[2J"), ("cairn/imported", "s")] {
        let member = MemberPolicy {
            labels: Some([(key.into(), value.into())].into()),
            ..MemberPolicy::default()
        };
        let policy = Some(Box::new(PeerPolicy {
            members: [(1, member)].into(),
            ..PeerPolicy::default()
        }));
        assert_eq!(
            site.refused(BeginPoint {
                policy,
                ..valid.clone()
            }),
            Code::PeerInvalid
        );
    }
    site.apply(valid).unwrap();
}

#[test]
fn schedule_that_stayed_at_the_peer_is_reported_until_it_is_set_or_declined() {
    for (protection, kind, label) in [
        (Protection::OwnSnapshots, SafeguardKind::Snapshots, NO_SNAPSHOTS_LABEL),
        (Protection::OwnBackups, SafeguardKind::Backups, NO_BACKUP_LABEL),
    ] {
        let mut sites = Sites::new(protection);
        sites.switch_over().unwrap();
        sites.set_schedule(true).unwrap();
        assert_eq!(lacking(&sites), []);
        sites.set_schedule(false).unwrap();
        assert_eq!(lacking(&sites), [kind]);
        set_label(&mut sites, label);
        assert_eq!(lacking(&sites), []);
    }
}

#[test]
fn replacement_without_the_schedule_of_its_predecessor_is_reported_until_it_is_set_or_declined() {
    for (protection, kind, label) in [
        (Protection::OwnSnapshots, SafeguardKind::Snapshots, NO_SNAPSHOTS_LABEL),
        (Protection::OwnBackups, SafeguardKind::Backups, NO_BACKUP_LABEL),
    ] {
        let mut sites = Sites::new(protection);
        replace_by_clone(&mut sites).unwrap();
        add_member(&mut sites).unwrap();
        assert_eq!(lacking(&sites), [kind]);
        sites.set_schedule(true).unwrap();
        assert_eq!(lacking(&sites), []);
        sites.set_schedule(false).unwrap();
        set_label(&mut sites, label);
        assert_eq!(lacking(&sites), []);
    }
}

#[test]
fn replacement_stays_reported_while_other_volumes_give_up_more_names_than_the_cluster_remembers() {
    let mut sites = Sites::new(Protection::OwnSnapshots);
    replace_by_clone(&mut sites).unwrap();
    add_member(&mut sites).unwrap();
    let mut name = "t/old".to_string();
    for number in 0..=FORMER_NAMES_MAX {
        let old = std::mem::replace(&mut name, format!("t/{number}"));
        sites.rename(&old, &name).unwrap();
    }
    assert_eq!(sites.state().former_names.len(), FORMER_NAMES_MAX);
    assert_eq!(lacking(&sites), [SafeguardKind::Snapshots]);
}

#[test]
fn volume_that_the_peer_would_have_mirrored_is_reported_until_this_side_has_a_selection() {
    for (label, is_mirrored) in [("tier=gold", true), ("", false)] {
        let mut sites = Sites::new(Protection::MirrorByLabel);
        sites.switch_over().unwrap();
        sites.name = "t/new".into();
        sites.run(gold("t/new")).unwrap();
        assert_eq!(lacking(&sites), [SafeguardKind::Mirror]);
        select(&mut sites, label).unwrap();
        assert_eq!(lacking(&sites), []);
        assert_eq!(sites.state().volumes[&sites.id()].mirror.is_some(), is_mirrored);
    }
}

#[test]
fn volume_is_not_deleted_under_a_requested_backup() {
    let mut sites = Sites::new(Protection::RunningBackup);
    for deletion in [trash("t/db", false), retain("t/db")] {
        assert_eq!(sites.sites[0].refused(deletion), Code::SnapshotInUse);
    }
    sites.run(CancelJob { id: sites.last_job() }).unwrap();
    // A scheduled backup only has its end announced.
    sites
        .update(|it| it.settings.description = Some("changed".into()))
        .unwrap();
    sites.start_backup(true).unwrap();
    sites.ask(trash("t/db", false)).unwrap();
    assert!(sites.was_announced(), "{}", sites.announced);
}

#[test]
fn scheduled_snapshot_of_a_filling_volume_is_taken_at_once_and_locked_when_it_is_filled() {
    let mut sites = Sites::new(Protection::ScheduledLocks);
    replace(&mut sites, "t/db", true, true).unwrap();
    sites.sites[0].0 = sites.later();
    let snapshot = |sites: &Sites| {
        let mut all = sites.state().volumes[&sites.id()].history.snapshots.values();
        all.next().expect("the schedule has taken a snapshot").clone()
    };
    assert_eq!(
        (snapshot(&sites).lock, lacking(&sites)),
        (None, vec![SafeguardKind::Locks])
    );
    let is_retained = |days| snapshot(&sites).is_or_will_be_locked(Some(days * DAY_MS));
    assert!(is_retained(7) && !is_retained(8));
    sites.end_origin().unwrap();
    let until_ms = snapshot(&sites).lock.map(|it| it.until_ms);
    assert_eq!(
        (until_ms, lacking(&sites)),
        (Some(snapshot(&sites).taken_ms + 7 * DAY_MS), vec![])
    );
}

#[test]
fn replacement_that_stays_outside_its_mirror_counts_as_a_silent_loss() {
    let mut sites = Sites::new(Protection::MirrorByName);
    sites.sites[0].0.planted = Planted::ReplacementUnmirrored;
    replace(&mut sites, "t/db", true, false).unwrap();
    assert_eq!(sites.is_protected() || sites.is_reported(), !BUILT_IN);
}
