//! The gRPC service `Mirrors`.

pub(super) mod polling;

use cairn_api::admin::*;
use cairn_api::{Code, FreeText};
use cairn_meta::convert::{invalid, request_id, selector, to_volume};
use cairn_meta::limits::MIRROR_MEMBERS_MAX;
use cairn_meta::queries::mirrors as queries;
use cairn_meta::state::command::{self, Command, MirrorCommand, VolumeRef};
use cairn_meta::state::history::RequestId;
use cairn_meta::state::mirrors::{self, MirrorEdits, MirrorSource};
use cairn_meta::state::{Refusal, State};
use cairn_proto::ids::VolumeId;
use tonic::Status;

use self::polling::MirrorCall;
use crate::api::call::{Call, refusal_status};

service! {
    "cairn.admin.v1.Mirrors" {
        CreateMirror: unary(create_mirror),
        ProbeMirror: unary(probe_mirror),
        FollowMirror: unary(follow_mirror),
        GetMirror: unary(get_mirror),
        ListMirrors: unary(list_mirrors),
        UpdateMirror: unary(update_mirror),
        RemoveMirrorVolumes: unary(remove_mirror_volumes),
        SyncMirror: unary(sync_mirror),
        TestMirror: unary(test_mirror),
        PromoteMirror: unary(promote_mirror),
        DemoteMirror: unary(demote_mirror),
        DeleteMirror: unary(delete_mirror),
    }
}

const PEER_RESPONSE: &str = "a response of the peer";

fn parse_id(text: &str) -> Result<RequestId, Status> {
    request_id(text).map(RequestId).map_err(refusal_status)
}

fn edits(settings: Option<MirrorSettings>) -> Box<MirrorEdits> {
    Box::new(settings.unwrap_or_default().into())
}

fn volume_ids(state: &State, volumes: Vec<VolumeSelector>) -> Result<Vec<VolumeId>, Refusal> {
    if volumes.len() > MIRROR_MEMBERS_MAX {
        return Err(invalid(format!(
            "at most {MIRROR_MEMBERS_MAX} volumes can be specified per request"
        )));
    }
    volumes
        .into_iter()
        .map(|it| Ok(state.find(&selector(Some(it))?)?.0))
        .collect()
}

fn waiting(what: &str) -> MirrorChange {
    MirrorChange {
        mirror: None,
        waits_for: Some(what.to_string()),
    }
}

impl MirrorCall {
    async fn record(&self) -> Result<mirrors::Mirror, Status> {
        let name = self.name.clone();
        self.call
            .read(move |cluster, _| cluster.state.mirror(&name).cloned())
            .await
    }

    async fn volume_ids(&self, volumes: Vec<VolumeSelector>) -> Result<Vec<VolumeId>, Status> {
        self.call
            .read(move |cluster, _| volume_ids(cluster.state, volumes))
            .await
    }

    async fn describe(&self) -> Result<Mirror, Status> {
        let name = self.name.clone();
        self.call
            .read(move |cluster, access| queries::get(cluster, access, &name))
            .await
    }

    async fn change(&self, command: Command) -> Result<MirrorChange, Status> {
        match self.apply(command).await? {
            Some(what) => Ok(waiting(&what)),
            None => Ok(MirrorChange {
                mirror: Some(self.describe().await?),
                waits_for: None,
            }),
        }
    }

    /// Like [`change`](Self::change), if the peer is the primary. Local refusals come first, because they need no wait.
    async fn change_if_peer_is_primary(
        &self,
        mirror: &mirrors::Mirror,
        request: RequestId,
        command: Command,
    ) -> Result<MirrorChange, Status> {
        self.plan(&command, false).await?;
        let Some(peer) = self.probe(request, &mirror.peer).await? else {
            return Ok(waiting(PEER_RESPONSE));
        };
        mirror.check_peer_id(peer.id).map_err(refusal_status)?;
        // The offer for an expired ticket passes to the new one.
        let has_offer = peer.offer.is_some() && matches!(command, Command::Mirror(MirrorCommand::PromoteMirror(_)));
        if peer.role() != MirrorRole::Primary && !has_offer {
            let message = format!(
                "peer `{0}` is not the primary of mirror `{1}`: see `cairn mirror show {1}` there, or use --force",
                mirror.peer, mirror.name
            );
            return Err(refusal_status(Refusal::new(Code::NotPrimary, message)));
        }
        if matches!(command, Command::Mirror(MirrorCommand::PromoteMirror(_))) && !has_offer {
            self.check_can_follow(MirrorSource::of(&peer).map_err(refusal_status)?)
                .await?;
        }
        self.change(command).await
    }

