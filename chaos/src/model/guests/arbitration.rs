//! The part of the guest fencing model in which a new guest claims a disk that a living guest still has (D10, D12).
//! Also covers live migrations over NBD (D11).
//!
//! The leader's finding on whether the current guest is alive is an input of the model. At a guest's first claim the
//! finding is "unknown", and afterwards it is correct. The exception is guests with `finds_owner_dead`, whose
//! predecessor always counts as dead, even if it is alive.

use cairn_meta::state::guests::Liveness;
use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Ruling, Verdict};
use cairn_proto::ids::Generation;

use super::Rule;
use super::vms::{Memory, VMS_MAX, Vm, name_of, vm_of};
use super::world::World;

impl World {
    fn liveness_for(&mut self, vm: usize) -> Liveness {
        let has_waited = std::mem::replace(&mut self.vms[vm].has_waited, true);
        let is_owner_dead = self.record.name().is_some_and(|name| self.vms[vm_of(name)].is_dead);
        match has_waited {
            _ if self.vms[vm].finds_owner_dead => Liveness::Dead,
            false => Liveness::Unknown,
            true if is_owner_dead => Liveness::Dead,
            true => Liveness::Alive,
        }
    }

    /// Decides the claim of a VM or a tool, and checks that it harms no living guest.
    pub(super) fn judge_vm(&mut self, claim: &Claim, terms: ClaimTerms, held: Option<Generation>) -> Ruling {
        let vm = vm_of(claim.guest.name);
        let liveness = self.liveness_for(vm);
        let owner = self.record.guest.as_ref().map(|owner| owner.guest.clone());
        let is_kin = terms.is_incoming && owner.as_ref().is_some_and(|it| it.family == claim.guest.family);
        let is_handed_over = match claim.rings {
            Some(_) => claim.rings == self.record.handover,
            None => is_kin && !self.vms[vm].is_tool && claim.kind == ClaimKind::Take,
        };
        let has_rival = owner.is_some_and(|owner| match self.record.shared {
            true => owner.export != claim.guest.export,
            false => owner.name != claim.guest.name,
        });
        let ruling = self.arbitrate_falsely(claim.clone(), terms, held, liveness);
        let harm = match ruling.verdict {
            Verdict::Granted if has_rival && liveness != Liveness::Dead && !is_handed_over => {
                Some("takes the disk from a living guest")
            }
            Verdict::Granted if self.vms[vm].is_refused && !self.vms[vm].is_dead => {
                Some("was refused, and gets the disk later")
            }
            // A migration target that began to read while another VM had the disk counts as an ordinary second reader
            // (D5), so it may be refused.
            Verdict::Busy(_) if is_kin && !self.vms[vm].is_reader => {
                Some("is refused, although it is the target of a migration")
            }
            _ => None,
        };
        if let Some(harm) = harm.filter(|_| self.checks_arbitration()) {
            self.harm.get_or_insert(format!("NEEDLESS ERROR: G{vm} {harm}"));
        }
        if matches!(ruling.verdict, Verdict::Busy(_)) {
            self.vms[vm].is_excused = true;
            self.vms[vm].is_refused |= !self.record.shared && self.vms[vm].open.is_some();
        }
        ruling
    }

    fn checks_arbitration(&self) -> bool {
        let rules = [
            Rule::Alive,
            Rule::Final,
            Rule::Incoming,
            Rule::IncomingReads,
            Rule::OneExport,
        ];
        self.without.is_none_or(|rule| rules.contains(&rule))
    }

    fn arbitrate_falsely(
        &mut self,
        mut claim: Claim,
        mut terms: ClaimTerms,
        held: Option<Generation>,
        liveness: Liveness,
    ) -> Ruling {
        terms.is_forced |= self.lacks(Rule::Alive) || self.lacks(Rule::OneExport);
        terms.is_incoming &= !self.lacks(Rule::Incoming);
        if terms.is_incoming && self.lacks(Rule::IncomingReads) && claim.kind == ClaimKind::Read {
            claim.kind = ClaimKind::Take;
        } else if terms.is_incoming && self.lacks(Rule::IncomingRings) && !claim.kind.is_leaving() {
            claim.rings = None;
        }
        let ruling = self.record.arbitrate(1, &claim, terms, held, liveness);
        if self.lacks(Rule::Final) && matches!(ruling.verdict, Verdict::Busy(_)) {
            self.record.lost.retain(|loser| loser.name != claim.guest.name);
        }
        ruling
    }

    /// Takes the next step of a migration over a Unix socket. The target reads the disk at its start, while the source
    /// still runs. The platform moves only the guest that has the disk, and resumes the source only after the target
    /// has written.
    pub(super) fn migrate_locally(&mut self, source: usize, export: usize, writes: bool) {
        if self.vms[source].is_tool || self.vms[source].memory.is_none() {
            return;
        }
        let is_waiting = |target: &usize| self.vms[*target].is_incoming && !self.vms[*target].is_dead;
        let Some(target) = self.vms[source].target.filter(is_waiting) else {
            return self.start_target(source, export);
        };
        self.finish(source);
        self.finish(target);
        (0..2).for_each(|export| self.settle(export));
        let is_current = self.vms[source].memory.is_some_and(|it| !self.memories[it].is_outdated);
        if self.record.name() != Some(name_of(source)) || !is_current {
            return;
        }
        self.say(format_args!("G{source} stops, and G{target} runs with its memory"));
        self.vms[source].target = None;
        self.vms[source].is_migrated = true;
        self.vms[target].is_tool = false;
        self.vms[target].memory = Some(self.memories.len());
        self.memories.push(Memory::default());
        self.send(target, writes);
        self.finish(target);
    }

    fn start_target(&mut self, source: usize, export: usize) {
        let target = self.vms.len();
        if target >= VMS_MAX {
            return;
        }
        self.say(format_args!(
            "G{target}, the target of a migration of G{source}, starts at E{export}"
        ));
        self.vms.push(Vm {
            export,
            is_tool: true,
            is_incoming: true,
            family: self.vms[source].family,
            ..Vm::default()
        });
        self.vms[source].target = Some(target);
        self.send(target, false);
    }

    /// Returns whether the VM has stopped for a migration whose target has not written yet.
    pub(super) fn is_paused(&self, vm: usize) -> bool {
        self.vms[vm].is_migrated && self.vms[vm].memory.is_some_and(|it| !self.memories[it].is_outdated)
    }
}
