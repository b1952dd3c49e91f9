//! State and transitions of the model of remote hosts.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::time::Duration;

use bytes::Bytes;
use cairn_client::fencing::api::SessionId;
use cairn_meta::limits::EXPORT_SILENCE_MS;
use cairn_meta::state::State;
use cairn_meta::state::command::AdvanceDenials;
use cairn_proto::guests::{Claim, ClaimTerms};
use cairn_proto::ids::{ClientId, Generation};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_testkit::rng::{Rng, mix};

use super::Rule;
use super::export::Export;
use super::meta::{Meta, REPAIR_WORKER};
use crate::initiators::{BLOCKS, DENIALS_COMPLETE, HOSTS, Hosts, INTRUDER, PROGRESS, Portal, Workload, next_command};

const EXPORTS: usize = 2;
/// Number of blocks that the hosts use. It is small, so that their commands often conflict.
const USED_BLOCKS: usize = 2;
/// Maximum number of rounds until an export is idle, and until all commands have finished once the faults have ended.
const ROUNDS_MAX: u64 = 200;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Connect,
    /// A host issues a command.
    Issue,
    /// A host issues a command, and both exports run until they are idle.
    Work,
    /// A path stops delivering, and its host may abandon it.
    Stall,
    Resume,
    /// A network partition begins or ends. In it the holding export can't reach the metadata servers, for long enough
    /// to count as down, and the other export can't reach the replicas.
    Partition,
    Deliver,
    Receive,
    /// One exchange between an export and meta advances: a claim is decided, a ruling is delivered, or an attachment is
    /// granted.
    Meta,
    Timeout,
    LateClaim,
    Execute,
    /// An export runs until it is idle. In most of these steps its operations do not reach the replicas.
    Settle,
    Report,
    Tick,
    Renew,
    Restart,
    Elect,
    /// The operator allows or denies a host.
    Operate,
    /// The leader takes the next step in fencing a holder that has not confirmed the revocation of a host's access.
    Fence,
    Intrude,
}

const KINDS: [(Kind, u32); 21] = [
    (Kind::Connect, 8),
    (Kind::Issue, 12),
    (Kind::Work, 12),
    (Kind::Stall, 4),
    (Kind::Resume, 2),
    (Kind::Partition, 2),
    (Kind::Deliver, 6),
    (Kind::Receive, 4),
    (Kind::Meta, 6),
    (Kind::Timeout, 2),
    (Kind::LateClaim, 1),
    (Kind::Execute, 6),
    (Kind::Settle, 12),
    (Kind::Report, 6),
    (Kind::Tick, 8),
    (Kind::Renew, 2),
    (Kind::Restart, 1),
    (Kind::Elect, 1),
    (Kind::Operate, 4),
    (Kind::Fence, 1),
    (Kind::Intrude, 1),
];

/// One step of a random walk. Any step is valid in any state, so a failing walk can be shrunk by removing steps.
#[derive(Clone, Copy, Debug)]
pub(super) struct Act {
    kind: Kind,
    host: usize,
    export: usize,
    pick: usize,
    coin: bool,
}

impl Act {
    /// Draws a walk with its own mix of steps, and its own number of active hosts.
    pub(super) fn draw(rng: &mut Rng, count: usize) -> Vec<Act> {
        let weights = KINDS.map(|(_, weight)| weight * rng.pick(&[1, 3, 6]));
        let hosts = 1 + rng.index(HOSTS);
        let act = |at| Act {
            kind: match at {
                0..3 => Kind::Operate,
                3..8 => Kind::Connect,
                _ => KINDS[rng.weighted(&weights)].0,
            },
            host: rng.index(hosts),
            export: rng.index(EXPORTS),
            pick: rng.index(840),
            coin: rng.permille(500),
        };
        (0..count).map(act).collect()
    }
}

pub(super) struct World {
    without: Option<Rule>,
    pub(super) meta: Meta,
    pub(super) exports: Vec<Export>,
    pub(super) hosts: Hosts,
    pub(super) blocks: Vec<Bytes>,
    /// The replicas refuse generations below this one.
    pub(super) sealed: Generation,
    /// A claim that has timed out at its export, and may still reach meta.
    pub(super) late_claim: Option<(Claim, ClaimTerms)>,
    /// During a partition, the export that reaches only the replicas. The other one reaches only the metadata servers.
    pub(super) isolated: Option<usize>,
    stalled: BTreeSet<SessionId>,
    wanted: [bool; HOSTS],
    starts: u8,
    trace: Option<String>,
}

