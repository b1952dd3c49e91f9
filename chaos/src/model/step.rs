//! The transition relation of the replication model: the actions enabled in a state, and their effects.

use super::coordinator::seal_quorum;
use super::device::Received;
use super::message::{End, Message};
use super::promises::Broken;
use super::rules::{Rule, Rules};
use super::scope::{Reads, Scope};
use super::state::{BLOCKS, Cell, Config, DEVICES, Op, Phase, Set, State, Version, WRITES};

/// Whether a device's response is delivered immediately, delayed, or lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// The holder gets the response at once.
    Heard,
    /// The response stays in the network, and arrives later or never.
    Late,
    /// The response is lost, or there is none. The request may arrive again, and get another response.
    Lost,
}

/// One transition of the replication model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Meta grants the next generation to this holder.
    Grant(u8),
    /// A holder reads the group map, and asks the members to seal.
    ReadMap(u8),
    /// A request arrives at a device.
    Arrive(Message, Fate),
    /// A delayed response reaches its holder.
    Hear(Message),
    /// A holder issues a write or a discard.
    Write {
        /// The holder.
        holder: u8,
        /// The block that is written.
        block: u8,
        /// Whether it is a discard.
        discard: bool,
    },
    /// A holder reads from a device. Under read grants that completes the read. Otherwise other members must confirm
    /// it.
    Read {
        /// The holder.
        holder: u8,
        /// The block that is read.
        block: u8,
        /// The device.
        device: u8,
    },
    /// A holder reads a block ahead from a device, and keeps the data for a later read (rule 67).
    ReadAhead {
        /// The holder.
        holder: u8,
        /// The block that is read.
        block: u8,
        /// The device.
        device: u8,
    },
    /// A holder that does not serve yet reads from several members (rules 69 and 70).
    ReadEarly {
        /// The holder.
        holder: u8,
        /// The block that is read.
        block: u8,
        /// The members that answer.
        from: Set,
    },
    /// A holder begins a read that it serves from its read-ahead data.
    ReadKept {
        /// The holder.
        holder: u8,
        /// The block that is read.
        block: u8,
    },
    /// A device confirms a holder's generation.
    Confirm {
        /// The holder.
        holder: u8,
        /// The device.
        device: u8,
    },
    /// A device gives a read grant to a holder.
    GiveGrant {
        /// The holder.
        holder: u8,
        /// The device.
        device: u8,
    },
    /// A read grant expires. In production it expires at the holder before it does at the device, so one step can model
    /// both.
    GrantEnds {
        /// The holder.
        holder: u8,
        /// The device.
        device: u8,
    },
    /// A holder proposes to eject a member.
    Eject {
        /// The holder.
        holder: u8,
        /// The device.
        device: u8,
    },
    /// A reconciling holder stops waiting for the members that have not responded, and ignores them until they are
    /// ejected. That makes the base final, so that resync copies may be sent (rules 21 and 34).
    Settle(u8),
    /// A holder listens again to the members that it has ignored in order to make the base final. Rule 47 forbids this,
    /// so it occurs only if that rule is disabled.
    Recall(u8),
    /// A reconciling holder forgets a member that has responded, and compares the others without it. Rule 68 forbids
    /// this, so it occurs only if that rule is disabled.
    Lose {
        /// The holder.
        holder: u8,
        /// The device.
        device: u8,
    },
    /// A holder proposes that a device joins.
    Invite {
        /// The holder.
        holder: u8,
        /// The device.
        device: u8,
    },
    /// A holder proposes to admit a joiner.
    Admit {
        /// The holder.
        holder: u8,
        /// The device.
        device: u8,
    },
    /// Meta commits a proposal; the proposer hears of it at once, or not.
    Commit {
        /// The proposal that is committed.
        proposal: Message,
        /// Whether the proposer learns of the commit at once.
        heard: bool,
    },
    /// A holder learns later that its proposal was committed.
    Learn(u8),
    /// A holder asks the members to drop their tombstones, up to that of one block (rule 24).
    DropTombstones {
        /// The holder.
        holder: u8,
        /// The block whose tombstone is dropped.
        block: u8,
    },
    /// A holder releases its attachment cleanly.
    Release(u8),
    /// A device tells a holder that a newer holder exists.
    Refusal {
        /// The holder.
        holder: u8,
        /// The device.
        device: u8,
    },
    /// A device outside the group drops its replica.
    Forget(u8),
    /// A device makes its state durable. This occurs only if a disabled rule lets it respond before that.
    Flush(u8),
    /// A device crashes and restarts. This occurs only if it has state that is not durable.
    Crash(u8),
}

