//! Passes gRPC requests to the driver, the thread that owns the Raft node and the state. Handlers can access the state
//! only through a [`Call`], which authorizes the caller.

use std::any::Any;
use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::admin::VolumeSelector;
use cairn_api::client::{card_from_metadata, code_of, level_from_metadata};
use cairn_api::names::PROTECTION_ENDS;
use cairn_api::{CHECK_KEY, Code, REVOKED_KEY};
use cairn_meta::convert;
use cairn_meta::leader::{ClusterView, Context, Leader};
use cairn_meta::limits::{FAILED_SIGN_INS_PER_NAME, OVERVIEWS_MAX, REFUSAL_LOG_INTERVAL_MS, REFUSED_CALLERS_MAX};
use cairn_meta::state::access::{Access, Caller, Rpc};
use cairn_meta::state::command::{Command, Logged, ReadmitPrincipal, VolumeRef};
use cairn_meta::state::{Outcome, Refusal};
use cairn_proto::keys::Fingerprint;
use cairn_proto::level::Level;
use cairn_trust::pool::Pool;
use cairn_trust::throttle::Throttle;
use cairn_trust::{Authority, Identity, Peer, Role, Roles, TrustError};
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Extensions, Request, Status};

use crate::api::internal::relay::Relay;
use crate::driver::{Failure, Handle};
use crate::listener::RemotePeer;
use crate::process::lock;
use crate::succession::Succession;

/// Converts a `Refusal` to a gRPC error status.
pub(crate) fn refusal_status(refusal: Refusal) -> Status {
    Failure::from(refusal).into()
}

/// RPCs that support a dry run, which only reports whether the request would succeed.
const CHECKABLE: &[Rpc] = &[
    Rpc::AdmitPrincipal,
    Rpc::UnlockSnapshots,
    Rpc::FinishUpgrade,
    Rpc::EvictVolume,
    Rpc::DenyHost,
    Rpc::UpdateVolume,
    Rpc::TrashVolume,
    Rpc::DeleteVolume,
    Rpc::PurgeVolume,
    Rpc::DeleteSnapshots,
    Rpc::RollBack,
    Rpc::DrainNode,
    Rpc::DrainDevice,
    Rpc::RemoveHost,
    Rpc::RemoveNode,
    Rpc::RemoveDevice,
    Rpc::RemoveMember,
    Rpc::FinishRotation,
    Rpc::RevokePrincipal,
    Rpc::AdoptVolume,
    Rpc::DiscardFound,
    Rpc::PromoteMirror,
    Rpc::DemoteMirror,
    Rpc::DeleteMirror,
    Rpc::RemoveMirrorVolumes,
];

/// RPCs with which a process joins the cluster or starts to use a volume. For these, the leader checks that the
/// caller's binary supports the cluster's feature level (the version of its data and wire formats). The admin API
/// accepts all versions.
const ENTRANCES: [Rpc; 7] = [
    Rpc::AddMember,
    Rpc::RegisterNode,
    Rpc::ReportExport,
    Rpc::PollJobs,
    Rpc::ClaimVolume,
    Rpc::Attach,
    Rpc::OpenSnapshot,
];

/// Returns the `Checked` status, which is the response to a successful dry run.
pub(crate) fn dry_run_status() -> Refusal {
    Refusal::new(Code::Checked, "dry run: the request would succeed; nothing was changed")
}

/// State for rate-limiting the log of rejected requests. Maps (caller, error code) to the time of the last log line and
/// the number of rejections since.
type RefusalLog = BTreeMap<(String, Code), (Instant, u64)>;

/// Context shared by all gRPC handlers. Creates a [`Call`] for each request.
#[derive(Clone)]
pub(crate) struct ServiceContext {
    pub(super) handle: Handle,
    /// Raft member id of this metadata server.
    pub(super) id: u64,
    identity: Identity,
    pub(super) relay: Arc<Relay>,
    /// Limits how many threads at a time compute the progress report of a metadata recovery (the rebuilding of lost
    /// metadata from the nodes' reports).
    pub(super) overviews: Arc<Pool<Fingerprint>>,
    pub(super) dir: Arc<Path>,
    /// The failed sign-ins that this server has seen as the leader.
    pub(super) sign_ins: Arc<Mutex<Throttle>>,
    refusals: Arc<Mutex<RefusalLog>>,
}

