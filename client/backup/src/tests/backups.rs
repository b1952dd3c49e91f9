//! Increments, comparing, resuming, retention and owners.

use cairn_proto::ids::VolumeId;

use super::*;

/// kopia#5509
#[test]
fn incremental_backup_reads_only_changed_blocks_and_deletes_no_objects() {
    let mut site = Site::small();
    site.volume.write([5], 2);
    assert!(!site.backup().compared);
    assert_eq!(
        (site.status.read_bytes, site.status.done_bytes),
        (BLOCK, site.volume.size)
    );
    site.delete("b1");
    assert_eq!((site.requests("put", ".map"), site.requests("delete", "")), (1, 0));
    site.restore_all();
}

/// restic#3219, restic#2059, longhorn#7744, longhorn#3055
#[test]
fn paused_run_blocks_no_other_backup_and_fails_as_superseded() {
    let mut site = Site::small();
    let request = site.request();
    let mut frozen = site.job(&request);
    site.freeze(&mut frozen, 1);
    site.backup();
    fails(finish(frozen), ErrorKind::Superseded, &[]);
    assert_eq!(site.listed(), ["b1", "b3"]);
}

/// openzfs#4050, openzfs#4809
#[test]
fn incremental_backup_records_discards_without_reading_long_discarded_ranges() {
    let mut site = Site::small();
    site.volume.write((0..1000).chain([SECTION]), 0);
    assert_eq!(site.backup().backup.data_bytes, 2 * BLOCK);
    assert_eq!(site.status.read_bytes, BLOCK);
    site.restore_all();
}

#[test]
fn backup_after_deleting_the_newest_one_finds_changes_by_comparing_contents() {
    let mut site = Site::small();
    site.volume.write([0], 2);
    site.volume.write([CHUNK], 0);
    site.backup();
    site.delete("b2");
    assert!(site.backup().compared);
    assert_eq!(site.requests("put", ".pack"), 1);
    site.restore_all();
}

#[test]
fn data_removed_by_rollback_does_not_reappear() {
    let mut site = Site::new(4);
    let small = site.volume.clone();
    site.volume.size = 2 * SECTION_BYTES;
    site.volume.write([1, 5, CHUNK, SECTION], 1);
    site.backup();
    site.volume.roll_back(&small);
    site.backup();
    site.volume.size = 2 * SECTION_BYTES;
    assert_eq!(site.backup().backup.data_bytes, 0);
    site.restore_all();
}

/// velero#3653, velero#8276
#[test]
fn interrupted_backup_resumes_at_its_cursor_and_rerun_of_finished_one_reads_nothing() {
    for full in [false, true] {
        let mut site = Site::small();
        site.write_all(2);
        let request = BackupRequest { full, ..site.request() };
        site.interrupt(&request, 2);
        assert_eq!(site.listed(), ["b1"]);
        for read_blocks in [2, 0] {
            site.run(&request).unwrap();
            assert_eq!(site.status.read_bytes, read_blocks * BLOCK);
        }
        assert_eq!(site.listed(), ["b1", "b2"]);
        site.restore_all();
    }
}

#[test]
fn backup_of_a_newer_snapshot_reuses_data_of_the_interrupted_backup() {
    let mut site = Site::small();
    site.write_all(2);
    let request = site.request();
    site.interrupt(&request, 2);
    site.volume.write([0], 3);
    assert!(site.backup().compared);
    assert_eq!(site.requests("put", ".pack"), 3);
    site.restore_all();
}

/// velero#9061
#[test]
fn retention_drops_only_scheduled_backups_and_only_after_a_complete_backup() {
    let mut site = Site::small();
    let request = site.scheduled(1);
    site.run(&request).unwrap();
    site.write_all(2);
    site.volume.unreadable.insert(SECTION);
    let request = site.scheduled(1);
    site.interrupt(&request, 1);
    assert_eq!(site.listed(), ["b1", "b2"]);
    assert!(site.run(&request).unwrap().dropped.is_empty(), "b3 has a lost block");
    site.volume.unreadable.clear();
    let late = site.scheduled(1);
    let request = site.scheduled(1);
    assert_eq!(site.run(&request).unwrap().dropped, ["b2", "b3"]);
    assert!(site.run(&late).unwrap().dropped.is_empty());
    assert_eq!(site.catalog().find("latest").unwrap().label.name, "b5");
    site.restore_all();
}

