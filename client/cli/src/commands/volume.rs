//! `cairn volume`.
//!
//! A new subcommand is a variant of [`VolumeCommand`] and a function here. CLI.md lists what it prints as JSON.
//!
//! If it asks meta something new, the call goes to `proto/proto/control.proto`, `meta/src/client/mod.rs` and
//! `meta/src/service/control.rs`, and a change of the state to `meta/src/state/command.rs`. `proto/src/control.rs` says
//! how the Rust form of the call is generated.

use std::collections::BTreeMap;

use cairn_api::v1::{self};
use cairn_api::{ClientError, Code, MetaClient};
use cairn_ops::settle::{Obstacle, look_up_settled};
use cairn_ops::volumes::{
    by_id, by_name, by_name_request, create_request, failed, look_up_same, patiently, present, update,
};
use cairn_ops::{Failure, Ops};
use cairn_proto::collections::Map;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::units::ByteSize;
use serde::Serialize;

use super::health::{
    HealthRecord, {self},
};
use super::{ago, block_on, device_id, since, size_if_known, uuid_text};
use crate::args::{
    CreateVolume, Global, GrowVolume, Growth, RekeyVolume, RenameVolume, SetVolume, ShowVolume, SpreadArg,
    VolumeCommand,
};
use crate::context;
use crate::context::command_config;
use crate::limits::LIST_PAGE;
use crate::output::{
    Table, {self},
};

pub(crate) fn run(global: &Global, command: &VolumeCommand) -> Result<(), Failure> {
    let ops = &context::ops(global)?;
    let meta = &ops.meta;
    block_on(async {
        match command {
            VolumeCommand::Create(args) => create(global, meta, args).await,
            VolumeCommand::Adopt(args) => super::recover::adopt(global, meta, args).await,
            VolumeCommand::List => list(global, meta).await,
            VolumeCommand::Show(args) => show(global, meta, args).await,
            VolumeCommand::Grow(args) => grow(global, ops, args).await,
            VolumeCommand::Rename(args) => rename(global, ops, args).await,
            VolumeCommand::Set(args) if args.shared.is_some() => share(global, ops, args).await,
            VolumeCommand::Set(args) => set(global, meta, args).await,
            VolumeCommand::Copy(args) => super::transfer::copy(global, ops, args).await,
            VolumeCommand::Clone(args) => super::clone::clone(global, meta, args).await,
            VolumeCommand::Flatten(args) => super::clone::flatten(global, ops, args).await,
            VolumeCommand::Import(args) => super::transfer::import(global, ops, args).await,
            VolumeCommand::Export(args) => super::transfer::export(global, ops, args).await,
            VolumeCommand::Rekey(args) => rekey(global, meta, args).await,
            VolumeCommand::Delete(args) => super::trash::delete(global, ops, args).await,
        }
    })
}

/// A volume, for programs.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub(super) struct VolumeRecord {
    id: u64,
    name: String,
    tenant: Option<String>,
    size_bytes: u64,
    copies: u32,
    write_quorum: u32,
    allow_single_copy: bool,
    kek: Option<String>,
    groups: u32,
    generation: u32,
    holder: Option<HolderRecord>,
    shared: bool,
    guest: Option<String>,
    created_unix_ms: u64,
    used_bytes: Option<u64>,
    labels: BTreeMap<String, String>,
    description: String,
    public: bool,
    trashed_unix_ms: Option<u64>,
    purge_unix_ms: Option<u64>,
    origin: Option<OriginRecord>,
    importing: bool,
}

/// The snapshot that a clone reads.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
struct OriginRecord {
    volume_id: u64,
    layer: u32,
    /// `VOLUME@NAME`, if it was looked up.
    #[serde(skip)]
    name: Option<String>,
}

/// Who may write a volume.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
struct HolderRecord {
    client_id: String,
    principal: String,
    address: String,
    generation: u32,
    since_unix_ms: u64,
    repair_worker: bool,
}

/// One group with its copies.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
struct GroupRecord {
    index: u32,
    epoch: u64,
    in_sync: Vec<CopyRecord>,
    joining: Vec<CopyRecord>,
    stale: Vec<CopyRecord>,
}

/// One copy of a group.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
struct CopyRecord {
    device: String,
    /// As text: programs that know only floating-point numbers would round it.
    incarnation: String,
    node_id: Option<u64>,
    host: String,
    alive: bool,
    not_known_yet: bool,
}

