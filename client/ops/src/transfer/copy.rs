//! A volume copy whose data passes through this process. Running the command again resumes an interrupted copy.
//!
//! The data goes into the *partial* volume `TARGET.copying`, which is renamed to the target when it is complete. Its
//! labels record the progress. Invariants:
//!
//! 1. All data below the offset in [`DONE_LABEL`] is durable. Above it, the partial volume has only data of the source,
//!    or holes.
//! 2. A copy resumes only if no other client has been granted the source or the partial volume in the meantime.
//!    Otherwise: (1) Half is copied. (2) The VM runs for a day. (3) The rest is copied, and the disk is in a state that
//!    never existed.

use std::ops::Range;

use cairn_api::admin;
use cairn_api::admin::VolumeSelector;
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;
use cairn_proto::units::ByteSize;

use super::{Disk, Leftover, Session, Source, Writer, in_thread};
use crate::copy::CopyJob;
use crate::image::{Layout, Sink as _};
use crate::limits::{COPY_STAGE_BYTES_MIN, COPY_STAGES_MAX};
use crate::volumes::{label_of, look_up, look_up_optional};
use crate::{Failure, FailureKind};

const SUFFIX: &str = ".copying";
/// Label on the target volume of an unfinished copy that identifies the state of the source's content, so that a
/// resumed copy can detect a changed source; see [`state_of`].
const SOURCE_LABEL: &str = "cairn/copy-source";
/// Label on the target volume of an unfinished copy that records its `guest_turn` counter when the copy opened it. The
/// counter rises whenever a VM or tool is granted the volume, so a different value means that another client has used
/// the target and the copy can't resume.
const TURN_LABEL: &str = "cairn/copy-turn";
/// Label that records the byte offset up to which the copy is complete.
const DONE_LABEL: &str = "cairn/copy-done";

/// Copies `snapshot`, or else the volume named in `args`, through this process. Returns the new volume and the number
/// of data bytes that this call wrote, which excludes the work of earlier interrupted attempts.
pub(crate) async fn run(
    session: &mut Session,
    args: &CopyJob,
    snapshot: Option<&admin::Snapshot>,
    mut request: admin::CreateVolumeRequest,
    mut settings: admin::VolumeSettings,
) -> Result<(admin::Volume, u64), Failure> {
    let target = args.target.clone();
    if target.len() > VOLUME_NAME_BYTES_MAX {
        let message = format!("a volume name can be at most {VOLUME_NAME_BYTES_MAX} bytes long");
        return Err(Failure::usage(message));
    }
    request.name = format!("{target:.*}{SUFFIX}", VOLUME_NAME_BYTES_MAX - SUFFIX.len());
    let (source, partial, done) = match look_up_optional(&session.ops.meta, "copy", &request.name).await? {
        Some(_) => resume(session, &args.source, snapshot, &request).await?,
        None => begin(session, args, snapshot, request).await?,
    };
    let disk = session.attach(&partial.name).await?;
    let held = look_up(&session.ops.meta, "copy", &partial.name).await?;
    if (held.id, held.guest_turn) != (partial.id, partial.guest_turn + 1) {
        return Err(session.in_use(&partial.name, "a client that has just attached"));
    }
    set_label(session, &held, TURN_LABEL, held.guest_turn).await?;
    let filled = fill(session, &source, (&disk, &held), done).await;
    let written = match (filled, check_undisturbed(session, &source, &held).await) {
        (Ok(written), Ok(())) => written,
        // If a guest has taken one of the volumes, that is the root cause of the other failure.
        (_, Err(failure)) if failure.kind == FailureKind::Refused => return Err(failure),
        (Err(failure), _) | (_, Err(failure)) => return Err(failure),
    };
    let rename = admin::UpdateVolumeRequest {
        volume: VolumeSelector::id(held.id),
        name: Some(target),
        // The source may have so many labels that they fit only in place of those of the progress.
        set_labels: std::mem::take(&mut settings.labels),
        remove_labels: [SOURCE_LABEL, TURN_LABEL, DONE_LABEL].map(String::from).into(),
        force: true,
        ..Default::default()
    };
    // If the response is lost, the rename may have succeeded, so the volume must not be deleted on failure.
    session.leftover = Leftover::Resumable(held.name.clone());
    crate::copy::apply_settings(&session.ops, &held, &settings).await?;
    Ok((session.update_patiently(&held.name, rename).await?, written))
}

