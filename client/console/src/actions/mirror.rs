//! The actions on mirrors. Pairing installs keys on a mover's host, so it is left to the command line.

use super::catalog::{Action, Danger, Field, PLAIN, Preview};

/// The fields of all forms. Each shows those that its command has.
const FIELDS: &[Field] = &[
    ("mirror", "Mirror name", "shop"),
    ("peer", "Peer", "b"),
    ("volume", "Volume", "db"),
    ("every", "Interval", "5m"),
    ("tenant", "Tenant", ""),
    ("prefix", "Prefix of the volume names", ""),
    ("profile", "Profile", ""),
    ("kek", "Key-encryption key", "default"),
    ("rate", "Bandwidth limit per second", "50MiB"),
    ("size", "Maximum total size", "4TiB"),
];

const MIRROR: Action = Action {
    fields: FIELDS,
    redirect_to: "mirror",
    ..PLAIN
};

#[rustfmt::skip]
pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "create-mirror", label: "Create mirror", call: "CreateMirror", redirect_to: "mirrors",
        about: "This cluster becomes the primary. Add further volumes on the mirror's page. Nothing is copied until \
                the peer follows the mirror.",
        command: "mirror create {mirror} {volume} --peer {peer} --every={every}",
        ..MIRROR
    },
    Action {
        id: "follow-mirror", label: "Follow mirror", call: "FollowMirror", redirect_to: "mirrors",
        about: "Creates the volumes of the peer's mirror in this cluster, and keeps them up to date. Encrypted \
                volumes need a key.",
        command: "mirror follow {mirror} --peer {peer} --tenant={tenant} --prefix={prefix} --profile={profile} \
                  --kek={kek} --rate={rate} --max-size={size} --no-wait",
        ..MIRROR
    },
    Action {
        id: "mirror-interval", label: "Set interval", call: "UpdateMirror",
        about: "A failover loses the writes of up to one interval, plus those during a round.",
        command: "mirror set {on} --every {every}",
        ..MIRROR
    },
    Action {
        id: "mirror-limits", label: "Set limits", call: "UpdateMirror",
        about: "An empty field keeps its current value. A bandwidth of 0 removes that limit.",
        command: "mirror set {on} --rate={rate} --max-size={size}",
        ..MIRROR
    },
    Action {
        id: "mirror-add", label: "Add volume", call: "UpdateMirror",
        about: "The next round copies the whole volume, so the lag of all volumes grows until it is complete.",
        command: "mirror add {on} {volume}",
        ..MIRROR
    },
    Action {
        id: "mirror-remove", label: "Remove from", call: "RemoveMirrorVolumes",
        about: "The volume is no longer mirrored. It is deleted in neither cluster.",
        command: "mirror remove {on} {volume}",
        danger: Danger::Low, ..MIRROR
    },
    Action {
        id: "mirror-sync", label: "Sync", call: "SyncMirror",
        about: "Copies the primary's current state now, without waiting for the interval.",
        command: "mirror sync {on} --no-wait",
        ..MIRROR
    },
    Action {
        id: "mirror-test", label: "Drill", call: "TestMirror",
        about: "Clones each volume of the last point as `NAME-drill`. The mirror continues.",
        command: "mirror test {on}",
        preview: Preview::Mirror, ..MIRROR
    },
    Action {
        id: "switch-over", label: "Switch over", call: "PromoteMirror",
        about: "Makes this cluster the primary, and the peer the follower. Stop the VMs at the peer first. No write \
                is lost.",
        command: "mirror promote {on} --no-wait",
        danger: Danger::High, preview: Preview::Mirror, ..MIRROR
    },
    Action {
        id: "fail-over", label: "Fail over", call: "PromoteMirror",
        about: "Makes this cluster the primary without the peer. All of the peer's writes after the last point will \
                be missing. Make sure that its VMs are stopped. If the peer works, switch over instead.",
        command: "mirror promote {on} --force --yes",
        danger: Danger::High, preview: Preview::Mirror, ..MIRROR
    },
    Action {
        id: "demote", label: "Demote", call: "DemoteMirror",
        about: "Makes this cluster the follower, and overwrites its volumes with the peer's data. Their current \
                contents are kept in snapshots. Stop this cluster's VMs first.",
        command: "mirror demote {on} --yes --no-wait",
        danger: Danger::High, preview: Preview::Mirror, ..MIRROR
    },
    Action {
        id: "delete-mirror", label: "Delete", call: "DeleteMirror", redirect_to: "mirrors",
        about: "Ends the mirror in this cluster. Its volumes remain; those of a follower return to their last point. \
                A new mirror would copy all data again.",
        command: "mirror delete {on} --yes",
        danger: Danger::High, preview: Preview::Mirror, ..MIRROR
    },
];