/// The replication model, parameterized by the enabled rules and the search scope.
#[derive(Clone, Copy, Debug)]
pub struct Model {
    /// The enabled rules.
    pub rules: Rules,
    /// The bounds and the enabled actions.
    pub scope: Scope,
}

/// Result of a transition: the new state, and any invariant that it violated.
pub struct Step {
    /// The state after the transition.
    pub state: State,
    /// The invariant that the transition has violated, if any.
    pub broken: Option<Broken>,
}

impl Model {
    /// Collects the actions that are possible in `state`. Some of them may change nothing.
    pub fn actions(&self, state: &State, out: &mut Vec<Action>) {
        out.clear();
        let scope = &self.scope;
        for g in 1..=scope.holders {
            self.actions_of_holder(state, g, out);
        }
        let room = state.net.has_room(1);
        let late = state.net.iter().filter(|m| matches!(m.end(), End::From(_))).count();
        for message in state.net.iter() {
            match message.end() {
                End::To(_) => {
                    if state.holder(message.holder()).acts() {
                        out.push(Action::Arrive(message, Fate::Heard));
                        if late < scope.late as usize && room {
                            out.push(Action::Arrive(message, Fate::Late));
                        }
                    }
                    out.push(Action::Arrive(message, Fate::Lost));
                }
                End::From(_) => out.push(Action::Hear(message)),
                End::Meta => {
                    for heard in [true, false] {
                        out.push(Action::Commit {
                            proposal: message,
                            heard,
                        });
                    }
                }
            }
        }
        for device in 0..DEVICES as u8 {
            let at = state.device(device);
            if scope.forgets && at.replica && !state.meta.config.all().has(device) {
                out.push(Action::Forget(device));
            }
            if at.seal != at.seal_on_disk || at.cells != at.cells_on_disk {
                out.push(Action::Flush(device));
                out.push(Action::Crash(device));
            }
        }
    }

    fn actions_of_holder(&self, state: &State, g: u8, out: &mut Vec<Action>) {
        let holder = state.holder(g);
        match holder.phase {
            Phase::Waiting | Phase::MapFirst => {
                if state.meta.granted == g - 1 {
                    out.push(Action::Grant(g));
                    if holder.phase == Phase::Waiting && !self.rules.has(Rule::MapAfterGrant) {
                        out.push(Action::ReadMap(g));
                    }
                }
            }
            Phase::Granted => out.push(Action::ReadMap(g)),
            Phase::Attaching => {
                if holder.complete && !holder.config.joining.is_empty() && !holder.is_settled() {
                    out.push(Action::Settle(g));
                }
                if !self.rules.has(Rule::IgnoredForGood) && !holder.ignored.is_empty() && holder.proposed.is_none() {
                    out.push(Action::Recall(g));
                }
                let heard = holder.sealed.and(holder.config.insync);
                let has_spare = heard.len() > seal_quorum(holder.config.insync);
                if !self.rules.has(Rule::BaseStays) && has_spare && holder.proposed.is_none() {
                    out.extend(heard.iter().map(|device| Action::Lose { holder: g, device }));
                }
                self.changes(state, g, out);
                if self.scope.early && holder.complete {
                    self.operations(state, g, out);
                }
            }
            Phase::Serving => {
                self.changes(state, g, out);
                self.operations(state, g, out);
                let idle = holder.ops.iter().all(|op| *op == Op::Idle);
                if self.scope.releases && idle && holder.proposed.is_none() {
                    out.push(Action::Release(g));
                }
            }
            Phase::Released | Phase::Fenced => {}
        }
        for device in 0..DEVICES as u8 {
            if holder.granted_by.has(device) {
                out.push(Action::GrantEnds { holder: g, device });
            }
            let asked = holder.acts() && holder.config.all().has(device) && holder.phase != Phase::Granted;
            let heeds = self.scope.refusals || !self.rules.has(Rule::RefusalKills);
            if heeds && asked && state.device(device).seal > g {
                out.push(Action::Refusal { holder: g, device });
            }
        }
    }

