//! `cairn volume`: argument definitions and dispatch for all volume subcommands. Implements create, list, show, resize,
//! rename, set, clone, flatten, compact and rekey.

use std::str::FromStr;

use cairn_api::ClientError;
use cairn_api::admin::*;
use cairn_api::{Code, Json, MetaClient};
use cairn_ops::settle::{Obstacle, look_up_settled};
use cairn_ops::snapshots::{self, SnapshotName};
use cairn_ops::volumes::{DEFAULT_KEK, create_request, failed, look_up_same, new_name, update, with_profile};
use cairn_ops::{Failure, Ops, clones};
use cairn_proto::identity::Serial;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::REPLICAS_MAX;
use cairn_proto::units::ByteSize;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;

use super::balance::print_coverage;
use super::evict::{self, EvictVolume};
use super::limit::{self, LimitVolume};
use super::nvme::{self, allow, deny};
use super::recover::{self, AdoptVolume};
use super::transfer::{self, CopyVolume, ExportVolume, ImportVolume};
use super::trash::{self, DeleteVolume};
use super::{ago, announce, block_on, health, label, owner, since, size_if_known};
use crate::args::Global;
use crate::context;
use crate::output::{self, Table, count};

#[derive(Subcommand, Debug)]
pub(crate) enum VolumeCommand {
    /// Create a volume
    Create(CreateVolume),
    /// List volumes
    #[command(
        visible_alias = "ls",
        after_help = "\
DATA is the data in one replica, including snapshots. STORED is the space that it takes after compression. Both are
updated with a delay.

Example:
  cairn volume list --json
  cairn volume list --prefix vm- --sort used --limit 10"
    )]
    List(ListVolumes),
    /// Show details of a volume and the placement of its replicas
    Show(ShowVolume),
    /// Increase the size of a volume
    Resize(ResizeVolume),
    /// Rename a volume
    Rename(RenameVolume),
    /// Change the labels, description or settings of a volume
    Set(SetVolume),
    /// Set a volume's IOPS and bandwidth limits, reserved IOPS or I/O weight
    Limit(LimitVolume),
    /// Copy a volume or snapshot to a new volume
    Copy(CopyVolume),
    /// Create a copy-on-write clone of a snapshot
    Clone(CloneVolume),
    /// Make a clone independent of its origin snapshot
    Flatten(FlattenVolume),
    /// Compress all data of a volume now, without waiting until it is cold
    Compact(CompactVolume),
    /// Import an image file as a new volume
    Import(ImportVolume),
    /// Export a snapshot or volume to an image file
    Export(ExportVolume),
    /// Switch an encrypted volume to a different key-encryption key
    Rekey(RekeyVolume),
    /// Allow a host to use a volume over NVMe/TCP
    Allow(allow::AllowHost),
    /// Revoke the access of an NVMe host to a volume, and wait until it is fenced
    Deny(deny::DenyHost),
    /// Forcibly detach a volume from its guest, so that it can be attached elsewhere
    Evict(EvictVolume),
    /// Move a volume and its snapshots to the trash
    #[command(visible_alias = "rm")]
    Delete(DeleteVolume),
    /// Bring online a volume that a metadata recovery left offline, or accept the loss of its settings or data
    Adopt(AdoptVolume),
}

#[derive(Args, Debug)]
pub(crate) struct ListVolumes {
    /// List only volumes whose names start with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// List only volumes whose names sort after this name, for pagination
    #[arg(long, value_name = "NAME")]
    after: Option<String>,
    /// Maximum number of volumes to list
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Sort by name, or by used space (largest first)
    #[arg(long, value_name = "ORDER", default_value = "name")]
    sort: Order,
}

#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Order {
    Name,
    Used,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume create demo 10GiB\n  cairn volume create scratch 512M --replicas 1")]
pub(crate) struct CreateVolume {
    /// Volume name: up to 128 letters, digits, `-`, `_` and `.`. For a tenant's volume, use TENANT/NAME
    pub(crate) name: String,
    /// Volume size, such as 512M, 10Gi or 1.5TiB (units are powers of 1024; must be a multiple of 512 bytes)
    pub(crate) size: ByteSize,
    /// Tenant that owns the volume; cannot be changed later [default: the credential's tenant if it has exactly one,
    /// otherwise none]
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// Number of replicas
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) replicas: u32,
    /// Number of replicas that must persist a write before it is acknowledged; by default a majority
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) write_quorum: Option<u32>,
    /// Keep accepting writes when only one replica is left, instead of blocking; data written then has no redundancy
    #[arg(long)]
    pub(crate) allow_single_replica: bool,
    /// Handling of writes when devices are full; auto by default
    #[arg(long, value_enum)]
    pub(crate) on_full: Option<OnFullArg>,
    /// Whether devices compress cold data; auto by default
    #[arg(long, value_enum)]
    pub(crate) compression: Option<CompressionArg>,
    #[command(flatten)]
    pub(crate) encrypt: EncryptArgs,
    /// Failure domain across which replicas are spread
    #[arg(long, value_enum, default_value_t = DomainArg::Host)]
    pub(crate) failure_domain: DomainArg,
    /// Placement profile of the new volume
    #[arg(long, value_name = "NAME", conflicts_with_all = ["replicas", "write_quorum", "failure_domain"])]
    pub(crate) profile: Option<String>,
    /// Proceed even if the provisioned space would exceed the ratio in the `overcommit` setting
    #[arg(long)]
    pub(crate) force: bool,
    /// Allow concurrent writes from all guests of one export process; only for cluster file systems
    #[arg(long)]
    pub(crate) shared: bool,
    /// Size of each group (the unit of a volume that is placed on devices), a multiple of 64MiB [default: about 3 % of
    /// a device]
    #[arg(long, value_name = "SIZE")]
    pub(crate) group_size: Option<ByteSize>,
    /// Serial number that guests see, up to 20 ASCII characters [default: random]
    #[arg(long, value_name = "TEXT")]
    pub(crate) serial: Option<Serial>,
    /// Succeed if an identical volume already exists
    #[arg(long)]
    pub(crate) if_missing: bool,
}

