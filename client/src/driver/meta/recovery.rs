//! Metadata calls that concern the recovery of lost metadata: volume descriptors, cluster incarnations, and the
//! holder's report.

use std::sync::atomic::Ordering;

use cairn_api::{ClientError, Code, MetaClient, admin, internal};
use cairn_proto::codec::Reader;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::VolumeId;
use cairn_proto::incarnation::IncarnationCard;

use super::{Identity, failed, malformed, refresh};
use crate::core::api::{HolderState, MetaError, MetaReply, SizedDescriptor};

/// Passes `card`, a signed statement of the cluster's incarnation number from a metadata response, to `client`, which
/// adopts it if it is newer. The number rises each time lost metadata is recovered.
pub(super) fn adopt_incarnation(client: &MetaClient, card: &[u8]) {
    if let Some(card) = IncarnationCard::from_bytes(card) {
        client.observe_incarnation(card);
    }
}

pub(super) fn descriptor(bytes: &[u8]) -> Result<Descriptor, MetaError> {
    Descriptor::decode(&mut Reader::new(bytes)).map_err(|_| malformed("descriptor"))
}

/// Reports that this client has write access to a volume, to metadata servers that are rebuilding lost metadata.
pub(super) async fn report_holding(
    client: &MetaClient,
    identity: &Identity,
    holding: &HolderState,
) -> Result<MetaReply, MetaError> {
    let mut capability = Vec::new();
    holding.capability.encode(&mut capability);
    let request = internal::ReportHoldingRequest {
        capability,
        client_id: identity.client.0.to_vec(),
        address: identity.description.clone(),
        repair_worker: holding.is_repair_worker,
        volume: Some((&holding.volume).into()),
    };
    let ours = holding.capability.generation;
    match client.report_holding(request).await {
        Ok(_) => Ok(MetaReply::HolderRecorded),
        Err(error) if error.code == Code::StaleGeneration => Err(MetaError::Superseded(ours.next().unwrap_or(ours))),
        Err(error) => Err(failed(error)),
    }
}

/// Replaces the record of the volume's settings in an `Attached` reply with a fresh one that includes the encryption
/// key that this client has just committed. Devices store that record, so the key then survives a loss of the metadata
/// (rule 63).
pub(super) async fn describe_key(
    client: &MetaClient,
    identity: &Identity,
    id: VolumeId,
    mut reply: MetaReply,
) -> Result<MetaReply, MetaError> {
    let MetaReply::Attached {
        grant,
        descriptor: described,
        lineage,
        groups,
        devices,
    } = &mut reply
    else {
        return Ok(reply);
    };
    // The volume may have grown meanwhile.
    (*described, *lineage, *groups, *devices) = match refresh(client, identity, id).await? {
        MetaReply::Refreshed {
            descriptor: Some(descriptor),
            size,
            lineage,
            groups,
            devices,
            generation,
            ..
        } if generation == grant.generation => (SizedDescriptor { descriptor, size }, lineage, groups, devices),
        MetaReply::Refreshed {
            descriptor: None,
            generation,
            ..
        } => return Err(MetaError::Superseded(generation)),
        // A delayed attach request of this client was granted too. The core retries.
        _ => {
            return Err(MetaError::Unreachable(
                "the volume was modified while its encryption key was being stored".to_string(),
            ));
        }
    };
    Ok(reply)
}

/// Fails for an encrypted volume whose key this client has but the metadata servers lack. Without this check, data
/// could be written under a key that is stored nowhere: (1) The volume's first writer commits a key, and dies before
/// any device has it. (2) This client opens the volume. (3) A recovery of lost metadata loses the key. (4) The guest
/// writes with it.
pub(super) fn check_key(volume: &admin::Volume) -> Result<(), MetaError> {
    if volume.key.as_ref().is_none_or(|key| !key.wrapped.is_empty()) {
        return Ok(());
    }
    let message = format!(
        "the encryption key of volume `{}` is missing after a metadata recovery: close the volume and reopen it",
        volume.name
    );
    Err(MetaError::KeyUnavailable(message))
}

/// Records whether a status report was answered by servers of another cluster or with another root key. Logs an error
/// when that first happens.
pub(super) fn note_cluster(identity: &Identity, error: Option<&ClientError>) {
    let wrong = error.filter(|error| matches!(error.code, Code::ForeignCluster | Code::Impostor));
    metrics::gauge!("cairn_client_wrong_cluster").set(u8::from(wrong.is_some()));
    let was_wrong = identity.is_wrong_cluster.swap(wrong.is_some(), Ordering::Relaxed);
    if let Some(error) = wrong.filter(|_| !was_wrong) {
        tracing::error!(
            "wrong-cluster: {error}. Guest I/O continues. If the cluster's metadata was lost, run `cairn meta recover`"
        );
    }
}