impl World {
    pub(super) fn new(state: State, without: Option<Rule>, is_traced: bool) -> World {
        let mut world = World {
            without,
            meta: Meta::new(state),
            exports: Vec::new(),
            hosts: Hosts::default(),
            blocks: vec![Bytes::from_static(&[0; BLOCK_BYTES]); BLOCKS + 1],
            sealed: Generation::NONE,
            late_claim: None,
            isolated: None,
            stalled: BTreeSet::new(),
            wanted: [false; HOSTS],
            starts: 0,
            trace: is_traced.then(String::new),
        };
        world.exports = (0..EXPORTS).map(|export| world.start_export(export)).collect();
        (0..EXPORTS).for_each(|export| world.report(export));
        world
    }

    fn start_export(&mut self, export: usize) -> Export {
        self.starts += 1;
        let portal = Portal::new(export, ClientId([self.starts; 16]), self.meta.id);
        self.meta.register(&portal);
        Export::new(portal)
    }

    /// Takes the steps, heals everything, and reads all blocks. Returns the violation and the trace, if there is one.
    pub(super) fn play(mut self, acts: &[Act]) -> Option<String> {
        acts.iter().for_each(|act| self.act(*act));
        self.note(format_args!("everything heals"));
        self.stalled.clear();
        self.isolated = None;
        self.wanted = [true; HOSTS];
        self.converge();
        (0..HOSTS).for_each(|host| self.hosts.issue(host, Workload::Read, host % USED_BLOCKS));
        self.converge();
        let (promise, evidence) = self.hosts.checker.violation?;
        Some(format!(
            "broken promise: {promise}: {evidence}{}",
            self.trace.unwrap_or_default()
        ))
    }

    fn act(
        &mut self,
        Act {
            kind,
            host,
            export,
            pick,
            coin,
        }: Act,
    ) {
        let path = self
            .hosts
            .paths
            .keys()
            .nth(pick % self.hosts.paths.len().max(1))
            .copied();
        match (kind, path) {
            (Kind::Connect, _) => self.hosts.connect(host, export, 1 + usize::from(pick % 4 == 0)),
            (Kind::Intrude, _) => self.hosts.connect(INTRUDER, export, 1),
            (Kind::Issue | Kind::Work, _) => {
                self.hosts.issue(host, Workload::ALL[pick % 3], coin.into());
                self.hosts
                    .send(self.meta.now, host, pick, pick % 5 == 0 || self.isolated.is_some());
                if matches!(kind, Kind::Work) {
                    (0..EXPORTS).for_each(|export| self.settle(export, true));
                }
            }
            (Kind::Stall, Some(path)) => {
                let path = self.hosts.paths_waiting_since(self.meta.now).pop().unwrap_or(path);
                self.stalled.insert(path);
                if pick % 7 > 1 {
                    self.note(format_args!("{path:?} is abandoned by its host"));
                    self.hosts.abandon(path);
                }
            }
            (Kind::Partition, _) => self.toggle_partition(),
            (Kind::Resume, _) => _ = self.stalled.pop_first(),
            (Kind::Deliver, Some(path)) => _ = self.deliver(path, host),
            (Kind::Receive, Some(path)) => _ = self.hosts.receive(self.meta.now, path),
            (Kind::Stall | Kind::Deliver | Kind::Receive, None) => {}
            (Kind::Meta, _) => _ = self.call_meta(export),
            (Kind::Timeout, _) => self.time_out(export),
            (Kind::LateClaim, _) => _ = self.late_claim.take().map(|(claim, terms)| self.decide(claim, terms)),
            (Kind::Execute, _) if !self.reaches_replicas(export) => {}
            (Kind::Execute, _) => _ = self.execute(export, pick, pick % 5 < 2),
            (Kind::Settle, _) => self.settle(export, pick % 4 == 0),
            (Kind::Report, _) => self.report(export),
            (Kind::Tick, _) => self.tick(coin.then_some(export)),
            (Kind::Renew, _) => self.renew(export, coin),
            (Kind::Restart, _) => {
                self.note(format_args!("export {export} restarts"));
                self.hosts.reset_paths(self.meta.now, export);
                self.exports[export] = self.start_export(export);
            }
            (Kind::Elect, _) => self.meta.elect(),
            (Kind::Operate, _) => {
                self.wanted[host] = !self.wanted[host] || coin;
                self.operate();
            }
            (Kind::Fence, _) => self.fence(),
        }
    }

