//! The gRPC service `Hosts`: checks a host's setup, changes its disks, and decides whether it may shut down now.

use std::net::SocketAddr;
use std::time::Duration;

use cairn_api::admin::{DrainDeviceRequest, RemoveDeviceRequest};
use cairn_api::internal::*;
use cairn_meta::convert::invalid;
use cairn_meta::limits::CONNECT_BACK_MS;
use cairn_meta::queries::own_devices;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::nodes::{drain_device, remove_device};

service! {
    "cairn.internal.v1.Hosts" {
        CheckHost: unary(check_host),
        Leave: unary(leave),
        ListOwnDevices: unary(list_own_devices),
        RetireDevice: unary(retire_device),
    }
}

async fn check_host(call: Call, request: CheckHostRequest) -> Result<CheckHostResponse, Status> {
    let address = Some(&request.address).filter(|address| !address.is_empty());
    let address = address.map(|address| address.parse::<SocketAddr>()).transpose();
    let address = address.map_err(|_| refusal_status(invalid("the address must have the form IP:PORT")))?;
    let read = call.read_and_update_leader(move |leader, cx, access| leader.handle_host_check(cx, access, &request));
    let mut response = read.await?;
    if let Some(address) = address {
        let connect = tokio::net::TcpStream::connect(address);
        response.unreachable = match tokio::time::timeout(Duration::from_millis(CONNECT_BACK_MS), connect).await {
            Ok(connected) => connected.err().map(|error| error.to_string()),
            Err(_) => Some("connection timed out".to_string()),
        };
    }
    Ok(response)
}

async fn leave(call: Call, request: LeaveRequest) -> Result<LeaveResponse, Status> {
    call.read_and_update_leader(move |leader, cx, access| leader.handle_leave(cx, access, &request))
        .await
}

async fn list_own_devices(call: Call, request: ListOwnDevicesRequest) -> Result<ListOwnDevicesResponse, Status> {
    call.read(move |cluster, access| own_devices::list(cluster, access, &request.node))
        .await
}

async fn retire_device(call: Call, request: RetireDeviceRequest) -> Result<RetireDeviceResponse, Status> {
    let RetireDeviceRequest { device, remove } = request;
    if remove {
        remove_device(call, RemoveDeviceRequest { device }).await?;
    } else {
        drain_device(call, DrainDeviceRequest { device, drain: true }).await?;
    }
    Ok(RetireDeviceResponse {})
}
