//! Stands in for the export's NVMe frontend: its controllers, and its requests to the metadata servers.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::internal::{
    AdmitInitiatorRequest, ConnectedInitiators, InitiatorGrant, ReportInitiatorsRequest, TargetUpdate,
};
use cairn_client::fencing::api::{Arrival, ClaimMode, GuestEvent, PathEvent, PathNotice, SessionId};
use cairn_meta::state::State;
use cairn_meta::state::cluster::exports::{Export, RegisterExport};
use cairn_proto::guests::{ClaimTerms, Guest};
use cairn_proto::ids::{ClientId, ExportId, GuestName, GuestTurn, VolumeId};
use cairn_proto::level::FEATURE_LEVEL;

use super::nqn_of;

/// The sessions of one export process on one volume.
pub(crate) struct Portal {
    index: usize,
    pub(crate) run: ClientId,
    pub(crate) volume: VolumeId,
    controllers: BTreeMap<SessionId, Controller>,
    intruders: BTreeSet<SessionId>,
}

/// A host's attempt to connect. Simulated hosts know a volume by its id instead of its subsystem.
#[derive(Clone, Debug)]
pub struct Admission {
    ids: [[u8; 16]; 2],
    pub(crate) volume: VolumeId,
    host: usize,
}

impl Admission {
    /// Returns the export's request, with the subsystem that the volume has in `state`.
    pub(crate) fn request(&self, state: &State) -> AdmitInitiatorRequest {
        let volume = state.volumes().get(&self.volume);
        AdmitInitiatorRequest {
            ids: self.ids.map(Vec::from).into(),
            subsystem: volume.map_or(String::new(), |it| it.identity.uuid.subsystem_nqn()),
            host: nqn_of(self.host),
            address: "10.0.1.1".to_string(),
        }
    }
}

struct Controller {
    name: GuestName,
    is_preferred: bool,
    /// Whether the host has responded to a challenge, and the path has been preferred ever since.
    is_active: bool,
}

/// Returns the id of the export `index`, which stays the same across its restarts.
pub(super) fn export_id(index: usize) -> ExportId {
    ExportId([0xe0 + index as u8; 16])
}

fn parse_name(text: &str) -> GuestName {
    text.parse().expect("the leader sends valid names")
}

impl Portal {
    pub(crate) fn new(index: usize, run: ClientId, volume: VolumeId) -> Portal {
        Portal {
            index,
            run,
            volume,
            controllers: BTreeMap::new(),
            intruders: BTreeSet::new(),
        }
    }

    fn ids(&self) -> [[u8; 16]; 2] {
        [export_id(self.index).0, self.run.0]
    }

    fn address(&self) -> String {
        format!("10.0.0.{}:4420", self.index + 1)
    }

    pub(crate) fn registration(&self) -> RegisterExport {
        let export = Export {
            principal: "exports".to_string(),
            host: format!("export-{}", self.index),
            listen: self.address(),
            from: self.address(),
            version: "1".to_string(),
            level: FEATURE_LEVEL,
            ids: self.ids().into(),
        };
        RegisterExport { export, evict: None }
    }

    pub(crate) fn admission(&self, host: usize) -> Admission {
        Admission {
            ids: self.ids(),
            volume: self.volume,
            host,
        }
    }

    /// Returns the names of the connected hosts.
    pub(crate) fn names(&self) -> Vec<GuestName> {
        Vec::from_iter(BTreeSet::from_iter(self.controllers.values().map(|it| it.name)))
    }

    pub(crate) fn report(&self) -> ReportInitiatorsRequest {
        let connected = (!self.controllers.is_empty()).then(|| ConnectedInitiators {
            volume_id: self.volume.0,
            guest_ids: self.names().iter().map(GuestName::to_string).collect(),
        });
        ReportInitiatorsRequest {
            ids: self.ids().map(Vec::from).into(),
            address: self.address(),
            volumes: Vec::from_iter(connected),
        }
    }

    pub(crate) fn is_open(&self, path: SessionId) -> bool {
        self.controllers.contains_key(&path) || self.intruders.contains(&path)
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.controllers.is_empty() && self.intruders.is_empty()
    }

    /// Opens a session on `path`, and returns its arrival event for the gate. With a `grant` it is the session of a
    /// host, and without one that of an ordinary guest.
    pub(crate) fn open(&mut self, path: SessionId, grant: Option<&InitiatorGrant>, turn: GuestTurn) -> Arrival {
        let description = format!("path {}", path.0);
        let name = grant.map_or_else(|| GuestName::of_id(&description), |it| parse_name(&it.guest_id));
        let mode = if grant.is_some() {
            self.controllers.insert(
                path,
                Controller {
                    name,
                    is_preferred: false,
                    is_active: false,
                },
            );
            ClaimMode::Initiator
        } else {
            self.intruders.insert(path);
            [ClaimMode::Local, ClaimMode::Direct, ClaimMode::Command][path.0 as usize % 3]
        };
        Arrival {
            guest: Guest {
                name,
                export: export_id(self.index),
                description,
                ..Guest::default()
            },
            mode,
            turn,
            is_marked: false,
            rings: None,
            terms: ClaimTerms {
                is_forced: mode == ClaimMode::Direct,
                ..ClaimTerms::default()
            },
        }
    }

    /// Ends a session. Returns the event for the gate, unless the session has ended before.
    pub(crate) fn close(&mut self, session: SessionId) -> Option<GuestEvent> {
        let clean_exit = self.intruders.remove(&session);
        (clean_exit || self.controllers.remove(&session).is_some()).then_some(GuestEvent::Left { session, clean_exit })
    }

    pub(crate) fn notify(&mut self, path: SessionId, notice: PathNotice) {
        if let (Some(controller), PathNotice::Preferred(is_preferred)) = (self.controllers.get_mut(&path), notice) {
            controller.is_preferred = is_preferred;
            controller.is_active &= is_preferred;
        }
    }

    pub(crate) fn note_response(&mut self, path: SessionId) {
        self.controllers
            .entry(path)
            .and_modify(|it| it.is_active = it.is_preferred);
    }

    /// Returns the events that `update` causes for the gate. There are none while no host is connected, because the
    /// events reach the gate through a host's controller.
    pub(crate) fn events_of(&self, update: &TargetUpdate) -> Vec<PathEvent> {
        let denied = update.denied.iter().filter(|_| !self.controllers.is_empty());
        let denied = Vec::from_iter(denied.map(|name| parse_name(name)));
        let is_in_doubt = !update.is_holder && self.controllers.values().any(|it| it.is_preferred);
        PathEvent::of_denials(&denied)
            .chain(is_in_doubt.then_some(PathEvent::HolderInDoubt))
            .collect()
    }

    /// Returns the paths that must be closed because of `update`.
    pub(crate) fn unlisted(&self, update: &TargetUpdate) -> Vec<SessionId> {
        let is_unlisted =
            |it: &Controller| !it.is_active && update.unlisted.iter().any(|name| parse_name(name) == it.name);
        self.controllers
            .iter()
            .filter(|(_, it)| is_unlisted(it))
            .map(|(path, _)| *path)
            .collect()
    }
}
