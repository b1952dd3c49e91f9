//! Builds the initial state of a new or recovered cluster and writes it to a server's directory.
//!
//! A cluster is created once, by an explicit command. *Why not at a server's first start:* 1. All directories are
//! lost. 2. The services restart automatically and create a new, empty cluster. 3. That cluster responds to the nodes.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::Duration;

use cairn_proto::ids::{ClusterId, ClusterIncarnation};
use cairn_proto::keys::{ClusterKey, SecretKey};
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;
use cairn_trust::{Authority, Credential, Role, Roles, generate_key, random};

use super::driver::unix_ms;
use crate::log::sled::{Identity, SledLogStore};
use crate::log::{file, mark_file, snapshot_file};
use crate::process::{MetaError, REPLACED_KEY, check_address, new_directory};
use cairn_meta::log::{LogContents, LogError};
use cairn_meta::metadata_backup::Backup;
use cairn_meta::raft::{MetaNode, NodeConfig, first_snapshot};
use cairn_meta::state::State;
use cairn_meta::state::access::Caller;
use cairn_meta::state::access::principals::PrincipalProfile;
use cairn_meta::state::access::root::RotateRoot;
use cairn_meta::state::codec::{Codec, Decoder, Encoder};
use cairn_meta::state::command::{ChangeSettings, Command, CreatePrincipal, InitCluster, Logged};
use cairn_meta::state::model::Member;
use cairn_meta::state::recovery::{ReadmitPrincipal, RecoveryParams};

/// Name of the file with the server's member and directory ids, stored next to the initial snapshot. The first start
/// creates the Raft log and removes this file.
const FILE: &str = "bootstrap";
const MAGIC: &[u8; 8] = b"CAIRNNEW";
const FORMAT: u16 = 2;

/// The initial state of a new or recovered cluster with one metadata server. It exists only in memory until
/// [`store`](Self::store) is called.
#[derive(Debug)]
pub struct Bootstrap {
    cluster: ClusterId,
    key: ClusterKey,
    address: String,
    state: State,
}

impl Bootstrap {
    /// Creates a cluster with a random id and key. `address` is the `host:port` at which other processes reach server
    /// `id`.
    ///
    /// # Errors
    /// `id` is 0, or `address` is invalid.
    pub fn new(id: u64, address: &str) -> Result<Bootstrap, MetaError> {
        Bootstrap::with_key(ClusterId(*random()), ClusterKey(*random()), id, address)
    }

    /// Like [`new`](Self::new), but with a cluster id and key supplied by the caller.
    ///
    /// # Errors
    /// Fails in the same cases as [`new`](Self::new).
    pub fn with_key(cluster: ClusterId, key: ClusterKey, id: u64, address: &str) -> Result<Bootstrap, MetaError> {
        check_address(address)?;
        let first = Member {
            address: address.to_string(),
            directory: new_directory(id)?.directory,
        };
        let mut bootstrap = Bootstrap {
            cluster,
            key,
            address: address.to_string(),
            state: State::new(BTreeMap::from([(id, first)])),
        };
        bootstrap.apply(
            InitCluster {
                cluster,
                incarnation: new_incarnation(),
                feature_level: cairn_api::program_level().0,
            }
            .into(),
        )?;
        Ok(bootstrap)
    }

    /// Replaces this new cluster's state with one that recovers a lost cluster with the same id, starting from the
    /// backup `old`. The result gets a higher incarnation number than the lost cluster, which marks any surviving old
    /// metadata servers as obsolete. Blocks for up to a second.
    ///
    /// # Errors
    /// `old` belongs to another cluster, or is newer than the current time.
    #[expect(clippy::disallowed_methods, reason = "a command waits here, not a core")]
    pub fn recover(mut self, old: Backup) -> Result<Bootstrap, MetaError> {
        // Wait for the next second, because incarnations created within one second are ordered randomly.
        std::thread::sleep(Duration::from_millis(1000 - unix_ms() % 1000));
        let restart = RecoveryParams {
            cluster: self.cluster,
            incarnation: new_incarnation(),
            members: self.state.members().clone(),
            time_ms: unix_ms(),
            source_ms: old.time_ms,
            program_level: cairn_api::program_level(),
            planted: Planted::Nothing,
        };
        self.state = old
            .state
            .recover(restart)
            .map_err(|refusal| MetaError::Config(refusal.message))?;
        Ok(self)
    }