/// The failure domain across which replicas are spread.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DomainArg {
    /// Each replica on a different device, possibly on the same host; for testing
    Device,
    /// Each replica on a different host
    Host,
    /// Each replica in a different rack
    Rack,
    /// Each replica in a different room
    Room,
}

/// Handling of writes when devices are full.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnFullArg {
    /// Follow the profile; by default, block over vhost-user, NVMe and block devices, and fail with ENOSPC over NBD
    Auto = OnFull::Auto as isize,
    /// Fail the write, unless moving replicas can make room
    Error = OnFull::Error as isize,
    /// Block the write until there is room
    Wait = OnFull::Wait as isize,
}

/// Whether devices compress cold data.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CompressionArg {
    /// Compress, unless the volume is encrypted
    On,
    /// Compress no more data
    Off,
    /// On, unless the volume's profile has it off
    Auto,
}

impl From<CompressionArg> for Compression {
    fn from(value: CompressionArg) -> Compression {
        match value {
            CompressionArg::On => Compression::On,
            CompressionArg::Off => Compression::Off,
            CompressionArg::Auto => Compression::Auto,
        }
    }
}

impl From<CompressionArg> for i32 {
    fn from(value: CompressionArg) -> i32 {
        Compression::from(value).into()
    }
}

/// Whether a new volume is encrypted.
#[derive(Args, Debug)]
pub(crate) struct EncryptArgs {
    /// Encrypt the new volume. Storage nodes and metadata servers never receive its key
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// Name of the key-encryption key, which exports need to open the volume; `default` if omitted
    #[arg(long, value_name = "NAME", requires = "encrypt")]
    pub(crate) kek: Option<String>,
}

impl EncryptArgs {
    /// Returns the name of the key-encryption key for a new volume, or `None` for no encryption. `inherited` is the
    /// source volume's key when copying, used unless `--kek` is given.
    pub(crate) fn kek(&self, inherited: Option<String>) -> Option<String> {
        let default = self.encrypt.then(|| DEFAULT_KEK.to_string());
        self.kek.clone().or(inherited).or(default)
    }
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume show demo")]
pub(crate) struct ShowVolume {
    /// Volume name
    pub(crate) name: String,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume resize demo 20GiB\n  cairn volume resize demo +5GiB")]
pub(crate) struct ResizeVolume {
    /// Volume name
    pub(crate) name: String,
    /// New size, such as 20GiB, or an increment, such as +5GiB; volumes cannot be shrunk
    pub(crate) size: Growth,
    /// Proceed even if the provisioned space would exceed the ratio in the `overcommit` setting
    #[arg(long)]
    pub(crate) force: bool,
}

/// Size argument of `cairn volume resize`: an absolute size, or an increment written with a leading `+`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Growth {
    To(ByteSize),
    By(ByteSize),
}

impl FromStr for Growth {
    type Err = <ByteSize as FromStr>::Err;

