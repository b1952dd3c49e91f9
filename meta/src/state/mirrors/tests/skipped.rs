//! Points that lack a volume (MR18 to MR20).

use cairn_api::limits::MIRROR_VOLUMES_MAX;

use super::*;
use crate::state::history::Import;

const X_KEY: u64 = b'x' as u64;
const W_KEY: u64 = b'w' as u64;

impl Fixture {
    /// Applies `begin`, copies the members that it has not skipped, and commits the point.
    fn copy_as_begun(&mut self, begin: BeginPoint) {
        let point = begin.point;
        self.apply(begin).unwrap();
        self.settle_all();
        let round = self.round();
        self.apply(CommitPoint { round, point }).unwrap();
    }

    fn skip(&mut self, point: u64, key: u64) {
        let volume = SkippedVolume {
            name: "any".into(),
            reason: Refusal::new(Code::PointDamaged, "damaged").into(),
        };
        let round = self.round();
        let skip = SkipMember {
            round,
            point,
            key,
            volume,
        };
        self.apply(skip).unwrap();
    }

    fn incoming_keys(&self) -> Vec<u8> {
        let keys = self.mirror().incoming.iter().flat_map(|it| it.sizes.keys());
        keys.map(|key| *key as u8).collect()
    }

    fn point_ids(&self) -> Vec<u64> {
        self.mirror().points.iter().map(|it| it.id).collect()
    }

    /// Commits the point `number`, in which `w` has grown beyond the follower's limit.
    fn copy_without_w(&mut self, number: u8) {
        let mut begin = self.claim_round(number, &["v", "w"]);
        begin.volumes.get_mut(&W_KEY).unwrap().size_bytes = 200 * GIB;
        self.copy_as_begun(begin);
    }
}

fn codes(skipped: &SkippedVolumes) -> Vec<(&str, &str)> {
    let reasons = skipped.values().map(|it| (it.name.as_str(), it.reason.code.as_str()));
    reasons.collect()
}

#[test]
fn new_volume_that_the_follower_refuses_is_skipped_and_the_members_go_on() {
    type Change = fn(&mut SourceVolume);
    let cases: [(Change, Code); 3] = [
        (|it| it.is_encrypted = true, Code::InvalidArgument),
        (|it| it.name = "own".into(), Code::NameTaken),
        (|it| it.size_bytes = 99 * GIB, Code::QuotaExceeded),
    ];
    for (change, code) in cases {
        let mut site = follower();
        site.apply(create("own", GIB)).unwrap();
        let mut begin = site.claim_round(2, &["v", "w", "x"]);
        change(begin.volumes.get_mut(&X_KEY).unwrap());
        site.copy_as_begun(begin);
        assert_eq!(site.point_ids(), [2]);
        assert!(site.mirror().skipped[&X_KEY].reason.is(code));
        assert_eq!(site.refused(site.promotion(false)), Code::SwitchoverRefused);
        assert_eq!(State::decode(&site.0.encode()).as_ref(), Ok(&site.0));

        site.copy_point(3, &["v", "w", "x"]);
        assert!(site.mirror().skipped.is_empty());
        site.apply(site.promotion(false)).unwrap();
    }
}

#[test]
fn follower_keeps_the_last_point_with_a_skipped_member_until_that_has_caught_up() {
    let mut site = follower();
    let last_event = site.0.last_event();
    for number in 2..5 {
        site.copy_without_w(number);
        assert_eq!(site.point_ids(), [1, number.into()]);
    }
    assert!(site.snapshot_names().contains(&"mirror-0000000000000001"));
    let events = site.0.last_event();
    assert_eq!(events, last_event, "a skipped member is not retired");
    let remove = RemoveMirrorVolumes {
        mirror: site.mirror().to_ref(),
        request: RequestId([1; 16]),
        volumes: vec![W],
    };
    assert_eq!(site.refused(remove), Code::NotPrimary);

    let mut removed = Fixture(site.0.clone());
    removed.copy_point(5, &["v"]);
    assert_eq!((removed.point_ids(), removed.0.last_event()), (vec![5], events + 1));

    site.copy_point(5, &["v", "w"]);
    assert_eq!(site.point_ids(), [5]);
    assert!(!site.0.volumes[&W].is_retired());
}

#[test]
fn failover_returns_a_half_copied_member_to_its_older_point_and_keeps_it_in_the_mirror() {
    let mut site = follower();
    site.begin_copy(2, &["v", "w"]);
    site.skip(2, W_KEY);
    site.release(V, true);
    let round = site.round();
    site.apply(CommitPoint { round, point: 2 }).unwrap();
    assert!(site.0.volumes[&W].holder.is_none(), "the round has lost the member");
    site.settle_all();
    site.apply(site.promotion(true)).unwrap();
    assert!(site.is_rolled_back(W) && !site.0.volumes[&W].is_retired());
    assert_eq!(site.mirror().members.len(), 2);
    site.settle_all();
    site.apply(site.rollback(Layer(0), true)).unwrap();
}

