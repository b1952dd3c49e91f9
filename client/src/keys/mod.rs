//! Key-encryption keys (KEKs): locating them, and using them to wrap and unwrap the keys of volumes.
//!
//! Pass [`Keks`] to [`Client::start_with_keys`](crate::Client::start_with_keys). `guide/use/encryption.md` is the user
//! guide; [`cairn_crypt`] documents the invariants and formats.

mod command;
pub mod limits;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_api::{ClientError, Code, MetaClient, admin};
pub use cairn_crypt::{Kek, VolumeKey};
use cairn_crypt::{KeyOwner, WrappedKey};
use cairn_proto::ids::{ClusterId, VolumeId};
use cairn_trust::{random, secret_file};

use self::limits::STORE_TRIES;
use crate::volume::crypt::{Draft, StoredKey};

/// The location of one key-encryption key.
#[derive(Clone, Debug)]
pub enum KekSource {
    /// The key itself, held in memory.
    Given(Kek),
    /// A file of 64 hexadecimal digits that other users can't read. The file is reread at each use.
    File(PathBuf),
    /// An external program, with its arguments, that wraps and unwraps keys. `guide/use/encryption.md` describes its
    /// input and output.
    Command(Vec<String>),
}

type Lookup = dyn Fn(&str) -> Result<Option<KekSource>, String> + Send + Sync;

/// A client's key-encryption keys, by name. The default is empty. Can be collected from an iterator of name and
/// [`KekSource`] pairs.
#[derive(Clone)]
pub struct Keks(Arc<Lookup>);

impl Keks {
    /// Creates a key set that calls `lookup` with the key's name each time a key is needed, so keys can be added and
    /// removed while the client runs. `lookup` may block. Its error message is shown to the user.
    pub fn new(lookup: impl Fn(&str) -> Result<Option<KekSource>, String> + Send + Sync + 'static) -> Keks {
        Keks(Arc::new(lookup))
    }

    /// Rewraps a volume's key under the key-encryption key named `kek`, and returns the updated volume. No data is
    /// rewritten, and guests are unaffected. Needs both the old and the new KEK.
    ///
    /// # Errors
    /// [`Code::KeyUnavailable`] if a KEK is missing or wrong; otherwise the error from the metadata servers.
    pub async fn rekey(&self, meta: &MetaClient, volume: VolumeId, kek: &str) -> Result<admin::Volume, ClientError> {
        let cluster = meta.identity().cluster();
        let mut tries = 1;
        loop {
            let seen = get_volume(meta, volume).await?;
            let keeper = self.key_wrapper(KeyOwner { cluster, volume }, &seen.name);
            let keyless = StoredKey {
                kek: kek.to_string(),
                wrapped: Vec::new(),
            };
            let new = match seen.key.clone().map(StoredKey::from) {
                // The volume is not encrypted. The metadata servers refuse the request and explain why.
                None => keyless,
                // The volume has no key yet. The draft only verifies that the new KEK works.
                Some(old) if old.wrapped.is_empty() => keeper.draft(kek).await.map(|_| keyless)?,
                Some(old) => keeper.wrap(&keeper.open(&old).await?, kek).await?,
            };
            let request = admin::RekeyVolumeRequest {
                volume: by_id(volume),
                old: seen.key,
                new: Some(new.into()),
            };
            match meta.rekey_volume(request).await {
                Err(error) if error.code == Code::StaleKey && tries < STORE_TRIES => tries += 1,
                result => return result,
            }
        }
    }

