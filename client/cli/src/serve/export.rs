//! `cairn serve export`: builds the export's configuration from flags and the configuration file, and runs the export.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_api::impairments::{self, OptionalPart};
use cairn_api::internal::ReportExportRequest;
use cairn_api::limits::{EXPORT_REPORT_MS, REPORTED_GUESTS_MAX};
use cairn_cli::config::{Config, ExportSection, SocketMode};
use cairn_client::accounts::{group_id, user_id};
use cairn_client::driver::StartError;
use cairn_export::{
    Access, ExportConfig, ExportError, ExportServer, Libvirt, ListenAddress, ListenError, SocketAccess,
};
use cairn_http::{HttpPort, serve_metrics};
use cairn_ops::{Failure, FailureKind};
use cairn_trust::Role;

use super::pid_file::PidFile;
use super::reload::Reloader;
use super::{Settings, Shutdown, credential, replace, shutdown_requested};
use crate::args::Global;
use crate::context::{self, named_config};
use crate::limits::EXPORT_REPORT_DEADLINE;
use crate::serve::args::{Export, Socket};

pub(crate) fn run(global: &'static Global, args: &'static Export) -> Result<(), Failure> {
    let config = named_config(global)?;
    let section = if args.block_service { "block" } else { "export" };
    let mut settings = Settings::new(global.log.as_deref(), &args.process, &config.process_of(section));
    let export = export_config(args, &config, &settings)?;
    // An unknown user gets no access, which is no reason to withhold the disks of all others.
    let users = check_users(args, &config)
        .map_err(|it| format!("{}; restart or take over the export once the user exists", it.message));
    impairments::record_unlogged(OptionalPart::ExportUsers, users);
    if let Some(dir) = &export.dir {
        let made = DirBuilder::new().recursive(true).mode(0o755).create(dir);
        made.map_err(|error| Failure::unwritable(dir, &error))?;
    }
    let found = context::credential(global, &config)?;
    let meta = credential::client(&found, &[Role::Hypervisor, Role::Operator], "export volumes")?;
    let metrics = settings.http_port();
    let reloader = Reloader {
        global,
        flags: &args.process,
        started: config,
        section,
        http: metrics.clone(),
        credential: credential::CredentialWatcher::new(found, meta.clone()),
        reload_fn: Box::new(move |config, settings| {
            export_config(args, config, settings).and_then(|_| check_users(args, config))
        }),
    };
    if args.process.check {
        return reloader.check();
    }
    if let Some(old) = args.replace.filter(|_| !replace::is_child()) {
        return replace::run(old);
    }
    // Defer writing the PID file: it must name the old process until the take-over is complete.
    let pid_file = settings.pid_file.take_if(|_| export.takes_over);
    // Rule BD6: mark the process as an I/O flusher, because the kernel's writeback to its block devices depends on it.
    // Set before any thread is spawned so that all inherit the flag, since block device I/O can depend on any of them.
    let flusher = export
        .block_devices
        .then(|| rustix::process::configure_io_flusher_behavior(true));
    super::run("export", &settings, |shutdown| async move {
        if let Some(Err(error)) = flusher {
            let message = format!("block devices can hang under memory pressure ({error}): needs CAP_SYS_RESOURCE");
            impairments::record(OptionalPart::IoFlusher, Err(message));
        }
        reloader.spawn();
        super::check_level(&meta).await?;
        serve(meta, export, metrics, pid_file, shutdown).await
    })
}

async fn serve(
    meta: MetaClient,
    config: ExportConfig,
    metrics: Option<HttpPort>,
    pid_file: Option<PathBuf>,
    shutdown: Shutdown,
) -> Result<(), Failure> {
    let _metrics = match metrics {
        Some(port) => Some(
            serve_metrics(port, meta.identity())
                .await
                .map_err(super::metrics_failure)?,
        ),
        None => None,
    };
    let plain_tcp = config.access.plain_tcp;
    let takes_over = config.takes_over;
    let server = tokio::select! {
        server = ExportServer::start(meta.clone(), config) => server.map_err(start_failure)?,
        () = shutdown_requested(shutdown.clone()) => return Ok(()),
    };
    for place in server.addresses() {
        tracing::info!("serving NBD on {place}");
        if plain_tcp && matches!(place, ListenAddress::Tcp(_)) {
            tracing::warn!("plain_tcp is set: anyone who can connect to {place} can read and write the volumes");
        }
    }
    if let Some(address) = server.nvme_address() {
        tracing::info!("serving NVMe over TCP on {address}, without encryption");
    }
    let mut _pid_file = None;
    let succeed = || {
        replace::note_program();
        if takes_over {
            super::systemd::become_main();
        }
        super::systemd::ready();
        _pid_file = pid_file.as_deref().map(PidFile::replace);
    };
    let life = async {
        let taken = server.take_over(succeed).await;
        match &taken {
            Ok(()) if takes_over => tracing::info!("took over from the previous export process"),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!("takeover failed, clients of the previous export process must reconnect: {error}")
            }
        }
        replace::report_outcome(taken.is_ok());
        tokio::select! {
            never = report(meta, &server) => match never {},
            () = server.hand_over() => tracing::info!("handed over to a new export process"),
        }
    };
    let died = |error| Failure::failed(format!("the export server stopped unexpectedly: {error}"));
    tokio::select! {
        ended = server.wait_stopped() => {
            let ended = ended.map_err(died)?;
            return Err(Failure::failed(format!("the export server stopped unexpectedly: {ended:?}")));
        }
        () = life => (),
        () = shutdown_requested(shutdown) => (),
    }
    let ended = server.shut_down().await.map_err(died)?;
    tracing::info!("export server stopped: {ended:?}");
    Ok(())
}

