//! State and transitions of the guest fencing model.

use std::fmt;

use cairn_meta::state::guests::Guests;
use cairn_proto::guests::{Claim, ClaimTerms};
use cairn_proto::ids::{ClientId, Generation, GuestTurn};
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::Rule;
use super::exports::Export;
use super::vms::{Connection, Memory, Vm, name_of};

/// The kinds of transition in the guest fencing model.
#[derive(Clone, Copy, Debug)]
enum Kind {
    StartVm,
    /// A guest sends its next request.
    Send,
    /// A guest sends its next request, and its export runs until the request has ended.
    Work,
    /// Like `Work`, while the metadata servers do not respond.
    WorkAlone,
    KillVm,
    Unplug,
    /// A guest opens and closes a second connection. Over TCP it switches to another path instead.
    Connect,
    Migrate,
    /// An export reads one request.
    Read,
    /// One exchange between an export and meta advances: a claim is decided, a ruling is delivered, or an attachment is
    /// granted.
    Meta,
    /// An export stops waiting for the ruling on its claim. The claim may still reach meta later.
    Timeout,
    LateClaim,
    Land,
    Tick,
    Settle,
    Restart,
    Probe,
}

const KINDS: [(Kind, u32); 17] = [
    (Kind::StartVm, 2),
    (Kind::Send, 10),
    (Kind::Work, 10),
    (Kind::WorkAlone, 6),
    (Kind::KillVm, 1),
    (Kind::Unplug, 2),
    (Kind::Connect, 3),
    (Kind::Migrate, 1),
    (Kind::Read, 10),
    (Kind::Meta, 12),
    (Kind::Timeout, 2),
    (Kind::LateClaim, 1),
    (Kind::Land, 6),
    (Kind::Tick, 4),
    (Kind::Settle, 2),
    (Kind::Restart, 2),
    (Kind::Probe, 1),
];

/// One step of a random walk. Any step is valid in any state, so a failing walk can be shrunk by removing steps.
#[derive(Clone, Copy, Debug)]
pub(super) struct Act {
    kind: Kind,
    export: usize,
    pick: usize,
    coin: bool,
}

impl Act {
    /// Draws the `count` steps of a random walk. Each walk has its own weights for the kinds of step, and some walks
    /// use only one export.
    pub(super) fn draw(rng: &mut Rng, count: usize) -> Vec<Act> {
        let weights = KINDS.map(|(_, weight)| weight * rng.pick(&[1, 3, 6]));
        let exports = *rng.pick(&[1, 2, 2]);
        let act = |at| Act {
            kind: if at == 0 {
                Kind::StartVm
            } else {
                KINDS[rng.weighted(&weights)].0
            },
            export: rng.index(exports),
            pick: rng.index(840),
            coin: rng.permille(500),
        };
        (0..count).map(act).collect()
    }
}

/// The protocol through which all guests of a walk connect to their exports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    NbdUnix,
    NbdTcp,
    /// NBD over TCP, to a shared volume.
    SharedTcp,
    VhostUser,
    Block,
}

#[derive(Default)]
pub(super) struct World {
    pub(super) is_tcp: bool,
    pub(super) is_vhost: bool,
    pub(super) is_block: bool,
    pub(super) without: Option<Rule>,
    pub(super) now: Time,
    /// The volume's guest record in the metadata.
    pub(super) record: Guests,
    pub(super) generation: Generation,
    pub(super) holder: Option<ClientId>,
    /// The turn (one guest's period of having the disk) whose guest the leader believes to be dead.
    pub(super) dead: Option<GuestTurn>,
    /// A claim that has timed out at its export, and may still reach meta.
    pub(super) late: Option<(Claim, ClaimTerms)>,
    pub(super) exports: Vec<Export>,
    pub(super) vms: Vec<Vm>,
    pub(super) connections: Vec<Connection>,
    pub(super) memories: Vec<Memory>,
    pub(super) requests: u32,
    pub(super) harm: Option<String>,
    story: Option<Vec<String>>,
}

