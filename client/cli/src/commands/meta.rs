//! `cairn meta`: initialises a cluster, lists and removes metadata servers, and dispatches backup and recovery. There
//! is no add command: a new server is started with `--join`.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use cairn_api::admin::{ClusterStatus, Member, State};
use cairn_api::{Json, MetaClient, admin};
use cairn_cli::config::Config;
use cairn_meta_server::Bootstrap;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_trust::{Credential, Role};
use clap::{Args, Subcommand};

use super::recover::{self, BackupMeta, RecoverMeta};
use super::{call, health};
use crate::args::{Global, host_port};
use crate::context::{credential_path, named_config};
use crate::output::{self, Table, count};
use crate::serve::meta::failure;
use crate::serve::required;

#[derive(Subcommand, Debug)]
pub(crate) enum MetaCommand {
    /// Initialize a new cluster
    ///
    /// Creates the data directory of the first metadata server, and a credential that contains the cluster key.
    Init(InitMeta),
    /// List all metadata servers
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn meta list")]
    List,
    /// Permanently remove a metadata server; its process exits, and its ID is never reused
    Remove(RemoveMeta),
    /// Back up the cluster metadata to a file
    Backup(BackupMeta),
    /// Recover lost metadata from the devices alone, with a backup, or with one surviving server
    Recover(RecoverMeta),
}

#[derive(Args, Debug)]
#[command(after_help = "\
Writes a new credential file to the path given with --credential. Keep a copy of that file outside the cluster.

Example:
  cairn meta init --dir /var/lib/cairn/meta --advertise 10.0.0.1:7401 --credential meta.cairn")]
pub(crate) struct InitMeta {
    #[command(flatten)]
    pub(crate) server: FirstServer,
    /// Name of the cluster [default: cairn- and the start of its ID]
    #[arg(long, value_name = "NAME", value_parser = crate::args::cluster_name)]
    pub(crate) cluster_name: Option<String>,
    /// Name of the new credential [default: meta-N]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Roles to grant in addition to meta, for programs that use the client library. Nodes and exports need their own
    /// credential files
    #[arg(long = "role", value_name = "ROLE", value_delimiter = ',')]
    pub(crate) roles: Vec<Role>,
    /// DNS name or IP address that NBD clients use to reach this host; may be repeated
    #[arg(long = "host", value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct FirstServer {
    /// ID of the metadata server [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) id: Option<u64>,
    /// Data directory for the metadata server's Raft log and state
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Address that clients and other servers use to reach this metadata server
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) advertise: Option<String>,
}

#[derive(Args, Debug)]
#[command(
    after_help = "The server may be the leader, or down. Removal is refused if too few of the remaining servers are \
         reachable.\nTo replace a server, first add the new one with `cairn serve meta --join`.\n\nExample:\n  cairn \
         meta remove 2 --yes"
)]
pub(crate) struct RemoveMeta {
    /// ID of the metadata server
    pub(crate) id: u64,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
}

/// Id, data directory and address of the first metadata server of a new or recovered cluster.
pub(super) struct Server {
    pub(super) id: u64,
    pub(super) dir: PathBuf,
    pub(super) address: String,
}

impl Server {
    pub(super) fn from_args(args: &FirstServer, config: &Config) -> Result<Server, Failure> {
        let section = config.meta.clone().unwrap_or_default();
        let dir = required(
            args.dir.clone().or(section.dir),
            "the metadata server's data directory",
            "--dir DIR",
            "dir = \"DIR\"",
        )?;
        let listen = section.listen.filter(|listen| !listen.ip().is_unspecified());
        let address = args
            .advertise
            .clone()
            .or(section.advertise)
            .or(listen.map(|listen| listen.to_string()));
        let address = required(
            address,
            "the metadata server's address",
            "--advertise HOST:PORT",
            "advertise = \"HOST:PORT\"",
        )?;
        Ok(Server {
            id: args.id.or(section.id).unwrap_or(1),
            dir,
            address,
        })
    }

    /// Saves `credential`, which holds the new cluster's root signing key, to `path`, and then writes the initial state
    /// `bootstrap` to the metadata server's data directory. Fails if `path` already exists.
    pub(super) fn store(&self, bootstrap: Bootstrap, credential: &Credential, path: &Path) -> Result<(), Failure> {
        if path.symlink_metadata().is_ok() {
            let what = format!(
                "{} already exists and may contain the cluster key of an existing cluster",
                path.display()
            );
            return Err(Failure::new(FailureKind::Exists, what).hint(
                "To add a server to that cluster, run `cairn serve meta --join`. Otherwise, choose another \
                     credential file.",
            ));
        }
        if path.starts_with(&self.dir) {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
            made.map_err(|error| Failure::unwritable(&self.dir, &error))?;
        }
        let stored = credential
            .save(path)
            .map_err(|error| Failure::unwritable(path, &error))
            .and_then(|()| bootstrap.store(&self.dir).map_err(failure));
        if stored.is_err() {
            // No cluster uses this key, and a leftover file would make a retry fail.
            let _ = std::fs::remove_file(path);
        }
        stored
    }
}

