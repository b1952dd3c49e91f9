//! Implements `cairn volume import`, which writes an image file into a new volume, or applies an incremental image.
//!
//! An import is atomic: the metadata servers roll it back if its client leaves before finishing, unless it has a
//! checkpoint (see `partial.rs`). A new volume gets its final name in the finishing request.

use cairn_api::admin;
use cairn_api::admin::VolumeSelector;
use cairn_proto::limits::SECTOR_BYTES;
use cairn_proto::units::ByteSize;
use cairn_wire::file_lock::LockMode;

use super::file::LockedFile;
use super::increment::{self, ContentIdentity};
use super::partial::PartialVolume;
use super::{Leftover, Session};
use crate::image::{Format, Header, Image, ImageHints, Input, names_other_files};
use crate::volumes::{look_up_optional, name_taken};
use crate::{Failure, FailureKind, Ops};

/// Parameters of an image import.
#[derive(Clone, Debug)]
pub struct Import {
    /// The image file and the user's options for it. The file name `-` means standard input.
    pub image: ImageHints,
    /// The volume that receives the image's data.
    pub into: Destination,
    /// Whether to import an exported file that may have been modified, or an increment onto a volume that may have
    /// been modified.
    pub force: bool,
}

/// The target of an import: a new volume or an existing one.
#[derive(Clone, Debug)]
pub enum Destination {
    /// Create a new volume. Its size is [`ImageHints::size`] if given, or else the image's size.
    New(admin::CreateVolumeRequest),
    /// Apply the file as an incremental image to the existing volume with this name.
    Onto(String),
}

/// The result of an import.
#[derive(Clone, Debug)]
pub struct ImportResult {
    /// The volume's record after the import.
    pub volume: admin::Volume,
    /// The format of the file.
    pub format: Format,
    /// Number of data bytes written to the volume.
    pub copied_bytes: u64,
}

/// Imports an image.
///
/// # Errors
/// The file is damaged or in use, the name is taken, or the cluster refuses. Nothing has changed then, except
/// that an incomplete volume may remain for the next attempt.
pub async fn run(ops: &Ops, args: &Import) -> Result<ImportResult, Failure> {
    if let Destination::New(new) = &args.into
        && look_up_optional(&ops.meta, "import", &new.name).await?.is_some()
    {
        return Err(name_taken(&new.name));
    }
    let file = LockedFile::open(&args.image.name, LockMode::Read)?;
    let image = open(ops, file.input()?, args)?;
    for remark in &image.warnings {
        ops.notify(format_args!("cairn: {remark}"));
    }
    let format = image.format;
    let imported = Session::run(ops, "import", async |session| match &args.into {
        Destination::New(new) => create(session, args, new, &file, image).await,
        Destination::Onto(volume) => increment::apply(session, args, volume, &file, image).await,
    });
    let (volume, copied_bytes) = imported.await?;
    Ok(ImportResult {
        volume,
        format,
        copied_bytes,
    })
}

pub(super) fn open(ops: &Ops, input: Input, args: &Import) -> Result<Image, Failure> {
    let mut meter = ops.meter("checking the file", None);
    Image::open(input, &args.image, &mut |bytes| meter.set_position(bytes))
}

/// Returns the size of the volume to create for `image`. Fails if the image depends on a backing file or is larger than
/// `wanted`.
fn volume_size(image: &Image, wanted: Option<ByteSize>) -> Result<ByteSize, Failure> {
    if let Some(header) = image.header().filter(|header| header.has_backing) {
        return Err(match header.lineage.and_then(|lineage| lineage.since) {
            Some(_) => Failure::new(
                FailureKind::Refused,
                "the image is an incremental export, so it can't be imported as a new volume",
            )
            .hint("Import the full image first, then each incremental image with --onto VOLUME."),
            None => names_other_files(),
        });
    }
    let own = image.size_bytes;
    match wanted {
        Some(wanted) if wanted.0 < own => Err(Failure::usage(format!(
            "--size must be at least the image's size of {own} bytes"
        ))),
        Some(wanted) => Ok(wanted),
        None => Ok(ByteSize(
            own.checked_next_multiple_of(SECTOR_BYTES as u64).unwrap_or(own),
        )),
    }
}