#[test]
fn retries_of_an_incomplete_backup_set_do_not_evict_older_backups() {
    let mut site = Site::new(1);
    for number in 1..=6 {
        let mut request = site.scheduled(3);
        request.label.group = Some(Group {
            id: Uuid([number; 16]),
            volumes: 2,
        });
        request.retention = Some(Retention {
            keep: 3,
            superseded_group: (number > 3).then_some(Uuid([number - 1; 16])),
            ..Retention::default()
        });
        finish(site.job(&request)).unwrap();
    }
    let kept = site.catalog().backups.into_iter();
    assert_eq!(
        Vec::from_iter(kept.map(|it| it.label.group.unwrap().id.0[0])),
        [1, 2, 6]
    );
}

/// Adds the backup of set `day`, taken at noon of that day after a Monday, to `catalog`.
fn add_to_set(catalog: &mut Catalog, day: u16, last_complete: Option<u16>, retention: &Retention) {
    let id = |day: u16| Uuid(u128::from(day).to_le_bytes());
    let taken_unix_ms = (4 + u64::from(day)) * DAY_MS + DAY_MS / 2;
    let label = Label {
        name: day.to_string(),
        taken_unix_ms,
        schedule: Some("nightly".into()),
        group: Some(Group {
            id: id(day),
            volumes: 2,
        }),
        set: Some("web".into()),
        ..Label::default()
    };
    let mut retention = retention.clone();
    retention.protect_group = last_complete.map(id);
    let last_group = catalog.backups.last().and_then(|it| it.label.group);
    retention.latest_group = retention.latest_group.or(last_group.map(|group| group.id));
    retention.rules.now_ms = Some(taken_unix_ms);
    let backup = Backup {
        label,
        ..Backup::default()
    };
    catalog.add(backup, Some(&retention)).unwrap();
}

fn days_in(catalog: &Catalog) -> Vec<u16> {
    Vec::from_iter(catalog.backups.iter().map(|it| it.label.name.parse::<u16>().unwrap()))
}

#[test]
fn weekly_retention_keeps_a_complete_set_when_one_disks_backup_fails() {
    let mut retention = Retention {
        keep: 2,
        ..Retention::default()
    };
    retention.rules.weekly = 3;
    let [mut healthy, mut failing] = [Catalog::default(), Catalog::default()];
    let mut last_complete = None;
    for day in 0..18 {
        add_to_set(&mut healthy, day, last_complete, &retention);
        if day != 6 {
            add_to_set(&mut failing, day, last_complete, &retention);
            last_complete = Some(day);
        }
    }
    assert_eq!(days_in(&failing), [5, 13, 16, 17]);
    assert_eq!(days_in(&healthy), [5, 6, 13, 16, 17]);
}

#[test]
fn set_that_a_recovery_has_forgotten_is_kept_like_a_complete_one_but_displaces_none() {
    let keep = |keep| Retention {
        keep,
        ..Retention::default()
    };
    let mut catalog = Catalog::default();
    add_to_set(&mut catalog, 0, None, &keep(4));
    add_to_set(&mut catalog, 1, Some(0), &keep(4));
    // The recovered cluster knows nothing of day 1, and keeps all backups until a set is complete again.
    let after_recovery = Retention {
        latest_group: Some(Uuid([9; 16])),
        ..keep(u32::MAX)
    };
    add_to_set(&mut catalog, 2, None, &after_recovery);
    add_to_set(&mut catalog, 3, None, &keep(u32::MAX));
    (4..=8).for_each(|day| add_to_set(&mut catalog, day, Some(3), &keep(3)));
    assert_eq!(days_in(&catalog), [0, 1, 3, 6, 7, 8]);
    add_to_set(&mut catalog, 9, Some(8), &keep(3));
    assert_eq!(days_in(&catalog), [3, 7, 8, 9]);
}

#[test]
fn catalog_stays_bounded_when_one_disk_of_a_backup_set_always_fails() {
    let retention = Retention {
        keep: 600,
        ..Retention::default()
    };
    let mut catalog = Catalog::default();
    for day in 0..1100_u16 {
        add_to_set(&mut catalog, day, day.min(600).checked_sub(1), &retention);
    }
    let days = days_in(&catalog);
    assert_eq!(days.len(), RETAINED_BACKUPS_MAX);
    assert_eq!(days.iter().filter(|day| **day < 600).count(), 599);
}

