//! Access control: which roles may call which RPC, on which volumes. The permission table has one row per RPC.
//!
//! A read is authorized against the state that it reads. A command is authorized twice: before it is proposed, and
//! again when it is applied. Without the second check:
//!
//! 1. A revocation is proposed.
//! 2. An `Attach` from the principal being revoked is proposed.
//! 3. Both are applied, and a revoked principal holds a volume.

pub mod logins;
#[cfg(test)]
mod logins_tests;
mod own_devices;
pub mod principals;
pub mod root;
pub mod split;
#[cfg(test)]
pub(crate) mod tests;

use cairn_api::Code;
use cairn_api::names::METADATA;
use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_trust::{Role, Roles, TrustError};

use crate::state::backups::{JobKind, JobSpec, no_job};
use crate::state::codec::record;
use crate::state::command::{
    AccessCommand, BackupCommand, ClusterCommand, Command, CreateVolume, DeleteSnapshots, EvictGuests, GuestCommand,
    LoginCommand, MirrorCommand, MonitoringCommand, NodeCommand, PolicyCommand, RecoveryCommand, ReplicaCommand,
    SnapshotCommand, VolumeCommand, VolumeRef,
};
use crate::state::model::Volume;
use crate::state::volumes::not_found;
use crate::state::{Refusal, State};

record! {
    /// Identity of an RPC caller, as authenticated by its TLS connection.
    pub struct Caller {
        /// Name in the caller's certificate.
        pub name: String,
        /// Fingerprint of the caller's public key.
        pub key: Fingerprint,
        /// Remote address of the caller's connection, as `host:port`.
        pub from: String,
        /// Roles that the caller has declared for itself, which only an owner of the cluster's root key may do. `None`
        /// for an ordinary principal (a registered host, person or tool), whose roles are stored in the metadata state.
        pub own_roles: Option<Roles>,
    }
}

/// The set of volumes on which a role may make a given RPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scope {
    No,
    All,
    /// Only volumes that belong to the caller's tenants.
    Own,
    /// Only volumes that the metadata service has assigned to the caller to repair or restore.
    Task,
}

macro_rules! table {
    ($($rpc:ident: $($scope:ident)* $operation:literal;)*) => {
        /// An RPC of the control plane, as listed in the permission table.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Rpc {
            $(#[doc = concat!("To ", $operation, ".")] $rpc,)*
        }

        impl Rpc {
            /// All RPCs in the permission table.
            pub const ALL: &[Rpc] = &[$(Rpc::$rpc,)*];

            /// Returns this RPC's row of the permission table: for each role in the order of [`Role::ALL`], the set of
            /// volumes on which it may make the call, and a description of the action for error messages. The guest
            /// role may call nothing.
            fn line(self) -> ([Scope; 10], &'static str) {
                match self { $(Rpc::$rpc => ([$(Scope::$scope,)* self.console_scope(), Scope::No], $operation),)* }
            }
        }
    };
}