/// Imports `image` into a new volume. Returns the volume and the number of data bytes written.
async fn create(
    session: &mut Session,
    args: &Import,
    new: &admin::CreateVolumeRequest,
    file: &LockedFile,
    image: Image,
) -> Result<(admin::Volume, u64), Failure> {
    let name = &new.name;
    let request = admin::CreateVolumeRequest {
        size_bytes: volume_size(&image, args.image.size)?.0,
        ..new.clone()
    };
    let is_backup = image.header().is_some_and(|header| header.lineage.is_some());
    let shown = image.header().and_then(Header::source_snapshot);
    let input_id = file
        .content_id()
        .map(|id| format!("{id} {:?} {:?}", image.format, args.image.disk));
    let mut volume = PartialVolume::open(session, request, input_id).await?;
    let written = volume.fill(session, name, image).await?;
    file.check_unchanged().inspect_err(|_| volume.abandon(session))?;
    let differing = shown.filter(|it| it.digest.is_some_and(|digest| digest != written.change));
    if differing.is_some_and(|it| file.is_as_exported(&it)) {
        volume.abandon(session);
        return Err(
            Failure::failed("the image is damaged: its data does not match the checksum recorded at export")
                .hint("Download or copy the file again."),
        );
    } else if differing.is_some() && !args.force {
        volume.abandon(session);
        return Err(Failure::failed(
            "the image does not match the checksum recorded at export: it is damaged, or was modified afterwards",
        )
        .hint("Download or copy the file again. If you merged incremental images into it, pass --force."));
    }
    let known = ContentIdentity {
        snapshot: shown.filter(|_| differing.is_none()).map(|it| it.snapshot.to_string()),
        digest: Some(written.change),
    };
    let mut finish = volume.finish_request(session).await?;
    let partial = &volume.held.name;
    if is_backup {
        known.record(&volume.held, &mut finish);
    }
    let named = admin::UpdateVolumeRequest {
        name: Some(name.to_string()),
        force: true,
        ..finish.clone()
    };
    match session.update_patiently(partial, named).await {
        Err(taken) if taken.kind == FailureKind::Exists => {
            session.update_patiently(partial, finish).await?;
            session.leftover = Leftover::Nothing;
            Err(taken.hint(format!(
                "All data was imported. Give the volume another name with `cairn volume rename {partial} NAME`."
            )))
        }
        volume => Ok((volume?, written.data_bytes)),
    }
}

/// Builds the metadata request that marks the start of an import into the volume `held`, which `session` has open for
/// writing. `undo_layer` is the number of the snapshot to roll back to if the import fails.
pub(super) fn begin(
    session: &Session,
    held: &admin::Volume,
    undo_layer: Option<u32>,
    size_bytes: u64,
) -> Result<admin::UpdateVolumeRequest, Failure> {
    request(
        session,
        held,
        admin::ImportStep {
            undo_layer,
            size_bytes,
            ..Default::default()
        },
    )
}

pub(super) fn finish(session: &Session, held: &admin::Volume) -> Result<admin::UpdateVolumeRequest, Failure> {
    request(
        session,
        held,
        admin::ImportStep {
            finish: true,
            ..Default::default()
        },
    )
}

fn request(
    session: &Session,
    held: &admin::Volume,
    step: admin::ImportStep,
) -> Result<admin::UpdateVolumeRequest, Failure> {
    let holder = held
        .attachment
        .as_ref()
        .filter(|holder| holder.address == session.description);
    let holder = holder.ok_or_else(|| session.in_use(&held.name, "a client that has just attached"))?;
    let client_id = holder.client_id.clone();
    Ok(admin::UpdateVolumeRequest {
        volume: VolumeSelector::id(held.id),
        import: Some(admin::ImportStep { client_id, ..step }),
        ..Default::default()
    })
}
