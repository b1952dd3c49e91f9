//! Restores into the existing volume.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::wait::wait_until;

use super::resume::{await_bytes, await_job, backed_up, interrupt, queue, start_with_slow_store};
use super::{MIB, Model};
use crate::support::cluster::{WHOLE_BOUND, ends, json, says};
use crate::support::{cairn, start_with};

pub(super) fn await_unused(dev: &Dev, name: &str) {
    let is_unused = || {
        let volume = json(dev, &["volume", "show", name]);
        volume["name"] == name
            && volume["attachment"].is_null()
            && volume["guest"].is_null()
            && volume["importing"] != true
    };
    assert!(
        wait_until(WHOLE_BOUND, is_unused),
        "{}",
        ends(dev, 0, &format!("volume show {name}"))
    );
}

#[test]
fn a_restore_in_place_equals_its_backup_and_can_be_undone() {
    let dev = &start_with(DevOptions::new(cairn()).volumes(&["demo:1M"]).args(&["--metas", "1"]));
    ends(dev, 0, "volume create vm 8M --encrypt");
    ends(dev, 0, "volume set vm --label tier=gold");
    let mut saved = Model::new(&dev.socket(), "vm", 8 * MIB);
    saved.write(0, 4 * MIB);
    ends(dev, 0, "backup create vm");
    ends(dev, 0, "volume resize vm 12M");
    let mut later = saved.clone();
    later.bytes.resize(12 * MIB, 0);
    later.discard(MIB, 8192);
    for offset in [4096, 6 * MIB, 10 * MIB] {
        later.write(offset, 8192);
    }
    let before = json(dev, &["volume", "show", "vm"]);

    says(dev, 4, "backup restore vm@latest vm", "--in-place");
    says(dev, 6, "backup restore vm@latest vm --in-place", "--yes");
    says(dev, 3, "backup restore vm@latest absent --in-place --yes", "not found");
    let mut guest = later.connect();
    guest.read(0, 512);
    says(dev, 6, "backup restore vm@latest vm --in-place --yes", "in use");
    drop(guest);

    await_unused(dev, "vm");
    let output = ends(dev, 0, "backup restore vm@latest vm --in-place --yes");
    saved.assert_is("vm");
    let after = json(dev, &["volume", "show", "vm"]);
    assert_eq!((&after["id"], &after["labels"]), (&before["id"], &before["labels"]));
    // Blocks that had not changed were not written, and the end does not return with a growth.
    ends(dev, 0, "volume resize vm 12M");
    saved.bytes.resize(12 * MIB, 0);
    saved.assert_is("vm");
    let next = json(dev, &["backup", "create", "vm"]);
    assert!(
        next["jobs"][0]["result"]["volume_bytes"].as_u64().unwrap() < MIB as u64,
        "{next}"
    );

    await_unused(dev, "vm");
    let undo = output
        .split('`')
        .find_map(|it| it.strip_prefix("cairn snapshot rollback"));
    ends(dev, 0, &format!("snapshot rollback{} --yes", undo.expect(&output)));
    later.assert_is("vm");

    // Another volume grows, and gets the data of an encrypted one only on request.
    says(dev, 2, "backup restore vm@latest demo --in-place --yes", "--decrypt");
    await_unused(dev, "demo");
    Model::new(&dev.socket(), "demo", MIB).assert_is("demo");
    await_unused(dev, "demo");
    ends(dev, 0, "backup restore vm@latest demo --in-place --yes --decrypt");
    saved.assert_is("demo");
}

#[test]
fn an_interrupted_restore_in_place_is_undone_or_completed() {
    let dev = &mut start_with_slow_store("1G", "2MiB");
    let saved = backed_up(dev, "vm", 64 * MIB);
    let mut later = saved.clone();
    later.write(0, 64 * MIB);
    let line = "backup restore vm@latest vm --store slow --in-place --yes";

    await_unused(dev, "vm");
    let job = queue(dev, line);
    await_bytes(dev, job, MIB);
    ends(dev, 0, &format!("backup cancel {job}"));
    await_unused(dev, "vm");
    later.assert_is("vm");
    assert!(!ends(dev, 0, "snapshot list vm").contains("undone-"));

    await_unused(dev, "vm");
    let job = queue(dev, line);
    await_bytes(dev, job, 20 * MIB);
    interrupt(dev, job);
    await_job(dev, job, |job| job["state"] == "done");
    await_unused(dev, "vm");
    saved.assert_is("vm");
}