#[test]
fn incomplete_sets_of_two_schedules_do_not_fill_the_catalog() {
    let mut catalog = Catalog::default();
    let id = |number: u64| Uuid(u128::from(number).to_le_bytes());
    // Each schedule keeps 300. From number 600 on, the job of another disk of the VM always fails.
    for number in 0..1200_u64 {
        let previous = number.checked_sub(2);
        let retention = Retention {
            keep: 300,
            protect_group: previous.map(|it| id(it.min(598 + number % 2))),
            latest_group: previous.map(id),
            ..Retention::default()
        };
        let label = Label {
            name: number.to_string(),
            taken_unix_ms: number,
            schedule: Some(format!("s{}", number % 2)),
            group: Some(Group {
                id: id(number),
                volumes: 2,
            }),
            set: Some("web".into()),
            ..Label::default()
        };
        let backup = Backup {
            label,
            ..Backup::default()
        };
        catalog.add(backup, Some(&retention)).unwrap();
    }
    let kept = days_in(&catalog);
    assert_eq!(kept.len(), RETAINED_BACKUPS_MAX);
    assert!(kept.iter().copied().eq((2..600).chain(898..1200)), "{kept:?}");
}

/// Adds `count` backups of `schedule` whose retention keeps them all. Returns the names of those that have given way.
fn add_many(catalog: &mut Catalog, schedule: Option<&str>, count: usize) -> crate::Result<Vec<String>> {
    let mut dropped = Vec::new();
    for _ in 0..count {
        let last = catalog.backups.last();
        let number = last.map_or(0, |it| it.label.taken_unix_ms + 1);
        let label = Label {
            name: number.to_string(),
            taken_unix_ms: number,
            schedule: schedule.map(Into::into),
            ..Label::default()
        };
        let backup = Backup {
            label,
            ..Backup::default()
        };
        dropped.extend(catalog.add(backup, None)?);
    }
    Ok(dropped)
}

#[test]
fn scheduled_backup_displaces_the_oldest_of_the_largest_schedule_in_a_full_series() {
    let mut catalog = Catalog::default();
    for (schedule, count) in [
        (None, 1),
        (Some("yearly"), 3),
        (Some("removed"), 900),
        (Some("new"), 47),
    ] {
        assert!(add_many(&mut catalog, schedule, count).unwrap().is_empty());
    }
    assert_eq!(add_many(&mut catalog, Some("new"), 2).unwrap(), ["4", "5"]);
    assert!(add_many(&mut catalog, None, 49).unwrap().is_empty());
    fails(add_many(&mut catalog, None, 1), ErrorKind::Refused, &["limit"]);

    // Backup 1 is the last complete set of its schedule, and the set of backup 2 is incomplete.
    for (at, state) in [(1, SetState::Complete), (2, SetState::Incomplete)] {
        (catalog.backups[at].label.set, catalog.backups[at].set_state) = (Some("web".into()), state);
    }
    assert_eq!(add_many(&mut catalog, Some("new"), 2).unwrap(), ["2", "6"]);
    assert_eq!(catalog.backups.len(), BACKUPS_MAX);
}

#[test]
fn manual_backups_leave_room_for_schedules_and_never_give_way() {
    let mut catalog = Catalog::default();
    add_many(&mut catalog, None, 900).unwrap();
    fails(add_many(&mut catalog, None, 1), ErrorKind::Refused, &["limit"]);
    assert_eq!(add_many(&mut catalog, Some("daily"), 102).unwrap(), ["900", "901"]);
}

#[test]
fn retention_keeps_the_last_complete_backup_set_of_a_group() {
    let mut site = Site::new(1);
    let mut complete = None;
    let mut round = |number: u8, volumes: &[u64]| {
        let protect_group = complete;
        if volumes.len() == 2 {
            complete = Some(Uuid([number; 16]));
        }
        for volume in volumes {
            let mut request = site.scheduled(1);
            request.series = SeriesId {
                volume: VolumeId(*volume),
                ..SeriesId::default()
            }
            .into();
            request.label.group = Some(Group {
                id: Uuid([number; 16]),
                volumes: 2,
            });
            request.retention = Some(Retention {
                keep: 1,
                protect_group,
                ..Retention::default()
            });
            finish(site.job(&request)).unwrap();
        }
        Vec::from_iter(
            site.catalog()
                .backups
                .iter()
                .map(|backup| backup.label.group.unwrap().id.0[0]),
        )
    };
    round(1, &[1, 2]);
    round(2, &[1]);
    assert_eq!(round(3, &[1]), [1, 3]);
    round(4, &[1, 2]);
    assert_eq!(round(5, &[1]), [4, 5]);
}

