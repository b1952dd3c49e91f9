//! The gRPC services: one file for each service of `cairn.admin.v1`, and [`internal`].
//!
//! A call is a line in its file's `service!`, and a function of the same name. The function reaches the state only
//! through its [`Call`](call::Call), which judges the caller by the table in `state/access.rs`.

/// Implements a generated service. Each line names the call in the table of roles, and the function that handles it.
macro_rules! service {
    ($service:path { $($rpc:ident: $name:ident($request:ty) -> $response:ty;)* } $($stream:item)*) => {
        #[tonic::async_trait]
        impl $service for crate::api::call::Calls {
            $($stream)*
            $(
                async fn $name(
                    &self,
                    request: tonic::Request<$request>,
                ) -> Result<tonic::Response<$response>, tonic::Status> {
                    let (call, request) = self.begin(crate::state::access::Rpc::$rpc, request)?;
                    let mut answer = tonic::Response::new($name(call, request).await?);
                    cairn_api::client::show_level(answer.metadata_mut(), self.succession().level());
                    Ok(answer)
                }
            )*
        }
    };
}

mod access;
pub(crate) mod backups;
pub(crate) mod call;
mod cluster;
pub(crate) mod convert;
mod explain;
mod exports;
pub(crate) mod internal;
mod load;
pub(crate) mod metered;
mod nodes;
mod pages;
pub(crate) mod problems;
mod recovery;
mod remaining;
mod root;
mod slow;
mod snapshots;
mod space;
pub(crate) mod status;
mod tenants;
mod upgrades;
pub(crate) mod volumes;

use cairn_api::admin::access_server::AccessServer;
use cairn_api::admin::backups_server::BackupsServer;
use cairn_api::admin::cluster_server::ClusterServer;
use cairn_api::admin::exports_server::ExportsServer;
use cairn_api::admin::loads_server::LoadsServer;
use cairn_api::admin::nodes_server::NodesServer;
use cairn_api::admin::snapshots_server::SnapshotsServer;
use cairn_api::admin::space_server::SpaceServer;
use cairn_api::admin::tenants_server::TenantsServer;
use cairn_api::admin::upgrades_server::UpgradesServer;
use cairn_api::admin::volumes_server::VolumesServer;
use cairn_api::internal::clients_server::ClientsServer;
use cairn_api::internal::hosts_server::HostsServer;
use cairn_api::internal::load_reports_server::LoadReportsServer;
use cairn_api::internal::members_server::MembersServer;
use cairn_api::internal::movers_server::MoversServer;
use cairn_api::internal::processes_server::ProcessesServer;
use cairn_api::internal::storage_nodes_server::StorageNodesServer;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use self::call::Calls;
use crate::limits::{MEMBER_BYTES_MAX, PAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use crate::state::access::Rpc;

/// All services. A caller must be allowed the call that a service names here, before its request is read.
fn routes(calls: &Calls) -> Routes {
    let mut routes = Routes::builder();
    macro_rules! add {
        ($($server:ident: $mildest:ident, $bytes_max:expr;)*) => {$(
            let service = $server::new(calls.clone()).max_decoding_message_size($bytes_max);
            routes.add_service(InterceptedService::new(service, calls.guard(Rpc::$mildest)));
        )*};
    }
    add! {
        VolumesServer: GetStatus, REQUEST_BYTES_MAX;
        SnapshotsServer: GetStatus, REQUEST_BYTES_MAX;
        BackupsServer: GetStatus, REQUEST_BYTES_MAX;
        NodesServer: GetStatus, REQUEST_BYTES_MAX;
        SpaceServer: GetStatus, REQUEST_BYTES_MAX;
        LoadsServer: GetStatus, REQUEST_BYTES_MAX;
        LoadReportsServer: GetStatus, REQUEST_BYTES_MAX;
        TenantsServer: GetStatus, REQUEST_BYTES_MAX;
        AccessServer: GetStatus, REQUEST_BYTES_MAX;
        ClusterServer: GetStatus, REQUEST_BYTES_MAX;
        ClientsServer: GetStatus, REQUEST_BYTES_MAX;
        ExportsServer: GetStatus, REQUEST_BYTES_MAX;
        UpgradesServer: GetStatus, REQUEST_BYTES_MAX;
        ProcessesServer: GetStatus, REQUEST_BYTES_MAX;
        HostsServer: GetStatus, REQUEST_BYTES_MAX;
        StorageNodesServer: RegisterNode, REQUEST_BYTES_MAX;
        MoversServer: Attend, PAGE_BYTES_MAX;
        MembersServer: AddMember, MEMBER_BYTES_MAX;
    }
    routes.routes()
}
