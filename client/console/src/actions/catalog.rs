//! Catalog of all console actions, each with its form fields and the `cairn` command that it runs.

use cairn_ops::{Failure, FailureKind};

use crate::limits::{ROWS_MAX, SELECTION_BYTES_MAX};
use crate::params::Params;

/// A form field, as `(key, label, example value)`. A field without a label is hidden: the link to the form sets it.
/// `menus` decides by the key whether a field is a menu.
pub(super) type Field = (&'static str, &'static str, &'static str);

/// The checkbox of `[--yes]`, for a command that asks only in some cases. A form shows it only below the question.
pub(super) const CONSENT: Field = (
    "yes",
    "Make the change, and accept the loss that is described above",
    "",
);

/// The harm that an action can do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Danger {
    None,
    /// The action discards something that is easy to set up again. Its buttons are red.
    Low,
    /// The action can lose data or stop guests. Its buttons are red, and the user must type the name of its subject.
    High,
}

/// The kind of subject whose present state a form shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Preview {
    None,
    Volume,
    Snapshot,
    Tenant,
    Node,
    Device,
    Host,
    Mirror,
}

/// The way in which an action treats several subjects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Bulk {
    Refused,
    /// One command runs for each volume.
    Separately,
    /// One command names all volumes, and takes them at the same point in time.
    Together,
}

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
    pub(super) danger: Danger,
    pub(super) preview: Preview,
    pub(super) bulk: Bulk,
}

/// The defaults of the tables of actions.
pub(super) const PLAIN: Action = Action {
    id: "",
    label: "",
    about: "",
    call: "",
    command: "",
    fields: &[],
    redirect_to: "",
    danger: Danger::None,
    preview: Preview::None,
    bulk: Bulk::Refused,
};

