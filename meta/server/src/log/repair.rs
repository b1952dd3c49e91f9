//! Sets the corrupt files of a metadata server aside, so that it can start and catch up with the other servers (rule
//! RL8 in `meta/DESIGN.md`).
//!
//! The mark is changed first, and says that the server has lost state. So after a crash at any later step, the server
//! either repeats the repair or starts as a member that has lost state.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use cairn_meta::log::mark::Standing;
use cairn_meta::log::{LogContents, LogError};
use raft::eraftpb::Snapshot;

use crate::log::sled::{SledLogStore, VOTE_FILE};
use crate::log::{database, mark_file, snapshot_file};

/// Name of the directory that keeps the latest files that were set aside.
pub(crate) const DAMAGED: &str = "damaged";

/// Replaces the log and the vote in `dir` with empty ones, which continue the snapshot if that is intact. Returns false
/// and changes nothing if the mark lists no other server to catch up with. The log store must be closed.
pub(crate) fn discard_log(dir: &Path) -> Result<bool, LogError> {
    let found = mark_file::read(dir)?;
    let Some((identity, mut mark)) = found.filter(|(own, mark)| mark.progress.has_other_than(own.id)) else {
        return Ok(false);
    };
    let snapshot = intact_snapshot(dir)?;
    let is_repeated = matches!(std::mem::replace(&mut mark.standing, Standing::Lost), Standing::Lost);
    mark_file::replace(dir, identity, &mark)?;
    let corrupt = snapshot.is_empty().then_some(snapshot_file::CURRENT);
    for name in [VOTE_FILE, database::NAME].into_iter().chain(corrupt) {
        let failed = |error| LogError::io(format!("can't move {} aside", dir.join(name).display()), error);
        set_aside(dir, name, is_repeated).map_err(failed)?;
    }
    SledLogStore::open(dir)?.initialise(identity, &LogContents::bootstrap(snapshot))?;
    Ok(true)
}

/// Returns Raft's record of the snapshot in `dir`, or an empty one if the file is missing or corrupt.
fn intact_snapshot(dir: &Path) -> Result<Snapshot, LogError> {
    let verified = snapshot_file::load_head(dir).and_then(|head| match head.is_empty() {
        true => Ok(head),
        false => snapshot_file::load_state(dir).map(|_| head),
    });
    match verified {
        Err(LogError::Damaged { .. }) => Ok(Snapshot::default()),
        verified => verified,
    }
}

/// Moves the file or directory `name` to [`DAMAGED`]. A repair that `is_repeated` finds only what the interrupted one has
/// created, and must not replace the original with that.
fn set_aside(dir: &Path, name: &str, is_repeated: bool) -> io::Result<()> {
    let (from, to) = (dir.join(name), dir.join(DAMAGED).join(name));
    if !from.try_exists()? {
        return Ok(());
    }
    fs::create_dir_all(dir.join(DAMAGED))?;
    let to = match is_repeated && to.try_exists()? {
        true => dir.join(DAMAGED).join(format!("{name}.repeated")),
        false => to,
    };
    if to.is_dir() {
        fs::remove_dir_all(&to)?;
    }
    fs::rename(from, to)?;
    File::open(dir)?.sync_all()
}
