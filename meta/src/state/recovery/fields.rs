//! What a metadata recovery does with each field of the state (rule M11). A field is *recovered* from the devices,
//! *derived* from other data, or *lost*; a backup supplies many of the lost ones, as they were at its time.
//!
//! The patterns here, in each `reset_for_recovery` and in each `for_descriptor` have no `..`, so a new field does not
//! compile until it is listed. If its loss changes data, its protection or its encryption, then put it into the
//! descriptor, block the volume, or add it to [`Losses`] or [`CLUSTER_LOSSES`].

use cairn_api::Code;

use super::{NO_RUN, Recovery};
use crate::state::Refusal;
use crate::state::cluster::settings::Settings;
use crate::state::codec::record;
use crate::state::history::Snapshot;
use crate::state::model::{Device, Node, State};
use crate::state::nodes::DeviceAttributes;

/// What a recovery loses without a trace on the devices, so that it cannot tell whether there was anything to lose. A
/// backup shortens the period, but not the list.
const CLUSTER_LOSSES: &[&str] = &[
    "schedules, the labels by which they select volumes, and backup stores",
    "cluster settings, profiles and quotas",
    "notification receivers",
    "labels, weights, media, IOPS and drains of nodes and devices",
    "warnings that a device has lost writes, or that its node has saved discarded writes",
    "names and expiry times of snapshots",
    "warnings that the cluster key was exposed: rotate it if that was due",
    "former keys of volumes, with which a rekey is undone",
    "a rollback or an eviction that reached no device: check recent ones before a guest starts",
    "a rekey that reached no device: check each volume before you destroy an old key",
    "a resize or a change of replicas that reached no device",
];

record! {
    /// The protection of a volume that a metadata recovery has lost (rule M13). In a descriptor: what a recovery from
    /// that descriptor would lose.
    #[derive(Copy, Default)]
    pub struct Losses {
        /// An unfinished increase of the number of replicas or of the write quorum.
        pub redundancy: bool,
        /// The volume's own snapshot and backup schedules.
        pub schedules: bool,
    }
}

impl Losses {
    /// Nothing was lost.
    pub const NONE: Losses = Losses {
        redundancy: false,
        schedules: false,
    };

    /// Returns whether anything was lost.
    pub fn any(self) -> bool {
        self != Losses::NONE
    }

    /// Returns the losses that are not among `acknowledged`.
    pub(super) fn without(self, acknowledged: Losses) -> Losses {
        Losses {
            redundancy: self.redundancy && !acknowledged.redundancy,
            schedules: self.schedules && !acknowledged.schedules,
        }
    }

    /// Returns the value of `cairn volume adopt --acknowledge` for these losses.
    pub(crate) fn argument(self) -> String {
        let Losses { redundancy, schedules } = self;
        let names = [redundancy.then_some("redundancy"), schedules.then_some("schedules")];
        Vec::from_iter(names.into_iter().flatten()).join(",")
    }

    /// Names the losses for an operator; `None` if there are none.
    pub(crate) fn description(self) -> Option<String> {
        let Losses { redundancy, schedules } = self;
        let names = [
            redundancy.then_some("an increase of its replicas or write quorum"),
            schedules.then_some("its schedules"),
        ];
        self.any()
            .then(|| Vec::from_iter(names.into_iter().flatten()).join(" and "))
    }
}

impl State {
    /// Describes what the last recovery may have lost in the whole cluster (rule M13). Empty if there was no recovery.
    pub fn cluster_losses(&self) -> &'static [&'static str] {
        if self.recovery.has_begun { CLUSTER_LOSSES } else { &[] }
    }

    /// Checks that a request to finish the recovery in progress repeats all of [`State::cluster_losses`]. The proposer
    /// checks this, because the wording may differ between the servers' versions.
    ///
    /// # Errors
    /// `invalid-argument`, with the first loss that is missing.
    pub fn check_losses_acknowledged(&self, acknowledged: &[String]) -> Result<(), Refusal> {
        let mut losses = self.cluster_losses().iter().copied();
        match losses.find(|loss| !acknowledged.iter().any(|it| it.as_str() == *loss)) {
            Some(loss) if self.is_recovering() => {
                let text = format!(
                    "the request does not acknowledge a possible loss ({loss}): run `cairn meta recover finish`, or \
                     pass the recovery's `losses` as `acknowledged_losses`"
                );
                Err(Refusal::new(Code::InvalidArgument, text))
            }
            _ => Ok(()),
        }
    }

    /// Drops from each table what a recovery must not rely on. [`State::recover`] takes the steps that span subjects.
    pub(super) fn reset_tables(&mut self) {
        let State {
            // Recovered from descriptors and configurations (M5, M6).
            volumes: _,
            groups: _,
            // Recovered from the devices (U4).
            feature_level: _,
            // Derived from the parameters of the recovery and from credentials (M1, M3, M9).
            cluster: _,
            incarnation: _,
            last_volume: _,
            last_node: _,
            members: _,
            principals: _,
            // Derived: the processes register again. Labels, weights and drains need a backup.
            nodes,
            devices: _,
            exports: _,
            plugs: _,
            twins: _,
            upgrade,
            // Derived from `volumes`.
            names: _,
            lookup: _,
            // From the backup, or zero: only differences count.
            deletions: _,
            releases: _,
            // From the backup, or lost: see `CLUSTER_LOSSES`.
            settings: _,
            tenants: _,
            // From the backup, or lost: these only record the past.
            versions: _,
            usage_days: _,
            former_names: _,
            // Only for tests.
            test_level_noted_ms: _,
            planted: _,
            // The subject decides.
            recovery,
            logins,
            trust,
            targets,
            mirrors,
            waits,
            late_writes,
            events,
            guest_errors,
            compression,
            hosts,
            backups,
            store_usage,
            notifications,
            upkeep,
            sets,
            protection,
            load_archive,
        } = self;
        *upgrade = Default::default();
        nodes.change_range(.., |_, node| node.run = NO_RUN);
        recovery.reset_for_recovery();
        logins.reset_for_recovery();
        trust.reset_for_recovery();
        targets.reset_for_recovery();
        mirrors.reset_for_recovery();
        waits.reset_for_recovery();
        late_writes.reset_for_recovery();
        events.reset_for_recovery();
        guest_errors.reset_for_recovery();
        compression.reset_for_recovery();
        hosts.reset_for_recovery();
        backups.reset_for_recovery();
        store_usage.reset_for_recovery();
        notifications.reset_for_recovery();
        upkeep.reset_for_recovery();
        sets.reset_for_recovery();
        protection.reset_for_recovery();
        load_archive.reset_for_recovery();
    }
}

