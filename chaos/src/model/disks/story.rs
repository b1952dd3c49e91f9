//! Describes the steps of a counterexample in words.

use super::holder::Cause;
use super::world::{A, Power, Step, World};
use crate::model::promises::device_name;
use crate::model::state::Set;

impl World {
    /// Describes `step`, which starts in this state.
    pub(super) fn describe(&self, step: Step) -> String {
        let (name, issued) = (device_name, self.issued);
        let base = self.base().unwrap_or_default();
        let torn = |power| match power {
            Power::Stays => "",
            Power::Fails => ", which loses power in the middle of it",
        };
        match step {
            Step::Attach => "the holder dies, and a new one is granted".to_string(),
            Step::Join(device) if self.has_forgotten_writes(device) => {
                format!("the holder reaches {}, and fences itself", name(device))
            }
            Step::Join(device) => format!("the holder reaches {}", name(device)),
            Step::Leave(device) => format!("{} goes away", name(device)),
            Step::Write if self.vm.is_reverted => format!("the guest writes other data as v{}", issued + 1),
            Step::Write => format!("the guest writes v{}", issued + 1),
            Step::WriteBack => format!("the holder writes the newest intact content back as v{}", issued + 1),
            Step::Store(device, power) => format!("v{issued} reaches {}{}", name(device), torn(power)),
            Step::Copy(device, power) => {
                let what = if base.is_damaged { "a loss marker" } else { "a copy" };
                format!("{what} of v{} reaches {}{}", base.version, name(device), torn(power))
            }
            Step::ReadEarly if self.after(step).is_ok_and(|next| next.issued > issued) => {
                format!(
                    "an early read finds v{}, and writes it back as v{}",
                    base.version,
                    issued + 1
                )
            }
            Step::ReadEarly => format!("an early read finds v{}", base.version),
            Step::Read(device) => format!("v{} is read from {}", self.disk(device).block.version, name(device)),
            Step::FailRead => "a read fails".to_string(),
            Step::Serve => "the group is served".to_string(),
            Step::Compare => "the members are compared again".to_string(),
            Step::Eject(device) => format!("{} is ejected", name(device)),
            Step::Admit(device) => format!("{} is admitted", name(device)),
            Step::KeepNewer(device) => format!("{} is kept as a newer replica", name(device)),
            Step::Settle(device) => format!("the doubts of {} are settled", name(device)),
            Step::Distrust(devices) => format!("the holder marks {} as behind a watermark", names(devices)),
            Step::Watermark(devices) => format!("the watermark v{issued} reaches {}", names(devices)),
            Step::TimeOut(cause) => format!("the wait for {} times out", awaited(cause)),
            Step::AcceptLoss(cause) => format!("an operator ends the wait for {}", awaited(cause)),
            Step::Corrupt => format!("v{} is corrupted on a", self.disk(A).block.version),
            Step::CorruptPage => "a crashes, and the record page of its last batch is corrupted".to_string(),
            Step::SnapshotDisk => "the disk of a is copied".to_string(),
            Step::Revert { is_below_meta: true } => "a restarts from the copy, below meta's count".to_string(),
            Step::Revert { is_below_meta: false } => "a restarts from the copy, not below meta's count".to_string(),
            Step::SnapshotVm { has_device: false } => "the holder's VM is saved with its memory".to_string(),
            Step::SnapshotVm { has_device: true } => "the VM of the holder and a is saved with its memory".to_string(),
            Step::RevertVm => "the VM returns to its snapshot".to_string(),
            Step::Restart => "a crashes and recovers".to_string(),
            Step::Register { is_interrupted: false } => "meta finds that a has lost commits".to_string(),
            Step::Register { is_interrupted: true } => "meta finds that a has lost commits, and a crashes".to_string(),
        }
    }
}

fn names(devices: Set) -> String {
    let names: Vec<String> = devices.iter().map(|device| device_name(device).to_string()).collect();
    names.join(" and ")
}

fn awaited(cause: Cause) -> &'static str {
    match cause {
        Cause::DamagedBlocks => "a good copy",
        Cause::UndecidedWrites => "an undecided write",
        Cause::LostCommits => "a witness",
        Cause::NewerReplica => "a newer replica",
    }
}
