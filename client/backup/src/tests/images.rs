//! Random reads of a backup, and pins.

use cairn_proto::ids::ChunkIndex;

use super::*;

fn image(site: &Site, name: &str) -> BackupImage {
    let run = site.catalog().find(name).unwrap().run;
    finish(site.store.image(site.series.id, run, Arc::default())).unwrap()
}

#[test]
fn each_block_of_an_incremental_backup_is_read_with_one_frame_request() {
    let mut site = Site::new(300);
    site.volume.size -= 512;
    site.volume.write(0..300, Volume::RANDOM);
    site.backup();
    site.volume.write((0..300).step_by(7), 2);
    site.volume.write(100..120, 0);
    site.backup();
    let image = image(&site, "b2");
    for block in (0..302).rev() {
        assert_eq!(site.volume.matches_image(&image, block), Ok(Some(true)), "{block}");
    }
    assert_eq!(finish(image.used_blocks(ChunkIndex(0))), Ok(vec![0..100, 120..300]));
    site.reset_counts();
    site.volume.matches_image(&image, 200).unwrap();
    assert_eq!(site.requests("get", ""), 1);
    let bucket = site.memory.bucket();
    assert!(bucket.sent_bytes + bucket.received_bytes < 33 * 4096);
}

#[test]
fn damaged_pack_fails_only_its_blocks_and_missing_manifest_fails_the_read() {
    let mut site = Site::new(100);
    site.volume.write(0..100, Volume::RANDOM);
    site.volume.unreadable.insert(99);
    site.backup();
    site.flip(&site.objects(".pack")[0], 100);
    let image = image(&site, "b1");
    let verdicts = [0, 31, 32, 98, 99].map(|block| site.volume.matches_image(&image, block).unwrap());
    assert_eq!(verdicts, [None, None, Some(true), Some(true), None]);
    assert_eq!(finish(image.used_blocks(ChunkIndex(0))).unwrap()[0], 0..100);
    assert_eq!(site.store.series_with_findings(), [site.series.id]);
    site.objects("/data/").iter().for_each(|name| site.set(name, None));
    fails(site.volume.matches_image(&image, 50), ErrorKind::Damaged, &["manifest"]);
}

#[test]
fn a_pin_keeps_a_deleted_backup_until_its_last_user_releases_it_or_it_expires() {
    for expires in [false, true] {
        let site = Site::small();
        let series = site.series.id;
        let run = site.catalog().backups[0].run;
        for user in [series, SeriesId::default()] {
            finish(site.store.pin(series, run, user)).unwrap();
        }
        site.delete("b1");
        finish(site.store.unpin(series, run, SeriesId::default())).unwrap();
        site.wait_days(29);
        assert_eq!(site.sweep(Duration::ZERO).deleted_bytes, 0);
        assert_eq!(finish(site.store.find_pinned(series, run.tag())), Ok(Some(run)));
        match expires {
            true => site.wait_days(1),
            false => finish(site.store.unpin(series, run, series)).unwrap(),
        }
        assert_eq!(site.sweep(Duration::ZERO).kept_bytes, 0);
        fails(finish(site.store.pin(series, run, series)), ErrorKind::Damaged, &[]);
        assert_eq!(site.objects(".pin.").len(), 0);
    }
}
