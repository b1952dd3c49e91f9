//! The credential file, which holds everything that a host, person or tool needs to connect to a cluster.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cairn_proto::ids::ClusterId;
use cairn_proto::keys::{ClusterKey, PublicKey, Roots, SecretKey};
use toml::de::{DeTable, DeValue};
use zeroize::Zeroizing;

use crate::certificate::pem;
use crate::limits::{ROOTS_MAX, SECRET_FILE_BYTES_MAX};
use crate::secret_file::{self, SecretError};
use crate::{Authority, Certificate, Claims, Peer, Role, RootStep, atomic_file};

const KEY_PREFIX: &str = "ed25519:";
/// The DER bytes before the seed in an Ed25519 private key (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The content of a credential file.
#[derive(Clone, Debug)]
pub struct Credential {
    /// Cluster to which the credential grants access.
    pub cluster: ClusterId,
    /// Name that the cluster had when the credential was issued. It is not authenticated, and serves only messages and
    /// a metadata recovery without a backup.
    pub cluster_name: Option<String>,
    /// `host:port` of the metadata servers.
    pub meta: Vec<String>,
    /// Public root keys of the cluster: one, or two while the root is being replaced.
    pub roots: Roots,
    /// Name of the principal (host, person or tool) that owns the credential.
    pub name: String,
    /// Private key of the credential's owner.
    pub key: SecretKey,
    /// Certificate for the public half of `key`, signed by the cluster's root key.
    pub certificate: Certificate,
    /// Secret from which the cluster's root key is derived. Present only with role `meta`.
    pub cluster_key: Option<ClusterKey>,
    /// The previous cluster key, kept until its replacement by `cluster_key` is complete.
    pub old_cluster_key: Option<ClusterKey>,
    /// Root keys that have been replaced; only with role `meta`. Metadata recovery needs them to verify old signatures
    /// stored on devices.
    pub former_roots: Vec<PublicKey>,
}

impl Credential {
    /// Reads a credential file.
    ///
    /// # Errors
    /// The file is unreadable, is accessible to other users, or is not a valid credential.
    pub fn load(path: impl AsRef<Path>) -> Result<Credential, SecretError> {
        let path = path.as_ref();
        Credential::parse(&secret_file::read(path)?).map_err(|why| SecretError::Refused {
            what: format!("{} is not a valid credential file ({why})", path.display()),
            hint: "copy the credential file again, or ask an operator for a new one".to_string(),
        })
    }

    /// Parses the content of a credential file and checks that its keys, name and certificate match.
    ///
    /// # Errors
    /// A description of the problem. It never quotes the file, which contains secrets.
    pub fn parse(content: &[u8]) -> Result<Credential, String> {
        let text = std::str::from_utf8(content).map_err(|_| "the file is not UTF-8 text")?;
        let table = DeTable::parse(text)
            .map_err(|_| "the file is not valid TOML")?
            .into_inner();
        let version = field(&table, "version", |value| Some(value.as_integer()?.as_str() == "1"))?;
        if !version {
            return Err("unsupported credential format: only version 1 is supported".to_string());
        }
        let text = |value: &DeValue<'_>| value.as_str().map(str::to_string);
        let root = |value: &DeValue<'_>| Some(PublicKey(*key_bytes(value, KEY_PREFIX)?));
        let roots = |value: &DeValue<'_>| list(value, root).filter(|roots| roots.len() <= ROOTS_MAX);
        let der = |value: &DeValue<'_>| BASE64_STANDARD.decode(value.as_str()?).ok();
        let cluster_key = |name: &str| {
            let read = || field(&table, name, |value| Some(ClusterKey(*key_bytes(value, "")?)));
            table.contains_key(name).then(read).transpose()
        };
        let printable = |value: &DeValue<'_>| text(value).filter(|it| it.bytes().all(|byte| byte.is_ascii_graphic()));
        let cluster_name = || field(&table, "cluster_name", printable);
        let former_roots = || field(&table, "former_roots", |value| list(value, root));
        let credential = Credential {
            cluster: field(&table, "cluster", |value| value.as_str()?.parse().ok())?,
            cluster_name: table.contains_key("cluster_name").then(cluster_name).transpose()?,
            meta: field(&table, "meta", |value| list(value, text))?,
            roots: Roots(field(&table, "root", roots)?),
            name: field(&table, "name", text)?,
            key: SecretKey::from_seed(&*field(&table, "key", |value| key_bytes(value, KEY_PREFIX))?),
            certificate: Certificate(field(&table, "certificate", der)?),
            cluster_key: cluster_key("cluster_key")?,
            old_cluster_key: cluster_key("old_cluster_key")?,
            former_roots: table
                .contains_key("former_roots")
                .then(former_roots)
                .transpose()?
                .unwrap_or_default(),
        };
        credential.owner()?;
        Ok(credential)
    }

