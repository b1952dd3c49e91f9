//! The credentials of a cluster. Each node and each export is a principal of its own, with the name of its part.

use std::error::Error;
use std::path::PathBuf;

use cairn_meta::Founding;
use cairn_meta::state::command::ChangeSettings;
use cairn_trust::Role;

use super::{Cluster, ClusterError, Part, READY_BOUND};
use crate::live::wait::wait_for;

/// Exports that get their credentials when the cluster is founded.
const FIRST_EXPORTS: u8 = 3;

fn role(part: Part) -> Role {
    match part {
        Part::Meta(_) => Role::Meta,
        Part::Node(_) => Role::Node,
        Part::Export(_) => Role::Hypervisor,
    }
}

impl Cluster {
    /// The credential file of a part. The metadata servers share one, and commands use that too.
    pub fn credential(&self, part: Part) -> PathBuf {
        match part {
            Part::Meta(_) => self.dir().join("meta.cairn"),
            _ => self.dir().join(format!("{part}.cairn")),
        }
    }

    /// Founds the cluster before the first start of any part, and gives a later part its credential.
    pub(super) fn provide_credential(&self, part: Part) -> Result<(), ClusterError> {
        if !self.credential(Part::Meta(1)).exists() {
            self.found()
                .map_err(|error| ClusterError(format!("the cluster can't be founded: {error}")))?;
        }
        if self.credential(part).exists() {
            return Ok(());
        }
        let (name, path) = (part.to_string(), self.credential(part).display().to_string());
        let create = [
            "access",
            "create",
            &name,
            "--role",
            role(part).as_str(),
            "--replace",
            "--out",
            &path,
        ];
        // Code 5: the metadata servers are just choosing a leader.
        match wait_for(READY_BOUND, || {
            Some(self.ask(&create)).filter(|said| said.code != Some(5))
        }) {
            Some(said) if said.is_success() => Ok(()),
            said => Err(ClusterError(format!("{part} gets no credential: {said:?}"))),
        }
    }

    fn found(&self) -> Result<(), Box<dyn Error>> {
        let mut founding = Founding::new(1, &self.reached_at(Part::Meta(1)))?;
        let rebuild_after_ms = Some(self.rebuild_after().as_millis().try_into()?);
        founding.change_settings(ChangeSettings {
            rebuild_after_ms,
            trash_keep_ms: None,
            purge_when_full: None,
        })?;
        for part in self
            .nodes()
            .chain((1..=FIRST_EXPORTS).map(Part::Export))
            .chain([Part::Meta(1)])
        {
            founding
                .principal(&part.to_string(), &[role(part)], &[])?
                .save(&self.credential(part))?;
        }
        Ok(founding.store(&self.meta_dir(1))?)
    }
}