impl From<v1::Volume> for VolumeRecord {
    fn from(volume: v1::Volume) -> VolumeRecord {
        VolumeRecord {
            id: volume.id,
            name: volume.name,
            tenant: Some(volume.tenant).filter(|tenant| !tenant.is_empty()),
            size_bytes: volume.size_bytes,
            copies: volume.replicas,
            write_quorum: volume.write_quorum,
            allow_single_copy: volume.min_copies_one,
            kek: volume.key.map(|key| key.kek),
            groups: volume.group_count,
            generation: volume.generation,
            holder: volume.holder.map(|holder| HolderRecord {
                client_id: uuid_text(&holder.client_id),
                principal: holder.principal,
                address: holder.address,
                generation: holder.generation,
                since_unix_ms: holder.since_unix_ms,
                repair_worker: holder.repair_worker,
            }),
            shared: volume.shared,
            guest: volume.guest.map(|guest| guest.words),
            created_unix_ms: volume.created_unix_ms,
            used_bytes: volume.used_bytes,
            labels: volume
                .labels
                .into_iter()
                .map(|label| (label.key, label.value))
                .collect(),
            description: volume.description,
            public: volume.public,
            importing: volume.importing,
            trashed_unix_ms: volume.trashed_unix_ms,
            purge_unix_ms: volume.purge_unix_ms,
            origin: volume.origin.map(|origin| OriginRecord {
                volume_id: origin.volume_id,
                layer: origin.layer,
                name: None,
            }),
        }
    }
}

impl VolumeRecord {
    fn size(&self) -> String {
        ByteSize(self.size_bytes).to_string()
    }

    /// Whether it is encrypted, in words.
    pub(super) fn encryption(&self) -> String {
        match &self.kek {
            Some(kek) => format!("encrypted under the key `{kek}`"),
            None => "not encrypted".to_string(),
        }
    }

    fn used_by(&self) -> String {
        // An export serves many guests, so the guest's name tells more.
        let holder = self.holder.as_ref().map(|holder| holder.address.as_str());
        self.guest.as_deref().or(holder).unwrap_or("-").to_string()
    }
}

impl From<SpreadArg> for v1::Spread {
    fn from(spread: SpreadArg) -> v1::Spread {
        match spread {
            SpreadArg::Device => v1::Spread::Device,
            SpreadArg::Host => v1::Spread::Host,
            SpreadArg::Rack => v1::Spread::Rack,
            SpreadArg::Room => v1::Spread::Room,
        }
    }
}

async fn create(global: &Global, meta: &MetaClient, args: &CreateVolume) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Created<'a> {
        #[serde(flatten)]
        volume: &'a VolumeRecord,
        copies_missing: u32,
        created: bool,
    }
    let request = v1::CreateVolumeRequest {
        tenant: args.tenant.clone().unwrap_or_default(),
        write_quorum: args.write_quorum.unwrap_or(0),
        min_copies_one: args.allow_single_copy,
        spread: v1::Spread::from(args.spread).into(),
        kek: args.encrypt.kek(None),
        shared: args.shared,
        ..create_request(&args.name, args.size, args.copies)
    };
    let (answer, is_new) = match meta.create_volume(request.clone()).await {
        Err(error) if error.code == Code::NameTaken && args.if_missing => {
            let volume = Some(look_up_same(meta, &request).await?);
            (
                v1::CreateVolumeResponse {
                    volume,
                    ..Default::default()
                },
                false,
            )
        }
        answer => (
            answer.map_err(|error| failed(meta, format!("create volume `{}`", args.name), &error))?,
            true,
        ),
    };
    let volume = VolumeRecord::from(present(answer.volume)?);
    let created = Created {
        volume: &volume,
        copies_missing: answer.copies_missing,
        created: is_new,
    };
    output::show(global.json, &created, || {
        let missing = match created.copies_missing {
            0 => String::new(),
            count => format!(
                "{count} of {} copies missing, because devices are down: see `cairn status`. The volume can be used, \
                 and gets all copies as soon as there is a place.\n",
                volume.copies
            ),
        };
        let encryption = match volume.kek {
            Some(_) => format!(", {}", volume.encryption()),
            None => String::new(),
        };
        let done = if is_new { "created" } else { "found" };
        format!(
            "{done} volume {} ({}, {} copies{encryption})\n{missing}",
            volume.name,
            volume.size(),
            volume.copies
        )
    })
}

