//! The top of the command line. Each command has its own arguments.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::commands::access::AccessCommand;
use crate::commands::attach::{Attach, Detach};
use crate::commands::audit::AuditCommand;
use crate::commands::balance::BalanceCommand;
use crate::commands::device::DeviceCommand;
use crate::commands::events::Events;
use crate::commands::explain::ExplainCommand;
use crate::commands::export::ExportCommand;
use crate::commands::key::KeyCommand;
use crate::commands::meta::MetaCommand;
use crate::commands::node::NodeCommand;
use crate::commands::profile::ProfileCommand;
use crate::commands::schedule::ScheduleCommand;
use crate::commands::setting::SettingCommand;
use crate::commands::snapshot::{SNAPSHOT_HELP, SnapshotCommand};
use crate::commands::status::Status;
use crate::commands::support::SupportBundle;
use crate::commands::tenant::TenantCommand;
use crate::commands::top::Top;
use crate::commands::trash::TrashCommand;
use crate::commands::upgrade::UpgradeArgs;
use crate::commands::volume::VolumeCommand;
use crate::dev::args::Dev;
use crate::serve::args::ServeCommand;

const AFTER_HELP: &str = "\
Credential lookup order: --credential, CAIRN_CREDENTIAL, the configuration file, ~/.config/cairn/credential,
then these files in /etc/cairn: meta.cairn, credential, export.cairn, node.cairn.
Configuration file lookup order: --config, CAIRN_CONFIG, ./cairn-data/cairn.toml (created by `cairn dev`),
/etc/cairn/cairn.toml.

Exit codes:
  0  success
  1  general failure
  2  invalid command line or configuration file
  3  not found: no such volume, snapshot, backup, job, mirror, profile, tenant, host, node, device, export or receiver
  4  already exists
  5  unreachable: no metadata server responded in time, they have no quorum, or a store, peer or receiver failed
  6  refused in the current state: in use, too few devices, not confirmed, or a key is missing
  7  busy: a port, socket or directory is in use by another process
  8  unhealthy: `cairn status --check` found problems
  9  damaged: `cairn device inspect` found damage on a device, or a backup is damaged
 10  permission denied: the credential is missing or invalid, or its roles do not permit the operation

To start a development cluster on this machine, run `cairn dev`.";

