//! One disk, one guest: what an export asks meta about a guest, and what meta answers. See RULES.md, D1 to D8.

use ring::digest::{Context, SHA256};

use crate::ids::{ClaimNumber, ClientId, ExportId, Family, Generation, GuestName, GuestTurn, RingPosition};

/// An export's request for one guest of a volume. Sent twice, it takes effect once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The run of the export.
    pub run: ClientId,
    /// Grows with each claim of this run for this volume.
    pub number: ClaimNumber,
    /// Whose claim it is.
    pub guest: Guest,
    /// What the guest wants.
    pub want: Want,
    /// The turn that the export has seen. In any other turn only a goodbye counts, so a late claim takes nothing.
    pub turn: GuestTurn,
    /// Whether the export relies on holding the volume. If it is wrong, only a goodbye counts.
    pub holds: bool,
    /// The run knows all that this guest has read since its claim of this number (D5).
    pub known_since: ClaimNumber,
    /// D6: where the guest's rings have begun, if not at zero. With a goodbye or a handover: where they have stopped.
    pub rings: Option<RingPosition>,
    /// The guest will ask again, so a missing handover does not refuse it yet.
    pub may_wait: bool,
}

/// A guest, as its export describes it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Guest {
    /// Its name.
    pub name: GuestName,
    /// The export that serves it; all zeroes for the library.
    pub export: ExportId,
    /// Its process id on the export's host, if the name is that of a process.
    pub process: Option<u32>,
    /// Of a block device: the VM that uses it, if that VM may be migrated (D8).
    pub family: Option<Family>,
    /// For people; at most [`GUEST_MESSAGE_BYTES_MAX`](crate::limits::GUEST_MESSAGE_BYTES_MAX).
    pub words: String,
}

/// What a claim asks for. The numbers travel, and are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Want {
    /// Take the disk from whoever has it.
    Take = 1,
    /// Read beside another guest of the same export. If there is none, take the disk.
    Read = 2,
    /// Read beside the guest that this run serves.
    Beside = 3,
    /// Take the disk only if it is not in use.
    Unused = 4,
    /// Change nothing. The answer shows that meta can commit.
    Look = 5,
    /// The guest has said goodbye to this run.
    Goodbye = 6,
    /// The guest's process has ended.
    Ended = 7,
    /// The guest has stopped for a live migration. Its name stays, because the migration may fail (D6).
    Handover = 8,
    /// A new block device. Take the disk from no living guest (D7), and follow one of the same family (D8).
    Plug = 9,
    /// A block device that has had an answer. Keep what it has; a follower takes the disk once that is vacant.
    Resume = 10,
    /// A follower writes. Take the disk if nobody has had it since the followed guest (D8).
    Follow = 11,
}

/// What meta decides about a claim.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The guest has the disk.
    Granted,
    /// The guest may read beside another one.
    Beside,
    /// The block device may read by probes, and take the disk later (D8).
    Following,
    /// Another guest keeps the disk (D7). The words say who.
    Busy(String),
    /// The guest has lost the disk. The words say who took it, and when.
    Lost(String),
    /// The claim asked for no right, or the export's knowledge was too old.
    Nothing,
}

/// Meta's answer to a claim, with the volume's state after it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ruling {
    /// The decision.
    pub verdict: Verdict,
    /// The present turn.
    pub turn: GuestTurn,
    /// The grant under which the asking run holds the volume, if it does.
    pub held: Option<Generation>,
    /// Whether all guests of one export may write.
    pub is_shared: bool,
    /// Whether no guest has the disk.
    pub is_vacant: bool,
}

impl Want {
    /// All of them.
    pub const ALL: [Want; 11] = [
        Want::Take,
        Want::Read,
        Want::Beside,
        Want::Unused,
        Want::Look,
        Want::Goodbye,
        Want::Ended,
        Want::Handover,
        Want::Plug,
        Want::Resume,
        Want::Follow,
    ];

    /// `None` for a number that this version does not know.
    pub fn from_number(number: u32) -> Option<Want> {
        Want::ALL.into_iter().find(|want| *want as u32 == number)
    }

    /// Whether the guest leaves. Such a claim asks for no right, and counts in any turn.
    pub fn is_goodbye(self) -> bool {
        matches!(self, Want::Goodbye | Want::Ended | Want::Handover)
    }
}

impl GuestName {
    /// Stands for a guest without a name. Meta can't remember that it has lost a disk.
    pub const NONE: GuestName = GuestName([0; 16]);

    /// The name of a guest that gives this ID.
    pub fn of_id(id: &str) -> GuestName {
        GuestName(hash(&[b"id", id.as_bytes()]))
    }

    /// The name of a process. `start_ticks` is field 22 of `/proc/PID/stat`.
    pub fn of_process(boot_id: &str, process: u32, start_ticks: u64) -> GuestName {
        let (process, start) = (process.to_le_bytes(), start_ticks.to_le_bytes());
        GuestName(hash(&[b"process", boot_id.as_bytes(), &process, &start]))
    }
}

impl Family {
    /// The family with this ID.
    pub fn of_id(id: &str) -> Family {
        Family(hash(&[b"family", id.as_bytes()]))
    }
}

impl ExportId {
    /// The export that listens at this Unix socket, until its host boots again. Containers of one kernel may use the
    /// same path, so the device and inode of the socket's directory count too.
    pub fn of_socket(boot_id: &str, path: &[u8], directory: [u64; 2]) -> ExportId {
        let [device, inode] = directory.map(u64::to_le_bytes);
        ExportId(hash(&[b"export", boot_id.as_bytes(), path, &device, &inode]))
    }
}

impl RingPosition {
    /// The position of rings with these indices of their next requests, by ring number. `None` if all are zero.
    pub fn of(indices: &[u16]) -> Option<RingPosition> {
        let used = indices.iter().rposition(|index| *index != 0)? + 1;
        let bytes: Vec<u8> = indices[..used].iter().flat_map(|index| index.to_le_bytes()).collect();
        Some(RingPosition(hash(&[b"rings", &bytes])))
    }
}

/// The first half of SHA-256 over the parts, each behind its length.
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
