//! The actions on hosts, disks, tenants and settings.

use super::catalog::{Action, Danger, Field, PLAIN, Preview};

macro_rules! quotas {
    () => {
        "--volumes={volumes} --snapshots={snapshots} --provisioned={provisioned} --used={used} --backups={backups} \
         --iops={iops} --mib={mib}"
    };
}

/// The fields of both forms of a tenant. Each shows those that its command has.
const TENANT_FIELDS: &[Field] = &[
    ("name", "Name", "shop"),
    ("used", "Used space", "2TiB"),
    ("provisioned", "Provisioned space", "8TiB"),
    ("volumes", "Volumes", "100"),
    ("snapshots", "Snapshots", "1000"),
    ("backups", "Backups in each store", "4TiB"),
    ("iops", "IOPS of each volume", "3000"),
    ("mib", "MiB/s of each volume", "250"),
];

#[rustfmt::skip]
pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "maintain-host", label: "Start maintenance", call: "SetHostMaintenance", redirect_to: "host",
        about: "During maintenance, all services of the host can be down without a rebuild or an alert. Move its \
             guests first.",
        command: "host maintenance {on} {time}", fields: &[("time", "Maximum duration", "2h")],
        danger: Danger::High, preview: Preview::Host, ..PLAIN
    },
    Action {
        id: "end-host-maintenance", label: "End maintenance", call: "SetHostMaintenance", redirect_to: "host",
        about: "Services that are still down are reported as problems again.",
        command: "host maintenance {on} --end", ..PLAIN
    },
    Action {
        id: "remove-host", label: "Remove host", call: "RemoveHost", redirect_to: "hosts",
        about: "Moves the host's replicas to other hosts, removes its services from the cluster, and revokes all its \
             credentials. The cluster refuses if it can't spare the host.",
        command: "host remove {on} [--keep-shared-credentials] --yes --no-wait",
        fields: &[("keep-shared-credentials", "Keep credentials that other hosts use too. They stay valid", "")],
        danger: Danger::High, preview: Preview::Host, ..PLAIN
    },
    Action {
        id: "keep-host", label: "Cancel removal", call: "RemoveHost", redirect_to: "host",
        about: "The host stays in the cluster, and can receive replicas again.",
        command: "host remove {on} --cancel", ..PLAIN
    },
    Action {
        id: "set-device", label: "Edit", call: "UpdateDevice", redirect_to: "device",
        about: "At weight 50 the device is kept half as full as the others. Replicas are moved in the background.",
        command: "device set {on} --weight={weight} --medium={medium}",
        fields: &[("weight", "Weight, 0 to 100", "100"), ("medium", "Medium", "")], ..PLAIN
    },
    Action {
        id: "locate-device", label: "Locate", call: "LocateDevice", redirect_to: "device",
        about: "Turns on the locate LED of the disk for 15 minutes.",
        command: "device locate {on} [--off]", fields: &[("off", "Turn the LED off instead", "")], ..PLAIN
    },
    Action {
        id: "remove-device", label: "Remove", call: "RemoveDevice", redirect_to: "devices",
        about: "Removes a device that has no replicas from the cluster. It must be formatted before it is used again.",
        command: "device remove {on} --yes",
        danger: Danger::High, preview: Preview::Device, ..PLAIN
    },
    Action {
        id: "create-tenant", label: "Create tenant", call: "SetTenant", redirect_to: "tenants",
        about: "A tenant has its own volumes, which are named `TENANT/NAME`. An empty field means no limit.",
        command: concat!("tenant create {name} ", quotas!()), fields: TENANT_FIELDS, ..PLAIN
    },
    Action {
        id: "set-tenant", label: "Edit", call: "SetTenant", redirect_to: "tenants",
        about: "An empty field keeps its value. `none` removes a quota, and 0 a limit of IOPS or MiB/s. Lowering a \
             quota deletes nothing.",
        command: concat!("tenant set {on} ", quotas!()), fields: TENANT_FIELDS, preview: Preview::Tenant, ..PLAIN
    },
    Action {
        id: "delete-tenant", label: "Delete", call: "DeleteTenant", redirect_to: "tenants",
        about: "A tenant can be deleted once it has no volumes, also in the trash, and no credentials.",
        command: "tenant delete {on}", danger: Danger::High, preview: Preview::Tenant, ..PLAIN
    },
    Action {
        id: "setting", label: "Change", call: "ChangeSettings", redirect_to: "settings",
        about: "The new value applies to the whole cluster immediately.",
        command: "setting set {on} {value}", fields: &[("value", "Value", "30m")], ..PLAIN
    },
    Action {
        id: "profile-replicas", label: "Set replicas", call: "SetProfile", redirect_to: "settings",
        about: "The number of replicas of the profile's volumes. With fewer replicas, fewer failures lose the data.",
        command: "profile set {on} --replicas {replicas}", fields: &[("replicas", "Replicas", "3")],
        danger: Danger::High, ..PLAIN
    },
];
