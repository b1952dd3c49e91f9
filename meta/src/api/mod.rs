//! The gRPC services: one file for each service of `cairn.admin.v1`, and [`internal`].
//!
//! A call is a line in its file's `service!`, and a function of the same name. The function reaches the state only
//! through its [`Call`](call::Call), which judges the caller by the table in `state/access.rs`.

/// Declares the methods of a service. Each line has the method's name, which is also its row in the table of roles,
/// then its kind (a constructor of [`router::Method`]), and its handler.
macro_rules! service {
    ($name:literal { $($rpc:ident: $kind:ident($handler:path),)* }) => {
        pub(in crate::api) fn service() -> crate::api::router::ServiceMethods {
            crate::api::router::ServiceMethods {
                name: $name,
                methods: vec![$(crate::api::router::Method::$kind(crate::state::access::Rpc::$rpc, $handler)),*],
            }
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
mod router;
mod slow;
mod snapshots;
mod space;
pub(crate) mod status;
mod tenants;
mod upgrades;
pub(crate) mod volumes;

use self::router::ServiceMethods;
use crate::limits::{MEMBER_BYTES_MAX, PAGE_BYTES_MAX, REQUEST_BYTES_MAX};
use crate::state::access::Rpc;

/// All services. Each comes with a method that the caller must be allowed before its request is read, and with the
/// size of the largest request in bytes.
fn services() -> Vec<(ServiceMethods, Rpc, usize)> {
    let for_all_roles = [
        volumes::service(),
        snapshots::service(),
        backups::service(),
        nodes::service(),
        space::service(),
        load::service(),
        tenants::service(),
        access::service(),
        cluster::service(),
        exports::service(),
        upgrades::service(),
        internal::load::service(),
        internal::clients::service(),
        internal::processes::service(),
        internal::hosts::service(),
    ];
    let mut services = Vec::from(for_all_roles.map(|service| (service, Rpc::GetStatus, REQUEST_BYTES_MAX)));
    services.extend([
        (internal::nodes::service(), Rpc::RegisterNode, REQUEST_BYTES_MAX),
        (internal::movers::service(), Rpc::Attend, PAGE_BYTES_MAX),
        (internal::members::service(), Rpc::AddMember, MEMBER_BYTES_MAX),
    ]);
    services
}