    /// Removes all principals from a recovered cluster that has a new cluster key, because their certificates are no
    /// longer valid.
    pub fn forget_principals(&mut self) {
        self.state.forget_principals();
    }

    /// Adds the owner of `credential` to the principals of a recovered cluster, unless it is already listed or is
    /// revoked. A cluster that has lost its name gets the one in the credential with the cluster key.
    ///
    /// # Errors
    /// The credential is incomplete or inconsistent, or its cluster key was replaced.
    pub fn readmit(&mut self, credential: &Credential) -> Result<(), MetaError> {
        let owner = credential.owner().map_err(MetaError::Config)?;
        let mut command = ReadmitPrincipal::of(owner.fingerprint, owner.claims);
        if credential.cluster_key.is_some() {
            self.merge_roots(credential)?;
            if self.state.settings().cluster_name.is_none() {
                let name = credential.cluster_name.as_deref();
                self.set_name(name.filter(|it| cairn_meta::state::cluster::settings::check_cluster_name(it).is_ok()))?;
            }
            command.profile.roles = command.profile.roles.with(Role::Meta);
        }
        self.apply(command.into())
    }

    /// Merges the root key history from `file`, the credential with the cluster key, which may be newer than the
    /// recovered state.
    fn merge_roots(&mut self, file: &Credential) -> Result<(), MetaError> {
        let former = &self.state.root().former;
        let new = Authority::new(self.cluster, &self.key);
        if former.contains(&new.root().public()) {
            return Err(MetaError::Config(REPLACED_KEY.to_string()));
        }
        let old = file
            .old_cluster_key
            .as_ref()
            .map(|key| Authority::new(self.cluster, key));
        let old = old.filter(|old| !former.contains(&old.root().public()));
        let rotation = old.map(|old| RotateRoot {
            old: old.root().public(),
            new: new.root().public(),
            certificates: vec![old.root_certificate().0, new.root_certificate().0],
        });
        self.state.merge_roots(&file.former_roots, rotation);
        Ok(())
    }

    /// Whether `dir` already contains a metadata server's data.
    pub fn is_stored(dir: &Path) -> bool {
        is_used(dir)
    }

    /// Returns the initial state that [`store`](Self::store) writes.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Registers an initial principal and returns its credential. With the role `meta`, the credential includes the
    /// cluster key.
    ///
    /// # Errors
    /// The name, the roles or the hosts are invalid.
    pub fn principal(&mut self, name: &str, roles: &[Role], hosts: &[String]) -> Result<Credential, MetaError> {
        self.principal_with_key(generate_key(), name, roles, hosts)
    }

    /// Like [`principal`](Self::principal), but with a key supplied by the caller.
    ///
    /// # Errors
    /// Fails in the same cases as [`principal`](Self::principal).
    pub fn principal_with_key(
        &mut self,
        key: SecretKey,
        name: &str,
        roles: &[Role],
        hosts: &[String],
    ) -> Result<Credential, MetaError> {
        self.apply(Command::from(CreatePrincipal {
            name: name.to_string(),
            key: key.public().fingerprint(),
            profile: PrincipalProfile {
                roles: Roles::of(roles),
                hosts: hosts.to_vec(),
                ..PrincipalProfile::default()
            },
            lifetime_ms: None,
            replace: false,
            force: false,
            unresponsive: Vec::new(),
        }))?;
        let authority = Authority::new(self.cluster, &self.key);
        Ok(Credential {
            cluster: self.cluster,
            cluster_name: Some(self.state.cluster_name()),
            meta: vec![self.address.clone()],
            roots: authority.root().public().into(),
            name: name.to_string(),
            certificate: authority.certify(key.public(), &self.state.principals()[name].claims(name), hosts),
            key,
            cluster_key: roles.contains(&Role::Meta).then(|| self.key.clone()),
            old_cluster_key: None,
            former_roots: Vec::new(),
        })
    }

