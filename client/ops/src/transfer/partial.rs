//! The new volume that an import fills, with checkpoints so that running the command again resumes the import.
//!
//! The volume begins as `NAME.importing-PID`, which the leader deletes if the command dies. The first checkpoint ends
//! that, and renames it to `NAME.importing-KEY`. The key is a hash of the file's identity and of the options.
//! Invariants:
//!
//! 1. All data up to the checkpoint in [`DONE_LABEL`] is durable. The rest of the volume has only data of the same
//!    file, or holes.
//! 2. An import resumes only if no other client has been granted the volume in the meantime.

use std::ops::Range;

use bytes::Bytes;
use cairn_api::admin;
use cairn_api::admin::VolumeSelector;
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;
use cairn_proto::units::ByteSize;
use ring::digest::{SHA256, digest};
use tokio::sync::watch;

use super::disk::WriteTotals;
use super::pace::Pace;
use super::{Disk, Leftover, Session, Writer, import, in_thread};
use crate::image::{Digest, Format, Image, Sink};
use crate::volumes::{label_of, look_up, look_up_optional, update};
use crate::{Failure, FailureKind};

/// Label that records the last checkpoint.
const DONE_LABEL: &str = "cairn/import-done";
/// Label that records the volume's `guest_turn` under the import. Each grant of the volume raises that counter.
const TURN_LABEL: &str = "cairn/import-turn";

/// The part of an image that is durable in the volume.
#[derive(Clone, Copy, Default)]
struct Checkpoint {
    /// For a raw image the disk offset. For other formats the amount of data that the image has delivered, because
    /// their order is that of the file.
    position: u64,
    totals: WriteTotals,
}

impl Checkpoint {
    fn to_label(self) -> String {
        format!("{}:{}:{}", self.position, self.totals.data_bytes, self.totals.change)
    }

    fn from_label(label: &str) -> Option<Checkpoint> {
        let mut fields = label.split(':');
        Some(Checkpoint {
            position: fields.next()?.parse().ok()?,
            totals: WriteTotals {
                data_bytes: fields.next()?.parse().ok()?,
                change: Digest::parse(fields.next()?)?,
            },
        })
    }
}

/// The attached volume of an unfinished import.
pub(super) struct PartialVolume {
    /// The volume's record after this command's last change.
    pub(super) held: admin::Volume,
    disk: Disk,
    /// The name that the volume has from its first checkpoint on. `None` if the input can't be recognised again.
    resumable_name: Option<String>,
    checkpoint: Option<Checkpoint>,
}

impl PartialVolume {
    /// Attaches the volume of an interrupted import of the same input, or else creates one as `request` describes.
    /// `input_id` identifies the content of the input.
    pub(super) async fn open(
        session: &mut Session,
        request: admin::CreateVolumeRequest,
        input_id: Option<String>,
    ) -> Result<PartialVolume, Failure> {
        let named = |end: &str| {
            let suffix = format!(".importing-{end}");
            format!("{:.*}{suffix}", VOLUME_NAME_BYTES_MAX - suffix.len(), request.name)
        };
        // Another version may read the image in another order.
        let resumable_name = input_id.map(|id| {
            let all = format!("{id} {request:?} {}", cairn_api::version());
            named(&super::short_hex(digest(&SHA256, all.as_bytes()).as_ref())[..16])
        });
        if let Some(name) = &resumable_name
            && look_up_optional(&session.ops.meta, "import", name).await?.is_some()
        {
            return PartialVolume::resume(session, name).await;
        }
        let name = named(&std::process::id().to_string());
        let request = admin::CreateVolumeRequest {
            name: name.clone(),
            ..request
        };
        session.create(request).await?;
        let disk = session.attach(&name).await?;
        let held = look_up(&session.ops.meta, "import", &name).await?;
        update(
            &session.ops.meta,
            &name,
            import::begin(session, &held, None, held.size_bytes)?,
        )
        .await?;
        Ok(PartialVolume {
            held,
            disk,
            resumable_name,
            checkpoint: None,
        })
    }

    async fn resume(session: &mut Session, name: &str) -> Result<PartialVolume, Failure> {
        let before = session
            .look_up_free(name, "Wait for the process that is using the volume to exit.")
            .await?;
        let is_untouched = label_of(&before, TURN_LABEL) == Some(&before.guest_turn.to_string());
        let checkpoint = label_of(&before, DONE_LABEL).and_then(Checkpoint::from_label);
        let checkpoint = checkpoint.filter(|_| is_untouched).ok_or_else(|| disturbed(name))?;
        session.leftover = Leftover::Resumable(name.to_string());
        let disk = session.attach(name).await?;
        let held = session.look_up_patiently(name).await?;
        if (held.id, held.guest_turn) != (before.id, before.guest_turn + 1) {
            session.leftover = Leftover::Nothing;
            return Err(disturbed(name));
        }
        let mut partial = PartialVolume {
            held,
            disk,
            resumable_name: Some(name.to_string()),
            checkpoint: Some(checkpoint),
        };
        partial.save(session, checkpoint).await?;
        session.ops.notify(format!(
            "resuming the import after {}",
            ByteSize(checkpoint.totals.data_bytes)
        ));
        Ok(partial)
    }

