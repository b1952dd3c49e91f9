//! Schedules that back up the volumes of a VM as a set.

use cairn_api::internal::DomainXml;
use cairn_proto::guests::Guest;
use cairn_proto::ids::{ClientId, ExportId, Family, GuestName};

use super::*;
use crate::state::State;
use crate::state::command::DeleteVolume;
use crate::state::guests::CurrentGuest;
use crate::state::history::Import;
use crate::state::sets::{Domain, GroupBy, NoteDomain};
use crate::state::tests::by_name;

const XML: &str = "<domain><name>web</name></domain>";

impl Leader {
    /// The first `members` of `count` volumes have the label `vm=web`. An hourly schedule selects all of them.
    fn with_sets(count: usize, members: usize, group_by: GroupBy) -> Leader {
        let mut leader = Leader::with_volumes(count).hourly("gold");
        (0..members).for_each(|number| leader.join(number));
        let mut hourly = leader.fixture.0.cluster_schedules()["hourly"].clone();
        hourly.schedule.options.group_by = Some(group_by);
        let schedules = [("hourly".into(), Some(hourly))].into();
        leader.apply(ChangeSchedules { schedules }).unwrap();
        leader
    }

    fn join(&mut self, number: usize) {
        let labels = [("vm".into(), Some("web".into()))];
        self.apply(update(&format!("v{number}"), |it| it.settings.labels = labels.into()))
            .unwrap();
    }

    /// Lets time pass, and ends the new jobs. That of the volume `failing` fails. Returns the volume ids of each
    /// request.
    fn run_sets(&mut self, ms: u64, failing: u64) -> Vec<Vec<u64>> {
        self.pass(ms);
        let mut requests = std::collections::BTreeMap::<_, Vec<u64>>::new();
        for (id, job) in &self.fixture.0.backups.open.clone() {
            let volume = job.spec.owner.map_or(0, |it| it.0);
            let finish = if volume == failing {
                failed(*id, Code::StoreUnreachable)
            } else {
                done(*id)
            };
            self.apply(finish).unwrap();
            if job.spec.kind == JobKind::Backup {
                requests.entry(job.request).or_default().push(volume);
            }
        }
        assert!(self.fixture.0.sets.open.is_empty());
        Vec::from_iter(BTreeSet::from_iter(requests.into_values()))
    }
}

fn by_label() -> GroupBy {
    GroupBy::Label("vm".into())
}

#[test]
fn all_volumes_of_a_changed_set_are_backed_up_together_once_per_interval() {
    let mut leader = Leader::with_sets(4, 3, by_label());
    assert_eq!(leader.run_sets(0, 9), [vec![1, 2, 3], vec![4]]);
    assert!(leader.run_sets(2 * HOUR, 9).is_empty());
    leader.write();
    assert_eq!(leader.run_sets(0, 9), [[1, 2, 3]]);
    let mut runs = Vec::new();
    for _ in 0..20 * 6 {
        for name in ["v0", "v1"] {
            leader.apply(attach(name, 1, false)).unwrap();
        }
        for id in [1, 2] {
            leader.fixture.release(VolumeId(id), true);
        }
        runs.extend(leader.run_sets(HOUR / 6, 9));
    }
    assert_eq!(runs, [[1, 2, 3]; 20]);
    leader.join(3);
    assert_eq!(leader.run_sets(1000, 9), [[1, 2, 3, 4]]);
    assert_eq!(State::decode(&leader.fixture.0.encode()), Ok(leader.fixture.0));
}

#[test]
fn an_incomplete_set_is_retried_entirely_and_the_last_complete_one_is_protected() {
    let mut leader = Leader::with_sets(2, 2, by_label());
    let history = |leader: &Leader| leader.fixture.0.set_history(V, "hourly").unwrap().clone();
    leader.run_sets(0, 9);
    let first = history(&leader).latest;
    leader.write();
    assert_eq!(leader.run_sets(HOUR, 2), [[1, 2]]);
    let second = history(&leader).latest;
    assert!(second != first && history(&leader).complete == Some(first));
    assert!(leader.run_sets(1000, 9).is_empty());

    leader.pass(BACKUP_RETRY_MS);
    let state = &leader.fixture.0;
    let superseded = state.backups.open.values().map(|job| state.superseded_set(job));
    assert_eq!(Vec::from_iter(superseded), [Some(second), None]);
    assert_eq!(leader.run_sets(0, 9), [[1, 2]]);
    assert_eq!(history(&leader).complete, Some(history(&leader).latest));
}

