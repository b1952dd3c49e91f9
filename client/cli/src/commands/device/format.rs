//! `cairn device format`: formats or wipes a local disk or file. Existing contents are erased only after explicit
//! confirmation.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;

use cairn_ops::{Failure, FailureKind};
use cairn_proto::ids::{ClusterId, DeviceUuid};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_storage_node::driver::DeviceError;
use cairn_storage_node::process::NodeError;
use cairn_storage_node::process::format::{ExistingContent, FormatOutcome, FormatPlan};
use cairn_storage_node::store::{Identity, UnusedSpace};
use clap::Args;
use serde::Serialize;

use super::local::{failure_of, retry_while_in_use};
use crate::args::Global;
use crate::output;

#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  cairn device format disk.img --size 100GiB
  cairn device format /dev/nvme0n1 --wipe 0f3b5a52-7f3e-4a63-9e0c-0d4c9f7f3a11
  cairn device format /dev/sdb --wipe-foreign /dev/sdb

A device that contains data is rejected unless you confirm with --wipe or --wipe-foreign. A blank device needs no
formatting: a storage node formats it for its cluster at startup. A Cairn device is reformatted for its previous
cluster and keeps its UUID, but gets a new incarnation number, which tells the cluster that its data was erased. Any
other device is left blank. Use --cluster or --blank to override this.

Without --zero, the old data is unusable for Cairn, but most of its blocks can still be read from the disk.")]
pub(crate) struct FormatDevice {
    /// Path of a block device or file
    #[arg(value_name = "DEVICE")]
    pub(crate) path: PathBuf,
    /// If the file does not exist, create it with this size, such as 100GiB
    #[arg(long, value_name = "SIZE")]
    pub(crate) size: Option<ByteSize>,
    /// Format the device for the cluster with this ID
    #[arg(long, value_name = "ID", conflicts_with = "blank")]
    pub(crate) cluster: Option<ClusterId>,
    /// Only erase the device; it joins as a new device when a node is started with it
    #[arg(long)]
    pub(crate) blank: bool,
    /// Make every block read as zero, for a disk that you dispose of. Takes hours on a large disk that can't discard
    #[arg(long, requires = "blank")]
    pub(crate) zero: bool,
    /// Confirm erasing a Cairn device and all its data, by giving its UUID
    #[arg(long, value_name = "UUID", conflicts_with = "wipe_foreign")]
    pub(crate) wipe: Option<DeviceUuid>,
    /// Confirm erasing data that is not Cairn's (or too damaged to identify), by repeating the DEVICE path
    #[arg(long, value_name = "DEVICE")]
    pub(crate) wipe_foreign: Option<PathBuf>,
    /// Do not prompt for confirmation. A device that contains data still requires --wipe or --wipe-foreign
    #[arg(long, short)]
    pub(crate) yes: bool,
}

