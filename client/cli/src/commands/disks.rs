//! `cairn device`: devices as the cluster knows them. The module `device` works on a disk of this machine.

use std::time::Instant;

use cairn_api::v1;
use cairn_ops::{Failure, Kind};
use cairn_proto::units::ByteSize;
use serde::Serialize;
use serde_json::json;

use super::node::{
    DeviceRecord, MemoryRecord, {self},
};
use super::{call, call_confirmed, explain, percent};
use crate::args::{DeviceCommand, Global};
use crate::limits::{ASK_INTERVAL, LOCATE_BOUND};
use crate::output::{
    Table, count, {self},
};

/// A device with its node.
#[derive(Serialize, Debug)]
struct Listed {
    node: String,
    node_id: u64,
    place: String,
    #[serde(flatten)]
    device: DeviceRecord,
}

/// The disk behind a device. `None` is unknown.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub(super) struct HardwareRecord {
    pub(super) path: Option<String>,
    by_id: Option<String>,
    model: Option<String>,
    pub(super) serial: Option<String>,
    medium: Option<String>,
    size_bytes: Option<u64>,
}

impl From<v1::Hardware> for HardwareRecord {
    fn from(disk: v1::Hardware) -> HardwareRecord {
        let known = |text: String| Some(text).filter(|text| !text.is_empty());
        HardwareRecord {
            path: known(disk.path),
            by_id: known(disk.by_id),
            model: known(disk.model),
            serial: known(disk.serial),
            medium: known(disk.medium),
            size_bytes: Some(disk.size_bytes).filter(|size| *size > 0),
        }
    }
}

pub(crate) fn run(global: &Global, command: &DeviceCommand) -> Result<(), Failure> {
    let mut all = Vec::new();
    for node in node::listing(global)?.nodes {
        let listed = |device| Listed {
            node: node.name.clone(),
            node_id: node.id,
            place: node.place(),
            device,
        };
        all.extend(node.devices.iter().cloned().map(listed));
    }
    match command {
        DeviceCommand::List => output::show(global.json, &json!({ "devices": all }), || table(&all)),
        DeviceCommand::Show { device } => find(&all, device)?.show(global),
        DeviceCommand::Locate { device, off } => find(&all, device)?.locate(global, !off),
        DeviceCommand::Drain { device, yes } => {
            let found = find(&all, device)?;
            found.preview(global)?;
            found.drain(global, true, *yes)
        }
        DeviceCommand::Undrain { device } => find(&all, device)?.drain(global, false, true),
        DeviceCommand::Remove { device, yes } => {
            let found = find(&all, device)?;
            found.preview(global)?;
            found.remove(global, *yes)
        }
    }
}

/// The newest format of the one device that is meant.
fn find<'a>(all: &'a [Listed], wanted: &str) -> Result<&'a Listed, Failure> {
    let is_meant =
        |device: &DeviceRecord| device.uuid.starts_with(wanted) || device.hardware.serial.as_deref() == Some(wanted);
    let mut found = all
        .iter()
        .filter(|listed| !wanted.is_empty() && listed.device.state != "replaced" && is_meant(&listed.device));
    let failure = match (found.next(), found.next()) {
        (Some(only), None) => return Ok(only),
        (None, _) => Failure::new(Kind::NotFound, format!("there is no device `{wanted}`")),
        _ => Failure::usage(format!("`{wanted}` fits more than one device")),
    };
    Err(failure.hint("`cairn device list` shows those that exist; with --json it shows their whole UUIDs."))
}

impl Listed {
    fn id(&self) -> Option<v1::DeviceId> {
        Some(self.device.id.clone())
    }

    fn words(&self) -> String {
        format!("device {:.8} of node {}", self.device.uuid, self.node)
    }

    fn preview(&self, global: &Global) -> Result<(), Failure> {
        explain::preview(
            global,
            v1::ExplainStopRequest {
                device: self.id(),
                ..Default::default()
            },
        )
    }

    fn question(&self, verb: &str) -> String {
        format!("{verb} {} ({})?", self.words(), or_dash(&self.device.hardware.path))
    }