/// Sends a heartbeat for this export process to the metadata leader every second, and never returns. A failed heartbeat
/// is only logged and does not affect guest I/O.
async fn report(meta: MetaClient, server: &ExportServer) -> Infallible {
    let mut request = ReportExportRequest {
        host: super::host_name(),
        listen: match &server.addresses()[0] {
            ListenAddress::Unix(path) => std::path::absolute(path).as_ref().unwrap_or(path).display().to_string(),
            ListenAddress::Tcp(address) => address.to_string(),
        },
        version: crate::VERSION.to_string(),
        ids: server.ids().iter().map(Vec::from).collect(),
        first: true,
        instance_id: cairn_api::instance::of_machine(),
        ..Default::default()
    };
    let name = tokio::sync::watch::Sender::default();
    super::diagnostics::spawn_responder(meta.clone(), name.subscribe());
    let meta = meta.with_attempt_deadline(EXPORT_REPORT_DEADLINE);
    let mut has_failed = false;
    loop {
        request.fixed_sizes = server.fixed_sizes().into_iter().take(REPORTED_GUESTS_MAX).collect();
        let response = meta.report_export(request.clone()).await;
        match &response {
            Ok(response) => {
                request.first = false;
                name.send_replace(format!("export/{}", response.name));
            }
            Err(error) if !has_failed => tracing::warn!(
                "can't send the export's status report to the metadata servers: {}",
                error.message
            ),
            Err(_) => {}
        }
        has_failed = response.is_err();
        tokio::time::sleep(Duration::from_millis(EXPORT_REPORT_MS)).await;
    }
}

fn start_failure(error: ExportError) -> Failure {
    let kind = match &error {
        ExportError::Listen(ListenError::InUse(_)) => FailureKind::Occupied,
        ExportError::Listen(ListenError::PathTooLong(_)) | ExportError::NoListenAddress | ExportError::Threads(_) => {
            FailureKind::Usage
        }
        ExportError::Listen(_) => FailureKind::Failed,
        ExportError::Start(StartError::Meta(error)) => return Failure::new(FailureKind::Denied, &error.message),
        ExportError::Start(_) | ExportError::TakeOver(_) => FailureKind::Failed,
    };
    Failure::new(kind, error.to_string())
}

/// Resolves the group and file mode of the export's Unix socket. If a group is given without a mode, the mode is 0660.
pub(crate) fn socket_access(socket: &Socket) -> Result<SocketAccess, Failure> {
    let group = socket
        .group
        .as_deref()
        .map(group_id)
        .transpose()
        .map_err(Failure::usage)?;
    let mode = match (socket.mode, group) {
        (Some(SocketMode(mode)), _) => mode,
        (None, Some(_)) => 0o660,
        (None, None) => SocketAccess::default().mode,
    };
    Ok(SocketAccess { mode, group })
}

/// Fails if `[export.users]` names a user that this host does not know.
fn check_users(args: &Export, config: &Config) -> Result<(), Failure> {
    let section = config.export.as_ref().filter(|_| !args.block_service);
    for name in section.iter().flat_map(|it| &it.users).flat_map(|users| users.keys()) {
        user_id(name).map_err(|message| Failure::usage(format!("[export.users]: {message}")))?;
    }
    Ok(())
}

