//! `cairn serve meta`: builds the metadata server's configuration from flags and the configuration file, and runs the
//! server.

use std::cell::Cell;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use cairn_cli::config::Config;

use cairn_meta_server::MetaError;
use cairn_meta_server::config::MetaConfig;
use cairn_ops::{Failure, FailureKind};
use cairn_trust::Credential;

use super::reload::Reloader;
use super::{Settings, credential, required};
use crate::args::Global;
use crate::context::{self, named_config};
use crate::limits::META_RESTART_PAUSE;
use crate::serve::args::Meta;

pub(crate) fn run(global: &'static Global, args: &'static Meta) -> Result<(), Failure> {
    let config = named_config(global)?;
    let settings = Settings::new(global.log.as_deref(), &args.process, &config.process_of("meta"));
    let found = context::credential(global, &config)?;
    let mut meta = meta_config(found.credential.clone(), args, &config, &settings)?;
    use_small_pages();
    let own = found.credential.clone();
    let keeps_addresses = found.has_own_addresses || config.cluster.state_dir.is_some();
    let client = context::client_of(&own);
    let reloader = Reloader {
        global,
        flags: &args.process,
        started: config,
        section: "meta",
        http: meta.metrics_listen.clone(),
        credential: credential::CredentialWatcher::new(found, client.clone()),
        reload_fn: Box::new(move |config, settings| meta_config(own.clone(), args, config, settings).map(drop)),
    };
    if args.process.check {
        return reloader.check();
    }
    let shall_restart = &Cell::new(false);
    super::run("meta", &settings, |shutdown| async move {
        let files = reloader.credential.files();
        reloader.spawn();
        super::check_level(&client).await?;
        super::probes::follow_member(&client, meta.listen);
        tokio::spawn(super::systemd::ready_with_thread());
        // Commands on this host use the same file, so keep its list of metadata servers complete.
        if keeps_addresses {
            let client = client.clone();
            tokio::spawn(async move { client.watch().await });
        }
        tokio::spawn(check_paths(client.clone(), meta.listen.to_string()));
        meta.planted = cairn_client::planted::chosen();
        match cairn_meta_server::run(meta, client, files, super::shutdown_requested(shutdown.clone())).await {
            Err(error) if error.is_exhausted() => {
                tracing::error!("{error}: the metadata server restarts, and continues as soon as it can write");
                let stopped = tokio::time::timeout(META_RESTART_PAUSE, super::shutdown_requested(shutdown)).await;
                shall_restart.set(stopped.is_err());
                Ok(())
            }
            ended => ended.map_err(failure),
        }
    })?;
    if shall_restart.get() { Err(restart()) } else { Ok(()) }
}

/// Replaces this process with a new run of its command line, under the same process id. Only that releases the Raft log
/// after a failed write (rule F4 in `meta/DESIGN.md`). Returns only on failure.
fn restart() -> Failure {
    let error = match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    };
    Failure::failed(format!("can't restart the metadata server: {error}")).hint("Start it again.")
}

/// Checks the network paths to the other metadata servers. Those between followers carry nothing until an election.
async fn check_paths(client: cairn_api::MetaClient, listen: String) {
    // The server's id is in its data directory, which only the server itself may open.
    let member_id = loop {
        tokio::time::sleep(cairn_client::paths::limits::CHECK_INTERVAL).await;
        if let Ok(status) = client.status_of(&listen).await {
            break status.answered_by;
        }
    };
    let origin = cairn_api::internal::ReportPathsRequest {
        member_id,
        ..Default::default()
    };
    match cairn_client::paths::run(client, move || Some(origin.clone())).await {}
}

/// Disables transparent huge pages (2 MiB), which the allocator would otherwise request. This process uses small
/// amounts of memory in many places, so huge pages would triple its memory use.
fn use_small_pages() {
    // An error means that the kernel has no huge page support, which is fine.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

pub(crate) fn failure(error: MetaError) -> Failure {
    let kind = match &error {
        MetaError::Config(_) => FailureKind::Usage,
        MetaError::AlreadyExists(_) => FailureKind::Exists,
        MetaError::Listen(_, source) if source.kind() == std::io::ErrorKind::AddrInUse => FailureKind::Occupied,

        MetaError::Removed(_) | MetaError::Rejected(_) => FailureKind::Refused,
        _ if error.needs_other_version() => FailureKind::Refused,
        _ => FailureKind::Failed,
    };
    Failure::new(kind, error.to_string())
}

fn meta_config(
    credential: Credential,
    args: &Meta,
    config: &Config,
    settings: &Settings,
) -> Result<MetaConfig, Failure> {
    let section = config.meta.clone().unwrap_or_default();
    let listen = args.listen.or(section.listen);
    let dir = required(
        args.dir.clone().or(section.dir),
        "the data directory",
        "--dir DIR",
        "dir = \"DIR\"",
    )?;
    Ok(MetaConfig {
        id: args.id.or(section.id),
        dir: dir.clone(),
        listen: required(listen, "the listen address", "--listen ADDR", "listen = \"ADDR\"")?,
        advertise: args.advertise.clone().or(section.advertise).unwrap_or_default(),
        join: (args.join || section.join).then(|| credential.meta.clone()),
        credential,
        audit_log: args
            .audit_log
            .clone()
            .or(section.audit_log)
            .or_else(|| Some(dir.join("audit.log"))),
        backup_to: args.backup_to.clone().or(section.backup_to),
        planted: Default::default(),
        metrics_listen: settings.http_port(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, Command};

    fn parse(line: &str, config: &str) -> Result<MetaConfig, Failure> {
        let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
        let Command::Serve(super::super::args::ServeCommand::Meta(args)) = &cli.command else {
            panic!("not meta")
        };
        let config = Config::parse(std::path::Path::new("c.toml"), config).unwrap();
        let settings = Settings::new(None, &args.process, &config.process);
        meta_config(context::tests::host("h"), args, &config, &settings)
    }

    #[test]
    fn flags_extend_and_override_config_file() {
        let file = "version = 1\n[meta]\nid = 2\ndir = '/d'\nlisten = '127.0.0.1:1'\n";
        let config = parse("cairn serve meta --listen 127.0.0.1:9", file).unwrap();
        assert_eq!((config.id, config.listen.port()), (Some(2), 9));
        assert_eq!(config.join, None);
        let config = parse("cairn serve meta --join", file).unwrap();
        assert_eq!(config.join, Some(vec!["h:1".to_string()]));
    }

    #[test]
    fn missing_meta_settings_are_reported() {
        let failure = parse("cairn serve meta", "version = 1\n").unwrap_err();
        assert!(failure.to_string().contains("--dir DIR"), "{failure}");
        let failure = parse("cairn serve meta --dir /d", "version = 1\n").unwrap_err();
        assert!(failure.to_string().contains("--listen ADDR"), "{failure}");
    }
}