    /// Undoes a rekey, and returns the updated volume. Restores the most recent former wrapping of the volume's key
    /// that this host can unwrap. Each further call goes back one more wrapping, and finally returns to the first.
    ///
    /// # Errors
    /// [`Code::InvalidArgument`] if no former wrapping is kept, [`Code::KeyUnavailable`] if none can be unwrapped;
    /// otherwise the error from the metadata servers.
    pub async fn undo_rekey(&self, meta: &MetaClient, volume: VolumeId) -> Result<admin::Volume, ClientError> {
        let request = admin::GetVolumeRequest {
            volume: by_id(volume),
            details: true,
        };
        let seen = meta.get_volume(request).await?;
        let cluster = meta.identity().cluster();
        let keeper = self.key_wrapper(KeyOwner { cluster, volume }, &seen.name);
        let mut first_error = None;
        for former in seen.former_keys.iter().filter_map(|it| it.key.clone()) {
            if let Err(error) = keeper.open(&StoredKey::from(former.clone())).await {
                first_error.get_or_insert(error);
                continue;
            }
            let request = admin::RekeyVolumeRequest {
                volume: by_id(volume),
                old: seen.key.clone(),
                new: Some(former),
            };
            return meta.rekey_volume(request).await;
        }
        Err(first_error.unwrap_or_else(|| ClientError {
            code: Code::InvalidArgument,
            message: "the volume has no rekey that can be undone: a replaced key is kept only for `trash-keep`".into(),
            outcome_unknown: false,
        }))
    }

    /// Returns the key-encryption key `name` for wrapping a volume key, and a ticket with which `for_unwrapping`
    /// retrieves it again. If `name` refers to an external command, the key is newly generated, and the ticket is that
    /// key as encrypted by the command. Otherwise the ticket is empty.
    ///
    /// # Errors
    /// A human-readable reason why the KEK is unavailable.
    pub async fn for_wrapping(&self, name: &str) -> Result<(Kek, String), String> {
        match self.find(name).await? {
            ResolvedKek::Kek(kek) => Ok((kek, String::new())),
            ResolvedKek::Command(line) => {
                let kek = Kek(random());
                let ticket = command::wrap(&line, name, &kek).await?;
                Ok((kek, ticket))
            }
        }
    }

    /// Retrieves the key-encryption key `name`, using the `ticket` that `for_wrapping` returned with it.
    ///
    /// # Errors
    /// A human-readable reason why the KEK is unavailable.
    pub async fn for_unwrapping(&self, name: &str, ticket: &str) -> Result<Kek, String> {
        match (self.find(name).await?, ticket) {
            (ResolvedKek::Kek(kek), "") => Ok(kek),
            (ResolvedKek::Kek(_), _) => Err(
                "the key is configured as a `file`, but was a `command` when it was first used: configure that command"
                    .into(),
            ),
            (ResolvedKek::Command(_), "") => Err(
                "the key is configured as a `command`, but was a `file` when it was first used: configure that file"
                    .into(),
            ),
            (ResolvedKek::Command(line), ticket) => command::unwrap(&line, name, ticket).await,
        }
    }

    /// Generates a key for `volume`, and returns it wrapped. `None` if the volume is not encrypted.
    ///
    /// # Errors
    /// [`Code::KeyUnavailable`] if the volume's KEK is missing.
    pub async fn generate_key(
        &self,
        cluster: ClusterId,
        volume: &admin::Volume,
    ) -> Result<Option<admin::VolumeKey>, ClientError> {
        let Some(key) = &volume.key else { return Ok(None) };
        let wrapper = self.key_wrapper(
            KeyOwner {
                cluster,
                volume: VolumeId(volume.id),
            },
            &volume.name,
        );
        Ok(Some(wrapper.draft(&key.kek).await?.stored.into()))
    }

    /// Unwraps the key of `volume`. `None` if the volume is not encrypted.
    ///
    /// # Errors
    /// [`Code::KeyUnavailable`] if the volume's KEK is missing or wrong, or if the volume has no key yet.
    pub async fn unwrap_key(
        &self,
        cluster: ClusterId,
        volume: &admin::Volume,
    ) -> Result<Option<VolumeKey>, ClientError> {
        let Some(key) = &volume.key else { return Ok(None) };
        let wrapper = self.key_wrapper(
            KeyOwner {
                cluster,
                volume: VolumeId(volume.id),
            },
            &volume.name,
        );
        wrapper.open(&key.clone().into()).await.map(Some)
    }