/// All volumes that are served.
pub(crate) async fn all(meta: &MetaClient) -> Result<Vec<v1::Volume>, ClientError> {
    Ok(all_pages(meta).await?.volumes)
}

async fn all_pages(meta: &MetaClient) -> Result<v1::ListVolumesResponse, ClientError> {
    let mut volumes: Vec<v1::Volume> = Vec::new();
    loop {
        let after = volumes.last().map(|volume| volume.name.clone()).unwrap_or_default();
        let request = v1::ListVolumesRequest {
            after,
            limit: LIST_PAGE,
        };
        let page = meta.list_volumes(request).await?;
        let more = page.more && !page.volumes.is_empty();
        volumes.extend(page.volumes);
        if !more {
            return Ok(v1::ListVolumesResponse { volumes, ..page });
        }
    }
}

async fn list(global: &Global, meta: &MetaClient) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Listing {
        volumes: Vec<VolumeRecord>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        not_served: Vec<u64>,
    }
    let v1::ListVolumesResponse {
        volumes, not_served, ..
    } = all_pages(meta)
        .await
        .map_err(|error| failed(meta, "list volumes".into(), &error))?;
    let listing = Listing {
        volumes: volumes.into_iter().map(VolumeRecord::from).collect(),
        not_served: not_served.iter().map(|volume| volume.id).collect(),
    };
    let waits = |volume: &v1::RecoveredVolume| {
        format!(
            "{} (id {}) is not served: see `cairn meta recover status`\n",
            volume.name, volume.id
        )
    };
    output::show(global.json, &listing, || {
        match String::from_iter(not_served.iter().map(waits)) {
            waiting if listing.volumes.is_empty() && !waiting.is_empty() => waiting,
            waiting => table(&listing.volumes) + &waiting,
        }
    })
}

fn table(volumes: &[VolumeRecord]) -> String {
    if volumes.is_empty() {
        return "there is no volume: `cairn volume create NAME SIZE` makes one\n".to_string();
    }
    let mut table = Table::new(&["NAME", "SIZE", "DATA", "COPIES", "KEY", "USED BY"]).right(&[1, 2, 3]);
    for volume in volumes {
        table.row([
            volume.name.clone(),
            volume.size(),
            size_if_known(volume.used_bytes),
            volume.copies.to_string(),
            volume.kek.as_deref().unwrap_or("-").to_string(),
            volume.used_by(),
        ]);
    }
    table.render()
}

async fn show(global: &Global, meta: &MetaClient, args: &ShowVolume) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Shown {
        #[serde(flatten)]
        volume: VolumeRecord,
        group_list: Vec<GroupRecord>,
        health: Option<HealthRecord>,
    }
    let request = v1::GetGroupsRequest {
        volume: by_name(&args.name),
        health: true,
        ..Default::default()
    };
    let answer = match meta.get_groups(request).await {
        // A provisioner sees the volume, but not the devices.
        Err(error) if error.code == Code::Denied => {
            let answer = meta.get_volume(by_name_request(&args.name)).await;
            answer.map(|answer| v1::GetGroupsResponse {
                volume: answer.volume,
                ..Default::default()
            })
        }
        answer => answer,
    };
    let answer = answer.map_err(|error| failed(meta, format!("show volume `{}`", args.name), &error))?;
    let mut shown = Shown {
        volume: present(answer.volume)?.into(),
        group_list: groups(&answer.groups, &answer.devices),
        health: answer.health.map(HealthRecord::from),
    };
    if let Some(origin) = &mut shown.volume.origin {
        // The caller may not be allowed to see the origin's volume.
        let all = meta.all_snapshots(by_id(origin.volume_id)).await.unwrap_or_default();
        origin.name = all
            .iter()
            .find(|snapshot| snapshot.layer == origin.layer)
            .map(super::snapshot::name);
    }
    output::show(global.json, &shown, || {
        describe(&shown.volume, &shown.group_list, shown.health.as_ref())
    })
}

