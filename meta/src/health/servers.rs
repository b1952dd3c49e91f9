//! Health checks of the metadata servers: leadership, quorum, clocks, commit latency, versions and metadata backups.

use std::collections::BTreeMap;

use cairn_api::admin::Problem;
use cairn_api::admin::*;
use cairn_api::{ProblemCode, admin};

use crate::convert;
use crate::leader::ClusterView;
use crate::limits::{BACKUP_OLD_S, VERSIONS_MAX};

/// Returns a problem if there is no leader, or if this server can't judge the cluster's health yet.
pub(super) fn leadership(cluster: &ClusterView<'_>) -> Option<Problem> {
    if cluster.status.leader == 0 && !cluster.status.lost.is_empty() {
        let lost = Vec::from_iter(cluster.status.lost.iter().map(ToString::to_string)).join(" and server ");
        let message = format!(
            "the metadata servers have no leader (no quorum): server {lost} lost part of the Raft log or a vote, and \
             can't vote until the others have restored that. Start all servers that are down. If no majority is \
             intact, run `cairn meta recover`"
        );
        return Some(Problem::new(ProblemCode::NoLeader, message));
    }
    if cluster.status.leader == 0 {
        let members = convert::members(cluster);
        let up = members.iter().filter(|it| it.state() == admin::State::Up).count();
        let message = format!(
            "the metadata servers have no leader (no quorum): this server reaches {} of the {} others. Start those \
             that are down. If they are running, this host is cut off, and I/O of its guests may be blocked",
            up.saturating_sub(1),
            members.len().saturating_sub(1)
        );
        return Some(Problem::new(ProblemCode::NoLeader, message));
    }
    if cluster.is_anything_unknown() {
        let why = match cluster.is_leader {
            true => "a newly elected leader has not received reports from all nodes and clients yet",
            false => "the metadata leader is not responding",
        };
        return Some(Problem::new(
            ProblemCode::HealthUnknown,
            format!("{why}: check again in 5 s"),
        ));
    }
    None
}

pub(super) fn check(cluster: &ClusterView<'_>, report: &mut impl FnMut(Problem)) {
    let slow = cluster.leader.slow_changes().problem(cluster.now);
    cluster
        .clocks()
        .problems()
        .into_iter()
        .chain(slow)
        .for_each(&mut *report);
    for member in convert::members(cluster)
        .iter()
        .filter(|member| member.state() == admin::State::Down && !cluster.state.is_member_in_maintenance(member.id))
    {
        let id = member.id;
        let address = &member.address;
        let message = match cluster.status.lost.contains(&id) {
            true => format!(
                "metadata server {id} ({address}) has lost part of its Raft log or its vote, and does not count for \
                 the quorum until it has caught up. Keep the other servers running, and check its disk"
            ),
            false => format!("metadata server {id} ({address}) is down. Start it, or remove it from the cluster"),
        };
        report(Problem::new(ProblemCode::MetaDown, message).about(id));
    }
    let members = cluster.state.members();
    // A single server on loopback is a test setup: no other host could join it.
    let is_local = |address: &str| {
        address
            .parse::<std::net::SocketAddr>()
            .is_ok_and(|it| it.ip().is_loopback())
    };
    let is_trial = members.len() == 1 && members.values().all(|it| is_local(&it.address));
    if let missing @ 1.. = 3_u64.saturating_sub(members.len() as u64)
        && !is_trial
    {
        let message = format!(
            "the cluster has only {} of the recommended 3 metadata servers, so it can't tolerate the failure of one. \
             Add {missing} more",
            members.len()
        );
        report(Problem::new(ProblemCode::MetaFew, message).with_extent(missing));
    }
}

/// Returns the software versions that the servers run, with process counts, most common first.
pub(crate) fn versions(cluster: &ClusterView<'_>) -> Vec<VersionCount> {
    let mut counts = BTreeMap::new();
    for it in cluster.servers().filter(|it| !it.version.is_empty()) {
        *counts.entry((it.level, it.version)).or_insert(0) += 1;
    }
    let mut versions = Vec::from_iter(counts.into_iter().map(|((level, version), processes)| VersionCount {
        version: version.to_string(),
        feature_level: level.0,
        processes,
    }));
    versions.sort_by_key(|it| std::cmp::Reverse(it.processes));
    versions.truncate(VERSIONS_MAX);
    versions
}

pub(super) fn mixed_versions(versions: &[VersionCount]) -> Option<Problem> {
    let count = versions.len() as u64;
    let message = format!(
        "the servers run {count} different versions of Cairn. Upgrade all of them to the same version: `cairn \
         upgrade` lists them"
    );
    (count > 1).then(|| Problem::new(ProblemCode::VersionsMixed, message).with_extent(count))
}

/// Returns a problem if this server's newest backup of the metadata is too old.
pub(super) fn old_metadata_backup(cluster: &ClusterView<'_>) -> Option<Problem> {
    let age_s = cluster.unix_ms.saturating_sub(cluster.leader.metadata_backup_ms()) / 1000;
    let message = || {
        format!(
            "the metadata has not been backed up for {} h: see the leader's log for the cause",
            age_s / 3600
        )
    };
    (age_s >= BACKUP_OLD_S).then(|| Problem::new(ProblemCode::BackupOld, message()))
}