    fn changes(&self, state: &State, g: u8, out: &mut Vec<Action>) {
        let holder = state.holder(g);
        if holder.proposed.is_some() {
            out.push(Action::Learn(g));
        }
        if holder.config.epoch >= self.scope.changes {
            return;
        }
        for device in 0..DEVICES as u8 {
            if self.scope.ejects && holder.may_eject(self.rules, device) {
                out.push(Action::Eject { holder: g, device });
            }
            if !self.scope.joins {
                continue;
            }
            let small = holder.config.insync.len() < DEVICES;
            if small && holder.config.joining.is_empty() && holder.may_propose(self.rules) {
                let outside = !holder.config.insync.has(device);
                if outside {
                    out.push(Action::Invite { holder: g, device });
                }
            }
            if holder.may_admit(self.rules, g, device) {
                out.push(Action::Admit { holder: g, device });
            }
        }
    }

    fn operations(&self, state: &State, g: u8, out: &mut Vec<Action>) {
        let holder = state.holder(g);
        let members = holder
            .config
            .insync
            .or(holder.proposed.map_or(Set::NONE, |next| next.insync));
        for block in 0..self.scope.blocks {
            let op = holder.ops[block as usize];
            if op == Op::Idle {
                let room = state.net.has_room(DEVICES);
                if holder.issued < self.scope.writes[g as usize - 1] && room {
                    for discard in [false, true] {
                        if self.scope.discards || !discard {
                            out.push(Action::Write {
                                holder: g,
                                block,
                                discard,
                            });
                        }
                    }
                }
                if holder.phase != Phase::Serving {
                    self.early_reads(state, g, block, out);
                    continue;
                }
                if self.scope.reads != Reads::No {
                    for device in holder.readable(self.rules, block).iter() {
                        out.push(Action::Read {
                            holder: g,
                            block,
                            device,
                        });
                    }
                }
                if holder.ahead[block as usize].is_known() {
                    out.push(Action::ReadKept { holder: g, block });
                } else if self.scope.reads_ahead {
                    let devices = holder.readable(self.rules, block).iter();
                    out.extend(devices.map(|device| Action::ReadAhead {
                        holder: g,
                        block,
                        device,
                    }));
                }
                if self.scope.discards && self.may_drop(state, g, block) {
                    out.push(Action::DropTombstones { holder: g, block });
                }
            }
        }
        let reading = holder.ops.iter().any(|op| matches!(op, Op::Read { .. }));
        for device in members.iter() {
            let keeps = !self.rules.has(Rule::ConfirmAfter) && self.scope.reads == Reads::Confirmed;
            if reading || keeps {
                out.push(Action::Confirm { holder: g, device });
            }
            if self.scope.reads == Reads::Granted && !holder.granted_by.has(device) {
                out.push(Action::GiveGrant { holder: g, device });
            }
        }
    }

