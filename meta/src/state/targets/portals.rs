//! The addresses and numbers of the exports that accept initiators (rule NV1).

use cairn_api::Code;
use cairn_proto::nvme::EXPORT_NUMBER_MAX;

use crate::state::codec::record;
use crate::state::{Outcome, Refusal, State};

record! {
    /// The endpoint at which an export accepts initiators.
    pub struct Portal {
        /// Distinguishes the paths of a volume. Never changes. Portals that have no volume in common may share it.
        pub number: u8,
        /// `IP:PORT`.
        pub address: String,
    }
}

record! {
    /// Command that creates the portal of one of the caller's exports, or changes its address.
    pub struct RegisterPortal {
        /// The name of the export.
        pub export: String,
        /// `IP:PORT`.
        pub address: String,
    }
}

impl State {
    /// Returns the name of the export of `principal` that has registered one of `ids`.
    pub(crate) fn export_with_id(&self, principal: &str, ids: &[[u8; 16]]) -> Option<&String> {
        let names = ids
            .iter()
            .flat_map(|id| self.lookup().exports_by_id.of((principal.to_string(), *id)));
        names.min()
    }

    pub(in crate::state) fn register_portal(&mut self, by: &str, command: &RegisterPortal) -> Result<Outcome, Refusal> {
        let name = &command.export;
        if self.exports.get(name).is_none_or(|export| export.principal != by) {
            return Err(Refusal::new(
                Code::Busy,
                "the export is not registered any more: try again",
            ));
        }
        let number = self
            .targets
            .portals
            .get(name)
            .map_or_else(|| self.rarest_number(by), |it| it.number);
        let address = command.address.clone();
        self.targets.portals.insert(name.clone(), Portal { number, address });
        Ok(Outcome::Done)
    }

    /// Returns the number for a new portal of `principal`. The portals of other tenants only break ties, so that a
    /// tenant can neither use up the numbers nor make those of others collide.
    fn rarest_number(&self, principal: &str) -> u8 {
        let tenants_of = |name: &str| self.principals.get(name).map_or(&[][..], |it| &it.profile.tenants[..]);
        let own = tenants_of(principal);
        let mut uses = [(0usize, 0usize); 1 << u8::BITS];
        for (name, portal) in &self.targets.portals {
            let tenants = tenants_of(&self.exports[name].principal);
            let (by_peers, by_all) = &mut uses[usize::from(portal.number)];
            *by_peers += usize::from(tenants.is_empty() || tenants.iter().any(|it| own.contains(it)));
            *by_all += 1;
        }
        (1..=EXPORT_NUMBER_MAX)
            .min_by_key(|number| uses[usize::from(*number)])
            .expect("the range is not empty")
    }

    /// Removes the portal of the export `name` from all paths, because another principal may get that name next.
    pub(in crate::state) fn remove_portal(&mut self, name: &str) {
        self.targets.portals.remove(name);
        for id in Vec::from_iter(self.lookup().targets_by_path.of(name).copied()) {
            let target = self.targets.by_volume.get_mut(&id).expect("the index has the target");
            target.paths.retain(|path| path != name);
        }
    }
}
