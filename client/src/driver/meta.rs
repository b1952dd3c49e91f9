//! Executes the driver's requests to the metadata servers on the tokio runtime, and returns the results through the
//! driver's mailbox.

mod guest_io;
mod recovery;
pub(crate) mod snapshots;
mod tasks;
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub(super) mod testing;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cairn_api::{ClientError, Code, MetaClient, admin, internal};
use cairn_proto::capability::Capability;
use cairn_proto::card::DeviceCard;
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::codec::Reader;
use cairn_proto::guests::{Claim, Ruling};
use cairn_proto::guests::{ClaimKind, ClaimTerms, Guest, Verdict};
use cairn_proto::ids::ClaimNumber;
use cairn_proto::ids::{
    ClientId, ClusterId, CommitSeq, DeviceId, Generation, GroupIndex, GuestTurn, Layer, Revision, VolumeId,
};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::limits::GUEST_MESSAGE_BYTES_MAX;

use cairn_proto::tasks::TaskResponse;
use cairn_proto::units::ByteSize;
use tokio::sync::{Semaphore, mpsc};

pub(super) use self::tasks::watch;
use super::frontends::FrontendId;
use super::limits::{
    ADDRESSES_MAX, ATTACH_TRIES, CLAIM_DEADLINE, DESCRIBE_DEADLINE, LISTED_VOLUMES_MAX, META_CONCURRENCY_MAX,
    META_QUEUE_MAX, REPORTED_MEMBERS_MAX,
};
use super::mailbox::{Command, Mailbox};
use super::snapshots::BasesRequest;
use super::unlock::Unlocker;
use super::volumes::CancelToken;
use crate::core::api::{
    Advice, AttachmentReport, ChangeOutcome, ConfigChange, ConnId, DeviceEntry, DiskKind, ErrorReport, Grant,
    GroupConfig, GroupStatus, HeldVolume, MemberRole, MemberStatus, MetaCall, MetaError, MetaReply, MetaRequest,
    MetaResponse, SizedDescriptor, VolumeDescription, WaitReport,
};
use crate::keys::{Keks, get_volume};
use crate::volume::crypt::{Draft, Encryption};

/// The reason why a volume or snapshot can't be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OpenError {
    /// No volume or snapshot has the given name.
    #[error("{}", not_found(.0))]
    NotFound(String),
    /// The metadata servers are unreachable.
    #[error("the metadata servers can't be reached: {0}")]
    Unreachable(String),
    /// The metadata servers refused the request, or sent a response that this client can't interpret.
    #[error("{0}")]
    Refused(String),
    /// The volume is encrypted, and its key-encryption key is missing or wrong.
    #[error("{0}")]
    KeyUnavailable(String),
    /// Changed blocks can't be listed since the requested bookmark (the marker left by a deleted snapshot), because the
    /// disk does not descend from it. A full backup is needed. Holds the error message.
    #[error("{0}")]
    MarkUnusable(String),
    /// The volume follows the mirror with the given name, so its current contents may be incomplete.
    #[error("{} (is-follower)", cairn_api::names::follower_message(&.0.name, .1))]
    IsFollower(Box<VolumeDescription>, String),
    /// The export's old process still serves this volume, and has not yet handed it over.
    #[error("the old export process has not yet handed this volume over to the new one")]
    Withheld,
    /// Too many volumes are open in this process.
    #[error("too many volumes are open in this process: close some, or start another process")]
    TooMany,
    /// The client is shutting down.
    #[error("the client is shutting down")]
    Shutdown,
}

fn not_found(name: &str) -> String {
    match name.contains('@') {
        true => format!("snapshot `{name}` not found: see `cairn snapshot list`"),
        false => format!("volume `{name}` not found: see `cairn volume list`"),
    }
}

impl From<MetaError> for OpenError {
    fn from(error: MetaError) -> OpenError {
        match error {
            MetaError::Recovering(why) | MetaError::Unreachable(why) => OpenError::Unreachable(why),
            MetaError::KeyUnavailable(why) => OpenError::KeyUnavailable(why),
            MetaError::Superseded(_) => OpenError::Refused(error.to_string()),
            MetaError::NotFound(why) | MetaError::UnknownKey(why) | MetaError::Refused(why) => OpenError::Refused(why),
        }
    }
}