    /// Adds the possible early reads of `block` to `out`: one for each set of at least `S(I)` sealed members, because
    /// any such set may be the one that responds in time (rule 69).
    fn early_reads(&self, state: &State, g: u8, block: u8, out: &mut Vec<Action>) {
        let holder = state.holder(g);
        // Each early read may cause a write-back. Allowing only one write beyond the scope's limit keeps the number of
        // states finite.
        let has_number = holder.issued < WRITES.min(self.scope.writes[g as usize - 1] + 1);
        if self.scope.reads == Reads::No || !has_number || !state.net.has_room(DEVICES) {
            return;
        }
        let needed = match self.rules.has(Rule::EarlyQuorum) {
            true => seal_quorum(holder.config.insync),
            false => 1,
        };
        let sealed = holder.sealed.and(holder.config.insync);
        let sets = (1..1 << DEVICES).map(Set);
        let sets = sets.filter(|from| from.minus(sealed).is_empty() && from.len() >= needed);
        out.extend(sets.map(|from| Action::ReadEarly { holder: g, block, from }));
    }

    /// Whether all members (`I ∪ J`) have the tombstone of `block` and all older writes, so that it may be dropped
    /// (rule 24).
    fn may_drop(&self, state: &State, g: u8, block: u8) -> bool {
        let holder = state.holder(g);
        let newest = holder.newest[block as usize];
        let next = holder.proposed.map_or(Set::NONE, |next| next.insync.or(next.joining));
        let all = holder.config.all().or(next);
        if !newest.is_absent() || newest == Cell::EMPTY {
            return false;
        }
        let holds = |d: u8| {
            let known = &holder.known[d as usize];
            (0..BLOCKS).all(|b| known[b].holds(holder.newest[b].version()))
        };
        let idle = holder.ops.iter().all(|op| !matches!(op, Op::Write { .. }));
        let holding = all.filter(holds);
        if self.rules.has(Rule::AllHoldTombstone) {
            idle && holding == all
        } else {
            holding.len() >= super::state::WRITE_QUORUM
        }
    }

    /// Returns the result of `action`, or `None` if it is impossible or changes nothing.
    pub fn step(&self, state: &State, action: Action) -> Option<Step> {
        let mut next = state.clone();
        let broken = self.apply(&mut next, action)?;
        if next == *state && broken.is_none() {
            return None;
        }
        self.forget_what_has_no_effect(&mut next);
        let broken = broken.or_else(|| next.check());
        Some(Step { state: next, broken })
    }

