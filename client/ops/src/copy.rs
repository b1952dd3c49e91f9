//! Implements `cairn volume copy`, which creates a new volume with the content of another volume or of a snapshot.
//!
//! Normally the cluster makes the copy by taking a snapshot, cloning it and flattening the clone. But storage nodes
//! have no encryption keys, and a clone can't be smaller than its origin. So encrypted and smaller copies pass their
//! data through this process.

use std::collections::BTreeMap;

use cairn_api::{Code, admin};
use cairn_proto::units::{ByteSize, utc};

use crate::transfer::{self, Session};
use crate::volumes::{DEFAULT_KEK, failed, look_up, look_up_optional, name_taken};
use crate::{Failure, Ops, clones, snapshots};

/// Parameters of a volume copy.
#[derive(Clone, Debug)]
pub struct CopyJob {
    /// Name of the volume to copy, or `VOLUME@SNAPSHOT` to copy a snapshot.
    pub source: String,
    /// The name of the new volume.
    pub target: String,
    /// Size of the new volume; `None` uses the size of the source.
    pub size: Option<ByteSize>,
    /// Failure domain across which the new volume's replicas are spread; `None` uses that of the source.
    pub failure_domain: Option<admin::FailureDomain>,
    /// Name of the profile (a named set of volume settings) for the new volume. `None` inherits the source's profile,
    /// unless `failure_domain` is set.
    pub profile: Option<String>,
    /// Compression setting of the new volume; `None` uses that of the source.
    pub compression: Option<admin::Compression>,
    /// Whether to encrypt the new volume; `None` encrypts it if the source is encrypted.
    pub encrypt: Option<bool>,
    /// Name of the new volume's key-encryption key; `None` uses the source's key, or else the default key.
    pub kek: Option<String>,
    /// Whether the copy command returns as soon as the new volume is usable, while the cluster still copies its data in
    /// the background.
    pub no_wait: bool,
    /// Whether the new volume gets the labels, description, limits and schedules of the source.
    pub with_settings: bool,
}

/// The result of a copy.
#[derive(Clone, Debug)]
pub struct CopyResult {
    /// The new volume.
    pub volume: admin::Volume,
    /// Number of data bytes that this process copied; `None` if the copy was made inside the cluster, without passing
    /// through this process.
    pub copied_bytes: Option<u64>,
    /// Whether the new volume is smaller than the source, so that the end of the source was not copied.
    pub is_smaller: bool,
}

