//! Each way in which a volume can change between two backups, and each option of a restore.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::run;
use cairn_testkit::scrape;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use super::{MIB, Model};
use crate::support::cluster::{WHOLE_BOUND, device_file, ends, json, metric, says};
use crate::support::{cairn, start_with};

#[test]
fn restored_volumes_match_their_source_snapshots() {
    let dev = &start_with(DevOptions::new(cairn()).volumes(&["demo:8M"]).args(&["--metas", "1"]));
    a_backup_gives_way_to_guests_and_makes_few_requests(dev);
    let side_by_side = |cases: &[fn(&Dev)]| {
        std::thread::scope(|scope| {
            for case in cases {
                scope.spawn(move || case(dev));
            }
        })
    };
    side_by_side(&[
        increments,
        rollbacks,
        encryption_and_clones,
        taking_over,
        taken_names,
        metadata,
    ]);
    ends(dev, 0, "backup verify");
    an_unmounted_store_gets_nothing(dev);
    a_vanished_series_is_noticed(dev);
    latest_is_not_guessed_beside_a_damaged_catalog(dev);
    side_by_side(&[damage_in_the_store, damage_in_the_cluster]);
    let is_tidy = || !ends(dev, 0, "volume list").contains(".restoring");
    assert!(wait_until(WHOLE_BOUND, is_tidy), "{}", ends(dev, 0, "volume list"));
}

fn folder_of(dev: &Dev, volume: &str) -> std::path::PathBuf {
    let listed = json(dev, &["backup", "list", volume]);
    dev.path()
        .join("backups")
        .join(listed["backups"][0]["series"].as_str().unwrap())
}

fn a_vanished_series_is_noticed(dev: &Dev) {
    let folder = folder_of(dev, "first");
    let aside = dev.path().join("vanished");
    std::fs::rename(&folder, &aside).unwrap();
    for line in ["backup sweep", "backup verify"] {
        says(dev, 9, line, "backups of `first` are missing");
    }
    assert!(wait_until(WHOLE_BOUND, || ends(dev, 0, "status").contains("backup-damaged")));
    std::fs::rename(&aside, &folder).unwrap();
    ends(dev, 0, "backup verify");
}

fn latest_is_not_guessed_beside_a_damaged_catalog(dev: &Dev) {
    back_up(dev, &create(dev, "beside", 8 * MIB, ""));
    let log = folder_of(dev, "first").join("log").read_dir().unwrap();
    let catalog = log.map(|it| it.unwrap().path()).max().unwrap();
    let sound = std::fs::read(&catalog).unwrap();
    std::fs::write(&catalog, &sound[1..]).unwrap();
    says(dev, 9, "backup delete beside@latest --yes", "--series");
    std::fs::write(&catalog, sound).unwrap();
}

/// A volume whose first 2 MiB are written.
fn create(dev: &Dev, name: &str, size: usize, options: &str) -> Model {
    ends(dev, 0, format!("volume create {name} {size} {options}").trim());
    let mut model = Model::new(&dev.socket(), name, size);
    model.write(0, 2 * MIB);
    model
}

struct Made {
    name: String,
    read: usize,
    uploaded: usize,
}

#[track_caller]
fn back_up(dev: &Dev, model: &Model) -> Made {
    let ran = run(&mut dev.cairn(&["backup", "create", &model.name, "--to", "local", "--json"])).expect_success();
    let job = &serde_json::from_str::<Value>(&ran.out).unwrap()["jobs"][0];
    let bytes = |what: &str| job["result"][what].as_u64().unwrap() as usize;
    Made {
        name: format!("{}@{}", model.name, job["backup"].as_str().unwrap()),
        read: bytes("volume_bytes"),
        uploaded: bytes("store_bytes"),
    }
}

/// `words` are a backup, a new name and options. Returns the new volume.
#[track_caller]
fn restores(dev: &Dev, words: &str, model: &Model) -> Value {
    ends(dev, 0, &format!("backup restore {words}"));
    let name = words.split(' ').nth(1).unwrap();
    let shown = json(dev, &["volume", "show", name]);
    assert_ne!(shown["attachment"]["command"], true, "the next command can use it");
    model.assert_is(name);
    shown
}

