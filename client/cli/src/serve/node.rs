//! `cairn serve node`: builds the storage node's configuration from flags and the configuration file, and runs the
//! node.

use std::time::Duration;

use cairn_api::MetaClient;
use cairn_cli::config::{Config, DeviceSection, Span, WriteCache};
use cairn_client::planted;
use cairn_client::repair_worker::{self, Task, Tasks};

use cairn_ops::{Failure, FailureKind};
use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::units::ByteSize;
use cairn_storage_node::config::{DeviceConfig, FailureDomain, NodeConfig, NodeLimits};
use cairn_storage_node::host::BackgroundConfig;
use cairn_storage_node::process::{Node, NodeError, RepairTasks, check_change, memory};
use cairn_storage_node::store::OpenError;
use cairn_trust::Role;
use tokio::sync::watch;

use super::reload::Reloader;
use super::{Settings, Shutdown, credential, host_name, required};
use crate::args::Global;
use crate::context::{self, named_config};
use crate::limits::{RATE_MIN, SCRUB_INTERVAL_MAX};

pub(crate) fn run(global: &'static Global, args: &'static super::args::Node) -> Result<(), Failure> {
    let config = named_config(global)?;
    let settings = Settings::new(global.log.as_deref(), &args.process, &config.process_of("node"));
    let found = context::credential(global, &config)?;
    let meta = credential::client(&found, &[Role::Node], "serve devices")?;
    let node = node_config(meta.clone(), args, &config, &settings)?;
    let (sender, changes) = watch::channel(node.clone());
    if args.process.check {
        // Only the running node knows which devices are new, so `--check` treats all as new and requires all to exist.
        sender.send_modify(|running| running.devices.clear());
    }
    let reloader = Reloader {
        global,
        flags: &args.process,
        started: config,
        section: "node",
        http: node.metrics_listen.clone(),
        credential: credential::CredentialWatcher::new(found, meta.clone()),
        reload_fn: Box::new(move |config, settings| {
            let new = node_config(meta.clone(), args, config, settings)?;
            check_change(&sender.borrow(), &new).map_err(|error| failure(&error))?;
            sender.send_replace(new);
            Ok(())
        }),
    };
    if args.process.check {
        return reloader.check();
    }
    super::run("node", &settings, |shutdown| async move {
        reloader.spawn();
        super::check_level(&node.meta).await?;
        serve(node, changes, shutdown).await
    })
}

/// Runs the storage node, together with a repair worker: a task that repairs the volumes that no client has attached
/// and that the metadata servers assign to this node. Serving data does not depend on the repair worker.
async fn serve(
    mut config: NodeConfig,
    changes: watch::Receiver<NodeConfig>,
    shutdown: Shutdown,
) -> Result<(), Failure> {
    config.limits.store.planted = planted::chosen();
    let meta = config.meta.clone();
    let name = config.name.clone();
    super::diagnostics::spawn_responder(meta.clone(), watch::channel(format!("node/{name}")).1);
    let mut node = Node::start(config).await.map_err(|error| failure(&error))?;
    node.watch_config(changes);
    super::probes::follow_node(&meta, &name);
    super::systemd::ready();
    let mut repair_tasks = node.repair_tasks();
    let (sender, tasks) = watch::channel(Tasks::default());
    let notify_all = async move {
        while repair_tasks.changed().await.is_ok() {
            sender.send_replace(tasks_of(&repair_tasks.borrow_and_update()));
        }
    };
    let stop = super::shutdown_requested(shutdown.clone());
    let assigned = tasks.clone();
    tokio::spawn(cairn_client::paths::run(meta.clone(), move || {
        let node_id = assigned.borrow().node_id;
        (node_id != 0).then(|| cairn_api::internal::ReportPathsRequest {
            node_id,
            ..Default::default()
        })
    }));
    let repair_worker = tokio::spawn(repair_worker::run(meta, name, tasks, stop));
    let configured = tokio::spawn(notify_all);
    let outcome = node.run(super::shutdown_requested(shutdown)).await;
    configured.abort();
    if outcome.is_ok() && repair_worker.await.is_err() {
        tracing::warn!("the repair worker stopped unexpectedly");
    }
    outcome.map_err(|error| failure(&error))
}

fn tasks_of(repair_tasks: &RepairTasks) -> Tasks {
    let task = |(volume, generation_seen): &(VolumeId, Generation)| Task {
        volume: *volume,
        generation_seen: *generation_seen,
    };
    Tasks {
        node_id: repair_tasks.node_id,
        tasks: repair_tasks.volumes.iter().map(task).collect(),
    }
}