fn groups(groups: &[v1::GroupConfig], devices: &[v1::Device]) -> Vec<GroupRecord> {
    let known: Map<DeviceId, &v1::Device> = devices.iter().map(|d| (device_id(d.id.as_ref()), d)).collect();
    let copies = |ids: &[v1::DeviceId]| {
        let copy = |id: &v1::DeviceId| {
            let id = device_id(Some(id));
            let device = known.get(&id);
            CopyRecord {
                device: id.uuid.to_string(),
                incarnation: id.incarnation.to_string(),
                node_id: device.map(|device| device.node_id),
                host: device
                    .and_then(|device| device.domain.clone())
                    .map(|domain| domain.host)
                    .unwrap_or_default(),
                alive: device.is_some_and(|device| device.seems_alive),
                not_known_yet: device.is_some_and(|device| device.not_known_yet),
            }
        };
        ids.iter().map(copy).collect()
    };
    let group = |group: &v1::GroupConfig| GroupRecord {
        index: group.index,
        epoch: group.epoch,
        in_sync: copies(&group.in_sync),
        joining: copies(&group.joining),
        stale: copies(&group.stale),
    };
    groups.iter().map(group).collect()
}

fn facts(volume: &VolumeRecord) -> Table {
    let mut table = Table::pairs();
    table.row(["name", volume.name.as_str()]);
    table.row(["id".to_string(), VolumeId(volume.id).to_string()]);
    if let Some(tenant) = &volume.tenant {
        table.row(["tenant", tenant]);
    }
    if !volume.description.is_empty() {
        table.row(["about", &volume.description]);
    }
    for (key, value) in &volume.labels {
        table.row(["label", &format!("{key}={value}")]);
    }
    if let Some(origin) = &volume.origin {
        let unnamed = format!("a snapshot of the volume with id {}", origin.volume_id);
        table.row(["origin", origin.name.as_ref().unwrap_or(&unnamed)]);
    }
    if volume.importing {
        table.row(["import", "under way, or being undone: guests wait"]);
    }
    if volume.public {
        table.row(["public", "all tenants may read and clone its snapshots"]);
    }
    table.row(["size", &volume.size()]);
    if let Some(bytes) = volume.used_bytes {
        table.row([
            "takes",
            &format!("{} in each copy, with its snapshots", ByteSize(bytes)),
        ]);
    }
    table.row(["data", &volume.encryption()]);
    let single = if volume.allow_single_copy {
        ", goes on with one"
    } else {
        ""
    };
    table.row([
        "copies".to_string(),
        format!("{}, {} acknowledge a write{single}", volume.copies, volume.write_quorum),
    ]);
    table.row([
        "created".to_string(),
        format!("{} ago", ago(since(volume.created_unix_ms))),
    ]);
    match &volume.holder {
        Some(holder) => table.row([
            "used by".to_string(),
            format!("{} for {}", holder.address, ago(since(holder.since_unix_ms))),
        ]),
        None => table.row(["used by", "nobody"]),
    }
    match &volume.guest {
        Some(guest) if volume.holder.is_none() => table.row(["guest", &format!("{guest}, which may come back")]),
        Some(guest) => table.row(["guest", guest]),
        None if volume.shared => table.row(["guest", "shared: all guests of one export may write"]),
        None => {}
    }
    table
}

fn describe(volume: &VolumeRecord, groups: &[GroupRecord], health: Option<&HealthRecord>) -> String {
    let mut table = facts(volume);
    if let Some(health) = health {
        table.row(["health".to_string(), health::words(health)]);
    }
    let mut text = table.render();
    if groups.is_empty() {
        return text;
    }
    let mut table = Table::new(&["GROUP", "IN SYNC", "JOINING", "STALE"]);
    let names = |index: u32, copies: &[CopyRecord]| {
        let name = |copy: &CopyRecord| {
            let host = if copy.host.is_empty() {
                &copy.device[..8]
            } else {
                &copy.host
            };
            let mut repairs = health.iter().flat_map(|health| &health.repairs);
            let lacks =
                repairs.any(|repair| repair.group == index && repair.device == copy.device && repair.lacking_bytes > 0);
            let remark = match copy.alive {
                _ if copy.not_known_yet => " (not known yet)",
                false => " (down)",
                true if lacks => " (lacks blocks)",
                true => "",
            };
            format!("{host}{remark}")
        };
        let mut names: Vec<String> = copies.iter().map(name).collect();
        names.sort();
        if names.is_empty() {
            "-".to_string()
        } else {
            names.join(", ")
        }
    };
    for group in groups {
        let mut known = health.iter().flat_map(|health| &health.groups);
        let remark = match known.any(|known| known.index == group.index && known.compared_percent.is_some()) {
            true => "not compared yet: ",
            false => "",
        };
        table.row([
            group.index.to_string(),
            format!("{remark}{}", names(group.index, &group.in_sync)),
            names(group.index, &group.joining),
            names(group.index, &group.stale),
        ]);
    }
    text.push('\n');
    text.push_str(&table.render());
    let repairs = health.map(|health| health::table(std::iter::once(health), usize::MAX));
    if let Some(repairs) = repairs.filter(|repairs| !repairs.is_empty()) {
        text.push_str("\nrepairs:\n");
        text.push_str(&repairs);
    }
    text
}