    fn apply(&self, state: &mut State, action: Action) -> Option<Option<Broken>> {
        let rules = self.rules;
        match action {
            Action::Grant(g) => {
                state.meta.granted = g;
                let holder = state.holder_mut(g);
                if holder.phase == Phase::MapFirst {
                    self.start(state, g);
                } else {
                    holder.phase = Phase::Granted;
                }
            }
            Action::ReadMap(g) => {
                let config = state.meta.config;
                let holder = state.holder_mut(g);
                holder.config = config;
                if holder.phase == Phase::Waiting {
                    holder.phase = Phase::MapFirst;
                } else {
                    self.start(state, g);
                }
            }
            Action::Arrive(request, fate) => return self.arrive(state, request, fate),
            Action::Hear(answer) => {
                state.net.remove(answer);
                return Some(state.hear(rules, answer));
            }
            Action::Write { holder, block, discard } => self.write(state, holder, block, discard),
            Action::Read { holder, block, device } => return self.read(state, holder, block, device),
            Action::ReadAhead { holder, block, device } => {
                state.holder_mut(holder).ahead[block as usize] = self.answer_read(state, holder, block, device)?;
            }
            Action::ReadEarly { holder, block, from } => return self.read_early(state, holder, block, from),
            Action::ReadKept { holder, block } => return self.read_kept(state, holder, block),
            Action::Confirm { holder, device } => return self.confirm(state, holder, device),
            Action::GiveGrant { holder, device } => {
                if state.device(device).seal != holder || !state.device(device).replica {
                    return None;
                }
                let to = state.holder_mut(holder);
                to.granted_by = to.granted_by.with(device);
            }
            Action::GrantEnds { holder, device } => {
                let to = state.holder_mut(holder);
                to.granted_by = to.granted_by.without(device);
            }
            Action::Eject { holder, device } => {
                let config = state.holder(holder).config;
                state.propose(holder, config.insync.without(device), config.joining);
            }
            Action::Settle(g) => {
                let holder = state.holder_mut(g);
                holder.ignored = holder.config.insync.minus(holder.sealed);
                return Some(state.settle(rules, g));
            }
            Action::Recall(g) => {
                state.holder_mut(g).ignored = Set::NONE;
                return Some(state.settle(rules, g));
            }
            Action::Lose { holder: g, device } => {
                let holder = state.holder_mut(g);
                holder.sealed = holder.sealed.without(device);
                holder.known[device as usize] = [Cell::UNKNOWN; BLOCKS];
                return Some(state.settle(rules, g));
            }
            Action::Invite { holder, device } => {
                let config = state.holder(holder).config;
                state.propose(holder, config.insync, config.joining.with(device));
            }
            Action::Admit { holder, device } => {
                let config = state.holder(holder).config;
                state.propose(holder, config.insync.with(device), config.joining.without(device));
                if rules.has(Rule::ComparedAnew) && state.holder(holder).phase == Phase::Attaching {
                    state
                        .net
                        .retain(|answer| (answer.holder(), answer.end()) != (holder, End::From(device)));
                }
                let last = state.meta.granted == holder;
                return Some(state.check_admitted(device).filter(|_| last));
            }
            Action::Commit { proposal, heard } => return self.commit(state, proposal, heard),
            Action::Learn(g) => {
                let committed = state.meta.config;
                let holder = state.holder(g);
                let proposed = holder.proposed?;
                let same = (committed.insync, committed.joining) == (proposed.insync, proposed.joining);
                let ours = same && (state.meta.proposer == g || !rules.has(Rule::OwnOutcome));
                if committed.epoch <= holder.config.epoch || !ours {
                    return None;
                }
                return Some(state.adopt_config(rules, g, committed));
            }
            Action::DropTombstones { holder, block } => self.drop_tombstones(state, holder, block),
            Action::Release(g) => {
                let holder = state.holder_mut(g);
                holder.phase = Phase::Released;
                holder.granted_by = Set::NONE;
            }
            Action::Refusal { holder, .. } => self.refused(state, holder),
            Action::Forget(device) => {
                let epoch = state.meta.config.epoch;
                state.device_mut(device).forget(rules, epoch);
            }
            Action::Flush(device) => state.device_mut(device).flush(),
            Action::Crash(device) => state.device_mut(device).crash(),
        }
        Some(None)
    }

    fn start(&self, state: &mut State, g: u8) {
        let holder = state.holder_mut(g);
        holder.phase = Phase::Attaching;
        let members = holder.config.insync;
        for device in members.iter() {
            state.net.send(Message::Seal { holder: g, device });
        }
    }

    /// Whether `device` must not respond to holder `g` yet, because its read grant to an older holder is still valid
    /// (rule 8).
    fn is_held_back(&self, state: &State, g: u8, device: u8) -> bool {
        let older = (1..g).any(|older| state.holder(older).granted_by.has(device));
        older && self.rules.has(Rule::GrantsHold)
    }

    fn arrive(&self, state: &mut State, request: Message, fate: Fate) -> Option<Option<Broken>> {
        let End::To(device) = request.end() else {
            return None;
        };
        if self.is_held_back(state, request.holder(), device) {
            return None;
        }
        let before = *state.device(device);
        match state.device_mut(device).receive(self.rules, request) {
            Received::Refused => None,
            Received::Silent => (fate == Fate::Lost).then_some(None),
            Received::Answer(answer) => match fate {
                Fate::Heard => Some(state.hear(self.rules, answer)),
                Fate::Late => {
                    state.net.send(answer);
                    Some(None)
                }
                Fate::Lost => (before != *state.device(device)).then_some(None),
            },
        }
    }

