//! Checks the requests that change the owner of a backup series (rule ID2).

use cairn_api::Code;
use cairn_api::admin::{BackupSelector, StoredBackup};
use cairn_meta::convert::invalid;
use cairn_meta::queries;
use cairn_meta::state::access::Rpc;
use cairn_meta::state::backups::JobSpec;
use cairn_meta::state::command::VolumeRef;
use cairn_meta::state::{Refusal, State};
use tonic::Status;

use super::catalog::find;
use crate::api::call::{Call, refusal_status};

/// Fails with `series-in-use` if the restore `order` would take the series of `backup` from a volume that may still
/// exist. The volumes of another cluster are unknown, so each of them may.
pub(super) fn check_take_over(state: &State, order: &JobSpec, backup: &StoredBackup) -> Result<(), Refusal> {
    let owner = match order.owner.map(|id| state.find_live(&VolumeRef::Id(id))) {
        None => format!(
            "`{}` of another cluster ({}, {})",
            backup.volume, backup.cluster_name, backup.cluster_id
        ),
        Some(Ok((_, volume))) => format!("`{}`, which still exists", volume.name),
        Some(Err(_)) => return Ok(()),
    };
    let message = format!(
        "these backups belong to volume {owner}. A take-over stops the backups of that volume, until `cairn backup \
         create --take-back` is run for it. A drill needs no take-over"
    );
    Err(Refusal::new(Code::SeriesInUse, message))
}

/// Returns the id of the series that the only volume in `volumes` takes back in `store`.
pub(super) async fn series_to_take_back(call: &Call, volumes: &[VolumeRef], store: &str) -> Result<String, Status> {
    let [volume] = volumes else {
        return Err(refusal_status(invalid("--take-back needs exactly one volume")));
    };
    let volume = volume.clone();
    let store = store.to_string();
    let read = call.read(move |cluster, access| {
        access.check_volume(cluster.state, Rpc::RestoreBackup, &volume, |_| false)?;
        let id = cluster.state.find_live(&volume)?.0;
        let store = queries::backups::store(cluster, &store)?;
        let mut all = cluster.state.backups().series_of(id);
        let Some((_, series)) = all.find(|(name, it)| *name == store && !it.id.is_empty()) else {
            let message = format!("volume {volume} has never had backups in store `{store}`: omit --take-back");
            return Err(Refusal::new(Code::BackupNotFound, message));
        };
        let selector = BackupSelector {
            series: series.id.clone(),
            store: store.clone(),
            name: String::new(),
        };
        Ok((selector, access.permits(Rpc::RestoreBackup, "", false)))
    });
    let (selector, reaches_all_tenants) = read.await?;
    if !reaches_all_tenants {
        // An operator may have given the series to another tenant, whose backups the caller must not get.
        find(call, &selector, None).await?;
    }
    Ok(selector.series)
}