    fn toggle_partition(&mut self) {
        let holder = self
            .exports
            .iter()
            .position(|it| Some(it.portal.run) == self.meta.holder());
        let isolated = holder.filter(|_| self.isolated.is_none());
        self.isolated = isolated;
        self.note(format_args!("export without meta: {isolated:?}"));
        if isolated.is_some() {
            (0..EXPORT_SILENCE_MS / 1000).for_each(|_| self.tick(None));
        }
    }

    fn reaches_replicas(&self, export: usize) -> bool {
        self.isolated.is_none_or(|it| it == export)
    }

    fn operate(&mut self) {
        if let Some(command) = next_command(&self.meta.state, self.meta.id, self.wanted, EXPORTS, true) {
            let name = command.tag().1;
            let wanted = self.wanted;
            let result = self.meta.commit(command);
            self.committed(format_args!("{name} towards the hosts {wanted:?}: {result:?}"));
        }
    }

    /// If the revocation of a host's access is pending, takes the next step by which a repair worker fences the holder.
    fn fence(&mut self) {
        let Some(denial) = self.hosts.checker.target().denied().find_map(|it| it.denial) else {
            return;
        };
        let generation = self.meta.volume().generation;
        if self.meta.holder() == Some(REPAIR_WORKER) {
            self.sealed = generation;
        }
        let mut command = AdvanceDenials::default();
        let is_fenced = denial.fenced_by.is_some() && self.sealed == generation;
        match is_fenced {
            true => command.sealed.push((self.meta.id, generation)),
            false => command.overdue.push((self.meta.id, generation)),
        }
        self.meta
            .commit(command.clone().into())
            .expect("the leader may advance denials");
        if !is_fenced {
            self.meta.attach(REPAIR_WORKER, None);
        }
        self.committed(format_args!("the leader commits {command:?}"));
    }

    /// Lets a second pass, in which all exports but the `frozen` one report and run their timers.
    fn tick(&mut self, frozen: Option<usize>) {
        self.meta.now += Duration::from_secs(1);
        self.note(format_args!("a second passes; frozen export: {frozen:?}"));
        for export in (0..EXPORTS).filter(|it| Some(*it) != frozen) {
            self.report(export);
            self.run_timers(export);
        }
    }

    fn settle(&mut self, export: usize, executes: bool) {
        self.apply_update(export);
        for _ in 0..ROUNDS_MAX {
            let mut has_worked = self.call_meta(export);
            has_worked |= executes && self.reaches_replicas(export) && self.execute(export, 0, false);
            let paths = self
                .hosts
                .paths
                .iter()
                .filter(|(id, it)| it.export == export && !self.stalled.contains(id));
            for path in Vec::from_iter(paths.map(|(id, _)| *id)) {
                has_worked |= self.deliver(path, 0) | self.hosts.receive(self.meta.now, path);
            }
            if !has_worked {
                return;
            }
        }
        self.hosts
            .checker
            .fail(PROGRESS, format!("export {export} is in a loop"));
    }

    /// Runs everything fairly, until all hosts are allowed and idle.
    fn converge(&mut self) {
        for round in 0..ROUNDS_MAX {
            let target = self.hosts.checker.target();
            if self.hosts.is_idle() && target.allowed().count() == HOSTS && target.denied().next().is_none() {
                return;
            }
            self.tick(None);
            for host in 0..HOSTS {
                self.operate();
                (0..EXPORTS).for_each(|export| self.hosts.connect(host, export, 1));
                self.hosts.send(self.meta.now, host, mix(round) as usize, false);
            }
            (0..EXPORTS).for_each(|export| self.settle(export, true));
            self.fence();
        }
        let promise = self
            .hosts
            .checker
            .target()
            .denied()
            .next()
            .map_or(PROGRESS, |_| DENIALS_COMPLETE);
        self.hosts.checker.fail(promise, self.hosts.describe());
    }

    pub(super) fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }

    /// Traces a change of the metadata, and shows the new state to the checker.
    pub(super) fn committed(&mut self, change: fmt::Arguments<'_>) {
        self.note(change);
        self.hosts.observe_state(self.meta.now, &self.meta.state, self.meta.id);
    }

    pub(super) fn note(&mut self, line: fmt::Arguments<'_>) {
        if let Some(trace) = self.trace.as_mut().filter(|_| self.hosts.checker.violation.is_none()) {
            write!(trace, "\n    {line}").expect("writing to a string can't fail");
        }
    }
}