#[test]
fn set_leaves_out_a_member_that_takes_no_snapshot_and_is_marked_as_incomplete() {
    let mut leader = Leader::with_sets(2, 2, by_label());
    let history = |leader: &Leader| leader.fixture.0.set_history(V, "hourly").unwrap().clone();
    let set_import = |leader: &mut Leader, import| {
        leader.fixture.0.volumes.get_mut(&VolumeId(2)).unwrap().history.import = import;
    };
    leader.run_sets(0, 9);
    let first = history(&leader).latest;
    leader.write();
    let client = ClientId([1; 16]);
    leader.apply(attach("v1", 1, false)).unwrap();
    set_import(&mut leader, Some(Import { client, undo: None }));
    leader.pass(HOUR);
    let sizes = leader.fixture.0.backups.open.values().map(|job| job.group_volumes);
    assert_eq!(Vec::from_iter(sizes), [2]);
    assert_eq!(leader.run_sets(0, 9), [[1]]);
    assert!(history(&leader).latest != first && history(&leader).complete == Some(first));
    assert!(leader.run_sets(1000, 9).is_empty());

    set_import(&mut leader, None);
    leader.fixture.release(VolumeId(2), true);
    assert_eq!(leader.run_sets(1000, 9), [[1, 2]]);
    assert_eq!(history(&leader).complete, Some(history(&leader).latest));
}

#[test]
fn backup_schedule_that_is_refused_does_not_stop_the_snapshot_schedule_of_its_volume() {
    let count = VOLUMES_AT_ONCE_MAX + 1;
    let mut leader = Leader::with_sets(count, count, by_label());
    let schedule = Schedule {
        every_ms: HOUR,
        keep: 2,
        ..Schedule::default()
    };
    let selector = Selector::All;
    let schedules = [("local".into(), Some(ClusterSchedule { selector, schedule }))].into();
    leader.apply(ChangeSchedules { schedules }).unwrap();
    leader.allows_failures = true;
    (0..4).for_each(|_| drop(leader.pass(0)));
    assert_eq!(leader.fixture.0.volumes[&V].history.snapshots.len(), 1);
    assert!(leader.retention.failing().any(|(id, _)| id == V));
}

#[test]
#[should_panic(expected = "set `web` has more than 64 volumes")]
fn a_set_that_is_too_large_fails_instead_of_being_split() {
    let count = VOLUMES_AT_ONCE_MAX + 1;
    Leader::with_sets(count, count, by_label()).pass(0);
}

#[test]
fn vm_definition_and_backup_set_are_kept_until_the_vm_volumes_are_deleted() {
    let mut leader = Leader::with_sets(3, 0, GroupBy::Domain);
    let note = |xml: &str| NoteDomain {
        key: (String::new(), Family([7; 16])),
        domain: Box::new(Domain {
            name: "web".into(),
            xml: xml.into(),
            volumes: [VolumeId(1), VolumeId(3)].into(),
            ..Domain::default()
        }),
    };
    leader.apply(note(XML)).unwrap();
    leader.apply(note("")).unwrap();
    leader.pass(0);
    let set = leader.fixture.0.sets.open.values().next().unwrap();
    assert_eq!(
        (set.name.as_str(), set.domain.as_ref().unwrap().xml.as_str()),
        ("web", XML)
    );
    assert_eq!(leader.run_sets(0, 9), [vec![1, 3], vec![2]]);
    for volume in ["v0", "v2"].map(by_name) {
        leader.apply(DeleteVolume { volume, force: true }).unwrap();
    }
    assert_eq!(leader.fixture.0.sets, Default::default());
}

#[test]
fn vm_xml_is_accepted_only_from_its_host_and_the_request_times_out() {
    let export = ExportId([3; 16]);
    let mut leader = Leader::with_sets(1, 0, GroupBy::Domain);
    let guests = &mut leader.fixture.0.volumes.get_mut(&V).unwrap().guests;
    let guest = Guest {
        name: GuestName([1; 16]),
        export,
        process: Some(5),
        family: Some(Family([7; 16])),
        description: "domain web (process 5)".into(),
    };
    guests.last_family = guest.family;
    guests.guest = Some(CurrentGuest {
        guest,
        last: Default::default(),
    });
    leader.apply(attach("v0", 1, false)).unwrap();
    leader.pass(0);

    let principal = leader.fixture.0.volumes[&V].holder.clone().unwrap().principal;
    let reads = &mut leader.retention.domains;
    let orders = reads.exchange(&principal, export, &[]);
    let response = DomainXml {
        id: orders[0].id.clone(),
        xml: XML.into(),
        failure: None,
    };
    assert!(reads.exchange("other", export, &[response]).is_empty());
    assert_eq!(reads.exchange(&principal, export, &[]), orders);
    leader.pass(DOMAIN_RESPONSE_MS);
    let domain = leader.fixture.0.sets.domains.values().next().unwrap();
    assert!(domain.name == "web" && domain.xml.is_empty() && domain.failure.contains("did not respond"));
    assert!(leader.retention.domains.exchange(&principal, export, &[]).is_empty());
}
