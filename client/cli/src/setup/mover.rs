//! Finds the configuration of this host's mover, and starts a mover if there is none. Shared by `cairn store add` and
//! `cairn mirror pair`.

use std::path::{Path, PathBuf};

use cairn_cli::config::Config;
use cairn_ops::Failure;

use super::host::{Host, Service};
use super::plan::Plan;
use super::steps;
use crate::args::Global;
use crate::context::command_config;
use crate::output;

const SYSTEM_CONFIG: &str = "/etc/cairn/cairn.toml";

/// The host whose mover a command configures.
pub(super) struct MoverHost {
    pub(super) host: Host,
    pub(super) config: Config,
    /// Whether `cairn setup` manages the host.
    pub(super) is_set_up: bool,
}

impl MoverHost {
    pub(super) fn find(global: &Global, prefix: Option<&Path>) -> Result<MoverHost, Failure> {
        let mut host = prefix.map(|dir| Host::new(global, Some(dir))).transpose()?;
        let config = match &host {
            Some(host) => Config::load(&host.config())?,
            None => command_config(global)?,
        };
        let is_system = config.path.as_deref() == Some(Path::new(SYSTEM_CONFIG));
        if host.is_none() && is_system && sd_notify::booted().unwrap_or(false) {
            host = Some(Host::new(global, None)?);
        }
        let is_set_up = host.is_some();
        let host = host.unwrap_or(Host {
            root: PathBuf::from("/"),
            has_systemd: false,
        });
        Ok(MoverHost {
            host,
            config,
            is_set_up,
        })
    }
}

/// Plans a mover for a host that has none. Fails if the host can't get a credential for one.
pub(super) fn plan_mover(global: &Global, prefix: Option<&Path>) -> Result<Plan, Failure> {
    let mut plan = Plan::from_host(Host::new(global, prefix)?)?;
    plan.add_mover().map(|()| plan)
}

pub(super) async fn start_mover(mut plan: Plan) -> Result<(), Failure> {
    let is_for_mover = |step: &steps::Step| match step {
        steps::Step::Credential(service) | steps::Step::Start(service) => *service == Service::Mover,
        steps::Step::Directory(_) | steps::Step::Config | steps::Step::Token(_) => true,
        _ => false,
    };
    for step in steps::missing(&plan).into_iter().filter(is_for_mover) {
        output::print_stderr(step.describe(&plan));
        step.apply(&mut plan).await.map_err(super::with_rerun_hint)?;
    }
    Ok(())
}
