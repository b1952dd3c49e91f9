//! Creates the credentials of a test cluster. Each node, export and mover is a separate principal, named after its
//! `Part`.

use std::error::Error;
use std::fs::File;
use std::path::{Path, PathBuf};

use super::{Cluster, ClusterError, Part, READY_BOUND};
use crate::process::run;
use crate::wait::wait_for;

/// Exports that get their credentials when the cluster is created.
const FIRST_EXPORTS: u8 = 3;

fn role(part: Part) -> &'static str {
    match part {
        Part::Meta(_) => "meta",
        Part::Node(_) => "node",
        Part::Export(_) => "hypervisor",
        Part::Mover(_) => "mover",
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

    /// Creates the cluster before the first start of any part, and gives a later part its credential.
    pub(super) fn provide_credential(&mut self, part: Part) -> Result<(), ClusterError> {
        if !self.credential(Part::Meta(1)).exists() {
            self.create()
                .map_err(|error| ClusterError(format!("the cluster can't be created: {error}")))?;
        }
        if self.credential(part).exists() {
            return Ok(());
        }
        let name = part.to_string();
        let path = self.credential(part).display().to_string();
        let role = role(part);
        self.ask_leader(&["access", "create", &name, "--role", role, "--replace", "--out", &path])
    }

    /// The first server runs for a moment, so that parts can start in any order afterwards.
    fn create(&mut self) -> Result<(), Box<dyn Error>> {
        let first = Part::Meta(1);
        self.init(first, &self.meta_dir(1), &self.credential(first))?;
        self.spawn(first, File::create(self.dir().join("log/init.log"))?)?;
        let rebuild_after = format!("{}ms", self.rebuild_after().as_millis());
        self.ask_leader(&["setting", "set", "rebuild-after", &rebuild_after])?;
        // Scenarios have large thin volumes on small devices.
        self.ask_leader(&["setting", "set", "on-overcommit", "warn"])?;
        for part in self.nodes().chain((1..=FIRST_EXPORTS).map(Part::Export)) {
            self.provide_credential(part)?;
        }
        self.stop(first, READY_BOUND);
        Ok(())
    }

    /// `cairn meta init`, for a first server at the address of `meta`.
    pub(super) fn init(&self, meta: Part, dir: &Path, credential: &Path) -> Result<(), String> {
        let mut command = self.program();
        command.args(["meta", "init", "--advertise", &self.reached_at(meta)]);
        let ran = run(command.arg("--dir").arg(dir).arg("--credential").arg(credential));
        ran.status.success().then_some(()).ok_or(ran.err)
    }

    fn ask_leader(&self, args: &[&str]) -> Result<(), ClusterError> {
        // Exit code 5 means that the metadata servers are still electing a leader.
        match wait_for(READY_BOUND, || Some(self.ask(args)).filter(|said| said.code != Some(5))) {
            Some(said) if said.is_success() => Ok(()),
            said => Err(ClusterError(format!("`cairn {}` fails: {said:?}", args.join(" ")))),
        }
    }
}