fn a_backup_gives_way_to_guests_and_makes_few_requests(dev: &Dev) {
    let mut vm = create(dev, "first", 8 * MIB, "");
    back_up(dev, &vm);
    let served = |node| {
        scrape::sum(
            &dev.metrics(node).unwrap(),
            "cairn_node_device_read_bytes_total",
            "class=\"repair\"",
        )
    };
    let in_background = || ["node-1", "node-2", "node-3"].map(served).iter().sum::<f64>();
    assert!(
        wait_until(WHOLE_BOUND, || in_background() >= (2 * MIB) as f64),
        "{}",
        in_background()
    );
    vm.write(0, 4096);
    let requests = || metric(dev, "mover", "cairn_mover_requests_total");
    let before = requests();
    back_up(dev, &vm);
    assert!(
        (3.0..=20.0).contains(&(requests() - before)),
        "{} for one pack",
        requests() - before
    );
}

fn increments(dev: &Dev) {
    let mut vm = create(dev, "inc", 8 * MIB + 512, "--replicas 2 --on-full wait");
    vm.write(8 * MIB, 512);
    let first = back_up(dev, &vm);
    let at_first = vm.clone();
    vm.write(4096, 8192);
    vm.discard(MIB + 512, MIB / 2);
    let second = back_up(dev, &vm);
    assert!(
        second.read < MIB && second.uploaded < 32 << 10,
        "{} {}",
        second.read,
        second.uploaded
    );

    ends(dev, 0, "volume resize inc 66M");
    vm.bytes.resize(66 * MIB, 0);
    vm.write(64 * MIB - 8192, 16384);
    let third = back_up(dev, &vm);
    ends(dev, 0, &format!("backup delete {} --yes", second.name));
    let shown = restores(dev, "inc@latest inc3", &vm);
    assert!(shown["replicas"] == 2 && shown["on_full"] == "wait", "{shown}");

    // BK5: the only bookmark is now that of a backup that is gone.
    ends(dev, 0, &format!("backup delete {} --yes", third.name));
    vm.write(0, 4096);
    assert!(back_up(dev, &vm).uploaded < 64 << 10);
    restores(dev, "inc@latest inc4", &vm);
    vm.write(0, 4096);
    ends(dev, 0, "backup verify inc@latest --against-volume");
    ends(dev, 0, "volume delete inc --now --yes --force");
    restores(dev, &format!("{} inc1", first.name), &at_first);
}

fn rollbacks(dev: &Dev) {
    let mut vm = create(dev, "roll", 4 * MIB, "");
    ends(dev, 0, "snapshot create roll@early");
    let mut early = vm.clone();
    ends(dev, 0, "volume resize roll 8M");
    vm.bytes.resize(8 * MIB, 0);
    for offset in [0, 3 * MIB, 6 * MIB] {
        vm.write(offset, 8192);
    }
    back_up(dev, &vm);
    ends(dev, 0, "snapshot rollback roll@early --yes --force");
    assert!(back_up(dev, &early).uploaded < 32 << 10);
    restores(dev, "roll@latest roll2", &early);
    // What the rollback has cut off must not return.
    ends(dev, 0, "volume resize roll 8M");
    early.bytes.resize(8 * MIB, 0);
    back_up(dev, &early);
    restores(dev, "roll@latest roll3", &early);
}

fn encryption_and_clones(dev: &Dev) {
    let kek = dev.path().join("keys/own.kek");
    ends(dev, 0, &format!("key create {}", kek.display()));
    let image = create(dev, "image", 8 * MIB, "--encrypt --kek own");
    ends(dev, 0, "snapshot create image@gold");
    ends(dev, 0, "volume clone image@gold clone");
    let mut clone = image.named("clone");
    clone.write(MIB, 2 * MIB);
    back_up(dev, &clone);
    clone.discard(0, 8192);
    back_up(dev, &clone);
    assert_eq!(restores(dev, "clone@latest clone2", &clone)["key"]["kek"], "own");
    ends(dev, 0, "volume flatten clone");
    clone.write(16384, 4096);
    assert!(back_up(dev, &clone).uploaded < 32 << 10);

    // BK13
    fs::remove_file(kek).unwrap();
    says(
        dev,
        6,
        "backup create clone --to local",
        "needs the key-encryption key `own`",
    );
    says(dev, 6, "backup restore clone@latest clone3", "--decrypt");
    assert!(restores(dev, "clone@latest clone3 --decrypt", &clone)["key"].is_null());
    assert_eq!(
        restores(dev, "clone@latest clone4 --kek default", &clone)["key"]["kek"],
        "default"
    );
}

fn taking_over(dev: &Dev) {
    ends(dev, 0, "tenant create shop");
    let old = create(dev, "shop/old", 8 * MIB, "");
    back_up(dev, &old);
    assert_eq!(
        restores(dev, "shop/old@latest shop/new --take-over --yes", &old)["tenant"],
        "shop"
    );
    let mut new = old.named("shop/new");
    new.write(0, 4096);
    assert!(back_up(dev, &new).uploaded < 32 << 10);
    says(dev, 6, "backup create shop/old --to local", "shop/new");
    restores(dev, "shop/new@latest shop/newer", &new);
}