table! {
    //                 operator observer hypervisor provisioner backup node meta mover
    GetStatus:         All      All      All        All         All    All  All  All   "view the cluster status";
    RefreshCredential: All      All      All        All         All    All  No   All   "fetch the root key";
    GetVolume:         All      Own      Own        Own         Own    Task No   All   "view volumes";
    ListVolumes:       All      Own      Own        Own         Own    Task No   All   "list volumes";
    ListEvents:        All      Own      Own        Own         Own    Task No   No    "list events";
    ListNodes:         All      All      No         No          No     No   No   No    "list nodes";
    ListExports:       All      All      No         No          No     No   No   No    "list exports";
    GetUpgrade:        All      All      No         No          No     No   No   No    "list processes";
    ListDevices:       All      All      No         No          No     No   No   No    "list devices";
    ExplainStop:       All      All      No         No          No     No   No   No    "check the impact of stopping a host";
    ExplainHeal:       All      Own      No         No          No     No   No   No    "diagnose replicas";
    ExplainSlow:       All      Own      Own        Own         No     No   No   No    "diagnose slow volumes";
    GetLoadHistory:    All      Own      Own        Own         No     No   No   No    "view the load history";
    ListVolumeLoads:   All      Own      Own        Own         No     No   No   No    "view the load of volumes";
    ListDeviceLoads:   All      All      No         No          No     No   No   No    "view the load of devices";
    GetBalance:        All      All      No         No          No     No   No   No    "view the balancing status";
    ListProfiles:      All      All      No         All         No     No   No   All   "list profiles";
    ListTenants:       All      Own      Own        Own         Own    No   No   No    "list tenants";
    GetTenant:         All      Own      Own        Own         Own    No   No   No    "view tenants";
    ListPrincipals:    All      Own      No         No          No     No   No   No    "list credentials";
    GetGroups:         All      Own      Own        No          Own    Task No   All   "view replica locations";
    Attach:            All      No       Own        No          No     Task No   Task  "attach volumes";
    Detach:            All      No       Own        No          No     Task No   Task  "detach volumes";
    ConfigureGroups:   All      No       Own        No          No     Task No   Task  "change groups";
    SetVolumeKey:      All      No       Own        No          No     No   No   Task  "set the keys of volumes";
    ClaimVolume:       All      No       Own        No          No     No   No   Task  "attach volumes for guests";
    Watch:             All      No       Own        No          Own    Task No   All   "serve volumes";
    ReportAttachments: All      No       Own        No          Own    Task No   All   "report attachments";
    CreateVolume:      All      No       No         Own         No     No   No   Task  "create volumes";
    ResizeVolume:      All      No       No         Own         No     No   No   No    "resize volumes";
    EvictVolume:       All      No       No         Own         No     No   No   No    "evict guests";
    AllowHost:         All      No       No         Own         No     No   No   No    "allow remote hosts";
    DenyHost:          All      No       No         Own         No     No   No   No    "deny remote hosts";
    UpdateVolume:      All      No       No         Own         No     No   No   Task  "change volumes";
    SetVolumeLimits:   All      No       No         No          No     No   No   Task  "change the limits of volumes";
    TrashVolume:       All      No       No         Own         No     No   No   No    "delete volumes";
    RestoreVolume:     All      No       No         Own         No     No   No   No    "restore volumes";
    PurgeVolume:       All      No       No         Own         No     No   No   No    "purge the trash";
    ListTrash:         All      Own      No         Own         No     No   No   No    "list the trash";
    ListSchedules:     All      Own      No         Own         Own    No   No   All   "list schedules";
    ChangeSchedules:   All      No       No         No          No     No   No   No    "change cluster-wide schedules";
    RekeyVolume:       All      No       No         Own         No     No   No   No    "rekey volumes";
    DeleteVolume:      All      No       No         Own         No     No   No   Task  "delete volumes";
    CreateSnapshots:   All      No       No         Own         Own    No   No   No    "take snapshots";
    DeleteSnapshots:   All      No       No         Own         Own    No   No   No    "delete snapshots";
    LockSnapshot:      All      No       No         Own         Own    No   No   No    "lock snapshots";
    UnlockSnapshots:   All      No       No         No          No     No   No   No    "unlock snapshots";
    PublishSnapshot:   All      No       No         Own         No     No   No   No    "publish snapshots";
    ListSnapshots:     All      Own      Own        Own         Own    Task No   All   "list snapshots";
    RollBack:          All      No       No         Own         No     No   No   No    "roll volumes back";
    CloneVolume:       All      No       No         Own         No     No   No   No    "clone snapshots";
    FlattenVolume:     All      No       No         Own         No     No   No   No    "flatten clones";
    CompactVolume:     All      No       No         Own         No     No   No   No    "compact volumes";
    OpenSnapshot:      All      No       Own        No          Own    Task No   All   "read snapshots";
    ReportReading:     All      No       Own        No          Own    No   No   All   "read snapshots";
    CreateBackups:     All      No       No         Own         Own    No   No   No    "create backups";
    ListBackups:       All      Own      No         Own         Own    No   No   No    "list backups";
    ListSeries:        All      Own      No         Own         Own    No   No   No    "list backups";
    RestoreBackup:     All      No       No         Own         No     No   No   No    "restore backups";
    DeleteBackup:      All      No       No         Own         No     No   No   No    "delete backups";
    VerifyBackups:     All      No       No         Own         Own    No   No   No    "verify backups";
    ListJobs:          All      Own      No         Own         Own    No   No   No    "list jobs";
    CancelJob:         All      No       No         Own         Own    No   No   No    "cancel jobs";
    ListStores:        All      All      No         All         All    No   No   No    "list stores";
    SweepStore:        All      No       No         No          No     No   No   No    "sweep stores";
    ForgetStore:       All      No       No         No          No     No   No   No    "forget stores";
    ListMirrors:       All      Own      No         Own         No     No   No   No    "list mirrors";
    GetMirror:         All      Own      No         Own         No     No   No   No    "view mirrors";
    CreateMirror:      All      No       No         No          No     No   No   No    "create mirrors";
    ProbeMirror:       All      No       No         No          No     No   No   All   "contact peer clusters";
    FollowMirror:      All      No       No         No          No     No   No   No    "follow mirrors";
    UpdateMirror:      All      No       No         No          No     No   No   No    "change mirrors";
    RemoveMirrorVolumes: All    No       No         No          No     No   No   No    "change mirrors";
    SyncMirror:        All      No       No         No          No     No   No   No    "start rounds of mirrors";
    TestMirror:        All      No       No         No          No     No   No   No    "test mirrors";
    PromoteMirror:     All      No       No         No          No     No   No   No    "promote mirrors";
    DemoteMirror:      All      No       No         No          No     No   No   No    "demote mirrors";
    DeleteMirror:      All      No       No         No          No     No   No   No    "delete mirrors";
    GetMirrorState:    No       No       No         No          No     No   No   All   "run a mover";
    StepMirror:        No       No       No         No          No     No   No   All   "run a mover";
    PollJobs:          No       No       No         No          No     No   No   All   "run a mover";
    FinishJob:         No       No       No         No          No     No   No   All   "run a mover";
    SaveCheckpoint:    No       No       No         No          No     No   No   All   "run a mover";
    ClaimTarget:       No       No       No         No          No     No   No   All   "run a mover";
    ReportOriginDamage: No      No       No         No          No     No   No   All   "run a mover";
    FinishQuery:       No       No       No         No          No     No   No   All   "run a mover";
    ReportStoreUsage:  No       No       No         No          No     No   No   All   "run a mover";
    GetSeriesState:    No       No       No         No          No     No   No   All   "run a mover";
    ListLastRuns:      No       No       No         No          No     No   No   All   "run a mover";
    ReportGuests:      All      No       Own        No          No     No   No   Task  "report guests";
    ReportTasks:       All      No       Own        No          No     Task No   Task  "report task results";
    ReportVolumeLoad:  All      No       Own        No          No     No   No   Task  "report the load of volumes";
    EndAttempt:        All      No       Own        No          No     Task No   Task  "act for attachments";
    CloseSpans:        All      No       Own        No          No     Task No   Task  "act for attachments";
    EndOrigin:         All      No       Own        No          No     Task No   No    "act for attachments";
    ConfirmQuorum:     All      No       Own        No          No     Task No   Task  "act for attachments";
    ReportExport:      All      No       All        No          No     No   No   No    "run an export";
    AdmitInitiator:    All      No       Own        No          No     No   No   No    "serve remote hosts";
    DiscoverTargets:   All      No       Own        No          No     No   No   No    "serve remote hosts";
    ReportInitiators:  All      No       Own        No          No     No   No   No    "serve remote hosts";
    ReportDiagnostics: All      No       All        No          No     All  No   All   "send diagnostics";
    ReportImpairments: All      No       All        No          No     All  No   All   "report failed optional parts";
    CollectDiagnostics: All     No       No         No          No     No   No   No    "collect the logs of servers";
    DrainNode:         All      No       No         No          No     No   No   No    "drain nodes";
    DrainDevice:       All      No       No         No          No     No   No   No    "drain devices";
    RemoveNode:        All      No       No         No          No     No   No   No    "remove nodes";
    RemoveExport:      All      No       No         No          No     No   No   No    "remove exports";
    RemoveDevice:      All      No       No         No          No     No   No   No    "remove devices";
    LocateDevice:      All      No       No         No          No     No   No   No    "switch device locator LEDs";
    SetMaintenance:    All      No       No         No          No     No   No   No    "put nodes in maintenance";
    ListHosts:         All      All      No         No          No     No   No   No    "list hosts";
    GetHost:           All      All      No         No          No     No   No   No    "view hosts";
    RegisterHost:      All      No       All        No          No     All  No   All   "register a host";
    SetHostMaintenance: All     No       No         No          No     No   No   No    "put hosts in maintenance";
    RemoveHost:        All      No       No         No          No     No   No   No    "remove hosts";
    ReserveRestart:    All      No       No         No          No     All  No   No    "reserve restarts";
    CancelRestart:     All      No       No         No          No     No   No   No    "cancel restarts";
    FinishUpgrade:     All      No       No         No          No     No   No   No    "finish upgrades";
    ChangeSettings:    All      No       No         No          No     No   No   No    "change settings";
    MuteProblem:       All      No       No         No          No     No   No   No    "mute problems";
    UnmuteProblem:     All      No       No         No          No     No   No   No    "unmute problems";
    ListReceivers:     All      Own      No         No          No     No   No   No    "list receivers";
    AddReceiver:       All      No       No         No          No     No   No   No    "add receivers";
    TestReceiver:      All      No       No         No          No     No   No   No    "test receivers";
    RemoveReceiver:    All      No       No         No          No     No   No   No    "remove receivers";
    ListAffectedVolumes: All    Own      Own        Own         No     No   No   No    "list the problems of guests";
    AcknowledgeGuestErrors: All No       No         Own         No     No   No   No    "acknowledge guest errors";
    SetProfile:        All      No       No         No          No     No   No   No    "change profiles";
    DeleteProfile:     All      No       No         No          No     No   No   No    "delete profiles";
    SetTenant:         All      No       No         No          No     No   No   No    "create or change tenants";
    DeleteTenant:      All      No       No         No          No     No   No   No    "delete tenants";
    UpdateDevice:      All      No       No         No          No     No   No   No    "change devices";
    UpdateNode:        All      No       No         No          No     No   No   No    "change nodes";
    ScrubDevices:      All      No       No         No          No     No   No   No    "scrub devices";
    AssignDevice:      All      No       No         No          No     No   No   No    "assign devices";
    CreatePrincipal:   All      No       No         No          No     No   No   No    "create credentials";
    RotatePrincipal:   All      No       No         No          No     No   No   No    "rotate credentials";
    SplitCredential:   No       No       All        No          No     All  No   All   "split a credential";
    FinishRotation:    All      No       No         No          No     No   No   No    "finish rotations";
    RevokePrincipal:   All      No       No         No          No     No   No   No    "revoke credentials";
    SetPassword:       All      No       No         No          No     No   No   No    "set passwords";
    CreateSignInCode:  All      All      No         All         All    No   No   No    "request sign-in codes";
    SignIn:            No       No       No         No          No     No   No   No    "run a shared console";
    SignOut:           No       No       No         No          No     No   No   No    "run a shared console";
    ConfirmPrincipal:  All      No       No         No          No     No   No   No    "confirm credentials";
    AdmitPrincipal:    All      No       No         No          No     No   No   No    "admit credentials";
    RotateRoot:        All      No       No         No          No     No   No   No    "rotate the root key";
    FinishRootRotation: All     No       No         No          No     No   No   No    "finish a root key rotation";
    RemoveMember:      All      No       No         No          No     No   All  No    "remove metadata servers";
    AddMember:         No       No       No         No          No     No   All  No    "add metadata servers";
    Deliver:           No       No       No         No          No     No   All  No    "send Raft messages";
    Relay:             No       No       No         No          No     No   All  No    "relay heartbeats";
    FetchSnapshot:     No       No       No         No          No     No   All  No    "fetch a Raft snapshot";
    ReportPaths:       All      No       All        No          All    All  All  All   "report network paths";
    Echo:              All      No       All        No          All    All  All  All   "check a network path";
    CheckHost:         All      No       All        No          No     All  No   All   "check a host";
    Leave:             All      No       No         No          No     All  No   No    "act for a storage host";
    ListOwnDevices:    All      No       No         No          No     All  No   No    "list the devices of its host";
    RetireDevice:      All      No       No         No          No     All  No   No    "retire the devices of its host";
    RegisterNode:      No       No       No         No          No     All  No   No    "serve devices";
    Heartbeat:         No       No       No         No          No     All  No   No    "send heartbeats";
    ReportInventory:   No       No       No         No          No     All  No   No    "report inventories";
    ReportUsage:       No       No       No         No          No     All  No   No    "report usage";
    ReportDeviceLoad:  No       No       No         No          No     All  No   No    "report the load of devices";
    GetPolicy:         No       No       No         No          No     All  No   No    "fetch device fencing state";
    ReportFound:       No       No       No         No          No     All  No   No    "report stored replicas";
    GetRevoked:        No       No       No         No          No     All  No   No    "fetch the revoked keys";
    ReportHolding:     All      No       Own        No          No     Task No   Task  "keep volumes attached";
    GetIncarnation:    All      All      All        All         All    All  All  All   "fetch the cluster incarnation";
    Backup:            All      No       No         No          No     No   No   All   "back up the metadata";
    GetRecovery:       All      No       No         No          No     No   No   No    "view the recovery status";
    FinishRecovery:    All      No       No         No          No     No   No   No    "finish a recovery";
    AdoptVolume:       All      No       No         No          No     No   No   No    "adopt volumes";
    DiscardFound:      All      No       No         No          No     No   No   No    "discard replicas";
}