    /// Refuses a switchover that would fail here only after the peer has stopped taking guests.
    async fn check_can_follow(&self, source: MirrorSource) -> Result<(), Status> {
        let name = self.name.clone();
        self.call
            .read(move |cluster, _| cluster.check_can_follow(&name, &source))
            .await
    }
}

async fn create_mirror(call: Call, request: CreateMirrorRequest) -> Result<Mirror, Status> {
    let target = MirrorCall::new(call, &request.name);
    let id = parse_id(&request.id)?;
    let create = target.call.read(move |cluster, _| {
        let volumes = volume_ids(cluster.state, request.volumes)?;
        let tenant = volumes.first().map(|id| cluster.state.volumes()[id].tenant.clone());
        Ok(command::CreateMirror {
            request: id,
            name: request.name,
            peer: request.peer,
            tenant: request.tenant.or(tenant).unwrap_or_default(),
            volumes,
            edits: edits(request.settings),
            ..Default::default()
        })
    });
    target.apply_or_busy(create.await?.into()).await?;
    target.describe().await
}

async fn probe_mirror(call: Call, request: ProbeMirrorRequest) -> Result<ProbeMirrorResponse, Status> {
    let target = MirrorCall::new(call, &request.name);
    let Some(peer) = target.probe(parse_id(&request.id)?, &request.peer).await? else {
        return Ok(ProbeMirrorResponse {
            waits_for: Some(PEER_RESPONSE.to_string()),
            ..Default::default()
        });
    };
    Ok(ProbeMirrorResponse {
        role: peer.role,
        every_ms: peer.every_ms,
        volumes: peer.volumes.iter().map(|it| FreeText(&it.name).to_line()).collect(),
        size_bytes: peer.volumes.iter().map(|it| it.size_bytes).fold(0, u64::saturating_add),
        waits_for: None,
    })
}

async fn follow_mirror(call: Call, request: FollowMirrorRequest) -> Result<MirrorChange, Status> {
    let target = MirrorCall::new(call, &request.name);
    let mut create = command::CreateMirror {
        request: parse_id(&request.id)?,
        name: request.name,
        peer: request.peer,
        tenant: request.tenant.unwrap_or_default(),
        edits: edits(request.settings),
        source: Some(MirrorSource::default()),
        ..Default::default()
    };
    // A trial without volumes finds the local refusals, which need no wait.
    if target.plan(&create.clone().into(), false).await? != cairn_meta::leader::mirrors::MirrorPlan::Done {
        let Some(peer) = target.probe(create.request, &create.peer).await? else {
            return Ok(waiting(PEER_RESPONSE));
        };
        create.source = Some(MirrorSource::of(&peer).map_err(refusal_status)?);
    }
    target.change(create.into()).await
}

async fn get_mirror(call: Call, request: GetMirrorRequest) -> Result<Mirror, Status> {
    MirrorCall::new(call, &request.name).describe().await
}

async fn list_mirrors(call: Call, request: ListMirrorsRequest) -> Result<ListMirrorsResponse, Status> {
    call.read(move |cluster, access| queries::list(cluster, access, request.after))
        .await
}

async fn update_mirror(call: Call, request: UpdateMirrorRequest) -> Result<Mirror, Status> {
    let target = MirrorCall::new(call, &request.name);
    let update = command::UpdateMirror {
        mirror: target.record().await?.to_ref(),
        edits: edits(request.settings),
        peer: request.peer,
        add: target.volume_ids(request.add).await?,
    };
    target.apply_or_busy(update.into()).await?;
    target.describe().await
}

