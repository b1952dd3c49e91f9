//! Stores the wrapped keys of encrypted volumes, which the metadata service cannot unwrap. Invariants:
//!
//! 1. A volume is either encrypted from its creation, or never.
//! 2. A volume gets exactly one key, from the client that holds it. Otherwise: (1) Holder H1 stores its key, and
//!    writes. (2) Holder H2, which saw no key earlier, stores another. (3) The data that H1 wrote is unreadable.
//! 3. A rekey replaces only the wrapping that its proposer has read, and neither adds nor removes a key. Otherwise: (1)
//!    An operator sees no key yet, and only names another key-encryption key (KEK). (2) The first holder stores its
//!    key, and writes. (3) The operator's command arrives, and erases that key.
//! 4. Commands are idempotent, because the first response may be lost: a repeated command succeeds again, but changes
//!    the state only once.

use cairn_api::Code;
use cairn_proto::limits::{KEK_NAME_BYTES_MAX, WRAPPED_KEY_BYTES_MAX};

use crate::state::command::{RekeyVolume, SetVolumeKey};
use crate::state::events::{Event, EventDetails};
use crate::state::model::{State, Volume, VolumeKey};
use crate::state::{Outcome, Refusal, invalid, is_name};

impl VolumeKey {
    /// Returns the key record of a new encrypted volume: the name of its key-encryption key, and no volume key yet.
    pub(in crate::state) fn ungenerated(kek: &str) -> Result<VolumeKey, Refusal> {
        let key = VolumeKey {
            kek: kek.to_string(),
            wrapped: Vec::new(),
        };
        key.check().map(|()| key)
    }

    pub(in crate::state) fn is_generated(&self) -> bool {
        !self.wrapped.is_empty()
    }

    pub(in crate::state) fn check(&self) -> Result<(), Refusal> {
        if !is_name(&self.kek, KEK_NAME_BYTES_MAX) {
            return Err(invalid(format!(
                "a key name must have 1 to {KEK_NAME_BYTES_MAX} letters, digits, `-`, `_`, `.`, and begin with a \
                 letter or a digit"
            )));
        }
        if self.wrapped.len() > WRAPPED_KEY_BYTES_MAX {
            return Err(invalid(format!(
                "a wrapped encryption key must be at most {WRAPPED_KEY_BYTES_MAX} bytes long"
            )));
        }
        Ok(())
    }
}

impl State {
    pub(in crate::state) fn set_volume_key(
        &mut self,
        time_ms: u64,
        command: &SetVolumeKey,
    ) -> Result<Outcome, Refusal> {
        command.key.check()?;
        if !command.key.is_generated() {
            return Err(invalid("the request lacks the volume's wrapped encryption key"));
        }
        let (id, volume) = self.find_mut(&command.volume)?;
        let stored = key_of(volume)?;
        if *stored == command.key {
            return Ok(Outcome::Volume(id, volume.clone()));
        }
        let guest = volume.holder.as_ref().filter(|holder| !holder.repair_worker);
        if guest.map(|holder| holder.generation) != Some(command.generation) {
            let name = &volume.name;
            let generation = command.generation;
            let text = format!(
                "volume `{name}` is not attached for a guest with generation {generation}: reattach the volume"
            );
            return Err(Refusal::new(Code::StaleGeneration, text));
        }
        if stored.is_generated() || stored.kek != command.key.kek {
            return Err(stale(volume));
        }
        volume.key = Some(command.key.clone());
        volume.revise_urgently();
        let volume = volume.clone();
        let details = EventDetails::VolumeKeySet {
            kek: command.key.kek.clone(),
        };
        self.log_event(Event::new(time_ms, details).of_volume(id, &volume.name));
        Ok(Outcome::Volume(id, volume))
    }

    pub(in crate::state) fn rekey_volume(&mut self, time_ms: u64, command: &RekeyVolume) -> Result<Outcome, Refusal> {
        // Refuse while a snapshot is locked: the new wrapping cannot be verified here, and may be garbage or need an
        // attacker's key.
        self.check_may_rekey(command, true)?;
        let RekeyVolume { volume, old, new } = command;
        new.check()?;
        if old.is_generated() != new.is_generated() {
            return Err(invalid("rekeying cannot add or remove the encryption key of a volume"));
        }
        let (id, volume) = self.find(volume)?;
        let stored = key_of(volume)?;
        if stored == new {
            return Ok(Outcome::Volume(id, volume.clone()));
        }
        if stored != old {
            return Err(stale(volume));
        }
        let is_undo = self.is_former_key(id, new);
        self.keep_former_key(time_ms, id, old, new)?;
        let (_, volume) = self.find_mut(&command.volume)?;
        volume.key = Some(new.clone());
        volume.revise_urgently();
        let volume = volume.clone();
        let old_kek = old.kek.clone();
        let new_kek = new.kek.clone();
        let details = match is_undo {
            true => EventDetails::RekeyUndone { old_kek, new_kek },
            false => EventDetails::VolumeRekeyed { old_kek, new_kek },
        };
        self.log_event(Event::new(time_ms, details).of_volume(id, &volume.name));
        Ok(Outcome::Volume(id, volume))
    }
}

fn key_of(volume: &Volume) -> Result<&VolumeKey, Refusal> {
    volume.key.as_ref().ok_or_else(|| {
        let name = &volume.name;
        invalid(format!(
            "volume `{name}` is not encrypted: create an encrypted copy with `cairn volume copy {name} NEW --encrypt`"
        ))
    })
}