/// The starting point of a volume copy: the open source, the target volume's metadata from before this process opens it
/// for writing, and the byte offset from which to copy.
type Start = (Source, admin::Volume, u64);

async fn begin(
    session: &mut Session,
    args: &CopyJob,
    snapshot: Option<&admin::Snapshot>,
    mut request: admin::CreateVolumeRequest,
) -> Result<Start, Failure> {
    let source = Source::claim(session, &args.source).await?;
    // The source may have grown before it was attached.
    request.size_bytes = args.size.map_or(source.size_bytes(), |size| size.0);
    let partial = session.create(request).await?;
    set_label(session, &partial, SOURCE_LABEL, state_of(snapshot, source.held())).await?;
    Ok((source, partial, 0))
}

async fn resume(
    session: &mut Session,
    name: &str,
    snapshot: Option<&admin::Snapshot>,
    request: &admin::CreateVolumeRequest,
) -> Result<Start, Failure> {
    let hint = "Wait for the process that is using the volume to exit.";
    let partial = session.look_up_free(&request.name, hint).await?;
    let before = match snapshot {
        Some(_) => None,
        None => Some(session.look_up_free(name, hint).await?),
    };
    let refusal = |why: &str| {
        let message = format!("can't resume the copy into volume `{}`: {why}", partial.name);
        Failure::new(FailureKind::Exists, message).hint(format!(
            "To start over, delete the incomplete volume first: `cairn volume delete {} --now`.",
            partial.name
        ))
    };
    let done = progress_of(&partial, &state_of(snapshot, before.as_ref()), request).map_err(refusal)?;
    session.leftover = Leftover::Resumable(partial.name.clone());
    let source = Source::claim(session, name).await?;
    let expected = before.map(|before| admin::Volume {
        guest_turn: before.guest_turn + 1,
        ..before
    });
    let state = state_of(snapshot, source.held());
    if state != state_of(snapshot, expected.as_ref()) {
        session.leftover = Leftover::Nothing;
        return Err(refusal("another client has just used the source volume"));
    }
    set_label(session, &partial, SOURCE_LABEL, state).await?;
    session.ops.notify(format!("resuming the copy at {}", ByteSize(done)));
    Ok((source, partial, done))
}

/// Returns a string that changes whenever the content of the copy's source may have changed, so that an interrupted
/// copy can check whether it is safe to resume.
///
/// For a volume, the string includes two counters. `guest_turn` rises whenever a VM or tool is granted the volume,
/// which any writer after this command needs. `layer` changes when the volume is rolled back to a snapshot.
fn state_of(snapshot: Option<&admin::Snapshot>, volume: Option<&admin::Volume>) -> String {
    match (snapshot, volume) {
        (Some(it), _) => format!("{:016x}@{}:{:x}", it.volume_id, it.layer, it.cut),
        (None, Some(it)) => format!("{:016x}:{}:{}", it.id, it.layer, it.guest_turn),
        (None, None) => unreachable!("a source is a snapshot or a volume"),
    }
}

/// Returns the offset at which an interrupted copy can resume, or the reason why it can't.
fn progress_of(
    partial: &admin::Volume,
    source: &str,
    request: &admin::CreateVolumeRequest,
) -> Result<u64, &'static str> {
    let number = |key| label_of(partial, key).map_or(Ok(0), str::parse::<u64>);
    let (Some(former), Ok(turn), Ok(done)) = (label_of(partial, SOURCE_LABEL), number(TURN_LABEL), number(DONE_LABEL))
    else {
        return Err("the volume has no record of an interrupted copy");
    };
    let kek = partial.key.as_ref().map(|key| &key.kek);
    if former != source {
        Err(
            "the source is different, or it was used by a guest, snapshotted or rolled back after the copy was \
             interrupted",
        )
    } else if turn != partial.guest_turn {
        Err("a client used the target volume after the copy was interrupted")
    } else if (partial.size_bytes, kek) != (request.size_bytes, request.kek.as_ref()) {
        Err("the target volume has a different size or encryption key")
    } else {
        Ok(done)
    }
}

