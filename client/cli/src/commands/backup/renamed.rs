//! Notices that a volume's name means another volume today than in the backup store (rule ID6).

use cairn_api::admin::{ListSeriesRequest, StoredBackup, VolumeSelector};
use cairn_api::{ClientError, Code, MetaClient};
use cairn_ops::Failure;

use super::{LocationArgs, map_error};

/// Treats a volume that does not exist, or that the caller may not see, as absent.
fn if_visible<T>(response: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match response {
        Err(error) if matches!(error.code, Code::VolumeNotFound | Code::Denied) => Ok(None),
        other => other.map(Some),
    }
}

/// Fails if the user has selected the backup `found` only by the volume's `name`, and may have meant the volume that
/// has this name today. That is so if today's volume has other backups, or if the owner of `found` was renamed.
pub(super) async fn check(
    meta: &MetaClient,
    place: &LocationArgs,
    name: &str,
    found: &StoredBackup,
) -> Result<(), Failure> {
    if place.series.is_some() || name == cairn_api::names::METADATA {
        return Ok(());
    }
    let failed = map_error(meta, "look up the volume of the backup");
    let volume = async |selector: Option<VolumeSelector>| if_visible(meta.get_volume(selector.into()).await);
    let Some(today) = volume(VolumeSelector::name(name)).await.map_err(&failed)? else {
        return Ok(());
    };
    let request = ListSeriesRequest {
        volume: VolumeSelector::id(today.id),
        from: 0,
    };
    let listed = if_visible(meta.list_series(request).await).map_err(&failed)?;
    let mut all = listed.into_iter().flat_map(|it| it.series);
    let own_series = all.find(|it| it.store == found.store).and_then(|it| it.id);
    let is_local = found.cluster_id == meta.identity().cluster().to_string();
    if own_series.as_ref() == Some(&found.series) || (is_local && found.volume_id == today.id) {
        return Ok(());
    }
    let owner = match is_local {
        true => volume(VolumeSelector::id(found.volume_id)).await.map_err(&failed)?,
        false => None,
    };
    let owner = match owner.filter(|it| it.trashed_unix_ms.is_none()) {
        Some(owner) => format!("the volume that is now called `{}`", owner.name),
        None if own_series.is_some() => "another volume of that name".to_string(),
        None => return Ok(()),
    };
    let others = match own_series {
        Some(series) => {
            format!("Those of today's `{name}` have its former name: see `cairn backup list --series {series}`.")
        }
        None => format!("Today's `{name}` has no backups in this store."),
    };
    let message = format!("the backups named `{name}` are not of today's volume `{name}`, but of {owner}");
    Err(Failure::usage(message).hint(format!("To use them, add `--series {}`. {others}", found.series)))
}