    /// Names the cluster, unless `name` is `None`. Call this before creating principals, whose credentials record it.
    ///
    /// # Errors
    /// The name is invalid.
    pub fn set_name(&mut self, name: Option<&str>) -> Result<(), MetaError> {
        self.change_settings(ChangeSettings {
            cluster_name: name.map(str::to_string),
            ..Default::default()
        })
    }

    /// Overrides the new cluster's default settings.
    ///
    /// # Errors
    /// A value is out of range.
    pub fn change_settings(&mut self, change: ChangeSettings) -> Result<(), MetaError> {
        self.apply(change.into())
    }

    /// Durably creates the server's directory `dir` with the initial state. Save the cluster key first: the directory
    /// is useless without it.
    ///
    /// # Errors
    /// The directory already belongs to a server, or cannot be written.
    pub fn store(self, dir: &Path) -> Result<(), MetaError> {
        self.store_member(*self.state.members().keys().next().expect("there is a member"), dir)
    }

    /// Like [`store`](Self::store), but for member `id` of several that start with the same state.
    ///
    /// # Errors
    /// Fails in the same cases as [`store`](Self::store).
    pub fn store_member(&self, id: u64, dir: &Path) -> Result<(), MetaError> {
        if is_used(dir) {
            return Err(MetaError::AlreadyExists(dir.to_path_buf()));
        }
        let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.and_then(|()| File::open(dir.join(".."))?.sync_all())
            .map_err(failed("can't create", dir))?;
        let mut ids = Encoder::new(Level::FIRST);
        (id, self.state.members()[&id].directory).encode(&mut ids);
        let stored = snapshot_file::replace(dir, &first_snapshot(&self.state), Some(&self.state))
            .and_then(|()| file::write(dir, FILE, MAGIC, FORMAT, &ids));
        if stored.is_err() {
            // The caller discards the cluster key, and a leftover file would make its next attempt fail.
            let _ = fs::remove_file(dir.join(FILE));
            let _ = fs::remove_file(dir.join(snapshot_file::CURRENT));
            snapshot_file::remove_unfinished(dir);
        }
        Ok(stored?)
    }

    /// Applies `command` to the initial state.
    ///
    /// # Errors
    /// The state machine rejects the command.
    pub fn apply(&mut self, command: Command) -> Result<(), MetaError> {
        self.apply_as(None, command)
    }

    /// For benchmarks: duplicates the existing volumes on the same devices until there are `count`. No command may be
    /// applied afterwards.
    pub fn repeat_volumes(&mut self, count: usize) {
        self.state.repeat_volumes(count);
    }

    /// Like [`apply`](Self::apply), but on behalf of `principal`.
    ///
    /// # Errors
    /// The state machine rejects the command.
    pub fn apply_as(&mut self, principal: Option<&str>, command: Command) -> Result<(), MetaError> {
        let by = principal.map(|name| Caller {
            name: name.to_string(),
            key: self.state.principals()[name].key,
            from: String::new(),
            own_roles: None,
        });
        let applied = self.state.apply(&Logged {
            time_ms: unix_ms(),
            by,
            command,
        });
        applied.map(drop).map_err(|refusal| MetaError::Config(refusal.message))
    }
}

fn new_incarnation() -> ClusterIncarnation {
    ClusterIncarnation::at(unix_ms() / 1000, u32::from_le_bytes(*random()))
}

