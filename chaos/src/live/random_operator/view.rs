//! What the commands list of one user's objects at a site. The fields are those of their JSON.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use super::limits::BLOCK_BYTES;

/// One of the two clusters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Site {
    A,
    B,
}

impl Site {
    pub(super) const BOTH: [Site; 2] = [Site::A, Site::B];

    pub(super) fn other(self) -> Site {
        Site::BOTH[1 - self as usize]
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["a", "b"][*self as usize])
    }
}

#[derive(Clone, Default, Debug)]
pub(super) struct View {
    /// Includes the trash.
    pub volumes: Vec<Volume>,
    pub snapshots: Vec<Snapshot>,
    pub backups: Vec<Backup>,
    /// The schedules that select volumes by a label.
    pub schedules: Vec<Schedule>,
    /// The names of the purged volumes whose backups will expire.
    pub expiries: Vec<String>,
    pub mirror: Option<Mirror>,
    pub has_profile: bool,
}

impl View {
    pub(super) fn volume(&self, id: u64) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.id == id)
    }

    /// Returns the volumes that are not in the trash.
    pub(super) fn live(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| volume.is_live())
    }

    pub(super) fn named(&self, name: &str) -> Option<&Volume> {
        self.live().find(|volume| volume.name == name)
    }

    /// Returns the readable snapshots of a volume.
    pub(super) fn snapshots_of(&self, id: u64) -> impl Iterator<Item = &Snapshot> {
        let all = self.snapshots.iter();
        all.filter(move |snapshot| snapshot.volume_id == id && snapshot.is_readable())
    }

    /// Returns the volume from which `volume` reads as a clone, then the one from which that reads, and so on.
    pub(super) fn origins_of<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a Volume> {
        let chain = std::iter::successors(Some(volume), |it| self.volume(it.origin.as_ref()?.volume_id));
        chain.skip(1).take(self.volumes.len())
    }

    /// Returns whether the mirror's last point lacks the volume of this name.
    pub(super) fn skips(&self, name: &str) -> bool {
        self.mirror.iter().flat_map(|it| &it.skipped).any(|it| it.name == name)
    }

    pub(super) fn role(&self) -> Option<Role> {
        self.mirror.as_ref().map(|mirror| mirror.role)
    }

    /// Returns the members of the mirror that are not retired.
    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        let all = self.mirror.iter().flat_map(|mirror| &mirror.volumes);
        all.filter(|member| !member.retired)
    }
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Volume {
    pub id: u64,
    pub name: String,
    /// A mirror's copy has that of its member, and a replacement that of the replaced volume.
    pub uuid: String,
    pub size_bytes: u64,
    pub replicas: u32,
    pub replica_change: Option<ReplicaChange>,
    pub key: Option<Key>,
    pub labels: BTreeMap<String, String>,
    pub schedules: Vec<Schedule>,
    pub origin: Option<Origin>,
    pub profile: Option<String>,
    pub mirror: Option<String>,
    pub follower: bool,
    pub attachment: Option<Attachment>,
    pub trashed_unix_ms: Option<u64>,
    pub retained: bool,
    pub locked_until_unix_ms: Option<u64>,
}

impl Volume {
    pub(super) fn is_live(&self) -> bool {
        self.trashed_unix_ms.is_none()
    }

    /// Returns whether a restore, an import or a copy has yet to give the volume its final name.
    pub(super) fn is_unfinished(&self) -> bool {
        let suffixes = [".restoring", ".importing", ".copying"];
        suffixes.iter().any(|suffix| self.name.contains(suffix))
    }

    /// Returns whether a guest may use the volume.
    pub(super) fn is_usable(&self) -> bool {
        self.is_live() && !self.follower && !self.is_unfinished()
    }

    pub(super) fn blocks(&self) -> usize {
        self.size_bytes as usize / BLOCK_BYTES
    }

    /// Returns the number of replicas when a running change has finished.
    pub(super) fn wanted_replicas(&self) -> u32 {
        self.replica_change.as_ref().map_or(self.replicas, |it| it.replicas)
    }
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Attachment {
    pub repair_worker: bool,
    pub since_unix_ms: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct ReplicaChange {
    pub replicas: u32,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Key {
    pub kek: String,
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Origin {
    /// 0 if the origin is a backup.
    pub volume_id: u64,
    pub size_bytes: u64,
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Schedule {
    pub name: String,
    /// As `KEY=VALUE`.
    pub label: Option<String>,
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Snapshot {
    pub volume_id: u64,
    pub volume: String,
    pub name: String,
    /// Identifies the snapshot within its volume, also after a recovery that has lost its name.
    pub layer: u32,
    pub size_bytes: u64,
    pub clones: u32,
    pub bookmark: bool,
    pub hidden: bool,
    pub mirror_point: bool,
    pub locked_until_unix_ms: Option<u64>,
}

impl Snapshot {
    pub(super) fn is_readable(&self) -> bool {
        !self.bookmark && !self.hidden
    }

    /// Returns whether a user took the snapshot, and not a schedule, a job or a mirror. Users call theirs `sN`.
    pub(super) fn is_manual(&self) -> bool {
        self.name.strip_prefix('s').is_some_and(|it| it.parse::<u32>().is_ok())
    }

    pub(super) fn path(&self) -> String {
        format!("{}@{}", self.volume, self.name)
    }
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Backup {
    pub series: String,
    pub name: String,
    /// The volume that owns the series.
    pub volume: String,
    pub volume_id: u64,
    pub taken_unix_ms: u64,
    pub schedule: Option<String>,
    /// The volume that made the backup, if it was renamed or another one has taken the series over.
    pub former_volume: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Primary,
    Follower,
    Recovered,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Mirror {
    pub name: String,
    pub role: Role,
    pub volumes: Vec<Member>,
    /// The volumes that the last point lacks.
    pub skipped: Vec<Skipped>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Skipped {
    pub name: String,
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Member {
    pub volume_id: u64,
    pub name: String,
    pub retired: bool,
    /// The snapshot with the last complete point.
    pub snapshot: Option<String>,
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Status {
    pub problems: Vec<Problem>,
    pub used_bytes: u64,
    pub groups_degraded: u64,
}

#[derive(Clone, Default, Debug, Deserialize)]
pub(super) struct Problem {
    pub code: String,
    pub message: String,
    pub subject: String,
    #[serde(default)]
    pub volumes: Vec<String>,
}

/// Returns whether `text` has `name` as a whole word.
pub(super) fn mentions(text: &str, name: &str) -> bool {
    let mut words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
    words.any(|word| word == name)
}
