//! A backup store. Each level adds a backup to the series of the levels before it.

use std::sync::Arc;
use std::time::Duration;

use cairn_backup::limits::FORMAT;
use cairn_backup::testing::{MemoryStore, SeededHost, Volume, finish, kek, new_store};
use cairn_backup::{ErrorKind, Group, Progress, Store, Uuid};
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_testkit::golden::Samples;

use crate::golden;

/// The volume as the backup of a level has it.
fn volume(level: u32) -> Volume {
    let mut volume = Volume::new(1 << 27);
    volume.write([0, 1, 2, 20_000], 7);
    volume.write([1], level.into());
    volume
}

fn back_up(store: &Store, number: u32) -> cairn_backup::Result<()> {
    let mut request = volume(number).request(number.into());
    request.owner.tenant = Some("tenant".into());
    request.label.schedule = Some("nightly".into());
    request.label.group = Some(Group {
        id: Uuid([3; 16]),
        volumes: 1,
    });
    request.volume.settings = b"replicas=3".to_vec();
    finish(store.backup(&request, &volume(number), &Progress::default())).map(drop)
}

fn objects(memory: &MemoryStore) -> Samples {
    memory
        .bucket()
        .objects
        .iter()
        .map(|(name, (bytes, _))| (name.clone(), bytes.to_vec()))
        .collect()
}

fn open(objects: Samples) -> (Arc<MemoryStore>, Store) {
    let memory = MemoryStore::of(
        objects
            .into_iter()
            .map(|(name, bytes)| (name, (bytes.into(), 0)))
            .collect(),
    );
    let store = finish(Store::open(
        memory.clone(),
        SeededHost::new(2),
        &kek(),
        Default::default(),
    ));
    (memory, store.unwrap())
}

/// Writes one backup for each level into a new store.
fn written() -> Samples {
    let (memory, store) = new_store(SeededHost::new(1));
    for level in Level::FIRST.0..=FEATURE_LEVEL.0 {
        back_up(&store.clone().at_level(Level(level)).with_version("1.2.3"), level).unwrap();
    }
    objects(&memory)
}

/// The format in the trailer of the highest catalog.
fn format_of(objects: &mut Samples) -> &mut u8 {
    let (_, catalog) = objects
        .iter_mut()
        .rfind(|(name, _)| name.ends_with(".catalog"))
        .unwrap();
    catalog.iter_mut().nth_back(11).unwrap()
}

#[test]
fn backup_store_of_each_feature_level_is_restorable_and_keeps_its_format_on_write() {
    let series = volume(1).request(1).series;
    for (level, kept) in golden().exact("backups", &written()) {
        let (memory, store) = open(kept);
        back_up(&store, level.0 + 1).unwrap();
        assert_eq!(u32::from(*format_of(&mut objects(&memory))), level.0.min(FORMAT));
        assert_eq!(finish(store.sweep(series, Duration::ZERO)).unwrap().skipped, None);
        let catalog = finish(store.catalog(series)).unwrap().unwrap();
        for number in Level::FIRST.0..=level.0 + 1 {
            let backup = catalog.find(&format!("b{number}")).unwrap();
            assert_eq!(backup.written_by.is_some(), number <= level.0);
            volume(number).check(&store, series.id, backup, false).unwrap();
        }
    }
}

#[test]
fn new_store_matches_golden_files_and_opens_with_either_key_copy_missing() {
    let (memory, _) = new_store(SeededHost::new(1));
    for (_, kept) in golden().exact("backup-keys", &objects(&memory)) {
        for lost in ["keys/", "spare-keys/"] {
            let mut rest = kept.clone();
            rest.retain(|name, _| !name.starts_with(lost));
            assert_eq!(rest.len(), kept.len() - 1);
            back_up(&open(rest).1, 1).unwrap();
        }
    }
}

#[test]
fn operations_refuse_a_backup_series_in_a_newer_format_and_leave_it_unchanged() {
    let mut later = written();
    let request = volume(1).request(1);
    *format_of(&mut later) += 1;
    let (memory, store) = open(later.clone());
    let series = request.series;
    for result in [
        back_up(&store, 9),
        finish(store.sweep(series, Duration::ZERO)).map(drop),
        finish(store.delete(series, &["b3".into()])).map(drop),
        finish(store.take_over(series, &request.owner, None)).map(drop),
    ] {
        assert_eq!(result.unwrap_err().kind, ErrorKind::UnsupportedFormat);
    }
    assert_eq!(objects(&memory), later);
}