#[rustfmt::skip]
const ALL: &[Action] = &[
    Action {
        id: "create", label: "Create volume", call: "CreateVolume", redirect_to: "volume",
        about: "Volumes are thin-provisioned: they use space only as data is written.",
        command: "volume create {name} {size} --tenant={tenant} --replicas={replicas} --profile={profile}",
        fields: &[
            ("name", "Name", "vm1"), ("size", "Size", "10GiB"), ("replicas", "Replicas", "3"),
            ("profile", "Profile", ""), ("tenant", "Tenant", ""),
        ],
        ..PLAIN
    },
    Action {
        id: "resize", label: "Resize", call: "ResizeVolume", redirect_to: "volume",
        about: "A volume can be grown while it is in use. It can't be shrunk.",
        command: "volume resize {on} {size}", fields: &[("size", "New size, or +SIZE to add", "+5GiB")],
        ..PLAIN
    },
    Action {
        id: "snapshot", label: "Snapshot", call: "CreateSnapshots", redirect_to: "volume",
        about: "A snapshot preserves the current contents, of all selected volumes at the same point in time. \
             Guests keep running.",
        command: "snapshot create {on}@{snapshot} --expire={expire}",
        fields: &[("snapshot", "Snapshot name", "monday"), ("expire", "Expire after", "7d")],
        bulk: Bulk::Together, ..PLAIN
    },
    Action {
        id: "back-up", label: "Back up", call: "CreateBackups", redirect_to: "backups",
        about: "Uploads the changes since the last backup to the backup store. The guest keeps running.",
        command: "backup create {on} --to={store} --no-wait", fields: &[("store", "Backup store", "")],
        bulk: Bulk::Together, ..PLAIN
    },
    Action {
        id: "restore-backup", label: "Restore", call: "RestoreBackup", redirect_to: "backups",
        about: "Restores the backup to a new volume. To replace a deleted volume, take over: the new volume then gets \
             its settings, and continues its backups.",
        command: "backup restore {on} {name} --store={store} --series={series} --profile={profile} [--settings] \
             [--take-over] [--now] [--skip-damaged] --no-wait",
        fields: &[
            ("name", "Name of the new volume", "vm2"), ("profile", "Profile", ""), ("store", "", "s3"),
            ("series", "", ""), ("settings", "Restore labels, limits and schedules", ""),
            ("take-over", "Take over from the original volume", ""),
            ("now", "Use at once, and fill in the background", ""),
            ("skip-damaged", "Write zeroes in place of damaged blocks", ""),
        ],
        ..PLAIN
    },
    Action {
        id: "restore-in-place", label: "Overwrite", call: "RestoreBackup", redirect_to: "backups",
        about: "Replaces the contents of the volume with the backup. The volume must not be in use. Its current \
             contents are kept as a snapshot for one day.",
        command: "backup restore {on}@{backup} {on} --store={store} --series={series} --in-place --yes --no-wait",
        fields: &[("backup", "Backup", "latest"), ("store", "", "s3"), ("series", "", "")],
        danger: Danger::High, preview: Preview::Volume, ..PLAIN
    },
    Action {
        id: "cancel-job", label: "Cancel job", call: "CancelJob", redirect_to: "backups",
        about: "Stops the job. A cancelled restore leaves no volume behind. A scheduled backup is retried later.",
        command: "backup cancel {on}",
        danger: Danger::Low, ..PLAIN
    },
    Action {
        id: "clone", label: "Clone", call: "CloneVolume", redirect_to: "volume",
        about: "A clone is a copy-on-write volume based on the snapshot. It is ready to use immediately.",
        command: "volume clone {on} {name}", fields: &[("name", "Name of the new volume", "vm2")],
        ..PLAIN
    },
    Action {
        id: "roll-back", label: "Roll back", call: "RollBack", redirect_to: "volume",
        about: "Replaces the contents of the volume with the snapshot. Stop the guest first. The current contents are \
             kept as a snapshot for one day, and newer snapshots stay.",
        command: "snapshot rollback {on} --yes --timeout=30s",
        danger: Danger::High, preview: Preview::Snapshot, ..PLAIN
    },
    Action {
        id: "delete-snapshot", label: "Delete snapshot", call: "DeleteSnapshots", redirect_to: "volume",
        about: "Deletes the snapshot permanently: it does not go to the trash. The volume and its other snapshots \
                stay.",
        command: "snapshot delete {on} [--when-unused] --yes",
        fields: &[("when-unused", "If it has clones, hide it now and delete it after the last of them", "")],
        danger: Danger::High, preview: Preview::Snapshot, ..PLAIN
    },
    Action {
        id: "replicas", label: "Set replicas", call: "UpdateVolume", redirect_to: "volume",
        about: "Guests keep running while replicas are added or removed. The write quorum changes with the number. \
             With fewer replicas, fewer failures lose the data.",
        command: "volume set {on} --replicas {replicas} --yes", fields: &[("replicas", "Replicas", "3")],
        danger: Danger::High, preview: Preview::Volume, bulk: Bulk::Separately,
    },
    Action {
        id: "profile", label: "Set profile", call: "UpdateVolume", redirect_to: "volume",
        about: "Replicas are added, removed and moved in the background until they match the profile.",
        command: "volume set {on} --profile {profile} --yes", fields: &[("profile", "Profile", "fast")],
        danger: Danger::High, preview: Preview::Volume, bulk: Bulk::Separately,
    },
    Action {
        id: "label", label: "Set label", call: "UpdateVolume", redirect_to: "volume",
        about: "Adds a label, or replaces its value. Schedules can select volumes by label.",
        command: "volume set {on} --label {label} [--yes]",
        fields: &[("label", "Label, as KEY=VALUE", "tier=gold"), CONSENT],
        bulk: Bulk::Separately, ..PLAIN
    },
    Action {
        id: "limit", label: "Limit", call: "SetVolumeLimits", redirect_to: "volume",
        about: "An empty field keeps its current value, and 0 clears it. Changes apply to a running guest within \
             seconds.",
        command: "volume limit {on} --iops={iops} --mib={mib} --floor-iops={floor} --weight={weight}",
        fields: &[
            ("iops", "Maximum IOPS", "3000"), ("mib", "Maximum MiB/s", "250"), ("floor", "Reserved IOPS", "500"),
            ("weight", "Weight", "100"),
        ],
        bulk: Bulk::Separately, ..PLAIN
    },
    Action {
        id: "tcp-takeover", label: "TCP takeover", call: "UpdateVolume", redirect_to: "volume",
        about: "If allowed, a guest that connects over TCP takes the volume from a running guest, which then gets I/O \
             errors. Allow it only during a live migration over TCP.",
        command: "volume set {on} --tcp-takeover={allow}", fields: &[("allow", "Allow a takeover", "false")],
        danger: Danger::Low, ..PLAIN
    },
    Action {
        id: "compression", label: "Set compression", call: "UpdateVolume", redirect_to: "volume",
        about: "Whether devices compress cold data. Turning it off expands nothing. With auto, the profile decides.",
        command: "volume set {on} --compression {compression}", fields: &[("compression", "Compression", "auto")],
        ..PLAIN
    },
    Action {
        id: "serial", label: "Set serial number", call: "UpdateVolume", redirect_to: "volume",
        about: "A guest that mounts by /dev/disk/by-id finds the disk only under its new serial number. The volume \
             must have no guest and no NVMe host.",
        command: "volume set {on} --serial {serial}", fields: &[("serial", "Serial number", "drive-scsi0")],
        danger: Danger::Low, ..PLAIN
    },
    Action {
        id: "compact", label: "Compact", call: "CompactVolume", redirect_to: "volume",
        about: "Compresses all data of the volume in the background, without waiting until it is cold.",
        command: "volume compact {on} --no-wait",
        ..PLAIN
    },
    // A form must not name a file on the console's host, so secrets are left to the command line.
    Action {
        id: "allow-host", label: "Allow host", call: "AllowHost", redirect_to: "volume",
        about: "Anyone at these addresses who knows the NQN can then use the volume, and all other guests are \
             refused. The data is not encrypted. To require a secret, run `cairn volume allow` instead.",
        command: "volume allow {on} --host {nqn} --no-secret --from {networks} --family={family}",
        fields: &[
            ("nqn", "Host NQN", "nqn.2014-08.com.example:esx1"),
            ("networks", "Networks, separated by commas", "10.0.0.31/32"), ("family", "Family", ""),
        ],
        preview: Preview::Volume, ..PLAIN
    },
    Action {
        id: "deny-host", label: "Deny host", call: "DenyHost", redirect_to: "volume",
        about: "The NVMe host loses access to the volume. If it is connected, it gets I/O errors.",
        command: "volume deny {on} --host {nqn} --yes --timeout=30s",
        fields: &[("nqn", "Host NQN", "nqn.2014-08.com.example:esx1")],
        danger: Danger::High, preview: Preview::Volume, ..PLAIN
    },
    Action {
        id: "evict", label: "Evict", call: "EvictVolume", redirect_to: "volume",
        about: "The current guest permanently loses access to the volume and gets I/O errors. Another guest can use \
             the volume immediately. All NVMe hosts are denied.",
        command: "volume evict {on} --yes",
        danger: Danger::High, preview: Preview::Volume, ..PLAIN
    },
    Action {
        id: "delete", label: "Delete", call: "TrashVolume", redirect_to: "volumes",
        about: "The volume and its snapshots are moved to the trash.",
        command: "volume delete {on} --yes",
        danger: Danger::High, preview: Preview::Volume, bulk: Bulk::Separately, ..PLAIN
    },
    Action {
        id: "restore", label: "Restore", call: "RestoreVolume", redirect_to: "volumes",
        about: "Restores the volume with this id from the trash, together with its snapshots.",
        command: "trash restore --id={on} --name={name}", fields: &[("name", "New name", "")],
        ..PLAIN
    },
    Action {
        id: "maintain", label: "Start maintenance", call: "SetMaintenance", redirect_to: "node",
        about: "During maintenance, the node can be offline without triggering a rebuild or an alert.",
        command: "node maintenance {on} {time}", fields: &[("time", "Maximum duration", "2h")],
        danger: Danger::High, preview: Preview::Node, ..PLAIN
    },
    Action {
        id: "end-maintenance", label: "End maintenance", call: "SetMaintenance", redirect_to: "node",
        about: "If the node is still down, it is reported as a problem again.",
        command: "node maintenance {on} --end",
        ..PLAIN
    },
    Action {
        id: "drain-node", label: "Drain", call: "DrainNode", redirect_to: "node",
        about: "Moves all replicas to other nodes while this node keeps serving I/O. No new replicas are placed on it.",
        command: "node drain {on} --yes",
        danger: Danger::High, preview: Preview::Node, ..PLAIN
    },
    Action {
        id: "undrain-node", label: "Undrain", call: "DrainNode", redirect_to: "node",
        about: "Replicas can be placed on the node again.",
        command: "node undrain {on}",
        ..PLAIN
    },
    Action {
        id: "scrub", label: "Scrub", call: "ScrubDevices", redirect_to: "node",
        about: "The node reads all data on its devices and verifies the checksums.",
        command: "node scrub {on}",
        ..PLAIN
    },
    Action {
        id: "drain-device", label: "Drain", call: "DrainDevice", redirect_to: "device",
        about: "Moves all replicas to other devices. No new replicas are placed on this device.",
        command: "device drain {on} --yes",
        danger: Danger::High, preview: Preview::Device, ..PLAIN
    },
    Action {
        id: "undrain-device", label: "Undrain", call: "DrainDevice", redirect_to: "device",
        about: "Replicas can be placed on the device again.",
        command: "device undrain {on}",
        ..PLAIN
    },
    Action {
        id: "mute", label: "Mute", call: "MuteProblem", redirect_to: "problems",
        about: "A muted problem raises no alert. The mute ends early if the problem gets worse.",
        command: "health mute {on} {time} --why {why}",
        fields: &[("time", "Duration", "4h"), ("why", "Reason", "replacement disk ordered")],
        ..PLAIN
    },
    Action {
        id: "acknowledge", label: "Acknowledge errors", call: "AcknowledgeGuestErrors", redirect_to: "volume",
        about: "Clears the I/O errors that the volume's guests have received. A new error raises the problem again.",
        command: "health ack {on}",
        ..PLAIN
    },
    Action {
        id: "unmute", label: "Unmute", call: "UnmuteProblem", redirect_to: "problems",
        about: "The problem raises alerts again.",
        command: "health unmute {on}",
        ..PLAIN
    },
    Action {
        id: "test-receiver", label: "Test", call: "TestReceiver", redirect_to: "notifications",
        about: "The metadata leader sends a test notification to the receiver, and shows the result.",
        command: "notify test {on}",
        ..PLAIN
    },
    Action {
        id: "remove-receiver", label: "Remove", call: "RemoveReceiver", redirect_to: "notifications",
        about: "The receiver gets no more notifications. Those that are pending are discarded.",
        command: "notify remove {on}",
        danger: Danger::Low, ..PLAIN
    },
];

