//! `cairn device`: manages storage devices. [`inspect`] and [`format`](mod@format) operate directly on a local disk;
//! `add` and `replace` change this host's node, and are in `setup::devices`; the other subcommands call the metadata
//! servers.

mod format;
mod inspect;
pub(crate) mod local;
mod record;
mod text;

use std::time::Instant;

use cairn_api::admin::*;
use cairn_api::{Json, MetaClient};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::ByteSize;
use clap::Subcommand;

use self::format::FormatDevice;
use self::inspect::InspectDevice;
use super::node::{device_state, location};
use super::{call, call_confirmed, explain, or_dash, percent};
use crate::args::Global;
use crate::limits::{CLUSTER_POLL_INTERVAL, LOCATE_BOUND};
use crate::output::{self, Table, count};
use crate::setup::devices::{self, AddDevice, ReplaceDevice};

#[derive(Subcommand, Debug)]
pub(crate) enum DeviceCommand {
    /// List all devices
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn device list")]
    List,
    /// Show details of a device and its physical disk
    #[command(after_help = "Example:\n  cairn device show bd5cf62d")]
    Show {
        /// Device UUID (or a prefix of it), or the disk's serial number
        device: String,
    },
    /// Add an empty disk to this host's storage node
    Add(AddDevice),
    /// Replace a device of this host's storage node by an empty disk
    Replace(ReplaceDevice),
    /// Change a device's weight, medium or IOPS capacity; replicas are rebalanced in the background
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    #[command(
        after_help = "Example:\n  cairn device set bd5cf62d --weight 50\n  cairn device set bd5cf62d --medium ssd"
    )]
    Set {
        /// Device UUID (or a prefix of it), or the disk's serial number
        device: String,
        /// Balancing weight, 0 to 100. At 50 the device is kept half as full as the others; at 0 it receives no new
        /// replicas
        #[arg(long, group = "change", value_name = "N")]
        weight: Option<u32>,
        /// Override the detected medium, for example for a virtual disk that is reported as rotational; `auto` restores
        /// detection
        #[arg(long, group = "change", value_parser = ["nvme", "ssd", "hdd", "file", "auto"])]
        medium: Option<String>,
        /// IOPS capacity of the device, which limits the IOPS that volumes can reserve on it; 0 restores the measured
        /// value
        #[arg(long, group = "change", value_name = "N")]
        iops: Option<u32>,
    },
    /// Identify a device's physical disk, and turn on its locate LED for 15 minutes
    #[command(
        after_help = "Exits with code 6 if the drive's locate LED can't be turned on.\n\nExample:\n  cairn device \
            locate bd5cf62d"
    )]
    Locate {
        /// Device UUID (or a prefix of it), or the disk's serial number
        device: String,
        /// Turn the locate LED off
        #[arg(long)]
        off: bool,
    },
    /// Drain a device: move its replicas to other devices, and place no new ones on it
    #[command(
        after_help = "The replicas of a failed device are rebuilt immediately, without waiting for \
             `rebuild-after`.\n\nExample:\n  cairn device drain bd5cf62d --yes"
    )]
    Drain {
        /// Device UUID (or a prefix of it), or the disk's serial number
        device: String,
        /// Do not prompt for confirmation; required when not run from a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Cancel a drain, so that the device accepts replicas again
    #[command(after_help = "Example:\n  cairn device undrain bd5cf62d")]
    Undrain {
        /// Device UUID (or a prefix of it), or the disk's serial number
        device: String,
    },
    /// Remove an empty device from the cluster; it must be reformatted before reuse
    #[command(
        after_help = "On the device's host, this also deletes the disk from the node's configuration, even if the \
            device was removed before.\n\nExample:\n  cairn device remove bd5cf62d --yes"
    )]
    Remove {
        /// Device UUID (or a prefix of it), or the disk's serial number
        device: String,
        /// Do not prompt for confirmation; required when not run from a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Inspect an offline device: show its contents and check that they are readable
    Inspect(InspectDevice),
    /// Format or erase a device
    Format(FormatDevice),
}

