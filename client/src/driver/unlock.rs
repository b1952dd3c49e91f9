//! How an encrypted volume gets its key. This runs on the tokio runtime; `crypt/DESIGN.md` has the invariants.

use std::sync::Arc;

use cairn_api::{ClientError, Code, MetaClient, admin, internal};
use cairn_crypt::{Owner, VolumeKey};
use cairn_proto::ids::{ClientId, ClusterId, Generation, VolumeId};

use super::meta::{OpenError, failed};
use crate::core::api::{MetaError, MetaReply, VolumeDescription};
use crate::keys::limits::STORE_TRIES;
use crate::keys::{Keeper, Keks, by_id, get_volume};
use crate::volume::crypt::{Draft, Encryption, StoredKey};

/// What a client needs to get the keys of its volumes.
pub(super) struct Unlocker<'a> {
    pub(super) meta: &'a MetaClient,
    pub(super) keys: &'a Keks,
    pub(super) cluster: ClusterId,
    pub(super) client: ClientId,
}

impl Unlocker<'_> {
    /// Unwraps the key of a volume that is being opened. If it has none yet, drafts one.
    pub(super) async fn open(&self, mut volume: VolumeDescription) -> Result<VolumeDescription, OpenError> {
        let Encryption::Locked(stored) = &volume.encryption else {
            return Ok(volume);
        };
        let keeper = self.keeper(volume.id, &volume.name);
        volume.encryption = match stored.wrapped.is_empty() {
            true => Encryption::Drafted(Arc::new(keeper.draft(&stored.kek).await.map_err(unavailable)?)),
            false => Encryption::Unlocked(keeper.open(stored).await.map_err(unavailable)?),
        };
        Ok(volume)
    }

    /// The key that the core must have before it hears this reply about a volume with a draft.
    pub(super) async fn key_for(
        &self,
        id: VolumeId,
        draft: Arc<Draft>,
        reply: &MetaReply,
    ) -> Result<Option<VolumeKey>, MetaError> {
        match reply {
            MetaReply::Attached { grant, .. } => self.granted(id, draft, grant.generation).await.map(Some),
            MetaReply::Probed(Some(_)) => {
                let volume = get_volume(self.meta, id).await.map_err(failed)?;
                self.committed(&volume).await
            }
            _ => Ok(None),
        }
    }

    /// The key for a new holder. If the holder can't get it, the grant ends.
    async fn granted(&self, id: VolumeId, draft: Arc<Draft>, generation: Generation) -> Result<VolumeKey, MetaError> {
        let key = self.commit(id, draft, generation).await;
        if matches!(key, Err(MetaError::KeyUnavailable(_) | MetaError::Refused(_))) {
            self.give_back(id, generation).await;
        }
        key
    }

    /// Offers the draft to meta. Returns the volume's key, which may be that of an earlier holder.
    async fn commit(
        &self,
        id: VolumeId,
        mut draft: Arc<Draft>,
        generation: Generation,
    ) -> Result<VolumeKey, MetaError> {
        for _ in 0..STORE_TRIES {
            let request = internal::SetVolumeKeyRequest {
                volume: by_id(id),
                generation: generation.get(),
                key: Some(draft.stored.clone().into()),
            };
            match self.meta.set_volume_key(request).await {
                Ok(_) => return Ok(draft.key.clone()),
                Err(error) if matches!(error.code, Code::StaleKey | Code::StaleGeneration) => {}
                Err(error) => return Err(failed(error)),
            }
            let volume = get_volume(self.meta, id).await.map_err(failed)?;
            match &volume.attachment {
                Some(holder) if holder.generation == generation.get() => {}
                // A late question of this client was granted too. The core asks again.
                Some(holder) if holder.client_id == self.client.to_string() => break,
                _ => {
                    return Err(MetaError::Superseded(
                        Generation::new(volume.generation).unwrap_or(generation),
                    ));
                }
            }
            if let Some(key) = self.committed(&volume).await? {
                return Ok(key);
            }
            // An operator has named another KEK since the volume was opened.
            let kek = volume.key.unwrap_or_default().kek;
            draft = Arc::new(self.keeper(id, &volume.name).draft(&kek).await.map_err(unavailable)?);
        }
        Err(MetaError::Unreachable(
            "the volume has changed while its key was stored".to_string(),
        ))
    }

    /// The volume's key, if it has one.
    pub(super) async fn committed(&self, volume: &admin::Volume) -> Result<Option<VolumeKey>, MetaError> {
        let Some(stored) = volume.key.clone().filter(|key| !key.wrapped.is_empty()) else {
            return Ok(None);
        };
        let keeper = self.keeper(VolumeId(volume.id), &volume.name);
        keeper
            .open(&StoredKey::from(stored))
            .await
            .map(Some)
            .map_err(unavailable)
    }

    /// Ends a grant that the core never hears of. If that fails, meta treats this client like a holder that has died.
    async fn give_back(&self, id: VolumeId, generation: Generation) {
        let request = internal::DetachRequest {
            told_revision: None,
            next_write: None,
            volume: by_id(id),
            generation: generation.get(),
            replicas_equal: false,
            revision: 0,
        };
        let _ = self.meta.detach(request).await;
    }

    fn keeper<'a>(&'a self, volume: VolumeId, name: &'a str) -> Keeper<'a> {
        let cluster = self.cluster;
        self.keys.keeper(Owner { cluster, volume }, name)
    }
}

/// Logs the words too, because not every client shows them.
fn unavailable(error: ClientError) -> MetaError {
    tracing::warn!("{error}");
    MetaError::KeyUnavailable(error.message)
}

#[cfg(test)]
pub(super) mod tests;
