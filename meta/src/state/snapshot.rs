//! Serialises the entire state, as carried in a Raft snapshot and stored in the snapshot file.
//!
//! The encoding is a stream of checksummed parts (`parts.rs`) with the magic `CAIRNMET`, and the fields in the order of
//! `State::write`. The feature level comes first, and determines which fields follow.

use std::io::{self, Read, Write};

use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::level::{FEATURE_LEVEL, Level, LevelError};

use crate::state::backups::BackupState;
use crate::state::backups::CHECKPOINTS_LEVEL;
use crate::state::backups::instant::INSTANT_RESTORE_LEVEL;
use crate::state::backups::quota::BACKUP_SHARES_LEVEL;
use crate::state::backups::usage::{USAGE_LEVEL, Usage};
use crate::state::compression::{COMPRESSION_LEVEL, CompressionState};
use crate::state::guest_errors::GUEST_ERRORS_LEVEL;
use crate::state::guests::ARBITRATION_LEVEL;
use crate::state::hosts::{HOSTS_LEVEL, Hosts};
use crate::state::index::Groups;
use crate::state::load_archive::LOAD_ARCHIVE_LEVEL;
use crate::state::logins::LOGINS_LEVEL;
use crate::state::model::State;
use crate::state::notifications::{NOTIFICATIONS_LEVEL, NotificationState};
use crate::state::on_full::ON_FULL_LEVEL;
use crate::state::parts::{PartReader, PartWriter};
use crate::state::protection::{PROTECTION_LEVEL, Protection};
use crate::state::recovery::Recovery;
use crate::state::redundancy::REDUNDANCY_LEVEL;
use crate::state::schedules::SCHEDULE_OPTIONS_LEVEL;
use crate::state::sets::{SETS_LEVEL, SetState};
use crate::state::targets::TARGETS_LEVEL;
use crate::state::twins::TWINS_LEVEL;
use crate::state::versions::HISTORY_LEVEL;

const MAGIC: &[u8; 8] = b"CAIRNMET";
/// Version of the container format of a serialised `State`: a stream of checksummed parts. Independent of the cluster's
/// feature level, which determines the fields inside.
pub const STATE_FORMAT: u16 = 3;

/// Error in decoding a serialised `State`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StateError {
    /// The input does not start with the expected magic bytes.
    #[error("the data is not a Cairn metadata snapshot")]
    NotAState,
    /// The input has a different format version, given here, than this program reads.
    #[error(
        "the metadata snapshot has format {0}, but this version reads format {STATE_FORMAT}: run the version that \
         wrote it"
    )]
    Format(u16),
    /// The state was written at a feature level (a cluster-wide format version) for which this program is too old or
    /// too new.
    #[error("{0}")]
    Level(#[from] LevelError),
    /// A checksum in the serialised state does not match its data.
    #[error("the metadata snapshot is corrupt: checksum mismatch")]
    Checksum,
    /// The input is truncated or cannot be decoded.
    #[error("the metadata snapshot is corrupt: {0}")]
    Damaged(#[from] DecodeError),
    /// The decoded state violates an invariant.
    #[error("the metadata snapshot is inconsistent: {0}")]
    Inconsistent(String),
    /// Reading the input failed with an I/O error.
    #[error("cannot read the metadata snapshot: {0}")]
    Io(String),
}

impl From<io::Error> for StateError {
    fn from(error: io::Error) -> StateError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => DecodeError::Truncated.into(),
            _ => StateError::Io(error.to_string()),
        }
    }
}

