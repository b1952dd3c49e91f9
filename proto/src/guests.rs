//! Types for ensuring that only one guest uses a disk: the claim that an export sends to meta on behalf of a guest, and
//! meta's ruling on it. See RULES.md, D1 to D12.

use std::net::IpAddr;

use ring::digest::{Context, SHA256};

use crate::ids::{ClaimNumber, ClientId, ExportId, Family, Generation, GuestName, GuestTurn, RingPosition};

/// Request to the metadata service to let one VM or tool use a volume, sent by the process that exports the volume to
/// it. Idempotent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claim {
    /// Id of the requesting process, which exports the volume to VMs. The id is new after each restart.
    pub run: ClientId,
    /// Sequence number of this access request among those that the sending process has made for the volume.
    pub number: ClaimNumber,
    /// The VM or tool for which access to the volume is requested.
    pub guest: Guest,
    /// The access that the guest requests.
    pub kind: ClaimKind,
    /// The sender's last known value of a counter that the metadata service increments whenever it grants the volume to
    /// a VM. If the value is stale, the request is accepted only if it gives up the disk, so a delayed request can't
    /// take the disk.
    pub turn: GuestTurn,
    /// Whether the sending process believes that it has the volume attached for writing. If the belief is wrong, the
    /// metadata service accepts this request only if it gives up the disk.
    pub holds: bool,
    /// Sequence number of the earliest access request since which the sending process has served all of this VM's
    /// reads. The metadata service needs it for a VM that reads a disk while another VM owns it, because only the
    /// process that served those reads knows whether they are still current (rule D5).
    pub known_since: ClaimNumber,
    /// Hash of the positions at which the VM's vhost-user request queues started, or `None` if all are zero. For
    /// `Disconnect` and `Handover`: the positions at which they stopped. A live-migration target gets the disk only if
    /// it starts where the source stopped (rule D6).
    pub rings: Option<RingPosition>,
    /// Whether the requester can wait and retry. If so, the metadata service does not yet reject a live-migration
    /// target whose source VM has not reported that it stopped.
    pub may_wait: bool,
}

/// The circumstances of a [`Claim`] that decide whether it may take the disk from a living guest (rules D10 and D11).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClaimTerms {
    /// Whether an operator has requested that the guest take the disk in any case.
    pub is_forced: bool,
    /// Whether the guest is a VM that was started to receive the memory of another one: the target of a live migration,
    /// or a restore.
    pub is_incoming: bool,
    /// Whether the guest connects over TCP.
    pub is_tcp: bool,
    /// Whether the guest is still connecting. Its [`ClaimKind::Query`] then only predicts the verdict of a later claim.
    pub is_connecting: bool,
}

/// Identity of a user of a volume: one start of a VM or tool, as described by the process that serves the volume to it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Guest {
    pub name: GuestName,
    /// Id of the export, the process that serves the volume to this VM or tool; all zeroes if it uses the client
    /// library directly.
    pub export: ExportId,
    /// Process id of the VM or tool on the host that serves the volume to it. Set only if it is identified by its
    /// process.
    pub process: Option<u32>,
    /// An id of the guest's VM that stays the same across live migrations, so that the metadata service can recognize
    /// the migration target (rules D8 and D11). For a TCP guest without a name, a hash of its address.
    pub family: Option<Family>,
    /// Human-readable description of the guest; at most
    /// [`GUEST_MESSAGE_BYTES_MAX`](crate::limits::GUEST_MESSAGE_BYTES_MAX) bytes.
    pub description: String,
}

/// The kind of access to a volume that is requested from the metadata service for a VM or tool. The numeric values are
/// sent on the wire and stored, so they must not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimKind {
    /// Take the disk, unless a living guest has it (rule D10).
    Take = 1,
    /// Request read access while another VM, served by the same exporting process, keeps ownership of the disk. If
    /// there is no such VM, take ownership of the disk.
    Read = 2,
    /// Request read access while another VM, also served by the requesting process, keeps ownership of the disk.
    ReadAlongside = 3,
    /// Take the disk only if it is not in use.
    TakeIfUnused = 4,
    /// Requests no access. A response proves that the metadata servers can commit to their Raft log. If a living guest
    /// keeps the disk, the verdict is the one that `Take` would get.
    Query = 5,
    /// Notice that the VM or tool has disconnected cleanly from the process that serves the volume to it.
    Disconnect = 6,
    /// The guest's process has exited.
    Exited = 7,
    /// Notice that the VM has stopped as the source of a live migration. The metadata service still records it as the
    /// disk's owner, because the migration may fail (rule D6).
    Handover = 8,
    /// Request for access by a newly created block device. Never takes the disk from a running VM (rule D7). If the
    /// device belongs to that VM's live-migration target, it may read, and takes the disk with its first write (rule
    /// D8).
    Plug = 9,
    /// Repeated request for a block device that the metadata service has already given access to the disk. The device
    /// keeps that access; a live-migration target that so far only reads takes the disk once no VM owns it.
    Resume = 10,
    /// First write of a migration target that has so far only read alongside the source guest. Takes the disk, unless
    /// another guest has owned it since the source (rule D8).
    Follow = 11,
    /// Request to serve a remote host on one of its paths. The host must be on the volume's list (rules NV2 and NV4).
    Path = 12,
    /// Notice from the holder that a remote host which was denied can't write any more (rule NV2). Without a guest's
    /// name it changes nothing, and only its ruling matters.
    Drained = 13,
}

