//! The metadata servers of the model of remote hosts: production's state and leader, without Raft.

use std::net::Ipv4Addr;

use cairn_api::internal::{InitiatorGrant, TargetUpdate};
use cairn_meta::leader::{Context, Leader};
use cairn_meta::raft::MetaStatus;
use cairn_meta::state::access::Access;
use cairn_meta::state::command::{
    ArbitrateClaim, Attach, Command, CreateVolume, Detach, DeviceRegistration, GuestCommand, InitCluster, Logged,
    NodeCommand, RegisterNode, VolumeRef, VolumeSettings,
};
use cairn_meta::state::guests::Liveness;
use cairn_meta::state::model::{FailureDomain, Member, Volume};
use cairn_meta::state::{Outcome, Refusal, State, samples};
use cairn_proto::guests::{Claim, ClaimTerms, Ruling};
use cairn_proto::ids::{ClientId, ClusterId, DeviceId, DeviceUuid, Generation, GuestTurn, Incarnation, VolumeId};
use cairn_proto::level::FEATURE_LEVEL;
use cairn_proto::time::Time;

use crate::initiators::{Portal, VOLUME_BYTES};
use crate::sim::actors::meta::credentials;
use crate::sim::process::Process;

/// The client ID of the repair worker, which fences a holder that does not confirm the revocation of a host's access.
pub(super) const REPAIR_WORKER: ClientId = ClientId([0xff; 16]);
/// The identity with which exports call meta. All exports share one credential.
const EXPORT: Process = Process::Client(0);
const START_UNIX_MS: u64 = 1_800_000_000_000;

pub(super) struct Meta {
    pub(super) state: State,
    pub(super) id: VolumeId,
    pub(super) now: Time,
    leader: Leader,
}

/// Returns the command that registers the storage node `number`, with one device.
pub(in crate::model) fn node(number: u8) -> Command {
    let device = DeviceRegistration {
        id: DeviceId {
            uuid: DeviceUuid([number; 16]),
            incarnation: Incarnation(1),
        },
        addresses: vec![format!("10.0.2.{number}:7000")],
        capacity_bytes: 1 << 40,
        used_bytes: 0,
        commit_seq: Default::default(),
        cluster: None,
        displace: false,
        confirms_lost_writes: false,
        is_unverified: false,
        known_commit: Default::default(),
    };
    Command::Node(NodeCommand::RegisterNode(RegisterNode {
        name: format!("node-{number}"),
        run: [number; 16],
        domain: FailureDomain {
            room: String::new(),
            rack: String::new(),
            host: format!("host-{number}"),
        },
        version: "1".to_string(),
        feature_level: FEATURE_LEVEL.0,
        devices: vec![device],
    }))
}

impl Meta {
    /// Returns the state of a cluster with one unused volume.
    pub(super) fn initial_state(shared: bool) -> State {
        let member = Member {
            address: "meta:7000".to_string(),
            directory: 1,
        };
        let mut state = State::new([(1, member)].into());
        let init = InitCluster {
            incarnation: Default::default(),
            cluster: ClusterId([9; 16]),
            feature_level: FEATURE_LEVEL.0,
        };
        let create = CreateVolume {
            settings: VolumeSettings {
                shared,
                ..Default::default()
            },
            ..samples::create_volume("volume", VOLUME_BYTES)
        };
        let mut commands = [init.into(), node(1), node(2), node(3), create.into()].into_iter();
        while let Some(command) = commands
            .next()
            .or_else(|| credentials::missing(&state).map(Command::from))
        {
            state
                .apply(&Logged {
                    time_ms: START_UNIX_MS,
                    by: None,
                    command,
                })
                .expect("the set-up is valid");
        }
        state
    }

    pub(super) fn new(state: State) -> Meta {
        let id = *state.volumes().keys().next().expect("the state has a volume");
        let mut meta = Meta {
            state,
            id,
            now: Time::ZERO,
            leader: Leader::default(),
        };
        meta.elect();
        meta
    }

    pub(super) fn volume(&self) -> &Volume {
        &self.state.volumes()[&self.id]
    }

    pub(super) fn holder(&self) -> Option<ClientId> {
        self.volume().holder.as_ref().map(|it| it.client)
    }

    fn unix_ms(&self) -> u64 {
        START_UNIX_MS + self.now.as_nanos() / 1_000_000
    }