    /// Formats the credential's cluster for messages: its name, if that is known, and its id.
    pub fn describe_cluster(&self) -> String {
        match &self.cluster_name {
            Some(name) => format!("{name} ({})", self.cluster),
            None => self.cluster.to_string(),
        }
    }

    /// Verifies the credential's certificate and returns the identity that it certifies.
    ///
    /// # Errors
    /// The keys, name and certificate of the credential do not match.
    pub fn owner(&self) -> Result<Peer, String> {
        let owner = Peer::of(&self.certificate.0, self.cluster, &self.roots).map_err(|why| why.to_string())?;
        if owner.fingerprint != self.key.public().fingerprint() || owner.claims.name != self.name {
            return Err("the certificate does not match the credential's key or name".to_string());
        }
        match &self.cluster_key {
            Some(key) if !self.roots.0.contains(&key.root().public()) => {
                Err("`cluster_key` belongs to a different cluster".to_string())
            }
            _ => Ok(owner),
        }
    }

    /// Returns the step that this credential has reached in the replacement of the cluster's root key: 1 (trusts the
    /// old and the new root), 2 (certified by the new root) or 3 (trusts only the new root).
    pub fn step(&self) -> RootStep {
        self.owner()
            .map(|owner| RootStep::of(&self.roots, owner.issuer))
            .unwrap_or_default()
    }

    /// Returns a copy of the credential with the `roots` and `certificate` sent by the metadata service. Returns `None`
    /// unless they bring the credential to a later step in the replacement of the cluster's root key.
    ///
    /// For a credential with the cluster key, the only possible change is dropping the old key: a new cluster key is
    /// installed by hand. Each copy gets `cluster_name`, if that is known.
    pub fn refreshed(
        &self,
        roots: &Roots,
        certificate: Option<&Certificate>,
        cluster_name: Option<&str>,
    ) -> Option<Credential> {
        let mut next = Credential {
            cluster_name: cluster_name.or(self.cluster_name.as_deref()).map(str::to_string),
            roots: roots.clone(),
            ..self.clone()
        };
        if let Some(certificate) = certificate.filter(|_| self.cluster_key.is_none()) {
            next.certificate = certificate.clone();
        }
        let step = RootStep::of(roots, next.owner().ok()?.issuer);
        let is_forward = match roots.0[..] {
            [only] => only == self.roots.newest(),
            [old, _] => self.roots.0.contains(&old) && self.cluster_key.is_none(),
            _ => false,
        };
        next.former_roots
            .extend(next.old_cluster_key.take().map(|old| old.root().public()));
        (is_forward && !self.step().reaches(step)).then_some(next)
    }

    /// Serializes the credential as the TOML content of its file.
    pub fn text(&self) -> Zeroizing<String> {
        let root = |root: &PublicKey| format!("{KEY_PREFIX}{}", BASE64_STANDARD.encode(root.0));
        let roots: Vec<String> = self.roots.0.iter().map(root).collect();
        // Preallocate, because reallocation would leave copies of the secrets in freed memory.
        let mut text = Zeroizing::new(String::with_capacity(SECRET_FILE_BYTES_MAX));
        text.push_str(&format!(
            "# A credential of Cairn. Keep it secret: mode 0600 or 0640.\n\
             version = 1\ncluster = \"{}\"\nmeta = {:?}\nroot = {roots:?}\nname = {:?}\n",
            self.cluster, self.meta, self.name
        ));
        if let Some(name) = &self.cluster_name {
            text.push_str(&format!("cluster_name = {name:?}\n"));
        }
        let mut line = |name: &str, prefix: &str, bytes: &[u8]| {
            text.push_str(&format!("{name} = \"{prefix}"));
            BASE64_STANDARD.encode_string(bytes, &mut text);
            text.push_str("\"\n");
        };
        line("key", KEY_PREFIX, self.key.seed());
        line("certificate", "", &self.certificate.0);
        if let Some(key) = &self.cluster_key {
            line("cluster_key", "", &key.0);
        }
        if let Some(key) = &self.old_cluster_key {
            line("old_cluster_key", "", &key.0);
        }
        if !self.former_roots.is_empty() {
            let former = Vec::from_iter(self.former_roots.iter().map(root));
            text.push_str(&format!("former_roots = {former:?}\n"));
        }
        text
    }

