//! The request for a new volume or a clone, and its answer.

use cairn_api::v1::{CreateVolumeRequest, CreateVolumeResponse};
use cairn_proto::ids::VolumeId;

use super::control::volume_of;
use super::convert::{invalid, spread};
use super::driver::World;
use crate::state::access::Access;
use crate::state::{Outcome, Refusal, command};

pub(super) fn creation(
    request: CreateVolumeRequest,
    world: &World<'_>,
    access: &Access,
) -> Result<command::CreateVolume, Refusal> {
    let replicas = if request.replicas == 0 { 3 } else { request.replicas };
    let quorum = if request.write_quorum == 0 {
        replicas / 2 + 1
    } else {
        request.write_quorum
    };
    world.check_ids_are_new()?;
    Ok(command::CreateVolume {
        name: request.name,
        tenant: match &access.tenants[..] {
            [only] if request.tenant.is_empty() => only.clone(),
            _ => request.tenant,
        },
        size_bytes: request.size_bytes,
        replicas: small(replicas, "number of copies")?,
        write_quorum: small(quorum, "write quorum")?,
        min_copies_one: request.min_copies_one,
        kek: request.kek,
        spread: spread(request.spread)?,
        shared: request.shared,
        silent: world.soft.known_silent(world.state, world.now)?,
    })
}

pub(super) fn created(outcome: Outcome, world: &mut World<'_>) -> CreateVolumeResponse {
    let volume = volume_of(outcome);
    CreateVolumeResponse {
        copies_missing: world.state.copies_missing(VolumeId(volume.id)) as u32,
        volume: Some(volume),
    }
}

/// A small number of a request that must fit where it goes.
fn small(number: u32, what: &str) -> Result<u8, Refusal> {
    u8::try_from(number).map_err(|_| invalid(format!("{number} is too large for the {what}")))
}
