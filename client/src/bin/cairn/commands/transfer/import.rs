//! `cairn volume import`.
//!
//! A new volume gets its name only when it is complete. Labels record which exported snapshot a volume equals, so that
//! `--onto` finds a gap between increments.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::Path;

use cairn_meta::client::MetaClient;
use cairn_proto::control::v1;
use cairn_proto::limits::{CHUNK_BYTES, SECTOR_BYTES, VOLUME_NAME_BYTES_MAX};
use cairn_proto::units::ByteSize;

use super::qemu::{Foreign, names_other_files};
use super::{Session, Writer, in_thread};
use crate::args::{Global, ImportVolume};
use crate::commands::copy::Copied;
use crate::commands::progress::Meter;
use crate::commands::volume::{by_id, create_request, failed, label_of, look_up, look_up_if_there, name_taken, update};
use crate::failure::{Failure, Kind};
use crate::image::{self, Format, Header, Input, Lineage, Sink as _};
use crate::output;

/// The id of the snapshot that the volume equals. While an increment is applied it is `OLD..NEW`.
const SNAPSHOT_LABEL: &str = "cairn/imported";
/// The volume's guest turn at that time. Each later guest and each rollback raise the turn.
const TURN_LABEL: &str = "cairn/imported-turn";

enum Image {
    Raw(Input),
    Qcow2(Input, Header),
    Foreign(Foreign),
}

pub(crate) async fn run(global: &Global, meta: &MetaClient, args: &ImportVolume) -> Result<(), Failure> {
    let image = Image::open(args).await?;
    let (volume, copied_bytes) = match (&args.name, &args.onto) {
        (Some(name), _) => create(global, meta, args, name, image).await?,
        (_, Some(name)) => {
            Session::run(global, meta, "import", async |session| {
                apply(session, args, name, image).await
            })
            .await?
        }
        (None, None) => unreachable!("the command line has one of them"),
    };
    let data = copied_bytes
        .map(|bytes| format!(", {} of data", ByteSize(bytes)))
        .unwrap_or_default();
    let text = format!(
        "imported {} into volume {} ({}{data})\n",
        args.file.display(),
        volume.name,
        ByteSize(volume.size_bytes)
    );
    output::show(
        global.json,
        &Copied {
            volume: volume.into(),
            copied_bytes,
        },
        || text,
    )
}

impl Image {
    async fn open(args: &ImportVolume) -> Result<Image, Failure> {
        let file = match args.file == Path::new("-") {
            true => std::io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(&args.file),
        };
        let unreadable = |error| Failure::usage(format!("can't read {}: {error}", args.file.display()));
        let mut input = file.and_then(Input::new).map_err(unreadable)?;
        if input.read_up_to(0, 1)?.is_empty() {
            return Err(Failure::failed("the image is empty"));
        }
        // The name goes first: a guest can write any header into a raw disk.
        let format = match args.format.or(Format::of_name(&args.file)) {
            Some(format) => format,
            None => Format::of_content(&mut input)?,
        };
        match format {
            Format::Raw => return Ok(Image::Raw(input)),
            Format::Qcow2 => {
                let header = Header::read(&mut input)?;
                if !header.needs_qemu {
                    return Ok(Image::Qcow2(input, header));
                }
            }
            Format::Vmdk | Format::Vhdx | Format::Vdi => {}
        }
        Foreign::inspect(&args.file, format, &mut input)
            .await
            .map(Image::Foreign)
    }

    /// The size of the new volume. Fails for an image that is no whole disk.
    fn volume_size(&self, wanted: Option<ByteSize>) -> Result<ByteSize, Failure> {
        let own = match self {
            Image::Qcow2(_, header) if header.has_backing => {
                return Err(match self.lineage().and_then(|lineage| lineage.since) {
                    Some(_) => Failure::new(Kind::Refused, "the image is an increment")
                        .hint("Import the full file first, then each increment with --onto VOLUME."),
                    None => names_other_files(),
                });
            }
            Image::Qcow2(_, header) => Some(header.size_bytes),
            Image::Raw(input) => input.length(),
            Image::Foreign(foreign) => Some(foreign.size_bytes),
        };
        match (own, wanted) {
            (Some(own), Some(wanted)) if wanted.0 < own => Err(Failure::usage(format!(
                "the image has {own} bytes: give at least that --size"
            ))),
            (_, Some(wanted)) => Ok(wanted),
            (Some(own), None) => Ok(ByteSize(own.next_multiple_of(SECTOR_BYTES as u64))),
            (None, None) => {
                Err(Failure::usage("a raw image in a pipe does not tell its size").hint("Say --size SIZE."))
            }
        }
    }

    fn lineage(&self) -> Option<Lineage> {
        match self {
            Image::Qcow2(_, header) => header.lineage,
            _ => None,
        }
    }
}