/// Reads the committed state from the directory of a stopped server. Ignores later log entries, which may
/// contradict what the other members committed.
///
/// # Errors
/// The directory has no metadata or is damaged, or its server is running.
pub fn read_committed_state(dir: &Path) -> Result<Backup, MetaError> {
    let empty = || {
        MetaError::Config(format!(
            "{} contains no Cairn metadata: specify a different directory",
            dir.display()
        ))
    };
    if !SledLogStore::exists(dir) {
        return Err(empty());
    }
    let log = SledLogStore::open(dir)?;
    let id = log.identity().ok_or_else(empty)?.id;
    let config = NodeConfig {
        level: cairn_api::program_level(),
        ..NodeConfig::new(id, 0)
    };
    let mut node = MetaNode::new(config, log).map_err(MetaError::Node)?;
    while node.drive().map_err(MetaError::Node)? {
        while node.poll_action().is_some() {}
    }
    let time_ms = node.state().events().next_back().ok_or_else(empty)?.1.time_ms;
    Ok(Backup {
        time_ms,
        state: node.state().clone(),
    })
}

fn failed(doing: &str, path: &Path) -> impl FnOnce(std::io::Error) -> LogError {
    move |error| LogError::io(format!("{doing} {}", path.display()), error)
}

/// Whether a cluster was created in `dir`, or a server has run there. A failing disk does not count as empty.
pub(crate) fn is_used(dir: &Path) -> bool {
    let has = |name| {
        let found = dir.join(name).try_exists();
        found.unwrap_or_else(|error| cairn_wire::file_system::is_transient(&error))
    };
    has(FILE) || has(mark_file::NAME) || SledLogStore::exists(dir)
}

/// On a server's first start, creates the Raft log from the initial state that `Bootstrap` stored in `dir`, and removes
/// the bootstrap file. If the file stayed, a server that later lost its log would silently restart from the initial
/// state.
pub(crate) fn finish(dir: &Path, log: &mut SledLogStore) -> Result<(), LogError> {
    let path = dir.join(FILE);
    let Some(bytes) = file::read(dir, FILE, MAGIC, FORMAT)? else {
        return Ok(());
    };
    if log.identity().is_none() {
        let damaged = || LogError::damaged(path.display().to_string());
        let (id, directory) = Codec::decode(&mut Decoder::new(&bytes, Level::FIRST)).map_err(|_| damaged())?;
        let first = Some(snapshot_file::load_head(dir)?).filter(|snapshot| !snapshot.is_empty());
        log.initialise(
            Identity { id, directory },
            &LogContents::bootstrap(first.ok_or_else(damaged)?),
        )?;
    }
    fs::remove_file(&path)
        .and_then(|()| File::open(dir)?.sync_all())
        .map_err(failed("can't remove", &path))
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;
    use cairn_meta::log::LogStore as _;
    use cairn_meta::raft::bootstrap_with;
    use cairn_meta::state::samples;

    #[test]
    fn backup_read_from_a_member_directory_contains_only_committed_entries() {
        // A server that is alone would commit all that it has.

        let members = [1, 2, 3].map(|id| {
            (
                id,
                Member {
                    address: format!("meta:{id}"),
                    directory: id,
                },
            )
        });
        let state = samples::with_nodes(members.into(), 3);
        let entries = [(2, "committed"), (3, "tail")].map(|(index, name)| {
            let logged = Logged {
                time_ms: index << 40,
                by: None,
                command: samples::create_volume(name, 1 << 30).into(),
            };
            Entry {
                index,
                term: 1,
                data: logged.encode().unwrap().into(),
                ..Entry::default()
            }
        });
        for (commit, expected) in [(2, &["committed"][..]), (3, &["committed", "tail"])] {
            let dir = tempfile::tempdir().unwrap();
            let mut stored = bootstrap_with(&state);
            let mut log = SledLogStore::open(dir.path()).unwrap();
            log.initialise(Identity { id: 1, directory: 7 }, &stored).unwrap();
            log.load().unwrap();
            stored.hard_state.commit = commit;
            log.write(&entries, Some(&stored.hard_state)).unwrap();
            log.flush().unwrap();
            drop(log);
            let backup = read_committed_state(dir.path()).unwrap();
            let names = Vec::from_iter(backup.state.volumes().values().map(|volume| volume.name.as_str()));
            assert_eq!((&names[..], backup.time_ms), (expected, commit << 40));
        }
    }
}