/// Copies a volume or a snapshot. Running an interrupted job again resumes it.
///
/// # Errors
/// The target name is taken, a guest is using a source that this process must read, or the cluster refuses a request.
pub async fn run(ops: &Ops, args: &CopyJob) -> Result<CopyResult, Failure> {
    let meta = &ops.meta;
    let snapshot = match args.source.parse() {
        Ok(name) => Some(snapshots::find(meta, &name).await?),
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
    let args = &CopyJob {
        target: cairn_api::names::full_name(source.tenant(), &args.target),
        ..args.clone()
    };
    let request = admin::CreateVolumeRequest {
        name: args.target.clone(),
        size_bytes: args.size.unwrap_or(size).0,
        profile: String::new(),
        compression: args.compression.map_or(source.compression, Into::into),
        failure_domain: args.failure_domain.map_or(source.failure_domain, Into::into),
        kek: match (args.encrypt, source.key.as_ref().map(|key| key.kek.clone())) {
            (Some(false), _) | (None, None) => None,
            (_, inherited) => args.kek.clone().or(inherited).or(Some(DEFAULT_KEK.to_string())),
        },
        ..admin::CreateVolumeRequest::like(&source)
    };
    let inherited = source.profile.as_deref().filter(|_| args.failure_domain.is_none());
    let request = crate::volumes::with_profile(request, args.profile.as_deref().or(inherited));
    let is_smaller = request.size_bytes < size.0;
    let mut settings = match args.with_settings {
        true => admin::VolumeSettings::of(&source),
        false => admin::VolumeSettings::default(),
    };
    remove_mirror_labels(ops, &source, &args.target, &mut settings.labels).await?;
    let earlier = look_up_optional(meta, "copy", &args.target).await?;
    let (volume, copied_bytes) = if source.key.is_none() && request.kek.is_none() && !is_smaller {
        let clone = clone_source(ops, args, snapshot, request, earlier).await?;
        // The cluster finishes the copy even if this process dies, so the settings must not wait for the end.
        apply_settings(ops, &clone, &settings).await?;
        (clones::follow(ops, &clone, !args.no_wait, None).await?, None)
    } else if earlier.is_some() {
        return Err(name_taken(&args.target));
    } else if args.no_wait {
        return Err(Failure::usage(
            "--no-wait can't be used for an encrypted or smaller copy, because this command copies the data itself: \
             omit --no-wait",
        ));
    } else {
        let copied = Session::run(ops, "copy", async |session| {
            transfer::copy::run(session, args, snapshot.as_ref(), request, settings.clone()).await
        });
        let (volume, written) = copied.await?;
        (volume, Some(written))
    };
    Ok(CopyResult {
        volume,
        copied_bytes,
        is_smaller,
    })
}

/// Removes those of the `labels` of `source` by which a mirror would add its copy `target`, and says so.
async fn remove_mirror_labels(
    ops: &Ops,
    source: &admin::Volume,
    target: &str,
    labels: &mut BTreeMap<String, String>,
) -> Result<(), Failure> {
    if labels.is_empty() {
        return Ok(());
    }
    let mirrors = match ops.meta.all_mirrors().await {
        Err(error) if error.code == Code::Denied && source.mirror.is_none() => return Ok(()),
        listed => listed.map_err(|error| failed(&ops.meta, "list the mirrors".to_string(), &error))?,
    };
    for mirror in mirrors.mirrors.iter().filter(|it| it.tenant() == source.tenant()) {
        if let Some((key, value)) = mirror.settings.as_ref().and_then(|it| it.label().split_once('='))
            && labels.get(key).is_some_and(|own| own == value)
        {
            labels.remove(key);
            ops.notify(format!(
                "`{target}` does not get the label {key}={value}, by which it would join mirror `{}`. To mirror it, \
                 run `cairn volume set {target} --label {key}={value}`",
                mirror.name
            ));
        }
    }
    Ok(())
}

/// Gives the new volume `copy` the `settings` of its source, and warns of each that the cluster refuses.
pub(crate) async fn apply_settings(
    ops: &Ops,
    copy: &admin::Volume,
    settings: &admin::VolumeSettings,
) -> Result<(), Failure> {
    let refused = ops.meta.apply_settings(copy.id, settings).await;
    let refused =
        refused.map_err(|error| failed(&ops.meta, format!("copy the settings to `{}`", copy.name), &error))?;
    for message in refused {
        ops.notify(format!("warning: {message}"));
    }
    Ok(())
}

/// Begins a copy that the cluster makes by flattening a clone: takes a snapshot, and returns its clone.
/// `earlier` is an existing volume with the target's name; if an interrupted copy command created it, that copy is
/// resumed.
async fn clone_source(
    ops: &Ops,
    args: &CopyJob,
    snapshot: Option<admin::Snapshot>,
    request: admin::CreateVolumeRequest,
    earlier: Option<admin::Volume>,
) -> Result<admin::Volume, Failure> {
    let meta = &ops.meta;
    let copy = match snapshot {
        // A second request for the same clone returns the first clone.
        Some(snapshot) => clones::create(meta, snapshots::by_id(&snapshot), request).await?,
        None => {
            let passing = match &earlier {
                Some(earlier) => find_temporary_snapshot(ops, args, earlier, &request).await?,
                None => {
                    snapshots::take_temporary(
                        ops,
                        &args.source,
                        "copy",
                        [(COPY_LABEL.into(), args.target.clone())].into(),
                    )
                    .await?
                }
            };
            let copy = match earlier {
                Some(earlier) => Ok(earlier),
                None => clones::create(meta, snapshots::by_id(&passing), request).await,
            };
            let delete = admin::DeleteSnapshotsRequest {
                snapshots: vec![snapshots::by_id(&passing)],
                when_unused: true,
                ..Default::default()
            };
            // A failure is harmless: the temporary snapshot expires by itself.
            let _ = meta.delete_snapshots(delete).await;
            copy?
        }
    };
    Ok(copy)
}

/// Label of a temporary snapshot taken for a volume copy. The label's value is the name of the new volume.
const COPY_LABEL: &str = "cairn/copy-to";

/// Finds the temporary snapshot that an earlier, interrupted attempt of this copy took. Fails with "name taken" unless
/// the existing target volume `earlier` is still a clone of that snapshot.
async fn find_temporary_snapshot(
    ops: &Ops,
    args: &CopyJob,
    earlier: &admin::Volume,
    request: &admin::CreateVolumeRequest,
) -> Result<admin::Snapshot, Failure> {
    let is_alike = earlier.size_bytes == request.size_bytes && earlier.key.is_none();
    let origin = earlier.origin.as_ref().filter(|_| is_alike);
    let is_it = |it: &admin::Snapshot| {
        origin.is_some_and(|origin| (origin.volume_id, origin.layer) == (it.volume_id, it.layer))
            && it.labels.get(COPY_LABEL) == Some(&args.target)
    };
    let all = snapshots::all(&ops.meta, Some(&args.source)).await?;
    let passing = all.into_iter().find(is_it).ok_or_else(|| name_taken(&args.target))?;
    ops.notify(format!(
        "resuming the copy of {} as of {}; later writes are not included in the copy",
        args.source,
        utc(passing.taken_unix_ms)
    ));
    Ok(passing)
}