impl State {
    /// Serialises the state into a byte vector, like [`write`](Self::write).
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write(&mut bytes).expect("each record fits into a part");
        bytes
    }

    /// Decodes a state from a byte slice, like [`read`](Self::read).
    ///
    /// # Errors
    /// The bytes are not valid output of [`Self::encode`].
    pub fn decode(mut bytes: &[u8]) -> Result<State, StateError> {
        let state = State::read(&mut bytes)?;
        Reader::new(bytes).finish()?;
        Ok(state)
    }

    /// Serialises the state to `out` part by part, in the format of the state's feature level. Equal states produce
    /// equal bytes.
    ///
    /// # Errors
    /// Writing to `out` fails.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut out = PartWriter::new(out, MAGIC)?;
        out.record(&self.feature_level)?;
        out.record(&self.cluster)?;
        out.record(&self.incarnation)?;
        self.recovery.write(&mut out)?;
        out.record(&self.upgrade)?;
        out.record(&self.last_volume)?;
        out.record(&self.last_node)?;
        out.record(&self.deletions)?;
        out.record(&self.releases)?;
        out.record(&self.former_members)?;
        out.map(&self.principals)?;
        out.record(&self.revoked)?;
        out.record(&self.root)?;
        out.map(&self.refreshed)?;
        out.map(&self.volumes)?;
        out.map(&self.groups)?;
        out.map(&self.devices)?;
        out.map(&self.nodes)?;
        out.map(&self.exports)?;
        out.record(&self.settings)?;
        out.record(&self.usage_days)?;
        out.map(&self.tenants)?;
        out.map(&self.backups.stores)?;
        out.map(&self.backups.series)?;
        out.record(&self.backups.last_job)?;
        out.map(&self.backups.open)?;
        out.map(&self.backups.ended)?;
        out.record(&self.lock_clock_ms)?;
        out.record(&self.members)?;
        out.record(&self.last_event)?;
        out.map(&self.events)?;
        if self.feature_level >= HISTORY_LEVEL {
            out.record(&self.versions)?;
        }
        if self.feature_level >= NOTIFICATIONS_LEVEL {
            self.notifications.write(&mut out)?;
        }
        if self.feature_level >= GUEST_ERRORS_LEVEL {
            out.map(&self.guest_errors)?;
            out.map(&self.displaced_guests)?;
        }
        if self.feature_level >= ARBITRATION_LEVEL {
            out.map(&self.tcp_takeovers)?;
        }
        if self.feature_level >= SCHEDULE_OPTIONS_LEVEL {
            out.map(&self.upkeep.done)?;
            out.map(&self.upkeep.failed)?;
            out.map(&self.upkeep.deleted)?;
        }
        if self.feature_level >= ON_FULL_LEVEL {
            out.record(&self.profile_on_full)?;
        }
        if self.feature_level >= CHECKPOINTS_LEVEL {
            out.map(&self.job_checkpoints)?;
            out.map(&self.overwrites)?;
        }
        if self.feature_level >= USAGE_LEVEL {
            self.store_usage.write(&mut out)?;
        }
        if self.feature_level >= BACKUP_SHARES_LEVEL {
            out.map(&self.backup_quotas)?;
        }
        if self.feature_level >= LOGINS_LEVEL {
            out.map(&self.passwords)?;
            out.map(&self.sign_in_codes)?;
            out.map(&self.sessions)?;
        }
        if self.feature_level >= TWINS_LEVEL {
            out.record(&self.twins)?;
        }
        if self.feature_level >= LOAD_ARCHIVE_LEVEL {
            out.record(&self.load_archive.cluster)?;
            out.map(&self.load_archive.volumes)?;
            out.map(&self.load_archive.devices)?;
        }
        if self.feature_level >= SETS_LEVEL {
            out.map(&self.sets.domains)?;
            out.map(&self.sets.domain_of)?;
            out.map(&self.sets.open)?;
            out.map(&self.sets.history)?;
        }
        if self.feature_level >= PROTECTION_LEVEL {
            self.protection.write(&mut out)?;
        }
        if self.feature_level >= HOSTS_LEVEL {
            self.hosts.write(&mut out)?;
        }
        if self.feature_level >= REDUNDANCY_LEVEL {
            out.map(&self.replica_changes)?;
        }
        if self.feature_level >= COMPRESSION_LEVEL {
            self.compression.write(&mut out)?;
        }
        if self.feature_level >= TARGETS_LEVEL {
            out.map(&self.targets)?;
            out.map(&self.portals)?;
        }
        if self.feature_level >= INSTANT_RESTORE_LEVEL {
            out.map(&self.instant_jobs)?;
            out.map(&self.backup_origins)?;
        }
        if self.encodes_mirrors() {
            out.map(&self.mirrors)?;
            out.map(&self.fenced_rounds)?;
        }
        out.finish()
    }

    /// Decodes a state from `input` part by part, rebuilds its indexes, and checks its invariants.
    ///
    /// # Errors
    /// The bytes are not valid output of [`Self::write`].
    pub fn read(input: &mut dyn Read) -> Result<State, StateError> {
        let (mut reader, feature_level) = read_level(input)?;
        let mut state = State {
            feature_level,
            cluster: reader.record()?,
            incarnation: reader.record()?,
            recovery: Recovery::read(&mut reader)?,
            upgrade: reader.record()?,
            last_volume: reader.record()?,
            last_node: reader.record()?,
            deletions: reader.record()?,
            releases: reader.record()?,
            former_members: reader.record()?,
            principals: reader.map()?,
            revoked: reader.record()?,
            root: reader.record()?,
            refreshed: reader.map()?,
            volumes: reader.map()?,
            groups: Groups::unindexed(reader.map()?),
            devices: reader.map()?,
            nodes: reader.map()?,
            exports: reader.map()?,
            settings: reader.record()?,
            usage_days: reader.record()?,
            tenants: reader.map()?,
            backups: BackupState {
                stores: reader.map()?,
                series: reader.map()?,
                last_job: reader.record()?,
                open: reader.map()?,
                ended: reader.map()?,
            },
            lock_clock_ms: reader.record()?,
            members: reader.record()?,
            last_event: reader.record()?,
            events: reader.map()?,
            ..State::default()
        };
        if feature_level >= HISTORY_LEVEL {
            state.versions = reader.record()?;
        }
        if feature_level >= NOTIFICATIONS_LEVEL {
            state.notifications = NotificationState::read(&mut reader)?;
        }
        if feature_level >= GUEST_ERRORS_LEVEL {
            state.guest_errors = reader.map()?;
            state.displaced_guests = reader.map()?;
        }
        if feature_level >= ARBITRATION_LEVEL {
            state.tcp_takeovers = reader.map()?;
        }
        if feature_level >= SCHEDULE_OPTIONS_LEVEL {
            state.upkeep.done = reader.map()?;
            state.upkeep.failed = reader.map()?;
            state.upkeep.deleted = reader.map()?;
        }
        if feature_level >= ON_FULL_LEVEL {
            state.profile_on_full = reader.record()?;
        }
        if feature_level >= CHECKPOINTS_LEVEL {
            state.job_checkpoints = reader.map()?;
            state.overwrites = reader.map()?;
        }
        if feature_level >= USAGE_LEVEL {
            state.store_usage = Usage::read(&mut reader)?;
        }
        if feature_level >= BACKUP_SHARES_LEVEL {
            state.backup_quotas = reader.map()?;
        }
        if feature_level >= LOGINS_LEVEL {
            state.passwords = reader.map()?;
            state.sign_in_codes = reader.map()?;
            state.sessions = reader.map()?;
        }
        if feature_level >= TWINS_LEVEL {
            state.twins = reader.record()?;
        }
        if feature_level >= LOAD_ARCHIVE_LEVEL {
            state.load_archive.cluster = reader.record()?;
            state.load_archive.volumes = reader.map()?;
            state.load_archive.devices = reader.map()?;
        }
        if feature_level >= SETS_LEVEL {
            state.sets = SetState {
                domains: reader.map()?,
                domain_of: reader.map()?,
                open: reader.map()?,
                history: reader.map()?,
            };
        }
        if feature_level >= PROTECTION_LEVEL {
            state.protection = Protection::read(&mut reader)?;
        }
        if feature_level >= HOSTS_LEVEL {
            state.hosts = Hosts::read(&mut reader)?;
        }
        if feature_level >= REDUNDANCY_LEVEL {
            state.replica_changes = reader.map()?;
        }
        if feature_level >= COMPRESSION_LEVEL {
            state.compression = CompressionState::read(&mut reader)?;
        }
        if feature_level >= TARGETS_LEVEL {
            state.targets = reader.map()?;
            state.portals = reader.map()?;
        }
        if feature_level >= INSTANT_RESTORE_LEVEL {
            state.instant_jobs = reader.map()?;
            state.backup_origins = reader.map()?;
        }
        if state.encodes_mirrors() {
            state.mirrors = reader.map()?;
            state.fenced_rounds = reader.map()?;
        }
        reader.finish()?;
        if let Some(id) = state.groups.keys().find(|id| !state.volumes.contains_key(&id.volume)) {
            return Err(StateError::Inconsistent(format!("group {id} belongs to no volume")));
        }
        state.reindex();
        state.check_invariants().map_err(StateError::Inconsistent)?;
        Ok(state)
    }
}

