//! Damaged objects and lost blocks.

use super::*;

#[test]
fn any_modified_truncated_extended_or_swapped_object_is_detected() {
    let mut site = Site::new(2);
    site.store.tuning.pack_blocks = 1;
    site.volume.write([0, 1], 1);
    site.backup();
    let names = [site.objects("/data/"), site.objects(".catalog")].concat();
    for name in &names {
        let whole = site.bytes(name);
        let mut wrong = Vec::from_iter(
            names
                .iter()
                .filter(|other| *other != name)
                .map(|other| site.bytes(other)),
        );
        wrong.push([&whole[..], &[0]].concat());
        for at in 0..whole.len() {
            wrong.extend([
                whole[..at].to_vec(),
                [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat(),
            ]);
        }
        for bytes in wrong {
            site.set(name, Some(bytes));
            let error = finish(site.store.catalog(site.series))
                .and_then(|_| site.verify().check())
                .unwrap_err();
            let is_newer = name.ends_with(".catalog") && error.kind == ErrorKind::UnsupportedFormat;
            assert!(
                error.what.contains(name.as_str()) && (error.kind == ErrorKind::Damaged || is_newer),
                "{error:?}"
            );
            // A restore needs no index of a pack. If it succeeds, it has the right bytes.
            assert!(
                site.restore("b1")
                    .err()
                    .is_none_or(|failure| failure.kind == error.kind)
            );
        }
        site.set(name, Some(whole));
    }
}

/// longhorn#7069, longhorn#7458
#[test]
fn restore_reports_damaged_range_and_can_skip_it() {
    let mut site = Site::new(96);
    site.volume.write(0..96, Volume::RANDOM);
    site.backup();
    let backup = site.backup().backup;
    let pack = site.objects(".pack").remove(0);
    site.flip(&pack, 200_000);
    let words = [pack.as_str(), "131072..262144", "b2", "--skip-damaged"];
    fails(site.restore("b2"), ErrorKind::Damaged, &words);
    fails(
        finish(site.reader("b2", false).read(0..96 * BLOCK)),
        ErrorKind::Damaged,
        &words,
    );
    fails(
        site.verify().check(),
        ErrorKind::Damaged,
        &[&pack, "b2, b1", "0..393216"],
    );
    site.volume.write(32..64, 0);
    for cut in [0, 100] {
        let bytes = site.bytes(&pack);
        site.set(&pack, Some(bytes[..bytes.len() - cut].to_vec()));
        let restored = site.volume.check(&site.store, site.series.id, &backup, true).unwrap();
        assert_eq!(restored.zeroed, Ranges::from(32 * BLOCK..64 * BLOCK));
        let mut reader = site.reader("b2", true);
        assert!(finish(reader.read(0..96 * BLOCK)).unwrap() == site.volume.bytes(0..96 * BLOCK));
        assert_eq!(*reader.zeroed(), restored.zeroed);
    }
}

/// restic#3342, restic#1404, longhorn#13526
#[test]
fn damage_does_not_propagate_to_later_backups() {
    for name in Site::small().objects("/data/") {
        for how in ["missing", "cut", "changed"] {
            println!("{name} is {how}");
            let mut site = Site::small();
            match how {
                "missing" => site.set(&name, None),
                "cut" => site.set(&name, Some(vec![1])),
                _ => site.flip(&name, 9),
            }
            let damage = if how == "changed" {
                site.verify().damage
            } else {
                site.sweep(GRACE).damage
            };
            let record = || finish(site.store.record_damage(site.series, &damage)).unwrap();
            assert!(record().unwrap().backups[0].damaged && record().is_none());
            site.backup();
            site.restore("b2").unwrap();
            // The damaged backup becomes the base again.
            site.delete("b2");
            site.backup();
            site.delete("b1");
            site.restore_all();
            assert!(site.verify().damage.is_empty() && site.catalog().damaged.is_empty());
        }
    }
}

#[test]
fn damage_before_cursor_of_unfinished_backup_is_rewritten() {
    let mut site = Site::small();
    site.write_all(2);
    let request = site.request();
    site.interrupt(&request, 2);
    site.set(&site.objects(".pack")[4], None);
    finish(site.store.record_damage(site.series, &site.sweep(GRACE).damage)).unwrap();
    site.run(&request).unwrap();
    site.restore_all();
}

#[test]
fn resumed_backup_includes_unchanged_blocks_if_the_previous_map_is_lost() {
    let mut site = Site::small();
    site.set(&site.objects(".map")[0], None);
    site.volume.write([0], 2);
    let request = site.request();
    site.interrupt(&request, 1);
    site.run(&request).unwrap();
    site.restore("b2").unwrap();
}

#[test]
fn overflow_of_the_catalogs_damage_list_forces_one_full_backup() {
    let mut site = Site::small();
    site.volume.write(0..DAMAGED_OBJECTS_MAX as u64 + 9, 2);
    site.backup();
    site.objects(".pack").iter().for_each(|pack| site.set(pack, None));
    for is_full in [true, false] {
        finish(site.store.record_damage(site.series, &site.sweep(GRACE).damage)).unwrap();
        assert_eq!(site.backup().backup.uploaded_bytes > 0, is_full);
        site.restore("latest").unwrap();
    }
}

#[test]
fn unreadable_block_is_recorded_as_lost_and_reread_by_the_next_backup() {
    let mut site = Site::new(100);
    site.volume.write(0..100, 1);
    site.volume.unreadable.insert(10);
    let backup = site.backup().backup;
    assert_eq!(backup.lost_bytes, BLOCK);
    fails(site.restore("b1"), ErrorKind::Damaged, &["40960..45056"]);
    fails(
        finish(site.reader("b1", false).read(0..20 * BLOCK)),
        ErrorKind::Damaged,
        &["40960..45056"],
    );
    fails(site.verify().check(), ErrorKind::Damaged, &["4096 bytes"]);
    let mut rest = site.volume.clone();
    rest.write([10], 0);
    assert_eq!(
        rest.check(&site.store, site.series.id, &backup, true)
            .unwrap()
            .zeroed
            .bytes,
        BLOCK
    );
    site.volume.unreadable.clear();
    site.backup();
    site.restore("b2").unwrap();
}

#[test]
fn repacking_keeps_the_stored_block_if_the_source_block_is_unreadable() {
    let mut site = Site::new(100);
    site.volume.write(0..100, 1);
    site.backup();
    site.volume.write(2..100, 0);
    site.backup();
    site.volume.unreadable.insert(1);
    site.backup();
    assert_eq!(site.status.read_bytes, 2 * BLOCK);
    site.restore_all();
}

#[test]
fn damage_found_by_restore_does_not_propagate() {
    for name in Site::small().objects("/data/") {
        for how in ["missing", "changed", "unreadable"] {
            println!("{name} is {how}");
            let mut site = Site::small();
            match how {
                "missing" => site.set(&name, None),
                "changed" => site.flip(&name, 9),
                _ => assert!(site.memory.bucket().unreadable.insert(name.clone())),
            }
            fails(site.restore("b1"), ErrorKind::Damaged, &[&name]);
            let damage = finish(site.store.take_findings(site.series.id)).unwrap();
            finish(site.store.record_damage(site.series, &damage)).unwrap();
            assert_eq!(site.sweep(GRACE).damage[0].object, name);
            site.backup();
            site.restore("b2").unwrap();
        }
    }
}

#[test]
fn a_backup_reports_the_damage_that_it_works_around() {
    for part in ["manifest", "0.map", "0.pack"] {
        let mut site = Site::small();
        let name = site.objects(part).remove(0);
        site.set(&name, None);
        site.volume.bookmark = None;
        site.backup();
        let damage = finish(site.store.take_findings(site.series.id)).unwrap();
        assert_eq!(damage[0].object, name);
        assert_eq!(damage[0].backups, ["b1"]);
    }
}

#[test]
fn unreadable_store_is_not_marked_damaged() {
    let site = Site::small();
    let all = [site.objects(".pack"), site.objects("cairn-store")].concat();
    site.memory.bucket().unreadable.extend(all);
    fails(site.restore("b1"), ErrorKind::Failed, &["I/O error"]);
    assert_eq!(site.store.series_with_findings(), []);
}

#[test]
fn clean_verification_clears_only_damage_recorded_before_it_started() {
    let site = Site::small();
    let record = |name: &str| {
        let sound = site.bytes(name);
        site.set(name, None);
        finish(site.store.record_damage(site.series, &site.verify().damage)).unwrap();
        site.set(name, Some(sound));
        site.catalog()
    };
    let packs = site.objects(".pack");
    for (verified, stays_damaged) in [(record(&packs[0]), true), (record(&packs[1]), false)] {
        finish(site.store.clear_damage(site.series, &verified)).unwrap();
        assert_eq!(site.catalog().backups[0].damaged, stays_damaged);
    }
    assert_eq!(site.sweep(GRACE).damage, []);
}

#[test]
fn an_archived_backup_is_called_archived_and_never_restored_as_zeroes() {
    for part in [".pack", ".map", "/manifest"] {
        let site = Site::small();
        let catalog = site.catalog();
        let archived = site.objects(part);
        site.memory.bucket().archived.extend(archived);
        let backup = &catalog.backups[0];
        let words = ["archived", "restore the objects"];
        for skip_damaged in [false, true] {
            let restored = site.volume.check(&site.store, site.series.id, backup, skip_damaged);
            fails(restored, ErrorKind::Archived, &words);
        }
        let verified = finish(site.store.verify(&catalog, None, &Progress::default()));
        fails(verified, ErrorKind::Archived, &words);
        site.memory.bucket().archived.clear();
        site.restore_all();
    }
}

#[test]
fn backups_continue_with_a_full_one_if_the_last_is_archived() {
    let mut site = Site::small();
    let archived = site.objects("/data/");
    site.memory.bucket().archived.extend(archived);
    site.volume.write([1], 2);
    assert!(site.backup().warnings[0].contains("archived"));
    site.restore("b2").unwrap();
    assert!(site.catalog().backups.iter().all(|it| !it.damaged));
}