    pub(crate) fn key_wrapper<'a>(&'a self, owner: KeyOwner, name: &'a str) -> KeyWrapper<'a> {
        KeyWrapper {
            keys: self,
            owner,
            name,
        }
    }

    async fn find(&self, kek: &str) -> Result<ResolvedKek, String> {
        let lookup = self.0.clone();
        let kek = kek.to_string();
        let found = tokio::task::spawn_blocking(move || match lookup(&kek)? {
            None => Err(format!(
                "the key is not configured on this host: add [keys.{kek}] with its `file` or `command` to the \
                 configuration"
            )),
            Some(KekSource::Given(kek)) => Ok(ResolvedKek::Kek(kek)),
            Some(KekSource::File(path)) => read(&path).map(ResolvedKek::Kek),
            Some(KekSource::Command(line)) => Ok(ResolvedKek::Command(line)),
        });
        found.await.map_err(|error| error.to_string())?
    }
}

impl Default for Keks {
    fn default() -> Keks {
        Keks::new(|_| Ok(None))
    }
}

impl<N: Into<String>> FromIterator<(N, KekSource)> for Keks {
    fn from_iter<I: IntoIterator<Item = (N, KekSource)>>(pairs: I) -> Keks {
        let keks: BTreeMap<String, KekSource> = pairs.into_iter().map(|(name, kek)| (name.into(), kek)).collect();
        Keks::new(move |name| Ok(keks.get(name).cloned()))
    }
}

impl fmt::Debug for Keks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keks").finish_non_exhaustive()
    }
}

/// A resolved key source: the key-encryption key itself, or the command that provides it.
enum ResolvedKek {
    Kek(Kek),
    Command(Vec<String>),
}

fn read(path: &Path) -> Result<Kek, String> {
    let text = secret_file::read(path).map_err(|error| error.to_string())?;
    Kek::from_hex(&text).ok_or_else(|| {
        format!(
            "key file {} must contain 64 hexadecimal digits: check the path",
            path.display()
        )
    })
}

/// Wraps and unwraps the key of one volume. All its errors have [`Code::KeyUnavailable`].
pub(crate) struct KeyWrapper<'a> {
    keys: &'a Keks,
    owner: KeyOwner,
    /// The volume's name, for error messages.
    name: &'a str,
}

impl KeyWrapper<'_> {
    /// Generates a new volume key, and wraps it under the key-encryption key named `kek`.
    pub(crate) async fn draft(&self, kek: &str) -> Result<Draft, ClientError> {
        let key = VolumeKey::new(&random());
        let stored = self.wrap(&key, kek).await?;
        Ok(Draft { key, stored })
    }

    /// Unwraps the volume key `stored`.
    pub(crate) async fn open(&self, stored: &StoredKey) -> Result<VolumeKey, ClientError> {
        let opened = self.try_open(stored).await;
        opened.map_err(|why| self.unavailable(&stored.kek, &why))
    }

    async fn wrap(&self, key: &VolumeKey, name: &str) -> Result<StoredKey, ClientError> {
        let unavailable = |why: String| self.unavailable(name, &why);
        let (kek, ticket) = self.keys.for_wrapping(name).await.map_err(unavailable)?;
        let stored = StoredKey {
            kek: name.to_string(),
            wrapped: WrappedKey::new(key, self.owner, &kek, ticket, *random()).encode(),
        };
        // Verify the round trip, because a key that can't be unwrapped would make the volume unreadable.
        self.open(&stored).await?;
        Ok(stored)
    }

    async fn try_open(&self, stored: &StoredKey) -> Result<VolumeKey, String> {
        let wrapping = WrappedKey::decode(&stored.wrapped);
        let wrapping = wrapping
            .ok_or("this version can't read the format of the volume's wrapped encryption key: upgrade the client")?;
        let kek = self.keys.for_unwrapping(&stored.kek, wrapping.ticket()).await?;
        let wrong = "the key of that name on this host does not decrypt the volume's key: install the correct key";
        wrapping.open(self.owner, &kek).ok_or_else(|| wrong.to_string())
    }

    fn unavailable(&self, kek: &str, why: &str) -> ClientError {
        let code = Code::KeyUnavailable;
        ClientError {
            code,
            // Include the code in the text, because a guest's protocol may have no other field for it.
            message: format!(
                "volume `{}` needs the key-encryption key `{kek}`: {why} ({})",
                self.name,
                code.as_str()
            ),
            outcome_unknown: false,
        }
    }
}

