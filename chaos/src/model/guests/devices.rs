//! Block devices in the guest fencing model (D7, D8), and a virtualization platform that creates them at any time and
//! migrates VMs between them.
//!
//! The platform gives one guarantee: a migration source never resumes once its target has run. The metadata servers may
//! consider any guest dead.

use cairn_client::fencing::api::{DeviceState, PlugPolicy};
use cairn_meta::state::guests::Liveness;
use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Ruling, Verdict};
use cairn_proto::ids::{Family, Generation, GuestName};

use super::Rule;
use super::vms::{VMS_MAX, Vm, vm_of};
use super::world::World;

pub(super) struct Device {
    /// The device's plug policy. It becomes `Resumed` once the kernel has the device.
    pub(super) plug: PlugPolicy,
    /// The index of the first block device of this device's VM, which identifies the VM across migrations. `None` if
    /// the VM can't be migrated.
    family: Option<usize>,
    /// The target of the device's migration, if one has begun.
    target: Option<usize>,
    /// Whether the device's VM has moved to the target.
    is_stopped: bool,
}

impl World {
    pub(super) fn start_device(&mut self, export: usize, pick: usize) {
        let plug = if pick.is_multiple_of(5) {
            PlugPolicy::Forced
        } else {
            PlugPolicy::New
        };
        self.plug(export, plug, (!pick.is_multiple_of(4)).then_some(self.vms.len()));
    }

    fn plug(&mut self, export: usize, plug: PlugPolicy, family: Option<usize>) -> Option<usize> {
        let vm = Some(self.vms.len()).filter(|vm| *vm < VMS_MAX)?;
        let device = Some(Device {
            plug,
            family,
            target: None,
            is_stopped: false,
        });
        // A migration target counts as a read-only tool, because only udev reads the device until the VM arrives.
        let is_tool = family.is_some_and(|first| first != vm);
        self.vms.push(Vm {
            export,
            device,
            is_tool,
            ..Vm::default()
        });
        let kin = family.map_or("no family".to_string(), |first| format!("the family of G{first}"));
        self.say(format_args!(
            "G{vm}, a block device ({plug:?}) of {kin}, starts at E{export}"
        ));
        self.vms[vm].connection = Some(self.connect(vm));
        Some(vm)
    }

    fn device(&mut self, vm: usize) -> &mut Device {
        self.vms[vm]
            .device
            .as_mut()
            .expect("all guests of this walk are block devices")
    }

    pub(super) fn family_of(&self, vm: usize) -> Option<Family> {
        let Some(device) = &self.vms[vm].device else {
            return Some(Family([self.vms[vm].family as u8; 16]));
        };
        let first = device.family?;
        Some(Family([if self.lacks(Rule::Family) { 0 } else { first as u8 }; 16]))
    }

    pub(super) fn may_send(&self, vm: usize) -> bool {
        self.vms[vm]
            .device
            .as_ref()
            .is_none_or(|device| device.plug == PlugPolicy::Resumed && !device.is_stopped)
    }

    pub(super) fn device_told(&mut self, connection: usize, state: &DeviceState) {
        let vm = self.connections[connection].vm;
        self.say(format_args!("G{vm} is {}", state.as_str()));
        if matches!(state, DeviceState::Serving | DeviceState::Following) {
            self.device(vm).plug = PlugPolicy::Resumed;
        }
    }

    pub(super) fn remove_device(&mut self, vm: usize) {
        let connection = self.connection_of(vm).unwrap_or_else(|| self.connect(vm));
        self.say(format_args!("G{vm} is detached"));
        (self.vms[vm].is_dead, self.vms[vm].open) = (true, None);
        self.close(connection, true);
    }

    /// Takes the next step in migrating the VM of the block device `source`: creates the target device, aborts the
    /// migration, or moves the VM. The platform does not know whether the VM still has its disk.
    pub(super) fn move_device(&mut self, source: usize, export: usize, pick: usize) {
        let family = self.device(source).family;
        if family.is_none() || !self.may_send(source) || self.vms[source].is_tool {
            return;
        }
        let Some(target) = self.device(source).target else {
            self.device(source).target = self.plug(export, PlugPolicy::New, family);
            return;
        };
        if self.vms[target].is_dead || pick.is_multiple_of(7) {
            self.say(format_args!("the migration to G{target} fails, and G{source} goes on"));
            self.device(source).target = None;
        } else if self.may_send(target) {
            self.finish(source);
            self.finish(target);
            self.say(format_args!("G{source} stops, and G{target} runs with its memory"));
            self.device(source).is_stopped = true;
            (self.vms[target].memory, self.vms[target].is_tool) = (self.vms[source].memory, false);
        }
    }

    pub(super) fn believe_dead(&mut self, is_displaced: bool) {
        self.say(format_args!("meta believes that the guest is dead"));
        self.dead = Some(self.record.turn);
        if is_displaced {
            self.say(format_args!("a repair worker displaces the holder"));
            (self.holder, self.generation) = (None, self.generation.next().expect("a walk is short"));
        }
    }

    fn followers(&self) -> Vec<GuestName> {
        self.record
            .lost
            .iter()
            .filter(|loser| loser.follows)
            .map(|loser| loser.name)
            .collect()
    }

    pub(super) fn judge_device(&mut self, mut claim: Claim, terms: ClaimTerms, held: Option<Generation>) -> Ruling {
        let name = claim.guest.name;
        let vm = vm_of(claim.guest.name);
        let owner = self.record.name();
        let followers = self.followers();
        let is_dead = self.dead == Some(self.record.turn);
        let may_take = is_dead
            || claim.kind == ClaimKind::Take
            || match owner {
                Some(owner) => owner == name || (followers.contains(&name) && !self.vms[vm].is_tool),
                None => followers.is_empty() || followers.contains(&name),
            };
        let seems_dead = is_dead || self.lacks(Rule::Living) || (self.lacks(Rule::Heir) && owner.is_none());
        self.falsify_device(&mut claim);
        let liveness = if seems_dead { Liveness::Dead } else { Liveness::Alive };
        let ruling = self.record.arbitrate(1, &claim, terms, held, liveness);
        if self.lacks(Rule::Followed) {
            self.record
                .lost
                .iter_mut()
                .for_each(|loser| loser.follows |= followers.contains(&loser.name));
        }
        let mut losers = owner.iter().chain(&followers).map(|name| vm_of(*name));
        if ruling.verdict == Verdict::Granted
            && !may_take
            && self.minds_errors()
            && let Some(loser) = losers.find(|loser| *loser != vm && !self.vms[*loser].is_dead)
        {
            self.harm.get_or_insert(format!(
                "NEEDLESS ERROR: G{vm} takes the disk from G{loser}, which lives"
            ));
        }
        ruling
    }

    fn falsify_device(&mut self, claim: &mut Claim) {
        if self.lacks(Rule::LostFamily) {
            self.record.lost.iter_mut().for_each(|loser| loser.family = None);
        } else if self.lacks(Rule::Reads) && claim.kind == ClaimKind::Resume {
            claim.kind = ClaimKind::Follow;
        } else if self.lacks(Rule::Writes) && claim.kind == ClaimKind::Follow {
            claim.kind = ClaimKind::Resume;
        } else if self.lacks(Rule::Lasts)
            && let Some(own) = self.record.lost.iter_mut().find(|it| it.name == claim.guest.name)
        {
            own.follows &= own.last.run == claim.run;
        }
    }
}