async fn set_label(session: &Session, partial: &admin::Volume, key: &str, value: impl ToString) -> Result<(), Failure> {
    let key = key.to_string();
    let value = value.to_string();
    let request = admin::UpdateVolumeRequest {
        volume: VolumeSelector::id(partial.id),
        set_labels: [(key, value)].into(),
        ..Default::default()
    };
    session.update_patiently(&partial.name, request).await.map(drop)
}

/// Copies the source's data into the partial target volume, from byte offset `done` on. Works in stages, and after each
/// one records the offset reached in a volume label, so that an interrupted copy can resume. Returns the number of
/// bytes written.
async fn fill(
    session: &mut Session,
    source: &Source,
    (disk, held): (&Disk, &admin::Volume),
    done: u64,
) -> Result<u64, Failure> {
    let layout = source.list_data(session, source.size_bytes().min(held.size_bytes));
    let stages = stages(&layout.await?, done);
    let total = stages.iter().flatten().map(|bytes| bytes.end - bytes.start).sum();
    let mut meter = session.ops.meter(source.disk.volume.name(), Some(total));
    let mut read = 0;
    let mut written = 0;
    for stage in stages {
        let end = stage.last().expect("a stage has data").end;
        let from = source.disk.clone();
        let mut writer = Writer::new(disk.clone(), true, None);
        let copied = in_thread(move || {
            from.read_ranges(stage.into_iter(), |offset, data| {
                read += data.len() as u64;
                meter.set_position(read);
                writer.data(offset, data)
            })?;
            Ok((meter, read, written + writer.finish()?.data_bytes))
        });
        (meter, read, written) = copied.await?;
        check_undisturbed(session, source, held).await?;
        session.leftover = Leftover::Resumable(held.name.clone());
        set_label(session, held, DONE_LABEL, end).await?;
    }
    Ok(written)
}

/// Fails if another client has taken over the copy's source, or the partial volume `held` into which the data is being
/// copied. The copy then can't be resumed, because its data may be inconsistent.
async fn check_undisturbed(session: &mut Session, source: &Source, held: &admin::Volume) -> Result<(), Failure> {
    let now = session.look_up_patiently(&held.name).await?;
    if (now.id, now.guest_turn) != (held.id, held.guest_turn) {
        session.leftover = Leftover::Nothing;
        return Err(session.in_use(&held.name, "a client that attached during the copy"));
    }
    let checked = source.check_unchanged(session).await;
    if checked
        .as_ref()
        .is_err_and(|failure| failure.kind == FailureKind::Refused)
    {
        session.leftover = Leftover::Incomplete(Box::new(now));
    }
    checked
}

/// Splits the data ranges of `layout` from byte offset `done` on into stages of equal size. The copy saves its progress
/// after each stage.
fn stages(layout: &Layout, done: u64) -> Vec<Vec<Range<u64>>> {
    let stage_bytes = (layout.data_bytes().div_ceil(COPY_STAGES_MAX)).next_multiple_of(COPY_STAGE_BYTES_MIN);
    let mut stages = Vec::<Vec<_>>::new();
    let mut room = 0;
    for Range { start, end } in layout.data() {
        let mut at = start.max(done);
        while at < end {
            if room == 0 {
                stages.push(Vec::new());
                room = stage_bytes;
            }
            let length = room.min(end - at);
            stages.last_mut().expect("one was pushed").push(at..at + length);
            (at, room) = (at + length, room - length);
        }
    }
    stages
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::Content;

    #[test]
    fn copy_stages_cover_each_data_byte_after_offset_once() {
        const MIB: u64 = 1 << 20;
        let mut layout = Layout::full(100 * MIB + 512);
        for bytes in [
            0..10 * MIB,
            20 * MIB..40 * MIB,
            41 * MIB..50 * MIB,
            99 * MIB..100 * MIB + 512,
        ] {
            layout.add(bytes, Content::Data).unwrap();
        }
        let expected = [
            vec![4 * MIB..10 * MIB, 20 * MIB..30 * MIB],
            vec![30 * MIB..40 * MIB, 41 * MIB..47 * MIB],
            vec![47 * MIB..50 * MIB, 99 * MIB..100 * MIB + 512],
        ];
        assert_eq!(stages(&layout, 4 * MIB), expected);
        assert!(stages(&layout, 100 * MIB + 512).is_empty());
        assert!(stages(&Layout::full(MIB), 0).is_empty());
    }
}