/// A request that the driver thread hands to the tokio runtime, usually a call to the metadata servers.
#[derive(Debug)]
pub(super) enum Job {
    /// Look up a volume or snapshot by name.
    Describe {
        ticket: usize,
        name: String,
        deadline: Duration,
    },
    /// Look up a volume by id.
    DescribeId {
        ticket: usize,
        id: VolumeId,
        only_live: bool,
    },
    /// List all volumes and snapshots.
    Catalogue { ticket: usize },
    /// Look up a snapshot by id. The result has the same form as for [`Job::Describe`].
    DescribeSnapshot {
        ticket: usize,
        name: String,
        disk: super::volumes::DiskId,
    },
    /// Obtain the key of an encrypted volume. The result has the same form as for [`Job::Describe`].
    Unlock { ticket: usize, volume: VolumeDescription },
    /// Execute a metadata request of the client core. The `Draft` is a newly generated encryption key to propose,
    /// present if the volume is encrypted and this client has no committed key for it yet. The token cancels a request
    /// that is no longer wanted.
    Core(MetaRequest, Option<Arc<Draft>>, CancelToken),
    /// List the snapshots and bookmarks (markers left by deleted snapshots) relative to which a disk can report changed
    /// blocks.
    Bases(BasesRequest),
    /// Report the snapshots that this client has open.
    OpenSnapshots(Vec<(VolumeId, Layer)>),
    /// Ask the metadata servers to decide whether the VM or tool named in the `Claim` may use this volume.
    Claim(VolumeId, Claim, ClaimTerms),
    /// Predicts the verdict on a claim of a guest that is still connecting. The result is [`Command::Admission`].
    Admission {
        requester: FrontendId,
        volume: VolumeId,
        guest: Guest,
        terms: ClaimTerms,
    },
    /// Resolve the host names among a device's addresses. Not a metadata request, but can be just as slow.
    Resolve { conn: ConnId, addresses: Vec<String> },
    /// Switch to the metadata servers created by a recovery of lost metadata, after a device has presented this signed
    /// statement of the recovery.
    AdoptIncarnation(IncarnationCard),
    /// Report the status of attached volumes.
    Report(Vec<AttachmentReport>),
    /// Send the metadata servers one checksum over the status reports of all healthy volumes, instead of repeating
    /// these unchanged reports.
    Digest(u64),
    /// Report guests whose I/O is stalled.
    Waits(Vec<WaitReport>),
    /// Report the failing network paths to devices.
    Paths(Box<internal::ReportPathsRequest>),
    /// Report errors that guests have received.
    Errors(Vec<ErrorReport>),
    /// Report the load of volumes.
    Load(Vec<internal::VolumeSample>),
    /// Respond to a task of the metadata leader.
    TaskResponse(TaskResponse),
}

/// Number of independent queues for metadata requests and host name lookups, which keep slow requests from blocking
/// others. While the metadata servers are down, each volume has several requests waiting for their timeout, but host
/// names must still be resolved and open volumes must still accept connections. Likewise, an unresponsive key service
/// must delay only the volumes that need it.
const LANES: usize = 6;

impl Job {
    fn lane(&self) -> usize {
        match self {
            Job::Describe { deadline, .. } if *deadline < DESCRIBE_DEADLINE => 4,
            // Guests may be waiting for this response, so keep it out of lanes with long timeouts.
            Job::TaskResponse(_) => 4,
            Job::AdoptIncarnation(_) | Job::OpenSnapshots(_) | Job::Load(_) | Job::Paths(_) | Job::Resolve { .. } => 0,
            Job::Describe { .. } | Job::DescribeId { .. } | Job::DescribeSnapshot { .. } | Job::Bases(_) => 1,
            Job::Catalogue { .. } | Job::Core(..) | Job::Claim(..) | Job::Admission { .. } => 2,
            Job::Report(_) | Job::Digest(_) => 2,
            // These reports must get through while requests for attachments fill their lane.
            Job::Waits(_) | Job::Errors(_) => 5,
            Job::Unlock { .. } => 3,
        }
    }
}

/// The sending ends of the queues through which the driver thread hands metadata requests to the tokio runtime. There
/// is one queue (lane) per class of request, so that slow requests don't block others.
pub(super) struct JobSenders([mpsc::Sender<Job>; LANES]);

/// The receiving ends of the driver's queues of metadata requests, read on the tokio runtime. There is one queue (lane)
/// per class of request.
pub(super) type JobReceivers = [mpsc::Receiver<Job>; LANES];

/// Creates the driver's bounded queues of metadata requests. There is one queue (lane) per class of request, so that
/// slow requests don't block others.
pub(super) fn lanes() -> (JobSenders, JobReceivers) {
    let [a, b, c, d, e, f] = [(); LANES].map(|()| mpsc::channel(META_QUEUE_MAX));
    (
        JobSenders([a.0, b.0, c.0, d.0, e.0, f.0]),
        [a.1, b.1, c.1, d.1, e.1, f.1],
    )
}

impl JobSenders {
    /// Enqueues `job` in the queue for its class of request. Fails if that queue is full or the client is shutting
    /// down.
    pub(super) fn put(&self, job: Job) -> Result<(), MetaError> {
        self.0[job.lane()].try_send(job).map_err(|error| {
            MetaError::Unreachable(match error {
                mpsc::error::TrySendError::Full(_) => {
                    format!("the queue of metadata requests is full ({META_QUEUE_MAX} pending)")
                }
                mpsc::error::TrySendError::Closed(_) => "the client is shutting down".to_string(),
            })
        })
    }
}