    fn write(&self, state: &mut State, g: u8, block: u8, discard: bool) {
        let late = state.top() > g;
        let holder = state.holder_mut(g);
        holder.issued += 1;
        let version = Version::new(g, holder.issued);
        let cell = if discard {
            Cell::absent(version)
        } else {
            Cell::data(version)
        };
        holder.ops[block as usize] = Op::Write { cell, late };
        if self.rules.has(Rule::AheadDropped) {
            holder.ahead[block as usize] = Cell::UNKNOWN;
        }
        let members = holder.config.all();
        if discard {
            state.watch.discards[block as usize] |= 1 << version.0;
        }
        for device in members.iter() {
            state.net.send(Message::Write {
                holder: g,
                device,
                block,
                cell,
            });
        }
    }

    /// Returns the response of `device` to a read, or `None` if it does not respond.
    fn answer_read(&self, state: &mut State, g: u8, block: u8, device: u8) -> Option<Cell> {
        let rules = self.rules;
        let at = state.device(device);
        if !at.replica || at.seal > g && rules.has(Rule::RefuseReads) || self.is_held_back(state, g, device) {
            return None;
        }
        let found = match at.cells[block as usize] {
            Cell::EMPTY => Cell::absent(at.floor),
            cell => cell,
        };
        state.device_mut(device).adopt(rules, g);
        Some(found)
    }

    fn read(&self, state: &mut State, g: u8, block: u8, device: u8) -> Option<Option<Broken>> {
        let found = self.answer_read(state, g, block, device)?;
        // The response to the read also counts as that device's confirmation.
        self.hold_read(state, g, block, found, Set::NONE.with(device))
    }

    /// Reads from several members before the holder serves (rule 70). The content of a write-back is checked at once,
    /// and is then treated like any other write.
    fn read_early(&self, state: &mut State, g: u8, block: u8, from: Set) -> Option<Option<Broken>> {
        let answers = from.iter().map(|device| self.answer_read(state, g, block, device));
        let answers: Vec<Cell> = answers.collect::<Option<_>>()?;
        let found = answers.iter().copied().max_by_key(|cell| cell.version())?;
        let holder = state.holder(g);
        let next = holder.proposed.map_or(Set::NONE, |next| next.insync);
        let is_agreed = holder.config.insync.or(next) == from && answers.iter().all(|cell| *cell == found);
        if is_agreed || found.version().generation() == g || !self.rules.has(Rule::WriteBack) {
            return self.hold_read(state, g, block, found, from);
        }
        let seen = state.watch.seen[block as usize];
        let top = state.watch.top[block as usize];
        let broken = state.judge_read(block, found, seen, top);
        self.write(state, g, block, found.is_absent());
        Some(broken)
    }

    /// Begins a read that is served with data that was read ahead (rule 67).
    fn read_kept(&self, state: &mut State, g: u8, block: u8) -> Option<Option<Broken>> {
        let holder = state.holder(g);
        let vouched = match self.rules.has(Rule::AheadConfirmed) {
            true => Set::NONE,
            false => holder.config.all(),
        };
        self.hold_read(state, g, block, holder.ahead[block as usize], vouched)
    }

    /// Keeps the result of a read until enough members have confirmed it.
    fn hold_read(&self, state: &mut State, g: u8, block: u8, found: Cell, vouched: Set) -> Option<Option<Broken>> {
        let rules = self.rules;
        let seen = state.watch.seen[block as usize];
        let top = state.watch.top[block as usize];
        let holder = state.holder_mut(g);
        if self.scope.reads == Reads::Granted {
            if !holder.is_vouched(rules, holder.granted_by) {
                return None;
            }
            return Some(state.returned(g, block, found, seen, top));
        }
        holder.ops[block as usize] = Op::Read {
            found,
            vouched: holder.confirmed.or(vouched),
            seen,
            top,
        };
        Some(state.settle(rules, g))
    }

    fn confirm(&self, state: &mut State, g: u8, device: u8) -> Option<Option<Broken>> {
        if state.device(device).seal != g || !state.device(device).replica {
            return None;
        }
        let holder = state.holder_mut(g);
        if !self.rules.has(Rule::ConfirmAfter) {
            holder.confirmed = holder.confirmed.with(device);
        }
        for op in &mut holder.ops {
            if let Op::Read { vouched, .. } = op {
                *vouched = vouched.with(device);
            }
        }
        Some(state.settle(self.rules, g))
    }