impl Rpc {
    /// Returns the column of the role `console`, which has too few calls for a place in the table.
    fn console_scope(self) -> Scope {
        match self {
            Rpc::SignIn | Rpc::SignOut => Scope::All,
            Rpc::GetStatus | Rpc::RefreshCredential | Rpc::GetIncarnation | Rpc::CheckHost | Rpc::Echo => Scope::All,
            _ => Scope::No,
        }
    }

    /// Returns whether the call gives out access that would outlast a session in a console, which must therefore not
    /// make it (rule SI4).
    pub fn outlasts_session(self) -> bool {
        use Rpc::*;
        matches!(
            self,
            RefreshCredential | CreatePrincipal | RotatePrincipal | SetPassword | CreateSignInCode | Backup | AllowHost
        )
    }
}

/// The permissions of an authenticated caller: its roles and tenants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Access {
    /// The caller's name.
    pub name: String,
    /// The caller's effective roles.
    pub roles: Roles,
    /// Tenants that the caller is restricted to. Empty means all tenants.
    pub tenants: Vec<String>,
}

impl Access {
    fn scopes(&self, rpc: Rpc) -> impl Iterator<Item = Scope> {
        let line = Role::ALL.into_iter().zip(rpc.line().0);
        line.filter(|(role, _)| self.roles.has(*role)).map(|(_, scope)| scope)
    }

