//! `cairn volume copy`: a new volume with the content of another one, or of a snapshot.
//!
//! The cluster makes the copy as a snapshot, a clone and a flatten. But storage nodes have no keys, and a clone can't
//! be smaller than its origin. In these cases the data passes through this process.

use cairn_client::config::Span;
use cairn_meta::client::MetaClient;
use cairn_proto::control::v1;
use cairn_proto::units::ByteSize;
use serde::Serialize;

use super::transfer::{
    Session, {self},
};
use super::volume::{VolumeRecord, create_request, look_up, look_up_if_there, name_taken};
use super::{clone, snapshot, utc};
use crate::args::{CopyVolume, CreateSnapshots, Global, SnapshotName};
use crate::failure::Failure;
use crate::limits::{COPY_IO_BOUND, COPY_SNAPSHOT_LIFETIME};
use crate::output;

/// A volume that was filled, for programs.
#[derive(Serialize)]
pub(super) struct Copied {
    #[serde(flatten)]
    pub(super) volume: VolumeRecord,
    /// `None` if the cluster has moved the data.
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
    let earlier = look_up_if_there(meta, "copy", &args.target).await?;
    let copied = if source.key.is_none() && request.kek.is_none() && !is_smaller {
        by_cluster(meta, args, snapshot, request, earlier).await?
    } else if earlier.is_some() {
        return Err(name_taken(&args.target));
    } else if args.no_wait {
        return Err(Failure::usage(
            "this command makes an encrypted or smaller copy itself: leave out --no-wait",
        ));
    } else {
        let copied = Session::run(global, meta, "copy", async |session| {
            transfer::copy::run(session, args, snapshot.as_ref(), request).await
        });
        let (volume, written) = copied.await?;
        Copied {
            volume: volume.into(),
            copied_bytes: Some(written),
        }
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

/// `earlier` is the volume that has the target's name already. If an earlier run has made it, this run goes on with it.
async fn by_cluster(
    meta: &MetaClient,
    args: &CopyVolume,
    snapshot: Option<v1::Snapshot>,
    request: v1::CreateVolumeRequest,
    earlier: Option<v1::Volume>,
) -> Result<Copied, Failure> {
    let copy = match snapshot {
        // A second request for the same clone returns the first clone.
        Some(snapshot) => clone::create(meta, snapshot::exactly(&snapshot), request).await?,
        None => {
            let passing = match &earlier {
                Some(earlier) => find_passing(meta, args, earlier, &request).await?,
                None => take_passing(meta, args).await?,
            };
            let copy = match earlier {
                Some(earlier) => Ok(earlier),
                None => clone::create(meta, snapshot::exactly(&passing), request).await,
            };
            let delete = v1::DeleteSnapshotsRequest {
                snapshots: vec![snapshot::exactly(&passing)],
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

/// Marks a snapshot that exists only for a copy.
fn passing_label(args: &CopyVolume) -> v1::Label {
    v1::Label {
        key: "cairn/copy-to".into(),
        value: args.target.clone(),
    }
}

async fn take_passing(meta: &MetaClient, args: &CopyVolume) -> Result<v1::Snapshot, Failure> {
    let name = SnapshotName {
        volume: args.source.clone(),
        name: format!("copy-{:08x}", u32::from_le_bytes(*cairn_trust::random())),
    };
    let create = CreateSnapshots {
        snapshots: vec![name],
        expire: Some(Span(COPY_SNAPSHOT_LIFETIME)),
        labels: vec![passing_label(args)],
        timeout: Span(COPY_IO_BOUND),
    };
    snapshot::take_one(meta, &create).await
}

/// The snapshot that an earlier run of the same command has taken, if `earlier` still copies it.
async fn find_passing(
    meta: &MetaClient,
    args: &CopyVolume,
    earlier: &v1::Volume,
    request: &v1::CreateVolumeRequest,
) -> Result<v1::Snapshot, Failure> {
    let is_alike = earlier.size_bytes == request.size_bytes && earlier.key.is_none();
    let origin = earlier.origin.filter(|_| is_alike);
    let is_it = |it: &v1::Snapshot| {
        origin.is_some_and(|origin| (origin.volume_id, origin.layer) == (it.volume_id, it.layer))
            && it.labels.contains(&passing_label(args))
    };
    let all = snapshot::all(meta, Some(&args.source)).await?;
    let passing = all.into_iter().find(is_it).ok_or_else(|| name_taken(&args.target))?;
    output::say(format!(
        "resuming the copy of {} as it was at {}; the copy lacks later writes",
        args.source,
        utc(passing.taken_unix_ms)
    ));
    Ok(passing)
}
