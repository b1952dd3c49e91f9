//! The gRPC service `Upgrades`: shows the versions of all processes, reserves restarts and finishes an upgrade.

use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_meta::limits::RESTART_RESERVED_MS;
use cairn_meta::queries::upgrade::upgrade;
use cairn_meta::state::cluster::restarts::{CancelRestart, ReserveRestart};
use cairn_meta::state::command::Command;
use tonic::Status;

use crate::api::call::Call;

service! {
    "cairn.admin.v1.Upgrades" {
        GetUpgrade: unary(get_upgrade),
        ReserveRestart: unary(reserve_restart),
        CancelRestart: unary(cancel_restart),
        FinishUpgrade: unary(finish_upgrade),
    }
}

async fn get_upgrade(call: Call, request: GetUpgradeRequest) -> Result<Upgrade, Status> {
    call.read(move |cluster, _| cluster.check_leader().map(|()| upgrade(cluster, &request.after)))
        .await
}

async fn reserve_restart(call: Call, request: ReserveRestartRequest) -> Result<Restart, Status> {
    let servers = call.read(move |cluster, _| cluster.servers_on(&request.host)).await?;
    let reservation = ReserveRestart {
        servers: servers.clone(),
        token: request.token,
        duration_ms: RESTART_RESERVED_MS,
        allow_pause: request.allow_pause,
        ends_with_restart: request.ends_with_restart,
        unresponsive: BTreeSet::new(),
    };
    let reserved = call.propose(
        move |cluster, _| cluster.restart_command(reservation),
        move |_, cluster| cluster.describe_restart(&servers),
    );
    reserved.await
}

async fn cancel_restart(call: Call, request: CancelRestartRequest) -> Result<Restart, Status> {
    let servers = call.read(move |cluster, _| cluster.servers_on(&request.host)).await?;
    let cancel = CancelRestart {
        servers: servers.clone(),
        is_done: request.done,
    };
    call.propose(
        |_, _| Ok(cancel.into()),
        move |_, cluster| cluster.describe_restart(&servers),
    )
    .await
}

async fn finish_upgrade(call: Call, _: FinishUpgradeRequest) -> Result<FinishUpgradeResponse, Status> {
    let finished = call.propose(
        |cluster, _| cluster.finish_upgrade().map(Command::from),
        |_, cluster| FinishUpgradeResponse {
            feature_level: cluster.state.feature_level().0,
        },
    );
    finished.await
}
