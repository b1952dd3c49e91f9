//! Creates the snapshots and clones of the scenario `recover`, and reads their contents for comparison.

use cairn_proto::limits::BLOCK_BYTES;
use cairn_testkit::nbd::{Command, Connection};

use super::{READ_BYTES, READER, read};
use crate::live::recover::command;
use crate::live::report::{Failure, FailureKind};
use crate::live::run::{IO_BOUND, Run};

/// A volume whose first blocks guests write all the time.
const SOURCE: &str = "b";
/// The names of clones start with this.
const CLONE: &str = "clone-";

/// Takes a snapshot, and clones it. Also writes one block to the clone, so that its devices have a record of the clone
/// from which a recovery can restore it.
pub(in crate::live) fn add(run: &Run, round: usize) -> Result<(), Failure> {
    let snapshot = format!("{SOURCE}@round-{round}");
    let clone = format!("{CLONE}{round}");
    command(run, &["snapshot", "create", &snapshot])?;
    command(run, &["volume", "clone", &snapshot, &clone])?;
    let written = Connection::open(&run.cluster.socket(READER), &clone).and_then(|mut connection| {
        let offset = u64::from(READ_BYTES / 2);
        let block = [0xc1; BLOCK_BYTES];
        connection.ask(
            Command::Write { fua: false },
            offset,
            BLOCK_BYTES as u32,
            &block,
            IO_BOUND,
        )?;
        connection.submit(Command::Disconnect, 0, 0, &[]).map(drop)
    });
    written.map_err(|error| Failure::new(FailureKind::GuestError, format!("{clone} can't be written: {error}")))
}

/// Returns the contents of each snapshot and clone, which a recovery must preserve. Snapshots may lose their names.
pub(in crate::live) fn contents(run: &Run) -> Result<Vec<String>, Failure> {
    let checksum = |disk: &str| read(run, READER, disk, READ_BYTES.into()).map(|bytes| crc32fast::hash(&bytes));
    let listed = command(run, &["snapshot", "list", SOURCE])?;
    let mut contents = Vec::new();
    for (round, snapshot) in listed["snapshots"].as_array().into_iter().flatten().enumerate() {
        let own = checksum(&format!("{SOURCE}@{}", snapshot["name"].as_str().unwrap_or_default()))?;
        let clones = &snapshot["clones"];
        let of_clone = checksum(&format!("{CLONE}{round}"))?;
        contents.push(format!("snapshot {own:08x} with {clones} clone {of_clone:08x}"));
    }
    if contents.is_empty() {
        return Err(Failure::new(
            FailureKind::Data,
            format!("volume {SOURCE} has no snapshots: {listed}"),
        ));
    }
    Ok(contents)
}
