//! Follows the exports' reports of volumes that VMs have plugged in but not claimed, commits them, and protects these
//! volumes (rule HO7).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::limits::REPORTED_GUESTS_MAX;
use cairn_api::{Code, admin};
use cairn_proto::ids::{ClientId, VolumeId};
use cairn_proto::time::Time;

use crate::leader::ClusterView;
use crate::limits::{EXPORT_SILENCE_MS, PLUG_RECONNECT_MS, PLUG_UPDATES_MAX};
use crate::state::cluster::plugs::{NotePlugs, Plug, Plugs};
use crate::state::command::VolumeRef;
use crate::state::{Refusal, State};

/// The plugs of each registered export that has reported to this leader, by the export's name.
#[derive(Debug, Default)]
pub(super) struct PlugReports {
    all: BTreeMap<String, PlugReport>,
    /// The exports whose plugs may differ from the replicated state.
    uncommitted: BTreeSet<String>,
}

#[derive(Debug)]
struct PlugReport {
    run: ClientId,
    /// Time of the first report of `run` to this leader.
    since: Time,
    /// The reported plugs, and those of a former process whose VMs may still reconnect.
    plugs: Plugs,
}

impl PlugReports {
    /// Records that the process `run` of the export `name` has reported the volumes in `plugged`, each with its VM.
    pub(super) fn record(
        &mut self,
        state: &State,
        name: &str,
        run: ClientId,
        plugged: BTreeMap<VolumeId, String>,
        now: Time,
    ) {
        let earlier = self.all.remove(name);
        let since = earlier.as_ref().filter(|it| it.run == run).map_or(now, |it| it.since);
        let mut plugs = Plugs::from_iter(plugged.into_iter().map(|(id, guest)| (id, Plug { guest, run })));
        if now < since + Duration::from_millis(PLUG_RECONNECT_MS) {
            let known = earlier.as_ref().map(|it| &it.plugs).or(state.plugs.get(name));
            for (id, plug) in known.into_iter().flatten().filter(|(_, plug)| plug.run != run) {
                if plugs.len() < REPORTED_GUESTS_MAX {
                    plugs.entry(*id).or_insert_with(|| plug.clone());
                }
            }
        }
        if !is_committed(state, name, &plugs) {
            self.uncommitted.insert(name.to_string());
        }
        self.all.insert(name.to_string(), PlugReport { run, since, plugs });
    }

    /// Returns the commands that commit the changed plugs. The next report makes up for a command that is lost.
    pub(super) fn due(&mut self, state: &State) -> Vec<NotePlugs> {
        self.all.retain(|name, _| state.exports.contains_key(name));
        let names = std::iter::from_fn(|| self.uncommitted.pop_first());
        let changed = names.filter_map(|export| {
            let plugs = &self.all.get(&export)?.plugs;
            (!is_committed(state, &export, plugs)).then(|| NotePlugs {
                plugs: plugs.clone(),
                export,
            })
        });
        changed.take(PLUG_UPDATES_MAX).collect()
    }
}

fn is_committed(state: &State, export: &str, plugs: &Plugs) -> bool {
    state.plugs.get(export).map_or(plugs.is_empty(), |it| it == plugs)
}

