use super::*;
use crate::checker::pattern::fill;

const A: VolumeId = VolumeId(1);
const B: VolumeId = VolumeId(2);
const NOW: Time = Time::ZERO;
const LINEAR: &str = "reads are linearizable, and what was acknowledged stays";

/// Builder for test histories whose operations cover whole blocks. Each session's number equals its generation.
#[derive(Default)]
struct Story {
    history: History,
    generation: Generation,
}

impl Story {
    fn new() -> Story {
        let mut story = Story::default();
        story.attach();
        story
    }

    fn attach(&mut self) {
        self.generation = self.generation.next().unwrap();
        self.history.attached(self.generation.get(), self.generation);
    }

    fn call(&mut self, kind: OpKind, volume: VolumeId, block: u64) -> OpNumber {
        self.history
            .call(NOW, self.generation.get(), volume, kind, (block * 8, 8))
    }

    fn run(&mut self, kind: OpKind, volume: VolumeId, block: u64) -> OpNumber {
        let number = self.call(kind, volume, block);
        self.history.done(NOW, number, self.generation, &[]).unwrap();
        number
    }

    fn write(&mut self, volume: VolumeId, block: u64) -> OpNumber {
        self.run(OpKind::Write, volume, block)
    }

    fn bytes(&self, block: u64, writer: OpNumber) -> bytes::Bytes {
        match writer {
            ZEROES => vec![0; BLOCK_BYTES].into(),
            _ => fill(self.history.op(writer).volume, block * 8, 8, writer),
        }
    }

    fn read(&mut self, volume: VolumeId, block: u64, writer: OpNumber) {
        let number = self.call(OpKind::Read, volume, block);
        let bytes = self.bytes(block, writer);
        self.history.done(NOW, number, self.generation, &[bytes]).unwrap();
    }

    fn taken(&mut self, asked: Asked, volume: VolumeId, writers: &[OpNumber]) -> ImageId {
        let image = self.history.taken(NOW, asked, volume, writers.len() as u64);
        for (block, writer) in (0..).zip(writers) {
            self.history
                .saw(NOW, image, block, &self.bytes(block, *writer))
                .unwrap();
        }
        image
    }

    fn snapshot(&mut self, writers: &[OpNumber]) -> ImageId {
        let asked = self.history.ask();
        self.taken(asked, A, writers)
    }

    fn restore(&mut self, volume: VolumeId, image: ImageId) {
        let asked = self.history.ask();
        self.history.restored(asked, volume, image, self.generation);
        self.attach();
    }

    fn broken(&self) -> Option<&'static str> {
        self.history.check(&|_, _| 0).err().map(|broken| broken.promise)
    }
}

#[test]
fn snapshot_with_a_write_must_contain_all_earlier_ones() {
    let states = [[1, 0], [1, 2], [0, 2], [0, 4], [5, 4]];
    for seen in [0, 1, 5].into_iter().flat_map(|x| [0, 2, 4].map(|y| [x, y])) {
        let mut story = Story::new();
        story.write(A, 0);
        let asked = story.history.ask();
        story.write(A, 1);
        story.run(OpKind::Zero, A, 0);
        story.write(A, 1);
        story.write(A, 0);
        story.taken(asked, A, &seen);
        assert_eq!(
            story.broken(),
            (!states.contains(&seen)).then_some(ONE_INSTANT),
            "{seen:?}"
        );
    }
}

#[test]
fn snapshot_whose_blocks_match_no_common_instant_is_a_violation() {
    let mut story = Story::new();
    let (old, _) = (story.write(A, 0), story.write(A, 1));
    let asked = story.history.ask();
    story.run(OpKind::Zero, A, 0);
    story.run(OpKind::Zero, A, 1);
    story.taken(asked, A, &[old, ZEROES]);
    assert_eq!(story.broken(), Some(ONE_INSTANT));
}

#[test]
fn snapshots_of_one_request_must_share_one_instant() {
    for (is_one_request, is_read) in [(true, true), (true, false), (false, true)] {
        let mut story = Story::new();
        let asked = story.history.ask();
        let other = story.history.ask();
        let first = story.call(OpKind::Write, A, 0);
        if is_read {
            story.read(A, 0, first);
        }
        let second = story.write(B, 0);
        story.taken(asked, A, &[ZEROES]);
        story.taken(if is_one_request { asked } else { other }, B, &[second]);
        assert_eq!(story.broken(), (is_one_request && is_read).then_some(ONE_INSTANT));
    }
}

