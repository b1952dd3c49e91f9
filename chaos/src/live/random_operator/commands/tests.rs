use std::collections::BTreeMap;

use super::exempt::EXEMPT;
use super::*;
use crate::live::random_operator::view::{Backup, Key, Member, Mirror, Origin, Role, Schedule, Snapshot};

/// Returns each command of `cairn` that can be run, with its section of the reference. A test of the CLI keeps that
/// page equal to its definitions.
fn reference() -> BTreeMap<String, String> {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/guide/reference/commands.md");
    let page = std::fs::read_to_string(page).unwrap();
    let sections = page.split("## cairn ").skip(1).map(|it| it.split_once('\n').unwrap());
    let is_group = |text: &str| {
        text.lines()
            .any(|it| it.starts_with("Usage:") && it.ends_with("<COMMAND>"))
    };
    let commands = sections.filter(|(_, text)| !is_group(text));
    commands
        .map(|(name, text)| (name.to_string(), text.to_string()))
        .collect()
}

#[test]
fn each_command_of_the_cli_has_an_entry_or_a_reason() {
    let drawn = names().into_iter().filter(|name| !name.starts_with("guest "));
    let covered = Vec::from_iter(drawn.chain(EXEMPT.iter().flat_map(|(_, commands)| commands.split(", "))));
    let reference = reference();
    for command in reference.keys() {
        let count = covered.iter().filter(|it| *it == command).count();
        assert_eq!(
            count, 1,
            "`cairn {command}` needs either an entry or a reason in exempt.rs"
        );
    }
    for command in covered {
        assert!(reference.contains_key(command), "there is no `cairn {command}`");
    }
}

/// Returns a site with one of everything, or with only some of it.
fn site(rng: &mut Rng) -> View {
    let volume = |id: u64| Volume {
        id,
        name: format!("u1-v{id}"),
        size_bytes: 1 << 20,
        replicas: REPLICAS,
        ..Volume::default()
    };
    let mut volumes = Vec::from_iter((1..=6).map(volume));
    volumes[0].key = Some(Key { kek: "default".into() });
    volumes[0].schedules.push(Schedule::default());
    volumes[1].origin = Some(Origin::default());
    volumes[1].profile = rng.chance(1, 2).then(|| "u1".into());
    volumes[2].mirror = Some("u1".into());
    volumes[3].replicas = 2;
    volumes[5].trashed_unix_ms = Some(1);
    let snapshot = Snapshot {
        volume_id: 1,
        volume: "u1-v1".into(),
        name: "s1".into(),
        size_bytes: 1 << 20,
        locked_until_unix_ms: Some(1),
        ..Snapshot::default()
    };
    let member = |retired| Member {
        volume_id: 3,
        name: "former-name".into(),
        retired,
        ..Member::default()
    };
    let roles = [None, Some(Role::Primary), Some(Role::Follower), Some(Role::Recovered)];
    View {
        volumes,
        snapshots: vec![snapshot],
        backups: vec![Backup::default()],
        schedules: Vec::from_iter(rng.chance(1, 2).then(Schedule::default)),
        expiries: vec!["u1-v0".into()],
        mirror: rng.pick(&roles).map(|role| Mirror {
            name: "u1".into(),
            role,
            volumes: vec![member(false), member(true)],
            skipped: Vec::new(),
        }),
        has_profile: rng.chance(1, 2),
    }
}

#[test]
fn each_entry_draws_its_command_and_only_options_that_exist() {
    let reference = reference();
    let (mut rng, mut chooser) = (Rng::new(1), Chooser::new(1, 1));
    for Entry(command, _, draw) in entries() {
        let mut is_drawn = false;
        for _ in 0..2000 {
            let (a, b) = (site(&mut rng), site(&mut rng));
            for step in draw(&mut chooser.draw(Site::A, [&a, &b], true)).unwrap_or_default() {
                is_drawn |= step.command() == command;
                let Action::Run(line) = &step.action else { continue };
                assert!(!line.contains("former-name"), "`{line}` may mean another volume");
                let options = line.split([' ', '=']).filter(|word| word.starts_with("--"));
                for option in options {
                    let spellings = [format!("`{option}`"), format!("`{option} ")];
                    let text = &reference[&step.command()];
                    assert!(spellings.iter().any(|it| text.contains(it)), "{option} in `{line}`");
                }
            }
        }
        assert!(is_drawn, "{command}");
    }
}

#[test]
fn replicas_are_lowered_only_with_permission_and_are_always_raised_again() {
    let (mut rng, mut chooser) = (Rng::new(1), Chooser::new(1, 1));
    let mut lowerings = 0;
    for may_lower in [false, true].repeat(1000) {
        let (a, b) = (site(&mut rng), site(&mut rng));
        let sequence = chooser.choose([&a, &b], may_lower);
        let lowers = sequence.iter().any(|step| step.to_string().ends_with("--replicas 2"));
        assert_eq!(lowers_replicas(&sequence), lowers);
        if lowers {
            let last = sequence.last().unwrap();
            assert!(may_lower && last.is_undo && last.to_string().ends_with("--replicas 3"));
            lowerings += 1;
        }
    }
    assert!(lowerings > 0);
}

#[test]
fn the_same_seed_and_lists_give_the_same_steps() {
    let view = site(&mut Rng::new(1));
    let walk = |seed| {
        let mut chooser = Chooser::new(seed, 1);
        Vec::from_iter((0..50).map(|_| chooser.choose([&view, &view], true)))
    };
    assert_eq!(walk(1), walk(1));
    assert_ne!(walk(1), walk(2));
}