    fn call<T>(&mut self, from: Process, input: impl FnOnce(&mut Leader, &Context<'_>, &Access) -> T) -> T {
        let cx = Context {
            state: &self.state,
            status: MetaStatus {
                id: 1,
                leader: 1,
                ..MetaStatus::default()
            },
            is_leader: true,
            now: self.now,
            unix_ms: self.unix_ms(),
        };
        let access = self
            .leader
            .admit(&cx, &credentials::caller(from))
            .expect("the principal exists");
        input(&mut self.leader, &cx, &access)
    }

    fn apply(&mut self, from: Option<Process>, command: Command) -> Result<Outcome, Refusal> {
        self.state.apply(&Logged {
            time_ms: self.unix_ms(),
            by: from.map(credentials::caller),
            command,
        })
    }

    /// Replaces the leader by one that has received no reports.
    pub(super) fn elect(&mut self) {
        self.call(Process::Operator, |leader, cx, _| drop(leader.handle_leader_change(cx)));
    }

    /// Commits a command of the operator or of the leader itself.
    pub(super) fn commit(&mut self, mut command: Command) -> Result<(), Refusal> {
        self.call(Process::Operator, |leader, cx, access| {
            leader.prepare_command(cx, access, &mut command)
        })?;
        self.apply(None, command).map(drop)
    }

    pub(super) fn register(&mut self, portal: &Portal) {
        self.apply(Some(EXPORT), portal.registration().into())
            .expect("an export may register");
        let command = self.call(EXPORT, |leader, cx, access| {
            leader
                .view(cx)
                .portal_registration(access, &portal.report(), Ipv4Addr::LOCALHOST.into())
        });
        if let Some(command) = command.expect("the export is registered") {
            self.apply(Some(EXPORT), command.into())
                .expect("the export is registered");
        }
    }

    pub(super) fn admit(&mut self, portal: &Portal, host: usize) -> Option<InitiatorGrant> {
        let response = self.call(EXPORT, |leader, cx, access| {
            leader
                .view(cx)
                .admit_initiator(access, &portal.admission(host).request(cx.state))
        });
        // Treat a refusal as no grant: an export that is not yet registered as a path of the volume rejects the host
        // with a retryable error.
        response.ok()?.grant
    }

    pub(super) fn report(&mut self, portal: &Portal) -> Option<TargetUpdate> {
        let response = self.call(EXPORT, |leader, cx, access| {
            leader.handle_initiator_report(cx, access, &portal.report())
        });
        response.expect("the export is registered").volumes.pop()
    }

    /// Lets meta decide a claim. With `always_moves`, the export that serves the volume counts as dead whatever the
    /// leader has found, so that the volume moves to the claiming export.
    pub(super) fn decide(&mut self, claim: Claim, terms: ClaimTerms, always_moves: bool) -> Result<Ruling, Refusal> {
        let mut command = Command::from(ArbitrateClaim::new(VolumeRef::Id(self.id), claim, terms));
        self.call(EXPORT, |leader, cx, access| {
            leader.prepare_command(cx, access, &mut command)
        })?;
        if always_moves && let Command::Guest(GuestCommand::ArbitrateClaim(arbitrate)) = &mut command {
            arbitrate.liveness = Liveness::Dead;
        }
        match self.apply(Some(EXPORT), command)? {
            Outcome::ClaimDecided(ruling) => Ok(ruling),
            other => unreachable!("a claim ends as {other:?}"),
        }
    }

    /// Returns the generation of a new attachment for `client`, or `None` if it is refused.
    pub(super) fn attach(&mut self, client: ClientId, turn: Option<GuestTurn>) -> Option<Generation> {
        let repair_worker = client == REPAIR_WORKER;
        let generation = self.volume().generation;
        let mut attach = Attach {
            device: None,
            volume: VolumeRef::Id(self.id),
            client,
            address: "client".to_string(),
            force: !repair_worker,
            repair_worker,
            displace: repair_worker.then_some(generation),
            after: Some(generation),
            turn,
            process: Default::default(),
        };
        attach.process.level = FEATURE_LEVEL;
        self.apply((!repair_worker).then_some(EXPORT), attach.into()).ok()?;
        Some(self.volume().generation)
    }

    pub(super) fn detach(&mut self, generation: Generation, replicas_equal: bool) -> Result<(), Refusal> {
        let detach = Detach {
            volume: VolumeRef::Id(self.id),
            generation,
            replicas_equal,
            revision: self.volume().revision,
            next_write: None,
            table_revision: None,
        };
        self.apply(Some(EXPORT), detach.into()).map(drop)
    }
}
