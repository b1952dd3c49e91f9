//! Checks that an upgrade to the test-only feature level uses each of that level's new formats, and none too early.
//! These are a metadata command with a new field, a record on the devices, and a message from clients to nodes.
//!
//! The stored formats may be used only after the upgrade is finished. The message depends on the version that a
//! connection has negotiated, so two new programs exchange it before that.

use std::fs;

use cairn_meta::metadata_backup::Backup;
use cairn_proto::level::Level;
use cairn_storage_node::driver::DeviceReader;
use cairn_storage_node::store::NoteSubject;
use cairn_storage_node::store::inspect::{InspectOptions, inspect};
use cairn_testkit::cluster::{Part, READY_BOUND};
use cairn_testkit::wait::wait_for;

use super::{crash, start};
use crate::live::recover::{command, load_until};
use crate::live::report::{Failure, FailureKind};
use crate::live::run::Run;

/// Checks that the old programs do not exchange the test-only message, even when all clients reconnect.
pub(super) fn check_no_message(run: &mut Run) -> Result<(), Failure> {
    let before = messages(run);
    run.step("crash", None, crash_nodes)?;
    expect_use("message", messages(run) > before, false)
}

/// Checks that the clients send the test-only message when they reconnect.
pub(super) fn check_message(run: &mut Run) -> Result<(), Failure> {
    let before = messages(run);
    let reconnect = |run: &mut Run| {
        crash_nodes(run)?;
        load_until(run, "a node has received the test-only message", |run| {
            messages(run) > before
        })
    };
    run.step("crash", None, reconnect).map(drop)
}

/// Checks that the test-only command, field and device record are in use if, and only if, the upgrade `is_finished`.
pub(super) fn check_stored(run: &mut Run, is_finished: bool) -> Result<(), Failure> {
    let check = |run: &mut Run| {
        expect_use("command with its field", has_field(run)?, is_finished)?;
        expect_use("device record", has_record(run)?, is_finished)
    };
    run.step("formats", None, check).map(drop)
}

fn crash_nodes(run: &mut Run) -> Result<(), Failure> {
    let nodes = Vec::from_iter(run.cluster.nodes());
    crash(run, &nodes)
}

fn messages(run: &Run) -> usize {
    let logs = run
        .cluster
        .nodes()
        .filter_map(|node| fs::read(run.cluster.log(node)).ok());
    logs.map(|log| {
        String::from_utf8_lossy(&log)
            .matches("received the test-only message")
            .count()
    })
    .sum()
}

/// Returns whether a backup of the metadata has the test-only field. Only the test-only command sets it, so the field
/// shows that both were used.
fn has_field(run: &Run) -> Result<bool, Failure> {
    let path = run.cluster.dir().join("formats.backup").display().to_string();
    command(run, &["meta", "backup", &path])?;
    let bytes = fs::read(&path).map_err(|error| failure(format!("can't read {path}: {error}")))?;
    let state = Backup::decode(&bytes).map_err(failure)?.state;
    Ok(state.volumes().values().any(|it| it.test_level_noted_ms.is_some()))
}

/// Returns whether the device of the first node has the test-only record. Restarts that node, because a device can't be
/// inspected while it is served.
fn has_record(run: &mut Run) -> Result<bool, Failure> {
    let (node, path) = (Part::Node(1), run.cluster.device(1));
    run.stop(node)?;
    let opened = wait_for(READY_BOUND, || DeviceReader::open(&path).ok());
    let mut device = opened.ok_or_else(|| failure(format!("can't open the device of {node}")))?;
    let options = InspectOptions {
        program_level: Level::TEST_ONLY,
        ..InspectOptions::default()
    };
    let contents = inspect(&mut device, options, &mut |_| ()).contents;
    drop(device);
    start(run, &[node])?;
    let contents = contents.map_err(|error| failure(format!("can't inspect the device of {node}: {error:?}")))?;
    Ok(contents.notes.contains_key(&NoteSubject::TestOnly))
}

fn expect_use(what: &str, is_used: bool, is_due: bool) -> Result<(), Failure> {
    match (is_used, is_due) {
        (true, false) => Err(failure(format!("the test-only {what} was used too early"))),
        (false, true) => Err(failure(format!("the test-only {what} was never used"))),
        (true, true) | (false, false) => Ok(()),
    }
}

fn failure(message: String) -> Failure {
    Failure::new(FailureKind::Operation, message)
}
