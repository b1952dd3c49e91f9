//! Health checks of the volumes that are being filled from backups.

use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_proto::ids::VolumeId;
use cairn_proto::tasks::CloneOrigin;

use crate::leader::ClusterView;
use crate::limits::FILL_STALL_MS;

/// A problem of one volume that is being filled.
pub(super) struct Finding<'a> {
    pub(super) code: ProblemCode,
    /// The name of the store, or of the volume if its store is unknown.
    pub(super) subject: &'a str,
    pub(super) volume: &'a str,
    pub(super) message: String,
}

pub(super) fn findings<'a>(cluster: &'a ClusterView<'_>) -> Vec<Finding<'a>> {
    let ids = cluster.state.lookup().volumes_by_origin.of(CloneOrigin::BACKUP_VOLUME);
    ids.filter_map(|id| finding(cluster, *id)).collect()
}

fn finding<'a>(cluster: &'a ClusterView<'_>, id: VolumeId) -> Option<Finding<'a>> {
    let volume = &cluster.state.volumes()[&id];
    if !cluster.state.is_readable(id) || volume.history.import.is_some() {
        return None;
    }
    let name = volume.name.as_str();
    let found = |code, subject, message| {
        Some(Finding {
            code,
            subject,
            volume: name,
            message,
        })
    };
    // No command accepts a deleted volume, and another volume may have its name by now.
    let (first_step, target) = match volume.trash {
        None => (String::new(), name.to_string()),
        Some(_) => {
            let target = cairn_api::names::full_name(&volume.tenant, &format!("deleted-{id}"));
            let step = format!(
                "its snapshots or clones need it although it is deleted, so first run `cairn trash restore --id {id} \
                 --name {target}`, and then "
            );
            (step, target)
        }
    };
    let Some(origin) = cluster.state.backup_origin(id) else {
        let message = format!(
            "the metadata recovery has lost the location of the backup from which `{name}` is being filled: \
             {first_step}run `cairn backup restore ORIGINAL@latest {target} --now --resume`"
        );
        return found(ProblemCode::OriginMissing, name, message);
    };
    let store = origin.spec.store.as_str();
    if let Some(reason) = outage(cluster, id, store) {
        let message = format!("reads of `{name}` wait for its backup in store `{store}`: {reason}");
        return found(ProblemCode::OriginUnreachable, store, message);
    }
    let idle = cluster
        .now
        .saturating_since(cluster.leader.observations().flatten_advanced_at(id));
    let age_ms = cluster.clocks().expiry_ms().saturating_sub(volume.created_ms);
    if idle < Duration::from_millis(FILL_STALL_MS) || age_ms < FILL_STALL_MS {
        return None;
    }
    let message = format!(
        "`{name}` still depends on its backup, and has not been filled further for {} minutes: {first_step}see \
         `cairn events --volume {target}`, and run `cairn volume flatten {target}`",
        FILL_STALL_MS / 60_000
    );
    found(ProblemCode::BackupFailing, store, message)
}

/// Returns the reason why no mover can serve the backup of volume `id`.
fn outage(cluster: &ClusterView<'_>, id: VolumeId, store: &str) -> Option<String> {
    if let Err(refusal) = cluster.check_restore_listener(store) {
        return cluster.knows_movers().then_some(refusal.message);
    }
    let movers = cluster.leader.backups().movers.listening_for(store);
    let errors: Option<Vec<_>> = movers.map(|(_, it)| it.origin_errors.get(&id.0)).collect();
    errors?.pop().cloned()
}
