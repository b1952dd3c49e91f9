//! `cairn device`: manages storage devices. [`inspect`] and [`format`](mod@format) operate directly on a local disk;
//! the other subcommands call the metadata servers.

mod format;
mod inspect;
mod local;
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

#[derive(Subcommand, Debug)]
pub(crate) enum DeviceCommand {
    /// List all devices
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn device list")]
    List,
    /// Show one device and its disk
    #[command(after_help = "Example:\n  cairn device show bd5cf62d")]
    Show {
        /// The start of its UUID, or the serial number of its disk
        device: String,
    },
    /// Change the weight, the medium or the IOPS of a device. Replicas follow in the background
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    #[command(
        after_help = "Example:\n  cairn device set bd5cf62d --weight 50\n  cairn device set bd5cf62d --medium ssd"
    )]
    Set {
        /// The start of its UUID, or the serial number of its disk
        device: String,
        /// 0 to 100. With 50 balancing keeps it half as full as the others; with 0 it gets no more replicas
        #[arg(long, group = "change", value_name = "N")]
        weight: Option<u32>,
        /// What it really is, as for a virtual disk that claims to rotate; `auto` lets its node detect that
        #[arg(long, group = "change", value_parser = ["nvme", "ssd", "hdd", "file", "auto"])]
        medium: Option<String>,
        /// What it can do, for the admission of floors; 0 returns to the measured figure
        #[arg(long, group = "change", value_name = "N")]
        iops: Option<u32>,
    },
    /// Say which disk a device is, and light its slot for 15 minutes
    #[command(after_help = "It ends with code 6 if the slot can't be lit.\n\nExample:\n  cairn device locate bd5cf62d")]
    Locate {
        /// The start of its UUID, or the serial number of its disk
        device: String,
        /// Switch the light off
        #[arg(long)]
        off: bool,
    },
    /// Empty a device: its replicas are made elsewhere, and it gets no new ones
    #[command(
        after_help = "The replicas of a dead device are rebuilt at once, without the wait of `rebuild-after`.\n\nExample:\n  cairn device drain bd5cf62d --yes"
    )]
    Drain {
        /// The start of its UUID, or the serial number of its disk
        device: String,
        /// Do not ask. Needed where there is no terminal to ask on
        #[arg(long, short)]
        yes: bool,
    },
    /// Let a device hold replicas again
    #[command(after_help = "Example:\n  cairn device undrain bd5cf62d")]
    Undrain {
        /// The start of its UUID, or the serial number of its disk
        device: String,
    },
    /// Remove a device that holds nothing. It can't be used again until it is formatted
    #[command(after_help = "Example:\n  cairn device remove bd5cf62d --yes")]
    Remove {
        /// The start of its UUID, or the serial number of its disk
        device: String,
        /// Do not ask. Needed where there is no terminal to ask on
        #[arg(long, short)]
        yes: bool,
    },
    /// Look at a device that no node serves: what it holds, and whether all of it can be read
    Inspect(InspectDevice),
    /// Format a device, or make it blank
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
        DeviceCommand::Remove { device, yes } => remove(global, &named(device)?, *yes),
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
        (None, _) => Failure::new(FailureKind::NotFound, format!("there is no device `{wanted}`")),
        _ => Failure::usage(format!("`{wanted}` fits more than one device")),
    };
    Err(failure.hint("`cairn device list` shows those that exist; with --json it shows their full UUIDs."))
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
            "{name} is being drained ({}): `cairn status` tells how far that is\n",
            count(result.replicas, "replica")
        ),
        false => format!("{name} may hold replicas again, unless its node is drained\n"),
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
    output::show(global.json, &Json(&removed), || format!("removed {name}\n"))
}

fn locate(global: &Global, device: &Device, on: bool) -> Result<(), Failure> {
    show(global, device)?;
    let end = Instant::now() + LOCATE_BOUND;
    let error = call(global, "switch the light of the slot", async |meta| {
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
                return Ok(Some("its node does not answer".to_string()));
            }
            tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
        }
    })?;
    match (error, on) {
        (Some(error), _) => Err(
            Failure::new(FailureKind::Refused, format!("the slot is not lit: {error}"))
                .hint("Find the disk by its serial number, or run `ledctl locate=PATH` on its host."),
        ),
        _ if global.json => Ok(()),
        (None, true) => output::print("\nits slot is lit: --off ends that\n"),
        (None, false) => output::print("\nits node is told to switch the light off\n"),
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
    table.row(["by id", or_dash(&device.by_id)]);
    table.row(["model", or_dash(&device.model)]);
    table.row(["serial", or_dash(&device.serial)]);
    table.row(["medium", or_dash(&device.medium)]);
    table.row(["I/O engine", or_dash(&device.io_engine)]);
    table.row(["weight", &device.weight.to_string()]);
    let measured = device
        .measured_iops
        .map_or("not measured".into(), |iops| format!("measured: {iops}"));
    table.row(["IOPS", &format!("{} ({measured})", device.iops)]);
    table.row([
        "floors",
        &format!("{} of {} IOPS", device.floor_iops, device.floor_iops_max),
    ]);
    table.row([
        "size",
        or_dash(&device.size_bytes.map(|size| ByteSize(size).to_string())),
    ]);
    table.row(["used", &share(device.used_bytes, device.capacity_bytes)]);
    table.row(["index memory", or_dash(&memory)]);
    table.row(["groups", &device.groups.to_string()]);
    table.row(["error", or_dash(&device.error)]);
    output::show(global.json, &Json(device), || table.render())
}

fn table(all: &[Device]) -> String {
    if all.is_empty() {
        return "there is no device: `cairn serve node --help` tells how to start a storage node\n".to_string();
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