pub(crate) fn run(global: &Global, args: &FormatDevice) -> Result<(), Failure> {
    refuse_cluster(global)?;
    let in_use = |error: &NodeError| {
        matches!(
            error,
            NodeError::Device {
                error: DeviceError::InUse,
                ..
            }
        )
    };
    let open = || retry_while_in_use(|| FormatPlan::open(&args.path, args.size), in_use).map_err(failure);
    let mut plan = open()?;
    let bytes = plan.geometry().blocks * BLOCK_BYTES as u64;
    if let Some(size) = args
        .size
        .filter(|size| size.0 / BLOCK_BYTES as u64 != bytes / BLOCK_BYTES as u64)
    {
        let path = args.path.display();
        let found = ByteSize(bytes);
        return Err(Failure::usage(format!(
            "{path} already exists with size {found}, not the requested {size}"
        ))
        .hint("Omit --size, or remove the file first. The size of a block device can't be changed."));
    }
    let describe_cluster = |cluster| crate::context::describe_cluster(global, cluster);
    check_consent(args, plan.loss(), describe_cluster, |prompt| {
        (!args.yes).then(|| prompt_user(prompt)).flatten()
    })?;
    if args.zero {
        drop(plan);
        let failed = |error| Failure::failed(format!("can't zero {}: {error}", args.path.display()));
        crate::setup::erase::zero_between_edges(&args.path).map_err(failed)?;
        plan = open()?;
    }
    let unused = UnusedSpace::of(plan.geometry(), None);
    let cluster = match plan.loss() {
        _ if args.blank => None,
        ExistingContent::Device(former) => Some(args.cluster.unwrap_or(former.cluster)),
        ExistingContent::Nothing | ExistingContent::Other { .. } => args.cluster,
    };
    let formatted = match cluster {
        Some(cluster) => plan.format(cluster),
        None => plan.clear(),
    };
    let record = Record::new(args, bytes, unused, formatted.map_err(failure)?);
    output::show(global.json, &record, || {
        record.summary(cluster.map(describe_cluster).as_deref())
            + &unused.map_or(String::new(), |unused| format!("warning: {unused}\n"))
    })
}

/// Rejects the global options `--config` and `--meta`, which `cairn device format` does not use. A user who passes them
/// expects the device to be formatted for that cluster, so silently ignoring them could format it for a different one.
fn refuse_cluster(global: &Global) -> Result<(), Failure> {
    let given = [
        ("--config", global.config.is_some()),
        ("--meta", !global.meta.is_empty()),
    ];
    match given.into_iter().find(|(_, is_given)| *is_given) {
        None => Ok(()),
        Some((option, _)) => Err(Failure::usage(format!(
            "`cairn device format` does not accept {option}: nothing was changed"
        ))
        .hint(
            "Use --cluster ID with the ID from `cairn status`, or leave the device blank: a storage node formats \
                 a blank device for its cluster.",
        )),
    }
}

fn failure(error: NodeError) -> Failure {
    match error {
        NodeError::Device { path, error } => failure_of(&path, &error),
        error => Failure::failed(error.to_string()),
    }
}

/// Checks that the user has agreed to erase the device's existing content, `loss`, by naming the device with `--wipe`,
/// with `--wipe-foreign` or at a prompt. `read_reply` shows a prompt and returns the user's reply, or `None` if
/// prompting is not possible.
fn check_consent(
    args: &FormatDevice,
    loss: &ExistingContent,
    describe_cluster: impl Fn(ClusterId) -> String,
    read_reply: impl Fn(&str) -> Option<String>,
) -> Result<(), Failure> {
    let path = args.path.display();
    let refuse = |message: String| Err(Failure::new(FailureKind::Refused, message));
    match (loss, args.wipe, &args.wipe_foreign) {
        (ExistingContent::Nothing, None, _) => Ok(()),
        (ExistingContent::Nothing, Some(uuid), _) => {
            refuse(format!("{path} is blank, so it is not device {uuid}: check the path"))
        }
        (ExistingContent::Device(found), Some(uuid), _) if found.device.uuid == uuid => Ok(()),
        (ExistingContent::Device(found), Some(uuid), _) => {
            let found = found.device.uuid;
            refuse(format!(
                "{path} is device {found}, not {uuid}: nothing was changed; check the path"
            ))
        }
        (ExistingContent::Device(found), None, None) => {
            let uuid = found.device.uuid.to_string();
            let what = format!(
                "{path} is already formatted as device {uuid} of cluster {}",
                describe_cluster(found.cluster)
            );
            confirm_by_typing(&what, "its UUID", &uuid, &format!("--wipe {uuid}"), read_reply)
        }
        (ExistingContent::Device(found), None, Some(_)) => {
            let uuid = found.device.uuid;
            let failure = Failure::new(
                FailureKind::Refused,
                format!("{path} is already formatted as Cairn device {uuid}: nothing was changed"),
            );
            Err(failure.hint(format!("To erase its data, use --wipe {uuid}.")))
        }
        (ExistingContent::Other { .. }, _, Some(again)) if *again == args.path => Ok(()),
        (ExistingContent::Other { description: message }, None, None) => {
            let what = format!("{path} contains {message}");
            let again = args.path.to_string_lossy();
            confirm_by_typing(
                &what,
                "its path",
                &again,
                &format!("--wipe-foreign {again}"),
                read_reply,
            )
        }
        (ExistingContent::Other { description: message }, ..) => {
            let failure = Failure::new(
                FailureKind::Refused,
                format!("{path} contains {message}: nothing was changed"),
            );
            Err(failure.hint(format!("To erase it, use --wipe-foreign {path}.")))
        }
    }
}