    /// Writes the rest of `image` to the volume. Returns the totals of all attempts.
    pub(super) async fn fill(
        &mut self,
        session: &mut Session,
        name: &str,
        image: Image,
    ) -> Result<WriteTotals, Failure> {
        let start = self.checkpoint.unwrap_or_default();
        let (sender, mut checkpoints) = watch::channel(start);
        let writer = Writer::new(self.disk.clone(), true, Some(session.ops.meter(name, image.length())));
        let mut sink = ResumingSink {
            writer: writer.with_totals(start.totals),
            is_raw: image.format == Format::Raw,
            start: start.position,
            delivered_bytes: 0,
            pace: Pace::new(image.size_bytes.min(image.length().unwrap_or(u64::MAX))),
            checkpoints: self.resumable_name.is_some().then_some(sender),
            has_failed: false,
        };
        let mut written = std::pin::pin!(in_thread(move || {
            Ok(match image.read(&mut sink) {
                Ok(()) => (sink.writer.finish(), false),
                Err(failure) => (Err(failure), !sink.has_failed),
            })
        }));
        loop {
            tokio::select! {
                biased;
                Ok(()) = checkpoints.changed() => {
                    let checkpoint = *checkpoints.borrow_and_update();
                    self.save(session, checkpoint).await?;
                }
                written = &mut written => {
                    let (totals, is_bad_image) = written?;
                    if is_bad_image {
                        self.abandon(session);
                    }
                    return totals;
                }
            }
        }
    }

    /// Has the volume deleted when the command fails, because another attempt would fail too.
    pub(super) fn abandon(&self, session: &mut Session) {
        session.leftover = Leftover::Incomplete(Box::new(self.held.clone()));
    }

    async fn save(&mut self, session: &mut Session, checkpoint: Checkpoint) -> Result<(), Failure> {
        let turn = self.held.guest_turn;
        let mut request = match self.checkpoint {
            Some(_) => self.empty_request(),
            None => admin::UpdateVolumeRequest {
                name: self.resumable_name.clone(),
                force: true,
                ..import::finish(session, &self.held)?
            },
        };
        request.set_labels.insert(DONE_LABEL.into(), checkpoint.to_label());
        request.set_labels.insert(TURN_LABEL.into(), turn.to_string());
        let saved = session.update_patiently(&self.held.name, request).await?;
        self.held.name = saved.name;
        self.checkpoint = Some(checkpoint);
        session.leftover = Leftover::Resumable(self.held.name.clone());
        Ok(())
    }

    /// Returns the request that marks the volume as complete.
    pub(super) async fn finish_request(&self, session: &mut Session) -> Result<admin::UpdateVolumeRequest, Failure> {
        if self.checkpoint.is_none() {
            return import::finish(session, &self.held);
        }
        let now = session.look_up_patiently(&self.held.name).await?;
        if (now.id, now.guest_turn) != (self.held.id, self.held.guest_turn) {
            session.leftover = Leftover::Nothing;
            return Err(disturbed(&self.held.name));
        }
        Ok(admin::UpdateVolumeRequest {
            remove_labels: [DONE_LABEL, TURN_LABEL].map(String::from).into(),
            ..self.empty_request()
        })
    }

    fn empty_request(&self) -> admin::UpdateVolumeRequest {
        admin::UpdateVolumeRequest {
            volume: VolumeSelector::id(self.held.id),
            ..Default::default()
        }
    }
}

fn disturbed(name: &str) -> Failure {
    let message = format!("can't continue the import into volume `{name}`: another client has used that volume");
    Failure::new(FailureKind::Refused, message).hint(format!(
        "To start over, delete the incomplete volume first: `cairn volume delete {name} --now`."
    ))
}

/// Skips the data that an earlier attempt has written, writes the rest, and announces checkpoints.
struct ResumingSink {
    writer: Writer,
    is_raw: bool,
    /// The position of the checkpoint at which this attempt has begun.
    start: u64,
    delivered_bytes: u64,
    pace: Pace,
    checkpoints: Option<watch::Sender<Checkpoint>>,
    /// Whether a write has failed. Any other failure is one of the image.
    has_failed: bool,
}

impl ResumingSink {
    fn write(&mut self, offset: u64, data: Bytes) -> Result<(), Failure> {
        let length = data.len() as u64;
        let position = if self.is_raw { offset } else { self.delivered_bytes };
        self.delivered_bytes += length;
        let skipped = self.start.saturating_sub(position);
        if skipped >= length {
            return Ok(());
        }
        self.writer.data(offset + skipped, data.slice(skipped as usize..))?;
        if let Some(checkpoints) = &self.checkpoints
            && self.pace.add(length - skipped)
        {
            let totals = self.writer.settle()?;
            checkpoints.send_replace(Checkpoint {
                position: position + length,
                totals,
            });
        }
        Ok(())
    }
}

impl Sink for ResumingSink {
    fn data(&mut self, offset: u64, data: Bytes) -> Result<(), Failure> {
        self.write(offset, data).inspect_err(|_| self.has_failed = true)
    }

    fn zeroes(&mut self, _offset: u64, _length: u64) -> Result<(), Failure> {
        Ok(())
    }

    fn wants(&self, bytes: Range<u64>) -> bool {
        !self.is_raw || bytes.end > self.start
    }

    fn report_position(&mut self, position: u64) {
        self.writer.report_position(position);
    }
}
