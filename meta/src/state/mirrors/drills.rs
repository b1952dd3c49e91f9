//! Clones a follower's last point for a drill.

use cairn_proto::ids::DeviceId;
use cairn_proto::planted::Planted;

use super::MirrorRef;
use crate::state::codec::record;
use crate::state::command::{CloneVolume, CreateVolume, VolumeSettings};
use crate::state::history::RequestId;
use crate::state::identity::IdentitySource;
use crate::state::model::State;
use crate::state::{Outcome, Refusal, invalid};

record! {
    /// Command that atomically clones all volumes of a follower's last point. Idempotent by request id.
    #[derive(Default)]
    pub struct TestMirror {
        pub mirror: MirrorRef,
        pub request: RequestId,
        /// Appended to the name of each member to form that of its clone.
        pub suffix: String,
        /// The devices that the proposer considers dead.
        pub unresponsive: Vec<DeviceId>,
    }
}

impl State {
    pub(in crate::state) fn test_mirror(&mut self, time_ms: u64, command: &TestMirror) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            if mirror.is_retry(command.request) {
                return Ok(());
            }
            let layers = state.complete_point(mirror)?.layers;
            if layers.is_empty() {
                return Err(invalid(format!(
                    "the last point of mirror `{0}` has no volumes: run `cairn mirror add` at the primary, and then \
                     `cairn mirror sync {0}` here",
                    mirror.name
                )));
            }
            for (key, layer) in layers {
                let id = mirror.members[&key];
                let source = &state.volumes[&id];
                let volume = CreateVolume {
                    name: format!("{}{}", source.name, command.suffix),
                    identity: match state.planted.is(Planted::DrillKeepsUuid) {
                        true => IdentitySource::Inherited(source.identity),
                        false => IdentitySource::WithSerial(source.identity.serial),
                    },
                    tenant: source.tenant.clone(),
                    size_bytes: source.snapshot(layer)?.size_bytes,
                    layout: None,
                    // A drill starts the same guests, so they need the same access.
                    settings: VolumeSettings {
                        allow_single_replica: source.allow_single_replica,
                        shared: source.guests.shared,
                        ..state.settings_for_clone(source)
                    },
                    force: false,
                    unresponsive: command.unresponsive.clone(),
                };
                state.check_name_is_free(&volume.name)?;
                state.clone_volume(
                    time_ms,
                    &CloneVolume {
                        source: (id, layer),
                        volume,
                    },
                )?;
                state.update_lookup();
            }
            Ok(())
        })
    }
}
