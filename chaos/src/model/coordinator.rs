//! The holder's logic in the replication model: what it concludes from the responses that it receives (rules 6, 9 to
//! 12, 16, 17, 19 and 21 to 24).

use super::message::{End, Message};
use super::promises::Broken;
use super::rules::{Rule, Rules};
use super::state::{BLOCKS, Cell, Config, Holder, Op, Phase, Proposal, Set, State, WRITE_QUORUM};

/// Returns `S(I)`, the number of in-sync members that an attachment must seal.
pub fn seal_quorum(insync: Set) -> usize {
    (insync.len() + 1).saturating_sub(WRITE_QUORUM).max(1)
}

/// Returns `C(I)`, the number of in-sync members that must confirm a read.
pub fn confirm_quorum(insync: Set) -> usize {
    insync.len().min(WRITE_QUORUM)
}

impl Holder {
    /// Returns the members of `I` that count while reconciling: those that are sealed, and not about to be ejected.
    fn counted(&self) -> Set {
        self.sealed.and(self.config.insync).minus(self.ignored)
    }

    /// Whether the device is known to hold the base, or the newest acknowledged version, of every block.
    pub fn is_equal(&self, device: u8) -> bool {
        let known = &self.known[device as usize];
        self.counted().has(device) && (0..BLOCKS).all(|b| known[b].holds(self.newest[b].version()))
    }

    /// Whether the base (the newest version of each block among the compared members) is final. That is so once the
    /// holder serves, or once each in-sync member has responded or is ignored.
    pub fn is_settled(&self) -> bool {
        self.phase == Phase::Serving || self.config.insync.minus(self.sealed).minus(self.ignored).is_empty()
    }

    /// Whether the joining `device` has all blocks, so that it may be admitted (rule 22).
    pub fn is_admissible(&self, rules: Rules, g: u8, device: u8) -> bool {
        let has = |block| self.holds_or_supersedes(rules, g, device, block);
        self.adopted.has(device) && (!rules.has(Rule::AdmitEqual) || (0..BLOCKS).all(has))
    }

    /// Whether `device` has the base of `block`, or a version of this generation that is at least the acknowledged one
    /// (rule 22).
    fn holds_or_supersedes(&self, rules: Rules, g: u8, device: u8, block: usize) -> bool {
        let known = self.known[device as usize][block];
        let newest = self.newest[block].version();
        if !known.is_known() {
            return false;
        }
        let version = known.version();
        version == newest || version > newest && (version.generation() == g || !rules.has(Rule::ResyncGeneration))
    }

    /// Records the state of a block that a device has reported. Responses may arrive in any order.
    ///
    /// The versions on an in-sync member only grow while this holder has it sealed, so a report of an older version is
    /// outdated and is ignored. On a joining member, a resync copy may replace a version of an earlier generation by an
    /// older one. In that case the latest report counts, and if that report was outdated, the copy is sent again.
    fn learn(&mut self, g: u8, device: u8, block: usize, cell: Cell) {
        let known = &mut self.known[device as usize][block];
        let older = known.is_known() && cell.version() < known.version();
        let grows = self.config.insync.has(device) || known.is_known() && known.version().generation() == g;
        if !(older && grows) {
            *known = cell;
        }
    }

    /// Returns the members from which `block` may be read (rule 16).
    pub fn readable(&self, rules: Rules, block: u8) -> Set {
        let insync = match self.proposed {
            Some(next) if rules.has(Rule::ReadBoth) => self.config.insync.and(next.insync),
            _ => self.config.insync,
        };
        if !rules.has(Rule::ReadNewest) {
            return insync;
        }
        let block = block as usize;
        insync.filter(|d| self.known[d as usize][block].holds(self.newest[block].version()))
    }

    /// Whether the confirmations of the members `by` are enough to complete a read (rule 17).
    pub fn is_vouched(&self, rules: Rules, by: Set) -> bool {
        let enough = |insync: Set| {
            let quorum = if rules.has(Rule::ConfirmQuorum) {
                confirm_quorum(insync)
            } else {
                seal_quorum(insync)
            };
            by.and(insync).len() >= quorum
        };
        let next = self.proposed.filter(|_| rules.has(Rule::ReadBoth));
        enough(self.config.insync) && next.is_none_or(|next| enough(next.insync))
    }

