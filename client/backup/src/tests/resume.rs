//! Jobs that are killed at each step, and continue from their cursor (JC1).

use std::ops::Range;
use std::sync::Mutex;

use bytes::Bytes;

use super::*;

/// A restore target that has the content of an unrelated volume at first. A write takes effect only when it completes.
struct UsedVolume(Mutex<BTreeMap<u64, Vec<u8>>>);

#[async_trait]
impl Sink for UsedVolume {
    async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        pause(16).await;
        let blocks = data.chunks(BLOCK as usize).map(<[u8]>::to_vec);
        self.0.lock().unwrap().extend((offset / BLOCK..).zip(blocks));
        Ok(())
    }

    fn is_blank(&self) -> bool {
        false
    }

    async fn clear(&self, ranges: &[Range<u64>]) -> Result<()> {
        pause(1).await;
        let is_cleared = |block: u64| ranges.iter().any(|range| range.contains(&(block * BLOCK)));
        self.0.lock().unwrap().retain(|block, _| !is_cleared(*block));
        Ok(())
    }
}

/// Polls `job` at most `steps` times. Returns whether it has completed.
fn run_for<F: Future>(steps: usize, job: F) -> bool {
    let mut job = Box::pin(job);
    (0..steps).any(|_| step(job.as_mut()).is_ready())
}

/// Returns the progress with which another process would continue.
fn successor(progress: &Progress) -> Progress {
    let next = Progress::default();
    next.set_cursor(Cursor::from_bytes(&progress.cursor().to_bytes()));
    assert_eq!(next.cursor(), progress.cursor());
    next
}

#[test]
fn a_restore_continues_after_a_kill_at_any_step() {
    let site = Site::small();
    let blocks = [0, CHUNK, 2 * CHUNK, SECTION];
    let mut fetched_again = Vec::new();
    for has_damage in [false, true] {
        if has_damage {
            site.set(&site.objects(".pack")[0], None);
        }
        for steps in 0.. {
            let old = [0, 1, CHUNK, 3 * CHUNK, SECTION - 1, SECTION + 7].map(|block| (block, vec![9; BLOCK as usize]));
            let volume = UsedVolume(Mutex::new(old.into()));
            let first = Progress::default();
            let is_done = run_for(steps, site.reader("b1", true).restore(&volume, &first));
            site.reset_counts();
            // The findings of a killed process are lost.
            finish(site.store.take_findings(site.series.id)).unwrap();
            let outcome = finish(site.reader("b1", true).restore(&volume, &successor(&first))).unwrap();
            let is_zeroed = |block: &u64| outcome.zeroed.first.iter().any(|it| it.contains(&(block * BLOCK)));
            let intact = blocks.into_iter().filter(|block| !is_zeroed(block));
            let expected = intact.map(|block| (block, site.volume.bytes(block * BLOCK..(block + 1) * BLOCK)));
            assert!(
                *volume.0.lock().unwrap() == BTreeMap::from_iter(expected),
                "killed after {steps} steps"
            );
            assert_eq!(outcome.zeroed.bytes, u64::from(has_damage) * BLOCK);
            assert_eq!(outcome.written_bytes + outcome.zeroed.bytes, 4 * BLOCK);
            fetched_again.push(site.requests("get", ".pack"));
            assert_eq!(site.store.series_with_findings().is_empty(), !has_damage);
            if is_done {
                break;
            }
        }
    }
    assert!(
        [4, 1, 0].iter().all(|count| fetched_again.contains(count)),
        "{fetched_again:?}"
    );
}

#[test]
fn the_cursor_of_another_backup_is_ignored() {
    let mut site = Site::small();
    site.write_all(2);
    site.backup();
    let volume = UsedVolume(Mutex::default());
    let progress = Progress::default();
    for name in ["b1", "b2"] {
        finish(site.reader(name, false).restore(&volume, &progress)).unwrap();
    }
    assert_eq!(volume.0.lock().unwrap()[&0], site.volume.bytes(0..BLOCK));
    assert_eq!(Cursor::from_bytes(b"of a newer version"), Cursor::default());
}

#[test]
fn a_verification_continues_after_a_kill_and_keeps_its_findings() {
    let mut site = Site::new(64);
    (site.store.tuning.pack_blocks, site.store.tuning.batch_blocks) = (1, 1);
    site.volume.write(0..64, Volume::RANDOM);
    site.backup();
    site.flip(&site.objects("/0.pack")[0], 40);
    let catalog = site.catalog();
    let expected = site.verify();
    assert_eq!(expected.damage.len(), 1);
    let mut fewest = usize::MAX;
    for steps in 0.. {
        let first = Progress::default();
        if run_for(steps, site.store.verify(&catalog, None, &first)) {
            break;
        }
        site.reset_counts();
        assert_eq!(
            finish(site.store.verify(&catalog, None, &successor(&first))).unwrap(),
            expected
        );
        fewest = fewest.min(site.requests("get", ".pack"));
    }
    assert_eq!(fewest, 1, "only the damaged pack is read again");
}

#[test]
fn a_comparison_continues_after_a_kill_and_keeps_its_findings() {
    let mut site = Site::new(4 * CHUNK);
    site.volume.write([0, CHUNK, 2 * CHUNK, 3 * CHUNK], 1);
    site.backup();
    site.volume.write([2 * CHUNK], 2);
    let mut fewest = u64::MAX;
    for steps in 0.. {
        let first = Progress::default();
        if run_for(steps, site.reader("b1", false).compare(&site.volume, None, &first)) {
            break;
        }
        let second = successor(&first);
        let different = finish(site.reader("b1", false).compare(&site.volume, None, &second)).unwrap();
        assert_eq!(different, Ranges::from(2 * CHUNK * BLOCK..(2 * CHUNK + 1) * BLOCK));
        fewest = fewest.min(second.get().read_bytes);
    }
    assert_eq!(fewest, 2 * BLOCK);
}
