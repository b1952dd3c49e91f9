//! Catalog of all console actions, each with its form fields and the `cairn` command that it runs.

use cairn_ops::{Failure, FailureKind};

use crate::params::Params;

/// A form field, as `(key, label, example value)`. A field without a label is hidden: the link to the form sets it.
pub(super) type Field = (&'static str, &'static str, &'static str);

pub(super) struct Action {
    pub(super) id: &'static str,
    pub(super) label: &'static str,
    pub(super) about: &'static str,
    /// Name of the admin API call that this action makes. The console offers the action only if its credential is
    /// allowed to make that call.
    pub(super) call: &'static str,
    /// Template of the command's arguments. `{on}` stands for the action's subject (such as a volume or node), and
    /// `{KEY}` for a form field. An option whose field is empty is omitted. `[--KEY]` is a flag with a checkbox.
    pub(super) command: &'static str,
    pub(super) fields: &'static [Field],
    /// Console page to redirect to after the action succeeds. That page shows the object named in the form field `name`
    /// if there is one (such as a new volume), otherwise the object that the action was applied to.
    pub(super) redirect_to: &'static str,
    /// If true, the action's form previews which volumes or guests would be affected, and the user must confirm by
    /// typing the name of the target volume, node or device.
    pub(super) is_dangerous: bool,
}

#[rustfmt::skip]
const ALL: &[Action] = &[
    Action {
        id: "create", label: "Create volume", call: "CreateVolume", redirect_to: "volume", is_dangerous: false,
        about: "Volumes are thin-provisioned: they use space only as data is written. Name a tenant's volume \
             `TENANT/NAME`.",
        command: "volume create {name} {size} --replicas={replicas} --profile={profile}",
        fields: &[
            ("name", "Name", "vm1"), ("size", "Size", "10GiB"), ("replicas", "Replicas", "3"),
            ("profile", "Profile", ""),
        ],
    },
    Action {
        id: "resize", label: "Resize", call: "ResizeVolume", redirect_to: "volume", is_dangerous: false,
        about: "A volume can be grown while it is in use. It can't be shrunk.",
        command: "volume resize {on} {size}", fields: &[("size", "New size, or +SIZE to add", "+5GiB")],
    },
    Action {
        id: "snapshot", label: "Snapshot", call: "CreateSnapshots", redirect_to: "volume", is_dangerous: false,
        about: "A snapshot preserves the volume's current contents. The guest keeps running.",
        command: "snapshot create {on}@{snapshot} --expire={expire}",
        fields: &[("snapshot", "Snapshot name", "monday"), ("expire", "Expire after", "7d")],
    },
    Action {
        id: "back-up", label: "Back up", call: "CreateBackups", redirect_to: "backups", is_dangerous: false,
        about: "Uploads the changes since the last backup to the backup store. The guest keeps running.",
        command: "backup create {on} --to={store} --no-wait", fields: &[("store", "Backup store (if several)", "")],
    },
    Action {
        id: "restore-backup", label: "Restore", call: "RestoreBackup", redirect_to: "backups", is_dangerous: false,
        about: "Restores the backup to a new volume. To replace a deleted volume, take over: the new volume then gets \
             its settings, and continues its backups.",
        command: "backup restore {on} {name} --store={store} --series={series} --profile={profile} [--settings] \
             [--take-over] [--skip-damaged] --no-wait",
        fields: &[
            ("name", "Name of the new volume", "vm2"), ("profile", "Profile", ""), ("store", "", "s3"),
            ("series", "", ""), ("settings", "Restore labels, limits and schedules", ""),
            ("take-over", "Take over from the original volume", ""),
            ("skip-damaged", "Write zeroes in place of damaged blocks", ""),
        ],
    },
    Action {
        id: "restore-in-place", label: "Overwrite", call: "RestoreBackup", redirect_to: "backups", is_dangerous: true,
        about: "Replaces the contents of the volume with the backup. The volume must not be in use. Its current \
             contents are kept as a snapshot for one day.",
        command: "backup restore {on}@{backup} {on} --store={store} --series={series} --in-place --yes --no-wait",
        fields: &[("backup", "Backup", "latest"), ("store", "", "s3"), ("series", "", "")],
    },
    Action {
        id: "cancel-job", label: "Cancel job", call: "CancelJob", redirect_to: "backups", is_dangerous: false,
        about: "Stops the job. A cancelled restore leaves no volume behind. A scheduled backup is retried later.",
        command: "backup cancel {on}", fields: &[],
    },
    Action {
        id: "clone", label: "Clone", call: "CloneVolume", redirect_to: "volume", is_dangerous: false,
        about: "A clone is a copy-on-write volume based on the snapshot. It is ready to use immediately.",
        command: "volume clone {on} {name}", fields: &[("name", "Name of the new volume", "vm2")],
    },
    Action {
        id: "limit", label: "Limit", call: "SetVolumeLimits", redirect_to: "volume", is_dangerous: false,
        about: "An empty field keeps its current value, and 0 clears it. Changes apply to a running guest within \
             seconds.",
        command: "volume limit {on} --iops={iops} --mib={mib} --floor-iops={floor} --weight={weight}",
        fields: &[
            ("iops", "Maximum IOPS", "3000"), ("mib", "Maximum MiB/s", "250"), ("floor", "Reserved IOPS", "500"),
            ("weight", "Weight", "100"),
        ],
    },
    Action {
        id: "tcp-takeover", label: "TCP takeover", call: "UpdateVolume", redirect_to: "volume", is_dangerous: false,
        about: "If allowed, a guest that connects over TCP takes the volume from a running guest, which then gets I/O \
             errors. Allow it only during a live migration over TCP.",
        command: "volume set {on} --tcp-takeover={allow}", fields: &[("allow", "Allow (true or false)", "false")],
    },
    Action {
        id: "evict", label: "Evict", call: "EvictVolume", redirect_to: "volume", is_dangerous: true,
        about: "The current guest permanently loses access to the volume and gets I/O errors. Another guest can use \
             the volume immediately.",
        command: "volume evict {on} --yes", fields: &[],
    },
    Action {
        id: "delete", label: "Delete", call: "TrashVolume", redirect_to: "volumes", is_dangerous: true,
        about: "The volume and its snapshots are moved to the trash.",
        command: "volume delete {on} --yes", fields: &[],
    },
    Action {
        id: "restore", label: "Restore", call: "RestoreVolume", redirect_to: "volumes", is_dangerous: false,
        about: "Restores the volume with this id from the trash, together with its snapshots.",
        command: "trash restore --id={on} --name={name}", fields: &[("name", "New name", "")],
    },
    Action {
        id: "maintain", label: "Start maintenance", call: "SetMaintenance", redirect_to: "node",
        is_dangerous: true,
        about: "During maintenance, the node can be offline without triggering a rebuild or an alert.",
        command: "node maintenance {on} {time}", fields: &[("time", "Maximum duration", "2h")],
    },
    Action {
        id: "end-maintenance", label: "End maintenance", call: "SetMaintenance", redirect_to: "node", is_dangerous: false,
        about: "If the node is still down, it is reported as a problem again.",
        command: "node maintenance {on} --end", fields: &[],
    },
    Action {
        id: "drain-node", label: "Drain", call: "DrainNode", redirect_to: "node", is_dangerous: true,
        about: "Moves all replicas to other nodes while this node keeps serving I/O. No new replicas are placed on it.",
        command: "node drain {on} --yes", fields: &[],
    },
    Action {
        id: "undrain-node", label: "Undrain", call: "DrainNode", redirect_to: "node", is_dangerous: false,
        about: "Replicas can be placed on the node again.",
        command: "node undrain {on}", fields: &[],
    },
    Action {
        id: "scrub", label: "Scrub", call: "ScrubDevices", redirect_to: "node", is_dangerous: false,
        about: "The node reads all data on its devices and verifies the checksums.",
        command: "node scrub {on}", fields: &[],
    },
    Action {
        id: "drain-device", label: "Drain", call: "DrainDevice", redirect_to: "device", is_dangerous: true,
        about: "Moves all replicas to other devices. No new replicas are placed on this device.",
        command: "device drain {on} --yes", fields: &[],
    },
    Action {
        id: "undrain-device", label: "Undrain", call: "DrainDevice", redirect_to: "device", is_dangerous: false,
        about: "Replicas can be placed on the device again.",
        command: "device undrain {on}", fields: &[],
    },
    Action {
        id: "mute", label: "Mute", call: "MuteProblem", redirect_to: "problems", is_dangerous: false,
        about: "A muted problem raises no alert. The mute ends early if the problem gets worse.",
        command: "health mute {on} {time} --why {why}",
        fields: &[("time", "Duration", "4h"), ("why", "Reason", "replacement disk ordered")],
    },
    Action {
        id: "acknowledge", label: "Acknowledge errors", call: "AcknowledgeGuestErrors", redirect_to: "volume",
        is_dangerous: false,
        about: "Clears the I/O errors that the volume's guests have received. A new error raises the problem again.",
        command: "health ack {on}", fields: &[],
    },
    Action {
        id: "unmute", label: "Unmute", call: "UnmuteProblem", redirect_to: "problems", is_dangerous: false,
        about: "The problem raises alerts again.",
        command: "health unmute {on}", fields: &[],
    },
    Action {
        id: "test-receiver", label: "Test", call: "TestReceiver", redirect_to: "notifications", is_dangerous: false,
        about: "The metadata leader sends a test notification to the receiver, and shows the result.",
        command: "notify test {on}", fields: &[],
    },
    Action {
        id: "remove-receiver", label: "Remove", call: "RemoveReceiver", redirect_to: "notifications",
        is_dangerous: false,
        about: "The receiver gets no more notifications. Those that are pending are discarded.",
        command: "notify remove {on}", fields: &[],
    },
];

fn all() -> impl Iterator<Item = &'static Action> {
    ALL.iter().chain(super::schedule::ACTIONS)
}

