//! Remote hosts (*initiators*) for the model and the simulator: their multipath driver, the export's record of their
//! controllers, and the checker of rules NV2, NV4, NV5 and NV7. The NVMe wire format is left out.
//!
//! Reading order: `messages`, `hosts`, `portal`, `checker`, `timeline`.

mod checker;
mod hosts;
mod messages;
mod portal;
mod timeline;

use cairn_meta::state::State;
use cairn_meta::state::command::{AllowInitiator, Command, DenyInitiator, EvictVolume, VolumeRef};
use cairn_proto::ids::VolumeId;

pub(crate) use self::checker::{DENIALS_COMPLETE, PROGRESS};
pub(crate) use self::hosts::{Hosts, Workload};
pub use self::messages::{Completion, ExportEvent, ExportMessage, HostMessage, Io};
pub use self::portal::Admission;
pub(crate) use self::portal::Portal;
pub(crate) use self::timeline::SnapshotContent;

/// Number of hosts that the operator may allow.
pub(crate) const HOSTS: usize = 3;
/// The pseudo host index of ordinary guests, which try to use the volume although it is reserved for the hosts.
pub(crate) const INTRUDER: usize = HOSTS;
/// Number of blocks whose content is checked.
pub(crate) const BLOCKS: usize = 8;
/// Size of the volume.
pub(crate) const VOLUME_BYTES: u64 = 1 << 20;

fn nqn_of(host: usize) -> String {
    format!("nqn.2026-01.test:{host}")
}

/// Returns the command that denies `host`.
pub(crate) fn denial(id: VolumeId, host: usize) -> Command {
    DenyInitiator::new(VolumeRef::Id(id), Some(nqn_of(host))).into()
}

/// Returns the operator's next command to bring the volume to exactly the `wanted` allowed hosts and to `exports`
/// paths, or `None` if no command is needed. Without `may_evict`, the operator assumes that a volume without listed
/// hosts is held for hosts that a metadata recovery has lost, and not for an ordinary guest.
pub(crate) fn next_command(
    state: &State,
    id: VolumeId,
    wanted: [bool; HOSTS],
    exports: usize,
    may_evict: bool,
) -> Option<Command> {
    let volume = VolumeRef::Id(id);
    let guests = &state.volumes().get(&id)?.guests;
    let target = state.target(id);
    let is_allowed = |host| target.is_some_and(|target| target.allowed().any(|it| it.nqn == nqn_of(host)));
    if let Some(host) = (0..HOSTS).find(|host| !wanted[*host] && is_allowed(*host)) {
        return Some(denial(id, host));
    }
    // After a metadata recovery, each host must be allowed again.
    let is_allowed =
        |host| target.is_some_and(|target| target.allowed().any(|it| it.nqn == nqn_of(host) && !it.is_unconfirmed));
    let lacks_paths = target.is_some_and(|target| target.paths.len() < exports);
    let candidates = (0..HOSTS).filter(|host| wanted[*host] && (lacks_paths || !is_allowed(*host)));
    let host = candidates.min_by_key(|host| is_allowed(*host))?;
    let record = &state.volumes()[&id];
    let is_held =
        record.holder.as_ref().is_some_and(|it| !it.repair_worker) && record.history.evicted != Some(guests.turn);
    if may_evict && target.is_none() && (is_held || guests.guest.is_some()) {
        // An ordinary guest has taken the volume while it had no hosts, and must be evicted first.
        return Some(
            EvictVolume {
                volume,
                turn: guests.turn,
            }
            .into(),
        );
    }
    let mut allow = AllowInitiator::new(volume, &nqn_of(host));
    if !guests.shared {
        allow.family = "cluster".to_string();
    }
    Some(allow.into())
}