/// zrepl#627
#[test]
fn takeover_refuses_the_old_owner_and_keeps_the_next_backup_incremental() {
    let mut site = Site::small();
    let restored = site.volume.clone();
    let base = site.catalog().backups.remove(0);
    let bookmark = Uuid([9; 16]);
    site.write_all(2);
    site.backup();
    let of_old_owner = site.request();
    site.volume.roll_back(&restored);
    site.volume.mark(bookmark, &restored);
    site.volume.id = 2;
    finish(
        site.store
            .take_over(site.series, &site.volume.request(0).owner, Some((&base, bookmark))),
    )
    .unwrap();
    fails(
        site.run(&of_old_owner),
        ErrorKind::TakenOver,
        &["series-taken-over", "vm2"],
    );
    assert_eq!(site.requests("put", ""), 0);
    let late = finish(site.store.take_over(site.series, &of_old_owner.owner, None));
    assert_eq!(
        late.unwrap_err().kind,
        ErrorKind::Superseded,
        "an older volume of the cluster comes too late"
    );
    site.volume.write([7], 3);
    site.backup();
    assert_eq!(site.status.read_bytes, BLOCK);
    site.restore_all();
}

#[test]
fn invalid_request_is_refused_before_a_backup_run_starts() {
    let mut site = Site::small();
    let fill = |catalog: &mut Catalog| {
        catalog.backups.resize(BACKUPS_MAX, catalog.backups[0].clone());
        Ok(())
    };
    finish(site.store.change(site.series, &fill)).unwrap();
    let mut request = site.request();
    let long = "x".repeat(5000);
    for (name, kind) in [
        ("b1", ErrorKind::Exists),
        ("latest", ErrorKind::Exists),
        (long.as_str(), ErrorKind::Usage),
        ("b2", ErrorKind::Refused),
    ] {
        request.label.name = name.to_string();
        fails(site.run(&request), kind, &[]);
    }
    fails(
        finish(site.store.delete(site.series, &["b9".to_string()])),
        ErrorKind::NotFound,
        &["vm1@b9"],
    );
    assert_eq!(site.objects(".begin").len(), 2);
}

#[test]
fn ambiguous_series_name_is_refused_and_the_error_lists_both_series() {
    let mut site = Site::small();
    let request = BackupRequest {
        series: SeriesId::default().into(),
        ..site.request()
    };
    finish(site.job(&request)).unwrap();
    let (all, _) = finish(site.store.catalogs()).unwrap();
    let one = site.series.id.to_string();
    let other = request.series.id.to_string();
    fails(
        find_series(&all, "vm1"),
        ErrorKind::Usage,
        &[&one, &other, "1970-01-01"],
    );
    fails(find_series(&all, "vm2"), ErrorKind::NotFound, &[]);
    assert_eq!(find_series(&all, &one).unwrap().series, site.series.id);
    site.flip(&site.objects(".catalog")[0], 9);
    let (all, unreadable) = finish(site.store.catalogs()).unwrap();
    assert_eq!((all.len(), unreadable.len()), (1, 1), "a damaged series hides no other");
}

#[test]
fn file_of_any_length_round_trips() {
    let site = Site::new(0);
    for length in [10_001, 5000, 0, 2_000_001] {
        let file = bytes::Bytes::from_iter((0..length).map(|at| (at % 251) as u8));
        let request = Volume::new(length).request(length);
        finish(site.store.backup(&request, &file, &Progress::default())).unwrap();
        assert!(finish(site.reader(&request.label.name, false).read(0..length)).unwrap() == file);
    }
}

#[test]
fn reader_supports_extents_ranges_and_comparison() {
    let mut site = Site::new(3 * SECTION);
    site.volume
        .write((CHUNK - 100..CHUNK + 100).chain([2 * SECTION]), Volume::RANDOM);
    site.backup();
    site.volume.write([CHUNK - 3, CHUNK + 40], 2);
    let base = site.backup().backup.label.snapshot;
    let mut reader = site.reader("b2", false);
    let mut offset = 0;
    let mut blocks = Vec::new();
    while offset < site.volume.size {
        let extents = finish(reader.extents(offset)).unwrap();
        blocks.extend(
            extents
                .ranges
                .iter()
                .map(|range| range.start / BLOCK..range.end / BLOCK),
        );
        offset = extents.end;
    }
    assert_eq!(
        blocks,
        [CHUNK - 100..CHUNK, CHUNK..CHUNK + 100, 2 * SECTION..2 * SECTION + 1]
    );
    let start = (CHUNK - 50) * BLOCK;
    let end = (CHUNK + 120) * BLOCK + 7;
    assert!(finish(reader.read(start + 5..end)).unwrap()[..] == site.volume.bytes(start..end)[5..]);
    site.volume.write([CHUNK - 101], 3);
    site.volume.write([CHUNK - 100], 0);
    let mut compare = |since| finish(reader.compare(&site.volume, since, &Progress::default())).unwrap();
    assert_eq!(compare(None), Ranges::from((CHUNK - 101) * BLOCK..(CHUNK - 99) * BLOCK));
    assert_eq!(compare(Some(base)), Ranges::default());
}