    /// Checks that at least one of the caller's roles may call `rpc`.
    ///
    /// # Errors
    /// `denied`, with a message that lists the roles that are allowed.
    pub fn check(&self, rpc: Rpc) -> Result<(), Refusal> {
        if self.scopes(rpc).any(|scope| scope != Scope::No) {
            return Ok(());
        }
        if self.roles.has(Role::Guest) {
            return Err(self.denied("call the metadata servers: its certificate is valid only for NBD"));
        }
        let (scopes, doing) = rpc.line();
        let able = Role::ALL
            .into_iter()
            .zip(scopes)
            .filter(|(_, scope)| *scope != Scope::No);
        let able: Vec<&str> = able.map(|(role, _)| role.as_str()).collect();
        Err(self.denied(&format!("{doing}: use a credential with role {}", able.join(" or "))))
    }

    /// Returns whether the caller may use `rpc` on a volume of `tenant`. `repairs` says whether the metadata service
    /// has assigned that volume to the caller to repair or restore.
    pub fn permits(&self, rpc: Rpc, tenant: &str, repairs: bool) -> bool {
        self.scopes(rpc).any(|scope| match scope {
            Scope::No => false,
            Scope::All => true,
            Scope::Own => self.tenants.is_empty() || self.tenants.iter().any(|own| own == tenant),
            Scope::Task => repairs,
        })
    }

    /// Returns whether the caller may serve guests of `tenant`, so that the waits and errors of its I/O are a guest's.
    pub(crate) fn may_serve_guests(&self, tenant: &str) -> bool {
        self.permits(Rpc::ReportGuests, tenant, false)
    }

    /// Like [`permits`](Self::permits), but also lets any tenant list, read or clone the snapshots of a volume that has
    /// a public snapshot. The RPC handler must still check access to the specific snapshot.
    pub fn permits_volume(&self, rpc: Rpc, volume: &Volume, repairs: bool) -> bool {
        let is_open = matches!(rpc, Rpc::ListSnapshots | Rpc::OpenSnapshot | Rpc::CloneVolume) && volume.has_public();
        self.permits(rpc, &volume.tenant, repairs) || (is_open && self.scopes(rpc).any(|scope| scope == Scope::Own))
    }

    /// Checks that the caller may use `rpc` on the volume named by `selector`.
    ///
    /// # Errors
    /// `denied`, or `volume-not-found`. Another tenant's volume gets the same message as a missing one.
    pub fn check_volume(
        &self,
        state: &State,
        rpc: Rpc,
        selector: &VolumeRef,
        repairs: impl Fn(VolumeId) -> bool,
    ) -> Result<(), Refusal> {
        self.check(rpc)?;
        // A mover may write to a user's volume that it overwrites, but may neither change nor delete it.
        let overwrites = |id| !matches!(rpc, Rpc::UpdateVolume | Rpc::DeleteVolume) && state.backups.is_overwriting(id);
        let restores =
            |id, volume| self.roles.has(Role::Mover) && (state.is_being_restored(id, volume) || overwrites(id));
        let mirrors = |volume: &Volume| {
            self.roles.has(Role::Mover)
                && volume.is_follower()
                && !matches!(
                    rpc,
                    Rpc::UpdateVolume | Rpc::DeleteVolume | Rpc::SetVolumeLimits | Rpc::CreateVolume
                )
        };
        match state.find(selector) {
            Ok((id, volume))
                if self.permits_volume(rpc, volume, repairs(id) || restores(id, volume) || mirrors(volume)) =>
            {
                Ok(())
            }
            Err(doubt) if doubt.code != Code::VolumeNotFound => Err(doubt),
            _ => Err(self.not_found(selector)),
        }
    }

    /// Builds the `volume-not-found` error for a volume that does not exist or that the caller may not access.
    pub(crate) fn not_found(&self, selector: &VolumeRef) -> Refusal {
        match (selector, self.tenants.first()) {
            (VolumeRef::Name(name), Some(own)) if !name.contains('/') => Refusal::new(
                Code::VolumeNotFound,
                format!("volume {selector} not found: include the tenant in the name, as in `{own}/{name}`"),
            ),
            _ => not_found(selector),
        }
    }

    fn check_creation(&self, create: &CreateVolume) -> Result<(), Refusal> {
        self.check(Rpc::CreateVolume)?;
        let own = self.tenants.join(" or ");
        match self.permits(Rpc::CreateVolume, &create.tenant, false) {
            true => Ok(()),
            false => Err(self.denied(&format!("create volumes for other tenants: its tenant is {own}"))),
        }
    }

    /// Checks that the caller may delete the snapshots listed in `delete`. A caller with role `backup` may delete only
    /// the snapshots that it created itself.
    fn check_deletion(&self, state: &State, delete: &DeleteSnapshots) -> Result<(), Refusal> {
        for (id, layer) in &delete.snapshots {
            self.check_volume(state, Rpc::DeleteSnapshots, &VolumeRef::Id(*id), |_| false)?;
            let snapshot = state.volumes[id].history.snapshots.get(layer);
            if snapshot.is_some_and(|it| it.creator != self.name) && self.check(Rpc::DeleteVolume).is_err() {
                return Err(self.denied(
                    "delete snapshots that other credentials created: use a credential with role provisioner",
                ));
            }
        }
        Ok(())
    }

    /// Checks that the caller may queue the job `order`: an operation on an external backup store that needs no volume
    /// snapshot, such as a restore, a verification or a backup of the metadata.
    pub fn check_job_request(&self, order: &JobSpec) -> Result<(), Refusal> {
        self.check(order.kind.rpc())?;
        if order.kind == JobKind::Backup || order.volume == METADATA {
            self.check(Rpc::Backup)?;
        }
        // The caller has not proved that it has the key-encryption key, and would obtain the plaintext.
        let changes_key = order.restore.as_ref().is_some_and(|it| it.decrypt || it.kek.is_some());
        if changes_key && !self.roles.has(Role::Operator) {
            return Err(self.denied("change the encryption in a restore: use a credential with role operator"));
        }
        match order.is_within(self, order.kind.rpc()) {
            true => Ok(()),
            false => Err(self.denied("access other tenants: specify a volume of one of its own tenants")),
        }
    }

