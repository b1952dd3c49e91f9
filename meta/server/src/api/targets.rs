//! The calls of the service `Volumes` that allow and deny remote hosts.

use cairn_api::admin::{AllowHostRequest, DenyHostRequest, NvmeTarget};
use cairn_meta::convert::invalid;
use cairn_meta::leader::ClusterView;
use cairn_meta::queries::targets::to_target;
use cairn_meta::state::command::{AllowInitiator, DenyInitiator, VolumeRef};
use cairn_meta::state::notifications::Secret;
use cairn_meta::state::targets::parse_network;
use cairn_meta::state::{Outcome, Refusal};
use cairn_proto::ids::VolumeId;
use cairn_trust::chap::ChapSecret;
use tonic::Status;

use crate::api::call::Call;
use crate::api::volumes::volume_of;

pub(super) async fn allow_host(mut call: Call, mut request: AllowHostRequest) -> Result<NvmeTarget, Status> {
    let command = to_command(call.target_volume(request.volume.take())?, request);
    call.propose(|_, _| Ok(command?.into()), target_of).await
}

pub(super) async fn deny_host(mut call: Call, request: DenyHostRequest) -> Result<NvmeTarget, Status> {
    let volume = call.target_volume(request.volume)?;
    let nqn = match (request.all, request.host.is_empty()) {
        (true, true) => Ok(None),
        (false, false) => Ok(Some(request.host)),
        _ => Err(invalid("specify either one host or all hosts")),
    };
    call.propose(|_, _| Ok(DenyInitiator::new(volume, nqn?).into()), target_of)
        .await
}

fn target_of(outcome: Outcome, cluster: &ClusterView<'_>) -> NvmeTarget {
    to_target(cluster, VolumeId(volume_of(outcome).id))
}

/// Checks the secret and the networks. The state machine checks the rest.
fn to_command(volume: VolumeRef, request: AllowHostRequest) -> Result<AllowInitiator, Refusal> {
    if request.secret.is_none() && request.from.is_empty() {
        return Err(invalid(
            "anyone can claim an NQN: give the host a secret, or restrict it to its networks",
        ));
    }
    let secret = request.secret.map(|text| text.parse::<ChapSecret>()).transpose();
    let secret = secret.map_err(|error| invalid(error.to_string()))?;
    let networks = request.from.iter().map(|text| {
        parse_network(text).ok_or_else(|| {
            invalid(format!(
                "invalid network `{text:.64}`: expected a form like 10.0.0.0/24"
            ))
        })
    });
    Ok(AllowInitiator {
        secret: secret.map(|it| Secret::new(it.to_text().to_string())),
        networks: networks.collect::<Result<_, _>>()?,
        family: request.family.unwrap_or_default(),
        ..AllowInitiator::new(volume, &request.host)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allow_host_request_needs_a_valid_chap_secret_or_network() {
        let is_accepted = |secret: Option<&str>, from: Option<&str>| {
            let request = AllowHostRequest {
                secret: secret.map(String::from),
                from: Vec::from_iter(from.map(String::from)),
                ..AllowHostRequest::default()
            };
            to_command(VolumeRef::Id(VolumeId(1)), request).is_ok()
        };
        assert!(is_accepted(Some(&ChapSecret::generate().to_text()), None));
        assert!(is_accepted(None, Some("10.0.0.0/8")));
        assert!(!is_accepted(None, None));
        assert!(!is_accepted(Some(""), None));
        assert!(!is_accepted(None, Some("anywhere")));
    }
}