async fn remove_mirror_volumes(call: Call, request: RemoveMirrorVolumesRequest) -> Result<MirrorChange, Status> {
    let target = MirrorCall::new(call, &request.name);
    let mirror = target.record().await?;
    let remove = command::RemoveMirrorVolumes {
        mirror: mirror.to_ref(),
        request: parse_id(&request.id)?,
        volumes: target.volume_ids(request.volumes).await?,
    };
    target.change(remove.into()).await
}

async fn sync_mirror(call: Call, request: SyncMirrorRequest) -> Result<Mirror, Status> {
    let target = MirrorCall::new(call, &request.name);
    let mirror = target.record().await?.to_ref();
    target.apply_or_busy(command::SyncMirror { mirror }.into()).await?;
    target.describe().await
}

async fn test_mirror(call: Call, request: TestMirrorRequest) -> Result<TestMirrorResponse, Status> {
    let target = MirrorCall::new(call, &request.name);
    let test = command::TestMirror {
        mirror: target.record().await?.to_ref(),
        request: parse_id(&request.id)?,
        suffix: request.suffix.clone(),
        unresponsive: Vec::new(),
    };
    target.plan(&test.clone().into(), false).await?;
    // The response is built right after the command, before a round can replace the point.
    let response = target.call.propose(
        |_, _| Ok(test.into()),
        move |_, cluster| {
            let state = cluster.state;
            let mirror = state.mirror(&request.name)?;
            let point = state.complete_point(mirror)?;
            let names = point
                .layers
                .keys()
                .map(|key| format!("{}{}", state.volumes()[&mirror.members[key]].name, request.suffix));
            let clones = names.filter_map(|name| state.find(&VolumeRef::Name(name)).ok());
            let mut volumes = Vec::from_iter(clones.map(|(id, volume)| to_volume(id, volume)));
            volumes.sort_by(|one, other| one.name.cmp(&other.name));
            Ok(TestMirrorResponse {
                volumes,
                point: Some(queries::to_point(cluster, (point.id, point.taken_ms))),
                skipped: queries::skipped_volumes(state, mirror),
            })
        },
    );
    response.await?.map_err(refusal_status)
}

async fn promote_mirror(call: Call, request: PromoteMirrorRequest) -> Result<MirrorChange, Status> {
    let target = MirrorCall::new(call, &request.name);
    let mirror = target.record().await?;
    let id = parse_id(&request.id)?;
    let promote = command::PromoteMirror {
        mirror: mirror.to_ref(),
        request: id,
        epoch: request.epoch,
        force: request.force,
    };
    let opens_ticket = mirror.role == mirrors::MirrorRole::Follower
        && mirror.ticket.is_none()
        && mirror.offer.is_none_or(|it| it.is_taken);
    match opens_ticket && !request.force {
        true => target.change_if_peer_is_primary(&mirror, id, promote.into()).await,
        false => target.change(promote.into()).await,
    }
}

async fn demote_mirror(call: Call, request: DemoteMirrorRequest) -> Result<MirrorChange, Status> {
    let target = MirrorCall::new(call, &request.name);
    let mirror = target.record().await?;
    let id = parse_id(&request.id)?;
    let demote = command::DemoteMirror {
        mirror: mirror.to_ref(),
        request: id,
        epoch: request.epoch,
    };
    match mirror.role != mirrors::MirrorRole::Follower && !request.force {
        true => target.change_if_peer_is_primary(&mirror, id, demote.into()).await,
        false => target.change(demote.into()).await,
    }
}

async fn delete_mirror(call: Call, request: DeleteMirrorRequest) -> Result<MirrorChange, Status> {
    let target = MirrorCall::new(call, &request.name);
    let before = target.describe().await?;
    let mirror = mirrors::MirrorRef {
        name: request.name,
        id: before.id,
    };
    Ok(match target.apply(command::DeleteMirror { mirror }.into()).await? {
        Some(what) => waiting(&what),
        None => MirrorChange {
            mirror: Some(before),
            waits_for: None,
        },
    })
}
