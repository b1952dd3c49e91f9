//! Paginates volume listings without iterating over the volumes that the caller may not see.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds as _};

use cairn_proto::ids::VolumeId;

use crate::server::driver::Context;
use crate::state::access::{Access, Rpc};
use crate::state::lookup::{Audience, Listing};

impl Context<'_> {
    /// Returns the first `count` keys of `listing`, starting at `from`, that the caller may see.
    pub(super) fn listed<K: Ord + Clone>(
        &self,
        access: &Access,
        rpc: Rpc,
        listing: &Listing<K>,
        from: Bound<K>,
        count: usize,
    ) -> Vec<K> {
        let first = |audience| listing.keys(audience, from.clone()).take(count).cloned();
        // Only a caller that is not limited to tenants can access volumes that have no tenant.
        if access.permits(rpc, "", false) {
            return first(Audience::All).collect();
        }
        let tenants = access
            .tenants
            .iter()
            .filter(|tenant| access.permits(rpc, tenant, false));
        let mut audiences = Vec::from_iter(tenants.cloned().map(Audience::Tenant));
        if rpc == Rpc::ListSnapshots && !audiences.is_empty() {
            audiences.push(Audience::Public);
        }
        let mut keys = BTreeSet::from_iter(audiences.into_iter().flat_map(first));
        if access.permits(rpc, "", true) {
            let held = self.state.lookup().volumes_by_holder.of(&access.name);
            let repaired = held
                .chain(self.leader.heal.tasks.keys())
                .filter(|id| self.repairs(access, **id));
            let key = |id: &VolumeId| (listing.key)(*id, self.state.volumes().get(id)?);
            keys.extend(
                repaired
                    .filter_map(key)
                    .filter(|key| (from.as_ref(), Bound::Unbounded).contains(key)),
            );
        }
        keys.into_iter().take(count).collect()
    }
}
