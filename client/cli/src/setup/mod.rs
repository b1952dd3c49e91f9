//! `cairn setup`, which configures this host to create or join a cluster, and `cairn doctor`, which checks a configured
//! host.
//!
//! The submodule `host` describes what exists on this host, and `plan` what should exist. `checks` and `cluster` look
//! for problems with the plan. Only `steps` changes anything, and only after all checks have passed.
//! `rejoin` and `address` extend the plan of a host that was reinstalled or gets a new address. `leave` and `refresh`
//! are commands of their own.

mod address;
mod block;
mod checks;
mod cluster;
mod console;
pub(crate) mod devices;
pub(crate) mod erase;
mod host;
mod leave;
mod mover;
mod nvme;
pub(crate) mod pairing;
mod paths;
mod plan;
pub(crate) mod refresh;
mod rejoin;
mod split;
pub(crate) mod steps;
pub(crate) mod store;

use std::net::IpAddr;
use std::path::PathBuf;

use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_trust::Role;
use checks::Report;
use clap::{Args, Subcommand};
use host::{Host, Service};
use plan::{Plan, Purpose};
use serde_json::json;

use crate::args::Global;
use crate::commands::block_on;
use crate::output;

#[derive(Subcommand, Debug)]
pub(crate) enum SetupCommand {
    /// Create a new cluster, with this host as its first member
    #[command(after_help = "Example:\n  cairn setup new --cluster-name berlin --device /dev/nvme1n1")]
    New {
        /// Name of the cluster, if this command creates it [default: cairn- and the start of its ID]
        #[arg(long, value_name = "NAME", value_parser = crate::args::cluster_name)]
        cluster_name: Option<String>,
        /// Roles of this host: meta (required), node, hypervisor, mover
        #[arg(
            long = "role",
            value_name = "ROLE",
            value_delimiter = ',',
            default_value = "meta,node,hypervisor"
        )]
        roles: Vec<Role>,
        #[command(flatten)]
        options: Options,
    },
    /// Join this host to a cluster, add roles or devices to it, or give it a new address
    #[command(after_help = "\
The command starts the services that the roles of the credentials permit. Credentials that are already
installed are kept. A reinstalled host gets its former place back, with the data on its disks.

Examples:
  cairn setup join host2.cairn --device /dev/nvme1n1
  cairn setup join --device /dev/nvme2n1
  cairn setup join --nvme-tcp 10.0.0.2:4420 --nvme-plain
  cairn setup join --address 10.0.1.2")]
    Join {
        /// Credential files from `cairn access create`, with the roles meta, node, hypervisor or mover
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
        #[command(flatten)]
        options: Options,
    },
    /// Stop the services of a host that was removed from its cluster, and delete their files
    Leave(leave::Leave),
    /// Update the roots and the metadata server addresses in the credential files of this host's services
    Refresh(refresh::Refresh),
}

#[derive(Args, Debug, Default)]
pub(crate) struct Options {
    /// Empty disk to use as a storage device; may be repeated
    #[arg(long = "device", value_name = "PATH")]
    devices: Vec<PathBuf>,
    /// IP address that other hosts use to reach this host [default: the source address of the route to the cluster, or
    /// of the default route]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Name of this host in the cluster [default: the hostname]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Run the checks and print the planned actions, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    console: console::ConsoleOptions,
    #[command(flatten)]
    nvme: nvme::NvmeOptions,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Args, Debug, Default)]
struct Scope {
    /// Checks to skip, separated by commas
    #[arg(long, value_name = "CHECK", value_delimiter = ',', value_parser = ["clock", "memory", "path", "route", "space"])]
    skip: Vec<String>,
    /// Use neither systemd nor root: all files are under DIR, and you start the servers yourself
    #[arg(long, value_name = "DIR")]
    prefix: Option<PathBuf>,
}

/// Check this host for problems; exit with code 8 if any are found.
#[derive(Args, Debug)]
#[command(after_help = "\
Runs the same checks as `cairn setup`, without changing anything. Also tests the network paths from this
host to all metadata servers and nodes.

Example:
  cairn doctor")]
pub(crate) struct Doctor {
    #[command(flatten)]
    scope: Scope,
}

pub(crate) fn run(global: &Global, command: &SetupCommand) -> Result<(), Failure> {
    match command {
        SetupCommand::New {
            cluster_name,
            roles,
            options,
        } => set_up(global, options, None, |plan| {
            plan.create_cluster(cluster_name.clone(), roles)
        }),
        SetupCommand::Join { files, options } => {
            set_up(global, options, Some(files), |plan| plan.join(files, &global.meta))
        }
        SetupCommand::Leave(args) => leave::run(global, args),
        SetupCommand::Refresh(args) => refresh::run(global, args),
    }
}