    fn drain(&self, global: &Global, drain: bool, yes: bool) -> Result<(), Failure> {
        let (words, request) = (
            self.words(),
            v1::DrainDeviceRequest {
                device: self.id(),
                drain,
            },
        );
        let doing = format!("{} {words}", if drain { "drain" } else { "undrain" });
        let copies = call_confirmed(global, &doing, (&self.question("Empty"), yes), async |meta| {
            meta.drain_device(request.clone()).await
        })?
        .copies;
        let asked = json!({ "device": self.device.uuid, "draining": drain, "copies": copies });
        output::show(global.json, &asked, || match drain {
            true => format!(
                "{words} is being emptied (copies of {}): `cairn status` tells how far that is\n",
                count(copies, "group")
            ),
            false => format!("{words} may hold copies again, unless its node is drained\n"),
        })
    }

    fn remove(&self, global: &Global, yes: bool) -> Result<(), Failure> {
        let (words, request) = (self.words(), v1::RemoveDeviceRequest { device: self.id() });
        call_confirmed(
            global,
            &format!("remove {words}"),
            (&self.question("Remove"), yes),
            async |meta| meta.remove_device(request.clone()).await,
        )?;
        output::show(global.json, &json!({ "device": self.device.uuid }), || {
            format!("removed {words}\n")
        })
    }

    fn locate(&self, global: &Global, on: bool) -> Result<(), Failure> {
        self.show(global)?;
        let end = Instant::now() + LOCATE_BOUND;
        let light = call(global, "switch the light of the slot", async |meta| {
            loop {
                let light = meta
                    .locate_device(v1::LocateDeviceRequest { device: self.id(), on })
                    .await?
                    .light;
                if !on || light.is_some() || Instant::now() >= end {
                    return Ok(light);
                }
                tokio::time::sleep(ASK_INTERVAL).await;
            }
        })?;
        let trouble = light.map_or("its node does not answer".to_string(), |light| light.trouble);
        if on && !trouble.is_empty() {
            let failure = Failure::new(Kind::Refused, format!("the slot is not lit: {trouble}"));
            return Err(failure.hint("Find the disk by its serial number, or run `ledctl locate=PATH` on its host."));
        }
        match (global.json, on) {
            (true, _) => Ok(()),
            (false, true) => output::print("\nits slot is lit: --off ends that\n"),
            (false, false) => output::print("\nits node is told to switch the light off\n"),
        }
    }

    fn show(&self, global: &Global) -> Result<(), Failure> {
        let (device, disk) = (&self.device, &self.device.hardware);
        let mut table = Table::pairs();
        table.row(["device", &device.uuid]);
        table.row(["state", &device.state_words()]);
        table.row(["node", &self.node]);
        table.row(["place", &self.place]);
        table.row(["path", or_dash(&disk.path)]);
        table.row(["by id", or_dash(&disk.by_id)]);
        table.row(["model", or_dash(&disk.model)]);
        table.row(["serial", or_dash(&disk.serial)]);
        table.row(["medium", or_dash(&disk.medium)]);
        table.row(["size", or_dash(&disk.size_bytes.map(|size| ByteSize(size).to_string()))]);
        table.row([
            "used",
            &format!("{} of {}", ByteSize(device.used_bytes), ByteSize(device.capacity_bytes)),
        ]);
        table.row([
            "index memory",
            or_dash(&device.memory.as_ref().map(MemoryRecord::message)),
        ]);
        table.row(["groups", &device.groups.to_string()]);
        table.row(["trouble", or_dash(&device.trouble)]);
        output::show(global.json, self, || table.render())
    }
}

fn table(all: &[Listed]) -> String {
    if all.is_empty() {
        return "there is no device: `cairn node --help` tells how to start a storage node\n".to_string();
    }
    let headings = [
        "DEVICE", "NODE", "STATE", "SIZE", "USED", "GROUPS", "MEDIUM", "MODEL", "SERIAL", "PATH",
    ];
    let mut table = Table::new(&headings).right(&[3, 4, 5]);
    for Listed { node, device, .. } in all {
        table.row([
            format!("{:.8}", device.uuid).as_str(),
            node,
            &device.state_words(),
            &ByteSize(device.capacity_bytes).to_string(),
            &percent(device.used_bytes, device.capacity_bytes),
            &device.groups.to_string(),
            or_dash(&device.hardware.medium),
            or_dash(&device.hardware.model),
            or_dash(&device.hardware.serial),
            or_dash(&device.hardware.path),
        ]);
    }
    table.render()
}

pub(super) fn or_dash(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or("-")
}