/// The metadata service's decision on a request to let a VM or tool use a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The guest now owns the disk.
    Granted,
    /// The requesting VM may read the disk, while another VM keeps ownership of it.
    ReadAlongside,
    /// The requester is a live-migration target. It may read the volume without fencing the source VM, and may take the
    /// disk later (rule D8).
    Following,
    /// The request is denied because another VM or tool keeps the disk (rules D7, D10 and D12). The message
    /// identifies that user.
    Busy(String),
    /// Another guest has the disk, and the leader does not know yet whether it is alive. The request must be repeated.
    Contested,
    /// The guest has lost the disk. The message says who took it, and when.
    Lost(String),
    /// Nothing was granted: the request asked for no access, or was based on stale state.
    NotGranted,
}

/// The metadata service's response to a request to let a VM or tool use a volume, with the volume's resulting state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ruling {
    pub verdict: Verdict,
    /// Current value of the counter that the metadata service increments whenever it grants the volume to a VM or tool.
    /// Later requests include it, so that stale ones can be detected.
    pub turn: GuestTurn,
    /// Fencing token with which the requesting process has the volume attached for writing; `None` if it does not have
    /// it attached.
    pub held: Option<Generation>,
    /// Whether the volume is shared, which allows all VMs served by one exporting process to write to it concurrently.
    pub is_shared: bool,
    /// True if no guest currently owns the disk.
    pub is_vacant: bool,
}

impl ClaimKind {
    /// All variants.
    pub const ALL: [ClaimKind; 13] = [
        ClaimKind::Take,
        ClaimKind::Read,
        ClaimKind::ReadAlongside,
        ClaimKind::TakeIfUnused,
        ClaimKind::Query,
        ClaimKind::Disconnect,
        ClaimKind::Exited,
        ClaimKind::Handover,
        ClaimKind::Plug,
        ClaimKind::Resume,
        ClaimKind::Follow,
        ClaimKind::Path,
        ClaimKind::Drained,
    ];

    /// Returns the variant with this wire value, or `None` if this version does not know it.
    pub fn from_number(number: u32) -> Option<ClaimKind> {
        ClaimKind::ALL.into_iter().find(|want| *want as u32 == number)
    }

    /// Returns true if this kind of request gives up the disk. Such a request asks for no access, and takes effect even
    /// if the sender's information about who owns the disk is stale.
    pub fn is_leaving(self) -> bool {
        matches!(self, ClaimKind::Disconnect | ClaimKind::Exited | ClaimKind::Handover)
    }
}

impl GuestName {
    /// Placeholder name for a VM or tool that can't be identified. The metadata service remembers by name who has lost
    /// a disk to another user, so it can't record that for an anonymous one.
    pub const NONE: GuestName = GuestName([0; 16]);

    /// Derives the name of a guest from the explicit ID that it supplies.
    pub fn of_id(id: &str) -> GuestName {
        GuestName(hash(&[b"id", id.as_bytes()]))
    }

    /// Derives the name of a guest from its process. `start_ticks` is field 22 of `/proc/PID/stat`.
    pub fn of_process(boot_id: &str, process: u32, start_ticks: u64) -> GuestName {
        let process = process.to_le_bytes();
        let start = start_ticks.to_le_bytes();
        GuestName(hash(&[b"process", boot_id.as_bytes(), &process, &start]))
    }
}

impl Family {
    /// Derives a `Family`, the id that a running VM keeps across its live migrations, from an ID string.
    pub fn of_id(id: &str) -> Family {
        Family(hash(&[b"family", id.as_bytes()]))
    }

    /// Derives the family of a VM from the value of QEMU's option `-uuid`.
    pub fn of_vm_uuid(uuid: &str) -> Family {
        Family(hash(&[b"uuid", uuid.to_ascii_lowercase().as_bytes()]))
    }

    /// Derives the family of a TCP guest that has no name from its address.
    pub fn of_address(address: IpAddr) -> Family {
        Family(hash(&[b"address", address.to_canonical().to_string().as_bytes()]))
    }
}

impl ExportId {
    /// Derives the id of the process that exports volumes on the Unix socket `path`; stable until the host reboots.
    /// Containers on one kernel may use the same path, so the device and inode of the socket's `directory` are hashed
    /// too.
    pub fn of_socket(boot_id: &str, path: &[u8], directory: [u64; 2]) -> ExportId {
        let [device, inode] = directory.map(u64::to_le_bytes);
        ExportId(hash(&[b"export", boot_id.as_bytes(), path, &device, &inode]))
    }
}

impl RingPosition {
    /// Hashes `indices`, the index of the next request in each of a guest's vhost-user queues (rings), ordered by queue
    /// number. `None` if all are zero.
    pub fn of(indices: &[u16]) -> Option<RingPosition> {
        let used = indices.iter().rposition(|index| *index != 0)? + 1;
        let bytes: Vec<u8> = indices[..used].iter().flat_map(|index| index.to_le_bytes()).collect();
        Some(RingPosition(hash(&[b"rings", &bytes])))
    }
}

/// Returns the first 16 bytes of the SHA-256 of `parts`, each prefixed with its length.
fn hash(parts: &[&[u8]]) -> [u8; 16] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_le_bytes());
        context.update(part);
    }
    *context.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise an upgrade of the export would give each lost guest a new name.
    #[test]
    fn derived_guest_names_are_stable_across_versions() {
        assert_eq!(
            GuestName::of_id("a").to_string(),
            "b282a83e-bf87-ec45-8192-2afb93d92a32"
        );
        assert_eq!(
            GuestName::of_process("b", 7, 9).to_string(),
            "e97f7f7e-dc71-cda2-5901-bfa047ac3815"
        );
    }

    #[test]
    fn trailing_unused_virtqueues_do_not_change_the_ring_position() {
        assert_eq!(RingPosition::of(&[0, 0]), None);
        assert_eq!(RingPosition::of(&[0, 7, 0]), RingPosition::of(&[0, 7]));
        assert_ne!(RingPosition::of(&[0, 7]), RingPosition::of(&[7]));
    }
}
