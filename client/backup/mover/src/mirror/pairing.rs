//! The file with which a mover reaches one peer, and recognises it.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cairn_api::limits::{MIRROR_NAME_BYTES_MAX, PEERS_MAX};
use cairn_proto::ids::ClusterId;
use cairn_proto::keys::ClusterKey;
use cairn_trust::{Authority, Claims, Credential};

/// The names in the two certificates. Each side accepts only the other name, so a connection that is reflected to its
/// own cluster fails.
const INVITER: &str = "peer-inviter";
const INVITEE: &str = "peer-invitee";
const SUFFIX: &str = ".cairn";

/// One side of a pairing of two clusters. It is a credential of a certificate authority that exists only for this
/// pairing, and lists the peer's movers in the place of metadata servers.
#[derive(Clone, Debug)]
pub struct Pairing(Credential);

impl Pairing {
    /// Creates a pairing, and returns the local side and the invitation for the peer. The addresses are the `host:port`
    /// of each cluster's movers, as the other cluster reaches them.
    pub fn create(own_addresses: Vec<String>, peer_addresses: Vec<String>) -> (Pairing, Pairing) {
        let authority = Authority::new(ClusterId(*cairn_trust::random()), &ClusterKey(*cairn_trust::random()));
        let side = |name, addresses| {
            Pairing(Credential {
                meta: addresses,
                ..authority.issue(&Claims::new(name, &[]), &[])
            })
        };
        (side(INVITER, peer_addresses), side(INVITEE, own_addresses))
    }

    /// Reads a pairing file or an invitation.
    ///
    /// # Errors
    /// A message for the operator, if the file is unreadable, accessible to other users, or no pairing.
    pub fn load(path: &Path) -> Result<Pairing, String> {
        let credential = Credential::load(path).map_err(|error| error.to_string())?;
        if [INVITER, INVITEE].contains(&credential.name.as_str()) && !credential.meta.is_empty() {
            return Ok(Pairing(credential));
        }
        Err(format!(
            "{} is not a pairing file: create one with `cairn mirror pair`",
            path.display()
        ))
    }

    /// Returns the path of the file for the peer `name`.
    pub fn path(directory: &Path, name: &str) -> PathBuf {
        directory.join(format!("{name}{SUFFIX}"))
    }

    /// Reads all pairing files, by the name of their peer. A missing directory has none. If the directory is
    /// unreadable, the result is one error under an empty name.
    pub fn load_all(directory: &Path) -> BTreeMap<String, Result<Pairing, String>> {
        let entries = match std::fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == ErrorKind::NotFound => return BTreeMap::new(),
            Err(error) => {
                return [(
                    String::new(),
                    Err(format!("can't read {}: {error}", directory.display())),
                )]
                .into();
            }
        };
        let files = entries
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok());
        let mut names = Vec::from_iter(files.filter_map(|file| Some(file.strip_suffix(SUFFIX)?.to_string())));
        names.sort();
        let mut all = BTreeMap::new();
        for name in names {
            let path = Pairing::path(directory, &name);
            let pairing = Pairing::load(&path).and_then(|pairing| match pairing.conflict(&name, &all) {
                Some(conflict) => Err(format!("{} is ignored, because {conflict}", path.display())),
                None => Ok(pairing),
            });
            all.insert(name, pairing);
        }
        all
    }

    /// Returns the reason why this pairing can't be used as `name` beside the `others`.
    fn conflict(&self, name: &str, others: &BTreeMap<String, Result<Pairing, String>>) -> Option<String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let is_name = name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_allowed);
        if !is_name || name.len() > MIRROR_NAME_BYTES_MAX {
            return Some("that is no valid name of a peer: rename the file".to_string());
        }
        if others.values().flatten().count() == PEERS_MAX {
            return Some(format!("a mover has at most {PEERS_MAX} peers: remove one"));
        }
        let (twin, _) = others
            .iter()
            .find(|(_, it)| it.as_ref().is_ok_and(|it| it.id() == self.id()))?;
        Some(format!("peer `{twin}` has the same pairing: remove one of the files"))
    }

    /// Returns the contents of the file, which are secret.
    pub fn credential(&self) -> &Credential {
        &self.0
    }

    /// Returns the random id of the pairing, which is the same on both sides and is not secret.
    pub fn id(&self) -> ClusterId {
        self.0.cluster
    }

    /// Returns the `host:port` of the peer's movers.
    pub fn addresses(&self) -> &[String] {
        &self.0.meta
    }

    /// Returns the name in the peer's certificate.
    pub(super) fn counterpart(&self) -> &'static str {
        if self.0.name == INVITER { INVITEE } else { INVITER }
    }
}