fn stale(volume: &Volume) -> Refusal {
    let text = format!(
        "the encryption key of volume `{}` was changed concurrently: try again",
        volume.name
    );
    Refusal::new(Code::StaleKey, text)
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::Generation;

    use super::*;
    use crate::state::command::VolumeSettings;
    use crate::state::command::{Attach, CreateVolume};
    use crate::state::tests::{Fixture, GIB, attach, by_name, create};

    fn key(kek: &str, wrapped: &str) -> VolumeKey {
        VolumeKey {
            kek: kek.into(),
            wrapped: wrapped.into(),
        }
    }

    fn encrypted(kek: &str) -> CreateVolume {
        CreateVolume {
            settings: VolumeSettings {
                kek: Some(kek.into()),
                ..Default::default()
            },
            ..create("v", GIB)
        }
    }

    fn set(generation: u32, key: VolumeKey) -> SetVolumeKey {
        SetVolumeKey {
            volume: by_name("v"),
            generation: Generation::new(generation).unwrap(),
            key,
        }
    }

    fn rekey(old: VolumeKey, new: VolumeKey) -> RekeyVolume {
        RekeyVolume {
            volume: by_name("v"),
            old,
            new,
        }
    }

    /// A cluster in which this volume is held under generation 1.
    fn held(volume: CreateVolume) -> Fixture {
        let mut fixture = Fixture::new(3);
        fixture.apply(volume).unwrap();
        fixture.apply(attach("v", 1, false)).unwrap();
        fixture
    }

    /// The key as a snapshot of the state has it.
    fn stored(fixture: &Fixture) -> VolumeKey {
        let state = State::decode(&fixture.0.encode()).unwrap();
        state.find(&by_name("v")).unwrap().1.key.clone().unwrap()
    }

    #[test]
    fn a_volume_without_encryption_never_gets_a_key() {
        let mut fixture = held(create("v", GIB));
        assert_eq!(fixture.refused(set(1, key("a", "1"))), Code::InvalidArgument);
        assert_eq!(fixture.refused(rekey(key("", ""), key("a", ""))), Code::InvalidArgument);
    }

    #[test]
    fn only_a_guest_that_holds_the_volume_sets_its_key_and_only_once() {
        let mut fixture = Fixture::new(3);
        fixture.apply(encrypted("a")).unwrap();
        assert_eq!(fixture.refused(set(1, key("a", "0"))), Code::StaleGeneration);
        fixture
            .apply(Attach {
                repair_worker: true,
                ..attach("v", 1, false)
            })
            .unwrap();
        assert_eq!(fixture.refused(set(1, key("a", "1"))), Code::StaleGeneration);
        fixture.apply(attach("v", 2, false)).unwrap();
        fixture.apply(attach("v", 3, true)).unwrap();
        assert_eq!(fixture.refused(set(2, key("a", "2"))), Code::StaleGeneration);
        fixture.apply(set(3, key("a", "3"))).unwrap();
        fixture.apply(attach("v", 4, true)).unwrap();
        assert_eq!(fixture.refused(set(4, key("a", "4"))), Code::StaleKey);
        assert_eq!(stored(&fixture), key("a", "3"));
    }

    #[test]
    fn key_commands_are_idempotent_and_stale_ones_are_refused() {
        let mut fixture = held(encrypted("a"));
        let events = fixture.0.last_event();
        for _ in 0..2 {
            fixture.apply(set(1, key("a", "1"))).unwrap();
        }
        for _ in 0..2 {
            fixture.apply(rekey(key("a", "1"), key("b", "2"))).unwrap();
        }
        assert_eq!(fixture.0.last_event(), events + 2);
        assert_eq!(fixture.refused(set(1, key("a", "1"))), Code::StaleKey);
        assert_eq!(fixture.refused(rekey(key("a", "1"), key("c", "3"))), Code::StaleKey);
        assert_eq!(stored(&fixture), key("b", "2"));
    }

    #[test]
    fn a_rekey_that_races_with_the_first_holder_loses_no_key() {
        let mut fixture = held(encrypted("a"));
        assert_eq!(
            fixture.refused(rekey(key("a", ""), key("b", "1"))),
            Code::InvalidArgument
        );
        fixture.apply(rekey(key("a", ""), key("b", ""))).unwrap();
        assert_eq!(fixture.refused(set(1, key("a", "1"))), Code::StaleKey);
        fixture.apply(set(1, key("b", "1"))).unwrap();
        assert_eq!(fixture.refused(rekey(key("b", ""), key("c", ""))), Code::StaleKey);
        assert_eq!(
            fixture.refused(rekey(key("b", "1"), key("c", ""))),
            Code::InvalidArgument
        );
    }

    #[test]
    fn kek_names_and_wrapped_key_sizes_are_validated() {
        for name in ["", "../a", &"a".repeat(KEK_NAME_BYTES_MAX + 1)] {
            assert_eq!(Fixture::new(3).refused(encrypted(name)), Code::InvalidArgument);
        }
        let mut fixture = held(encrypted("a"));
        for bytes in [0, WRAPPED_KEY_BYTES_MAX + 1] {
            assert_eq!(
                fixture.refused(set(1, key("a", &"x".repeat(bytes)))),
                Code::InvalidArgument
            );
        }
        fixture
            .apply(set(1, key("a", &"x".repeat(WRAPPED_KEY_BYTES_MAX))))
            .unwrap();
    }
}