/// The identity and keys with which one driver thread calls the metadata servers.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    pub(super) cluster: ClusterId,
    pub(super) client: ClientId,
    /// Human-readable description of this client, shown to operators.
    pub(super) description: String,
    /// The description without the number of the thread.
    pub(super) process_name: String,
    /// Id of the storage node on which this client runs, if it is a background client that repairs volumes;
    /// otherwise 0.
    pub(super) node_id: u64,
    /// Whether the client is an administrative command rather than a server of guests.
    pub(super) is_command: bool,
    pub(super) keys: Keks,
    /// Whether the last status report was answered by servers of another cluster.
    pub(super) is_wrong_cluster: Arc<AtomicBool>,
}

impl Identity {
    fn unlocker<'a>(&'a self, meta: &'a MetaClient) -> Unlocker<'a> {
        Unlocker {
            meta,
            keys: &self.keys,
            cluster: self.cluster,
            client: self.client,
        }
    }
}

/// Semaphores that limit the number of concurrent metadata requests, one for each class of request. Shared by all
/// threads of a client.
pub(super) type Permits = [Arc<Semaphore>; LANES];

pub(super) fn permits() -> Permits {
    [(); LANES].map(|()| Arc::new(Semaphore::new(META_CONCURRENCY_MAX)))
}

/// Spawns the tokio tasks that execute a driver thread's jobs until that thread exits.
pub(super) fn spawn_job_runners(
    meta: &MetaClient,
    identity: Identity,
    jobs: JobReceivers,
    permits: Permits,
    mailbox: &Arc<Mailbox>,
) {
    let identity = Arc::new(identity);
    for (lane, permits) in jobs.into_iter().zip(permits) {
        let answering = run_lane(meta.clone(), identity.clone(), lane, permits, mailbox.clone());
        tokio::spawn(answering);
    }
}

async fn run_lane(
    client: MetaClient,
    identity: Arc<Identity>,
    mut jobs: mpsc::Receiver<Job>,
    permits: Arc<Semaphore>,
    mailbox: Arc<Mailbox>,
) {
    while let Some(job) = jobs.recv().await {
        let Ok(permit) = permits.clone().acquire_owned().await else {
            return;
        };
        let client = client.clone();
        let identity = identity.clone();
        let mailbox = mailbox.clone();
        tokio::spawn(async move {
            let command = run_job(client.clone(), &identity, job).await;
            if let Some(card) = client
                .incarnation()
                .filter(|_| !matches!(command, Command::Resolved { .. }))
            {
                mailbox.send(Command::Incarnation(card));
            }
            mailbox.send(command);
            drop(permit);
        });
    }
}

async fn run_job(client: MetaClient, identity: &Identity, job: Job) -> Command {
    let unlocker = identity.unlocker(&client);
    match job {
        Job::Unlock { ticket, volume } => Command::Described {
            ticket,
            result: snapshots::unlock(&unlocker, volume).await,
        },
        Job::Describe { ticket, name, deadline } => {
            let response = describe(&client.with_deadline(deadline), &name, identity).await;
            Command::Described {
                ticket,
                result: response,
            }
        }
        Job::DescribeId { ticket, id, only_live } => {
            let response =
                describe_for_frontend(&client.with_deadline(DESCRIBE_DEADLINE), id, only_live, identity).await;
            Command::Described {
                ticket,
                result: response,
            }
        }
        Job::DescribeSnapshot { ticket, name, disk } => {
            let client = client.with_deadline(DESCRIBE_DEADLINE);
            let response = snapshots::describe(&client, &name, snapshots::select_id(disk)).await;
            Command::Described {
                ticket,
                result: response,
            }
        }
        Job::Catalogue { ticket } => Command::Catalogue {
            ticket,
            result: catalogue(&client).await,
        },
        Job::Core(core_request, draft, wanted) => {
            let result = execute_call(&client, identity, &core_request, draft.is_some(), &wanted).await;
            let key = match (draft, &result) {
                (Some(draft), Ok(reply)) => unlocker.key_for(core_request.id, draft, reply).await,
                _ => Ok(None),
            };
            let (result, key) = match (result, key) {
                (Ok(reply), Ok(Some(key))) => {
                    match recovery::describe_key(&client, identity, core_request.id, reply).await {
                        Ok(reply) => (Ok(reply), Ok(Some(key))),
                        // Keep the draft instead of using the key: a metadata recovery may lose a key that no device
                        // has.
                        Err(error) => (Err(error), Ok(None)),
                    }
                }
                other => other,
            };
            let request = core_request.request;
            let response = |result| MetaResponse { request, result };
            match key {
                Ok(None) => Command::Meta(response(result)),
                Ok(Some(key)) => Command::MetaWithKey(response(result), core_request.volume, key),
                Err(error) => Command::Meta(response(Err(error))),
            }
        }
        Job::Bases(BasesRequest {
            disk,
            requester,
            timeout,
        }) => Command::Bases(requester, snapshots::bases(&client.with_deadline(timeout), disk).await),
        Job::OpenSnapshots(open) => {
            snapshots::report(client, identity, &open).await;
            Command::OpenSnapshotsReported
        }
        Job::AdoptIncarnation(card) => {
            client.observe_incarnation(card.clone());
            Command::Incarnation(card)
        }
        Job::Report(reports) => {
            let response = report(&client, identity, &reports, None).await;
            Command::Advice(response.advice.iter().map(Advice::from).collect())
        }
        Job::Digest(sum) => Command::Digest(report(&client, identity, &[], Some(sum)).await.digest),
        Job::Paths(report) => report_paths(client, identity, *report).await,
        Job::Waits(waits) => guest_io::report(&client, identity, &waits, &[]).await,
        // A command or a backup job is no guest, and reports its own failure.
        Job::Errors(errors) if identity.is_command => {
            Command::ErrorsReported(errors.iter().map(|report| report.number).collect())
        }
        Job::Errors(errors) => guest_io::report(&client, identity, &[], &errors).await,
        Job::Load(samples) => super::load::report(client, &samples).await,
        Job::TaskResponse(response) => tasks::respond(client, response).await,
        Job::Claim(id, request, terms) => Command::Ruling(id, claim(client, identity, id, request, terms).await),
        Job::Admission {
            requester,
            volume,
            guest,
            terms,
        } => Command::Admission(requester, check_admission(client, identity, volume, guest, terms).await),
        Job::Resolve { conn, addresses } => Command::Resolved {
            conn,
            addresses: resolve(&addresses).await,
        },
    }
}

