//! Registry of export processes, which serve volumes to guests. The list informs operators, and names the paths of
//! remote hosts. No other right to a volume depends on it.
//!
//! The list is part of the replicated state because otherwise:
//!
//! 1. An export dies while it serves a guest.
//! 2. The leader changes.
//! 3. The new leader never learns of the export, and reports the cluster as healthy.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{ClientId, VolumeId};
use cairn_proto::level::Level;

use crate::limits::{EXPORTS_MAX, EXPORTS_PER_PRINCIPAL_MAX};
use crate::state::codec::record;
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

record! {
    /// Record of an export, a process that serves volumes to guests. `principal`, `host` and `listen` together identify
    /// it across restarts.
    pub struct Export {
        /// Name of the principal (authenticated identity) that runs this export process, which serves volumes to VMs.
        pub principal: String,
        /// Name of the host that the export runs on.
        pub host: String,
        /// NBD socket path or TCP address that the export listens on.
        pub listen: String,
        /// Remote address from which the export registered, as `host:port`.
        pub from: String,
        /// Software version of the export.
        pub version: String,
        /// Highest feature level (cluster-wide version of formats and commands) that the export's program supports.
        pub level: Level,
        /// The client ids that this export process has used since it last started, and its own id. Volume records refer
        /// to the process by these ids when it has attached the volume or serves the volume's VM.
        pub ids: Vec<[u8; 16]>,
    }
}

record! {
    /// Command that registers an export process each time it starts.
    pub struct RegisterExport {
        /// The export's record. The leader has set its `principal` to the caller's.
        pub export: Export,
        /// Name of another export process whose record is removed to make space for this one, if the caller has reached
        /// its maximum number of exports. That process must be down and serve no VMs.
        pub evict: Option<String>,
    }
}

record! {
    /// Command that removes the record of an export process.
    pub struct RemoveExport {
        /// Name under which the export is registered.
        pub name: String,
    }
}

impl Export {
    pub(in crate::state) fn identity(&self) -> [String; 3] {
        [&self.principal, &self.host, &self.listen].map(String::clone)
    }
}

impl State {
    /// Returns the export `name`. Fails if it is not registered.
    pub fn export(&self, name: &str) -> Result<&Export, Refusal> {
        self.exports.get(name).ok_or_else(|| {
            let message = format!("export `{name}` not found: see `cairn export list`");
            Refusal::new(Code::ExportNotFound, message)
        })
    }

    /// Returns the name of the registered export with the same principal, host and listen address as `export`, if there
    /// is one.
    pub(crate) fn name_of_export(&self, export: &Export) -> Option<&String> {
        self.lookup().exports_by_identity.of(export.identity()).next()
    }

    /// Iterates over the volumes that the process `export` has attached, or from which one of the VMs that it serves
    /// has not yet disconnected cleanly (D2). May yield a volume more than once.
    pub(crate) fn served_by<'a>(&'a self, export: &'a Export) -> impl Iterator<Item = &'a VolumeId> {
        export.ids.iter().flat_map(move |id| {
            let held = self.watchlist().clients.get(&(ClientId(*id), export.principal.clone()));
            held.into_iter()
                .flat_map(|held| &held.volumes)
                .chain(self.lookup().volumes_by_export.of(*id))
        })
    }

    pub(crate) fn has_guests(&self, export: &Export) -> bool {
        self.served_by(export).next().is_some()
    }

    pub(crate) fn volumes_of_export(&self, export: &Export) -> BTreeSet<VolumeId> {
        self.served_by(export).copied().collect()
    }

    /// Fails with `too-many` if `principal` or the cluster already has the maximum number of exports.
    pub(crate) fn check_room_for_export(&self, principal: &str) -> Result<(), Refusal> {
        let own = self.lookup().exports_by_principal.of(principal).count();
        if own < EXPORTS_PER_PRINCIPAL_MAX && self.exports.len() < EXPORTS_MAX {
            return Ok(());
        }
        let message = format!(
            "export limit reached ({EXPORTS_PER_PRINCIPAL_MAX} per credential, {EXPORTS_MAX} per cluster): use a \
             separate credential for each host, or remove unused exports with `cairn export remove`"
        );
        Err(Refusal::new(Code::TooMany, message))
    }

    pub(in crate::state) fn register_export(
        &mut self,
        time_ms: u64,
        command: &RegisterExport,
    ) -> Result<Outcome, Refusal> {
        let export = &command.export;
        let name = match self.name_of_export(export).cloned() {
            Some(name) => name,
            None => {
                if command
                    .evict
                    .as_ref()
                    .and_then(|name| self.forget_export(name))
                    .is_none()
                {
                    self.check_room_for_export(&export.principal)?;
                }
                let numbered = (2..=EXPORTS_MAX).map(|number| format!("{}:{number}", export.host));
                let mut names = std::iter::once(export.host.clone()).chain(numbered);
                names
                    .find(|name| !self.exports.contains_key(name))
                    .expect("there is room for one more")
            }
        };
        let old = self.exports.insert(name.clone(), export.clone());
        // Log an event only for a new export or version, so that a restart loop does not push other events out.
        if old.is_none_or(|old| old.version != export.version) {
            let details = EventDetails::ExportRegistered {
                export: name,
                version: export.version.clone(),
            };
            self.log_event(Event::new(time_ms, details));
        }
        Ok(Outcome::Done)
    }

    /// Removes the export `name` with its portal and its plugs, and returns its record.
    pub(in crate::state) fn forget_export(&mut self, name: &str) -> Option<Export> {
        self.remove_portal(name);
        self.plugs.remove(name);
        self.exports.remove(name)
    }

    pub(in crate::state) fn remove_export(
        &mut self,
        time_ms: u64,
        RemoveExport { name }: &RemoveExport,
    ) -> Result<Outcome, Refusal> {
        self.export(name)?;
        self.forget_export(name);
        self.log_event(Event::new(
            time_ms,
            EventDetails::ExportRemoved { export: name.clone() },
        ));
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register(state: &mut State, principal: &str, listen: usize, evict: Option<&str>) -> Result<String, Code> {
        let export = Export {
            level: Level::FIRST,
            principal: principal.into(),
            host: "h".into(),
            listen: listen.to_string(),
            from: String::new(),
            version: "1".into(),
            ids: vec![[1; 16]],
        };
        let command = RegisterExport {
            export,
            evict: evict.map(String::from),
        };
        state.register_export(0, &command).map_err(|refusal| refusal.code)?;
        state.update_lookup();
        Ok(state.name_of_export(&command.export).unwrap().clone())
    }

    #[test]
    fn export_names_are_stable_and_unique_and_exports_are_limited_per_principal() {
        let state = &mut State::default();
        assert_eq!(register(state, "a", 0, None).unwrap(), "h");
        assert_eq!(
            register(state, "b", 0, None).unwrap(),
            "h:2",
            "another principal can't pose as it"
        );
        for listen in 1..EXPORTS_PER_PRINCIPAL_MAX {
            register(state, "a", listen, None).unwrap();
        }
        assert_eq!(register(state, "a", 0, None).unwrap(), "h");
        assert_eq!(register(state, "a", 9999, Some("gone")), Err(Code::TooMany));
        assert_eq!(register(state, "a", 9999, Some("h:3")).unwrap(), "h:3");
        register(state, "b", 1, None).unwrap();
        assert_eq!(State::decode(&state.encode()).unwrap().exports, state.exports);
    }
}