/// Cairn: replicated block storage for virtual machines.
#[derive(Parser, Debug)]
#[command(name = "cairn", version = crate::VERSION.as_str(), after_help = AFTER_HELP)]
#[command(arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Options that every command accepts.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Configuration file; if omitted, CAIRN_CONFIG, ./cairn-data/cairn.toml or /etc/cairn/cairn.toml is used
    #[arg(long, value_name = "FILE", global = true)]
    pub(crate) config: Option<PathBuf>,
    /// Credential file, which identifies the cluster and authenticates you to it
    #[arg(long, value_name = "FILE", global = true)]
    pub(crate) credential: Option<PathBuf>,
    /// Metadata servers to contact instead of those listed in the credential, as comma-separated HOST:PORT
    #[arg(long, value_name = "ADDRESSES", global = true, value_delimiter = ',', value_parser = host_port)]
    pub(crate) meta: Vec<String>,
    /// Print machine-readable JSON instead of tables
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Log level, from off to trace, or a log filter such as `info,cairn_meta=debug`
    #[arg(
        long,
        value_name = "FILTER",
        env = "CAIRN_LOG",
        global = true,
        hide_env_values = true
    )]
    pub(crate) log: Option<String>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    Dev(Dev),
    /// Set up this host: create a new cluster or join an existing one
    #[command(subcommand)]
    Setup(crate::setup::SetupCommand),
    Doctor(crate::setup::Doctor),
    /// Create, list, show, modify, clone, import, export and delete volumes
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Create, list, roll back to and delete snapshots
    #[command(subcommand, after_help = SNAPSHOT_HELP)]
    Snapshot(SnapshotCommand),
    /// Back up volumes to an external backup store, and restore them
    #[command(subcommand)]
    Backup(crate::commands::backup::BackupCommand),
    /// Mirror volumes to a second cluster; run drills, switch over, fail over and fail back
    #[command(subcommand, after_help = crate::commands::mirror::MIRROR_HELP)]
    Mirror(crate::commands::mirror::MirrorCommand),
    /// Schedule periodic snapshots or backups, with automatic deletion of old ones
    #[command(subcommand)]
    Schedule(ScheduleCommand),
    /// List, restore and purge deleted volumes
    #[command(subcommand)]
    Trash(TrashCommand),
    Attach(Attach),
    Detach(Detach),
    Csi(crate::serve::csi::Csi),
    /// List, show and remove hosts, and plan their downtime
    #[command(subcommand)]
    Host(crate::commands::host::HostCommand),
    /// List, show, label, scrub, drain and remove storage nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// List, show, reweight, locate, drain, remove, inspect and format devices
    #[command(
        subcommand,
        after_help = "To replace a disk: install the new one, then `drain` and `remove` the old one."
    )]
    Device(DeviceCommand),
    /// List and remove exports (the processes that serve volumes to hypervisors)
    #[command(subcommand)]
    Export(ExportCommand),
    /// Show, pause and resume the rebalancing of data across devices
    #[command(subcommand)]
    Balance(BalanceCommand),
    /// List the versions of all processes, coordinate rolling restarts, and finalize an upgrade
    Upgrade(UpgradeArgs),
    /// Create, list, modify and delete profiles (placement rules for volumes)
    #[command(subcommand)]
    Profile(ProfileCommand),
    /// Create, list, modify and delete tenants, each with its own volume namespace and quotas
    #[command(subcommand)]
    Tenant(TenantCommand),
    /// Create, list, rotate and revoke credentials
    #[command(subcommand)]
    Access(AccessCommand),
    /// Verify the audit log of a metadata server
    #[command(subcommand)]
    Audit(AuditCommand),
    Status(Status),
    /// List, mute and acknowledge cluster health problems
    #[command(subcommand)]
    Health(crate::commands::problems::HealthCommand),
    Events(Events),
    /// Send health problems to webhooks, Slack or mail, and heartbeats to a monitoring service
    #[command(subcommand)]
    Notify(crate::commands::notify::NotifyCommand),
    Console(crate::serve::console::Console),
    Top(Top),
    /// Explain the impact of stopping hosts, pending repairs, or slow volumes
    #[command(subcommand)]
    Explain(ExplainCommand),
    /// List and change cluster-wide settings
    #[command(subcommand)]
    Setting(SettingCommand),
    /// Initialize, back up or recover the cluster metadata; list and remove metadata servers
    #[command(subcommand)]
    Meta(MetaCommand),
    /// Run a metadata server, storage node, export, backup mover or web console
    #[command(subcommand)]
    Serve(ServeCommand),
    /// Run a step of the Helm chart, inside one of its pods
    #[command(subcommand)]
    Kubernetes(crate::kubernetes::KubernetesCommand),
    /// Generate key-encryption keys for encrypted volumes
    #[command(subcommand)]
    Key(KeyCommand),
    /// Manage backup stores (S3 buckets or directories)
    #[command(subcommand)]
    Store(crate::commands::store::StoreCommand),
    SupportBundle(SupportBundle),
    Completion(Completion),
    Man(Man),
}

/// Print a shell completion script.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  source <(cairn completion bash)")]
pub(crate) struct Completion {
    /// Shell to generate the script for
    #[arg(value_enum)]
    pub(crate) shell: clap_complete::Shell,
}

/// Generate man pages for all commands.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn man /usr/local/share/man/man1")]
pub(crate) struct Man {
    /// Output directory; created if it does not exist
    pub(crate) dir: PathBuf,
}