impl Recovery {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let Recovery {
            // Derived in `State::recover`.
            has_begun: _,
            is_active: _,
            source_ms: _,
            generation_step: _,
            unknown: _,
            last_grants: _,
            // Derived from credentials, in addition to what the backup has.
            has_new_root: _,
            former_roots: _,
            unconfirmed: _,
            returned: _,
            // Only what the backup has. A guest whose disconnect is forgotten blocks its disk until it counts as dead.
            disconnected: _,
            // Recovered from the reports, in addition to what the backup has.
            discovered: _,
            served_from: _,
            newer: _,
            with_late_writes: _,
            device_level: _,
            // Lost on purpose: each device must report again (M8).
            reported,
            lost,
        } = self;
        reported.clear();
        lost.clear();
    }
}

// The records within the tables. These patterns never run: they only make the compiler ask about each new field.
const _: fn(&Settings) = |record| {
    let Settings {
        // From the backup, or lost: see `CLUSTER_LOSSES`.
        cluster_name: _,
        rebuild_after_ms: _,
        trash_keep_ms: _,
        slow_after_ms: _,
        max_lock_ms: _,
        dead_after_ms: _,
        finish_upgrade_after_ms: _,
        purge_when_full: _,
        overcommit_percent: _,
        refuse_overcommit: _,
        balance_paused: _,
        profiles: _,
        schedules: _,
        // From the backup, or lost with the defaults that were being propagated.
        inherit_from: _,
        // From the backup, or lost: the problems are then reported again.
        mutes: _,
    } = record;
};

const _: fn(&Node) = |record| {
    let Node {
        // Derived: the node registers again.
        name: _,
        principal: _,
        run: _,
        domain: _,
        version: _,
        feature_level: _,
        // From the backup, or lost: see `CLUSTER_LOSSES`.
        labels: _,
        draining: _,
        // From the backup, or lost: the replicas of an absent node are then rebuilt earlier.
        maintenance_until_ms: _,
    } = record;
};

const _: fn(&Device) = |record| {
    let Device {
        // Derived: the device registers again, or is declared lost (M8).
        node: _,
        principal: _,
        addresses: _,
        capacity_bytes: _,
        used_bytes: _,
        state: _,
        problem: _,
        unresponsive: _,
        run: _,
        // From the backup, or lost: see `CLUSTER_LOSSES`. The sequence number continues from the next registration.
        commit_seq: _,
        lost_writes: _,
        // See the next pattern.
        attributes: _,
    } = record;
};

const _: fn(&DeviceAttributes) = |record| {
    let DeviceAttributes {
        // Derived: the device registers again.
        hardware: _,
        // From the backup, or lost: see `CLUSTER_LOSSES`.
        draining: _,
        medium: _,
        weight: _,
        iops: _,
        // From the backup, or lost: these only measure waiting times.
        absent_ms: _,
        gone_ms: _,
    } = record;
};

const _: fn(&Snapshot) = |record| {
    let Snapshot {
        // Recovered from the devices' tables (M10). Bookmarks need a backup.
        kind: _,
        view: _,
        cut: _,
        // Recovered from the descriptor, in `restore_locks`.
        lock: _,
        // From the backup, or lost with the snapshot's schedule: see `CLUSTER_LOSSES`.
        deferred_lock_ms: _,
        // Derived in `restore_history` and `link_clones`. Without a backup, the size is the volume's largest.
        size_bytes: _,
        clones: _,
        may_have_clones: _,
        // From the backup, or derived: the devices confirm the snapshot again (T2).
        confirmed: _,
        // From the backup, or lost: see `CLUSTER_LOSSES`. The snapshot is then kept until it is deleted by hand.
        name: _,
        expires_ms: _,
        schedule: _,
        labels: _,
        // From the backup, or lost: these only describe how the snapshot was taken.
        request: _,
        is_multi_volume: _,
        is_frozen: _,
        freeze_failure: _,
        taken_ms: _,
        creator: _,
        // From the backup, or lost: the volume then counts as changed.
        changes: _,
        // Lost on purpose: the snapshot may have been made private after the backup.
        public: _,
    } = record;
};
