//! Implements `cairn volume import --onto`, which applies an incremental image to an existing volume.
//!
//! An increment carries the checksums of the disk before and after it is applied. So the volume's content, not its
//! history, decides whether the increment fits. The checksum is cached in the volume's labels, so that the next import
//! need not read the volume. If the export could not compute the checksums, snapshot ids are compared instead.

use bytes::Bytes;
use cairn_api::admin;
use cairn_proto::limits::{CHUNK_BYTES, SECTOR_BYTES};
use cairn_proto::units::ByteSize;

use super::file::LockedFile;
use super::import::{Import, begin, finish, open};
use super::{Leftover, Session, Source, Writer, in_thread};
use crate::image::{Digest, Image, Lineage, Sink};
use crate::volumes::{label_of, look_up, update};
use crate::{Failure, FailureKind, Meter, snapshots};

const SNAPSHOT_LABEL: &str = "cairn/imported";
const DIGEST_LABEL: &str = "cairn/imported-digest";
/// Volume label that records the volume's `guest_turn` counter at the last import. The counter rises whenever a VM or
/// tool is granted the volume, and at each rollback. A different value therefore means that the content may no longer
/// match the snapshot id and checksum that the import recorded.
const TURN_LABEL: &str = "cairn/imported-turn";

/// The known identity and checksum of a volume's content, as recorded by the last import.
#[derive(Clone, Default)]
pub(super) struct ContentIdentity {
    /// Id of the snapshot whose content the volume equals, if known.
    pub(super) snapshot: Option<String>,
    pub(super) digest: Option<Digest>,
}

impl ContentIdentity {
    fn of(volume: &admin::Volume) -> ContentIdentity {
        if label_of(volume, TURN_LABEL) != Some(&volume.guest_turn.to_string()) {
            return ContentIdentity::default();
        }
        ContentIdentity {
            snapshot: label_of(volume, SNAPSHOT_LABEL).map(String::from),
            digest: label_of(volume, DIGEST_LABEL).and_then(Digest::parse),
        }
    }

    /// Adds label changes to `request` that store this snapshot id and checksum on `volume`, so that the next
    /// incremental import need not read the volume.
    pub(super) fn record(self, volume: &admin::Volume, request: &mut admin::UpdateVolumeRequest) {
        for (key, value) in [
            (SNAPSHOT_LABEL, self.snapshot),
            (DIGEST_LABEL, self.digest.map(|it| it.to_string())),
            (TURN_LABEL, Some(volume.guest_turn.to_string())),
        ] {
            match value {
                Some(value) => drop(request.set_labels.insert(key.into(), value)),
                None if label_of(volume, key).is_some() => request.remove_labels.push(key.into()),
                None => {}
            }
        }
    }

    /// Checks that the incremental image described by `lineage` can be applied to a volume with this content, by
    /// comparing checksums or else snapshot ids. Returns `Ok(false)` if the image is accepted only because of `force`.
    fn accepts(&self, lineage: &Lineage, name: &str, force: bool) -> Result<bool, Failure> {
        let compared = self.digest.zip(lineage.since_digest).map(|(has, needs)| has == needs);
        let by_id = self
            .snapshot
            .as_ref()
            .zip(lineage.since)
            .map(|(has, needs)| *has == needs.to_string());
        let is_applied = self.snapshot == Some(lineage.snapshot.to_string())
            || (compared == Some(false) && self.digest == lineage.digest);
        let (message, hint) = match compared.or(by_id) {
            _ if is_applied => (
                "already contains this incremental image",
                "Continue with the next incremental image.",
            ),
            Some(true) => return Ok(true),
            // If the result can be verified by checksum, a forced attempt is safe.
            found if force && (found.is_none() || lineage.digest.is_some()) => return Ok(false),
            Some(false) => (
                "does not match the base of this incremental image",
                "Import the full image first, then each incremental image in order. No guest may write to the volume \
                 or to the files in between.",
            ),
            None => (
                "may have changed since the last import, and the incremental image has no checksum of its base to \
                 verify this",
                "Start over with the full image. If you are sure that the volume is unchanged, pass --force.",
            ),
        };
        Err(Failure::new(FailureKind::Refused, format!("volume `{name}` {message}")).hint(hint))
    }
}