/// Parses `IP:PORT`. An IPv4 address may be in brackets too, so that one template of a pod fits both address families.
pub(crate) fn ip_port(text: &str) -> Result<std::net::SocketAddr, std::net::AddrParseError> {
    let unbracketed = || text.replace(['[', ']'], "").parse::<std::net::SocketAddrV4>();
    text.parse()
        .or_else(|error| unbracketed().map(Into::into).map_err(|_| error))
}

/// Validates a command-line address of the form `HOST:PORT`, and returns it without surrounding white space.
pub(crate) fn host_port(text: &str) -> Result<String, String> {
    let parts = text.trim().rsplit_once(':');
    match parts {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.trim().to_string()),
        _ => Err("expected HOST:PORT, for example 127.0.0.1:7401".to_string()),
    }
}

/// Parses the name of a cluster.
pub(crate) fn cluster_name(text: &str) -> Result<String, String> {
    cairn_meta::state::cluster::settings::check_cluster_name(text).map_err(|refusal| refusal.message)?;
    Ok(text.to_string())
}

#[cfg(test)]
mod tests {
    use cairn_proto::units::ByteSize;
    use clap::CommandFactory as _;

    use super::*;

    fn parse(line: &str) -> Cli {
        Cli::try_parse_from(line.split_whitespace()).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    fn refused(line: &str) -> String {
        Cli::try_parse_from(line.split_whitespace()).unwrap_err().to_string()
    }

    #[test]
    fn argument_definitions_pass_clap_debug_assertions() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_summary_and_example() {
        fn check(command: &clap::Command, path: &str) {
            assert!(command.get_about().is_some(), "{path} has no description");
            if !command.has_subcommands() {
                let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.contains("Example"), "{path} --help has no example");
            }
            for sub in command.get_subcommands() {
                check(sub, &format!("{path} {}", sub.get_name()));
            }
        }
        check(&Cli::command(), "cairn");
    }

    /// Checks what a hint may lack too: the names of subcommands and options, but not their values.
    fn check_hint(hint: &str) -> Result<(), String> {
        static ROOT: std::sync::LazyLock<clap::Command> = std::sync::LazyLock::new(|| {
            let mut root = Cli::command();
            root.build();
            root
        });
        let mut command = &*ROOT;
        let mut takes_value = false;
        for word in hint.split_whitespace().take_while(|word| !["|", ";"].contains(word)) {
            if let Some(option) = word.strip_prefix("--").filter(|_| !word.contains('{')) {
                let name = option.split('=').next();
                let found = command.get_arguments().find(|it| it.get_long() == name).ok_or(word)?;
                takes_value = found.get_action().takes_values() && !option.contains('=');
            } else if !std::mem::take(&mut takes_value) && command.has_subcommands() && !word.contains(['{', '|', '…'])
            {
                command = command.find_subcommand(word).ok_or(word)?;
            }
        }
        Ok(())
    }

    #[test]
    fn commands_quoted_in_messages_and_guides_exist() {
        assert!(check_hint("volume frob").is_err() && check_hint("volume delete {name} --never").is_err());
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut paths = Vec::from(
            [
                "src",
                "../src",
                "../ops",
                "../console",
                "../export",
                "../guide",
                "../../meta/src",
                "../../meta/server/src",
                "../../storage-node/src",
                "../../proto",
            ]
            .map(|it| root.join(it)),
        );
        let mut count = 0;
        let mut wrong = Vec::new();
        while let Some(path) = paths.pop() {
            paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
            let text = std::fs::read_to_string(&path).unwrap_or_default().replace("\\\n", "");
            let hints = text
                .split("`cairn ")
                .skip(1)
                .filter_map(|rest| Some(rest.split_once('`')?.0));
            for hint in hints.filter(|hint| !hint.contains(['"', '/'])) {
                count += 1;
                wrong.extend(
                    check_hint(hint)
                        .err()
                        .map(|word| format!("{}: {word} in {hint}", path.display())),
                );
            }
        }
        assert!(count > 200 && wrong.is_empty(), "of {count}: {wrong:#?}");
    }

