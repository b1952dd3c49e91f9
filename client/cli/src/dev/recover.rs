//! `cairn dev --recover`: rebuilds the cluster's metadata from the storage devices and any surviving metadata.

use std::fs;

use cairn_api::{Code, MetaClient, admin};
use cairn_meta_server::Bootstrap;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_trust::Credential;

use super::credentials::{OPERATOR, PRINCIPALS};
use super::layout::{ChildId, Layout};
use super::ready::Progress;
use super::say;
use super::state::DevState;
use crate::commands::recover::describe_losses;
use crate::limits::RECOVERY_POLL_INTERVAL;
use crate::output::count;
use crate::serve::meta::failure;

/// Starts metadata recovery by creating a new data directory for `meta-1`. The old metadata directories are moved to
/// `before-recovery-*`.
pub(super) fn begin(layout: &Layout, memory: &DevState) -> Result<(), Failure> {
    let operator = Credential::load(layout.credential(OPERATOR))?;
    let key = operator.cluster_key.clone();
    let key = key.ok_or_else(|| {
        Failure::new(
            FailureKind::Denied,
            "the credential file operator.cairn does not contain the cluster key",
        )
    })?;
    let old: Vec<ChildId> = (1..=memory.counts().0)
        .map(ChildId::Meta)
        .filter(|part| layout.data(*part).exists())
        .collect();
    let mut survivors = Vec::new();
    for part in &old {
        match cairn_meta_server::read_committed_state(&layout.data(*part)) {
            // The data is intact, but needs another program version or free space. Recovering without it would lose
            // whatever exists only there.
            Err(error) if error.needs_other_version() || error.is_exhausted() => return Err(failure(error)),
            read => survivors.extend(read),
        }
    }
    let newest = survivors
        .into_iter()
        .max_by_key(|old| (old.state.incarnation(), old.state.last_event()));
    if newest.is_none() {
        say!(
            "the old metadata is unreadable: volumes that have been used, and their snapshots, will be recovered \
             from the devices"
        );
        say!("not recoverable: volumes that were never used, snapshot names and dates, schedules, settings and events");
        say!("recreate your credentials with `cairn access create`, and your schedules with `cairn schedule set`");
    }
    let bootstrap = Bootstrap::with_key(operator.cluster, key, 1, &memory.meta_addresses()[0]);
    let mut bootstrap = bootstrap
        .and_then(|bootstrap| bootstrap.recover(newest.unwrap_or_default()))
        .map_err(failure)?;
    for (name, _) in PRINCIPALS {
        bootstrap
            .readmit(&Credential::load(layout.credential(name))?)
            .map_err(failure)?;
    }
    let aside = layout
        .dir()
        .join(format!("before-recovery-{}", bootstrap.state().incarnation().unix_s()));
    // The new directory is complete before an old one moves, so that a full disk leaves them for the next attempt.
    let new = layout.dir().join("recovered-meta");
    let _ = fs::remove_dir_all(&new);
    bootstrap.store(&new).map_err(failure)?;
    for part in old {
        let moved =
            fs::create_dir_all(&aside).and_then(|()| fs::rename(layout.data(part), aside.join(part.to_string())));
        moved.map_err(|error| Failure::unwritable(&aside, &error))?;
        say!("moved the old {part} to {}", aside.display());
    }
    let first = layout.data(ChildId::Meta(1));
    let moved = fs::rename(&new, &first).and_then(|()| fs::File::open(layout.dir())?.sync_all());
    moved.map_err(|error| Failure::unwritable(&first, &error))
}

/// Polls the cluster status, and completes only if the cluster reports that its metadata is older than the state on the
/// storage devices, as when an old copy of the metadata was restored. Returns that problem as a failure.
pub(super) async fn detect_stale_metadata(meta: MetaClient) -> Failure {
    loop {
        tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        let mut problems = meta.status().await.into_iter().flat_map(|status| status.problems);
        if let Some(problem) = problems.find(|problem| problem.code == Code::MetadataBehind.as_str()) {
            return Failure::new(FailureKind::Refused, problem.message);
        }
    }
}

/// Finishes a metadata recovery that is in progress, once all storage nodes have reported the replicas on their
/// devices. Waits for a missing device rather than declaring it lost, which could lose data.
pub(super) async fn finish(layout: &Layout, meta: &MetaClient, nodes: u32, progress: &Progress) {
    let command = format!("cairn --config {} meta recover status", quote_path(layout.config()));
    progress.wait_for(format!(
        "all devices to report their contents; if a device is lost, see `{command}`"
    ));
    let mut shown = Vec::new();
    loop {
        match meta.get_recovery(admin::GetRecoveryRequest {}).await {
            Ok(now) if !now.recovering && now.volumes.is_empty() => return,
            Ok(now) if !now.recovering => {
                return say!(
                    "recovery needs an operator decision for {}: run `{command}`",
                    count(now.volume_count, "volume")
                );
            }
            Ok(now) if now.missing_devices.is_empty() && now.nodes_heard.len() >= nodes as usize => {
                if shown != now.losses {
                    describe_losses(&now).lines().for_each(|line| say!("{line}"));
                    shown.clone_from(&now.losses);
                }
                let request = admin::FinishRecoveryRequest {
                    acknowledged_losses: shown.clone(),
                    ..Default::default()
                };
                let finished = meta.finish_recovery(request).await;
                if let Ok(left) = finished {
                    let recovered = now.volume_count.saturating_sub(left.volume_count);
                    say!("recovered {} from the devices", count(recovered, "volume"));
                }
            }
            _ => {}
        }
        tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
    }
}