impl From<admin::VolumeKey> for StoredKey {
    fn from(admin::VolumeKey { kek, wrapped }: admin::VolumeKey) -> StoredKey {
        StoredKey { kek, wrapped }
    }
}

impl From<StoredKey> for admin::VolumeKey {
    fn from(StoredKey { kek, wrapped }: StoredKey) -> admin::VolumeKey {
        admin::VolumeKey { kek, wrapped }
    }
}

pub(crate) fn by_id(id: VolumeId) -> Option<admin::VolumeSelector> {
    let by = Some(admin::volume_selector::By::Id(id.0));
    Some(admin::VolumeSelector { by })
}

pub(crate) async fn get_volume(meta: &MetaClient, id: VolumeId) -> Result<admin::Volume, ClientError> {
    meta.get_volume(by_id(id).into()).await
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::ClusterId;

    use super::*;

    const OWNER: KeyOwner = KeyOwner {
        cluster: ClusterId([1; 16]),
        volume: VolumeId(2),
    };
    /// A key command whose ticket is the key itself.
    const ECHO: &str = r#"sed 's/"key"/"wrapped"/; t; s/"wrapped"/"key"/'"#;

    fn script(text: &str) -> Keks {
        Keks::from_iter([("a", KekSource::Command(["sh", "-c", text].map(String::from).into()))])
    }

    #[tokio::test]
    async fn a_kek_that_is_missing_wrong_or_exposed_is_refused_with_message() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, mode, text: &str| {
            let path = dir.path().join(name);
            cairn_trust::atomic_file::write(&path, mode, text).unwrap();
            Keks::from_iter([("a", KekSource::File(path))])
        };
        let right = "ab".repeat(32);
        let draft = file("right", 0o600, &right)
            .key_wrapper(OWNER, "vm1")
            .draft("a")
            .await
            .unwrap();
        let cases = [
            (
                Keks::default(),
                "volume `vm1` needs the key-encryption key `a`: the key is not configured on this host: add [keys.a] ",
            ),
            (
                file("wrong", 0o600, &"cd".repeat(32)),
                "does not decrypt the volume's key",
            ),
            (file("open", 0o644, &right), "chmod 600"),
            (file("short", 0o600, "ab"), "64 hexadecimal digits"),
            (script(ECHO), "but was a `file`"),
        ];
        for (keys, message) in cases {
            let error = keys.key_wrapper(OWNER, "vm1").open(&draft.stored).await.unwrap_err();
            assert!(
                error.code == Code::KeyUnavailable && error.message.contains(message),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn key_wrapping_fails_unless_the_command_can_unwrap_the_same_key() {
        script(ECHO).key_wrapper(OWNER, "vm1").draft("a").await.unwrap();
        let forgets = format!(r#"echo '{{"wrapped":"x","key":"{}="}}'"#, "A".repeat(43));
        let long = format!(r#"echo '{{"wrapped":"{}"}}'"#, "x".repeat(1000));
        let cases = [
            (&forgets[..], "does not decrypt the volume's key"),
            (&long, "`wrapped`"),
            (r#"echo '{"wrapped":"x"}'"#, "`key`"),
            ("echo hello", "`wrapped`"),
            ("exit 3", "exit status: 3"),
            ("exec yes", "the output exceeds"),
        ];
        for (text, message) in cases {
            let error = script(text).key_wrapper(OWNER, "vm1").draft("a").await.unwrap_err();
            assert!(error.message.contains(message), "{text}: {error}");
        }
    }
}
