//! Validates a request to restore a backup into an existing volume.

use cairn_api::admin::{RestoreOptions, StoredBackup};
use cairn_meta::convert::invalid;
use cairn_meta::leader::ClusterView;
use cairn_meta::state::Refusal;
use cairn_meta::state::access::{Access, Rpc};
use cairn_meta::state::backups::JobSpec;
use cairn_meta::state::command::VolumeRef;

use super::BackupRequestSpec;

pub(super) fn check_options(options: &RestoreOptions) -> Result<(), Refusal> {
    match options.in_place && (options.take_over || options.settings || options.profile.is_some()) {
        true => Err(invalid(
            "--in-place can't be combined with --take-over, --settings or --profile: the volume keeps its own",
        )),
        false => Ok(()),
    }
}

/// Returns the request that overwrites the volume `target` with `backup`.
pub(super) fn plan(
    cluster: &ClusterView<'_>,
    access: &Access,
    order: JobSpec,
    target: &str,
    backup: &StoredBackup,
) -> Result<BackupRequestSpec, Refusal> {
    let selector = VolumeRef::Name(target.to_string());
    access.check_volume(cluster.state, Rpc::RollBack, &selector, |_| false)?;
    let (id, _) = cluster.state.find_live(&selector)?;
    check_space(cluster, target, backup)?;
    Ok(BackupRequestSpec {
        overwrite: Some((id, backup.size_bytes)),
        ..order.into()
    })
}

/// Checks that the cluster has room to overwrite the volume `target` with `backup`.
pub(super) fn check_space(cluster: &ClusterView<'_>, target: &str, backup: &StoredBackup) -> Result<(), Refusal> {
    let (id, volume) = cluster.state.find_live(&VolumeRef::Name(target.to_string()))?;
    // A clone may inherit equal blocks, and a new leader may not know the usage yet.
    let own_bytes = cluster.leader.observations().usage.of_volume(cluster.state, id);
    let used_bytes = own_bytes.filter(|_| volume.history.origin.is_none());
    cluster
        .state
        .check_overwrite_space(id, used_bytes.unwrap_or(volume.size_bytes), backup)
}