    /// Checks that the caller may cancel job `id`. A caller may cancel only a job that it could have requested, and
    /// role `backup` only its own jobs.
    fn check_cancellation(&self, state: &State, id: u64) -> Result<(), Refusal> {
        self.check(Rpc::CancelJob)?;
        let job = state.backups.job(id)?;
        if !job.spec.is_within(self, Rpc::CancelJob) {
            return Err(no_job(id));
        }
        if job.creator != self.name && self.check(Rpc::DeleteBackup).is_err() {
            return Err(
                self.denied("cancel jobs that other credentials created: use a credential with role provisioner")
            );
        }
        self.check(if job.spec.volume == METADATA {
            Rpc::Backup
        } else {
            job.spec.kind.rpc()
        })
    }

    pub(super) fn denied(&self, doing: &str) -> Refusal {
        let roles: Vec<String> = self.roles.iter().map(|role| role.to_string()).collect();
        let is = if roles.is_empty() {
            "has no role".to_string()
        } else {
            format!("has role {}", roles.join(" and "))
        };
        Refusal::new(
            Code::Denied,
            format!("credential `{}` {is} and is not permitted to {doing}", self.name),
        )
    }
}

impl From<TrustError> for Refusal {
    fn from(why: TrustError) -> Refusal {
        let code = match why {
            TrustError::ForeignCluster { .. } => Code::ForeignCluster,
            _ => Code::Unauthenticated,
        };
        Refusal::new(code, why.to_string())
    }
}

impl State {
    /// Returns the permissions of `caller` at Unix time `time_ms` (milliseconds). The permissions come from the
    /// replicated list of principals (registered hosts, people and tools), not from the caller's certificate.
    ///
    /// # Errors
    /// `unauthenticated`: the key is unknown or revoked, or the principal has expired.
    pub fn access(&self, caller: &Caller, time_ms: u64) -> Result<Access, Refusal> {
        let name = caller.name.clone();
        if let Some(roles) = caller.own_roles {
            return Ok(Access {
                name,
                roles,
                tenants: Vec::new(),
            });
        }
        let known = self
            .principals
            .get(&name)
            .map(|it| (it, self.acting_key(caller, it, time_ms)));
        let Some((principal, key)) = known.filter(|(it, acting)| it.keys().any(|key| key == *acting)) else {
            return Err(TrustError::UnknownKey(name, caller.key).into());
        };
        match principal.expires_ms {
            Some(end_ms) if time_ms >= end_ms => Err(TrustError::Expired(name, end_ms / 1000).into()),
            _ => Ok(Access {
                name,
                // Role `meta` only means that the credential file contains the cluster key. The principal's own key
                // does not get that role.
                roles: self.confirmed_roles(&caller.name, key, principal.profile.roles.without(Role::Meta))?,
                tenants: principal.profile.tenants.clone(),
            }),
        }
    }

    /// Whether the holder of `volume` may attach the volumes of all tenants. Any other holder could harm those of others
    /// if devices believed its report that they have lost commits (rule FD3).
    pub fn has_trusted_holder(&self, volume: &crate::state::model::Volume) -> bool {
        volume.holder.as_ref().is_some_and(|holder| {
            // A caller without a principal has the cluster key.
            let profile = self.principals.get(&holder.principal).map(|it| &it.profile);
            profile.is_none_or(|it| it.tenants.is_empty() && it.roles.has(Role::Hypervisor))
        })
    }

