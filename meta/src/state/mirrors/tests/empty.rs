//! A mirror whose primary has no members (MR11).

use super::*;

fn removal(site: &Fixture, volumes: &[VolumeId]) -> RemoveMirrorVolumes {
    RemoveMirrorVolumes {
        mirror: site.mirror().to_ref(),
        request: RequestId([volumes[0].0 as u8; 16]),
        volumes: volumes.to_vec(),
    }
}

#[test]
fn empty_point_retires_all_members_and_completes_a_requested_round() {
    let mut site = follower();
    assert_eq!(site.refused(removal(&site, &[V])), Code::NotPrimary);
    let mirror = site.mirror().to_ref();
    site.apply(SyncMirror { mirror }).unwrap();
    site.copy_point(2, &[]);
    assert_eq!(site.mirror().sync, None);
    site.apply(removal(&site, &[V])).unwrap();
    site.apply(attach("v", 7, false)).unwrap();
    assert!(site.0.volumes[&W].is_retired());
    site.copy_point(3, &["x"]);
}

#[test]
fn follower_with_an_empty_point_can_fail_over_but_has_nothing_for_a_drill() {
    let mut site = follower();
    site.copy_point(2, &[]);
    site.apply(removal(&site, &[V])).unwrap();
    let mirror = site.mirror().to_ref();
    let drill = TestMirror {
        mirror,
        ..Default::default()
    };
    assert_eq!(site.refused(drill), Code::InvalidArgument);
    site.apply(site.promotion(true)).unwrap();
    assert!(site.mirror().members.is_empty());
    site.apply(attach("w", 7, false)).unwrap();
}

#[test]
fn switchover_accepts_no_empty_point() {
    let mut site = follower();
    site.apply(site.promotion(false)).unwrap();
    let begin = site.claim_round(2, &[]);
    assert_eq!(site.refused(begin), Code::PeerInvalid);
}

#[test]
fn empty_primary_does_not_lag_while_its_follower_requests_points() {
    let mut site = primary();
    site.apply(removal(&site, &[V, W])).unwrap();
    let mirror = site.mirror().to_ref();
    for hours in 1..3 {
        let time_ms = site.mirror().created_ms + hours * 3_600_000;
        let mirror = mirror.clone();
        site.0.prepare_point(time_ms, &PreparePoint { mirror }).unwrap();
        assert_eq!(site.mirror().lag_ms(time_ms), 0);
    }
}