    fn from_str(text: &str) -> Result<Growth, Self::Err> {
        match text.trim_start().starts_with('+') {
            true => text.parse().map(Growth::By),
            false => text.parse().map(Growth::To),
        }
    }
}

#[derive(Args, Debug)]
#[command(after_help = "\
With --force, open connections keep working. However, a guest that reconnects requests the old name, and would write
to any volume that has that name by then. Do not reuse the old name until the guest has stopped.

Example:
  cairn volume rename demo web-1")]
pub(crate) struct RenameVolume {
    /// Volume name
    pub(crate) name: String,
    /// New volume name
    pub(crate) new_name: String,
    /// Rename the volume even if it is in use
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
#[command(after_help = "\
Example:
  cairn volume set demo --label tier=gold --description 'root disk of web-1'
  cairn volume set demo --replicas 3
  cairn volume set demo --shared=false")]
#[command(group = clap::ArgGroup::new("forcible").args(["shared", "replicas", "profile", "serial"]).multiple(true))]
pub(crate) struct SetVolume {
    /// Current volume name
    pub(crate) name: String,
    /// Add or replace a label; may be repeated
    #[arg(long = "label", group = "change", value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long = "remove-label", group = "change", value_name = "KEY")]
    pub(crate) remove_labels: Vec<String>,
    /// Serial number that guests see, up to 20 ASCII characters. A volume that is in use needs --force
    #[arg(long, group = "change", value_name = "TEXT")]
    pub(crate) serial: Option<Serial>,
    /// One-line description of the volume
    #[arg(long, group = "change", value_name = "TEXT")]
    pub(crate) description: Option<String>,
    /// Assign this placement profile; replicas are added, removed and moved in the background
    #[arg(long, group = "change", value_name = "NAME", conflicts_with_all = ["replicas", "write_quorum"])]
    pub(crate) profile: Option<String>,
    /// Remove the volume from its placement profile; it keeps its current medium and failure domain
    #[arg(long, group = "change", conflicts_with = "profile")]
    pub(crate) no_profile: bool,
    /// Handling of writes when devices are full; applies to a running guest within seconds
    #[arg(long, group = "change", value_enum)]
    pub(crate) on_full: Option<OnFullArg>,
    /// Allow concurrent writes from all guests of one export process; only for cluster file systems. The volume must
    /// not be in use when this is changed
    #[arg(long, group = "change", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) shared: Option<bool>,
    /// Let a guest that connects over TCP take the volume from a running guest, which then gets I/O errors. Needed
    /// during a live migration over TCP
    #[arg(long, group = "change", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) tcp_takeover: Option<bool>,
    /// Let a guest that connects over TCP without an ID write. It can't be fenced, so it may write again after another
    /// guest has had the volume
    #[arg(long, group = "change", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) tcp_without_id: Option<bool>,
    /// Whether devices compress cold data; turning it off expands nothing
    #[arg(long, value_enum, group = "change")]
    pub(crate) compression: Option<CompressionArg>,
    /// Change the number of replicas, in the background and while the guest runs
    #[arg(long, group = "change", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) replicas: Option<u32>,
    /// Change the number of replicas that must persist a write before it is acknowledged [default with --replicas: a
    /// majority]
    #[arg(long, group = "change", value_name = "N")]
    pub(crate) write_quorum: Option<u32>,
    /// With --shared: proceed even if the volume is still attached to a guest that did not disconnect cleanly. With
    /// --replicas or --profile: exceed the overcommit limit if necessary. With --serial: change it although the volume is in use
    #[arg(long, requires = "forcible")]
    pub(crate) force: bool,
    /// Do not ask if the change ends a schedule of the volume, leaves its clones with fewer replicas, or lets a
    /// schedule delete existing snapshots or backups
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "\
A clone reads unmodified blocks from its origin snapshot. `cairn volume flatten` removes this dependency.

Example:
  cairn volume clone golden@v3 vm7 --size 40GiB")]
pub(crate) struct CloneVolume {
    /// Snapshot to clone; create one with `cairn snapshot create`
    #[arg(value_name = "VOLUME@SNAPSHOT")]
    pub(crate) source: SnapshotName,
    /// Name of the new volume
    pub(crate) name: String,
    /// Size of the clone, if it should be larger than the snapshot
    #[arg(long)]
    pub(crate) size: Option<ByteSize>,
    /// Tenant that owns the clone; cannot be changed later
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// Number of replicas [default: same as the source]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) replicas: Option<u32>,
    /// Failure domain across which replicas are spread [default: same as the source]
    #[arg(long, value_enum)]
    pub(crate) failure_domain: Option<DomainArg>,
    /// Placement profile of the new volume [default: same as the source]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["replicas", "failure_domain"])]
    pub(crate) profile: Option<String>,
    /// Whether devices compress cold data [default: same as the source]
    #[arg(long, value_enum)]
    pub(crate) compression: Option<CompressionArg>,
    /// Proceed even if the provisioned space would exceed the ratio in the `overcommit` setting
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) encrypt: EncryptArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "\
The guest keeps running. The cluster finishes flattening even if this command exits. The exception is an encrypted
clone: it needs an attached guest or this command to keep running, because storage nodes have no encryption keys.

Example:
  cairn volume flatten vm7")]
pub(crate) struct FlattenVolume {
    /// Name of the clone
    pub(crate) name: String,
    /// Start flattening and return immediately; `cairn volume show` lists the origin snapshot until all data is copied
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "\
The guest keeps running, and the cluster continues even if this command exits. To stop it, turn the volume's
compression off. All replicas must be up. Snapshots are included, but the origin of a clone is not.

Example:
  cairn volume compact demo")]
pub(crate) struct CompactVolume {
    /// Volume name
    pub(crate) name: String,
    /// Start and return immediately; `cairn volume show` has the progress
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Both the old and the new key are required. No data is rewritten, and guests are not \
         affected.\n\nExample:\n  cairn volume rekey vm1 --kek 2027\n  cairn volume rekey vm1 --undo"
)]
pub(crate) struct RekeyVolume {
    /// Volume name
    pub(crate) name: String,
    /// Name of the new key-encryption key
    #[arg(long, value_name = "NAME", required_unless_present = "undo")]
    pub(crate) kek: Option<String>,
    /// Return to the previous key that this host can open; possible for as long as the trash keeps volumes. Repeat to
    /// go further back
    #[arg(long, conflicts_with = "kek")]
    pub(crate) undo: bool,
}

impl From<DomainArg> for i32 {
    fn from(domain: DomainArg) -> i32 {
        FailureDomain::from(domain).into()
    }
}

impl From<DomainArg> for FailureDomain {
    fn from(domain: DomainArg) -> FailureDomain {
        match domain {
            DomainArg::Device => FailureDomain::Device,
            DomainArg::Host => FailureDomain::Host,
            DomainArg::Rack => FailureDomain::Rack,
            DomainArg::Room => FailureDomain::Room,
        }
    }
}

pub(crate) fn run(global: &Global, command: &VolumeCommand) -> Result<(), Failure> {
    let ops = &context::ops(global)?;
    let meta = &ops.meta;
    block_on(async {
        match command {
            VolumeCommand::Create(args) => create(global, meta, args).await,
            VolumeCommand::List(args) => list(global, meta, args).await,
            VolumeCommand::Show(args) => show(global, meta, args).await,
            VolumeCommand::Resize(args) => resize(global, ops, args).await,
            VolumeCommand::Rename(args) => rename(global, ops, args).await,
            VolumeCommand::Set(args) if args.shared.is_some() => share(global, ops, args).await,
            VolumeCommand::Set(args) => set(global, meta, args).await,
            VolumeCommand::Limit(args) => limit::run(global, meta, args).await,
            VolumeCommand::Clone(args) => clone(global, meta, args).await,
            VolumeCommand::Flatten(args) => flatten(global, ops, args).await,
            VolumeCommand::Compact(args) => compact(global, ops, args).await,
            VolumeCommand::Rekey(args) => rekey(global, ops, args).await,
            VolumeCommand::Allow(args) => allow::run(global, meta, args).await,
            VolumeCommand::Deny(args) => deny::run(global, meta, args).await,
            VolumeCommand::Evict(args) => evict::run(global, meta, args).await,
            VolumeCommand::Copy(args) => transfer::copy(global, ops, args).await,
            VolumeCommand::Import(args) => transfer::import(global, ops, args).await,
            VolumeCommand::Export(args) => transfer::export(global, ops, args).await,
            VolumeCommand::Delete(args) => trash::delete(global, ops, args).await,
            VolumeCommand::Adopt(args) => recover::adopt(global, meta, args).await,
        }
    })
}

/// Describes for the user whether `volume` is encrypted, and under which key.
pub(super) fn encryption(volume: &Volume) -> String {
    match &volume.key {
        Some(key) => format!("encrypted with key `{}`", key.kek),
        None => "not encrypted".to_string(),
    }
}

async fn create(global: &Global, meta: &MetaClient, args: &CreateVolume) -> Result<(), Failure> {
    let request = CreateVolumeRequest {
        tenant: args.tenant.clone().unwrap_or_default(),
        write_quorum: args.write_quorum.unwrap_or(0),
        allow_single_replica: args.allow_single_replica,
        on_full: args.on_full.map_or(0, |it| it as i32),
        compression: args.compression.map_or(0, i32::from),
        failure_domain: args.failure_domain.into(),
        kek: args.encrypt.kek(None),
        shared: args.shared,
        group_bytes: args.group_size.unwrap_or_default().0,
        serial: args.serial.map(|it| it.to_string()),
        force: args.force,
        ..create_request(
            &new_name(meta, args.tenant.as_deref(), &args.name),
            args.size,
            args.replicas,
        )
    };
    let request = with_profile(request, args.profile.as_deref());
    let (volume, is_new) = match meta.create_volume(request.clone()).await {
        Ok(volume) => (volume, true),
        Err(error) if error.code == Code::NameTaken && args.if_missing => (look_up_same(meta, &request).await?, false),
        Err(error) => return Err(failed(meta, format!("create volume `{}`", args.name), &error)),
    };
    super::attach::create_socket_now(global, &volume.name).await;
    print_coverage(global, &volume);
    output::show(
        global.json,
        &output::MergedJson {
            message: Json(&volume),
            more: json!({ "created": is_new }),
        },
        || {
            let missing = match volume.replicas_missing() {
                0 => String::new(),
                missing => format!(
                    "{missing} of {} replicas missing because devices are down: see `cairn status`. The volume is \
                     usable, and the missing replicas are created as soon as devices are available.\n",
                    volume.replicas
                ),
            };
            let encryption = volume
                .key
                .as_ref()
                .map_or(String::new(), |_| format!(", {}", encryption(&volume)));
            let done = if is_new { "created" } else { "found existing" };
            let size = ByteSize(volume.size_bytes);
            let replicas = count(volume.replicas.into(), "replica");
            format!(
                "{done} volume {} ({size}, {replicas}{encryption})\n{missing}",
                volume.name
            )
        },
    )
}

/// Fetches the volume list page by page, keeping in memory only the volumes that will be shown.
async fn fetch_volumes(meta: &MetaClient, args: &ListVolumes) -> Result<ListVolumesResponse, ClientError> {
    let limit = args.limit.map_or(usize::MAX, |limit| limit as usize);
    let mut request = ListVolumesRequest {
        prefix: args.prefix.clone().unwrap_or_default(),
        after: args.after.clone().unwrap_or_default(),
        limit: args.limit.filter(|_| args.sort == Order::Name).unwrap_or(0),
        scheduled: false,
    };
    let mut volumes = Vec::new();
    let mut seen = 0;
    loop {
        let page = meta.list_volumes(request.clone()).await?;
        let next = page.volumes.last().filter(|_| page.more).map(|last| last.name.clone());
        seen += page.volumes.len();
        volumes.extend(page.volumes);
        if args.sort == Order::Used && (next.is_none() || seen > limit) {
            volumes.sort_by_key(|volume| std::cmp::Reverse(volume.used_bytes));
        }
        volumes.truncate(limit);
        match next.filter(|_| args.sort == Order::Used || seen < limit) {
            Some(name) => request.after = name,
            None => {
                return Ok(ListVolumesResponse {
                    volumes,
                    more: page.more || seen > limit,
                    ..page
                });
            }
        }
    }
}

async fn list(global: &Global, meta: &MetaClient, args: &ListVolumes) -> Result<(), Failure> {
    let all = fetch_volumes(meta, args)
        .await
        .map_err(|error| failed(meta, "list volumes".into(), &error))?;
    let waits = |RecoveredVolume { name, id, .. }: &RecoveredVolume| {
        format!("volume {name} (id {id}) is offline, pending metadata recovery: see `cairn meta recover status`\n")
    };
    let last = all.volumes.last().filter(|_| all.more);
    let next = last.map(|last| match args.sort {
        Order::Name => format!("more volumes exist: continue the list with --after {}\n", last.name),
        Order::Used => "more volumes exist: increase --limit to show them\n".to_string(),
    });
    output::show(global.json, &Json(&all), || {
        match String::from_iter(all.not_served.iter().map(waits)) {
            waiting if all.volumes.is_empty() && !waiting.is_empty() => waiting,
            _ if all.volumes.is_empty() && (args.prefix.is_some() || args.after.is_some()) => {
                "no matching volumes\n".to_string()
            }
            waiting => table(&all.volumes) + &waiting + &next.unwrap_or_default(),
        }
    })
}

fn table(volumes: &[Volume]) -> String {
    if volumes.is_empty() {
        return "no volumes: create one with `cairn volume create NAME SIZE`\n".to_string();
    }
    let mut table =
        Table::new(&["NAME", "SIZE", "DATA", "STORED", "REPLICAS", "KEY", "CLIENT", "HOST"]).right(&[1, 2, 3, 4]);
    for volume in volumes {
        let hosts = volume.nvme.as_ref().map(describe_hosts);
        let guest = hosts.or(volume.guest.as_ref().map(describe_guest));
        let attached = volume.attachment.as_ref().map(|it| owner::client(&it.address));
        let (client, host) = guest.or(attached).unwrap_or(("-".to_string(), "-".to_string()));
        table.row([
            volume.name.as_str(),
            &ByteSize(volume.size_bytes).to_string(),
            &size_if_known(volume.used_bytes),
            &size_if_known(volume.stored_bytes),
            &volume.replicas.to_string(),
            volume.key.as_ref().map_or("-", |key| &key.kek),
            &client,
            &host,
        ]);
    }
    table.render()
}

/// Returns the number of a volume's NVMe hosts, and the export that serves them.
fn describe_hosts(target: &NvmeTarget) -> (String, String) {
    let export = target.serving_path().map_or("-", |path| &path.export);
    (target.hosts_summary(), export.to_string())
}

fn describe_guest(guest: &Guest) -> (String, String) {
    let state = match guest.state() {
        GuestState::Dead => ": dead",
        GuestState::Unreachable => ": unreachable",
        GuestState::Served | GuestState::Unspecified => "",
    };
    let (name, host) = owner::guest(&guest.description);
    (name + state, host)
}

async fn show(global: &Global, meta: &MetaClient, args: &ShowVolume) -> Result<(), Failure> {
    let volume = VolumeSelector::name(&args.name);
    let details = true;
    let response = meta.get_volume(GetVolumeRequest { volume, details }).await;
    let volume = response.map_err(|error| failed(meta, format!("show volume `{}`", args.name), &error))?;
    output::show(global.json, &Json(&volume), || describe(&volume))
}

fn describe(volume: &Volume) -> String {
    let mut text = facts(volume).render();
    if let Some(target) = &volume.nvme {
        text += &format!("\n{}", nvme::text::describe(target));
    }
    if let Some((placement, health)) = volume.placement.as_ref().zip(volume.health.as_ref()) {
        text += &format!("\n{}", groups_table(placement, health));
        if !health.repairs.is_empty() {
            text += &format!("\n{}", health::tables(std::slice::from_ref(health), usize::MAX));
        }
    }
    text
}

fn facts(volume: &Volume) -> Table {
    let mut table = Table::pairs();
    table.row(["name", &volume.name]);
    table.row(["id", &VolumeId(volume.id).to_string()]);
    table.row(["serial", &volume.serial]);
    if let Some(tenant) = &volume.tenant {
        table.row(["tenant", tenant]);
    }
    if !volume.description.is_empty() {
        table.row(["description", &volume.description]);
    }
    for (key, value) in &volume.labels {
        table.row(["label", &format!("{key}={value}")]);
    }
    if let Some(text) = volume.origin.as_ref().and_then(|it| it.filling_text()) {
        table.row(["origin", &text]);
    } else if let Some(origin) = &volume.origin {
        let unnamed = format!("a snapshot of the volume with id {}", origin.volume_id);
        table.row(["origin", origin.name.as_ref().unwrap_or(&unnamed)]);
    }
    if volume.importing {
        table.row(["import", "in progress or being rolled back: guests must wait"]);
    }
    if let Some(until) = volume.locked_until_unix_ms {
        table.row(["locked", &format!("a snapshot is locked until {}", super::utc(until))]);
    }
    if let Some(mirror) = &volume.mirror {
        let role = if volume.follower {
            "follower: takes no guests"
        } else {
            "primary"
        };
        table.row(["mirror", &format!("{mirror} ({role})")]);
    }
    table.row(["size", &ByteSize(volume.size_bytes).to_string()]);
    if let Some(bytes) = volume.used_bytes {
        table.row(["used", &format!("{} per replica, including snapshots", ByteSize(bytes))]);
    }
    if let Some(bytes) = volume.stored_bytes {
        table.row(["stored", &format!("{} per replica", ByteSize(bytes))]);
    }
    if let Some(text) = volume.compression_summary() {
        table.row(["compression", text]);
    }
    if let Some(text) = volume.compaction_summary() {
        table.row(["compaction", &text]);
    }
    table.row(["data", &encryption(volume)]);
    if let Some(until_ms) = volume.former_keys.first().map(|it| it.expires_unix_ms) {
        table.row(["rekey", &format!("can be undone until {}", super::utc(until_ms))]);
    }
    let single = if volume.allow_single_replica {
        ", continues with a single replica if necessary"
    } else {
        ""
    };
    table.row([
        "replicas",
        &format!("{} (write quorum {}{single})", volume.replicas, volume.write_quorum),
    ]);
    if let Some(change) = &volume.replica_change {
        let step = match change.verified_percent {
            Some(percent) => format!("once the replicas are verified ({percent} % done)"),
            None => "in the background".to_string(),
        };
        let text = format!(
            "to {} (write quorum {}), {step}: `cairn explain heal` shows the progress",
            count(change.replicas.into(), "replica"),
            change.write_quorum
        );
        table.row(["changing", &text]);
    }
    if volume.limits.is_some() {
        table.row(["limits", &limit::of_volume(volume)]);
    }
    let when_full = match volume.effective_on_full() {
        OnFull::Wait => Some("writes block until space is freed"),
        OnFull::Error => Some("writes fail"),
        OnFull::Auto | OnFull::Unspecified => None,
    };
    if let Some(text) = when_full {
        table.row(["when full", text]);
    }
    for (name, value) in [("profile", &volume.profile), ("medium", &volume.medium)] {
        if let Some(value) = value {
            table.row([name, value]);
        }
    }
    table.row(["created", &format!("{} ago", ago(since(volume.created_unix_ms)))]);
    match &volume.attachment {
        Some(attachment) => {
            let (client, host) = owner::client(&attachment.address);
            let age = ago(since(attachment.since_unix_ms));
            table.row(["client", &format!("{client}, attached for {age}")]);
            table.row(["host", &host]);
        }
        None => table.row(["client", "none"]),
    }
    match (&volume.nvme, &volume.guest) {
        (Some(target), _) if volume.shared => table.row(["guest", &format!("shared: {}", target.hosts_summary())]),
        (Some(target), _) => table.row(["guest", &target.hosts_summary()]),
        (None, Some(guest)) => {
            let (mut name, host) = describe_guest(guest);
            if volume.attachment.is_none() && guest.state() != GuestState::Dead {
                name = format!("{}: disconnected, may reconnect", owner::guest(&guest.description).0);
            }
            table.row(["guest", &name]);
            table.row(["guest host", &host]);
        }
        (None, None) if volume.shared => {
            table.row(["guest", "shared: multiple guests can write through the same export"])
        }
        (None, None) => {}
    }
    if volume.tcp_without_id {
        table.row(["TCP without ID", "allowed: such a guest may write, and can't be fenced"]);
    }
    if volume.tcp_takeover == Some(true) {
        table.row([
            "TCP takeover",
            "allowed: a guest over TCP takes the volume from a running guest",
        ]);
    }
    if let Some(health) = &volume.health {
        table.row(["state", &health::describe(health)]);
        for wait in &health.replica_waits {
            table.row(["waits", &format!("{}. {}", wait.message, wait.remedy)]);
        }
        for late in &health.late_writes {
            table.row(["late writes", &format!("{}. {}", late.message, late.remedy)]);
        }
    }
    for Safeguard {
        requested, shortfalls, ..
    } in &volume.protection
    {
        let verdict = if shortfalls.is_empty() { "met" } else { "NOT MET" };
        table.row(["protection", &format!("{requested}: {verdict}")]);
        for Shortfall { code, message } in shortfalls {
            table.row(["shortfall", &format!("{message} ({code})")]);
        }
    }
    table
}

fn groups_table(placement: &Placement, health: &VolumeHealth) -> String {
    let mut table = Table::new(&["GROUP", "IN SYNC", "JOINING", "STALE"]);
    for group in &placement.groups {
        let name = |replica: &Replica| {
            let is_it = |repair: &&Repair| repair.group == group.index && repair.device == replica.device;
            let remark = match replica.state() {
                State::Up if health.repairs.iter().filter(is_it).any(|it| it.remaining_bytes > 0) => {
                    " (missing blocks)".into()
                }
                State::Up => String::new(),
                state => format!(" ({})", health::state(state)),
            };
            replica.host.clone().unwrap_or(format!("{:.8}", replica.device)) + &remark
        };
        let names = |replicas: &[Replica]| {
            let mut names = Vec::from_iter(replicas.iter().map(name));
            names.sort();
            if names.is_empty() {
                "-".to_string()
            } else {
                names.join(", ")
            }
        };
        let is_comparing = health
            .groups
            .iter()
            .any(|it| it.index == group.index && it.compared_percent.is_some());
        let remark = if is_comparing {
            "consistency check pending: "
        } else {
            ""
        };
        table.row([
            group.index.to_string(),
            format!("{remark}{}", names(&group.in_sync)),
            names(&group.joining),
            names(&group.stale),
        ]);
    }
    table.render()
}

async fn resize(global: &Global, ops: &Ops, args: &ResizeVolume) -> Result<(), Failure> {
    let before = look_up_settled(ops, "resize", &args.name, Obstacle::Import).await?;
    // Always send the absolute size, so that a retried request is idempotent.
    let size_bytes = match args.size {
        Growth::To(size) => size.0,
        Growth::By(more) => before.size_bytes.saturating_add(more.0),
    };
    let volume = VolumeSelector::id(before.id);
    let response = ops
        .meta
        .resize_volume(ResizeVolumeRequest {
            volume,
            size_bytes,
            force: args.force,
        })
        .await;
    let volume = response.map_err(|error| failed(&ops.meta, format!("resize volume `{}`", args.name), &error))?;
    print_coverage(global, &volume);
    output::show(global.json, &Json(&volume), || {
        let size = ByteSize(volume.size_bytes);
        let effect = match before.nvme {
            Some(_) => "Connected NVMe hosts are notified of the new size within seconds.\n",
            None => resize_effect(&volume),
        };
        format!("resized volume {} to {size}\n{effect}", volume.name)
    })
}

/// Describes when the guest of a resized volume sees the new size. Empty if no guest is running.
fn resize_effect(volume: &Volume) -> &'static str {
    let has_guest = volume
        .attachment
        .as_ref()
        .is_some_and(|it| !it.repair_worker && !it.command);
    match volume.guest_keeps_size {
        Some(true) => "Its guest is connected over NBD, and keeps the old size: shut the VM down and start it again.\n",
        Some(false) => "Its guest sees the new size within 10 s.\n",
        None if has_guest => "It is in use. A guest that is connected over NBD keeps the old size until it restarts.\n",
        None => "",
    }
}

async fn rename(
    global: &Global,
    ops: &Ops,
    RenameVolume { name, new_name, force }: &RenameVolume,
) -> Result<(), Failure> {
    let before = look_up_settled(ops, "rename", name, Obstacle::Holder.unless(*force)).await?;
    let request = UpdateVolumeRequest {
        volume: VolumeSelector::id(before.id),
        name: Some(new_name.clone()),
        force: *force,
        ..Default::default()
    };
    let volume = update(&ops.meta, name, request).await?;
    output::show(global.json, &Json(&volume), || {
        format!("renamed volume {name} to {}\n", volume.name)
    })
}

/// Returns the one request that makes all changes of `args`.
fn update_request(args: &SetVolume) -> UpdateVolumeRequest {
    UpdateVolumeRequest {
        volume: VolumeSelector::name(&args.name),
        on_full: args.on_full.map_or(0, |it| it as i32),
        compression: args.compression.map_or(0, i32::from),
        profile: args.profile.clone().or(args.no_profile.then(String::new)),
        description: args.description.clone(),
        serial: args.serial.map(|it| it.to_string()),
        set_labels: args.labels.iter().cloned().collect(),
        remove_labels: args.remove_labels.clone(),
        tcp_takeover: args.tcp_takeover,
        tcp_without_id: args.tcp_without_id,
        replicas: args.replicas,
        write_quorum: args.write_quorum,
        shared: args.shared,
        force: args.force,
        ..Default::default()
    }
}

/// Sends the `request` for `args`. Asks first if it ends some protection, or if its labels bring the volume under a
/// schedule that deletes something.
async fn send_update(meta: &MetaClient, args: &SetVolume, request: UpdateVolumeRequest) -> Result<Volume, Failure> {
    let doing = format!("change volume `{}`", args.name);
    let request = |confirm_deletion| UpdateVolumeRequest {
        confirm_deletion,
        ..request.clone()
    };
    let has_labels = !args.labels.is_empty() || !args.remove_labels.is_empty();
    if has_labels || args.replicas.is_some() || args.profile.is_some() {
        let dry_run = async |meta: &MetaClient| meta.update_volume(request(true)).await;
        announce(meta, &doing, (None, args.yes), &dry_run).await?;
    }
    let send = async |is_confirmed| {
        cairn_ops::volumes::retry_while_in_use(async || meta.update_volume(request(is_confirmed)).await).await
    };
    super::confirm_deletion(meta, &doing, args.yes, send).await
}

async fn set(global: &Global, meta: &MetaClient, args: &SetVolume) -> Result<(), Failure> {
    let volume = send_update(meta, args, update_request(args)).await?;
    output::show(global.json, &Json(&volume), || facts(&volume).render())
}

async fn share(global: &Global, ops: &Ops, args: &SetVolume) -> Result<(), Failure> {
    let before = look_up_settled(ops, "change", &args.name, Obstacle::Holder.unless(args.force)).await?;
    let request = UpdateVolumeRequest {
        volume: VolumeSelector::id(before.id),
        ..update_request(args)
    };
    let only_sharing = UpdateVolumeRequest {
        volume: request.volume.clone(),
        shared: args.shared,
        force: args.force,
        ..Default::default()
    };
    let is_only_change = request == only_sharing;
    let volume = send_update(&ops.meta, args, request).await?;
    let now = if volume.shared {
        "shared"
    } else {
        "restricted to one guest"
    };
    let outcome = match before.guest.filter(|_| args.force && volume.guest.is_none()) {
        // The guest may have shut down cleanly in the meantime. Only the event log shows whether it was evicted, so the
        // wording is neutral.
        Some(former) => format!("now; {} has lost access to it", former.description),
        None if !is_only_change => return output::show(global.json, &Json(&volume), || facts(&volume).render()),
        None if before.shared == volume.shared => "already: nothing was changed".to_string(),
        None => "now".to_string(),
    };
    output::show(global.json, &Json(&volume), || {
        format!("volume {} is {now} {outcome}\n", volume.name)
    })
}

async fn clone(global: &Global, meta: &MetaClient, args: &CloneVolume) -> Result<(), Failure> {
    let request = CreateVolumeRequest {
        name: args.name.clone(),
        tenant: args.tenant.clone().unwrap_or_default(),
        size_bytes: args.size.unwrap_or_default().0,
        replicas: args.replicas.unwrap_or_default(),
        profile: args.profile.clone().unwrap_or_default(),
        compression: args.compression.map_or(0, i32::from),
        force: args.force,
        failure_domain: args.failure_domain.map(i32::from).unwrap_or_default(),
        kek: args.encrypt.kek(None),
        ..Default::default()
    };
    let volume = clones::create(meta, snapshots::by_name(&args.source), request).await?;
    super::attach::create_socket_now(global, &volume.name).await;
    print_coverage(global, &volume);
    output::show(global.json, &Json(&volume), || {
        format!(
            "created volume {} ({}) as a clone of {}\n",
            volume.name,
            ByteSize(volume.size_bytes),
            args.source
        )
    })
}

async fn flatten(global: &Global, ops: &Ops, args: &FlattenVolume) -> Result<(), Failure> {
    let volume = clones::flatten(ops, &args.name, !args.no_wait).await?;
    let how = match (&volume.origin, &volume.key) {
        (None, _) => "is fully flattened and does not depend on another volume",
        (Some(_), None) => "is being flattened",
        (Some(_), Some(_)) => "is encrypted, so flattening only progresses while a guest has it attached",
    };
    output::show(global.json, &Json(&volume), || format!("volume {} {how}\n", args.name))
}

async fn compact(global: &Global, ops: &Ops, args: &CompactVolume) -> Result<(), Failure> {
    let volume = cairn_ops::compact::run(ops, &args.name, !args.no_wait).await?;
    output::show(global.json, &Json(&volume), || match args.no_wait {
        true => format!(
            "volume {0} is being compacted: see `cairn volume show {0}`\n",
            volume.name
        ),
        false => format!(
            "compacted volume {}: {} of data take {} per replica\n",
            volume.name,
            size_if_known(volume.used_bytes),
            size_if_known(volume.stored_bytes)
        ),
    })
}

async fn rekey(global: &Global, Ops { meta, keys, .. }: &Ops, args: &RekeyVolume) -> Result<(), Failure> {
    let failed = |error| failed(meta, format!("rekey volume `{}`", args.name), &error);
    let before = meta
        .get_volume(VolumeSelector::name(&args.name).into())
        .await
        .map_err(failed)?;
    let volume = match &args.kek {
        Some(kek) => keys.rekey(meta, VolumeId(before.id), kek).await,
        None => keys.undo_rekey(meta, VolumeId(before.id)).await,
    };
    let volume = volume.map_err(failed)?;
    output::show(global.json, &Json(&volume), || {
        let mut text = format!("volume {} is now {}\n", volume.name, encryption(&volume));
        if let Some(old) = before
            .key
            .map(|key| key.kek)
            .filter(|old| args.kek.as_ref().is_some_and(|new| new != old))
        {
            text += &format!("Keep the old key `{old}` until you have a metadata backup that includes this change.\n");
        }
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, client: Option<&str>) -> Volume {
        Volume {
            id: 7,
            serial: "root".to_string(),
            name: name.to_string(),
            size_bytes: 10 << 30,
            replicas: 3,
            write_quorum: 2,
            attachment: client.map(|address| Attachment {
                address: address.to_string(),
                ..Default::default()
            }),
            created_unix_ms: u64::MAX,
            ..Default::default()
        }
    }

    #[test]
    fn volumes_are_formatted_as_table() {
        let guest = Some(Guest {
            description: "qemu at export on host-1".to_string(),
            ..Default::default()
        });
        let with_guest = Volume {
            guest,
            ..volume("b", Some("export on host-1"))
        };
        insta::assert_snapshot!(table(&[volume("demo", None), volume("a", Some("export on host-1")), with_guest]), @"
        NAME    SIZE  DATA  STORED  REPLICAS  KEY  CLIENT  HOST
        demo  10 GiB     ?       ?         3  -    -       -
        a     10 GiB     ?       ?         3  -    export  host-1
        b     10 GiB     ?       ?         3  -    qemu    host-1
        ");
        assert!(table(&[]).contains("cairn volume create"));
    }

    #[test]
    fn nvme_hosts_are_shown_in_place_of_guest() {
        let volume = Volume {
            nvme: Some(nvme::text::tests::target()),
            guest: Some(Guest::default()),
            ..volume("demo", None)
        };
        let text = describe(&volume);
        assert!(
            text.contains("guest     1 NVMe host\n") && text.contains("nqn.a"),
            "{text}"
        );
        assert!(table(&[volume]).ends_with("1 NVMe host  host-2\n"));
    }

    #[test]
    fn volume_json_has_stable_keys() {
        insta::assert_snapshot!(output::keys(&Json(&volume("demo", None))), @"allow_single_replica attachment checksum_algorithm compaction compression coverage created_unix_ms description effective_compression effective_on_full failure_domain first_groups flatten follower former_keys generation group_bytes group_count guest guest_keeps_size guest_turn health id importing key labels layer limits locked_until_unix_ms medium mirror name nvme on_full origin own_limits placement profile protection purge_unix_ms replica_change replicas replicas_missing retained round_client_id schedules serial shared size_before_import size_bytes stored_bytes tcp_takeover tcp_without_id tenant trashed_unix_ms used_bytes uuid write_quorum");
    }

    #[test]
    fn groups_show_where_their_replicas_are_and_which_are_down() {
        let replica = |host: Option<&str>, state: State| Replica {
            device: "09090909-0909".to_string(),
            host: host.map(String::from),
            state: state.into(),
            ..Default::default()
        };
        let in_sync = vec![
            replica(Some("node-1"), State::Up),
            replica(Some("node-2"), State::Down),
            replica(None, State::Unknown),
        ];
        let mut volume = Volume {
            placement: Some(Placement {
                groups: vec![Group {
                    in_sync,
                    ..Default::default()
                }],
            }),
            health: Some(health::tests::health()),
            ..volume("demo", None)
        };
        insta::assert_snapshot!(describe(&volume), @"
        name      demo
        id        7
        serial    root
        size      10 GiB
        data      not encrypted
        replicas  3 (write quorum 2)
        created   0 s ago
        client    none
        state     degraded: replicas are missing in 2 groups

        GROUP  IN SYNC                                    JOINING  STALE
        0      09090909 (unknown), node-1, node-2 (down)  -        -

        repairs:
        VOLUME  GROUP  NODE    STATE                          COPIED  REMAINING    SPEED  ETA
        demo        0  node-4  copying (new replica)           1 MiB     10 MiB  1 MiB/s  about 10 s
        demo        1  node-3  down, rebuild starts in 5 min       -          -        -  -
        ");
        volume.health.as_mut().unwrap().groups[0].compared_percent = Some(40);
        assert!(describe(&volume).contains("\n0      consistency check pending: 09090909"));
    }
}
