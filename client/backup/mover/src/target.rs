//! The volume that a restore writes to, if the attempt has not created it: the volume of an earlier attempt, or a
//! user's volume that is restored in place (rules JC2 and JC4).

use std::ops::Range;

use bytes::Bytes;
use cairn_api::admin::VolumeSelector;
use cairn_api::internal::ClaimTargetRequest;
use cairn_api::{Code, admin};
use cairn_backup::{Error, Sink, Source as _, VolumeInfo, async_trait};
use cairn_client::Volume;
use cairn_proto::limits::{BLOCK_BYTES, CHUNK_BYTES};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::adapter::VolumeAdapter;
use crate::job::Job;
use crate::job_error::JobError;
use crate::limits::CLEARS_AT_ONCE;

/// An open target volume.
pub(crate) struct Target {
    pub(crate) volume: Volume,
    /// Whether this attempt has created the volume.
    pub(crate) is_new: bool,
    /// For a restore in place: the name of the snapshot that has the previous contents.
    pub(crate) undo_snapshot: Option<String>,
}

/// Takes the job's volume from the previous attempt, and opens it. Returns `None` if a new volume must be created.
pub(crate) async fn claim(
    job: &Job,
    backup: &VolumeInfo,
    options: &admin::RestoreOptions,
) -> Result<Option<Target>, JobError> {
    let can_resume = job.checkpoints.volume_id() != 0;
    if !can_resume && !options.in_place {
        return Ok(None);
    }
    let meta = &job.mover.meta;
    let client = job.start_client().await?;
    let request = ClaimTargetRequest {
        mover: job.mover_id,
        id: job.order.id,
        client_id: client.id().to_string(),
    };
    let claimed = meta.claim_target(request).await?;
    if !options.in_place && claimed.volume_id != job.checkpoints.volume_id() {
        job.stop_client().await;
        return Ok(None);
    }
    let record = meta.get_volume(VolumeSelector::id(claimed.volume_id).into()).await?;
    if options.in_place && record.id != job.order.volume_id {
        check_encryption(backup, &record, options)?;
    }
    let volume = client.open(&record.name).await?;
    if volume.id().0.0 != record.id {
        let message = format!("volume `{}` was renamed during the restore", record.name);
        return Err(JobError::new(Code::Busy, message));
    }
    Ok(Some(Target {
        volume,
        is_new: false,
        undo_snapshot: claimed.undo_snapshot,
    }))
}

/// Checks that a restore into another volume than the original changes the encryption only on request. Such a request
/// needs the role `operator`, because its caller gets the data without having the original's key (BK13).
fn check_encryption(
    backup: &VolumeInfo,
    target: &admin::Volume,
    options: &admin::RestoreOptions,
) -> Result<(), JobError> {
    let own = target.key.as_ref().map(|key| &key.kek);
    let is_requested = own.map_or(options.decrypt, |kek| options.kek.as_ref() == Some(kek));
    if !backup.encrypted || is_requested || (own.is_some() && crate::settings::creation(backup)?.kek.as_ref() == own) {
        return Ok(());
    }
    let option = own.map_or("--decrypt".to_string(), |kek| format!("--kek {kek}"));
    let message = format!(
        "volume `{}` is not encrypted under the same key as the volume in the backup: add {option} to confirm that",
        target.name
    );
    Err(JobError::new(Code::InvalidArgument, message))
}

/// Writes a backup to a [`Target`].
pub(crate) struct TargetSink<'a, 'volume> {
    pub(crate) disk: &'a VolumeAdapter<'volume>,
    pub(crate) target: &'a Target,
}

#[async_trait]
impl Sink for TargetSink<'_, '_> {
    async fn write(&self, offset: u64, data: Bytes) -> Result<(), Error> {
        // A block that is written again takes space beside the snapshot, and is a change for the next backup.
        let old = match self.target.undo_snapshot {
            Some(_) => self.disk.read(offset..offset + data.len() as u64).await?,
            None => None,
        };
        let Some(old) = old else {
            return self.disk.write(offset, data).await;
        };
        for range in differences(&old, &data) {
            self.disk.write(offset + range.start as u64, data.slice(range)).await?;
        }
        Ok(())
    }

    fn is_blank(&self) -> bool {
        self.target.is_new
    }

    async fn clear(&self, ranges: &[Range<u64>]) -> Result<(), Error> {
        let mut offset = ranges.first().map_or(0, |first| first.start);
        let end = ranges.last().map_or(0, |last| last.end);
        while offset < end {
            let allocated = self.disk.extents(None, offset..end).await?;
            let pieces = stream::iter(common_pieces(&allocated.ranges, ranges)).map(Ok);
            pieces
                .try_for_each_concurrent(CLEARS_AT_ONCE, |piece| self.disk.write_zeroes(piece))
                .await?;
            offset = allocated.end;
        }
        Ok(())
    }
}

/// Returns the byte ranges of the blocks in which `old` and `new` differ, with adjacent blocks merged.
fn differences(old: &[u8], new: &[u8]) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for start in (0..new.len()).step_by(BLOCK_BYTES) {
        let block = start..new.len().min(start + BLOCK_BYTES);
        match ranges.last_mut() {
            _ if old[block.clone()] == new[block.clone()] => {}
            Some(last) if last.end == start => last.end = block.end,
            _ => ranges.push(block),
        }
    }
    ranges
}

/// Returns the intersection of two sorted lists of ranges, in pieces of at most one chunk.
fn common_pieces(first: &[Range<u64>], second: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut pieces = Vec::new();
    for one in first {
        let candidates = &second[second.partition_point(|other| other.end <= one.start)..];
        for other in candidates.iter().take_while(|other| other.start < one.end) {
            let end = one.end.min(other.end);
            let starts = (one.start.max(other.start)..end).step_by(CHUNK_BYTES as usize);
            pieces.extend(starts.map(|start| start..end.min(start + CHUNK_BYTES)));
        }
    }
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differing_blocks_are_written() {
        let old = vec![0; 4 * BLOCK_BYTES + 512];
        let mut new = old.clone();
        for at in [1, 2 * BLOCK_BYTES - 1, 4 * BLOCK_BYTES] {
            new[at] = 1;
        }
        assert_eq!(
            differences(&old, &new),
            [0..2 * BLOCK_BYTES, 4 * BLOCK_BYTES..new.len()]
        );
    }

    #[test]
    fn ranges_to_clear_are_limited_to_allocated_extents_and_split_to_chunk_size() {
        let pieces = common_pieces(&[0..10, 20..CHUNK_BYTES + 40], &[5..25, 30..u64::MAX]);
        assert_eq!(
            pieces,
            [5..10, 20..25, 30..CHUNK_BYTES + 30, CHUNK_BYTES + 30..CHUNK_BYTES + 40]
        );
    }
}
