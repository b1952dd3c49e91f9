//! Tracks how long the cluster has waited for an unresponsive device before rebuilding its replicas. The wait carries
//! over to the next leader.
//!
//! The state stores the total time that leaders have waited, not the time at which the device stopped responding.
//! *Why:* 1. All nodes are stopped for a night, then the metadata servers. 2. In the morning some nodes start a minute
//! after the others. 3. By the wall clock they were down for hours, so all their replicas would be rebuilt.

use std::time::Duration;

use cairn_proto::ids::DeviceId;
use cairn_proto::time::Time;

use super::observations::Observations;
use crate::limits::{ABSENCE_STEP_MS, REPORTS_MAX, SILENCE_NOTED_MS};
use crate::state::command::DeviceNote;
use crate::state::model::{Device, State};

impl Observations {
    /// Returns the total time that this leader and earlier ones have waited for the device to respond. Time in
    /// maintenance does not count.
    pub fn absence(&self, id: &DeviceId, device: &Device, now: Time) -> Duration {
        match self.waited.get(id) {
            Some((at, waited)) => *waited + now.saturating_since(*at),
            None if self.was_seen(id) => self.time_since_seen(id, now),
            None => Duration::from_millis(device.attributes.absent_ms) + self.time_since_seen(id, now),
        }
    }
}

/// Returns the liveness changes to commit to the Raft log: one for each device that has become unresponsive, has
/// returned, or whose recorded downtime has grown by another `ABSENCE_STEP_MS`.
pub(super) fn absence_updates(state: &State, view: &mut Observations, now: Time) -> Vec<DeviceNote> {
    view.waited.retain(|id, _| state.devices().contains_key(id));
    let mut notes = Vec::new();
    let absent = view.device_liveness(state, now).filter(|(_, device, is_live)| {
        device.is_in_use() && (!is_live || device.unresponsive || device.attributes.absent_ms > 0)
    });
    for (id, device, _) in Vec::from_iter(absent) {
        let mut absence = Duration::ZERO;
        if view.served_for(id, now).is_none() {
            if !state.is_in_maintenance(id) {
                absence = view.absence(id, device, now);
            }
            // From now on the state includes this leader's own wait, which must not be counted twice.
            view.waited.insert(*id, (now, absence));
        }
        notes.extend(absence_update(view, (id, device), absence, now));
    }
    notes.truncate(REPORTS_MAX);
    notes
}

fn absence_update(
    view: &Observations,
    (id, device): (&DeviceId, &Device),
    absence: Duration,
    now: Time,
) -> Option<DeviceNote> {
    let ms = Duration::from_millis;
    let served = view.served_for(id, now);
    let unresponsive = match device.unresponsive {
        true => served.is_none_or(|served| served < ms(SILENCE_NOTED_MS.1)),
        false => view.time_since_seen(id, now) >= ms(SILENCE_NOTED_MS.0),
    };
    let noted = ms(device.attributes.absent_ms);
    let has_grown = noted < view.timeout && absence >= noted + ms(ABSENCE_STEP_MS);
    (unresponsive != device.unresponsive || has_grown || absence < noted).then(|| DeviceNote {
        id: *id,
        unresponsive,
        absent_ms: u64::try_from(absence.as_millis()).unwrap_or(u64::MAX),
        cause: match served {
            _ if unresponsive == device.unresponsive => String::new(),
            Some(served) => format!("up continuously for {} s", served.as_secs()),
            None if view.is_alive(device.node, now) => {
                "the device's node is up, but is not serving the device".to_string()
            }
            None => "the device's node is down".to_string(),
        },
    })
}
