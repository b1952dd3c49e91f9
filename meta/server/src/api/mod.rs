//! The metadata server's gRPC services: one file for each service of `cairn.admin.v1`, plus [`internal`].
//!
//! Each RPC consists of a line in its file's `service!` invocation and a handler function of the same name. A handler
//! can access the replicated state only through its [`Call`](call::Call), which authorizes the caller against the role
//! table in `state/access/mod.rs`.

/// Declares the methods of a gRPC service. Each line gives the method's name (which also selects its row in the role
/// table), its kind (a constructor of [`router::Method`]), and its handler.
macro_rules! service {
    ($name:literal { $($rpc:ident: $kind:ident($handler:path),)* }) => {
        pub(in crate::api) fn service() -> crate::api::router::ServiceMethods {
            crate::api::router::ServiceMethods {
                name: $name,
                methods: vec![$(crate::api::router::Method::$kind(cairn_meta::state::access::Rpc::$rpc, $handler)),*],
            }
        }
    };
}

mod access;
pub(crate) mod backups;
pub(crate) mod call;
mod cluster;

mod exports;
mod hosts;
pub(crate) mod internal;
mod load;
mod logins;
mod lowering;
pub(crate) mod metered;
mod mirrors;
mod nodes;

pub(crate) mod problems;

mod receivers;
mod reclaim;
mod recovery;
mod root;
mod router;

mod snapshots;
mod space;

mod split;
mod targets;
mod tenants;
mod upgrades;
pub(crate) mod volumes;

use self::router::ServiceMethods;
use cairn_meta::limits::{MEMBER_BYTES_MAX, PAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use cairn_meta::state::access::Rpc;

/// Returns all gRPC services, each with its least privileged RPC and its maximum request size in bytes. A caller that
/// is not authorized for that RPC is rejected before its request body is read.
fn services() -> Vec<(ServiceMethods, Rpc, usize)> {
    let for_all_roles = [
        volumes::service(),
        snapshots::service(),
        backups::service(),
        mirrors::service(),
        nodes::service(),
        space::service(),
        load::service(),
        tenants::service(),
        access::service(),
        cluster::service(),
        exports::service(),
        hosts::service(),
        receivers::service(),
        upgrades::service(),
        internal::load::service(),
        internal::clients::service(),
        internal::processes::service(),
        internal::hosts::service(),
        internal::paths::service(),
        internal::targets::service(),
    ];
    let mut services = Vec::from(for_all_roles.map(|service| (service, Rpc::GetStatus, REQUEST_BYTES_MAX)));
    services.extend([
        (internal::nodes::service(), Rpc::RegisterNode, REQUEST_BYTES_MAX),
        (internal::movers::service(), Rpc::PollJobs, PAGE_BYTES_MAX),
        (internal::members::service(), Rpc::AddMember, MEMBER_BYTES_MAX),
    ]);
    services
}