impl World {
    pub(super) fn new(protocol: Protocol, without: Option<Rule>, tells: bool) -> World {
        World {
            is_tcp: matches!(protocol, Protocol::NbdTcp | Protocol::SharedTcp),
            record: Guests::of_names(protocol == Protocol::SharedTcp, None, &[]),
            is_vhost: protocol == Protocol::VhostUser,
            is_block: protocol == Protocol::Block,
            without,
            exports: vec![Export::new(ClientId([1; 16])), Export::new(ClientId([2; 16]))],
            story: tells.then(Vec::new),
            ..World::default()
        }
    }

    /// Takes the steps `acts`. Returns their description if they violate an invariant or leave a request without a
    /// response, and `None` otherwise.
    pub(super) fn play(mut self, acts: &[Act]) -> Option<Vec<String>> {
        for act in acts {
            if self.harm.is_none() {
                self.act(*act);
            }
        }
        for vm in 0..self.vms.len() {
            if self.harm.is_none() {
                self.finish(vm);
            }
        }
        let harm = self.harm?;
        Some(self.story.into_iter().flatten().chain([harm]).collect())
    }

    fn act(
        &mut self,
        Act {
            kind,
            export,
            pick,
            coin,
        }: Act,
    ) {
        let vm = pick % self.vms.len().max(1);
        match kind {
            Kind::StartVm if self.is_block => self.start_device(export, pick),
            Kind::Probe if self.is_block && coin => self.believe_dead(pick % 2 == 0),
            Kind::StartVm => self.start_vm(export, !self.is_tcp && !self.is_vhost && pick % 4 == 0, pick % 3 != 0),
            Kind::Read => self.read(export, pick),
            Kind::Meta => self.ask_meta(export),
            Kind::Timeout => self.time_out(export),
            Kind::LateClaim => self.late_claim(),
            Kind::Land => self.land(export, pick),
            Kind::Tick => self.tick(export),
            Kind::Settle => self.settle(export),
            Kind::Restart if pick % 2 == 0 && !self.is_vhost && !self.is_block => self.take_over(export),
            Kind::Restart => self.restart(export, coin),
            Kind::Probe => self.probe(export),
            _ if self.vms.get(vm).is_none_or(|vm| vm.is_dead) => {}
            _ if self.is_paused(vm) && !matches!(kind, Kind::KillVm) => {}
            Kind::Connect | Kind::Migrate | Kind::WorkAlone if self.is_block => {
                self.move_device(vm, export, pick);
                if coin {
                    self.settle(export);
                }
            }
            Kind::Unplug if self.is_block => self.remove_device(vm),
            Kind::Send | Kind::Work if !self.may_send(vm) => {}
            Kind::Send => self.send(vm, coin),
            Kind::Work => {
                self.send(vm, coin);
                self.finish(vm);
            }
            Kind::WorkAlone => {
                let export = self.vms[vm].export;
                self.send(vm, coin);
                self.read(export, pick);
                self.tick(export);
                self.land(export, pick);
            }
            Kind::KillVm => self.kill_vm(vm),
            Kind::Unplug | Kind::Connect if self.is_tcp => self.change_path(vm, export),
            Kind::Connect | Kind::Migrate if self.is_vhost => self.move_carelessly(vm, export, pick),
            // The platform does not unplug a disk from a VM that is still being migrated.
            Kind::Unplug if !self.is_vhost && self.vms[vm].is_incoming && self.record.name() != Some(name_of(vm)) => {}
            Kind::Unplug => self.unplug(vm, coin),
            Kind::Connect => self.visit(vm),
            Kind::Migrate if self.record.shared => {}
            Kind::Migrate if self.is_tcp => self.migrate(vm, export, coin),
            Kind::Migrate => self.migrate_locally(vm, export, coin),
        }
    }

    pub(super) fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }

    /// Whether a needless error counts as a violation in this walk. If the disabled rule exists to prevent damage, only
    /// damage counts.
    pub(super) fn minds_errors(&self) -> bool {
        use Rule::{First, Goodbye, Heir, Lasts, Living, Probe, Reads};
        matches!(
            self.without,
            None | Some(Goodbye | Probe | First | Living | Heir | Reads | Lasts)
        )
    }

    pub(super) fn say(&mut self, what: fmt::Arguments<'_>) {
        if let Some(story) = self.story.as_mut().filter(|_| self.harm.is_none()) {
            story.push(what.to_string());
        }
    }
}