/// Confirms an erase by making the user type `expected` (the device's UUID or path) instead of a simple yes.
fn confirm_by_typing(
    what: &str,
    name: &str,
    expected: &str,
    flag: &str,
    read_reply: impl Fn(&str) -> Option<String>,
) -> Result<(), Failure> {
    match read_reply(&format!("{what}. To erase all data on it, type {name}: ")) {
        None => Err(
            Failure::new(FailureKind::Refused, format!("{what}: nothing was changed"))
                .hint(format!("To erase all data on the device, use {flag}.")),
        ),
        Some(reply) if reply.trim() == expected => Ok(()),
        Some(_) => Err(Failure::new(
            FailureKind::Refused,
            format!("device not erased: the input does not match {name}, so nothing was changed"),
        )),
    }
}

fn prompt_user(prompt: &str) -> Option<String> {
    if !io::stdin().is_terminal() {
        return None;
    }
    eprint!("{}", cairn_api::FreeText(prompt).escaped());
    let mut reply = String::new();
    // A read error counts as no confirmation.
    io::stdin().read_line(&mut reply).ok()?;
    Some(reply)
}

/// JSON output of `cairn device format`: the state of the device after formatting.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
struct Record {
    path: String,
    bytes: u64,
    unused_bytes: u64,
    blank: bool,
    cluster_id: Option<String>,
    uuid: Option<String>,
    incarnation: Option<String>,
}

impl Record {
    fn new(args: &FormatDevice, bytes: u64, unused: Option<UnusedSpace>, formatted: FormatOutcome) -> Record {
        let identity = match formatted {
            FormatOutcome::Device(identity) => Some(identity),
            FormatOutcome::Blank => None,
        };
        let text = |of: fn(&Identity) -> String| identity.as_ref().map(of);
        Record {
            path: args.path.display().to_string(),
            bytes,
            unused_bytes: unused.map_or(0, |unused| unused.bytes()),
            blank: identity.is_none(),
            cluster_id: text(|identity| identity.cluster.to_string()),
            uuid: text(|identity| identity.device.uuid.to_string()),
            incarnation: text(|identity| identity.device.incarnation.to_string()),
        }
    }