    /// Whether the holder may propose to eject `device` (rules 7, 10, 19 and 20).
    pub fn may_eject(&self, rules: Rules, device: u8) -> bool {
        let next = self.config.insync.without(device);
        if !self.may_propose(rules) || !self.config.insync.has(device) || next.len() < WRITE_QUORUM {
            return false;
        }
        let serving = self.phase == Phase::Serving;
        if serving {
            return !rules.has(Rule::KnownOnNext) || self.is_known_on(next);
        }
        let others = self.counted().without(device);
        let copied = others == others.filter(|d| self.is_equal(d)) && others.len() >= WRITE_QUORUM;
        !self.is_equal(device) && (copied || !rules.has(Rule::CopyFirst))
    }

    /// Whether the attachment is complete, and all in-sync members that have responded hold the base. Until the base is
    /// settled, a member that responds later may still raise it.
    fn is_level(&self) -> bool {
        let counted = self.counted();
        self.complete && counted == counted.filter(|d| self.is_equal(d))
    }

    /// Whether the holder may propose to admit the joining `device` (rules 7, 22 and 33). If the device equals the
    /// members that have responded, it stands in for one that has not. A member that responds later is compared with
    /// all of them.
    pub fn may_admit(&self, rules: Rules, g: u8, device: u8) -> bool {
        let next = self.config.insync.with(device);
        self.may_propose(rules)
            && self.config.joining.has(device)
            && (self.is_settled() || self.is_level() || !rules.has(Rule::SettledBase))
            && self.is_admissible(rules, g, device)
            && (self.is_known_on(next) || !rules.has(Rule::AdmitEqual))
    }

    /// Whether the holder may propose any change of members (rule 7).
    pub fn may_propose(&self, rules: Rules) -> bool {
        let complete = self.complete || (!rules.has(Rule::ProposeComplete) && !self.sealed.is_empty());
        complete && self.proposed.is_none() && matches!(self.phase, Phase::Attaching | Phase::Serving)
    }

    /// Whether each acknowledged or reconciled version is known to be durable on enough members of `next` (rule 19).
    fn is_known_on(&self, next: Set) -> bool {
        (0..BLOCKS).all(|block| {
            let has = |d: u8| self.known[d as usize][block].holds(self.newest[block].version());
            next.filter(has).len() >= next.len().min(WRITE_QUORUM)
        })
    }
}

impl State {
    /// Lets a holder handle a device's response.
    pub fn hear(&mut self, rules: Rules, answer: Message) -> Option<Broken> {
        let g = answer.holder();
        let holder = self.holder_mut(g);
        let (device, cells) = match answer {
            Message::Sealed { device, cells, .. } | Message::Joined { device, cells, .. } => (device, cells.map(Some)),
            Message::Durable {
                device, block, cell, ..
            } => {
                let mut cells = [None; BLOCKS];
                cells[block as usize] = Some(cell);
                (device, cells)
            }
            _ => unreachable!("{answer:?} is no answer"),
        };
        let member = holder.config.all().has(device);
        if !holder.acts() || !member || holder.ignored.has(device) && rules.has(Rule::IgnoreEjected) {
            return None;
        }
        if holder.ignored.has(device) {
            // Without rule 10, the response cancels the ejection.
            holder.ignored = holder.ignored.without(device);
            holder.proposed = None;
        }
        match answer {
            Message::Sealed { .. } => holder.sealed = holder.sealed.with(device),
            Message::Joined { .. } => holder.adopted = holder.adopted.with(device),
            _ => {}
        }
        for (block, cell) in cells.into_iter().enumerate() {
            if let Some(cell) = cell {
                holder.learn(g, device, block, cell);
            }
        }
        self.settle(rules, g)
    }