fn failure(error: &NodeError) -> Failure {
    let kind = match error {
        NodeError::Config(_) => FailureKind::Usage,
        NodeError::Listen { .. } => FailureKind::Occupied,
        NodeError::Refused { .. }
        | NodeError::Store {
            error: OpenError::Level(_),
            ..
        } => FailureKind::Refused,
        _ => FailureKind::Failed,
    };
    Failure::new(kind, error.to_string())
}

fn node_config(
    meta: MetaClient,
    args: &super::args::Node,
    config: &Config,
    settings: &Settings,
) -> Result<NodeConfig, Failure> {
    let section = config.node.clone().unwrap_or_default();
    let background = BackgroundConfig::default();
    let name = args.name.clone().or(section.name).unwrap_or_else(host_name);
    let create_size = args.device_size.or(section.device_size);
    let mut devices = if args.devices.is_empty() {
        section.devices
    } else {
        args.devices.iter().cloned().map(DeviceSection::from).collect()
    };
    if devices.is_empty() {
        return Err(Failure::usage("no storage device is specified")
            .hint("Pass --device PATH, or set `devices = [\"PATH\"]` under [node] in the --config file."));
    }
    for (path, write_cache) in &args.write_caches {
        let Some(device) = devices.iter_mut().find(|device| device.path == *path) else {
            let failure = Failure::usage(format!(
                "--write-cache refers to {}, which is not one of this node's devices",
                path.display()
            ));
            return Err(failure.hint("Use exactly the same path as in --device or in the configuration file."));
        };
        device.write_cache = Some(*write_cache);
    }
    let device = |device: DeviceSection| DeviceConfig {
        create_size,
        volatile_cache: device.write_cache.map(WriteCache::is_volatile),
        ..DeviceConfig::new(device.path)
    };
    let listen = required(
        args.listen.or(section.listen),
        "the listen address",
        "--listen ADDR",
        "listen = \"ADDR\"",
    )?;
    let mut limits = NodeLimits::default();
    limits.driver.busy_poll = settings.busy_poll;
    limits.driver.io_engine = args.io_engine.or(section.io_engine).unwrap_or_default();
    Ok(NodeConfig {
        smart_dir: section
            .smart_dir
            .unwrap_or_else(|| cairn_storage_node::smart::DEFAULT_DIR.into()),
        salvage_dir: section
            .salvage_dir
            .unwrap_or_else(|| cairn_storage_node::config::SALVAGE_DIR.into()),
        memory: section.memory.unwrap_or_else(|| memory::default_budget(devices.len())),
        devices: devices.into_iter().map(device).collect(),
        listen,
        advertise: args.advertise.clone().or(section.advertise).unwrap_or_default(),
        meta,
        domain: FailureDomain {
            room: args.room.clone().or(section.room).unwrap_or_default(),
            rack: args.rack.clone().or(section.rack).unwrap_or_default(),
            host: args.host.clone().or(section.host).unwrap_or_else(|| name.clone()),
        },
        metrics_listen: settings.http_port(),
        background: BackgroundConfig {
            scrub_rate: rate("scrub_rate", section.scrub_rate, background.scrub_rate)?,
            scrub_interval: interval(section.scrub_interval)?.unwrap_or(background.scrub_interval),
            compaction_rate: rate("compaction_rate", section.compaction_rate, background.compaction_rate)?,
            compression_rate: rate(
                "compression_rate",
                section.compression_rate,
                background.compression_rate,
            )?,
            ..background
        },
        limits,
        name,
    })
}

/// Validates `configured`, the value of the background I/O rate setting `key` (scrub or compaction), and returns it in
/// bytes per second, or the default `usual` if unset. The rate must be 0 (disabled) or at least `RATE_MIN`.
fn rate(key: &str, configured: Option<ByteSize>, usual: u64) -> Result<u64, Failure> {
    match configured {
        Some(ByteSize(rate)) if rate > 0 && rate < RATE_MIN.0 => Err(Failure::usage(format!(
            "`{key}` under [node] is too low ({rate} bytes per second): set it to at least {RATE_MIN}, or to 0 to \
             disable it"
        ))),
        Some(ByteSize(rate)) => Ok(rate),
        None => Ok(usual),
    }
}