pub(crate) fn run(global: &Global, command: &DeviceCommand) -> Result<(), Failure> {
    let all = || call(global, "list the devices", MetaClient::all_devices);
    let named = |wanted: &str| find(all()?.devices, wanted);
    match command {
        DeviceCommand::List => {
            let mut all = all()?;
            all.devices.sort_by(|a, b| a.node.cmp(&b.node));
            output::show(global.json, &Json(&all), || table(&all.devices))
        }
        DeviceCommand::Show { device } => show(global, &named(device)?),
        DeviceCommand::Set {
            device,
            weight,
            medium,
            iops,
        } => {
            let request = UpdateDeviceRequest {
                device: named(device)?.uuid,
                weight: *weight,
                medium: medium.clone(),
                iops: *iops,
            };
            show(
                global,
                &call(global, "change the device", async |meta| {
                    meta.update_device(request).await
                })?,
            )
        }
        DeviceCommand::Locate { device, off } => locate(global, &named(device)?, !off),
        DeviceCommand::Drain { device, yes } => drain(global, &named(device)?, true, *yes),
        DeviceCommand::Undrain { device } => drain(global, &named(device)?, false, true),
        DeviceCommand::Remove { device, yes } => match named(device) {
            Ok(found) => remove(global, &found, *yes),
            Err(failure) if failure.kind == FailureKind::Unreachable => Err(failure),
            Err(failure) => finish_removal(global, device).ok_or(failure)?,
        },
        DeviceCommand::Add(args) => devices::add(global, args),
        DeviceCommand::Replace(args) => devices::replace(global, args),
        DeviceCommand::Inspect(args) => inspect::run(global, args),
        DeviceCommand::Format(args) => format::run(global, args),
    }
}

/// Finds the single device whose UUID starts with `wanted` or whose serial number equals it. Ignores records that were
/// superseded by reformatting the device.
fn find(all: Vec<Device>, wanted: &str) -> Result<Device, Failure> {
    let is_meant = |device: &Device| device.uuid.starts_with(wanted) || device.serial() == wanted;
    let mut found = all
        .into_iter()
        .filter(|it| !wanted.is_empty() && it.state() != State::Replaced && is_meant(it));
    let failure = match (found.next(), found.next()) {
        (Some(only), None) => return Ok(only),
        (None, _) => Failure::new(FailureKind::NotFound, format!("device `{wanted}` not found")),
        _ => Failure::usage(format!("`{wanted}` matches more than one device")),
    };
    Err(failure.hint("Run `cairn device list` to list the devices; add --json to see their full UUIDs."))
}

fn name(device: &Device) -> String {
    format!("device {:.8} of node {}", device.uuid, device.node)
}

/// Prints a preview of the volumes that would become unavailable without `device`, and returns the confirmation prompt
/// for the action `verb`, such as "Drain" or "Remove".
fn prepare(global: &Global, verb: &str, device: &Device) -> Result<String, Failure> {
    let request = ExplainStopRequest {
        device: Some(device.uuid.clone()),
        ..Default::default()
    };
    explain::preview(global, request)?;
    Ok(format!("{verb} {} ({})?", name(device), or_dash(&device.path)))
}

fn drain(global: &Global, device: &Device, drain: bool, yes: bool) -> Result<(), Failure> {
    let name = name(device);
    let prompt = if drain {
        prepare(global, "Drain", device)?
    } else {
        String::new()
    };
    let doing = format!("{} {name}", if drain { "drain" } else { "undrain" });
    let result = call_confirmed(global, &doing, (&prompt, yes), async |meta| {
        meta.drain_device(DrainDeviceRequest {
            device: device.uuid.clone(),
            drain,
        })
        .await
    })?;
    output::show(global.json, &Json(&result), || match drain {
        true => format!(
            "draining {name} ({} to move): run `cairn status` to see the progress\n",
            count(result.replicas, "replica")
        ),
        false => format!("{name} accepts replicas again, unless its node is being drained\n"),
    })
}

fn remove(global: &Global, device: &Device, yes: bool) -> Result<(), Failure> {
    let name = name(device);
    let prompt = prepare(global, "Remove", device)?;
    let removed = call_confirmed(global, &format!("remove {name}"), (&prompt, yes), async |meta| {
        meta.remove_device(RemoveDeviceRequest {
            device: device.uuid.clone(),
        })
        .await
    })?;
    let message = release(global, &device.uuid)
        .map(|(_, message)| message)
        .unwrap_or_default();
    output::show(global.json, &Json(&removed), || format!("removed {name}\n{message}"))
}

/// Completes the removal of a device that the cluster has removed already. Returns `None` if this host's node does not
/// list such a device.
fn finish_removal(global: &Global, wanted: &str) -> Option<Result<(), Failure>> {
    let (device, message) = release(global, wanted)?;
    Some(output::show(
        global.json,
        &Json(&RemoveDeviceResponse { device }),
        || message,
    ))
}

