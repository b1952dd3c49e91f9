//! Completes the commands that allow and deny initiators: chooses paths (rule NV1), and adds the strays.

use std::time::Duration;

use cairn_api::{Code, admin};
use cairn_proto::ids::{GuestName, VolumeId};
use cairn_proto::nvme::PATHS_MAX;

use crate::leader::ClusterView;
use crate::limits::FIRST_PORTAL_REPORTS_MS;
use crate::state::Refusal;
use crate::state::access::Rpc;
use crate::state::targets::{AllowInitiator, DenyInitiator};

impl ClusterView<'_> {
    pub(in crate::leader) fn prepare_allow(&self, command: &mut AllowInitiator) -> Result<(), Refusal> {
        let (id, volume) = self.state.find(&command.volume)?;
        self.check_portals_known()?;
        let target = self.state.target(id);
        if let Some(guest) = self.plugged_into(id).filter(|_| target.is_none()) {
            let message = format!(
                "volume `{}` is in use by {guest}: detach it from that guest first",
                volume.name
            );
            return Err(Refusal::new(Code::VolumeAttached, message));
        }
        let paths = target.map_or(&[][..], |target| &target.paths);
        let (dead, live) = paths
            .iter()
            .cloned()
            .partition(|name| self.portal_state(name) == admin::State::Down);
        command.dead_paths = dead;
        command.new_paths = self.choose_paths(id, live, &command.dead_paths);
        command.strays = self.strays(id);
        Ok(())
    }

    pub(in crate::leader) fn prepare_deny(&self, command: &mut DenyInitiator) -> Result<(), Refusal> {
        if self.state.recovery().has_begun {
            self.check_portals_known()?;
        }
        let (id, _) = self.state.find(&command.volume)?;
        command.strays = self.strays(id);
        if command.strays.is_empty() && self.state.target(id).is_none() && self.may_have_unreported_strays(id)? {
            command.strays.push(GuestName::NONE);
        }
        Ok(())
    }

    /// Returns whether a denial has to wait for the holder of volume `id`, which has no initiators.
    ///
    /// # Errors
    /// Retryable: the holder may serve either strays or another guest, which a pending denial would evict.
    fn may_have_unreported_strays(&self, id: VolumeId) -> Result<bool, Refusal> {
        let volume = &self.state.volumes()[&id];
        let report = self.leader.term.observations.attachment(id);
        let serves_initiators = report.is_some_and(|it| it.serves_initiators);
        let is_taken = volume.guests.is_taken();
        let is_cleared = !serves_initiators && self.leader.has_sealed(id, volume.generation);
        if is_cleared || !self.state.may_have_strays(id) {
            return Ok(false);
        }
        if !is_taken && (serves_initiators || volume.is_evicted()) {
            return Ok(true);
        }
        let message = format!(
            "remote hosts from before the metadata recovery may still use volume `{0}`: try again when its client has \
             reported. Only if that client is gone, run `cairn volume evict {0}` first: that also stops a running guest",
            volume.name
        );
        Err(Refusal::new(Code::Busy, message))
    }

    /// Fails while a new leader has not had the time to receive a report from each portal.
    fn check_portals_known(&self) -> Result<(), Refusal> {
        let is_new =
            self.now < self.leader.term.observations.leader_since + Duration::from_millis(FIRST_PORTAL_REPORTS_MS);
        if is_new
            && self
                .state
                .portals()
                .keys()
                .any(|name| self.portal_state(name) != admin::State::Up)
        {
            let message = "a newly elected leader has not received reports from all exports yet: try again";
            return Err(Refusal::new(Code::Busy, message));
        }
        Ok(())
    }

    /// Returns the portals that fill up the `live` paths of volume `id`: first those on further hosts, and among them
    /// those with the fewest volumes.
    fn choose_paths(&self, id: VolumeId, mut live: Vec<String>, dead: &[String]) -> Vec<String> {
        let state = self.state;
        let may_serve = |name: &&String| {
            self.portal_reports(name)
                .any(|it| self.may_access(&it.access, Rpc::ClaimVolume, id))
        };
        let candidates = Vec::from_iter(state.portals().keys().filter(may_serve));
        let kept = live.len();
        while live.len() < PATHS_MAX {
            let numbers = Vec::from_iter(live.iter().chain(dead).map(|name| state.portals()[name].number));
            let free = candidates
                .iter()
                .copied()
                .filter(|name| !numbers.contains(&state.portals()[*name].number));
            let best = free.min_by_key(|name| {
                let neighbours = live
                    .iter()
                    .filter(|it| state.exports[*it].host == state.exports[*name].host);
                (neighbours.count(), state.lookup().targets_per_path.get(*name))
            });
            let Some(best) = best else { break };
            live.push(best.clone());
        }
        live.split_off(kept)
    }
}