fn taken_names(dev: &Dev) {
    let vm = create(dev, "keep", 4 * MIB, "");
    let made = back_up(dev, &vm);
    let other = create(dev, "other.restoring", 4 * MIB, "");
    says(dev, 4, "backup restore keep@latest keep", "`keep`");
    says(dev, 4, "backup restore keep@latest other", "`other.restoring`");
    other.assert_is("other.restoring");
    ends(dev, 0, "volume delete other.restoring --now --yes --force");

    // A time has whole seconds, and must lie between the backup and its deletion.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let before = humantime::format_rfc3339_seconds(std::time::SystemTime::now());
    std::thread::sleep(std::time::Duration::from_secs(1));
    ends(dev, 0, &format!("backup delete {} --yes", made.name));
    ends(dev, 3, "backup restore keep@latest keep2");
    restores(dev, &format!("keep@latest keep2 --as-of {before}"), &vm);
}

fn metadata(dev: &Dev) {
    ends(dev, 0, "backup create _metadata --to local");
    ends(dev, 0, "volume create only-in-the-second 1M");
    ends(dev, 0, "backup create _metadata --to local");
    let file = dev.path().join("metadata.raw");
    ends(dev, 0, &format!("backup export _metadata@latest -o {}", file.display()));
    let state = cairn_meta::metadata_backup::Backup::load(&file).unwrap().state;
    assert!(state.volumes().values().any(|it| it.name == "only-in-the-second"));
}

fn an_unmounted_store_gets_nothing(dev: &Dev) {
    let [store, aside] = ["backups", "aside"].map(|name| dev.path().join(name));
    fs::rename(&store, &aside).unwrap();
    fs::create_dir(&store).unwrap();
    says(dev, 6, "backup create demo --to local", "mounted");
    fs::remove_dir(&store).expect("it is empty");
    fs::rename(aside, store).unwrap();
}

fn largest_pack(dev: &Dev, volume: &str) -> PathBuf {
    let listed = json(dev, &["backup", "list", volume]);
    let series = dev
        .path()
        .join("backups")
        .join(listed["backups"][0]["series"].as_str().unwrap());
    let packs = run(Command::new("find").arg(series).args(["-name", "*.pack"])).out;
    packs
        .lines()
        .max_by_key(|path| fs::metadata(path).unwrap().len())
        .unwrap()
        .into()
}

/// BK12
fn damage_in_the_store(dev: &Dev) {
    let mut vm = create(dev, "hit", 8 * MIB, "");
    back_up(dev, &vm);
    vm.write(4 * MIB, 4096);
    back_up(dev, &vm);
    fs::remove_file(largest_pack(dev, "hit")).unwrap();
    says(dev, 9, "backup restore hit@latest hit2", "--skip-damaged");
    ends(dev, 3, "volume show hit2");
    says(dev, 0, "backup restore hit@latest hit2 --skip-damaged", "zeroes");
    let mut rest = vm.clone();
    rest.bytes[..2 * MIB].fill(0);
    rest.assert_is("hit2");
    says(dev, 9, "backup sweep", ".pack");
    back_up(dev, &vm);
    restores(dev, "hit@latest hit3", &vm);

    let pack = largest_pack(dev, "hit");
    let mut bytes = fs::read(&pack).unwrap();
    bytes[MIB] ^= 1;
    fs::write(pack, bytes).unwrap();
    says(dev, 9, "backup verify hit@latest", ".pack");
    back_up(dev, &vm);
    restores(dev, "hit@latest hit4", &vm);
}

/// BK11
fn damage_in_the_cluster(dev: &Dev) {
    let mut vm = create(dev, "rot", 8 * MIB, "--write-quorum 3");
    for node in ["node-1", "node-2", "node-3"] {
        crate::damage::rot(&device_file(dev, node), &[&vm.bytes[8192..12288]]);
    }
    says(dev, 9, "backup create rot --to local", "is incomplete: 4 KiB");
    says(dev, 9, "backup restore rot@latest rot2", "8192");
    says(dev, 0, "backup restore rot@latest rot2 --skip-damaged", "8192");
    vm.bytes[8192..12288].fill(0);
    vm.assert_is("rot2");
    vm.write(8192, 4096);
    back_up(dev, &vm);
    restores(dev, "rot@latest rot3", &vm);
}