fn init(global: &Global, args: &InitMeta) -> Result<(), Failure> {
    let config = named_config(global)?;
    let server = Server::from_args(&args.server, &config)?;
    let Server { id, dir, address } = &server;
    let path = credential_path(global, &config);
    let path = required(
        path,
        "the path for the new credential file",
        "--credential FILE",
        "credential = \"FILE\"",
    )?;
    let name = args.name.clone().unwrap_or_else(|| format!("meta-{id}"));
    let roles = [&args.roles[..], &[Role::Meta]].concat();
    let mut bootstrap = Bootstrap::new(*id, address).map_err(failure)?;
    bootstrap.set_name(args.cluster_name.as_deref()).map_err(failure)?;
    let credential = bootstrap.principal(&name, &roles, &args.hosts).map_err(failure)?;
    server.store(bootstrap, &credential, &path)?;
    let cluster = credential.describe_cluster();
    let path = path.display().to_string();
    let dir = dir.display();
    let created = serde_json::json!({
        "cluster_id": credential.cluster.to_string(),
        "cluster_name": credential.cluster_name,
        "id": id,
        "name": name,
        "credential_file": path,
    });
    output::show(global.json, &created, || {
        format!(
            "created cluster {cluster}\n{path} contains the cluster key: keep a copy of it outside the \
             cluster\nstart the server: cairn serve meta --dir {} --listen {address} --credential {}\n",
            quote_path(dir.to_string()),
            quote_path(&path)
        )
    })
}

pub(crate) fn run(global: &Global, command: &MetaCommand) -> Result<(), Failure> {
    let status = || call(global, "list the metadata servers", MetaClient::status);
    match command {
        MetaCommand::Init(args) => init(global, args),
        MetaCommand::List => {
            let status = status()?;
            let members = Vec::from_iter(status.members.iter().map(Json));
            output::show(
                global.json,
                &serde_json::json!({ "leader_id": status.leader_id, "members": members }),
                || table(&status),
            )
        }
        MetaCommand::Remove(args) => remove(global, &status()?, args),
        MetaCommand::Backup(args) => recover::backup(global, args),
        MetaCommand::Recover(args) => recover::run(global, args),
    }
}

pub(super) fn table(status: &ClusterStatus) -> String {
    let mut table = Table::new(&["META", "ADDRESS", "STATE", "VERSION"]);
    for member in &status.members {
        let leads = member.state() == State::Up && status.leader_id == Some(member.id);
        let state = if leads {
            "leader".to_string()
        } else {
            health::state(member.state())
        };
        table.row([
            member.id.to_string(),
            member.address.clone(),
            state,
            super::or_dash(&member.version).to_string(),
        ]);
    }
    table.render()
}

fn remove(global: &Global, status: &ClusterStatus, args: &RemoveMeta) -> Result<(), Failure> {
    let member = find(status, args.id)?;
    let doing = format!("remove metadata server {} at {}", member.id, member.address);
    let removed = super::call_confirmed(
        global,
        &doing,
        (&removal_prompt(status, member), args.yes),
        async |meta| meta.remove_member(admin::RemoveMemberRequest { id: member.id }).await,
    )?;
    output::show(global.json, &Json(&removed), || removal_message(&removed))
}

fn find(status: &ClusterStatus, id: u64) -> Result<&Member, Failure> {
    let member = status.members.iter().find(|member| member.id == id);
    member.ok_or_else(|| {
        Failure::new(FailureKind::NotFound, format!("metadata server {id} not found"))
            .hint("Run `cairn meta list` to list the metadata servers.")
    })
}

fn removal_prompt(status: &ClusterStatus, member: &Member) -> String {
    let left = status.members.len() as u64 - 1;
    let state = match member.state() {
        State::Down => " (currently down)",
        _ if status.leader_id == Some(member.id) => " (the current leader)",
        _ => "",
    };
    let Member { id, address, .. } = member;
    format!(
        "Permanently remove metadata server {id} at {address}{state}? Quorum will then tolerate the failure of {} of \
         the remaining {left}",
        tolerated_failures(left)
    )
}

/// Returns how many of `servers` metadata servers can be down while the rest still form a majority.
fn tolerated_failures(servers: u64) -> u64 {
    servers.saturating_sub(1) / 2
}

fn removal_message(removed: &admin::RemoveMemberResponse) -> String {
    let left = removed.members.len() as u64;
    let addresses: Vec<&str> = removed.members.iter().map(|member| member.address.as_str()).collect();
    format!(
        "removed metadata server {}; its process will exit: {} left, of which {} can fail without losing \
         quorum\nservices update their credential files; for people and tools, the addresses are now: {}\n",
        removed.id,
        count(left, "metadata server"),
        tolerated_failures(left),
        addresses.join(",")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::tests::status;

    #[test]
    fn removing_server_reports_remaining_members() {
        let mut status = status();
        let prompt_for = |id| removal_prompt(&status, find(&status, id).unwrap());
        assert_eq!(
            prompt_for(2),
            "Permanently remove metadata server 2 at 127.0.0.1:7402 (the current leader)? Quorum will then tolerate \
             the failure of 0 of the remaining 2"
        );
        assert!(prompt_for(3).contains("(currently down)"), "{}", prompt_for(3));
        assert_eq!(find(&status, 9).unwrap_err().kind, FailureKind::NotFound);
        let id = status.members.remove(1).id;
        let members = status.members;
        insta::assert_snapshot!(removal_message(&admin::RemoveMemberResponse { id, members }), @"
        removed metadata server 2; its process will exit: 2 metadata servers left, of which 0 can fail without losing quorum
        services update their credential files; for people and tools, the addresses are now: 127.0.0.1:7401,127.0.0.1:7403
        ");
    }

    #[test]
    fn server_list_json_has_stable_keys() {
        assert_eq!(
            output::keys(&Json(&Member::default())),
            "address directory id matched_index state version\n"
        );
    }
}
