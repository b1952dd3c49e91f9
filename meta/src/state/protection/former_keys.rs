//! Keeps the wrapped keys that rekeys have replaced, so that a wrong rekey can be undone (rule LK2). The metadata
//! service can't distinguish a valid wrapping from random bytes.
//!
//! An undo is a rekey to a kept wrapping. It keeps the undone wrapping too, at the far end of the list. So an undo
//! destroys nothing, and repeated undos visit every wrapping in turn.

use cairn_api::Code;
use cairn_proto::ids::VolumeId;
use cairn_proto::units::utc;

use crate::limits::FORMER_KEYS_MAX;
use crate::state::codec::record;
use crate::state::command::RekeyVolume;
use crate::state::model::{State, VolumeKey};
use crate::state::{Outcome, Refusal};

record! {
    /// A wrapped volume key that a rekey has replaced.
    pub struct FormerKey {
        /// The replaced wrapping.
        pub key: VolumeKey,
        /// Unix time in milliseconds at which the leader drops the wrapping.
        pub until_ms: u64,
    }
}

record! {
    /// Command that drops the former keys of a volume whose time is over.
    pub struct DropFormerKeys {
        /// The volume whose former keys are checked.
        pub volume: VolumeId,
        /// Current Unix time in milliseconds, as agreed by a majority of the metadata servers' clocks.
        pub agreed_ms: u64,
    }
}

impl State {
    /// Returns the wrapped keys to which a rekey of volume `id` can be undone. The next undo takes the last one.
    pub fn former_keys(&self, id: VolumeId) -> &[FormerKey] {
        self.protection.former_keys.get(&id).map_or(&[], Vec::as_slice)
    }

    pub(in crate::state) fn is_former_key(&self, id: VolumeId, key: &VolumeKey) -> bool {
        self.former_keys(id).iter().any(|former| former.key == *key)
    }

    /// Refuses `command` if it changes a key that a locked snapshot needs (rule LK1). `may_undo` exempts an undo.
    pub(in crate::state) fn check_may_rekey(&self, command: &RekeyVolume, may_undo: bool) -> Result<(), Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        let effect = match self.is_former_key(id, &command.new) {
            _ if volume.key.as_ref() == Some(&command.new) => return Ok(()),
            true if may_undo => return Ok(()),
            true => "only the cluster key can undo a rekey now, so run this on a metadata host",
            false => {
                "the volume cannot be rekeyed while the lock lasts. `cairn volume copy` creates a copy with a \
                 different key"
            }
        };
        self.check_unprotected(id, effect)
    }

    /// Keeps the wrapping `old` of volume `id`, which `new` is about to replace. Changes nothing if it fails.
    pub(in crate::state) fn keep_former_key(
        &mut self,
        time_ms: u64,
        id: VolumeId,
        old: &VolumeKey,
        new: &VolumeKey,
    ) -> Result<(), Refusal> {
        if !old.is_generated() {
            return Ok(());
        }
        let mut keys = self.former_keys(id).to_vec();
        let replaced = FormerKey {
            key: old.clone(),
            until_ms: time_ms.saturating_add(self.settings.trash_keep_ms),
        };
        match keys.iter().position(|former| former.key == *new) {
            Some(restored) => {
                keys[restored] = replaced;
                keys.rotate_left(restored);
            }
            // Dropping the oldest wrapping would let a series of wrong rekeys displace the right one.
            None if keys.len() >= FORMER_KEYS_MAX => {
                let free_ms = keys.iter().map(|former| former.until_ms).min().unwrap_or_default();
                let message = format!(
                    "the volume has reached the limit of {FORMER_KEYS_MAX} rekeys that can still be undone: try \
                     again after {}",
                    utc(free_ms)
                );
                return Err(Refusal::new(Code::TooMany, message));
            }
            None => keys.push(replaced),
        }
        self.protection.former_keys.insert(id, keys);
        Ok(())
    }

    pub(in crate::state) fn drop_former_keys(&mut self, command: &DropFormerKeys) -> Result<Outcome, Refusal> {
        if let Some(mut keys) = self.protection.former_keys.remove(&command.volume) {
            keys.retain(|former| former.until_ms > command.agreed_ms);
            if !keys.is_empty() {
                self.protection.former_keys.insert(command.volume, keys);
            }
        }
        Ok(Outcome::Done)
    }
}