fn all() -> impl Iterator<Item = &'static Action> {
    ALL.iter()
        .chain(super::schedule::ACTIONS)
        .chain(super::cluster::ACTIONS)
        .chain(super::mirror::ACTIONS)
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

    /// Returns the subjects that `form` names, without duplicates. Empty for an action that has no subject.
    pub(super) fn subjects<'a>(&self, form: &'a Params) -> Result<Vec<&'a str>, Failure> {
        if !self.command.contains("{on}") {
            return Ok(Vec::new());
        }
        let mut subjects = Vec::from_iter(form.all("on"));
        subjects.sort_unstable();
        subjects.dedup();
        let bytes: usize = subjects.iter().map(|it| it.len()).sum();
        match subjects.len() {
            0 => Err(Failure::usage("nothing is selected").hint("Go back, and select at least one item.")),
            2.. if self.bulk == Bulk::Refused => Err(Failure::usage("this action applies to one item at a time")),
            count if count > ROWS_MAX || bytes > SELECTION_BYTES_MAX => {
                Err(Failure::usage("the selection is too large").hint("Go back, and select fewer volumes."))
            }
            _ => Ok(subjects),
        }
    }

    /// Splits `subjects` into the groups for which one command runs.
    pub(super) fn batches<'a, 'b>(&self, subjects: &'a [&'b str]) -> Vec<&'a [&'b str]> {
        match self.bulk {
            Bulk::Separately => subjects.chunks(1).collect(),
            Bulk::Refused | Bulk::Together => vec![subjects],
        }
    }

    /// Expands the command template into arguments for `cairn`, looking up each field with `value`. An argument with
    /// `{on}` is repeated for each of `subjects`. A value is never split into several arguments.
    pub(super) fn expand(&self, subjects: &[&str], value: impl Fn(&str) -> String) -> Vec<String> {
        let argument = |pattern: &str, subject: &str| {
            if let Some(key) = pattern.strip_prefix("[--").and_then(|rest| rest.strip_suffix(']')) {
                return (!value(key).is_empty()).then(|| format!("--{key}"));
            }
            let parts = pattern.split(['{', '}']).enumerate();
            let argument = String::from_iter(parts.map(|(index, part)| match (index % 2, part) {
                (0, _) => part.to_string(),
                (_, "on") => subject.to_string(),
                _ => value(part),
            }));
            let is_empty_option = pattern.starts_with("--") && pattern.starts_with(&format!("{argument}{{"));
            (!is_empty_option).then_some(argument)
        };
        let mut arguments = Vec::new();
        for pattern in self.command.split(' ') {
            let subjects = if pattern.contains("{on}") { subjects } else { &[""][..] };
            arguments.extend(subjects.iter().filter_map(|subject| argument(pattern, subject)));
        }
        arguments
    }

    /// Checks the values and the confirmation in the submitted `form`.
    pub(super) fn validate(&self, subjects: &[&str], form: &Params) -> Result<(), Failure> {
        // Prevent option injection: 1. A user names a volume `--credential=FILE`. 2. The command parses that name as an
        // option.
        let mut values = self
            .fields
            .iter()
            .map(|it| form.get(it.0))
            .chain(subjects.iter().copied());
        if let Some(value) = values.find(|value| value.starts_with('-')) {
            return Err(Failure::usage(format!("`{value}` must not begin with a dash")));
        }
        let expected = selection_name(subjects);
        if self.danger == Danger::High && form.get("confirm") != expected {
            return Err(Failure::new(FailureKind::Refused, "not confirmed: nothing was changed")
                .hint(format!("Type `{expected}` to confirm.")));
        }
        Ok(())
    }
}