async fn check_admission(
    client: MetaClient,
    identity: &Identity,
    id: VolumeId,
    guest: Guest,
    mut terms: ClaimTerms,
) -> Result<Verdict, MetaError> {
    terms.is_connecting = true;
    // A query is outside the sequence of this client's claims, so it takes a number that no grant has.
    let number = ClaimNumber(u64::MAX);
    let query = Claim {
        run: identity.client,
        number,
        guest,
        kind: ClaimKind::Query,
        turn: GuestTurn(0),
        holds: false,
        known_since: number,
        rings: None,
        may_wait: false,
    };
    Ok(claim(client, identity, id, query, terms).await?.verdict)
}

async fn claim(
    client: MetaClient,
    identity: &Identity,
    id: VolumeId,
    mut claim: Claim,
    terms: ClaimTerms,
) -> Result<Ruling, MetaError> {
    let description = &mut claim.guest.description;
    *description = format!("{description} at {}", identity.description);
    while description.len() > GUEST_MESSAGE_BYTES_MAX {
        description.pop();
    }
    let by = Some(admin::volume_selector::By::Id(id.0));
    let request = internal::ClaimVolumeRequest::of(Some(admin::VolumeSelector { by }), claim, terms);
    let response = client.with_deadline(CLAIM_DEADLINE).claim_volume(request).await;
    response
        .map_err(failed)?
        .to_ruling()
        .ok_or_else(|| malformed("verdict"))
}

/// Sends volume status reports to the metadata servers. On failure, returns an empty response; the next report follows
/// soon.
async fn report(
    client: &MetaClient,
    identity: &Identity,
    reports: &[AttachmentReport],
    digest: Option<u64>,
) -> internal::ReportAttachmentsResponse {
    let reports = reports
        .iter()
        .map(|report| report.to_message(identity.node_id))
        .collect();
    let response = client
        .report_attachments(internal::ReportAttachmentsRequest {
            reports,
            digest: digest.map(|sum| internal::ReportDigest {
                client_id: identity.client.0.to_vec(),
                sum,
            }),
            ..Default::default()
        })
        .await;
    recovery::note_cluster(identity, response.as_ref().err());
    match response {
        Ok(response) => {
            // Track the current servers, because those known at startup may all be replaced over time.
            client.set_endpoints(response.members.clone());
            response
        }
        Err(error) => {
            tracing::debug!(%error, "can't report volume status to the metadata servers");
            Default::default()
        }
    }
}

/// Reports the failing paths to devices. Errors are only logged: the report is repeated, and the leader expires it.
async fn report_paths(client: MetaClient, identity: &Identity, mut report: internal::ReportPathsRequest) -> Command {
    report.name.clone_from(&identity.process_name);
    report.node_id = identity.node_id;
    // The deadline is shorter than the interval of reports, so that they never pile up in front of host name lookups.
    let client = client.with_deadline(crate::paths::limits::REPORT_INTERVAL_MIN);
    if let Err(error) = client.report_paths(report).await {
        tracing::debug!(%error, "can't report network paths to the metadata servers");
    }
    Command::Advice(Vec::new())
}

impl From<&internal::AttachmentAdvice> for Advice {
    fn from(advice: &internal::AttachmentAdvice) -> Advice {
        Advice {
            id: VolumeId(advice.volume_id),
            should_release: advice.give_way,
            should_release_when_done: advice.release_when_done,
            generation: Generation::new(advice.generation).unwrap_or_default(),
            should_refresh: !advice.look.is_empty(),
            recovering: advice.recovering,
            revision: Revision(advice.revision),
            ended_waits: (advice.ended_waits.iter())
                .filter_map(|(index, number)| Some((GroupIndex(u8::try_from(*index).ok()?), *number)))
                .collect(),
        }
    }
}