/// Applies an incremental image to the volume `name`. Returns the volume and the number of data bytes written.
pub(super) async fn apply(
    session: &mut Session,
    args: &Import,
    name: &str,
    file: &LockedFile,
    image: Image,
) -> Result<(admin::Volume, u64), Failure> {
    let (lineage, is_untouched) = lineage_of(&image)?;
    if let Some(input) = file.input()?.duplicate() {
        let trial = open(&session.ops, input, args)?;
        let mut nowhere = NullSink(session.ops.meter("checking the file", trial.length()));
        in_thread(move || trial.read(&mut nowhere)).await?;
    }
    let before = look_up_unused(session, name).await?;
    let mut known = ContentIdentity::of(&before);
    if known.digest.is_some() || lineage.since_digest.is_none() {
        known.accepts(&lineage, name, args.force)?;
    }
    let first = session.attach(name).await?;
    let held = look_up(&session.ops.meta, "import", name).await?;
    if (held.id, held.guest_turn) != (before.id, before.guest_turn + 1) {
        return Err(session.in_use(name, "a client that has just attached"));
    }
    if known.digest.is_none() && lineage.since_digest.is_some() {
        known.digest = Some(Source::of(&first).digest(session, &[]).await?);
    }
    let follows = known.accepts(&lineage, name, args.force)?;
    // This rollback snapshot expires only if no import is started with it.
    let undo = snapshots::take_temporary(&session.ops, name, "before-import", Default::default()).await?;
    session.leftover = Leftover::Import(Box::new(held.clone()), known.clone());
    let size_bytes = image.size_bytes;
    update(
        &session.ops.meta,
        name,
        begin(session, &held, Some(undo.layer), size_bytes)?,
    )
    .await?;
    // Reopen the volume, because beginning the import may have grown it.
    let disk = session.attach(name).await?;
    // The devices must know of the import before its first write (rule M12).
    disk.volume.note_revised();
    disk.touch().await?;
    // The new record may come from recovered metadata, which has lost the start of the import.
    if !session.look_up_patiently(name).await?.importing {
        return Err(Failure::failed("the import was interrupted before its first write").hint("Run the command again."));
    }
    let mut writer = Writer::new(disk.clone(), false, Some(session.ops.meter(name, image.length())));
    let written = in_thread(move || {
        // A rollback can shrink the source disk. If it grows again, later increments assume zeroes past the smaller
        // size.
        for offset in (size_bytes..held.size_bytes).step_by(CHUNK_BYTES as usize) {
            writer.zeroes(offset, CHUNK_BYTES.min(held.size_bytes - offset))?;
        }
        image.read(&mut writer).and_then(|()| writer.finish())
    });
    let written = written.await?;
    file.check_unchanged()?;
    let digest = known.digest.map(|digest| digest + written.change);
    let is_snapshot = digest
        .zip(lineage.digest)
        .map_or(is_untouched, |(has, needs)| has == needs);
    let is_verifiable = digest.is_some() && lineage.digest.is_some();
    if !is_snapshot && !follows && is_verifiable {
        return Err(Failure::failed(
            "the imported data does not match the checksum recorded at export: the volume differs \
                 from the base of this incremental image",
        )
        .hint("Import the full image first, then each incremental image in order."));
    } else if !is_snapshot && !args.force {
        return Err(Failure::failed(
            "the incremental image was modified after it was exported, according to its checksum or header",
        )
        .hint("Download or copy the file again. If you merged other incremental images into it, pass --force."));
    }
    let held = session.look_up_patiently(name).await?;
    if size_bytes < held.size_bytes {
        let own = ByteSize(size_bytes);
        let kept = ByteSize(held.size_bytes);
        session.ops.notify(format_args!(
            "cairn: the disk in the image has shrunk to {own}. The volume keeps its size of {kept}, and the \
             remainder is filled with zeroes"
        ));
    }
    let mut finish = finish(session, &held)?;
    let snapshot = is_snapshot.then(|| lineage.snapshot.to_string());
    ContentIdentity { snapshot, digest }.record(&held, &mut finish);
    session.leftover = Leftover::Nothing;
    let finished = session.update_patiently(name, finish).await;
    let unknown = |failure: Failure| {
        failure.hint("The incremental image was applied either completely or not at all: import it again.")
    };
    Ok((finished.map_err(unknown)?, written.data_bytes))
}

/// Returns the export metadata of an incremental image, and whether its header marks it as unmodified. Fails for any
/// other image.
fn lineage_of(image: &Image) -> Result<(Lineage, bool), Failure> {
    let is_sector_aligned = image.size_bytes.is_multiple_of(SECTOR_BYTES as u64);
    let header = image.header().filter(|header| header.has_backing && is_sector_aligned);
    let found = header.and_then(|it| Some((it.lineage.filter(|it| it.since.is_some())?, it.is_untouched)));
    found.ok_or_else(|| {
        Failure::usage("--onto accepts only an incremental image created by `cairn volume export --since`")
            .hint("Import a full image as a new volume: cairn volume import FILE NAME")
    })
}

async fn look_up_unused(session: &Session, name: &str) -> Result<admin::Volume, Failure> {
    // A shared volume records no guest name, and the command that frees a volume would turn sharing off.
    let hint = match look_up(&session.ops.meta, session.verb, name).await?.shared {
        true => "Stop the guests that use the volume first. If their host is down, wait a minute.".to_string(),
        false => format!(
            "Stop the guest that uses the volume first. If the guest's host is down, wait a minute, then release the \
             volume:\n  cairn volume set {name} --shared=false --force"
        ),
    };
    session.look_up_unused(name, &hint).await
}

/// A sink that discards all data and only reports progress. Used to validate an image before importing it.
struct NullSink(Meter);

impl Sink for NullSink {
    fn data(&mut self, _: u64, _: Bytes) -> Result<(), Failure> {
        Ok(())
    }

    fn zeroes(&mut self, _: u64, _: u64) -> Result<(), Failure> {
        Ok(())
    }

    fn report_position(&mut self, position: u64) {
        self.0.set_position(position);
    }
}
