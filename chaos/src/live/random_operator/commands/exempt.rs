//! The commands that no user draws, and why. Each is named in full, so that a new one is never exempt by accident.

/// A reason, and its commands, separated by commas.
pub(super) const EXEMPT: &[(&str, &str)] = &[
    (
        "the run uses it to set up the sites, or as a fault",
        "dev, mirror pair, node drain, node undrain, meta backup, meta recover, meta recover status, \
         meta recover finish",
    ),
    (
        "it changes nothing in a cluster",
        "doctor, volume list, volume show, snapshot list, backup list, backup jobs, mirror peers, mirror list, \
         mirror show, schedule list, trash list, host list, host show, node list, node show, device list, device show, \
         device inspect, export list, balance status, profile list, tenant list, tenant show, access list, access ca, \
         audit verify, status, health list, health guests, events, notify list, top, explain stop, explain heal, \
         explain slow, setting list, meta list, key create, store list, support-bundle, completion, man, \
         upgrade",
    ),
    (
        "it runs a service, or prepares a host for one",
        "setup new, setup join, setup leave, setup refresh, csi, console, meta init, serve meta, serve node, \
         serve export, serve mover, serve console, serve linger, serve smart, serve disks, kubernetes setup, \
         kubernetes inspect-host, kubernetes prepare-meta, kubernetes await-stop, kubernetes check-unused, \
         kubernetes storage-profiles",
    ),
    (
        "it changes credentials, alerts or versions, and no volume",
        "access create, access rotate, access revoke, access password, access code, access rotate-root, \
         access refresh, access confirm, access admit, access assign-device, health mute, health unmute, \
         health ack, notify add, notify test, notify remove, upgrade wait, upgrade finish",
    ),
    (
        "it changes hosts or devices; volumes notice only moves and outages, which the faults cause too",
        "host maintenance, host remove, host assign, node set, node scrub, node maintenance, node remove, device add, \
         device replace, device set, device locate, device drain, device undrain, device remove, device format, \
         export remove, balance pause, balance resume, meta remove",
    ),
    (
        "it changes what all users share, so no user's model could follow it",
        "setting set, mirror unpair, store add, store init, store forget, store rekey",
    ),
    (
        "the users have no tenants, and so no quotas",
        "tenant create, tenant set, tenant delete",
    ),
    (
        "it needs a volume that a recovery has left offline, which is a finding here",
        "meta recover discard",
    ),
];