/// Returns the name of `subjects` in the title of a form. The user types it to confirm a dangerous action.
pub(super) fn selection_name(subjects: &[&str]) -> String {
    match subjects {
        [] | [_] => subjects.concat(),
        _ => format!("{} volumes", subjects.len()),
    }
}

/// Returns, for each console action, the admin API call that it needs and example `cairn` arguments. A test of the
/// `cairn` binary checks that these arguments parse.
pub fn examples() -> Vec<(&'static str, Vec<String>)> {
    let example = |action: &Action| {
        let subjects: &[&str] = match action.id {
            _ if action.bulk == Bulk::Together => &["vm1", "vm2"],
            "clone" | "restore-backup" | "roll-back" | "delete-snapshot" => &["vm1@monday"],
            "mute" | "unmute" => &["node-down:host-1"],
            "setting" => &["rebuild-after"],
            _ => &["12345678"],
        };
        let field = |key: &str| action.fields.iter().find(|it| it.0 == key).map(|it| it.2.to_string());
        (
            action.call,
            action.expand(subjects, |key| field(key).unwrap_or_default()),
        )
    };
    all().map(example).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commands(form: &str) -> Result<Vec<String>, String> {
        let form = Params::parse(form.as_bytes());
        let action = Action::find(form.get("what")).unwrap();
        let subjects = action.subjects(&form).map_err(|it| it.message)?;
        action.validate(&subjects, &form).map_err(|it| it.message)?;
        let line = |batch| action.expand(batch, |key| form.get(key).to_string()).join(" ");
        Ok(action.batches(&subjects).into_iter().map(line).collect())
    }

    #[test]
    fn multi_volume_selection_runs_one_snapshot_command_but_one_delete_per_volume() {
        assert_eq!(
            commands("what=snapshot&on=b&on=a&on=b&snapshot=s").unwrap(),
            ["snapshot create a@s b@s"]
        );
        assert_eq!(
            commands("what=delete&on=a&on=b&confirm=2+volumes").unwrap(),
            ["volume delete a --yes", "volume delete b --yes"]
        );
    }

    #[test]
    fn a_bad_selection_runs_no_command() {
        let crowd = String::from_iter((0..=ROWS_MAX).map(|index| format!("&on=vm{index}")));
        for (form, message) in [
            ("what=delete&on=a&on=b&confirm=a", "not confirmed"),
            ("what=delete&on=&confirm=", "nothing is selected"),
            ("what=limit&on=a&on=--none", "must not begin with a dash"),
            ("what=evict&on=a&on=b&confirm=2+volumes", "one item at a time"),
            (&format!("what=limit{crowd}"), "too large"),
        ] {
            assert!(commands(form).unwrap_err().contains(message), "{form}");
        }
    }

    #[test]
    fn actions_that_pass_the_yes_flag_are_marked_dangerous_and_have_a_preview() {
        for action in all().filter(|it| it.command.contains(" --yes")) {
            assert!(
                action.danger == Danger::High && action.preview != Preview::None,
                "{}",
                action.id
            );
        }
    }
}