impl ClusterView<'_> {
    /// Iterates over the plugs of volume `id`, each with the name of its export.
    fn plugs_of(&self, id: VolumeId) -> impl Iterator<Item = (&String, &Plug)> {
        let reports = &self.leader.term.plugs.all;
        let reported = reports.iter().map(|(name, report)| (name, &report.plugs));
        let committed = self.state.plugs.iter().filter(|(name, _)| !reports.contains_key(*name));
        let all = reported.chain(committed);
        all.filter_map(move |(name, plugs)| Some((name, plugs.get(&id)?)))
            .filter(|(name, _)| self.state.exports.contains_key(*name))
    }

    fn describe_plug(&self, (export, plug): (&String, &Plug)) -> String {
        match self.export_state(export) {
            admin::State::Down => format!(
                "{} (its export is down; if that host is lost, run `cairn export remove {export}`)",
                plug.guest
            ),
            _ => plug.guest.clone(),
        }
    }

    /// Describes a VM that has volume `id` plugged in without a claim, if there is one.
    pub(super) fn plugged_into(&self, id: VolumeId) -> Option<String> {
        self.plugs_of(id).next().map(|plug| self.describe_plug(plug))
    }

    /// Fails if a VM has plugged in the volume, but has not claimed it. With `ignores_dead`, a VM does not count if its
    /// export has been silent for `dead-after`, like a guest that has claimed the volume.
    ///
    /// # Errors
    /// `volume-attached`, or `busy` while a new leader waits for the first reports of the exports.
    pub fn check_unplugged(&self, selector: &VolumeRef, ignores_dead: bool) -> Result<(), Refusal> {
        let (id, volume) = self.state.find(selector)?;
        if volume.trash.is_some() {
            return Ok(());
        }
        let leader_since = self.leader.term.observations.leader_since;
        let is_dead = |export: &str| {
            let seen_at = self.leader.export_seen_at(export).unwrap_or(leader_since);
            self.now >= seen_at + Duration::from_millis(self.state.settings.dead_after_ms)
        };
        if let Some(plug) = self.plugs_of(id).find(|(export, _)| !(ignores_dead && is_dead(export))) {
            let message = format!(
                "volume `{}` is in use by {}: detach it from that guest first, or use --force",
                volume.name,
                self.describe_plug(plug)
            );
            return Err(Refusal::new(Code::VolumeAttached, message));
        }
        // A disk may have been plugged in during the election.
        let reports = &self.leader.term.plugs.all;
        let is_new = self.now < leader_since + Duration::from_millis(EXPORT_SILENCE_MS);
        if is_new && self.state.exports.keys().any(|name| !reports.contains_key(name)) {
            let message = "a newly elected leader has not received reports from all exports yet: try again";
            return Err(Refusal::new(Code::Busy, message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::internal::ReportGuestsRequest;
    use cairn_proto::ids::ExportId;
    use cairn_proto::level::Level;
    use cairn_trust::Role;

    use super::*;
    use crate::leader::testing::{OWN_ID, Rig, VERSION};
    use crate::state::access::tests::caller;
    use crate::state::cluster::exports::{Export, RegisterExport, RemoveExport};
    use crate::state::tests::{GIB, by_name, create};

    const EXPORT: ExportId = ExportId([7; 16]);

    /// Returns a cluster with volume `v`, and the export `host1`.
    fn with_export() -> Rig {
        let mut rig = Rig::new(3);
        rig.apply(create("v", GIB));
        rig.add_principal("hypervisor", 100, Role::Hypervisor);
        let export = Export {
            principal: "hypervisor".into(),
            host: "host1".into(),
            listen: "/run/cairn".into(),
            from: String::new(),
            version: VERSION.into(),
            level: Level::FIRST,
            ids: vec![EXPORT.0],
        };
        rig.apply(RegisterExport { export, evict: None });
        rig
    }

    /// Reports as the export's process `run` whether a VM has `v` plugged in.
    fn report(rig: &mut Rig, run: u8, is_plugged: bool) {
        let request = ReportGuestsRequest {
            export_id: EXPORT.to_string(),
            client_ids: vec![EXPORT.0.to_vec(), vec![run; 16]],
            plugged: is_plugged.then(|| ("v".into(), "vm1".into())).into_iter().collect(),
            ..ReportGuestsRequest::default()
        };
        let sender = caller("hypervisor", 100);
        rig.call_as(&sender, |leader, cx, access| {
            leader.handle_guest_report(cx, access, request)
        })
        .unwrap();
    }

    fn check(rig: &mut Rig, ignores_dead: bool) -> Result<(), Code> {
        let checked = rig.call(|leader, cx| leader.view(cx).check_unplugged(&by_name("v"), ignores_dead));
        checked.map_err(|refusal| refusal.code)
    }

    #[test]
    fn plug_outlasts_an_election_and_an_outage_of_its_export() {
        let mut rig = with_export();
        rig.pass_with(2, |rig| report(rig, 1, true));
        rig.fixture.0 = State::decode(&rig.state().encode()).unwrap();
        rig.elect(OWN_ID);
        assert_eq!(check(&mut rig, true), Err(Code::VolumeAttached));
        rig.pass(rig.state().settings.dead_after_ms / 1000);
        assert_eq!(check(&mut rig, false), Err(Code::VolumeAttached));
        assert_eq!(
            check(&mut rig, true),
            Ok(()),
            "a platform deletes the disks of a dead host"
        );

        let guest = rig.call(|leader, cx| leader.view(cx).plugged_into(VolumeId(1)));
        assert!(guest.unwrap().contains("`cairn export remove host1`"));
        rig.apply(RemoveExport { name: "host1".into() });
        assert_eq!(check(&mut rig, false), Ok(()));
        assert!(rig.state().plugs.is_empty());
    }

    #[test]
    fn plug_ends_with_the_report_of_its_process_or_if_its_vm_does_not_reconnect() {
        let mut rig = with_export();
        rig.pass_with(2, |rig| report(rig, 1, true));
        report(&mut rig, 1, false);
        assert_eq!(check(&mut rig, false), Ok(()));

        rig.pass_with(2, |rig| report(rig, 1, true));
        rig.pass_with(PLUG_RECONNECT_MS / 1000, |rig| report(rig, 2, false));
        assert_eq!(check(&mut rig, false), Err(Code::VolumeAttached));
        rig.pass_with(2, |rig| report(rig, 2, false));
        assert_eq!(check(&mut rig, false), Ok(()));
        assert!(rig.state().plugs.is_empty());
    }

    #[test]
    fn new_leader_waits_for_the_plugs_of_each_export_until_it_is_down() {
        let mut rig = with_export();
        rig.elect(OWN_ID);
        assert_eq!(check(&mut rig, false), Err(Code::Busy));
        report(&mut rig, 1, false);
        assert_eq!(check(&mut rig, false), Ok(()));
        rig.elect(OWN_ID);
        rig.pass(EXPORT_SILENCE_MS / 1000);
        assert_eq!(check(&mut rig, false), Ok(()));
    }
}