/// Reads the header and feature level of a serialised state, and checks that this program can read the rest.
pub fn read_level(input: &mut dyn Read) -> Result<(PartReader<'_>, Level), StateError> {
    let mut reader = PartReader::new(input, MAGIC)?;
    let level = reader.record()?;
    check_level(FEATURE_LEVEL, level)?;
    Ok((reader, level))
}

/// Checks that a program whose feature level (format version) is `program` can use a state at level `found`. A state
/// has no level before its first command, and then always passes.
pub(crate) fn check_level(program: Level, found: Level) -> Result<(), LevelError> {
    if found < Level::FIRST {
        return Ok(());
    }
    program.check(found, "the metadata")
}

impl Recovery {
    fn write(&self, out: &mut PartWriter<'_>) -> io::Result<()> {
        out.record(&self.has_begun)?;
        out.record(&self.is_active)?;
        out.record(&self.has_new_root)?;
        out.record(&self.former_roots)?;
        out.map(&self.unconfirmed)?;
        out.record(&self.source_ms)?;
        out.record(&self.generation_step)?;
        out.record(&self.unknown)?;
        out.map(&self.discovered)?;
        out.map(&self.last_grants)?;
        out.record(&self.reported)?;
        out.record(&self.lost)?;
        out.map(&self.newer)?;
        out.record(&self.returned)
    }

    fn read(reader: &mut PartReader<'_>) -> Result<Recovery, StateError> {
        Ok(Recovery {
            has_begun: reader.record()?,
            is_active: reader.record()?,
            has_new_root: reader.record()?,
            former_roots: reader.record()?,
            unconfirmed: reader.map()?,
            source_ms: reader.record()?,
            generation_step: reader.record()?,
            unknown: reader.record()?,
            discovered: reader.map()?,
            last_grants: reader.map()?,
            reported: reader.record()?,
            lost: reader.record()?,
            newer: reader.map()?,
            returned: reader.record()?,
        })
    }
}
