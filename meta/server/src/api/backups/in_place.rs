//! Validates a request to restore a backup into an existing volume.

use cairn_api::admin::RestoreOptions;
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

/// Returns the request that overwrites the volume `target` with a backup of a volume of `size_bytes`.
pub(super) fn plan(
    cluster: &ClusterView<'_>,
    access: &Access,
    order: JobSpec,
    target: &str,
    size_bytes: u64,
) -> Result<BackupRequestSpec, Refusal> {
    let target = VolumeRef::Name(target.to_string());
    access.check_volume(cluster.state, Rpc::RollBack, &target, |_| false)?;
    let (id, _) = cluster.state.find_live(&target)?;
    Ok(BackupRequestSpec {
        overwrite: Some((id, size_bytes)),
        ..order.into()
    })
}