impl AttachmentReport {
    /// Converts the report to its message in the metadata API. `node_id` is the node on which the client runs, and is
    /// used only if it is a repair worker.
    pub fn to_message(&self, node_id: u64) -> internal::AttachmentReport {
        let sum = |count: fn(&GroupStatus) -> u64| self.groups.iter().map(count).sum();
        internal::AttachmentReport {
            volume_id: self.id.0,
            generation: self.generation.get(),
            repair_worker: self.is_repair_worker,
            serves_initiators: self.serves_initiators,
            groups: self
                .groups
                .iter()
                .zip(&self.compared_percents)
                .map(wire_group)
                .collect(),
            flattened_bytes: self.flattened_bytes,
            failed_flatten_passes: self.failed_flatten_passes,
            mark: self.mark,
            revision: self.revision.0,
            damaged_blocks: sum(|group| group.damage_found),
            repaired_blocks: sum(|group| group.damage_repaired),
            node_id: if self.is_repair_worker { node_id } else { 0 },
        }
    }
}

fn wire_group((group, compared_percent): (&GroupStatus, &u8)) -> internal::GroupReport {
    let role = |role: MemberRole| match role {
        MemberRole::InSync => internal::MemberRole::InSync,
        MemberRole::Joining => internal::MemberRole::Joining,
        MemberRole::Stale => internal::MemberRole::Stale,
    };
    // Sort in-sync members first, so that truncation drops the least important ones.
    let mut members: Vec<&MemberStatus> = group.members.iter().collect();
    members.sort_by_key(|member| member.role);
    members.truncate(REPORTED_MEMBERS_MAX);
    let member = |member: &MemberStatus| internal::MemberReport {
        device: Some(member.device.into()),
        role: role(member.role).into(),
        connected: member.connected,
        complete: member.complete,
        lacking_blocks: member.lacking_blocks,
        copied_blocks: member.copied_blocks,
        comparing: member.comparing,
        refuses: member.refuses,
        throttled: member.is_throttled,
    };
    internal::GroupReport {
        index: group.group.0.into(),
        epoch: group.epoch.0,
        compared_percent: (*compared_percent).into(),
        phase: admin::GroupPhase::from(group.phase).into(),
        members: members.into_iter().map(member).collect(),
        wait: group.wait.as_ref().map(Into::into),
    }
}

/// Fetches the description of the volume `id`.
pub(crate) async fn describe_id(client: &MetaClient, id: VolumeId) -> Result<VolumeDescription, MetaError> {
    description(&get_volume(client, id).await.map_err(failed)?)
}

/// Builds a volume's description for a guest, with the size from before any running import. The guest waits for the
/// import, which may be rolled back, so it must not see the growth.
fn description_for_guest(mut volume: admin::Volume) -> Result<VolumeDescription, MetaError> {
    volume.size_bytes = volume.size_before_import.unwrap_or(volume.size_bytes);
    description(&volume)
}

/// Refuses to open a follower's volume, unless this client runs the mirror's round. The metadata servers would refuse
/// only the first I/O, when a VM has already started.
fn check_not_follower(volume: &admin::Volume, identity: &Identity) -> Result<(), OpenError> {
    match volume.follower && volume.round_client_id() != identity.client.to_string() {
        true => Err(OpenError::IsFollower(
            Box::new(description(volume)?),
            volume.mirror().to_string(),
        )),
        false => Ok(()),
    }
}

async fn describe_for_frontend(
    client: &MetaClient,
    id: VolumeId,
    only_live: bool,
    identity: &Identity,
) -> Result<VolumeDescription, OpenError> {
    let not_found = || OpenError::NotFound(format!("with id {id}"));
    let volume = get_volume(client, id).await.map_err(|error| match failed(error) {
        MetaError::NotFound(_) => not_found(),
        other => other.into(),
    })?;
    if only_live && volume.trashed_unix_ms.is_some() {
        return Err(not_found());
    }
    // A guest that already had the volume gets I/O errors from its next claim instead.
    if only_live {
        check_not_follower(&volume, identity)?;
    }
    Ok(description_for_guest(volume)?)
}

async fn describe(client: &MetaClient, name: &str, identity: &Identity) -> Result<VolumeDescription, OpenError> {
    if name.contains('@') {
        return snapshots::describe(client, name, snapshots::select_name(name)).await;
    }
    let by = admin::volume_selector::By::Name(name.to_string());
    let volume = Some(admin::VolumeSelector { by: Some(by) });
    let response = client.get_volume(volume.into()).await;
    let volume = response.map_err(|error| match error.code {
        Code::VolumeNotFound | Code::InvalidName => OpenError::NotFound(name.to_string()),
        _ => OpenError::from(failed(error)),
    })?;
    check_not_follower(&volume, identity)?;
    Ok(if identity.is_command {
        description(&volume)
    } else {
        description_for_guest(volume)
    }?)
}

