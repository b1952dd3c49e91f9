//! The values that fields of generated commands take, so that most commands are valid and refer to existing objects.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::guests::ClaimKind;
use cairn_proto::ids::*;
use cairn_proto::keys::{Fingerprint, PublicKey};
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;
use cairn_proto::volume_report::VolumeReport;
use cairn_testkit::rng::Rng;
use cairn_trust::{Role, Roles};

use crate::state::access::principals::PrincipalProfile;
use crate::state::backups::{JobFailureReason, JobKind, JobSpec, RestoreOptions};
use crate::state::command::*;
use crate::state::history::RequestId;
use crate::state::model::*;
use crate::state::schedules::{Schedule, ScheduleOptions};
use crate::state::tests::{GIB, device, registration};

pub(super) const MINUTE_MS: u64 = 60_000;
pub(super) const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
/// Number of storage nodes with which a run starts. Each has one device.
pub(super) const NODES: u8 = 5;

/// A suffix of `Record.field`, and a `Vec` of values for the fields whose name ends with it.
type Pool = (&'static str, Box<dyn Any>);

/// Values for fields, by the type and name of the field. The longest matching suffix counts, and the empty one matches
/// all fields. The pool for `T` also serves the items of `Option<T>`, `Vec<T>` and other containers.
#[derive(Default)]
pub(super) struct Pools(BTreeMap<TypeId, Vec<Pool>>);

/// Picks the last item half of the time, so that consecutive commands tend to concern the newest object.
fn pick<T>(rng: &mut Rng, items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut items = Vec::from_iter(items);
    match items.is_empty() || rng.chance(1, 2) {
        true => items.pop(),
        false => Some(items.swap_remove(rng.index(items.len()))),
    }
}

impl Pools {
    /// Iterates over the pools that match `field`, each with its suffix.
    pub(super) fn matching<T: 'static>(&self, field: &str) -> impl Iterator<Item = (&str, &Vec<T>)> {
        let pools = self.0.get(&TypeId::of::<T>()).into_iter().flatten();
        pools
            .filter(move |(suffix, _)| field.ends_with(suffix))
            .map(|(suffix, values)| (*suffix, values.downcast_ref().expect("the key is the type")))
    }

    /// Adds `values` for each of the `suffixes`, which spaces separate.
    fn add<T: Clone + 'static>(&mut self, suffixes: &'static str, values: impl IntoIterator<Item = T>) {
        let values = Vec::from_iter(values);
        for suffix in suffixes.split(' ').filter(|_| !values.is_empty()) {
            let pools = self.0.entry(TypeId::of::<T>()).or_default();
            pools.push((suffix, Box::new(values.clone())));
        }
    }

    fn add_text(&mut self, suffixes: &'static str, values: impl IntoIterator<Item = impl ToString>) {
        self.add(suffixes, values.into_iter().map(|it| it.to_string()));
    }

    /// Returns the valid values that do not depend on the state.
    pub(super) fn constants() -> Pools {
        let mut pools = Pools::default();
        pools.add("_ms", [MINUTE_MS, 60 * MINUTE_MS, DAY_MS]);
        pools.add("size_bytes", [GIB, GIB, 2 * GIB, 40 * GIB]);
        pools.add("capacity_bytes max_size_bytes", [1024 * GIB]);
        pools.add("used_bytes", [0, GIB, GIB, 1020 * GIB]);
        pools.add("Quotas.volumes Quotas.snapshots Quotas.floor_iops", [100_u64]);
        pools.add("provisioned_bytes backup_bytes", [1024 * GIB]);
        pools.add("volumes", [1_u64, 2]);
        pools.add("overcommit_percent weight", [100_u32, 200]);
        pools.add("iops", [0_u32, 10_000]);
        pools.add("replicas", [3_u8]);
        pools.add("write_quorum", [2_u8]);
        pools.add("Patch.replicas", [1_u8, 2, 3, 4]);
        pools.add("Patch.write_quorum", [None::<u8>]);
        pools.add("", [Level::TEST_ONLY]);
        pools.add("feature_level", [Level::TEST_ONLY.0]);
        pools.add("", [Spread::Device]);
        pools.add("", [None::<Layout>]);
        pools.add("", [None::<ClusterId>]);
        pools.add(
            "",
            [None::<JobFailureReason>, None, Some(crate::state::invalid("a").into())],
        );
        // Locks, jobs and restores would block most stories, so the stories that need them set them.
        pools.add("Options.lock_ms", [None::<u64>]);
        pools.add("Options.job", [None::<Box<JobSpec>>]);
        pools.add("", [None::<RestoreOptions>]);
        pools.add(
            "",
            [
                JobKind::Backup,
                JobKind::Delete,
                JobKind::Verify,
                JobKind::Sweep,
                JobKind::Expire,
            ],
        );
        pools.add("Claim.kind", ClaimKind::ALL.into_iter().chain([ClaimKind::Take; 6]));
        pools.add("verifier", [[1_u8; 32]]);
        pools.add("wrapped", [vec![1_u8], vec![2]]);
        pools.add("unresponsive", [vec![], vec![], vec![], vec![device(1)]]);
        pools.add("unresponsive", [BTreeSet::<DeviceId>::new()]);
        pools.add("repair_worker failed shared resume", [false, false, false, true]);
        pools.add("Found.last", [true, true, true, false]);
        pools.add_text("address addresses listen", ["10.0.0.1:7000", "10.0.0.2:7000"]);
        pools.add_text("tenant profile schedule", [""]);
        pools.add_text("Tenant.name Usage.name", ["t"]);
        pools.add_text("Profile.name", ["p"]);
        pools.add_text("kek", ["k"]);
        pools.add_text("store Store.name", ["s"]);
        pools.add_text("store_id series host", ["a"]);
        pools.add_text("nqn", ["nqn.2014-08.org.example:a", "nqn.2014-08.org.example:b"]);
        pools.add_text("Edits.label", ["a=a"]);
        pools.add_text("Edits.vm", [""]);
        pools.add("Problem.key Mute.key", [("device-down".to_string(), String::new())]);
        pools.add_policies();
        pools
    }

    fn add_policies(&mut self) {
        let mut limited = cairn_proto::qos::Qos::default();
        (limited.rates.iops.per_second, limited.share.floor_iops) = (1000, 100);
        self.add("", [Default::default(), limited]);
        let snapshots = Schedule {
            every_ms: DAY_MS,
            keep: 2,
            ..Schedule::default()
        };
        self.add("", [snapshots, backup_schedule()]);
        let services = [Role::Node, Role::Hypervisor, Role::Mover];
        self.add("", [profile(&[Role::Operator]), profile(&services)]);
        self.add("services", services.map(|role| Roles::of(&[role])));
    }

    /// Returns values that refer to one randomly chosen object of each kind in `state`. `replicas` are those that the
    /// devices held when the metadata was last lost. With `is_focused`, the chosen volume is the newest one.
    pub(super) fn of_state(
        rng: &mut Rng,
        state: &State,
        replicas: &[VolumeReport],
        now_ms: u64,
        is_focused: bool,
    ) -> Pools {
        let mut pools = Pools::default();
        pools.add(
            "time_ms now_ms agreed_ms clock_ms expires_ms",
            [now_ms, now_ms + 30 * DAY_MS],
        );
        pools.add_unused(rng);
        pools.add_hardware(rng, state, replicas);
        pools.add_services(rng, state);
        pools.add_access(rng, state);
        let skipped = if is_focused {
            state.volumes().len().saturating_sub(1)
        } else {
            0
        };
        if let Some((id, volume)) = pick(rng, state.volumes().iter().skip(skipped)) {
            pools.add_volume(rng, state, *id, volume);
            pools.add_group(rng, state, *id);
        }
        pools.add_job(rng, state);
        pools.add_mirror(rng, state);
        pools
    }

    /// Adds the names and ids of new objects.
    fn add_unused(&mut self, rng: &mut Rng) {
        let number = rng.within(10, 250) as u8;
        let names = "CreateVolume.name UpdateVolume.name RestoreVolume.name NewSnapshot.name SourceVolume.name \
                     CreateMirror.name CreatePrincipal.name ReadmitPrincipal.name target suffix";
        self.add_text(names, [format!("x{number}")]);
        self.add("", [RequestId([number; 16])]);
        self.add("", [DiskUuid([number; 16])]);
        self.add("Root.new", [PublicKey([number; 32])]);
        self.add("BeginPoint.point MakeOffer.ticket", [u64::from(number)]);
        let keys = "CreatePrincipal.key RotatePrincipal.key ReadmitPrincipal.key OpenSession.key services";
        self.add(keys, [Fingerprint([number; 32])]);
    }

    fn add_hardware(&mut self, rng: &mut Rng, state: &State, replicas: &[VolumeReport]) {
        // After a loss of the metadata, the devices register and report one after the other.
        let awaited = (1..=NODES).find(|number| state.awaits_replica_report(&device(*number)));
        let number = awaited.unwrap_or(rng.within(1, u64::from(NODES) + 1) as u8);
        let id = device(number);
        let reformatted = DeviceId {
            incarnation: Incarnation(2),
            ..id
        };
        self.add("", [id]);
        self.add("", [id.uuid]);
        self.add("Registration.id", [id, id, id, reformatted]);
        self.add("Node.devices", awaited.map(|_| vec![registration(id)]));
        self.add_text("RegisterNode.name", [format!("n{number}")]);
        self.add("", state.devices().get(&id).map(|it| it.node));
        self.add("", state.devices().get(&id).map(|it| it.commit_seq));
        self.add(
            "member members Member.id Meta.id",
            pick(rng, state.members().keys().copied()),
        );
        self.add("AddMember.id", [rng.within(2, 4)]);
        self.add("", [state.incarnation()]);
        let is_stored = |it: &&VolumeReport| it.groups.iter().any(|(_, config)| config.in_sync.contains(&id));
        self.add("", [Vec::from_iter(replicas.iter().filter(is_stored).cloned())]);
        self.add("", pick(rng, replicas).cloned());
        self.add(".lost", [Vec::from_iter((1..=NODES + 1).map(|it| device(it).uuid))]);
        self.add(
            "accept_loss AdoptVolume.volume Found.volume",
            state.discovered().keys().copied(),
        );
    }

    fn add_services(&mut self, rng: &mut Rng, state: &State) {
        self.add_text("Export.name export new_paths", pick(rng, state.exports().keys()));
        self.add_text("tenant", pick(rng, state.tenants.keys()).filter(|_| rng.chance(1, 4)));
        self.add_text(
            "profile",
            pick(rng, state.settings.profiles.keys()).filter(|_| rng.chance(1, 4)),
        );
        self.add("", state.notifications.receivers.values().map(|it| it.id));
        self.add("CancelRestart.servers", state.upgrade.reserved.keys().copied());
        self.add("Limits.from", state.settings.inherit_from);
        self.add_text("Expiry.volume", state.upkeep().deleted.values().map(|it| &it.volume));
        if let Some((key, check)) = pick(rng, state.write_checks()) {
            self.add("", [*key]);
            self.add("CheckResult.id late_writes", [check.id]);
        }
    }

    fn add_access(&mut self, rng: &mut Rng, state: &State) {
        self.add("", state.root_step());
        if let Some((name, principal)) = pick(rng, state.principals()) {
            let names = "Principal.name Rotation.name KeyUsed.name Password.name Session.name Device.name \
                         principal credential credentials Caller.name";
            self.add_text(names, [name]);
            self.add("", [principal.key]);
        }
    }

    fn add_volume(&mut self, rng: &mut Rng, state: &State, id: VolumeId, volume: &Volume) {
        let history = &volume.history;
        self.add("", [id]);
        self.add(
            "",
            [
                VolumeRef::Id(id),
                VolumeRef::Id(id),
                VolumeRef::Name(volume.name.clone()),
            ],
        );
        self.add("", [volume.generation]);
        self.add("", [volume.guests.turn]);
        self.add("", [volume.revision]);
        self.add("", [history.table.revision()]);
        self.add("", [Version::end_of(volume.generation)]);
        self.add("", pick(rng, history.snapshots.keys().copied()));
        self.add(".head", [volume.layer]);
        self.add(".number", [history.last_number]);
        self.add("ClosedHead.size_bytes", [volume.size_bytes]);
        self.add("", history.import);
        self.add("", volume.trash);
        self.add(".old", volume.key.clone());
        self.add("Verification.revision", volume.verification());
        self.add("Compaction.id", state.compression.running.get(&id).copied());
        self.add("", [Vec::from_iter(state.groups_of(id).map(|(_, it)| it.epoch))]);
    }

    fn add_group(&mut self, rng: &mut Rng, state: &State, volume: VolumeId) {
        let (index, group) = pick(rng, state.groups_of(volume)).expect("a volume has groups");
        let is_spare = |id: &DeviceId| group.listed_devices().all(|listed| listed != id);
        self.add("", [index]);
        self.add("", [group.epoch]);
        self.add(".from", group.in_sync.clone());
        self.add(
            ".lost awaited newer_replicas",
            [&group.stale[..], &group.joining].concat(),
        );
        self.add(".to spare", state.devices().keys().copied().filter(is_spare));
        let ejected = group.in_sync[1..].to_vec();
        let admitted = [&group.in_sync[..], &group.joining].concat();
        let moved = admitted
            .iter()
            .filter(|id| group.moving.as_ref().is_none_or(|it| it.from != **id));
        self.add(
            "in_sync",
            [moved.copied().collect(), group.in_sync.clone(), ejected, admitted],
        );
        self.add("joining", [Vec::new(), group.stale.clone()]);
    }

    fn add_job(&mut self, rng: &mut Rng, state: &State) {
        if let Some((id, job)) = pick(rng, &state.backups().open) {
            self.add("Job.id Checkpoint.id Target.id .job", [*id]);
            self.add("restored", job.partial);
        }
    }

    fn add_mirror(&mut self, rng: &mut Rng, state: &State) {
        let Some(mirror) = pick(rng, state.mirrors().values()) else {
            return;
        };
        let points = mirror.points.iter().map(|it| it.id);
        self.add("", [mirror.to_ref()]);
        self.add("Mirror.epoch", [mirror.epoch]);
        self.add("Offer.epoch", [mirror.offer_epoch()]);
        self.add("RoundRef.generation", [mirror.generation]);
        self.add("points committed", points);
        self.add(
            ".point",
            mirror
                .incoming
                .as_ref()
                .map(|it| it.id)
                .or(mirror.points.last().map(|it| it.id)),
        );
        self.add(
            "ticket",
            mirror.ticket.map(|it| it.id).or(mirror.offer.map(|it| it.ticket)),
        );
        self.add("MirrorVolumes.volumes", mirror.members.values().copied());
    }
}

pub(super) fn profile(roles: &[Role]) -> PrincipalProfile {
    PrincipalProfile {
        roles: Roles::of(roles),
        tenants: Vec::new(),
        volumes: Vec::new(),
        hosts: Vec::new(),
    }
}

pub(super) fn backup_schedule() -> Schedule {
    Schedule {
        every_ms: DAY_MS,
        keep: 2,
        store: Some("s".into()),
        options: ScheduleOptions {
            expire_deleted_ms: Some(DAY_MS),
            ..ScheduleOptions::default()
        },
        ..Schedule::default()
    }
}