#[test]
fn pending_write_in_one_snapshot_must_be_in_the_next() {
    let mut story = Story::new();
    let open = story.call(OpKind::Write, A, 0);
    story.snapshot(&[ZEROES]);
    story.snapshot(&[open]);
    assert_eq!(story.broken(), None);
    story.snapshot(&[ZEROES]);
    assert_eq!(story.broken(), Some(ONE_INSTANT));
}

#[test]
fn snapshot_must_be_large_enough_and_contain_no_later_write() {
    let mut small = Story::new();
    small.write(A, 1);
    small.snapshot(&[ZEROES]);
    assert_eq!(small.broken(), Some(ONE_INSTANT));

    let mut story = Story::new();
    let asked = story.history.ask();
    let image = story.history.taken(NOW, asked, A, 1);
    let late = story.write(A, 0);
    story.history.saw(NOW, image, 0, &story.bytes(0, late)).unwrap();
    assert_eq!(story.broken(), Some(ONE_INSTANT));
    let again = story.history.saw(NOW, image, 0, &story.bytes(0, ZEROES));
    assert_eq!(again.unwrap_err().promise, NEVER_CHANGES);
}

#[test]
fn a_rollback_and_a_clone_show_the_snapshot_and_nothing_later() {
    for (volume, seen) in [A, B]
        .into_iter()
        .flat_map(|volume| (0..4).map(move |seen| (volume, seen)))
    {
        let mut story = Story::new();
        let kept = story.write(A, 0);
        let image = story.snapshot(&[kept]);
        story.write(A, 0);
        story.call(OpKind::Write, A, 0);
        story.restore(volume, image);
        story.read(volume, 0, seen);
        assert_eq!(story.broken(), (seen != kept).then_some(LINEAR), "{volume} {seen}");
    }
}

#[test]
fn change_list_must_be_neither_incomplete_nor_excessive() {
    for (blocks, has_changed, is_right) in [
        (0..1, true, true),
        (1..2, false, true),
        (0..2, true, false),
        (0..2, false, false),
    ] {
        let mut story = Story::new();
        let old = story.write(A, 1);
        let from = story.snapshot(&[ZEROES, old]);
        let new = story.write(A, 0);
        let to = story.snapshot(&[new, old]);
        story.history.listed((from, to), blocks, has_changed);
        assert_eq!(story.broken(), (!is_right).then_some(CHANGES));
    }
}

#[test]
fn content_is_only_in_snapshots_from_its_lifetime_and_in_what_inherits_from_them() {
    let mut story = Story::new();
    let earlier = story.snapshot(&[ZEROES]);
    let writer = story.write(A, 0);
    let content = Content {
        volume: A,
        block: 0,
        writers: [writer].into(),
        zeroes: [false; SECTORS_PER_BLOCK],
    };
    assert!(story.history.volume_may_contain(A, &content));
    assert!(!story.history.any_image_may_contain(A, &content));

    let asked = story.history.ask();
    let overwriter = story.write(A, 0);
    let concurrent = story.taken(asked, A, &[writer]);
    let later = story.snapshot(&[overwriter]);
    let found = [earlier, concurrent, later].map(|image| story.history.image_may_contain(image, &content));
    assert_eq!(found, [false, true, false]);
    assert!(!story.history.volume_may_contain(A, &content));
    assert!(story.history.any_image_may_contain(A, &content));

    for volume in [A, B] {
        story.restore(volume, later);
        assert!(!story.history.volume_may_contain(volume, &content));
        story.restore(volume, concurrent);
        assert!(story.history.volume_may_contain(volume, &content));
        story.write(volume, 0);
        assert!(!story.history.volume_may_contain(volume, &content));
    }
}

#[test]
fn clone_is_checked_beyond_the_end_of_a_truncated_snapshot() {
    for is_acknowledged in [false, true] {
        let mut story = Story::new();
        let first = story.write(A, 0);
        let beyond = story.call(OpKind::Write, A, 1);
        if is_acknowledged {
            story.history.done(NOW, beyond, story.generation, &[]).unwrap();
        }
        let asked = story.history.ask();
        let image = story.history.taken(NOW, asked, A, 2);
        story.history.saw(NOW, image, 0, &story.bytes(0, first)).unwrap();
        story.restore(B, image);
        story.read(B, 1, ZEROES);
        let undecided = |story: &Story| story.history.check(&|_, _| 0).map(|it| it.undecided).ok();
        assert_eq!(undecided(&story), Some(1));

        story.history.truncated(image, 1);
        assert_eq!(undecided(&story), (!is_acknowledged).then_some(0));
    }
}