#[test]
fn skipped_member_stays_out_of_its_point_unless_nothing_else_can_be_copied() {
    let mut site = follower();
    let begin = site.claim_round(2, &["v", "w"]);
    site.apply(begin.clone()).unwrap();
    site.skip(2, b'v'.into());
    site.apply(begin).unwrap();
    assert_eq!(site.incoming_keys(), b"w", "a repeated request");

    let mut resumed = site.claim_round(3, &["v", "w"]);
    resumed.point = 2;
    resumed.volumes.get_mut(&W_KEY).unwrap().size_bytes = 200 * GIB;
    site.apply(resumed).unwrap();
    assert_eq!(site.incoming_keys(), b"v");

    site.skip(2, b'v'.into());
    assert_eq!(site.incoming_keys(), b"v", "the last member");
    assert_eq!(site.mirror().incoming.as_ref().unwrap().id, 0);
}

#[test]
fn switchover_skips_no_member() {
    let mut site = follower();
    site.apply(site.promotion(false)).unwrap();
    let valid = site.claim_round(2, &["v", "w"]);
    let mut begin = valid.clone();
    begin.volumes.get_mut(&W_KEY).unwrap().size_bytes = 200 * GIB;
    assert_eq!(site.refused(begin), Code::QuotaExceeded);
    site.apply(valid).unwrap();
    site.skip(2, W_KEY);
    assert_eq!(site.incoming_keys(), b"vw");
}

#[test]
fn primary_leaves_out_a_member_that_is_being_imported_and_learns_what_the_follower_lacks() {
    let mut site = primary();
    let client = ClientId([1; 16]);
    site.0.member_mut(W).history.import = Some(Import { client, undo: None });
    site.take_point(1).unwrap();
    let point = site.mirror().points[0].clone();
    assert_eq!(
        (point.layers.len(), codes(&point.skipped)),
        (1, vec![("w", "recovering")])
    );

    let mut skipped = point.skipped.clone();
    skipped.insert(7, skipped.values().next().unwrap().clone());
    let release = ReleasePoints {
        mirror: site.mirror().to_ref(),
        points: Vec::new(),
        committed: 1,
        skipped,
    };
    site.apply(release).unwrap();
    assert_eq!(site.mirror().skipped, point.skipped, "without the unknown key");
}

#[test]
fn labelled_volume_beyond_the_limit_is_reported_and_stops_no_point() {
    let mut site = Fixture::new(3);
    let label = |site: &mut Fixture, number: usize| {
        let name = format!("v{number}");
        site.apply(create(&name, 4096)).unwrap();
        let labels = [("vm".into(), Some("shop".into()))];
        site.apply(update(&name, |it| it.settings.labels = labels.into()))
            .unwrap();
    };
    (0..MIRROR_VOLUMES_MAX).for_each(|number| label(&mut site, number));
    let mut create = create_primary(&[]);
    create.edits.label = Some("vm=shop".into());
    site.apply(create).unwrap();
    label(&mut site, MIRROR_VOLUMES_MAX);
    site.take_point(1).unwrap();
    assert_eq!(codes(&site.mirror().points[0].skipped), [("v64", "too-many")]);
}

#[test]
fn deleted_copy_marks_the_last_point() {
    let mut site = follower();
    let volume = by_name("w");
    site.apply(DeleteVolume { volume, force: true }).unwrap();
    assert_eq!(codes(&site.mirror().skipped), [("w", "volume-not-found")]);
}

#[test]
fn recovered_follower_knows_what_its_last_point_lacks() {
    let early = follower();
    let mut old = follower();
    let mut begin = old.claim_round(2, &["v", "w", "x", "y"]);
    for name in *b"wxy" {
        begin.volumes.get_mut(&name.into()).unwrap().size_bytes = 200 * GIB;
    }
    old.copy_as_begun(begin);
    let lacking = |site: &Fixture| {
        let Mirror { skipped, members, .. } = site.mirror();
        BTreeMap::from_iter(
            skipped
                .iter()
                .map(|(key, it)| (it.name.clone(), members.contains_key(key))),
        )
    };
    let expected = [("(unknown)", false), ("w", true), ("x", false)];
    let expected = BTreeMap::from(expected.map(|(name, has_copy)| (name.to_string(), has_copy)));
    for backup in [&early.0, &State::default()] {
        let mut site = recovered(backup, [&old, &old], &[]);
        assert_eq!(lacking(&site), expected);

        let mut promoted = Fixture(site.0.clone());
        promoted.apply(promoted.promotion(true)).unwrap();
        assert_eq!(promoted.mirror().members.len(), 2, "a skipped member is not retired");

        site.apply(site.demotion()).unwrap();
        assert_eq!(lacking(&site), expected);
        site.copy_without_w(3);
        assert_eq!(site.point_ids(), [3], "point 2 lacks `w` too, so it is of no use");
    }
}

#[test]
fn recovered_follower_distinguishes_a_member_that_was_retired_after_it_was_skipped() {
    let mut old = follower();
    old.copy_without_w(2);
    let revision = old.0.volumes[&W].revision;
    old.copy_point(3, &["v"]);
    assert!(old.0.volumes[&W].revision_needed > revision);
    let site = recovered(&State::default(), [&old, &old], &[]);
    assert!(site.mirror().skipped.is_empty() && site.0.volumes[&W].is_retired());
}