async fn catalogue(client: &MetaClient) -> Result<Vec<(String, VolumeId)>, MetaError> {
    let mut names: Vec<(String, VolumeId)> = Vec::new();
    loop {
        let after = names.last().map(|(name, _)| name.clone()).unwrap_or_default();
        let page = client
            .list_volumes(admin::ListVolumesRequest {
                after,
                ..Default::default()
            })
            .await
            .map_err(failed)?;
        let more = page.more && !page.volumes.is_empty() && names.len() <= LISTED_VOLUMES_MAX;
        names.extend(
            page.volumes
                .into_iter()
                .map(|volume| (volume.name, VolumeId(volume.id))),
        );
        if !more {
            names.extend(snapshots::catalogue(client).await?);
            return Ok(names);
        }
    }
}

async fn execute_call(
    client: &MetaClient,
    identity: &Identity,
    request: &MetaRequest,
    has_draft: bool,
    wanted: &CancelToken,
) -> Result<MetaReply, MetaError> {
    let by = Some(admin::volume_selector::By::Id(request.id.0));
    let volume = Some(admin::VolumeSelector { by });
    match &request.call {
        MetaCall::Attach
        | MetaCall::AttachFor(..)
        | MetaCall::AttachFree
        | MetaCall::Renew
        | MetaCall::AttachForRepair => attach(client, identity, volume, &request.call, has_draft, wanted).await,
        MetaCall::Detach {
            generation,
            replicas_equal,
            revision,
            table_revision,
            next_write,
        } => {
            let generation = generation.get();
            let replicas_equal = *replicas_equal;
            client
                .detach(internal::DetachRequest {
                    volume,
                    generation,
                    replicas_equal,
                    revision: revision.0,
                    table_revision: table_revision.map(|table_revision| table_revision.0),
                    next_write: next_write.map(|seq| seq.get()),
                })
                .await
                .map_err(failed)?;
            Ok(MetaReply::Detached)
        }
        MetaCall::Amend { generation, amendment } => {
            tasks::amend(client, volume, *generation, amendment).await?;
            refresh(client, identity, request.id).await
        }
        MetaCall::Refresh => refresh(client, identity, request.id).await,
        MetaCall::ReportHolder(holding) => recovery::report_holding(client, identity, holding).await,
        MetaCall::Sources { snapshot, with_keys } => {
            snapshots::sources(&identity.unlocker(client), (request.id, *snapshot), *with_keys).await
        }
        MetaCall::Probe => {
            let request = internal::GetGroupsRequest {
                volume,
                probe: true,
                ..Default::default()
            };
            let response = client.get_groups(request).await.map_err(failed)?;
            Ok(MetaReply::Probed(held(identity, response)?))
        }
        MetaCall::Configure { generation, changes } => configure(client, volume, *generation, changes).await,
    }
}

async fn refresh(client: &MetaClient, identity: &Identity, id: VolumeId) -> Result<MetaReply, MetaError> {
    let volume = crate::keys::by_id(id);
    let response = client
        .get_groups(internal::GetGroupsRequest {
            client_id: identity.client.0.to_vec(),
            volume,
            ..Default::default()
        })
        .await
        .map_err(failed)?;
    let room = response.room().map(tasks::room).collect();
    let volume = response.volume.unwrap_or_default();
    recovery::adopt_incarnation(client, &response.incarnation);
    let descriptor = (!response.descriptor.is_empty())
        .then(|| recovery::descriptor(&response.descriptor))
        .transpose()?;
    let revision = descriptor.as_ref().map(|it| it.revision());
    let mut lineage = Box::new(tasks::lineage(&volume, response.views, revision)?);
    lineage.room = room;
    Ok(MetaReply::Refreshed {
        lineage,
        descriptor,
        capability: (!response.capability.is_empty())
            .then(|| capability(&response.capability))
            .transpose()?,
        size: ByteSize(volume.size_bytes),
        generation: Generation::new(volume.generation).ok_or_else(|| malformed("generation"))?,
        groups: group_configs(response.groups)?,
        devices: devices(&response.devices)?,
    })
}