    /// Lets the metadata servers commit `proposal`, if it is still valid (rule 18).
    fn commit(&self, state: &mut State, proposal: Message, heard: bool) -> Option<Option<Broken>> {
        let Message::Change {
            holder,
            epoch,
            insync,
            joining,
            ..
        } = proposal
        else {
            return None;
        };
        let now = state.meta.config;
        let newest = state.meta.granted == holder || !self.rules.has(Rule::LastGeneration);
        let follows = now.epoch == epoch || !self.rules.has(Rule::EpochMatches);
        if !newest || !follows || now.epoch >= self.scope.changes {
            return None;
        }
        let config = Config {
            epoch: now.epoch + 1,
            insync,
            joining,
        };
        state.meta.config = config;
        state.meta.proposer = holder;
        let to = state.holder(holder);
        let awaits = to
            .proposed
            .is_some_and(|next| (next.insync, next.joining) == (insync, joining));
        if !heard {
            return Some(None);
        }
        if !(awaits && to.acts()) {
            return None;
        }
        Some(state.adopt_config(self.rules, holder, config))
    }

    /// Lets holder `g` ask the members to drop the tombstone of `block` (rule 24).
    fn drop_tombstones(&self, state: &mut State, g: u8, block: u8) {
        let holder = state.holder_mut(g);
        let floor = holder.newest[block as usize].version();
        // Like the devices, the holder keeps no version for each absent block. It uses the floor as the block's
        // version.
        let absent = if self.rules.has(Rule::AbsenceVersion) {
            Cell::absent(floor)
        } else {
            Cell::EMPTY
        };
        holder.newest[block as usize] = absent;
        let config = holder.config;
        for device in config.all().iter() {
            state.net.send(Message::Drop {
                holder: g,
                device,
                floor,
                epoch: config.epoch,
            });
        }
    }

    /// Handles a device's refusal of holder `g`, which ends the attachment (rule 5).
    fn refused(&self, state: &mut State, g: u8) {
        let holder = state.holder_mut(g);
        if self.rules.has(Rule::RefusalKills) {
            holder.phase = Phase::Fenced;
            holder.granted_by = Set::NONE;
            return;
        }
        for op in &mut holder.ops {
            if matches!(op, Op::Write { .. }) {
                *op = Op::Idle;
            }
        }
    }

    /// Removes the messages that can no longer have an effect, so that states which differ only by them count as one.
    fn forget_what_has_no_effect(&self, state: &mut State) {
        let fences = [
            Rule::RefuseWrites,
            Rule::RefuseReads,
            Rule::RefuseResyncs,
            Rule::SealDurable,
            Rule::KeepGeneration,
        ];
        let fenced = fences.iter().all(|rule| self.rules.has(*rule));
        let seals = state.devices.map(|device| device.seal);
        let configs = state.devices.map(|device| device.epoch);
        let acts = state.holders.map(|holder| holder.acts());
        let meta = state.meta;
        let epochs = self.rules.has(Rule::EpochMatches);
        let last = self.rules.has(Rule::LastGeneration);
        state.net.retain(|message| match message.end() {
            End::To(device) => {
                let outdated = match message {
                    Message::Join { epoch, .. } | Message::Drop { epoch, .. } => epoch < configs[device as usize],
                    _ => false,
                };
                let fenced = fenced && message.holder() < seals[device as usize];
                !(fenced || outdated && self.rules.has(Rule::EpochOrder))
            }
            End::From(_) => acts[message.holder() as usize - 1],
            End::Meta => {
                let Message::Change { holder, epoch, .. } = message else {
                    return false;
                };
                (!epochs || epoch == meta.config.epoch) && (!last || holder == meta.granted)
            }
        });
    }
}
