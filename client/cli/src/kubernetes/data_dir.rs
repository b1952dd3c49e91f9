//! The directory that the chart keeps on each metadata host. It has the metadata, and a copy of the cluster key, so
//! that the hosts alone are enough to install the cluster again (rule KU2).

use std::path::{Path, PathBuf};

use cairn_meta_server::Bootstrap;
use cairn_ops::{Failure, FailureKind};
use cairn_trust::{Credential, Role};

use crate::serve::meta::failure;

/// Name of the credential with the cluster key, and of its Secret.
pub(super) const META_CREDENTIAL: &str = "cairn-meta";

pub(super) struct DataDir<'a>(pub(super) &'a Path);

impl DataDir<'_> {
    pub(super) fn metadata(&self) -> PathBuf {
        self.0.join("meta")
    }

    fn key_file(&self) -> PathBuf {
        self.0.join("meta.cairn")
    }

    /// The key of a cluster whose creation has not finished.
    fn staged_key_file(&self) -> PathBuf {
        self.0.join("meta.cairn.new")
    }

    pub(super) fn has_metadata(&self) -> bool {
        Bootstrap::is_stored(&self.metadata())
    }

    /// Whether this host has been part of a cluster. A disk that can't be read does not count as empty.
    pub(super) fn is_used(&self) -> bool {
        self.has_metadata() || self.key_file().try_exists().unwrap_or(true)
    }

    /// Returns this host's copy of the cluster key, if it has one.
    pub(super) fn key(&self) -> Result<Option<Credential>, Failure> {
        let path = self.key_file();
        if self.has_metadata() && !path.exists() && self.staged_key_file().exists() {
            self.save(&Credential::load(self.staged_key_file())?)?;
        }
        Ok(path.exists().then(|| Credential::load(path)).transpose()?)
    }

    /// Makes `credential` this host's copy of the cluster key. Never replaces the key of another cluster's metadata.
    pub(super) fn keep_key(&self, credential: &Credential) -> Result<(), Failure> {
        match self.key()? {
            Some(own) if own.text() == credential.text() => Ok(()),
            Some(own) if own.cluster != credential.cluster && self.has_metadata() => {
                let what = format!(
                    "this host has the metadata of cluster {}, but the Secret {META_CREDENTIAL} is for cluster {}",
                    own.describe_cluster(),
                    credential.describe_cluster()
                );
                Err(Failure::new(FailureKind::Refused, what).hint(
                    "For the host's cluster, delete the Secrets and run `helm upgrade`. \
                     For that of the Secret, move `cluster.dataDir` away on this host.",
                ))
            }
            _ => self.save(credential),
        }
    }

    fn save(&self, credential: &Credential) -> Result<(), Failure> {
        let path = self.key_file();
        credential
            .save(&path)
            .map_err(|error| Failure::unwritable(&path, &error))?;
        // A leftover is harmless, and is read only while there is no other copy.
        let _ = std::fs::remove_file(self.staged_key_file());
        Ok(())
    }

    /// Creates a cluster whose first metadata server is at `address`, and returns its key. The metadata never exists
    /// without the key. The key gets its final name last, so an interrupted attempt leaves the directory unused.
    pub(super) fn create_cluster(&self, name: Option<&str>, address: &str) -> Result<Credential, Failure> {
        let mut bootstrap = Bootstrap::new(1, address).map_err(failure)?;
        bootstrap.set_name(name).map_err(failure)?;
        let credential = bootstrap
            .principal(META_CREDENTIAL, &[Role::Meta], &[])
            .map_err(failure)?;
        if self.is_used() {
            return Err(Failure::new(
                FailureKind::Exists,
                "this host has been part of a cluster",
            ));
        }
        let staged = self.staged_key_file();
        credential
            .save(&staged)
            .map_err(|error| Failure::unwritable(&staged, &error))?;
        bootstrap.store(&self.metadata()).map_err(failure)?;
        self.save(&credential)?;
        Ok(credential)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: &str = "10.0.0.1:7401";

    #[test]
    fn interrupted_cluster_creation_is_retried_or_completed() {
        let dir = tempfile::tempdir().unwrap();
        let host = DataDir(dir.path());
        std::fs::write(host.staged_key_file(), "half a key").unwrap();
        assert!(!host.is_used() && host.key().unwrap().is_none());
        let created = host.create_cluster(None, ADDRESS).unwrap();

        std::fs::rename(host.key_file(), host.staged_key_file()).unwrap();
        assert_eq!(
            host.create_cluster(None, ADDRESS).unwrap_err().kind,
            FailureKind::Exists
        );
        assert_eq!(host.key().unwrap().unwrap().text(), created.text());
    }

    #[test]
    fn cluster_creation_is_refused_on_a_host_that_lost_its_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let host = DataDir(dir.path());
        host.create_cluster(None, ADDRESS).unwrap();
        std::fs::remove_dir_all(host.metadata()).unwrap();
        assert_eq!(
            host.create_cluster(None, ADDRESS).unwrap_err().kind,
            FailureKind::Exists
        );
    }

    #[test]
    fn the_key_of_existing_metadata_is_not_replaced_by_that_of_another_cluster() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let host = DataDir(dirs[0].path());
        let mut own = host.create_cluster(None, ADDRESS).unwrap();
        let foreign = DataDir(dirs[1].path()).create_cluster(None, ADDRESS).unwrap();
        assert_eq!(host.keep_key(&foreign).unwrap_err().kind, FailureKind::Refused);
        own.meta.push("10.0.0.2:7401".to_string());
        host.keep_key(&own).unwrap();
        assert_eq!(host.key().unwrap().unwrap().text(), own.text());
    }
}