impl ServiceContext {
    pub(crate) fn new(handle: Handle, id: u64, identity: Identity, dir: &Path) -> ServiceContext {
        ServiceContext {
            relay: Arc::new(Relay::new(identity.clone())),
            handle,
            id,
            identity,
            overviews: Arc::new(Pool::new(OVERVIEWS_MAX)),
            dir: dir.into(),
            sign_ins: Arc::new(Mutex::new(Throttle::new(FAILED_SIGN_INS_PER_NAME))),
            refusals: Arc::default(),
        }
    }

    /// Returns this server's TLS identity.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the root authority that currently signs certificates and capabilities.
    pub(crate) fn authority(&self) -> Arc<Authority> {
        self.succession().signer.authority()
    }

    pub(crate) fn succession(&self) -> &Succession {
        &self.handle.succession
    }

    /// Completes when the server starts to shut down.
    pub(crate) async fn stopping(&self) {
        self.handle.stopping().await;
    }

    /// Authorizes a request by its headers, before its message is read.
    pub(super) fn admit_request(&self, extensions: &Extensions, rpc: Rpc) -> Result<(), Status> {
        self.admit(&remote_of(extensions), rpc).map(drop)
    }

    /// Rejects a request that the roles in the peer's certificate do not allow. This is only an early check: the
    /// replicated list of principals decides later.
    fn admit<'a>(&self, visitor: &'a RemotePeer, rpc: Rpc) -> Result<&'a Peer, Status> {
        let peer = self.peer(visitor)?;
        if peer.claims.is_session && rpc.outlasts_session() {
            let message = format!("a session in the console can't call {rpc:?}: use a credential file");
            return Err(self.log_if_denied(visitor, refusal_status(Refusal::new(Code::Denied, message))));
        }
        let claimed = Access {
            name: peer.claims.name.clone(),
            roles: peer.claims.roles,
            tenants: Vec::new(),
        };
        claimed
            .check(rpc)
            .map_err(|refusal| self.log_if_denied(visitor, refusal_status(refusal)))?;
        Ok(peer)
    }

    /// Checks the certificate and headers of `request`, and splits it into a `Call` and the request message.
    pub(crate) fn begin<T>(&self, rpc: Rpc, request: Request<T>) -> Result<(Call, T), Status> {
        let visitor = remote_of(request.extensions());
        let Peer {
            fingerprint, claims, ..
        } = self.admit(&visitor, rpc)?;
        self.succession().record_card(card_from_metadata(request.metadata()));
        self.succession().check()?;
        let is_check = request.metadata().contains_key(CHECK_KEY);
        if is_check && !CHECKABLE.contains(&rpc) {
            return Err(refusal_status(convert::invalid(format!(
                "{rpc:?} does not support a dry run"
            ))));
        }
        let caller = Caller {
            name: claims.name.clone(),
            key: *fingerprint,
            from: visitor.from.to_string(),
            own_roles: claims.is_self_issued().then_some(claims.roles),
        };
        let mut calls = self.clone();
        // A metadata server relays for thousands of nodes, so it is not limited to one caller's share of the queue.
        let is_member = caller.own_roles.is_some_and(|roles| roles.has(Role::Meta));
        calls.handle.caller = (!is_member).then_some(caller.key);
        Ok((
            Call {
                calls,
                remote: visitor,
                caller,
                rpc,
                volume: None,
                level: level_from_metadata(request.metadata()),
                is_dry_run: is_check,
            },
            request.into_inner(),
        ))
    }

    fn peer<'a>(&self, visitor: &'a RemotePeer) -> Result<&'a Peer, Status> {
        let peer = visitor.peer.as_ref().map_err(TrustError::clone);
        peer.and_then(|peer| self.identity.recheck(peer).map(|()| peer))
            .map_err(|why| {
                let is_revoked = matches!(why, TrustError::UnknownKey(..));
                let mut status = refusal_status(why.into());
                if is_revoked {
                    status
                        .metadata_mut()
                        .insert(REVOKED_KEY, MetadataValue::from_static("1"));
                }
                self.log_if_denied(visitor, status)
            })
    }

    /// Counts and logs `status` if it is an authentication or authorization failure. Returns `status` unchanged.
    fn log_if_denied(&self, visitor: &RemotePeer, status: Status) -> Status {
        let Some(code @ (Code::Unauthenticated | Code::Denied | Code::ForeignCluster)) = code_of(&status) else {
            return status;
        };
        metrics::counter!("cairn_meta_auth_failures_total", "reason" => code.as_str()).increment(1);
        self.log_refusal(visitor, code, status.message());
        status
    }

    /// Logs a rejected request, at most once a minute for each caller and error code.
    pub(super) fn log_refusal(&self, visitor: &RemotePeer, code: Code, message: &str) {
        let who = match &visitor.peer {
            Ok(peer) => peer.claims.name.clone(),
            Err(TrustError::UnknownKey(name, _) | TrustError::Expired(name, _)) => name.clone(),
            Err(_) => visitor.from.ip().to_string(),
        };
        let is_recent = |at: &Instant| at.elapsed() < Duration::from_millis(REFUSAL_LOG_INTERVAL_MS);
        let key = (who, code);
        let mut refusals = lock(&self.refusals);
        if let Some((_, count)) = refusals.get_mut(&key).filter(|(at, _)| is_recent(at)) {
            *count += 1;
            return;
        }
        let count = 1 + refusals.remove(&key).map_or(0, |(_, count)| count);
        if refusals.len() >= REFUSED_CALLERS_MAX {
            refusals.retain(|_, (at, _)| is_recent(at));
        }
        if refusals.len() < REFUSED_CALLERS_MAX {
            let reason = code.as_str();
            tracing::warn!(by = key.0, from = %visitor.from, reason, count, "request refused: {message}");
            refusals.insert(key, (Instant::now(), 0));
        }
    }
}