fn access(args: &Export, section: &ExportSection) -> Result<Access, Failure> {
    let socket = socket_access(&Socket {
        group: args.socket.group.clone().or_else(|| section.socket_group.clone()),
        mode: args.socket.mode.or(section.socket_mode),
    })?;
    let mut users: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for (name, patterns) in section.users.iter().flatten() {
        if let Ok(id) = user_id(name) {
            users.entry(id).or_default().extend_from_slice(patterns);
        }
    }
    Ok(Access {
        socket,
        users: section.users.is_some().then_some(users),
        plain_tcp: args.plain_tcp || section.plain_tcp,
        vhost_unsealed: section.vhost_unsealed,
    })
}

/// Fails if an export with these settings can't serve NVMe. The metadata servers make any export that serves NVMe a
/// path of any volume, so it must be able to write to all of them.
pub(crate) fn check_nvme(is_plain: bool, is_read_only: bool, volumes: &[String]) -> Result<(), Failure> {
    if !is_plain {
        let message = "NVMe over TCP is not encrypted: anyone on the network path can read and change the data";
        return Err(Failure::usage(message)
            .hint("On a network that you trust, pass --nvme-plain, or set `nvme_plain = true` under [export]."));
    }
    if is_read_only {
        return Err(Failure::usage("a read-only export can't serve NVMe over TCP")
            .hint("Remove --read-only or `read_only`, or serve NVMe from another export."));
    }
    if !volumes.is_empty() {
        return Err(
            Failure::usage("an export that is limited to some volumes can't serve NVMe over TCP").hint(
                "Remove --volume or `volumes`. An NVMe host gets only the volumes named with `cairn volume allow`.",
            ),
        );
    }
    Ok(())
}

/// Returns the addresses on which the export serves NBD. `dir` is its runtime directory.
fn nbd_addresses(args: &Export, section: &ExportSection, dir: Option<&Path>) -> Result<Vec<ListenAddress>, Failure> {
    let unix = args.nbd_unix.clone().or(section.nbd_unix.clone());
    let unix = unix.or_else(|| Some(dir?.join("nbd.sock"))).map(ListenAddress::Unix);
    if args.take_over && unix.is_none() {
        return Err(
            Failure::usage("taking over from a running export process requires a Unix socket")
                .hint("Start both export processes with --dir DIR."),
        );
    }
    let tcp = args.nbd_tcp.or(section.nbd_tcp).map(ListenAddress::Tcp);
    let listen: Vec<ListenAddress> = unix.into_iter().chain(tcp).collect();
    if listen.is_empty() && args.nvme_tcp.or(section.nvme_tcp).is_some() {
        return Err(
            Failure::usage("an export that serves NVMe over TCP also needs a runtime directory")
                .hint("Pass --dir DIR, or set `dir` under [export]."),
        );
    }
    if listen.is_empty() {
        return Err(Failure::usage("no socket or address is configured for the export to listen on").hint(
            "Pass --dir DIR, --nbd-unix PATH or --nbd-tcp ADDR, or set `dir`, `nbd_unix` or `nbd_tcp` under [export] \
             in the --config file.",
        ));
    }
    Ok(listen)
}