    #[test]
    fn global_options_work_before_or_after_command() {
        for line in [
            "cairn --config a/cairn.toml --json status",
            "cairn status --config a/cairn.toml --json",
        ] {
            let cli = parse(line);
            assert_eq!(cli.global.config, Some(PathBuf::from("a/cairn.toml")));
            assert!(cli.global.json && matches!(cli.command, Command::Status(_)));
        }
        let cli = parse("cairn --meta 127.0.0.1:1,host:2 status");
        assert_eq!(cli.global.meta, ["127.0.0.1:1", "host:2"]);
        assert!(refused("cairn --meta nonsense status").contains("expected HOST:PORT"));
    }

    #[test]
    fn dev_accepts_its_documented_options() {
        let line = "cairn dev --dir d --volume a:1GiB --volume b:512M --nodes 4 --metas 5 --device-size 2G \
                    --foreground-logs --supervise --nbd-tcp 127.0.0.1:10809";
        let Command::Dev(dev) = parse(line).command else {
            panic!("not dev")
        };
        assert_eq!(dev.dir, Some(PathBuf::from("d")));
        assert_eq!(dev.volumes.len(), 2);
        assert_eq!(
            (dev.volumes[1].name.as_str(), dev.volumes[1].size),
            ("b", ByteSize(512 << 20))
        );
        assert_eq!((dev.nodes, dev.metas), (Some(4), Some(5)));
        assert!(dev.foreground_logs && dev.supervise && dev.nbd_tcp.is_some());
        assert!(refused("cairn dev --volume a").contains("NAME:SIZE"));
        assert!(refused("cairn dev --volume a:1Z").contains("is not a valid size"));
        assert!(refused("cairn dev --nodes 0").contains("--nodes"));
        assert!(refused("cairn dev --metas 2").contains("an odd number"));
    }

    #[test]
    fn serve_node_parses_and_obsolete_or_abbreviated_commands_are_refused() {
        let Command::Serve(ServeCommand::Node(node)) = parse("cairn serve node --device a --device b").command else {
            panic!("not node")
        };
        assert_eq!(node.devices, [PathBuf::from("a"), PathBuf::from("b")]);
        for old in [
            "node",
            "node inspect a",
            "export",
            "volume grow a 1G",
            "snapshot clone a@b c",
            "volume create a 1G --rep 1",
        ] {
            refused(&format!("cairn {old}"));
        }
        assert!(refused("cairn help volume resize").contains("Increase the size of a volume"));
    }

    #[test]
    fn a_device_is_inspected_and_formatted_by_path() {
        let Command::Device(DeviceCommand::Inspect(inspect)) =
            parse("cairn device inspect /dev/x --verify --volume 7").command
        else {
            panic!("not inspect")
        };
        assert_eq!((inspect.path, inspect.verify), (PathBuf::from("/dev/x"), true));
        assert_eq!(inspect.volume.map(|volume| volume.0), Some(7));
        assert!(refused("cairn device inspect /dev/x --volume demo").contains("numeric volume ID"));
        refused("cairn device format");
        refused("cairn device format /dev/x --wipe nonsense");
        refused("cairn device format /dev/x --blank --cluster 01010101-0101-0101-0101-010101010101");
    }

    #[test]
    fn volume_create_parses_size_and_rejects_invalid_size_or_replica_count() {
        let Command::Volume(VolumeCommand::Create(create)) = parse("cairn volume create demo 10GiB").command else {
            panic!("not create")
        };
        assert_eq!((create.name.as_str(), create.size), ("demo", ByteSize(10 << 30)));
        assert!(refused("cairn volume create demo ten").contains("is not a valid size"));
        assert!(refused("cairn volume create demo 1G --replicas 6").contains("1..=5"));
    }
}