/// Like [`devices::release_removed`], but a failure is only a warning, since the cluster does not depend on the entry.
fn release(global: &Global, wanted: &str) -> Option<(String, String)> {
    let warn = |failure: &Failure| {
        output::print_stderr(format!(
            "warning: can't update this host's list of disks: {}",
            failure.message
        ));
    };
    devices::release_removed(global, wanted).inspect_err(warn).ok()?
}

fn locate(global: &Global, device: &Device, on: bool) -> Result<(), Failure> {
    show(global, device)?;
    let end = Instant::now() + LOCATE_BOUND;
    let error = call(global, "switch the drive's locate LED", async |meta| {
        loop {
            let light = meta
                .locate_device(LocateDeviceRequest {
                    device: device.uuid.clone(),
                    on,
                })
                .await?;
            if !on || light.answered {
                return Ok(light.error);
            } else if Instant::now() >= end {
                return Ok(Some("the device's storage node is not responding".to_string()));
            }
            tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
        }
    })?;
    match (error, on) {
        (Some(error), _) => Err(Failure::new(
            FailureKind::Refused,
            format!("can't turn on the drive's locate LED: {error}"),
        )
        .hint("Find the disk by its serial number, or run `ledctl locate=PATH` on its host.")),
        _ if global.json => Ok(()),
        (None, true) => output::print("\nlocate LED is on: use --off to turn it off\n"),
        (None, false) => output::print("\nrequested the storage node to turn the locate LED off\n"),
    }
}

fn show(global: &Global, device: &Device) -> Result<(), Failure> {
    let share = |used, limit| format!("{} of {}", ByteSize(used), ByteSize(limit));
    let memory = device.memory.map(|memory| {
        let hits = memory
            .hits_per_mille
            .map(|part| format!(", hit rate {}.{} %", part / 10, part % 10));
        share(memory.used_bytes, memory.limit_bytes) + &hits.unwrap_or_default()
    });
    let mut table = Table::pairs();
    table.row(["device", &device.uuid]);
    table.row(["state", &device_state(device)]);
    table.row(["node", &device.node]);
    table.row(["location", &location(&device.location)]);
    table.row(["path", or_dash(&device.path)]);
    table.row(["by-id path", or_dash(&device.by_id)]);
    table.row(["model", or_dash(&device.model)]);
    table.row(["serial", or_dash(&device.serial)]);
    table.row(["medium", or_dash(&device.medium)]);
    if device.disks.is_empty() {
        table.row(["disk health", "unknown (the device's node has not reported it)"]);
    }
    for disk in &device.disks {
        table.row(["disk health", &disk.summary()]);
    }
    table.row(["I/O engine", or_dash(&device.io_engine)]);
    for (title, summary) in device.performance.iter().flat_map(|it| it.summaries()) {
        table.row([title, &summary]);
    }
    table.row(["weight", &device.weight.to_string()]);
    let measured = device
        .measured_iops
        .map_or("not measured".into(), |iops| format!("measured: {iops}"));
    table.row(["IOPS", &format!("{} ({measured})", device.iops)]);
    table.row([
        "IOPS floors",
        &format!("{} of {} IOPS", device.floor_iops, device.floor_iops_max),
    ]);
    table.row([
        "size",
        or_dash(&device.size_bytes.map(|size| ByteSize(size).to_string())),
    ]);
    table.row(["used", &share(device.used_bytes, device.capacity_bytes)]);
    table.row(["data", or_dash(&device.compression.map(|it| it.summary()))]);
    table.row(["index memory", or_dash(&memory)]);
    table.row(["groups", &device.groups.to_string()]);
    table.row(["error", or_dash(&device.error)]);
    output::show(global.json, &Json(device), || table.render())
}

fn table(all: &[Device]) -> String {
    if all.is_empty() {
        return "no devices: see `cairn serve node --help` for how to start a storage node\n".to_string();
    }
    let headings = [
        "DEVICE", "NODE", "STATE", "SIZE", "USED", "GROUPS", "WEIGHT", "MEDIUM", "MODEL", "SERIAL", "PATH",
    ];
    let mut table = Table::new(&headings).right(&[3, 4, 5, 6]);
    for device in all {
        table.row([
            format!("{:.8}", device.uuid).as_str(),
            &device.node,
            &device_state(device),
            &ByteSize(device.capacity_bytes).to_string(),
            &percent(device.used_bytes, device.capacity_bytes),
            &device.groups.to_string(),
            &device.weight.to_string(),
            or_dash(&device.medium),
            or_dash(&device.model),
            or_dash(&device.serial),
            or_dash(&device.path),
        ]);
    }
    table.render()
}
