//! Returning replicas whose frozen snapshots have writes that the group has given up (rule T3).

use cairn_api::internal::VerificationProgress;
use cairn_proto::marks::Mark;

use super::*;
use crate::state::replicas::waits::{WaitEnd, WaitEnding, WaitKind, WaitSubject};

const GROUP: GroupId = GroupId {
    volume: VolumeId(1),
    index: GroupIndex(0),
};

/// For `seconds`, the holder asks for the admission of `joiner`, and each device responds with a digest of its own.
/// Returns whether the leader has told a device to start empty.
fn is_emptied(story: &mut Story, member: u8, joiner: u8, seconds: u64) -> bool {
    let mut is_emptied = false;
    for _ in 0..seconds {
        story.pass(1);
        let change = GroupChange {
            index: GROUP.index,
            epoch: story.group().epoch,
            in_sync: [story.group().in_sync, vec![device(joiner)]].concat(),
            joining: Vec::new(),
            cause: String::new(),
        };
        let (state, view, now) = (&story.fixture.0, &mut story.view, story.now);
        let volume = &state.volumes()[&GROUP.volume];
        let mut admit = ConfigureGroups {
            volume: by_name("v"),
            generation: volume.generation,
            changes: vec![change],
        };
        view.defer_admissions(state, &mut admit, now).unwrap();
        for number in [member, joiner] {
            let node = NodeId(number.into());
            let (queries, _) = view.handle_marks(state, node, Vec::new(), now);
            is_emptied |= queries.iter().any(|(_, query)| query.is_obsolete);
            let responses = queries.into_iter().map(|(device, query)| {
                let response = Mark {
                    frozen: volume.history.table.last_cut(),
                    digest: query.range.map(|_| [number; 32]),
                    is_obsolete: false,
                    ..query
                };
                (device, response)
            });
            view.handle_marks(state, node, responses, now);
        }
    }
    is_emptied
}

/// Takes a snapshot, and ends a wait of the holder with `generation`, which counts as a rewrite of the volume.
fn rewrite_after_snapshot(story: &mut Story, generation: Generation) {
    story.fixture.take(GROUP.volume, "s");
    let end = WaitEnd {
        group: GROUP,
        generation,
        number: 1,
        subject: WaitSubject {
            kind: WaitKind::DamagedBlocks,
            awaited: Vec::new(),
            lost_commits: Vec::new(),
        },
        writes: Vec::new(),
        blocks: 0,
        ending: WaitEnding::TimedOut,
    };
    let (waits, newer_replicas) = (vec![end], Vec::new());
    story.fixture.apply(EndWaits { waits, newer_replicas }).unwrap();
}

#[test]
fn obsolete_replica_is_emptied_only_after_a_late_member_has_reported_to_the_new_leader_or_is_lost() {
    for returns in [true, false] {
        let mut story = Story::new();
        let generation = story.attach(1, false);
        story.configure(&[1, 2], &[]);
        story.configure(&[1, 2], &[3]);
        rewrite_after_snapshot(&mut story, generation);
        story.dies(2);
        story.view.reset(story.now);
        assert!(!is_emptied(&mut story, 1, 3, MARK_WANTED_MS / 1000 + 15));
        story.alive.extend(returns.then_some(2));
        let seconds = if returns {
            3
        } else {
            story.settings.rebuild_after.as_secs()
        };
        assert!(is_emptied(&mut story, 1, 3, seconds));
    }
}

#[test]
fn obsolete_replica_is_emptied_only_after_the_only_member_is_verified() {
    let mut story = Story::of(single_replica(GIB));
    let generation = story.attach(1, false);
    let member = story.group().in_sync[0].uuid.0[0];
    let joiner = member % NODES + 1;
    story.configure(&[member], &[joiner]);
    rewrite_after_snapshot(&mut story, generation);
    assert!(!is_emptied(&mut story, member, joiner, MARK_WANTED_MS / 1000 + 8));

    let (state, verifications) = (&story.fixture.0, &mut story.view.verifications);
    let task = verifications.exchange(state, device(member), &[]).remove(0);
    let intact = VerificationProgress {
        volume_id: task.volume_id,
        index: task.index,
        revision: task.revision,
        intact: true,
        ..Default::default()
    };
    verifications.exchange(state, device(member), &[intact]);
    assert!(is_emptied(&mut story, member, joiner, 3));
}