    /// Lets holder `g` do everything that the responses so far allow: reconcile, complete operations, and resync
    /// joining members. This is a single step, because separate steps would add no behaviour that network delays do not
    /// already cause.
    pub fn settle(&mut self, rules: Rules, g: u8) -> Option<Broken> {
        let mut broken = None;
        if self.holder(g).phase == Phase::Attaching {
            self.reconcile(rules, g);
        }
        // An attaching holder has operations in flight only if it serves early (rule 69).
        if matches!(self.holder(g).phase, Phase::Attaching | Phase::Serving) {
            for block in 0..BLOCKS as u8 {
                broken = broken.or(self.acknowledge(rules, g, block));
                broken = broken.or(self.finish_read(rules, g, block));
            }
        }
        self.resync(rules, g);
        broken
    }

    /// Completes the attachment, makes the members equal, and then begins to serve (rules 6, 9 and 11).
    fn reconcile(&mut self, rules: Rules, g: u8) {
        let after_release = g > 1 && self.holder(g - 1).phase == Phase::Released;
        let holder = self.holder_mut(g);
        let insync = holder.config.insync;
        let fewer = usize::from(!rules.has(Rule::SealQuorum));
        let needed = (seal_quorum(insync) - fewer).max(1);
        holder.complete |= holder.sealed.and(insync).len() >= needed;
        let counted = holder.counted();
        for block in 0..BLOCKS {
            let versions = counted.iter().map(|d| holder.known[d as usize][block]);
            let is_open = |cell: Cell| matches!(holder.ops[block], Op::Write { cell: open, .. } if open == cell);
            let base = match !rules.has(Rule::OpenCompared)
                && counted.iter().any(|d| is_open(holder.known[d as usize][block]))
            {
                true => versions.min_by_key(|cell| cell.version()),
                false => versions.max_by_key(|cell| cell.version()),
            };
            holder.newest[block] = base.unwrap_or(Cell::EMPTY);
        }
        if !holder.complete {
            return;
        }
        let equal = counted.filter(|d| holder.is_equal(d));
        let ready = holder.proposed.is_none() && equal == insync;
        let on_next = holder.proposed.is_some_and(|next| next.insync.minus(equal).is_empty());
        let skipping = after_release && !rules.has(Rule::ReleaseReconciles);
        if skipping {
            for member in insync.iter() {
                holder.known[member as usize] = holder.newest;
            }
        }
        if ready
            || skipping
            || !rules.has(Rule::NonePending) && on_next
            || !rules.has(Rule::AllEqual) && holder.proposed.is_none() && equal == counted
        {
            holder.phase = Phase::Serving;
            return;
        }
        let newest = holder.newest;
        for device in counted.minus(equal).iter() {
            for (block, cell) in newest.into_iter().enumerate() {
                if !self.holder(g).known[device as usize][block].holds(cell.version()) {
                    self.net.send(Message::Repair {
                        holder: g,
                        device,
                        block: block as u8,
                        cell,
                    });
                }
            }
        }
    }

    /// Acknowledges the write to `block`, if it is durable on a quorum (rule 12).
    fn acknowledge(&mut self, rules: Rules, g: u8, block: u8) -> Option<Broken> {
        let holder = self.holder_mut(g);
        let Op::Write { cell, late } = holder.ops[block as usize] else {
            return None;
        };
        let has = |d: u8| holder.known[d as usize][block as usize].holds(cell.version());
        let counting = if rules.has(Rule::JoiningUncounted) {
            holder.config.insync
        } else {
            holder.config.all()
        };
        let next = holder.proposed.filter(|_| rules.has(Rule::BothQuorums));
        let enough = |set: Set| set.filter(has).len() >= WRITE_QUORUM;
        if !enough(counting) || next.is_some_and(|next| !enough(next.insync)) {
            return None;
        }
        holder.ops[block as usize] = Op::Idle;
        holder.newest[block as usize] = cell;
        self.acknowledged(g, block, cell.version(), late)
    }

    /// Completes the read of `block`, if enough members have confirmed it (rule 17).
    fn finish_read(&mut self, rules: Rules, g: u8, block: u8) -> Option<Broken> {
        let holder = self.holder_mut(g);
        let Op::Read {
            found,
            vouched,
            seen,
            top,
        } = holder.ops[block as usize]
        else {
            return None;
        };
        if !holder.is_vouched(rules, vouched) {
            return None;
        }
        holder.ops[block as usize] = Op::Idle;
        self.returned(g, block, found, seen, top)
    }