fn export_config(args: &Export, config: &Config, settings: &Settings) -> Result<ExportConfig, Failure> {
    let section = config
        .export
        .clone()
        .filter(|_| !args.block_service)
        .unwrap_or_default();
    let access = access(args, &section)?;
    if section.nbd_connections == Some(0) {
        return Err(Failure::usage("`nbd_connections` under [export] must not be 0")
            .hint("Set it to 1 or more, or remove the setting."));
    }
    let dir = args
        .dir
        .clone()
        .or(section.dir.clone())
        .map(std::path::absolute)
        .transpose();
    let dir = dir.map_err(|error| Failure::usage(format!("the export's directory is not a valid path: {error}")))?;
    let block_devices = args.block_devices || args.block_service || section.block_devices;
    if block_devices && dir.is_none() {
        return Err(
            Failure::usage("serving block devices requires a runtime directory for the export").hint("Pass --dir DIR."),
        );
    }
    let listen = nbd_addresses(args, &section, dir.as_deref())?;
    let volumes = if args.volumes.is_empty() {
        section.volumes
    } else {
        args.volumes.clone()
    };
    let read_only = args.read_only || section.read_only;
    let nvme = args.nvme_tcp.or(section.nvme_tcp);
    if nvme.is_some() {
        check_nvme(args.nvme_plain || section.nvme_plain, read_only, &volumes)?;
    }
    let only = (!volumes.is_empty()).then(|| volumes.iter().cloned().collect());
    // If only one volume is exported, NBD clients need not name it.
    let default_export = volumes.first().filter(|_| volumes.len() == 1).cloned();
    Ok(ExportConfig {
        listen,
        nvme,
        dir,
        block_devices,
        libvirt: section.libvirt.then(|| Libvirt {
            // systemd sets this variable.
            state_dir: std::env::var_os("STATE_DIRECTORY").map(Into::into),
            helper_socket: section
                .helper_socket
                .unwrap_or_else(|| "/run/cairn-libvirt.sock".into()),
        }),
        only,
        access,
        default_export,
        keys: config.keks(),
        threads: args.threads.map(usize::from).or(section.threads),
        nbd_connections: section.nbd_connections,
        snapshot_cache: section.snapshot_cache,
        read_only,
        description: format!(
            "cairn serve export on {} (process {})",
            super::host_name(),
            std::process::id()
        ),
        busy_poll: settings.busy_poll,
        allows_takeover: true,
        takes_over: args.take_over || args.replace.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, Command};

    fn parse(line: &str, config: &str) -> Result<ExportConfig, Failure> {
        let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
        let Command::Serve(super::super::args::ServeCommand::Export(args)) = &cli.command else {
            panic!("not export")
        };
        let config = Config::parse(Path::new("c.toml"), config).unwrap();
        let settings = Settings::new(None, &args.process, &config.process);
        check_users(args, &config)?;
        export_config(args, &config, &settings)
    }

    #[test]
    fn flags_extend_and_override_config_file() {
        let file = "version = 1\n[cluster]\nmeta = ['h:1']\n[export]\nnbd_unix = '/s'\nvolumes = ['a', 'b']\n";
        let config = parse("cairn serve export --nbd-tcp 127.0.0.1:10809", file).unwrap();
        assert_eq!(
            config.listen,
            [
                ListenAddress::Unix(PathBuf::from("/s")),
                ListenAddress::Tcp("127.0.0.1:10809".parse().unwrap())
            ]
        );
        assert_eq!(config.only.unwrap().len(), 2);
        assert_eq!(config.default_export, None);
        let config = parse("cairn serve export --volume c", file).unwrap();
        assert_eq!(config.default_export, Some("c".to_string()));
    }

    #[test]
    fn other_users_get_access_only_if_configured() {
        let access = |flags: &str, keys: &str| {
            let line = format!("cairn serve export --nbd-tcp 127.0.0.1:10809 {flags}");
            parse(&line, &format!("version = 1\n[export]\n{keys}\n")).map(|config| config.access)
        };
        assert_eq!(access("", "").unwrap(), Access::default());
        assert!(access("--plain-tcp", "").unwrap().plain_tcp && access("", "plain_tcp = true").unwrap().plain_tcp);
        let socket = access("--socket-group 7", "socket_group = 'root'").unwrap().socket;
        assert_eq!((socket.mode, socket.group), (0o660, Some(7)));
        assert_eq!(
            access("--socket-mode 666", "socket_mode = '0600'").unwrap().socket.mode,
            0o666
        );
        assert_eq!(access("", "[export.users]").unwrap().users, Some(BTreeMap::new()));
        let failure = access("", "users = { xyzzy = ['a'] }").unwrap_err();
        assert!(failure.to_string().contains("user `xyzzy` not found"), "{failure}");
    }

    #[test]
    fn nvme_requires_plaintext_opt_in_and_refuses_read_only_or_volume_filter() {
        let export = |flags: &str, keys: &str| {
            let file = format!("version = 1\n[export]\ndir = '/d'\nnvme_tcp = '10.0.0.4:4420'\n{keys}\n");
            parse(&format!("cairn serve export {flags}"), &file)
        };
        let config = export("--nvme-plain", "").unwrap();
        assert_eq!(config.nvme, "10.0.0.4:4420".parse().ok());
        assert!(!config.access.plain_tcp);
        let config = export("--nvme-tcp [::1]:4421", "nvme_plain = true").unwrap();
        assert_eq!(config.nvme, "[::1]:4421".parse().ok());
        assert_eq!(export("--block-service --dir /b", "").unwrap().nvme, None);
        for (flags, keys, message) in [
            ("--plain-tcp", "", "not encrypted"),
            ("--nvme-plain --read-only", "", "read-only"),
            ("--nvme-plain", "volumes = ['a']", "limited to some volumes"),
        ] {
            let failure = export(flags, keys).unwrap_err();
            assert!(
                failure.kind == FailureKind::Usage && failure.message.contains(message),
                "{failure}"
            );
        }
    }

    #[test]
    fn missing_export_settings_are_reported() {
        let failure = parse("cairn serve export --meta h:1", "version = 1\n").unwrap_err();
        assert!(failure.to_string().contains("--nbd-unix PATH"), "{failure}");
    }
}