fn interval(span: Option<Span>) -> Result<Option<Duration>, Failure> {
    match span {
        Some(span) if span.0 > SCRUB_INTERVAL_MAX => Err(Failure::usage(format!(
            "`scrub_interval` under [node] is too long ({span}): set it to at most {}, or set `scrub_rate = \"0\"` \
             to disable scrubbing",
            Span(SCRUB_INTERVAL_MAX)
        ))),
        span => Ok(span.map(|span| span.0)),
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, Command};

    fn parse(line: &str, config: &str) -> Result<NodeConfig, Failure> {
        let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
        let Command::Serve(super::super::args::ServeCommand::Node(args)) = &cli.command else {
            panic!("not node")
        };
        let config = Config::parse(Path::new("c.toml"), config).unwrap();
        let settings = Settings::new(None, &args.process, &config.process);
        node_config(MetaClient::of(&context::tests::host("h")), args, &config, &settings)
    }

    #[test]
    fn flags_extend_and_override_config_file() {
        let file = "version = 1\n\
             [node]\nname = 'a'\nlisten = '127.0.0.1:1'\ndevices = ['/x', '/y']\ndevice_size = '1G'\nrack = 'r'\n";
        let config = parse("cairn serve node", file).unwrap();
        assert_eq!((config.name.as_str(), config.devices.len()), ("a", 2));
        assert_eq!(config.devices[1].create_size, Some(ByteSize(1 << 30)));
        assert_eq!((config.domain.host.as_str(), config.domain.rack.as_str()), ("a", "r"));
        let config = parse(
            "cairn serve node --device /z --name b --host c --listen 127.0.0.1:9",
            file,
        )
        .unwrap();
        assert_eq!(config.devices[0].path, PathBuf::from("/z"));
        assert_eq!((config.name.as_str(), config.domain.host.as_str()), ("b", "c"));
        assert_eq!(config.listen.port(), 9);
    }

    #[test]
    fn operator_can_override_write_cache_detection() {
        let file = "version = 1\n[node]\nname = 'a'\nlisten = '127.0.0.1:1'\n\
             devices = ['/x', { path = '/y', write_cache = 'none' }, '/z']\n";
        let configured = |line: &str| {
            let devices = parse(line, file).unwrap().devices;
            devices.iter().map(|device| device.volatile_cache).collect::<Vec<_>>()
        };
        assert_eq!(configured("cairn serve node"), [None, Some(false), None]);
        let line = "cairn serve node --write-cache /y=volatile --write-cache /z=none";
        assert_eq!(configured(line), [None, Some(true), Some(false)]);
        let failure = parse("cairn serve node --write-cache /w=none", file).unwrap_err();
        assert!(
            failure
                .to_string()
                .contains("/w, which is not one of this node's devices"),
            "{failure}"
        );
    }

    #[test]
    fn background_work_has_configurable_rates() {
        let configured = |lines: &str| {
            let file = format!(
                "version = 1\n[node]\nname = 'a'\nlisten = '127.0.0.1:1'\n\
                 devices = ['/x']\n{lines}"
            );
            parse("cairn serve node", &file).map(|config| config.background)
        };
        let usual = configured("").unwrap();
        assert_eq!((usual.scrub_rate, usual.compaction_rate), (256 << 20, 8 << 20));
        assert_eq!(usual.compression_rate, 64 << 20);
        assert_eq!(configured("compression_rate = '0'\n").unwrap().compression_rate, 0);
        assert_eq!(usual.scrub_interval, Duration::from_secs(7 * 24 * 3600));
        let config = configured("scrub_rate = '100MiB'\nscrub_interval = '30d'\ncompaction_rate = '0'\n").unwrap();
        assert_eq!((config.scrub_rate, config.compaction_rate), (100 << 20, 0));
        assert_eq!(config.scrub_interval, Duration::from_secs(30 * 24 * 3600));
        let failure = configured("scrub_rate = '100'\n").unwrap_err().to_string();
        assert!(
            failure.contains("`scrub_rate`") && failure.contains("at least 64 KiB"),
            "{failure}"
        );
        let failure = configured("scrub_interval = '5000d'\n").unwrap_err().to_string();
        assert!(failure.contains("at most 3650"), "{failure}");
    }

    #[test]
    fn missing_node_settings_are_reported() {
        let failure = parse("cairn serve node", "version = 1\n").unwrap_err();
        assert!(failure.to_string().contains("--device PATH"), "{failure}");
        let failure = parse("cairn serve node --device /x", "version = 1\n").unwrap_err();
        assert!(failure.to_string().contains("--listen ADDR"), "{failure}");
    }
}