    /// Brings the joining members up to date: first they adopt the generation, then they get the blocks that differ
    /// (rule 21).
    ///
    /// A resync copy may replace a version of an earlier generation by an older one. A delayed resync copy could
    /// therefore undo a later copy of a newer base. So resync copies are sent only once the base is final, and until
    /// then a joining member gets repair copies.
    fn resync(&mut self, rules: Rules, g: u8) {
        let holder = self.holder(g);
        if !holder.complete || !matches!(holder.phase, Phase::Attaching | Phase::Serving) {
            return;
        }
        let joining = holder.config.joining;
        let adopted = holder.adopted;
        let newest = holder.newest;
        let epoch = holder.config.epoch;
        let settled = holder.is_settled() || !rules.has(Rule::SettledBase);
        for device in joining.iter() {
            if !adopted.has(device) {
                self.net.send(Message::Join {
                    holder: g,
                    device,
                    epoch,
                });
                continue;
            }
            for (block, cell) in newest.into_iter().enumerate() {
                let holder = g;
                let block = block as u8;
                let known = self.holder(g).known[device as usize][block as usize];
                if settled && !self.holder(g).holds_or_supersedes(rules, g, device, block.into()) {
                    self.net.send(Message::Resync {
                        holder,
                        device,
                        block,
                        cell,
                    });
                } else if !settled && known.is_known() && !known.holds(cell.version()) {
                    // A repair copy never lowers a version, so it is safe while the base may still change.
                    self.net.send(Message::Repair {
                        holder,
                        device,
                        block,
                        cell,
                    });
                }
            }
        }
    }

    /// Proposes a change. Members that it ejects are ignored from now on (rule 10).
    pub fn propose(&mut self, g: u8, insync: Set, joining: Set) {
        let holder = self.holder_mut(g);
        let number = holder.proposals;
        let epoch = holder.config.epoch;
        holder.proposals += 1;
        holder.ignored = holder.ignored.or(holder.config.insync.minus(insync));
        holder.proposed = Some(Proposal { insync, joining });
        self.net.send(Message::Change {
            holder: g,
            number,
            epoch,
            insync,
            joining,
        });
    }

    /// Lets a holder learn that its proposal was committed. Writes in flight go to a joining member too (rule 12).
    pub fn adopt_config(&mut self, rules: Rules, g: u8, config: Config) -> Option<Broken> {
        let known_joining = self.holder(g).config.joining;
        for (block, op) in self.holder(g).ops.into_iter().enumerate() {
            let Op::Write { cell, .. } = op else { continue };
            for device in config.joining.minus(known_joining).iter() {
                self.net.send(Message::Write {
                    holder: g,
                    device,
                    block: block as u8,
                    cell,
                });
            }
        }
        let holder = self.holder_mut(g);
        let ejected = holder.config.insync.minus(config.insync);
        let admitted = config.insync.minus(holder.config.insync);
        holder.config = config;
        holder.proposed = None;
        holder.sealed = holder.sealed.minus(ejected).or(admitted);
        holder.ignored = holder.ignored.minus(ejected);
        holder.adopted = holder.adopted.and(config.joining);
        if rules.has(Rule::ForgetEjected) {
            for device in ejected.iter() {
                holder.known[device as usize] = [Cell::UNKNOWN; BLOCKS];
            }
            // The responses in flight from these devices are dropped too, because a device may drop its replica before
            // it joins again.
            let gone = ejected.or(config.joining.minus(known_joining));
            let is_of = |end: End| matches!(end, End::From(device) if gone.has(device));
            self.net
                .retain(|message| message.holder() != g || !is_of(message.end()));
        } else {
            let remembered = |d: u8| holder.known[d as usize].iter().all(|cell| cell.is_known());
            holder.adopted = holder.adopted.or(config.joining.filter(remembered));
        }
        self.settle(rules, g)
    }
}
