//! The CSI Identity service, which reports the plugin's name, capabilities and readiness.

use tonic::{Request, Response};

use crate::errors::RpcResult;
use crate::v1::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use crate::v1::*;

pub(crate) struct Identity;

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn get_plugin_info(&self, _: Request<GetPluginInfoRequest>) -> RpcResult<GetPluginInfoResponse> {
        Ok(Response::new(GetPluginInfoResponse {
            name: crate::PLUGIN_NAME.into(),
            vendor_version: cairn_api::version().into(),
        }))
    }

    /// Reports the capabilities of the plugin as a whole. The CSI specification requires the same response from every
    /// instance, whichever services it runs.
    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> RpcResult<GetPluginCapabilitiesResponse> {
        let serves = |it: service::Type| Type::Service(Service { r#type: it.into() });
        let all = [
            serves(service::Type::ControllerService),
            serves(service::Type::GroupControllerService),
            Type::VolumeExpansion(VolumeExpansion {
                r#type: volume_expansion::Type::Online.into(),
            }),
        ];
        let capabilities = all.map(|it| PluginCapability { r#type: Some(it) }).into();
        Ok(Response::new(GetPluginCapabilitiesResponse { capabilities }))
    }

    /// Implements CSI `Probe`. Always reports ready, without checking the cluster or the host's block device daemon: a
    /// failed probe restarts the plugin, which would fix neither.
    async fn probe(&self, _: Request<ProbeRequest>) -> RpcResult<ProbeResponse> {
        Ok(Response::new(ProbeResponse { ready: Some(true) }))
    }
}