/// Makes a new volume. Returns it and the bytes written, if they are known.
async fn create(
    global: &Global,
    meta: &MetaClient,
    args: &ImportVolume,
    name: &str,
    image: Image,
) -> Result<(v1::Volume, Option<u64>), Failure> {
    let (size, lineage) = (image.volume_size(args.size)?, image.lineage());
    if look_up_if_there(meta, "import", name).await?.is_some() {
        return Err(name_taken(name));
    }
    let suffix = format!(".importing-{}", std::process::id());
    let partial = format!("{name:.*}{suffix}", VOLUME_NAME_BYTES_MAX - suffix.len());
    let request = v1::CreateVolumeRequest {
        tenant: args.tenant.clone().unwrap_or_default(),
        spread: v1::Spread::from(args.spread).into(),
        kek: args.encrypt.kek(None),
        ..create_request(&partial, size, args.copies)
    };
    let copied = Session::run(global, meta, "import", async |session| {
        session.create(request).await?;
        let (input, header) = match image {
            Image::Foreign(foreign) => return foreign.import(session, &partial).await.map(|()| None),
            Image::Raw(input) => (input, None),
            Image::Qcow2(input, header) => (input, Some(header)),
        };
        let mut writer = Writer::new(
            session.attach(&partial).await?,
            true,
            Some(Meter::new(name, input.length())),
        );
        let written = in_thread(move || {
            match header {
                Some(header) => image::read_qcow2(input, header, &mut writer)?,
                None => image::read_raw(input, size.0, &mut writer)?,
            }
            writer.finish()
        });
        written.await.map(Some)
    });
    let copied = copied.await?;
    let complete =
        |failure: Failure| failure.hint(format!("The data is complete: `cairn volume rename {partial} NAME`."));
    let volume = look_up(meta, "import", &partial).await.map_err(complete)?;
    let request = v1::UpdateVolumeRequest {
        name: Some(name.to_string()),
        force: true,
        ..record(&volume, lineage.map(|lineage| lineage.snapshot.to_string()))
    };
    Ok((update(meta, &partial, request).await.map_err(complete)?, copied))
}

/// Applies an increment. After an interruption only the same increment is accepted, which completes the volume.
async fn apply(
    session: &Session,
    args: &ImportVolume,
    name: &str,
    image: Image,
) -> Result<(v1::Volume, Option<u64>), Failure> {
    let (
        Some(Lineage {
            snapshot,
            since: Some(since),
        }),
        Image::Qcow2(input, header @ Header { has_backing: true, .. }),
    ) = (image.lineage(), image)
    else {
        return Err(
            Failure::usage("--onto takes only an increment from `cairn volume export --since`")
                .hint("Import a full image as a new volume: cairn volume import FILE NAME"),
        );
    };
    let (meta, between) = (&session.meta, format!("{since}..{snapshot}"));
    // A shared volume keeps no guest's name, and the command that frees a volume would end the sharing.
    let hint = match look_up(meta, session.verb, name).await?.shared {
        true => "Stop its guests first. If their host has died, wait a minute.".to_string(),
        false => format!(
            "Stop its guest first. If the guest's host has died, wait a minute, and free the volume:\n  \
             cairn volume set {name} --shared=false --force"
        ),
    };
    let before = session.look_up_unused(name, &hint).await?;
    let label = |key| label_of(&before, key).unwrap_or("none");
    let has = label(SNAPSHOT_LABEL);
    if has == snapshot.to_string() {
        let words = format!("volume `{name}` has this increment already");
        return Err(Failure::new(Kind::Refused, words).hint("Go on with the next increment."));
    }
    if has != since.to_string() && has != between {
        return Err(Failure::new(
            Kind::Refused,
            format!("the increment follows snapshot {since}, but volume `{name}` has {has}"),
        )
        .hint("Import the full file first, then each increment in order."));
    }
    if label(TURN_LABEL) != before.guest_turn.to_string() && !args.force {
        return Err(Failure::new(
            Kind::Refused,
            format!("volume `{name}` was used since the last import, and may have changed"),
        )
        .hint("Begin again with the full file. If the volume was only read, say --force."));
    }
    if header.size_bytes > before.size_bytes {
        let grown = meta
            .grow_volume(v1::GrowVolumeRequest {
                volume: by_id(before.id),
                size_bytes: header.size_bytes,
            })
            .await;
        grown.map_err(|error| failed(meta, format!("grow volume `{name}`"), &error))?;
    }
    let mut writer = Writer::new(
        session.attach(name).await?,
        false,
        Some(Meter::new(name, input.length())),
    );
    let held = look_up(meta, "import", name).await?;
    if held.id != before.id {
        return Err(session.in_use(name, "somebody who has just replaced it"));
    }
    update(meta, name, record(&held, Some(between))).await?;
    let written = in_thread(move || {
        // A rollback can make a disk smaller. If it grows again, the later increments count on zeroes there.
        for offset in (header.size_bytes..held.size_bytes).step_by(CHUNK_BYTES as usize) {
            writer.zeroes(offset, CHUNK_BYTES.min(held.size_bytes - offset))?;
        }
        image::read_qcow2(input, header, &mut writer)?;
        writer.finish()
    });
    let written = written
        .await
        .map_err(|failure| failure.hint("The volume may have a part of the increment: import it again."))?;
    Ok((
        update(meta, name, record(&held, Some(snapshot.to_string()))).await?,
        Some(written),
    ))
}

/// Sets the labels, if the volume equals a snapshot.
fn record(volume: &v1::Volume, snapshot: Option<String>) -> v1::UpdateVolumeRequest {
    let labels = snapshot
        .into_iter()
        .flat_map(|id| [(SNAPSHOT_LABEL, id), (TURN_LABEL, volume.guest_turn.to_string())]);
    v1::UpdateVolumeRequest {
        volume: by_id(volume.id),
        set_labels: labels
            .map(|(key, value)| v1::Label { key: key.into(), value })
            .collect(),
        ..Default::default()
    }
}
