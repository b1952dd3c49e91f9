//! Types for ensuring that only one guest uses a disk: the claim that an export sends to meta on behalf of a guest, and
//! meta's ruling on it. See RULES.md, D1 to D8.

use ring::digest::{Context, SHA256};

use crate::ids::{ClaimNumber, ClientId, ExportId, Family, Generation, GuestName, GuestTurn, RingPosition};

/// An export's request to meta for access to a volume on behalf of one guest. Idempotent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claim {
    /// Id of the export process that sends the claim; new after each restart.
    pub run: ClientId,
    /// Sequence number among this export process's claims for this volume.
    pub number: ClaimNumber,
    /// The guest on whose behalf the claim is made.
    pub guest: Guest,
    /// The access that the guest requests.
    pub kind: ClaimKind,
    /// The volume's turn (count of grants to guests) as last seen by the export. If it is stale, only a claim that
    /// gives up the disk takes effect, so a delayed claim can't take the disk.
    pub turn: GuestTurn,
    /// Whether the export assumes that it holds the volume. If the assumption is wrong, only a claim that gives up the
    /// disk takes effect.
    pub holds: bool,
    /// Number of the claim since which this export process has observed all of the guest's reads (D5).
    pub known_since: ClaimNumber,
    /// Position at which the guest's vhost-user rings started, if not zero. For `Disconnect` and `Handover`: the position
    /// at which they stopped (D6).
    pub rings: Option<RingPosition>,
    /// If set, the guest will retry, so meta does not yet reject it for lack of a migration handover.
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
    /// For a block device: the VM that uses it, if that VM may be live-migrated (D8).
    pub family: Option<Family>,
    /// Human-readable description of the guest; at most
    /// [`GUEST_MESSAGE_BYTES_MAX`](crate::limits::GUEST_MESSAGE_BYTES_MAX) bytes.
    pub description: String,
}

/// The kind of access that a claim requests. The numeric values are sent on the wire and stored, so they must not
/// change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimKind {
    /// Take the disk, even from another guest.
    Take = 1,
    /// Read alongside another guest of the same export. If there is none, take the disk.
    Read = 2,
    /// Read alongside the guest that this export process serves.
    ReadAlongside = 3,
    /// Take the disk only if it is not in use.
    TakeIfUnused = 4,
    /// Change nothing. A response proves that meta can commit.
    Query = 5,
    /// The guest has disconnected cleanly from this export process.
    Disconnect = 6,
    /// The guest's process has exited.
    Exited = 7,
    /// The guest has stopped for a live migration. Meta keeps its name, because the migration may fail (D6).
    Handover = 8,
    /// Claim for a new block device. Never takes the disk from a live guest (D7); if that guest is the same migrating
    /// VM, the device becomes its follower (D8).
    Plug = 9,
    /// Claim for a block device that has already received a ruling. It keeps its current access; a follower takes the
    /// disk once no guest has it.
    Resume = 10,
    /// First write of a follower (a migration target). Takes the disk if no other guest has had it since the followed
    /// guest (D8).
    Follow = 11,
}

/// Meta's decision on a guest's claim to a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The guest now owns the disk.
    Granted,
    /// The guest may read alongside another guest.
    ReadAlongside,
    /// The block device may read through probes, which leave the holder in place, and take the disk later (D8).
    Following,
    /// Another guest keeps the disk (D7). The message identifies that guest.
    Busy(String),
    /// The guest has lost the disk. The message says who took it, and when.
    Lost(String),
    /// Nothing was granted: the claim requested no access, or was based on stale state.
    NotGranted,
}

/// Meta's response to a claim, with the volume's resulting state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ruling {
    pub verdict: Verdict,
    /// The volume's current turn (count of grants to guests).
    pub turn: GuestTurn,
    /// Generation under which the requesting export process holds the volume; `None` if it does not hold it.
    pub held: Option<Generation>,
    /// Whether all guests of one export may write.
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

    /// Returns true if the guest is leaving the disk. Such a claim requests no access, and takes effect even if its
    /// turn is stale.
    pub fn is_leaving(self) -> bool {
        matches!(self, ClaimKind::Disconnect | ClaimKind::Exited | ClaimKind::Handover)
    }
}

impl GuestName {
    /// Placeholder for an anonymous guest. Meta can't record that such a guest has lost a disk.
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
    /// Derives a family (one run of a VM across its migrations) from an ID string.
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
    /// Hashes `indices`, the index of the next request in each ring, ordered by ring number. `None` if all are zero.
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
