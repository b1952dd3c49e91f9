//! Runs the leader's checks for writes that a group has discarded, and saves the blocks that they find (rule FD11).
//!
//! Each check with findings gets a directory, with one file of raw blocks for each range. The leader learns of a result
//! only once these files are durable, because the replica is overwritten afterwards. Only an operator deletes them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_api::internal::{self, WriteCheckResult};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::{INTERVAL, id_of};
use crate::host::{CheckOutcome, FoundWrite, WriteCheck};
use crate::process::device::{Device, Phase};

/// Maximum number of checks that are taken from one heartbeat response.
const CHECKS_MAX: usize = 64;
/// Maximum size of all saved files of a node. They are usually on its system disk.
const SAVED_BYTES_MAX: u64 = 1 << 30;
/// Time after which a check that has failed runs again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The state of a node's checks between its heartbeats.
pub(super) struct Salvage {
    dir: PathBuf,
    /// The results that the leader still asks for, each with the time at which it was known.
    results: Vec<(WriteCheck, WriteCheckResult, Instant)>,
    /// The task that writes files. It runs apart from the heartbeats, which must not wait for the system disk.
    saving: Option<JoinHandle<Vec<(WriteCheck, WriteCheckResult)>>>,
}

impl Salvage {
    pub(super) fn new(dir: &Path) -> Salvage {
        Salvage {
            dir: dir.to_path_buf(),
            results: Vec::new(),
            saving: None,
        }
    }

    /// Returns the results for the next heartbeat.
    pub(super) fn results(&self) -> Vec<WriteCheckResult> {
        self.results.iter().map(|(_, result, _)| result.clone()).collect()
    }

    /// Advances the checks that the last heartbeat response has `requested`.
    pub(super) async fn follow(&mut self, requested: &[internal::WriteCheck], devices: &[Device]) {
        if let Some(task) = self.saving.take_if(|task| task.is_finished()) {
            let saved = task.await.unwrap_or_default().into_iter();
            self.results
                .extend(saved.map(|(check, result)| (check, result, Instant::now())));
        }
        let mut open = Vec::from_iter(requested.iter().take(CHECKS_MAX).filter_map(WriteCheck::from_message));
        self.results.retain(|(check, result, at)| {
            open.contains(check) && (result.error.is_empty() || at.elapsed() < RETRY_PAUSE)
        });
        open.retain(|check| self.results.iter().all(|(done, ..)| done != check));
        if open.is_empty() || self.saving.is_some() {
            return;
        }
        let end = Instant::now() + INTERVAL;
        let mut outcomes = Vec::new();
        for device in devices.iter().filter(|device| device.unresponsive_since.is_none()) {
            let own = Vec::from_iter(open.iter().filter(|it| Some(it.device) == id_of(device)).cloned());
            if let Phase::Running(thread) = &device.phase
                && !own.is_empty()
                && let Ok(Some(finished)) = timeout_at(end, thread.check_writes(own)).await
            {
                outcomes.extend(finished);
            }
        }
        if !outcomes.is_empty() {
            let dir = self.dir.clone();
            let save_all = move || outcomes.into_iter().map(|outcome| finish(&dir, outcome)).collect();
            self.saving = Some(tokio::task::spawn_blocking(save_all));
        }
    }
}

/// Saves what a check has found below `root`, and returns its result.
fn finish(root: &Path, (check, found): CheckOutcome) -> (WriteCheck, WriteCheckResult) {
    let saved = found.as_deref().map_err(String::clone).and_then(|found| {
        if found.is_empty() {
            return Ok((found, String::new()));
        }
        let WriteCheck {
            id, group, generation, ..
        } = &check;
        let dir = root.join(format!("volume-{}-{generation}-{id}", group.volume));
        save(root, &dir, found, SAVED_BYTES_MAX)
            .map_err(|error| format!("can't write to {}: {error}", root.display()))?;
        tracing::warn!(%group, dir = %dir.display(), "saved writes that the group had discarded");
        Ok((found, dir.display().to_string()))
    });
    let result = check.result(saved);
    (check, result)
}

/// Writes `found` durably to `dir`, a directory in `root`, unless `root` would then have more than `bytes_max` bytes.
fn save(root: &Path, dir: &Path, found: &[FoundWrite], bytes_max: u64) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(root)?;
    let mut bytes: u64 = found.iter().map(|it| it.bytes.len() as u64).sum();
    for entry in fs::read_dir(root)? {
        let other = entry?.path();
        // An earlier attempt may have left files in `dir`. They are overwritten.
        if other != dir && other.is_dir() {
            for file in fs::read_dir(other)? {
                bytes += file?.metadata()?.len();
            }
        }
    }
    if bytes > bytes_max {
        return Err(io::Error::other(format!(
            "it may hold only {}: delete old files",
            ByteSize(bytes_max)
        )));
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for FoundWrite { write, bytes } in found {
        let offset = write.range.volume_block(0) * BLOCK_BYTES as u64;
        // Snapshots can have different writes at one offset.
        let mut file = File::create(dir.join(format!("{offset}-{}.raw", write.version.to_bits())))?;
        file.write_all(bytes)?;
        file.sync_all()?;
    }
    let parent = root.parent().filter(|it| it.is_dir());
    [dir, root]
        .into_iter()
        .chain(parent)
        .try_for_each(|dir| File::open(dir)?.sync_all())
}

#[cfg(test)]
mod tests {
    use cairn_proto::doubt::Doubt;
    use cairn_proto::ids::{ChunkIndex, Version};
    use cairn_proto::units::BlockRange;

    use super::*;

    #[test]
    fn salvaged_writes_are_saved_in_files_named_by_offset_within_the_size_limit() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().join("salvage");
        let found = [FoundWrite {
            write: Doubt {
                range: BlockRange::new(ChunkIndex(1), 1, 1).unwrap(),
                version: Version::from_bits(9),
            },
            bytes: vec![7; BLOCK_BYTES],
        }];
        for _retry in 0..2 {
            save(&root, &root.join("a"), &found, 4096).unwrap();
        }
        assert_eq!(fs::read(root.join("a/67112960-9.raw")).unwrap(), found[0].bytes);

        let error = save(&root, &root.join("b"), &found, 4096).unwrap_err();
        assert!(error.to_string().contains("delete old files"), "{error}");
        fs::remove_dir_all(root.join("a")).unwrap();
        save(&root, &root.join("b"), &found, 4096).unwrap();
    }
}