/// Requests exclusive write access to a volume. Unless the request is for a repair, access is taken by force: the
/// previous writer may have died, and a migration's target takes over from a live one. Generation numbers, not the
/// order of requests, prevent concurrent writers.
///
/// The request is conditional on the generation number that was just read. So a delayed request of a dead process can't
/// displace a client that has attached since, and a duplicated request is granted only once.
async fn attach(
    client: &MetaClient,
    identity: &Identity,
    volume: Option<admin::VolumeSelector>,
    call: &MetaCall,
    has_draft: bool,
    wanted: &CancelToken,
) -> Result<MetaReply, MetaError> {
    let repair_worker = *call == MetaCall::AttachForRepair;
    for _ in 0..ATTACH_TRIES {
        let seen = client.get_volume(volume.clone().into()).await;
        let seen = seen.map_err(failed)?;
        let generation = Generation::new(seen.generation).ok_or_else(|| malformed("generation"))?;
        // Check only after reading the generation: a grant to any later request then makes `after` stale.
        if wanted.is_cancelled() {
            return Err(MetaError::Unreachable("the metadata request was cancelled".to_string()));
        }
        if !call.may_attach(identity.client, guest_of(&seen)) {
            return Err(MetaError::Superseded(generation));
        }
        if !has_draft && !repair_worker {
            recovery::check_key(&seen)?;
        }
        let request = internal::AttachRequest {
            volume: volume.clone(),
            client_id: identity.client.0.to_vec(),
            address: identity.description.clone(),
            force: !repair_worker,
            repair_worker,
            after: Some(seen.generation),
            guest_turn: call.turn().map(|turn| turn.0),
            device_guest_id: call.device().map(|name| name.0.to_vec()),
            process: super::own_process(),
            command: identity.is_command,
        };
        match client.attach(request).await {
            Ok(response) => {
                recovery::adopt_incarnation(client, &response.incarnation);
                return attached(identity, response);
            }
            // Another client attached first, or an earlier request of this client was granted after all.
            Err(error) if error.code == Code::StaleGeneration => {}
            Err(error) if error.code == Code::LostDisk => return Err(MetaError::Superseded(generation)),
            Err(error) => return Err(failed(error)),
        }
    }
    Err(MetaError::Unreachable(
        "can't attach the volume, because other clients keep attaching it at the same time".to_string(),
    ))
}

/// Returns the client that has `volume` attached for writing. A client that has attached it only for repair is ignored,
/// because it yields to any VM.
fn guest_of(volume: &admin::Volume) -> Option<ClientId> {
    let holder = volume.attachment.as_ref().filter(|holder| !holder.repair_worker)?;
    Some(holder.client_id.parse().unwrap_or_default())
}

/// Extracts the information needed to read a volume while another client keeps write access. Returns `None` if the
/// volume is not attached, or is attached by this client or only for repair, because this client can then attach it
/// without displacing a VM.
fn held(identity: &Identity, response: internal::GetGroupsResponse) -> Result<Option<HeldVolume>, MetaError> {
    let volume = response.volume.unwrap_or_default();
    let is_other =
        |holder: &admin::Attachment| !holder.repair_worker && holder.client_id != identity.client.to_string();
    let Some(holder) = volume.attachment.clone().filter(is_other) else {
        return Ok(None);
    };
    if response.read_capability.is_empty() {
        // The credential may not probe. The attach request that follows is refused with a proper error message.
        return Ok(None);
    }
    Ok(Some(HeldVolume {
        head: Layer(volume.layer),
        quorums: tasks::quorums(&volume)?,
        generation: Generation::new(holder.generation).ok_or_else(|| malformed("generation"))?,
        capability: capability(&response.read_capability)?,
        groups: group_configs(response.groups)?,
        devices: devices(&response.devices)?,
    }))
}

async fn configure(
    client: &MetaClient,
    volume: Option<admin::VolumeSelector>,
    generation: Generation,
    changes: &[ConfigChange],
) -> Result<MetaReply, MetaError> {
    let ids = |devices: &[DeviceId]| devices.iter().copied().map(internal::DeviceId::from).collect();
    let change = |change: &ConfigChange| internal::GroupChange {
        index: change.group.0.into(),
        epoch: change.epoch.0,
        in_sync: ids(&change.in_sync),
        joining: ids(&change.joining),
        cause: String::new(),
    };
    let request = internal::ConfigureGroupsRequest {
        volume,
        generation: generation.get(),
        changes: changes.iter().map(change).collect(),
    };
    let response = client
        .configure_groups(request)
        .await
        .map_err(|error| match error.code {
            Code::StaleGeneration => MetaError::Superseded(generation.next().unwrap_or(generation)),
            _ => failed(error),
        })?;
    if response.outcomes.len() != changes.len() {
        return Err(malformed("list of outcomes"));
    }
    let outcome = |outcome: internal::GroupOutcome| {
        let config = group_config(&outcome.config.ok_or_else(|| malformed("configuration"))?)?;
        Ok(match outcome.code.is_empty() {
            true => ChangeOutcome::Committed(config),
            false => ChangeOutcome::Refused {
                config,
                reason: outcome.message,
            },
        })
    };
    let outcomes = response.outcomes.into_iter().map(outcome).collect::<Result<_, _>>()?;
    Ok(MetaReply::Configured(outcomes))
}

fn attached(identity: &Identity, response: internal::AttachResponse) -> Result<MetaReply, MetaError> {
    if response.cluster_id != identity.cluster.0 {
        return Err(MetaError::Unreachable(
            "the metadata servers belong to a different cluster".to_string(),
        ));
    }
    let generation = Generation::new(response.generation).ok_or_else(|| malformed("generation"))?;
    let volume = response.volume.ok_or_else(|| malformed("volume"))?;
    let descriptor = recovery::descriptor(&response.descriptor)?;
    Ok(MetaReply::Attached {
        lineage: tasks::lineage(&volume, response.views, Some(descriptor.revision()))?.into(),
        descriptor: SizedDescriptor {
            descriptor,
            size: ByteSize(volume.size_bytes),
        },
        grant: Grant {
            generation,
            capability: capability(&response.capability)?,
        },
        groups: group_configs(response.groups)?,
        devices: devices(&response.devices)?,
    })
}