    /// Checks that `caller` may execute `command`. Does not check whether a node was really assigned to repair the
    /// volume: such assignments are not in the replicated state, so the leader checks them before it proposes the
    /// command.
    ///
    /// # Errors
    /// `unauthenticated`, `denied` or `volume-not-found`.
    pub fn authorize(&self, caller: &Caller, time_ms: u64, command: &Command) -> Result<(), Refusal> {
        let access = self.access(caller, time_ms)?;
        let on = |rpc, volume, repairs| access.check_volume(self, rpc, volume, |_| repairs);
        let by_id = |rpc, id| access.check_volume(self, rpc, &VolumeRef::Id(id), |_| false);
        let as_holder = |rpc, volume, generation| {
            on(rpc, volume, true)?;
            self.check_holder(&access, rpc, volume, generation)
        };
        self.check_revocations_known(caller, command)?;
        let with_key = |rpc: Rpc| match caller.own_roles {
            Some(_) => access.check(rpc),
            None => Err(access.denied(&format!(
                "{} without the cluster key: run this on a metadata host",
                rpc.line().1
            ))),
        };
        let giving = |rpc, roles: Roles| {
            access.check(rpc)?;
            match roles.has(Role::Meta) && caller.own_roles.is_none() {
                true => Err(access.denied("grant role meta without the cluster key: run this on a metadata host")),
                false => Ok(()),
            }
        };
        match command {
            Command::Volume(VolumeCommand::CreateVolume(create))
                if access.roles.has(Role::Mover) && access.check_creation(create).is_err() =>
            {
                let no_job = || {
                    Refusal::new(
                        Code::JobNotFound,
                        "a mover can only create the target volume of an unfinished restore job",
                    )
                };
                self.backups.restore_into(&create.name).map(drop).ok_or_else(no_job)
            }
            Command::Volume(VolumeCommand::CreateVolume(create)) => access.check_creation(create),
            Command::Backup(BackupCommand::QueueJob(queue)) => access.check_job_request(&queue.spec),
            Command::Backup(BackupCommand::QueueRestoreInPlace(queue)) => access
                .check_job_request(&queue.spec)
                .and(by_id(Rpc::RollBack, queue.volume)),
            Command::Backup(BackupCommand::SaveCheckpoint(_)) => access.check(Rpc::SaveCheckpoint),
            Command::Backup(BackupCommand::ClaimTarget(_)) => access.check(Rpc::ClaimTarget),
            Command::Backup(BackupCommand::QueueInstantRestore(queue)) => access.check_job_request(&queue.spec),
            Command::Backup(BackupCommand::FinishInstantRestore(_)) => access.check(Rpc::FinishJob),
            Command::Backup(BackupCommand::NoteOriginDamage(_)) => access.check(Rpc::ReportOriginDamage),
            Command::Backup(BackupCommand::CancelJob(cancel)) => access.check_cancellation(self, cancel.id),
            Command::Backup(BackupCommand::FinishJob(_)) | Command::Backup(BackupCommand::ExpectBackups(_)) => {
                access.check(Rpc::FinishJob)
            }
            Command::Backup(BackupCommand::NoteUsage(_)) => access.check(Rpc::ReportStoreUsage),
            Command::Backup(BackupCommand::QueueSweep(_)) => access.check(Rpc::SweepStore),
            Command::Backup(BackupCommand::ForgetStore(_)) => access.check(Rpc::ForgetStore),
            Command::Volume(VolumeCommand::CloneVolume(clone)) => {
                let (id, layer) = clone.source;
                // Cloning a private snapshot requires the right to create volumes for the snapshot's tenant.
                let rpc = if self.is_public(id, layer) {
                    Rpc::CloneVolume
                } else {
                    Rpc::CreateVolume
                };
                by_id(rpc, id).and(access.check_creation(&clone.volume))
            }
            Command::Volume(VolumeCommand::CloneHead(clone)) => by_id(Rpc::CloneVolume, clone.source)
                .and(by_id(Rpc::DeleteSnapshots, clone.source))
                .and(access.check_creation(&clone.volume)),
            Command::Volume(VolumeCommand::FlattenVolume(flatten)) => on(Rpc::FlattenVolume, &flatten.volume, false),
            Command::Snapshot(SnapshotCommand::CreateSnapshots(create)) => create
                .snapshots
                .iter()
                .try_for_each(|new| by_id(Rpc::CreateSnapshots, new.volume)),
            Command::Snapshot(SnapshotCommand::LockSnapshot(lock)) => by_id(Rpc::LockSnapshot, lock.snapshot.0),
            Command::Snapshot(SnapshotCommand::PublishSnapshot(publish)) => {
                by_id(Rpc::PublishSnapshot, publish.snapshot.0)
            }
            Command::Snapshot(SnapshotCommand::DeleteSnapshots(delete)) => access.check_deletion(self, delete),
            Command::Volume(VolumeCommand::RollBack(rollback))
            | Command::Guest(GuestCommand::EvictGuests(EvictGuests { rollback })) => rollback
                .targets
                .iter()
                .try_for_each(|it| by_id(Rpc::RollBack, it.volume)),
            Command::Snapshot(SnapshotCommand::EndAttempt(end)) => {
                as_holder(Rpc::EndAttempt, &end.volume, end.generation)
            }
            Command::Snapshot(SnapshotCommand::CloseSpans(close)) => {
                as_holder(Rpc::CloseSpans, &close.volume, close.generation)
            }
            Command::Volume(VolumeCommand::EndOrigin(end)) => {
                as_holder(Rpc::EndOrigin, &end.volume, end.generation).and_then(|()| self.check_flattens(&end.volume))
            }
            Command::Replica(ReplicaCommand::ConfirmQuorum(it)) => {
                as_holder(Rpc::ConfirmQuorum, &it.volume, it.generation)
            }
            Command::Volume(VolumeCommand::GrowVolume(grow)) => on(Rpc::ResizeVolume, &grow.volume, false),
            Command::Guest(GuestCommand::EvictVolume(evict)) => on(Rpc::EvictVolume, &evict.volume, false),
            Command::Guest(GuestCommand::AllowInitiator(allow)) => on(Rpc::AllowHost, &allow.volume, false),
            Command::Guest(GuestCommand::DenyInitiator(deny)) => on(Rpc::DenyHost, &deny.volume, false),
            Command::Mirror(MirrorCommand::CreateMirror(_)) => access.check(Rpc::CreateMirror),
            Command::Mirror(MirrorCommand::UpdateMirror(_)) => access.check(Rpc::UpdateMirror),
            Command::Mirror(MirrorCommand::RemoveMirrorVolumes(_)) => access.check(Rpc::RemoveMirrorVolumes),
            Command::Mirror(MirrorCommand::DeleteMirror(_)) => access.check(Rpc::DeleteMirror),
            Command::Mirror(MirrorCommand::SyncMirror(_)) => access.check(Rpc::SyncMirror),
            Command::Mirror(MirrorCommand::TestMirror(_)) => access.check(Rpc::TestMirror),
            Command::Mirror(MirrorCommand::PromoteMirror(_)) => access.check(Rpc::PromoteMirror),
            Command::Mirror(MirrorCommand::DemoteMirror(_)) => access.check(Rpc::DemoteMirror),
            Command::Mirror(MirrorCommand::FenceMirror(_)) => access.check(Rpc::PromoteMirror),
            Command::Mirror(MirrorCommand::ClaimMirror(_))
            | Command::Mirror(MirrorCommand::BeginPoint(_))
            | Command::Mirror(MirrorCommand::SaveCursor(_))
            | Command::Mirror(MirrorCommand::SkipMember(_))
            | Command::Mirror(MirrorCommand::CommitPoint(_))
            | Command::Mirror(MirrorCommand::PreparePoint(_))
            | Command::Mirror(MirrorCommand::ReleasePoints(_))
            | Command::Mirror(MirrorCommand::MakeOffer(_))
            | Command::Mirror(MirrorCommand::TakeOffer(_))
            | Command::Mirror(MirrorCommand::FinishSwitchover(_))
            | Command::Mirror(MirrorCommand::CloseTicket(_)) => access.check(Rpc::StepMirror),
            Command::Cluster(ClusterCommand::RegisterPortal(_)) => access.check(Rpc::ReportInitiators),
            Command::Volume(VolumeCommand::UpdateVolume(update)) => on(Rpc::UpdateVolume, &update.volume, false),
            Command::Volume(VolumeCommand::TrashVolume(trash)) => on(Rpc::TrashVolume, &trash.volume, false),
            Command::Volume(VolumeCommand::RestoreVolume(restore)) => on(Rpc::RestoreVolume, &restore.volume, false),
            Command::Volume(VolumeCommand::PurgeVolume(purge)) => on(Rpc::PurgeVolume, &purge.volume, false),
            Command::Policy(PolicyCommand::ChangeSchedules(_)) | Command::Policy(PolicyCommand::CancelExpiry(_)) => {
                access.check(Rpc::ChangeSchedules)
            }
            Command::Guest(GuestCommand::ArbitrateClaim(claim)) => on(Rpc::ClaimVolume, &claim.volume, false),
            Command::Volume(VolumeCommand::StartCompaction(start)) => on(Rpc::CompactVolume, &start.volume, false),
            Command::Volume(VolumeCommand::DeleteVolume(delete)) => on(Rpc::DeleteVolume, &delete.volume, false),
            Command::Volume(VolumeCommand::RekeyVolume(rekey)) => on(Rpc::RekeyVolume, &rekey.volume, false),
            Command::Monitoring(MonitoringCommand::NoteProbe(probe)) => on(Rpc::Attach, &probe.volume, false),
            // A node attaches only as a repair worker, which never fences a living guest.
            Command::Guest(GuestCommand::Attach(attach)) => on(Rpc::Attach, &attach.volume, attach.repair_worker),
            // An operator may end the attachment of a process known to be dead, but may not make claims about the state
            // of the replicas.
            Command::Guest(GuestCommand::Detach(detach))
                if access.roles.has(Role::Operator) && detach.claims_nothing() =>
            {
                Ok(())
            }
            Command::Guest(GuestCommand::Detach(detach)) => as_holder(Rpc::Detach, &detach.volume, detach.generation),
            Command::Replica(ReplicaCommand::ConfigureGroups(change)) => {
                as_holder(Rpc::ConfigureGroups, &change.volume, change.generation)
                    .and_then(|()| self.check_chosen(change))
            }
            Command::Volume(VolumeCommand::SetVolumeKey(set)) => {
                as_holder(Rpc::SetVolumeKey, &set.volume, set.generation)
            }
            Command::Node(NodeCommand::RegisterNode(_)) => access.check(Rpc::RegisterNode),
            Command::Cluster(ClusterCommand::RegisterExport(_)) => access.check(Rpc::ReportExport),
            Command::Cluster(ClusterCommand::RemoveExport(_)) => access.check(Rpc::RemoveExport),
            Command::Node(NodeCommand::DrainNode(_)) => access.check(Rpc::DrainNode),
            Command::Node(NodeCommand::DrainDevice(drain)) if drain.drain => {
                self.check_may_retire(&access, Rpc::DrainDevice, &drain.device)
            }
            Command::Node(NodeCommand::DrainDevice(_)) => access.check(Rpc::DrainDevice),
            Command::Node(NodeCommand::RemoveNode(_)) => access.check(Rpc::RemoveNode),
            Command::Node(NodeCommand::RemoveDevice(remove)) => {
                self.check_may_retire(&access, Rpc::RemoveDevice, &remove.device)
            }
            Command::Node(NodeCommand::SetMaintenance(_)) => access.check(Rpc::SetMaintenance),
            Command::Node(NodeCommand::RegisterHost(register)) => self.check_may_register(&access, register),
            Command::Node(NodeCommand::StartHostMaintenance(_)) | Command::Node(NodeCommand::EndHostMaintenance(_)) => {
                access.check(Rpc::SetHostMaintenance)
            }
            Command::Node(NodeCommand::DrainHost(drain)) if drain.by_key_owner => with_key(Rpc::RemoveHost),
            Command::Node(NodeCommand::RemoveHost(remove)) if remove.by_key_owner => with_key(Rpc::RemoveHost),
            Command::Node(NodeCommand::DrainHost(_)) | Command::Node(NodeCommand::RemoveHost(_)) => {
                access.check(Rpc::RemoveHost)
            }
            Command::Cluster(ClusterCommand::ReserveRestart(reserve)) => self.check_may_reserve(&access, reserve),
            Command::Cluster(ClusterCommand::CancelRestart(_)) => access.check(Rpc::CancelRestart),
            Command::Cluster(ClusterCommand::RaiseFeatureLevel(_)) => access.check(Rpc::FinishUpgrade),
            Command::Policy(PolicyCommand::SetProfile(_)) => access.check(Rpc::SetProfile),
            Command::Volume(VolumeCommand::SetVolumeLimits(_)) if access.roles.has(Role::Operator) => Ok(()),
            Command::Volume(VolumeCommand::SetVolumeLimits(set)) => on(Rpc::SetVolumeLimits, &set.volume, false),
            Command::Policy(PolicyCommand::SetTenant(_)) => access.check(Rpc::SetTenant),
            Command::Policy(PolicyCommand::DeleteTenant(_)) => access.check(Rpc::DeleteTenant),
            Command::Node(NodeCommand::UpdateDevice(_)) => access.check(Rpc::UpdateDevice),
            Command::Node(NodeCommand::UpdateNode(_)) => access.check(Rpc::UpdateNode),
            Command::Cluster(ClusterCommand::ChangeSettings(_)) => access.check(Rpc::ChangeSettings),
            Command::Monitoring(MonitoringCommand::MuteProblem(_)) => access.check(Rpc::MuteProblem),
            Command::Monitoring(MonitoringCommand::AcknowledgeGuestErrors(command)) => {
                on(Rpc::AcknowledgeGuestErrors, &command.volume, false)
            }
            Command::Monitoring(MonitoringCommand::EndMute(_)) => access.check(Rpc::UnmuteProblem),
            Command::Monitoring(MonitoringCommand::AddReceiver(_)) => access.check(Rpc::AddReceiver),
            Command::Monitoring(MonitoringCommand::RemoveReceiver(_)) => access.check(Rpc::RemoveReceiver),
            Command::Node(NodeCommand::AssignDevice(_)) => access.check(Rpc::AssignDevice),
            Command::Cluster(ClusterCommand::AddMember(_)) => access.check(Rpc::AddMember),
            Command::Cluster(ClusterCommand::RemoveMember(_)) => access.check(Rpc::RemoveMember),
            Command::Access(AccessCommand::CreatePrincipal(create)) => {
                giving(Rpc::CreatePrincipal, create.profile.roles)
            }
            Command::Access(AccessCommand::RotatePrincipal(rotate)) => {
                let roles = self.principals.get(&rotate.name).map(|known| known.profile.roles);
                giving(Rpc::RotatePrincipal, roles.unwrap_or_default())
            }
            Command::Access(AccessCommand::SplitPrincipal(split))
                if split.name != access.name || caller.has_cluster_key() =>
            {
                Err(access.denied("split another credential"))
            }
            Command::Access(AccessCommand::SplitPrincipal(_)) => access.check(Rpc::SplitCredential),
            Command::Access(AccessCommand::FinishRotation(_)) => access.check(Rpc::FinishRotation),
            Command::Access(AccessCommand::RevokePrincipal(_)) => access.check(Rpc::RevokePrincipal),
            Command::Login(LoginCommand::SetPassword(_)) => access.check(Rpc::SetPassword),
            Command::Login(LoginCommand::CreateSignInCode(create)) if create.key != caller.key => {
                Err(access.denied("request a sign-in code for another key"))
            }
            Command::Login(LoginCommand::CreateSignInCode(_)) => access.check(Rpc::CreateSignInCode),
            Command::Login(LoginCommand::OpenSession(_)) | Command::Login(LoginCommand::NoteFailedSignIn(_)) => {
                access.check(Rpc::SignIn)
            }
            Command::Login(LoginCommand::CloseSession(_)) => access.check(Rpc::SignOut),
            Command::Access(AccessCommand::ConfirmPrincipal(_)) => with_key(Rpc::ConfirmPrincipal),
            Command::Access(AccessCommand::AdmitPrincipal(_)) => with_key(Rpc::AdmitPrincipal),
            Command::Snapshot(SnapshotCommand::UnlockSnapshots(_)) => with_key(Rpc::UnlockSnapshots),
            Command::Access(AccessCommand::RotateRoot(_)) => with_key(Rpc::RotateRoot),
            Command::Access(AccessCommand::NoteRootStep(_)) => access.check(Rpc::RefreshCredential),
            Command::Access(AccessCommand::EndRootStep(_)) => access.check(Rpc::FinishRootRotation),
            // Access to the volume was already checked by the read that issued the capabilities.
            Command::Monitoring(MonitoringCommand::NoteRead(_)) => access.check(Rpc::OpenSnapshot),
            Command::Monitoring(MonitoringCommand::NoteBackup(_)) => access.check(Rpc::Backup),
            Command::Recovery(RecoveryCommand::NoteFound(_))
            | Command::Recovery(RecoveryCommand::RestoreRevoked(_)) => access.check(Rpc::ReportFound),
            Command::Recovery(RecoveryCommand::NoteHolding(_)) => access.check(Rpc::ReportHolding),
            // A metadata server proposes this command on behalf of the caller.
            Command::Recovery(RecoveryCommand::ReadmitPrincipal(_)) => access.check(Rpc::Deliver),
            Command::Recovery(RecoveryCommand::FinishRecovery(_)) => access.check(Rpc::FinishRecovery),
            Command::Recovery(
                RecoveryCommand::AdoptVolume(_) | RecoveryCommand::AcceptLoss(_) | RecoveryCommand::AbandonReplicas(_),
            ) => access.check(Rpc::AdoptVolume),
            Command::Recovery(RecoveryCommand::DiscardFound(_)) => access.check(Rpc::DiscardFound),
            Command::Cluster(ClusterCommand::InitCluster(_))
            | Command::Cluster(ClusterCommand::NoteProgram(_))
            | Command::Cluster(ClusterCommand::NoteReady(_))
            | Command::Cluster(ClusterCommand::NoteVersion(_))
            | Command::Cluster(ClusterCommand::NoteTestLevel(_))
            | Command::Cluster(ClusterCommand::NoteTwin(_))
            | Command::Node(NodeCommand::NoteMemberCredential(_))
            | Command::Node(NodeCommand::FinishHostDrain(_))
            | Command::Backup(BackupCommand::NoteDomain(_))
            | Command::Node(NodeCommand::ReportDevices(_))
            | Command::Cluster(ClusterCommand::UpdateMember(_))
            | Command::Cluster(ClusterCommand::NoteMemberLoss(_))
            | Command::Monitoring(MonitoringCommand::NoteProblems(_))
            | Command::Monitoring(MonitoringCommand::NoteDelivery(_))
            | Command::Replica(ReplicaCommand::ReplaceMember(_))
            | Command::Replica(ReplicaCommand::AddReplica(_))
            | Command::Replica(ReplicaCommand::EndWaits(_))
            | Command::Replica(ReplicaCommand::NoteWriteChecks(_))
            | Command::Replica(ReplicaCommand::FinishVerification(_))
            | Command::Node(NodeCommand::NoteDevices(_))
            | Command::Node(NodeCommand::NoteHardware(_))
            | Command::Policy(PolicyCommand::InheritLimits(_))
            | Command::Monitoring(MonitoringCommand::NoteWaits(_))
            | Command::Monitoring(MonitoringCommand::NoteLoad(_))
            | Command::Monitoring(MonitoringCommand::NoteGuestErrors(_))
            | Command::Cluster(ClusterCommand::Expire(_))
            | Command::Cluster(ClusterCommand::NotePlugs(_))
            | Command::Snapshot(SnapshotCommand::AdvanceLockClock(_))
            | Command::Snapshot(SnapshotCommand::EndLocks(_))
            | Command::Volume(VolumeCommand::DropFormerKeys(_))
            | Command::Snapshot(SnapshotCommand::ConfirmSnapshots(_))
            | Command::Policy(PolicyCommand::NoteTenantUsage(_))
            | Command::Volume(VolumeCommand::EndCompaction(_))
            | Command::Guest(GuestCommand::AdvanceDenials(_))
            | Command::Replica(ReplicaCommand::MoveMember(_))
            | Command::Snapshot(SnapshotCommand::NumberLayers(_))
            | Command::Volume(VolumeCommand::UndoImport(_))
            | Command::Backup(BackupCommand::DropSeries(_))
            | Command::Mirror(MirrorCommand::BookmarkPoints(_))
            | Command::Mirror(MirrorCommand::AdoptInterval(_))
            | Command::Access(AccessCommand::NoteKeyUsed(_)) => {
                Err(access.denied("run commands that are reserved for the metadata leader"))
            }
        }
    }

    /// Checks that a caller who presents the volume's current fencing number (generation) is the principal that
    /// attached the volume. A request with any other number passes this check, because each command handles stale
    /// numbers itself.
    fn check_holder(
        &self,
        access: &Access,
        rpc: Rpc,
        volume: &VolumeRef,
        generation: Generation,
    ) -> Result<(), Refusal> {
        let (_, volume) = self.find_for_holder(volume, generation)?;
        let is_allowed = match &volume.holder {
            _ if generation != volume.generation => true,
            Some(holder) => holder.principal == access.name,
            // Allow a retry: the response to the first `Detach` may have been lost.
            None => rpc == Rpc::Detach,
        };
        match is_allowed {
            true => Ok(()),
            false => Err(access.denied(&format!(
                "act as the attached client of volume `{}`: attach the volume first",
                volume.name
            ))),
        }
    }
}