/// Checks and applies the plan that `extend` completes. `joined` has the credential files of `cairn setup join`.
fn set_up(
    global: &Global,
    options: &Options,
    joined: Option<&[PathBuf]>,
    extend: impl FnOnce(&mut Plan) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let host = Host::new(global, options.scope.prefix.as_deref())?;
    let _lock = host.lock()?;
    let _files = host.lock_files();
    leave::check_not_leaving(&host)?;
    let mut plan = Plan::from_host(host)?;
    extend(&mut plan)?;
    plan.configure(options)?;
    block_on(async {
        let report = checks::all(&mut plan, &options.scope.skip, false).await;
        plan.relocation.precedes_quorum =
            plan.relocation.is_pending && !plan.relocation.meta.is_empty() && plan.devices_up.is_none();
        let say = |text: &str| if global.json { Ok(()) } else { output::print(text) };
        say(&(report.text() + "\n"))?;
        let verdict = report.verdict(FailureKind::Refused, "nothing was changed");
        let steps = if verdict.is_ok() {
            steps::missing(&plan)
        } else {
            Vec::new()
        };
        let descriptions = Vec::from_iter(steps.iter().map(|step| step.describe(&plan)));
        for (step, descriptions) in steps.iter().zip(&descriptions) {
            say(&format!(
                "{}{descriptions}\n",
                if options.dry_run { "would " } else { "" }
            ))?;
            if !options.dry_run {
                step.apply(&mut plan).await.map_err(with_rerun_hint)?;
            }
        }
        if verdict.is_ok() && options.dry_run {
            say(&format!("\n{}", plan.config.to_toml()))?;
        } else if verdict.is_ok() {
            cluster::await_host(&plan).await.map_err(with_rerun_hint)?;
            rejoin::register(&plan).await;
            say(if steps.is_empty() { "nothing to do\n" } else { "" })?;
            say(&closing_message(&plan, joined))?;
        }
        if global.json {
            let changed = !steps.is_empty() && !options.dry_run;
            output::print_json(&json!({
                "changed": changed,
                "checks": report.checks,
                "steps": descriptions,
                "console": console::url(&plan),
            }))?;
        }
        verdict
    })
}

fn with_rerun_hint(failure: Failure) -> Failure {
    failure.add_hint("Fix the problem, then run this command again: it resumes where it stopped.".to_string())
}

fn closing_message(plan: &Plan, joined: Option<&[PathBuf]>) -> String {
    let host = &plan.host;
    let mut text = "\nThis host is set up. Allow these TCP ports in its firewall:\n".to_string();
    for port in plan.ports() {
        let users = match port.purpose {
            Purpose::Cluster => "from all cluster hosts",
            Purpose::Console => "for browsers",
            Purpose::Metrics => "metrics, for Prometheus",
            Purpose::Nvme => "only from the hosts that use NVMe over TCP",
        };
        text += &format!("  {}  {}, {users}\n", port.address, port.service);
    }
    if plan.config.mover.is_some() {
        text += &format!(
            "  {}  mover, only from the movers of paired clusters\n",
            plan.config.peer_listen()
        );
    }
    if !host.has_systemd {
        text += match plan.relocation.is_pending {
            true => "\nRestart the servers:\n",
            false => "\nStart the servers:\n",
        };
        for service in plan.services() {
            let config = quote_path(host.config());
            let credential = quote_path(host.credential(service));
            text += &format!("  cairn serve {service} --config {config} --credential {credential}\n");
        }
    }
    if plan.relocation.precedes_quorum {
        text += "\nThe cluster continues when a majority of the metadata servers have their new addresses.\n";
    }
    text += &console::summary(plan);
    match joined {
        None => format!(
            "{text}\n{} contains the cluster key: keep a copy of it outside the cluster.\n\n\
             Add two more hosts. For each one, run:\n  \
             on this host:     cairn access create host2 --role meta,node,hypervisor > host2.cairn\n  \
             on the new host:  cairn setup join host2.cairn --device DISK\n",
            host.credential(Service::Meta).display()
        ),
        Some(files) => {
            let copies = files
                .iter()
                .filter(|file| !file.canonicalize().is_ok_and(|it| it.starts_with(host.etc())));
            copies.fold(text, |text, file| {
                format!(
                    "{text}\nNow delete the credential file {}, both on this host and on the host where you \
                     created it.\n",
                    file.display()
                )
            })
        }
    }
}

pub(crate) fn doctor(global: &Global, args: &Doctor) -> Result<(), Failure> {
    let host = Host::new(global, args.scope.prefix.as_deref())?;
    let plan = Plan::from_host(host).and_then(|plan| match plan.services().next() {
        Some(_) => Ok(plan),
        None => Err(Failure::usage("this host is not set up").hint("Run `cairn setup new` or `cairn setup join`.")),
    });
    let report = match plan {
        Ok(mut plan) => block_on(checks::all(&mut plan, &args.scope.skip, true)),
        Err(failure) => {
            let mut report = Report::default();
            report.add("files", Err(failure));
            report
        }
    };
    output::show(global.json, &json!({ "checks": report.checks }), || report.text())?;
    report.verdict(FailureKind::Unhealthy, "this host needs attention")
}
