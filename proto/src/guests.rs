//! Types for ensuring that only one guest uses a disk: the claim that an export sends to meta on behalf of a guest, and
//! meta's ruling on it. See RULES.md, D1 to D8.

use ring::digest::{Context, SHA256};

use crate::ids::{ClaimNumber, ClientId, ExportId, Family, Generation, GuestName, GuestTurn, RingPosition};

/// An export's request to meta for access to a volume on behalf of one guest. Idempotent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claim {
    /// Id of the export process that sends the claim; new after each restart.
    pub run: ClientId,
    /// Sequence number of this claim (a request for access to a volume) among those that the export process has sent
    /// for the volume.
    pub number: ClaimNumber,
    /// The guest for which the export requests access to the volume.
    pub guest: Guest,
    /// The access that the guest requests.
    pub kind: ClaimKind,
    /// The volume's turn (a counter that meta increments whenever it grants the volume to a guest), as last seen by the
    /// export. If the value is stale, meta accepts the request only if it gives up the disk, so a delayed request can't
    /// take the disk.
    pub turn: GuestTurn,
    /// Whether the export believes that it is the volume's holder. If the belief is wrong, meta accepts this request
    /// only if it gives up the disk.
    pub holds: bool,
    /// Sequence number of the access request (claim) since which this export process has seen every read of the guest.
    /// Meta needs it for a guest that reads alongside another: only that process knows whether those reads are still
    /// current (rule D5).
    pub known_since: ClaimNumber,
    /// Hash of the positions at which the guest's vhost-user request queues (rings) started, if not zero. For
    /// `Disconnect` and `Handover`: the positions at which they stopped. Meta grants the disk to a migration target
    /// only if it starts where the source stopped (rule D6).
    pub rings: Option<RingPosition>,
    /// If set, the guest will retry this request. Meta then does not yet reject a live-migration target whose source
    /// has not reported that it stopped.
    pub may_wait: bool,
}

/// A guest (one start of a VM or tool), as described by its export.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Guest {
    pub name: GuestName,
    /// The export that serves the guest; all zeroes if the guest uses the client library directly.
    pub export: ExportId,
    /// The guest's process id on the export's host, if the guest is identified by its process.
    pub process: Option<u32>,
    /// For a block device whose VM may be live-migrated: an id of that VM that stays the same across migrations, so
    /// that meta can recognize the migration target (rule D8).
    pub family: Option<Family>,
    /// Human-readable description of the guest; at most
    /// [`GUEST_MESSAGE_BYTES_MAX`](crate::limits::GUEST_MESSAGE_BYTES_MAX) bytes.
    pub description: String,
}

/// The kind of access to a volume that an export requests from meta for a guest. The numeric values are sent on the
/// wire and stored, so they must not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimKind {
    /// Take the disk, even from another guest.
    Take = 1,
    /// Request read access alongside another guest of the same export that owns the disk. If there is no such guest,
    /// take ownership of the disk.
    Read = 2,
    /// Request read access alongside the guest that owns the disk and is served by this export process.
    ReadAlongside = 3,
    /// Take the disk only if it is not in use.
    TakeIfUnused = 4,
    /// Requests no access and changes nothing. A response proves that the metadata servers can commit to their Raft
    /// log.
    Query = 5,
    /// The guest has disconnected cleanly from this export process.
    Disconnect = 6,
    /// The guest's process has exited.
    Exited = 7,
    /// The guest has stopped as the source of a live migration. Meta still records it as the disk's owner, because the
    /// migration may fail (rule D6).
    Handover = 8,
    /// Request for a newly created block device. Never takes the disk from a live guest (rule D7). If that guest is the
    /// same VM, being migrated, the device becomes its follower: it may read, and takes the disk with its first write
    /// (rule D8).
    Plug = 9,
    /// Repeated request for a block device that meta has already given access. The device keeps that access; a
    /// migration target that so far only reads takes the disk once no guest owns it.
    Resume = 10,
    /// First write of a migration target that has so far only read alongside the source guest. Takes the disk, unless
    /// another guest has owned it since the source (rule D8).
    Follow = 11,
}

/// Meta's decision on a guest's request for access to a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The guest now owns the disk.
    Granted,
    /// The guest may read alongside another guest.
    ReadAlongside,
    /// The block device is a migration target. It may read the volume without displacing the current holder, and may
    /// take the disk later (rule D8).
    Following,
    /// Another guest keeps the disk (D7). The message identifies that guest.
    Busy(String),
    /// The guest has lost the disk. The message says who took it, and when.
    Lost(String),
    /// Nothing was granted: the request asked for no access, or was based on stale state.
    NotGranted,
}

/// Meta's response to an export's request to let a guest use a volume, with the volume's resulting state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ruling {
    pub verdict: Verdict,
    /// Current value of the counter that meta increments whenever it grants the volume to a guest.
    pub turn: GuestTurn,
    /// Generation under which the requesting export process holds the volume; `None` if it does not hold it.
    pub held: Option<Generation>,
    /// Whether the volume is shared, which allows all guests of one export to write to it concurrently.
    pub is_shared: bool,
    /// True if no guest currently owns the disk.
    pub is_vacant: bool,
}

impl ClaimKind {
    /// All variants.
    pub const ALL: [ClaimKind; 11] = [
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
    ];

    /// Returns the variant with this wire value, or `None` if this version does not know it.
    pub fn from_number(number: u32) -> Option<ClaimKind> {
        ClaimKind::ALL.into_iter().find(|want| *want as u32 == number)
    }

    /// Returns true if this kind of request gives up the disk. Such a request asks for no access, and takes effect even
    /// if the export's view of the volume's ownership is stale.
    pub fn is_leaving(self) -> bool {
        matches!(self, ClaimKind::Disconnect | ClaimKind::Exited | ClaimKind::Handover)
    }
}

impl GuestName {
    /// Placeholder name for an anonymous guest. Meta identifies displaced guests by name, so it can't record that an
    /// anonymous guest has lost a disk.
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
}

impl ExportId {
    /// Derives the id of the export that listens on the Unix socket `path`; stable until the host reboots. Containers
    /// on one kernel may use the same path, so the device and inode of the socket's `directory` are hashed too.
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
    fn names_do_not_change_between_versions() {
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
    fn unused_rings_do_not_change_a_position() {
        assert_eq!(RingPosition::of(&[0, 0]), None);
        assert_eq!(RingPosition::of(&[0, 7, 0]), RingPosition::of(&[0, 7]));
        assert_ne!(RingPosition::of(&[0, 7]), RingPosition::of(&[7]));
    }
}