fn capability(bytes: &[u8]) -> Result<Capability, MetaError> {
    let mut reader = Reader::new(bytes);
    Capability::decode(&mut reader)
        .and_then(|capability| reader.finish().map(|()| capability))
        .map_err(|_| malformed("capability"))
}

/// Converts group configurations, sorted by group index. Fails if an index is missing.
fn group_configs(mut groups: Vec<internal::GroupConfig>) -> Result<Vec<GroupConfig>, MetaError> {
    groups.sort_by_key(|group| group.index);
    if groups
        .iter()
        .enumerate()
        .any(|(index, group)| group.index as usize != index)
    {
        return Err(malformed("list of groups"));
    }
    groups.iter().map(group_config).collect()
}

fn group_config(group: &internal::GroupConfig) -> Result<GroupConfig, MetaError> {
    group.to_config().map_err(|_| malformed("group"))
}

fn devices(devices: &[internal::DeviceRoute]) -> Result<Vec<DeviceEntry>, MetaError> {
    let entry = |device: &internal::DeviceRoute| {
        let id = device_id(device.id.as_ref().ok_or_else(|| malformed("device"))?)?;
        cairn_wire::device_names::register(id.uuid, &device.name);
        Ok(DeviceEntry {
            device: id,
            addresses: device.addresses.iter().take(ADDRESSES_MAX).cloned().collect(),
            keys: device
                .keys
                .iter()
                .filter_map(|key| Fingerprint::from_slice(key))
                .collect(),
            card: DeviceCard::decode(&mut Reader::new(&device.card)).ok().map(Arc::new),
            known_commit: CommitSeq(device.known_commit),
            stored_commit: CommitSeq(device.stored_commit),
        })
    };
    devices.iter().map(entry).collect()
}

fn device_id(id: &internal::DeviceId) -> Result<DeviceId, MetaError> {
    DeviceId::try_from(id).map_err(|_| malformed("device"))
}

fn description(volume: &admin::Volume) -> Result<VolumeDescription, MetaError> {
    Ok(VolumeDescription {
        id: VolumeId(volume.id),
        serial: volume.serial.parse().map_err(|_| malformed("serial number"))?,
        name: volume.name.clone(),
        size: ByteSize(volume.size_bytes),
        layout: Layout::new(volume.first_groups, volume.group_bytes).ok_or_else(|| malformed("layout"))?,
        replicas: tasks::replica_count(volume.replicas)?,
        quorums: tasks::quorums(volume)?,
        layer: Layer(volume.layer),
        kind: if volume.origin.is_some() {
            DiskKind::Clone
        } else {
            DiskKind::Plain
        },
        turn: GuestTurn(volume.guest_turn),
        guest: volume.guest.clone().and_then(admin::Guest::to_guest).map(Box::new),
        // The guests of a shared volume are not fenced by name anyway.
        allows_unnamed_writers: volume.tcp_without_id || volume.shared,
        encryption: match volume.key.clone() {
            Some(key) => Encryption::Locked(Arc::new(key.into())),
            None => Encryption::None,
        },
        checksum: match volume.checksum_algorithm {
            2 => ChecksumAlgorithm::Xxh3,
            _ => return Err(malformed("checksum algorithm")),
        },
    })
}

fn malformed(what: &str) -> MetaError {
    MetaError::Refused(format!(
        "the response from the metadata servers has a {what} that this version does not understand: upgrade the client"
    ))
}

pub(super) fn failed(error: ClientError) -> MetaError {
    use Code::{Busy, Internal, MemberChangePending, NotLeader, NotReady, Timeout, Unreachable};
    match error.code {
        // `Internal` means that one server has failed, or that a newer server sent an unknown code. Neither says
        // anything about the volume, so retry: a guest that gets I/O errors has lost its disk.
        Unreachable | Timeout | NotLeader | Busy | NotReady | MemberChangePending | Internal => {
            MetaError::Unreachable(error.message)
        }
        // The wrong server responded at one address, which says nothing about the volume.
        Code::Superseded | Code::Impostor | Code::ForeignCluster => MetaError::Unreachable(error.message),
        Code::Recovering => MetaError::Recovering(error.message),
        Code::Unauthenticated => MetaError::UnknownKey(error.message),
        Code::VolumeNotFound | Code::SnapshotNotFound => MetaError::NotFound(error.message),
        _ => MetaError::Refused(error.message),
    }
}

async fn resolve(addresses: &[String]) -> Vec<SocketAddr> {
    let mut resolved = Vec::new();
    for address in addresses.iter().take(ADDRESSES_MAX) {
        if let Ok(found) = tokio::net::lookup_host(address).await {
            resolved.extend(found.take(ADDRESSES_MAX));
        }
    }
    resolved.truncate(ADDRESSES_MAX);
    resolved
}

#[cfg(test)]
mod tests;