fn remote_of(extensions: &Extensions) -> Arc<RemotePeer> {
    extensions
        .get()
        .cloned()
        .expect("every connection comes through the listener")
}

/// A gRPC handler's result with its type erased, so that the code that runs a closure on the Raft thread and returns
/// its result is compiled once rather than for each closure.
type AnyValue = Box<dyn Any + Send>;

type PendingValue<'a> = Pin<Box<dyn Future<Output = Result<AnyValue, Status>> + Send + 'a>>;

/// A handler's closure that runs on the driver thread (which owns the Raft node and the state) after the caller has
/// been authorized.
type AuthorizedFn<T> = Box<dyn FnOnce(&mut Leader, &Context<'_>, &Access) -> Result<T, Refusal> + Send>;

/// A callback that runs on the Raft driver thread once a proposed command has been applied to the state.
type OnApplied = Box<dyn FnOnce(Outcome, &mut Leader, &Context<'_>) -> AnyValue + Send>;

fn erase<T: Send + 'static>(
    work: impl FnOnce(&mut Leader, &Context<'_>, &Access) -> Result<T, Refusal> + Send + 'static,
) -> AuthorizedFn<AnyValue> {
    Box::new(move |leader, cx, access| Ok(Box::new(work(leader, cx, access)?)))
}

async fn downcast<T: 'static>(pending: PendingValue<'_>) -> Result<T, Status> {
    Ok(*pending.await?.downcast().expect("the closure returns this type"))
}

/// One RPC from an authenticated peer. The handler uses it to read the state and to propose commands on the caller's
/// behalf.
#[derive(Clone)]
pub(crate) struct Call {
    pub(super) calls: ServiceContext,
    remote: Arc<RemotePeer>,
    pub(crate) caller: Caller,
    rpc: Rpc,
    volume: Option<VolumeRef>,
    level: Option<Level>,
    /// Whether this is a dry run: the caller only wants to know if the change would succeed.
    pub(crate) is_dry_run: bool,
}

impl Call {
    /// Returns the feature level (the newest format version) that the caller's binary supports. A caller that sends
    /// none counts as not upgraded, and gets the cluster's current level.
    pub(crate) fn level(&self) -> Level {
        self.level.unwrap_or_else(|| self.calls.succession().level())
    }

    /// Records which volume the call targets, and returns its selector. Later reads and proposals check that the caller
    /// may access that volume.
    pub(crate) fn target_volume(&mut self, volume: Option<VolumeSelector>) -> Result<VolumeRef, Status> {
        Ok(self
            .volume
            .insert(convert::selector(volume).map_err(refusal_status)?)
            .clone())
    }

    /// Proposes the command that `make` builds, after the leader has completed it with its soft state. Once the command
    /// is applied, returns the value that `then` computes from its outcome.
    pub(crate) fn propose<T: Send + 'static>(
        &self,
        make: impl FnOnce(&ClusterView<'_>, &Access) -> Result<Command, Refusal> + Send + 'static,
        then: impl FnOnce(Outcome, &ClusterView<'_>) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>> + Send {
        self.propose_and_update(make, |outcome, leader, cx| then(outcome, &leader.view(cx)))
    }

    /// Like [`propose`](Self::propose), but `then` may change the leader's soft state.
    pub(crate) fn propose_and_update<T: Send + 'static>(
        &self,
        make: impl FnOnce(&ClusterView<'_>, &Access) -> Result<Command, Refusal> + Send + 'static,
        then: impl FnOnce(Outcome, &mut Leader, &Context<'_>) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>> + Send {
        let make: AuthorizedFn<Command> = Box::new(move |leader, cx, access| {
            let mut command = make(&leader.view(cx), access)?;
            leader.prepare_command(cx, access, &mut command)?;
            Ok(command)
        });
        let then: OnApplied = Box::new(move |outcome, leader, cx| Box::new(then(outcome, leader, cx)));
        downcast(self.propose_erased(make, then))
    }

    /// Returns the IP address from which the call came.
    pub(crate) fn peer_ip(&self) -> std::net::IpAddr {
        self.remote.from.ip()
    }

    /// Describes the origin of a request that claims an identity, and has this `instance_id`.
    pub(crate) fn sender(&self, instance_id: u64) -> cairn_meta::leader::twins::Sender {
        let address = self.caller.from.clone();
        cairn_meta::leader::twins::Sender { instance_id, address }
    }

    /// Authorizes the caller and runs `query` as a linearizable read, on the Raft driver thread.
    pub(crate) fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&ClusterView<'_>, &Access) -> Result<T, Refusal> + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>> + Send {
        self.read_and_update_leader(|leader, cx, access| query(&leader.view(cx), access))
    }

    /// Like [`read`](Self::read), but `update` may change the leader's soft state.
    pub(crate) fn read_and_update_leader<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Leader, &Context<'_>, &Access) -> Result<T, Refusal> + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>> + Send {
        downcast(self.read_erased(erase(update)))
    }

    /// Authorizes the caller and runs `query` against this server's local copy of the state, on the Raft driver thread.
    /// Not linearizable: the state may be stale.
    pub(crate) fn read_local<T: Send + 'static>(
        &self,
        query: impl FnOnce(&ClusterView<'_>, &Access) -> Result<T, Refusal> + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>> + Send {
        self.update_leader(|leader, cx, access| query(&leader.view(cx), access))
    }

    /// Like [`read_local`](Self::read_local), but `update` may change the leader's soft state. Heartbeats and reports
    /// take this path, which involves no other server.
    pub(crate) fn update_leader<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Leader, &Context<'_>, &Access) -> Result<T, Refusal> + Send + 'static,
    ) -> impl Future<Output = Result<T, Status>> + Send {
        downcast(self.read_local_erased(erase(update)))
    }

    fn propose_erased(&self, make: AuthorizedFn<Command>, then: OnApplied) -> PendingValue<'_> {
        if self.is_dry_run {
            let by = Some(self.caller.clone());
            return self.read_erased(Box::new(move |leader, cx, access| {
                cx.check_leader()?;
                let command = make(leader, cx, access)?;
                let time_ms = leader.view(cx).clocks().stamp_ms();
                // Apply the real command to a copy of the state, so that a dry run cannot disagree with the real
                // request.
                let mut changed = cx.state.clone();
                changed.apply(&Logged { time_ms, by, command })?;
                let mut checked = dry_run_status();
                let ended = changed.ended_protection(cx.state, |it| access.permits_volume(Rpc::GetVolume, it, false));
                if let Some(sentences) = ended {
                    checked.message = format!("{}{PROTECTION_ENDS}{sentences}", checked.message);
                }
                Err(checked)
            }));
        }
        Box::pin(async move {
            self.check_audit_share()?;
            self.readmit().await?;
            let handle = &self.calls.handle;
            let result = handle
                .propose(self.caller.clone(), self.with_authorization(make), then)
                .await;
            self.confirm_result(result).await
        })
    }

    fn read_erased(&self, query: AuthorizedFn<AnyValue>) -> PendingValue<'_> {
        Box::pin(async move {
            self.readmit().await?;
            let result = self.calls.handle.read(self.with_authorization(query)).await;
            result.map_err(|status| self.calls.log_if_denied(&self.remote, status))
        })
    }

    fn read_local_erased(&self, look: AuthorizedFn<AnyValue>) -> PendingValue<'_> {
        Box::pin(async move {
            self.check_peer()?;
            self.readmit().await?;
            let result = self.calls.handle.read_local(self.with_authorization(look)).await;
            self.confirm_result(result).await
        })
    }

    /// Checks the peer's certificate again, because during a long-lived stream the peer's key may be revoked, or the
    /// root key that signed the certificate may be replaced.
    pub(crate) fn check_peer(&self) -> Result<(), Status> {
        self.calls.peer(&self.remote).map(drop)
    }

    /// Rate-limits callers with a tenant's credential, so that they cannot flood the audit log.
    pub(crate) fn check_audit_share(&self) -> Result<(), Status> {
        match self.calls.peer(&self.remote)?.claims.tenants.is_empty() {
            true => Ok(()),
            false => self
                .calls
                .handle
                .audit_limiter
                .take(&self.caller.name, Instant::now())
                .map_err(refusal_status),
        }
    }

    /// While lost metadata is being recovered, re-adds the caller to the list of principals (known users and hosts)
    /// from its certificate, if the recovered state lacks it (rule M9).
    async fn readmit(&self) -> Result<(), Status> {
        if !self.calls.succession().is_recovering() || self.caller.own_roles.is_some() {
            return Ok(());
        }
        let Peer {
            fingerprint: key,
            claims,
            ..
        } = self.calls.peer(&self.remote)?.clone();
        // The key of a session must not become the key of its person.
        if claims.is_session {
            return Ok(());
        }
        let handle = &self.calls.handle;
        let name = claims.name.clone();
        if !handle
            .read_local(move |_, cx| Ok(cx.state.may_readmit(&name, key)))
            .await?
        {
            return Ok(());
        }
        let command = ReadmitPrincipal::of(key, claims);
        let by = Caller {
            own_roles: Some(Roles::of(&[Role::Meta])),
            ..self.caller.clone()
        };
        handle.propose(by, |_, _| Ok(command.into()), |_, _, _| ()).await
    }

    fn with_authorization<T>(
        &self,
        work: AuthorizedFn<T>,
    ) -> impl FnOnce(&mut Leader, &Context<'_>) -> Result<T, Refusal> + Send + use<T> {
        let call = self.clone();
        move |leader, cx| call.authorize(leader, cx).and_then(|access| work(leader, cx, &access))
    }

    fn authorize(&self, leader: &mut Leader, cx: &Context<'_>) -> Result<Access, Refusal> {
        let access = leader.admit(cx, &self.caller)?;
        let cluster = leader.view(cx);
        match &self.volume {
            Some(volume) => access.check_volume(cluster.state, self.rpc, volume, |id| cluster.repairs(&access, id))?,
            None => access.check(self.rpc)?,
        }
        if let Some(level) = self
            .level
            .filter(|_| cluster.is_leader && ENTRANCES.contains(&self.rpc))
        {
            cluster.state.check_program(level)?;
        }
        Ok(access)
    }

    async fn confirm_result<T>(&self, result: Result<T, Status>) -> Result<T, Status> {
        match result {
            Ok(response) => Ok(response),
            Err(status) => Err(self.calls.log_if_denied(&self.remote, self.confirm_error(status).await)),
        }
    }

    /// Confirms an "unknown key" or "volume not found" error with a linearizable read before it is returned. Without
    /// that, this could happen: 1. This server lags or is no longer the leader. 2. It has not learned of a new key or
    /// volume, and returns the error. 3. The client treats the error as final, and its VM gets I/O errors.
    async fn confirm_error(&self, status: Status) -> Status {
        let call = self.clone();
        match code_of(&status) {
            Some(code @ (Code::Unauthenticated | Code::VolumeNotFound)) => {
                let again = self
                    .calls
                    .handle
                    .read(move |leader, cx| call.authorize(leader, cx))
                    .await;
                again.err().unwrap_or_else(|| match code {
                    Code::Unauthenticated => refusal_status(Refusal::new(
                        Code::Busy,
                        "this metadata server had not caught up with the latest changes: try again",
                    )),
                    _ => status,
                })
            }
            _ => status,
        }
    }
}