async fn grow(global: &Global, ops: &Ops, args: &GrowVolume) -> Result<(), Failure> {
    let meta = &ops.meta;
    let before = look_up_settled(ops, "grow", &args.name, Obstacle::Import).await?;
    // Meta gets the new size in both cases, so a request that is sent twice adds once.
    let size_bytes = match args.size {
        Growth::To(size) => size.0,
        Growth::By(more) => before.size_bytes.saturating_add(more.0),
    };
    let volume = by_id(before.id);
    let answer = meta.grow_volume(v1::GrowVolumeRequest { volume, size_bytes }).await;
    let answer = answer.map_err(|error| failed(meta, format!("grow volume `{}`", args.name), &error))?;
    let volume = VolumeRecord::from(present(answer.volume)?);
    output::show(global.json, &volume, || {
        format!("volume {} has {} now\n", volume.name, volume.size())
    })
}

async fn rename(global: &Global, ops: &Ops, args: &RenameVolume) -> Result<(), Failure> {
    let meta = &ops.meta;
    let (name, volume) = (
        &args.name,
        look_up_settled(ops, "rename", &args.name, Obstacle::Holder.unless(args.force)).await?,
    );
    let request = v1::UpdateVolumeRequest {
        volume: by_id(volume.id),
        name: Some(args.new_name.clone()),
        force: args.force,
        ..Default::default()
    };
    let volume = VolumeRecord::from(update(meta, name, request).await?);
    output::show(global.json, &volume, || {
        format!("renamed volume {name} to {}\n", volume.name)
    })
}

async fn set(global: &Global, meta: &MetaClient, args: &SetVolume) -> Result<(), Failure> {
    let request = v1::UpdateVolumeRequest {
        volume: by_name(&args.name),
        public: args.public,
        description: args.description.clone(),
        set_labels: args.labels.clone(),
        remove_labels: args.remove_labels.clone(),
        ..Default::default()
    };
    let volume = VolumeRecord::from(update(meta, &args.name, request).await?);
    output::show(global.json, &volume, || facts(&volume).render())
}

async fn share(global: &Global, ops: &Ops, args: &SetVolume) -> Result<(), Failure> {
    let meta = &ops.meta;
    let before = look_up_settled(ops, "change", &args.name, Obstacle::Holder.unless(args.force)).await?;
    let request = v1::SetVolumeRequest {
        volume: by_id(before.id),
        shared: args.shared,
        force: args.force,
    };
    let answer = patiently(async || meta.set_volume(request.clone()).await).await;
    let answer = answer.map_err(|error| failed(meta, format!("change volume `{}`", args.name), &error))?;
    let volume = VolumeRecord::from(present(answer.volume)?);
    let now = if volume.shared { "shared" } else { "for one guest" };
    let outcome = match before.guest.filter(|_| args.force && volume.guest.is_none()) {
        // The guest may have said goodbye meanwhile. Only meta's event tells whether it has lost the disk.
        Some(former) => format!("now; {} no longer has the disk", former.words),
        None if before.shared == volume.shared => "already: nothing has changed".to_string(),
        None => "now".to_string(),
    };
    output::show(global.json, &volume, || {
        format!("volume {} is {now} {outcome}\n", volume.name)
    })
}

