//! A holder reports late after a recovery, and knows of a change of guests that no device has stored (rule D7).

use cairn_proto::guests::{Claim, ClaimKind, Guest};
use cairn_proto::ids::{ClaimNumber, ClientId, GuestName};

use super::operation_tests::{after, recover};
use super::tests::{finish, holding, recovered, told};
use crate::state::command::EvictVolume;
use crate::state::guests::Guests;
use crate::state::history::tests::V;
use crate::state::tests::{Fixture, attach, by_name, forced_claim};

const FORMER: GuestName = GuestName([1; 16]);
const HOLDING: GuestName = GuestName([2; 16]);
const NEW: GuestName = GuestName([3; 16]);

/// A volume's guest, and the sorted names of those that have lost it.
type Names = (Option<GuestName>, Vec<GuestName>);

/// Recovers the metadata from devices that name the guest `on_devices`, although `HOLDING` has taken the disk from
/// `FORMER` since. Runs `meanwhile`, and then lets the holder report.
///
/// It must not matter whether the devices list `HOLDING` as the target of a migration.
fn guests_after_late_report(on_devices: Option<GuestName>, meanwhile: impl Fn(&mut Fixture)) -> Names {
    let names = report_late(on_devices, &[], &meanwhile);
    assert_eq!(report_late(on_devices, &[HOLDING], &meanwhile), names);
    names
}

fn report_late(on_devices: Option<GuestName>, followers: &[GuestName], meanwhile: impl Fn(&mut Fixture)) -> Names {
    let (mut old, [nothing, ..]) = after(|_| ());
    let mut grant = |client, name, lost: &[GuestName]| {
        old.apply(attach("v", client, true)).unwrap();
        let volume = old.0.find_mut(&by_name("v")).unwrap().1;
        volume.guests = Guests::of_names(false, name, lost);
        volume.revise_urgently();
        old.0.update_lookup();
        told(&old, V)
    };
    let (on_devices, of_holder) = (grant(1, on_devices, followers), grant(2, Some(HOLDING), &[FORMER]));
    let mut new = recover(&nothing, &[&on_devices]);
    meanwhile(&mut new);
    let before = new.0.volumes()[&V].guests.clone();
    new.apply(holding(2, &of_holder)).unwrap();
    let guests = &new.0.volumes()[&V].guests;
    let was_granted = before.guest.as_ref().is_some_and(|it| it.last != Default::default());
    let is_revoked = was_granted && guests.name() != before.name();
    assert_eq!(
        guests.turn != before.turn && was_granted,
        is_revoked,
        "a revoked grant must not attach"
    );
    let mut lost = guests.lost_names();
    lost.sort();
    (guests.name(), lost)
}

fn claim(fixture: &mut Fixture, name: GuestName, kind: ClaimKind) {
    let claim = Claim {
        run: ClientId(name.0),
        number: ClaimNumber(1),
        guest: Guest {
            name,
            ..Guest::default()
        },
        kind,
        turn: fixture.0.volumes()[&V].guests.turn,
        holds: false,
        known_since: ClaimNumber(0),
        rings: None,
        may_wait: false,
    };
    fixture.apply(forced_claim(claim)).unwrap();
}

#[test]
fn late_holder_report_replaces_the_recovered_guest() {
    for on_devices in [Some(FORMER), None] {
        assert_eq!(
            guests_after_late_report(on_devices, |_| ()),
            (Some(HOLDING), vec![FORMER])
        );
    }
}

#[test]
fn late_holder_report_revokes_a_grant_to_the_guest_from_which_it_has_taken_the_disk() {
    for kind in [ClaimKind::Resume, ClaimKind::Take] {
        let guests = guests_after_late_report(Some(FORMER), |it| claim(it, FORMER, kind));
        assert_eq!(guests, (Some(HOLDING), vec![FORMER]), "{kind:?}");
    }
}

#[test]
fn guest_of_a_late_holder_loses_the_disk_to_a_newer_guest() {
    let guests = guests_after_late_report(Some(FORMER), |it| claim(it, NEW, ClaimKind::Take));
    assert_eq!(guests, (Some(NEW), vec![FORMER, HOLDING]));
}

#[test]
fn guest_of_a_late_holder_loses_the_disk_to_an_eviction() {
    let guests = guests_after_late_report(Some(FORMER), |it| {
        let (volume, turn) = (by_name("v"), it.0.volumes()[&V].guests.turn);
        it.apply(EvictVolume { volume, turn }).unwrap();
    });
    assert_eq!(guests, (None, vec![FORMER, HOLDING]));
}

#[test]
fn guest_that_exits_before_its_holder_reports_leaves_the_disk_free() {
    let guests = guests_after_late_report(Some(FORMER), |it| claim(it, HOLDING, ClaimKind::Exited));
    assert_eq!(guests, (None, vec![FORMER]));
}

#[test]
fn refused_guest_stays_lost_after_a_late_report() {
    let guests = guests_after_late_report(Some(FORMER), |it| {
        let volume = it.0.find_mut(&by_name("v")).unwrap().1;
        volume.guests.lost.extend(Guests::of_names(false, None, &[NEW]).lost);
    });
    assert_eq!(guests, (Some(HOLDING), vec![FORMER, NEW]));
}

/// Lets a holder report after two recoveries, the second of them from a backup of the first. Of the records "`FORMER`
/// has the disk" and "`HOLDING` has taken it", the devices have the one and the holder has the other.
fn guests_after_two_recoveries(has_holder_newer: bool) -> Names {
    let (mut old, [nothing, ..]) = after(|_| ());
    old.apply(attach("v", 1, true)).unwrap();
    let [older, newer] = [(FORMER, &[][..]), (HOLDING, &[FORMER])].map(|(name, lost)| {
        let volume = old.0.find_mut(&by_name("v")).unwrap().1;
        volume.guests = Guests::of_names(false, Some(name), lost);
        volume.revise_urgently();
        old.0.update_lookup();
        told(&old, V)
    });
    let (on_devices, of_holder) = if has_holder_newer {
        (older, newer)
    } else {
        (newer, older)
    };
    let mut second = recovered(&recover(&nothing, &[&on_devices]).0, 20);
    second.hear(&[1, 2, 3], &[&on_devices]);
    second.hear(&[4], &[]);
    second.apply(finish(&[], &[])).unwrap();
    second.apply(holding(1, &of_holder)).unwrap();
    let guests = &second.0.volumes()[&V].guests;
    (guests.name(), guests.lost_names())
}

#[test]
fn newer_record_of_guests_wins_after_two_recoveries() {
    for has_holder_newer in [true, false] {
        assert_eq!(
            guests_after_two_recoveries(has_holder_newer),
            (Some(HOLDING), vec![FORMER])
        );
    }
}
