//! `cairn volume copy`: a new volume with the content of another one, or of a snapshot.
//!
//! The cluster makes the copy as a snapshot, a clone and a flatten. But storage nodes have no keys, and a clone can't
//! be smaller than its origin. In these cases the data passes through this process.

use cairn_client::config::Span;
use cairn_meta::client::MetaClient;
use cairn_proto::control::v1;
use cairn_proto::units::ByteSize;
use serde::Serialize;

use super::transfer::{Session, Source, Writer, in_thread};
use super::volume::{VolumeRecord, create_request, look_up};
use super::{clone, snapshot};
use crate::args::{CopyVolume, CreateSnapshots, Global, SnapshotName};
use crate::failure::Failure;
use crate::image::Sink as _;
use crate::limits::{COPY_IO_BOUND, COPY_SNAPSHOT_LIFETIME};
use crate::output;

/// A volume that was filled, for programs.
#[derive(Serialize)]
pub(super) struct Copied {
    #[serde(flatten)]
    pub(super) volume: VolumeRecord,
    /// `None` if the cluster or `qemu-img` has moved the data.
    pub(super) copied_bytes: Option<u64>,
}

pub(super) async fn run(global: &Global, meta: &MetaClient, args: &CopyVolume) -> Result<(), Failure> {
    let snapshot = match args.source.parse() {
        Ok(name) => Some(snapshot::find(meta, &name).await?),
        Err(_) => None,
    };
    let source = look_up(
        meta,
        "copy",
        snapshot.as_ref().map_or(&args.source, |snapshot| &snapshot.volume),
    )
    .await?;
    let size = ByteSize(
        snapshot
            .as_ref()
            .map_or(source.size_bytes, |snapshot| snapshot.size_bytes),
    );
    let request = v1::CreateVolumeRequest {
        tenant: source.tenant,
        write_quorum: source.write_quorum,
        min_copies_one: source.min_copies_one,
        shared: source.shared,
        spread: v1::Spread::from(args.spread).into(),
        kek: args
            .encrypt
            .kek(source.key.clone().filter(|_| !args.decrypt).map(|key| key.kek)),
        ..create_request(&args.target, args.size.unwrap_or(size), source.replicas)
    };
    let is_smaller = request.size_bytes < size.0;
    let copied = if source.key.is_none() && request.kek.is_none() && !is_smaller {
        by_cluster(meta, args, snapshot, request).await?
    } else if args.no_wait {
        return Err(Failure::usage(
            "this command makes an encrypted or smaller copy itself: leave out --no-wait",
        ));
    } else {
        Session::run(global, meta, "copy", async |session| {
            by_process(session, args, request).await
        })
        .await?
    };
    output::show(global.json, &copied, || {
        let done = if args.no_wait { "copying" } else { "copied" };
        let data = copied
            .copied_bytes
            .map(|bytes| format!("{} of data, ", ByteSize(bytes)))
            .unwrap_or_default();
        let rest = if is_smaller {
            "The copy lacks the end of the source: check it before you delete the source.\n"
        } else {
            ""
        };
        format!(
            "{done} volume {} to {} ({data}{})\n{rest}",
            args.source,
            args.target,
            copied.volume.encryption()
        )
    })
}

async fn by_cluster(
    meta: &MetaClient,
    args: &CopyVolume,
    snapshot: Option<v1::Snapshot>,
    request: v1::CreateVolumeRequest,
) -> Result<Copied, Failure> {
    let copy = match snapshot {
        Some(snapshot) => clone::create(meta, snapshot::exactly(&snapshot), request).await?,
        None => {
            let name = format!("copy-{:08x}", u32::from_le_bytes(*cairn_trust::random()));
            let passing = SnapshotName {
                volume: args.source.clone(),
                name,
            };
            let (selector, expire) = (snapshot::named(&passing), Some(Span(COPY_SNAPSHOT_LIFETIME)));
            snapshot::take(
                meta,
                &CreateSnapshots {
                    snapshots: vec![passing],
                    expire,
                    labels: Vec::new(),
                    timeout: Span(COPY_IO_BOUND),
                },
            )
            .await?;
            let copy = clone::create(meta, selector.clone(), request).await;
            let delete = v1::DeleteSnapshotsRequest {
                snapshots: vec![selector],
                when_unused: true,
                ..Default::default()
            };
            // If this fails, the snapshot expires.
            let _ = meta.delete_snapshots(delete).await;
            copy?
        }
    };
    Ok(Copied {
        volume: clone::follow(meta, &copy, !args.no_wait, None).await?.into(),
        copied_bytes: None,
    })
}

async fn by_process(
    session: &mut Session,
    args: &CopyVolume,
    mut request: v1::CreateVolumeRequest,
) -> Result<Copied, Failure> {
    let source = Source::open(session, &args.source).await?;
    // The source may have grown before it was attached.
    request.size_bytes = args.size.map_or(source.size_bytes(), |size| size.0);
    let target = session.create(request).await?;
    let (disk, mut writer) = (
        source.disk.clone(),
        Writer::new(session.attach(&target.name).await?, true, None),
    );
    let layout = source
        .list_data(session, source.size_bytes().min(target.size_bytes))
        .await?;
    let written = in_thread(move || {
        disk.read(&layout, |offset, data| writer.data(offset, data))?;
        writer.finish()
    });
    let copied_bytes = Some(written.await?);
    source.check_unchanged(session).await?;
    Ok(Copied {
        volume: target.into(),
        copied_bytes,
    })
}
