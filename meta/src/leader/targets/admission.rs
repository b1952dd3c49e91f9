//! Decides which initiators may connect to a volume, and which volumes they may discover (rules NV2 and NV6).

use std::net::IpAddr;

use cairn_api::Code;
use cairn_api::internal::{
    AdmitInitiatorRequest, AdmitInitiatorResponse, DiscoverTargetsRequest, DiscoverTargetsResponse, DiscoveredPath,
    InitiatorGrant,
};
use cairn_proto::ids::{DiskUuid, VolumeId};
use cairn_proto::nvme::DISCOVERED_PATHS_MAX;

use crate::convert::invalid;
use crate::leader::ClusterView;
use crate::limits::{DISCOVERY_VISITS_MAX, INITIATOR_RECOVERY_GRACE_S};
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};
use crate::state::targets::{Initiator, Target};

fn parse_address(text: &str) -> Result<IpAddr, Refusal> {
    text.parse()
        .map_err(|_| invalid("the address of a host must be an IP address"))
}

impl ClusterView<'_> {
    /// Decides whether an initiator may connect through the calling export. Call it in a linearizable read.
    ///
    /// # Errors
    /// The request is malformed. The host should retry: the export has not registered yet or is no path, or a
    /// recovery may have lost the entry.
    pub fn admit_initiator(
        &self,
        access: &Access,
        request: &AdmitInitiatorRequest,
    ) -> Result<AdmitInitiatorResponse, Refusal> {
        self.state.check_not_recovering()?;
        let export = self.calling_export(access, &request.ids)?;
        let address = parse_address(&request.address)?;
        // An unknown subsystem takes the same way as a forbidden one, so that a host can't tell them apart. Of the
        // volumes with one UUID, at most one lists the host (rule SN5).
        let found = DiskUuid::of_subsystem(&request.subsystem).and_then(|uuid| {
            let mut volumes = self.state.volumes_with(uuid);
            volumes.find_map(|(id, _)| Some((id, self.find_initiator(access, id, &request.host, address)?)))
        });
        match found {
            // The export may have been removed by mistake. After a final refusal the host would drop its disk.
            Some((_, (target, _))) if !target.paths.contains(export) => Err(Refusal::new(
                Code::ExportNotFound,
                "this export is not a path of the volume: see `cairn volume show`, or run `cairn volume allow` again",
            )),
            Some((id, (_, initiator))) if !initiator.is_unconfirmed => Ok(AdmitInitiatorResponse {
                grant: Some(InitiatorGrant {
                    volume_id: id.0,
                    identity: Some(self.state.volumes()[&id].identity.into()),
                    guest_id: initiator.name.to_string(),
                    secret: initiator.secret.as_ref().map_or("", |it| it.expose()).to_string(),
                    export_number: self.state.portals()[export].number.into(),
                }),
                refusal: String::new(),
            }),
            None if !self.is_recently_recovered() => Ok(AdmitInitiatorResponse {
                grant: None,
                refusal: "the host is not allowed to use this volume from its address: see `cairn volume show`"
                    .to_string(),
            }),
            _ => Err(Refusal::new(
                Code::Recovering,
                "the host has not been allowed since the metadata recovery: run `cairn volume allow` again",
            )),
        }
    }

    /// Lists the paths of the caller's volumes to which an initiator may connect.
    ///
    /// # Errors
    /// The request is malformed. Retryable: the metadata is being recovered.
    pub fn discover_targets(
        &self,
        access: &Access,
        request: &DiscoverTargetsRequest,
    ) -> Result<DiscoverTargetsResponse, Refusal> {
        self.state.check_not_recovering()?;
        let address = parse_address(&request.address)?;
        let ids = self
            .state
            .lookup()
            .targets_by_nqn
            .of(&request.host)
            .take(DISCOVERY_VISITS_MAX);
        let volumes = ids.filter_map(|id| self.state.volumes().get_key_value(id));
        let paths = volumes.flat_map(|(id, volume)| {
            let found = self.find_initiator(access, *id, &request.host, address);
            found
                .into_iter()
                .flat_map(|(target, _)| &target.paths)
                .map(|export| DiscoveredPath {
                    uuid: volume.identity.uuid.to_string(),
                    address: self.state.portals()[export].address.clone(),
                    export_number: self.state.portals()[export].number.into(),
                })
        });
        Ok(DiscoverTargetsResponse {
            paths: paths.take(DISCOVERED_PATHS_MAX).collect(),
        })
    }

    fn find_initiator(
        &self,
        access: &Access,
        id: VolumeId,
        nqn: &str,
        address: IpAddr,
    ) -> Option<(&Target, &Initiator)> {
        let target = self
            .state
            .target(id)
            .filter(|_| self.may_access(access, Rpc::AdmitInitiator, id))?;
        Some((
            target,
            target.allowed().find(|it| it.nqn == nqn && it.accepts(address))?,
        ))
    }

    fn is_recently_recovered(&self) -> bool {
        let until_s = self.state.incarnation().unix_s() + INITIATOR_RECOVERY_GRACE_S;
        self.state.recovery().has_begun && self.clocks().stamp_ms() / 1000 < until_s
    }
}
