//! The state behind `--probes`. A process is live while its I/O threads make progress. It is ready once it listens. A
//! metadata server or a storage node must also have caught up, because an orchestrator stops the next one as soon as
//! this one is ready (rule KU4).

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use cairn_api::MetaClient;
use cairn_api::admin::{ClusterStatus, State};
use cairn_api::internal::CheckHostRequest;
use cairn_http::{Probes, serve_probes};
use cairn_meta::limits::CAUGHT_UP_ENTRIES;

use crate::limits::{LIVENESS_TIMEOUT, META_DEADLINE, READINESS_INTERVAL};

const NO_LEADER: &str = "no metadata leader is responding";

type Verdict = Result<(), &'static str>;

struct ProbeState {
    is_served: bool,
    /// When the I/O threads were last seen to make progress. `None` while the process is starting.
    progressed_at: Option<Instant>,
    /// The cluster's view of this process.
    membership: Verdict,
}

static STATE: Mutex<ProbeState> = Mutex::new(ProbeState {
    is_served: false,
    progressed_at: None,
    membership: Ok(()),
});

fn state() -> MutexGuard<'static, ProbeState> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Serves the probes of this process on `address`.
pub(super) fn spawn(address: SocketAddr, has_public_metrics: bool) {
    state().is_served = true;
    let probes = Probes {
        liveness: || match state().progressed_at {
            Some(time) if time.elapsed() > LIVENESS_TIMEOUT => Err("the I/O threads make no progress"),
            _ => Ok(()),
        },
        readiness: || {
            let state = state();
            state.progressed_at.ok_or("the process is starting")?;
            state.membership
        },
        has_public_metrics,
    };
    tokio::spawn(serve_probes(address, probes));
}

pub(super) fn are_served() -> bool {
    state().is_served
}

pub(super) fn note_progress() {
    state().progressed_at = Some(Instant::now());
}

/// Makes readiness depend on whether the storage node `name` serves a device, and its replicas have caught up.
pub(super) fn follow_node(meta: &MetaClient, name: &str) {
    let meta = meta.clone().with_deadline(META_DEADLINE);
    let request = CheckHostRequest {
        node: name.to_string(),
        wants_caught_up: true,
        ..Default::default()
    };
    follow(move || {
        let meta = meta.clone();
        let request = request.clone();
        async move {
            match meta.check_host(request).await.map_err(|_| NO_LEADER)? {
                host if host.devices_up == 0 => Err("none of the node's devices is up"),
                host if !host.has_caught_up => Err("the node's replicas have not caught up"),
                _ => Ok(()),
            }
        }
    });
}

/// Makes readiness depend on whether the metadata server that listens on `listen` has caught up with the leader.
pub(super) fn follow_member(meta: &MetaClient, listen: SocketAddr) {
    let meta = meta.clone().with_deadline(META_DEADLINE);
    follow(move || {
        let meta = meta.clone();
        async move {
            let own = meta.status_of(&listen.to_string()).await;
            let id = own.map_err(|_| "the metadata server is not responding")?.answered_by;
            check_member(&meta.status().await.map_err(|_| NO_LEADER)?, id)
        }
    });
}

fn check_member(status: &ClusterStatus, id: u64) -> Verdict {
    if !status.is_from_leader() {
        return Err(NO_LEADER);
    }
    let member = status.members.iter().find(|member| member.id == id);
    let member = member.ok_or("the metadata server has not joined the cluster")?;
    let matched = member.matched_index();
    match member.state() == State::Up && matched > 0 && matched + CAUGHT_UP_ENTRIES >= status.commit_index {
        true => Ok(()),
        false => Err("the metadata server has not caught up with the leader"),
    }
}

/// Repeats `check` for as long as the process runs, if it serves probes. Logs each change, because a kubelet reports
/// only the status code of a failed probe.
fn follow<F: Future<Output = Verdict> + Send>(check: impl Fn() -> F + Send + 'static) {
    if !are_served() {
        return;
    }
    state().membership = Err("the process is starting");
    tokio::spawn(async move {
        loop {
            // The pause comes first, so that the leader has seen this run of the process.
            tokio::time::sleep(READINESS_INTERVAL).await;
            let verdict = check().await;
            let previous = std::mem::replace(&mut state().membership, verdict);
            match verdict {
                _ if verdict == previous => {}
                Ok(()) => tracing::info!("ready"),
                Err(reason) => tracing::info!("not ready: {reason}"),
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use cairn_api::admin::Member;

    use super::*;

    #[test]
    fn a_member_is_ready_only_if_the_leader_sees_it_up_and_caught_up() {
        let status = |state: State, matched, commit_index| ClusterStatus {
            answered_by: 1,
            leader_id: Some(1),
            commit_index,
            members: vec![Member {
                id: 2,
                state: state.into(),
                matched_index: Some(matched),
                ..Member::default()
            }],
            ..ClusterStatus::default()
        };
        let ready = status(State::Up, 5, 5 + CAUGHT_UP_ENTRIES);
        assert_eq!(check_member(&ready, 2), Ok(()));
        assert!(check_member(&ready, 3).is_err());
        assert!(check_member(&status(State::Up, 5, 6 + CAUGHT_UP_ENTRIES), 2).is_err());
        assert!(check_member(&status(State::Up, 0, 1), 2).is_err());
        assert!(check_member(&status(State::Down, 5, 5), 2).is_err());
        let from_follower = ClusterStatus {
            answered_by: 2,
            ..ready
        };
        assert_eq!(check_member(&from_follower, 2), Err(NO_LEADER));
    }
}