    fn summary(&self, cluster: Option<&str>) -> String {
        let path = &self.path;
        let size = ByteSize(self.bytes);
        match (&self.uuid, cluster) {
            (Some(uuid), Some(cluster)) => {
                format!("formatted {path} ({size}) as empty device {uuid} of cluster {cluster}\n")
            }
            _ => format!(
                "{path} ({size}) is now blank: a storage node will format it for its cluster when it starts with \
                 this device\n"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::checksum::ChecksumAlgorithm;
    use cairn_proto::ids::{ClusterId, DeviceId, DeviceUuid, Incarnation};
    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, Command};
    use crate::commands::device::DeviceCommand;

    const UUID: &str = "02020202-0202-0202-0202-020202020202";

    fn args(line: &str) -> FormatDevice {
        let line = format!("cairn device format /dev/x {line}");
        match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
            Command::Device(DeviceCommand::Format(format)) => format,
            other => panic!("{other:?}"),
        }
    }

    fn device() -> ExistingContent {
        ExistingContent::Device(Identity {
            iops: 0,
            cluster: ClusterId([1; 16]),
            device: DeviceId {
                uuid: DeviceUuid([2; 16]),
                incarnation: Incarnation(3),
            },
            checksum: ChecksumAlgorithm::Xxh3,
            blocks: 4096,
        })
    }

    fn other() -> ExistingContent {
        let message = "a partition table (GPT)".to_string();
        ExistingContent::Other { description: message }
    }

    #[test]
    fn format_of_non_blank_device_requires_the_matching_wipe_option() {
        let wipe = format!("--wipe {UUID}");
        let no_terminal = |_: &str| None;
        let allowed =
            |line: &str, loss: &ExistingContent| check_consent(&args(line), loss, |id| id.to_string(), no_terminal);
        assert!(allowed("", &ExistingContent::Nothing).is_ok());
        assert!(allowed("--wipe-foreign /dev/x", &ExistingContent::Nothing).is_ok());
        assert!(allowed(&wipe, &device()).is_ok());
        assert!(allowed("--wipe-foreign /dev/x", &other()).is_ok());
        let wrong = "--wipe 03030303-0303-0303-0303-030303030303";
        for (line, loss, word) in [
            ("", device(), UUID),
            (wrong, device(), UUID),
            ("--wipe-foreign /dev/x", device(), UUID),
            (wrong, ExistingContent::Nothing, "blank"),
            ("", other(), "--wipe-foreign /dev/x"),
            ("--wipe-foreign /dev/y", other(), "partition table"),
            (wrong, other(), "--wipe-foreign /dev/x"),
        ] {
            let failure = allowed(line, &loss).unwrap_err();
            assert_eq!(failure.kind, FailureKind::Refused, "{line}: {failure}");
            assert!(failure.to_string().contains(word), "{line}: {failure}");
        }
    }

    #[test]
    fn yes_flag_does_not_consent_to_destroying_contents() {
        let no_prompt = |args: &FormatDevice, loss: &ExistingContent| {
            check_consent(
                args,
                loss,
                |id| id.to_string(),
                |_: &str| (!args.yes).then(|| format!("{UUID}\n")),
            )
        };
        assert!(no_prompt(&args("--yes"), &ExistingContent::Nothing).is_ok());
        assert!(no_prompt(&args(&format!("-y --wipe {UUID}")), &device()).is_ok());
        for loss in [device(), other()] {
            let failure = no_prompt(&args("--yes"), &loss).unwrap_err();
            assert!(failure.to_string().contains("nothing was changed"), "{failure}");
        }
    }

    #[test]
    fn format_refuses_cluster_options() {
        let path = std::path::PathBuf::from("cairn.toml");
        let config = Global {
            config: Some(path),
            ..Global::default()
        };
        let meta = Global {
            meta: vec!["a:1".to_string()],
            ..Global::default()
        };
        for (global, option) in [(config, "--config"), (meta, "--meta")] {
            let failure = refuse_cluster(&global).unwrap_err();
            assert!(failure.to_string().contains(option), "{failure}");
        }
        assert!(refuse_cluster(&Global::default()).is_ok());
    }

    #[test]
    fn format_prompt_requires_typing_the_device_uuid_or_path() {
        let reply = |reply: &'static str| move |_: &str| Some(reply.to_string());
        let typed = format!("{UUID}\n");
        assert!(check_consent(&args(""), &device(), |id| id.to_string(), |_: &str| Some(typed.clone())).is_ok());
        assert!(check_consent(&args(""), &other(), |id| id.to_string(), reply("/dev/x\n")).is_ok());
        for loss in [device(), other()] {
            let failure = check_consent(&args(""), &loss, |id| id.to_string(), reply("yes\n")).unwrap_err();
            assert!(failure.to_string().contains("nothing was changed"), "{failure}");
        }
    }
}