impl Action {
    pub(super) fn find(id: &str) -> Result<&'static Action, Failure> {
        all()
            .find(|it| it.id == id)
            .ok_or_else(|| Failure::new(FailureKind::NotFound, "unknown action"))
    }

    pub(super) fn needs(&self, key: &str) -> bool {
        !self.is_flag(key) && !self.command.contains(&format!("={{{key}}}"))
    }

    pub(super) fn is_flag(&self, key: &str) -> bool {
        self.command.contains(&format!("[--{key}]"))
    }

    /// Iterates over the fields that the command uses.
    pub(super) fn used_fields(&self) -> impl Iterator<Item = &'static Field> {
        let fields = self.fields.iter();
        fields.filter(|it| self.is_flag(it.0) || self.command.contains(&format!("{{{}}}", it.0)))
    }

    /// Expands the command template into arguments for `cairn`, looking up each placeholder with `value`. A value is
    /// never split into several arguments.
    pub(super) fn expand(&self, value: impl Fn(&str) -> String) -> Vec<String> {
        let word = |pattern: &str| {
            if let Some(key) = pattern.strip_prefix("[--").and_then(|rest| rest.strip_suffix(']')) {
                return (!value(key).is_empty()).then(|| format!("--{key}"));
            }
            let parts = pattern.split(['{', '}']).enumerate();
            let word =
                String::from_iter(parts.map(|(at, part)| if at % 2 == 1 { value(part) } else { part.to_string() }));
            let is_empty_option = pattern.starts_with("--") && pattern.starts_with(&format!("{word}{{"));
            (!is_empty_option).then_some(word)
        };
        self.command.split(' ').filter_map(word).collect()
    }

    /// Validates the submitted `form` and returns the arguments for `cairn`.
    pub(super) fn arguments(&self, form: &Params) -> Result<Vec<String>, Failure> {
        // Prevent option injection: 1. A user names a volume `--credential=FILE`. 2. The command parses that name as an
        // option.
        let mut values = self.fields.iter().map(|it| it.0).chain(["on"]).map(|key| form.get(key));
        if let Some(value) = values.find(|value| value.starts_with('-')) {
            return Err(Failure::usage(format!("`{value}` must not begin with a dash")));
        }
        if self.is_dangerous && form.get("confirm") != form.get("on") {
            return Err(Failure::new(FailureKind::Refused, "not confirmed: nothing was changed")
                .hint(format!("Type `{}` to confirm.", form.get("on"))));
        }
        Ok(self.expand(|key| form.get(key).to_string()))
    }
}

/// Returns, for each console action, the admin API call that it needs and example `cairn` arguments. A test of the
/// `cairn` binary checks that these arguments parse.
pub fn examples() -> Vec<(&'static str, Vec<String>)> {
    let example = |action: &Action, key: &str| match (action.fields.iter().find(|it| it.0 == key), action.id) {
        (Some(field), _) => field.2,
        (None, "clone" | "restore-backup") => "vm1@monday",
        (None, "mute" | "unmute") => "node-down:host-1",
        (None, _) => "12345678",
    };
    all()
        .map(|it| (it.call, it.expand(|key| example(it, key).to_string())))
        .collect()
}