async fn rekey(global: &Global, meta: &MetaClient, args: &RekeyVolume) -> Result<(), Failure> {
    let keys = command_config(global)?.keks();
    let failed = |error| failed(meta, format!("rekey volume `{}`", args.name), &error);
    let before = present(
        meta.get_volume(by_name_request(&args.name))
            .await
            .map_err(failed)?
            .volume,
    )?;
    let volume = keys.rekey(meta, VolumeId(before.id), &args.kek).await;
    let volume = VolumeRecord::from(volume.map_err(failed)?);
    output::show(global.json, &volume, || {
        let mut text = format!("volume {} is {} now\n", volume.name, volume.encryption());
        if let Some(old) = before.key.map(|key| key.kek).filter(|old| *old != args.kek) {
            text += &format!("Keep the key `{old}` until a backup of the metadata has this change.\n");
        }
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, holder: Option<&str>) -> VolumeRecord {
        v1::Volume {
            id: 7,
            name: name.to_string(),
            size_bytes: 10 << 30,
            group_count: 1,
            replicas: 3,
            write_quorum: 2,
            generation: 4,
            holder: holder.map(|address| v1::Holder {
                principal: String::new(),
                client_id: vec![0xab; 16],
                address: address.to_string(),
                generation: 4,
                repair_worker: false,
                since_unix_ms: 1,
                ..Default::default()
            }),
            created_unix_ms: 1,
            ..v1::Volume::default()
        }
        .into()
    }

    #[test]
    fn volumes_are_a_table_for_people() {
        assert_eq!(
            table(&[volume("demo", None), volume("a", Some("export on host-1"))]),
            "NAME    SIZE  DATA  COPIES  KEY  USED BY\n\
             demo  10 GiB     ?       3  -    -\n\
             a     10 GiB     ?       3  -    export on host-1\n"
        );
        assert!(table(&[]).contains("cairn volume create"));
        let mut with_guest = volume("a", Some("export on host-1"));
        with_guest.guest = Some("qemu on host-1".to_string());
        assert_eq!(with_guest.used_by(), "qemu on host-1");
    }

    #[test]
    fn volumes_have_stable_keys_for_programs() {
        let json = serde_json::to_string(&volume("demo", Some("here"))).unwrap();
        assert_eq!(
            json,
            "{\"id\":7,\"name\":\"demo\",\"tenant\":null,\"size_bytes\":10737418240,\"copies\":3,\"write_quorum\":2,\
             \"allow_single_copy\":false,\"kek\":null,\"groups\":1,\"generation\":4,\"holder\":{\
             \"client_id\":\"abababab-abab-abab-abab-abababababab\",\"principal\":\"\",\"address\":\"here\",\"generation\":4,\
             \"since_unix_ms\":1,\"repair_worker\":false},\"shared\":false,\"guest\":null,\"created_unix_ms\":1,\
             \"used_bytes\":null,\"labels\":{},\"description\":\"\",\"public\":false,\"trashed_unix_ms\":null,\
             \"purge_unix_ms\":null,\"origin\":null,\"importing\":false}"
        );
    }

    #[test]
    fn groups_show_where_their_copies_are_and_which_are_down() {
        let id = |n: u8| v1::DeviceId {
            uuid: vec![n; 16],
            incarnation: 1,
        };
        let device = |n: u8, alive| v1::Device {
            id: Some(id(n)),
            node_id: u64::from(n),
            domain: Some(v1::FailureDomain {
                host: format!("node-{n}"),
                ..v1::FailureDomain::default()
            }),
            seems_alive: alive,
            ..v1::Device::default()
        };
        let config = v1::GroupConfig {
            index: 0,
            epoch: 1,
            in_sync: vec![id(1), id(2), id(9)],
            ..v1::GroupConfig::default()
        };
        let groups = groups(&[config], &[device(1, true), device(2, false)]);
        let text = describe(&volume("demo", None), &groups, None);
        assert!(text.contains("copies   3, 2 acknowledge a write\n"), "{text}");
        assert!(text.contains("used by  nobody\n"), "{text}");
        assert!(
            text.ends_with(
                "GROUP  IN SYNC                                 JOINING  STALE\n\
                 0      09090909 (down), node-1, node-2 (down)  -        -\n"
            ),
            "{text}"
        );
        let mut health = HealthRecord::from(health::tests::health());
        let text = describe(&volume("demo", None), &groups, Some(&health));
        assert!(
            text.contains("health   2 groups with fewer copies than they should have\n"),
            "{text}"
        );
        assert!(text.contains("\nrepairs:\nVOLUME"), "{text}");
        health.groups[0].compared_percent = Some(40);
        let text = describe(&volume("demo", None), &groups, Some(&health));
        assert!(text.contains("\n0      not compared yet: 09090909"), "{text}");
    }
}