    /// Writes the file durably. A new file gets mode 0600; a replaced file keeps its owner and its group's read access.
    ///
    /// # Errors
    /// The directory is not writable.
    pub fn save(&self, path: &Path) -> std::io::Result<()> {
        match std::fs::symlink_metadata(path) {
            Ok(old) if old.is_file() && old.mode() & 0o037 == 0 => {
                let group = (old.mode() & 0o040 != 0).then_some(old.gid());
                atomic_file::write_with_owner(path, old.mode() & 0o640, (Some(old.uid()), group), &self.text())
            }
            _ => atomic_file::write(path, 0o600, &self.text()),
        }
    }

    /// Returns the private key in PEM format, for QEMU and libnbd.
    pub fn key_pem(&self) -> Zeroizing<String> {
        Zeroizing::new(pem("PRIVATE KEY", &self.pkcs8()))
    }

    pub(crate) fn pkcs8(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new([&PKCS8_PREFIX[..], self.key.seed()].concat())
    }

    /// Returns the cluster's certificate authority, or `None` if the credential lacks the cluster key.
    pub fn authority(&self) -> Option<Authority> {
        self.cluster_key.as_ref().map(|key| Authority::new(self.cluster, key))
    }

    /// Issues a credential with a fresh key and `role`, for the lifetime of one process. Returns `None` if this
    /// credential lacks the cluster key.
    pub fn self_issued(&self, role: Role) -> Option<Credential> {
        let made = self.authority()?.issue(&Claims::self_issued(&self.name, role), &[]);
        Some(Credential {
            cluster_name: self.cluster_name.clone(),
            meta: self.meta.clone(),
            roots: self.roots.clone(),
            ..made
        })
    }
}

fn field<T>(table: &DeTable<'_>, name: &str, read: impl FnOnce(&DeValue<'_>) -> Option<T>) -> Result<T, String> {
    let value = table.get(name).ok_or_else(|| format!("field `{name}` is missing"))?;
    read(value.get_ref()).ok_or_else(|| format!("field `{name}` is malformed"))
}

fn list<T>(value: &DeValue<'_>, read: impl Fn(&DeValue<'_>) -> Option<T>) -> Option<Vec<T>> {
    value.as_array()?.iter().map(|item| read(item.get_ref())).collect()
}

fn key_bytes(value: &DeValue<'_>, prefix: &str) -> Option<Zeroizing<[u8; 32]>> {
    let bytes = Zeroizing::new(BASE64_STANDARD.decode(value.as_str()?.strip_prefix(prefix)?).ok()?);
    bytes[..].try_into().ok().map(Zeroizing::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credential(cluster: u8) -> Credential {
        let key = ClusterKey([cluster; 32]);
        let claims = Claims::new(&format!("host-{cluster}"), &[Role::Node]);
        let issued = Authority::new(ClusterId([cluster; 16]), &key).issue(&claims, &[]);
        Credential {
            meta: vec!["10.0.0.1:7401".into(), "[::1]:7401".into()],
            cluster_key: Some(key),
            ..issued
        }
    }

    #[test]
    fn credential_file_round_trips_and_rejects_a_spliced_line() {
        let text = credential(1).text();
        let other = credential(2).text();
        assert_eq!(Credential::parse(text.as_bytes()).unwrap().text(), text);
        let differing: Vec<_> = text.lines().zip(other.lines()).filter(|(a, b)| a != b).collect();
        assert_eq!(differing.len(), 6);
        for (own, foreign) in differing {
            assert!(
                Credential::parse(text.replace(own, foreign).as_bytes()).is_err(),
                "{own}"
            );
        }
    }

    #[test]
    fn credential_error_does_not_leak_secrets() {
        let broken = credential(1).text().replace("\nkey = \"", "\nkey = ");
        assert_eq!(
            Credential::parse(broken.as_bytes()).unwrap_err(),
            "the file is not valid TOML"
        );
    }
}
