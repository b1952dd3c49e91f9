//! The exports and metadata servers of the guest fencing model, which wrap the production fencing gate and guest
//! record.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use cairn_client::core::api::MetaError;
use cairn_client::fencing::Gate;
use cairn_client::fencing::api::{Arrival, ClaimMode, Effect, GuestAction, GuestEvent, RequiredAccess, SessionId};
use cairn_meta::state::guests::{Guests, Liveness};
use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Guest, Ruling, Verdict};
use cairn_proto::ids::{ClaimNumber, ClientId, ExportId, Generation, GuestName, GuestTurn};

use super::Rule;
use super::vms::{Connection, Request, name_of, vm_of};
use super::world::World;

/// Maximum number of steps in which an export must become idle.
const SETTLE_STEPS_MAX: usize = 500;

/// State of one modelled export process, from its start to its exit.
pub(super) struct Export {
    pub(super) run: ClientId,
    gate: Gate<Request>,
    attachment: Option<Generation>,
    attaching: Option<GuestTurn>,
    claim: Option<(Claim, ClaimTerms)>,
    ruling: Option<Ruling>,
    /// Operations on their way to the devices.
    running: Vec<(SessionId, RequiredAccess, Request)>,
    watched: BTreeSet<GuestName>,
    marks: BTreeSet<GuestName>,
}

impl Export {
    pub(super) fn new(run: ClientId) -> Export {
        Export {
            run,
            gate: Gate::new(run, ClaimNumber(0)),
            attachment: None,
            attaching: None,
            claim: None,
            ruling: None,
            running: Vec::new(),
            watched: BTreeSet::new(),
            marks: BTreeSet::new(),
        }
    }
}

impl World {
    fn open_at(&self, export: usize) -> impl Iterator<Item = usize> {
        (0..self.connections.len())
            .filter(move |at| self.connections[*at].is_open && self.connections[*at].export == export)
    }

    pub(super) fn connect(&mut self, vm: usize) -> usize {
        let export = self.vms[vm].export;
        let name = name_of(vm);
        let connection = self.connections.len();
        let holds = self.holder == Some(self.exports[export].run) && self.record.name() == Some(name);
        let inherits = self.is_tcp && holds && self.lacks(Rule::OwnGrant);
        let replaced: Vec<usize> = self
            .open_at(export)
            .filter(|at| inherits && self.connections[*at].vm == vm)
            .collect();
        self.connections.push(Connection {
            vm,
            export,
            inbox: VecDeque::new(),
            is_open: true,
            is_answered: false,
            in_flight: 0,
        });
        self.say(format_args!("G{vm} makes connection {connection} to E{export}"));
        self.arrive(connection, inherits);
        replaced.into_iter().for_each(|old| self.close(old, false));
        connection
    }

    fn arrive(&mut self, connection: usize, inherits: bool) {
        let Connection { vm, export, .. } = self.connections[connection];
        let name = name_of(vm);
        let arrival = Arrival {
            guest: Guest {
                name,
                export: ExportId([export as u8 + 1; 16]),
                process: (!self.is_tcp && !self.is_block).then_some(vm as u32),
                family: self.family_of(vm),
                description: String::new(),
            },
            mode: if let Some(device) = &self.vms[vm].device {
                ClaimMode::Device(device.plug)
            } else if self.is_tcp && !inherits {
                ClaimMode::Remote
            } else {
                ClaimMode::Local
            },
            turn: self.record.turn,
            is_marked: self.exports[export].marks.contains(&name),
            rings: self.rings_of(vm).filter(|_| !self.lacks(Rule::Handover)),
            terms: ClaimTerms {
                is_incoming: self.vms[vm].is_incoming && !self.lacks(Rule::Handover),
                is_forced: self.lacks(Rule::Handover),
                is_tcp: self.is_tcp,
                ..ClaimTerms::default()
            },
        };
        let known = self
            .record
            .named()
            .filter(|known| known.export == arrival.guest.export && known.process.is_some());
        self.exports[export].watched.extend(known.map(|known| known.name));
        self.tell(export, GuestEvent::Arrived(SessionId(connection as u64), arrival));
    }

    /// Closes `connection`. If it was the export's last connection, the export releases the volume.
    pub(super) fn close(&mut self, connection: usize, said_goodbye: bool) {
        let session = SessionId(connection as u64);
        self.close_with(
            connection,
            GuestEvent::Left {
                session,
                clean_exit: said_goodbye,
            },
        );
    }

    pub(super) fn close_with(&mut self, connection: usize, event: GuestEvent) {
        let export = self.connections[connection].export;
        self.connections[connection].is_open = false;
        self.tell(export, event);
        if self.open_at(export).next().is_none() {
            while !self.exports[export].running.is_empty() {
                self.land(export, 0);
            }
            self.holder.take_if(|holder| *holder == self.exports[export].run);
            self.detach(export);
        }
    }

    pub(super) fn read(&mut self, export: usize, pick: usize) {
        let busy: Vec<usize> = self
            .open_at(export)
            .filter(|at| !self.connections[*at].inbox.is_empty())
            .collect();
        let Some(&at) = busy.get(pick % busy.len().max(1)) else {
            return;
        };
        let request = self.connections[at].inbox.pop_front().expect("it is not empty");
        self.say(format_args!("E{export} reads connection {at}"));
        self.submit(export, request);
    }

    fn submit(&mut self, export: usize, request: Request) {
        let at = request.connection;
        self.connections[at].in_flight += 1;
        let is_hidden = self.lacks(Rule::Stale) && self.record.name() == Some(name_of(self.connections[at].vm));
        let need = if request.write.is_some() && !is_hidden {
            RequiredAccess::Write
        } else {
            RequiredAccess::Read
        };
        let state = &mut self.exports[export];
        let session = SessionId(at as u64);
        if let Some(request) = state.gate.submit(self.now, session, need, request) {
            self.start(export, session, need, request);
        }
        self.handle_command(export);
    }

    fn start(&mut self, export: usize, session: SessionId, need: RequiredAccess, request: Request) {
        self.exports[export].running.push((session, need, request));
        for (.., running) in self.exports[export].running.clone() {
            if running.write.is_some() {
                self.excuse_all_but(self.connections[running.connection].vm);
            }
        }
    }

    /// Lets one operation reach the devices, which refuse an old generation.
    pub(super) fn land(&mut self, export: usize, pick: usize) {
        let state = &self.exports[export];
        if state.running.is_empty() {
            return;
        }
        let is_probe = state.running[pick % state.running.len()].1 == RequiredAccess::Nothing;
        if state.attachment != Some(self.generation) && !is_probe {
            if let turn @ Some(_) = state.gate.device_turn() {
                self.exports[export].attaching = turn;
                return self.say(format_args!("E{export} is fenced, and asks for a new attachment"));
            }
            self.say(format_args!("E{export} is fenced"));
            return self.detach(export);
        }
        self.end_operation(export, pick % state.running.len(), true);
        self.handle_command(export);
    }

    fn end_operation(&mut self, export: usize, index: usize, is_done: bool) {
        let (session, need, request) = self.exports[export].running.remove(index);
        self.answer(request, is_done);
        if need == RequiredAccess::Write {
            self.exports[export].gate.written(session);
        }
    }

    fn detach(&mut self, export: usize) {
        self.exports[export].gate.detached();
        self.end_attachment(export);
        self.handle_command(export);
    }

    fn end_attachment(&mut self, export: usize) {
        (self.exports[export].attachment, self.exports[export].attaching) = (None, None);
        self.excuse_readers(export);
        // Fail the running operations, except for probes: they need no attachment, so they continue under the next
        // holder.
        while let Some(at) = self.exports[export]
            .running
            .iter()
            .position(|(_, need, _)| *need != RequiredAccess::Nothing)
        {
            self.end_operation(export, at, false);
        }
    }

    fn excuse_readers(&mut self, export: usize) {
        for vm in self.vms.iter_mut().filter(|vm| vm.export == export) {
            vm.is_excused |= vm.is_reader;
        }
    }

    pub(super) fn ask_meta(&mut self, export: usize) {
        let state = &mut self.exports[export];
        if let Some(claim) = state.claim.take() {
            self.exports[export].ruling = Some(self.judge(claim));
        } else if let Some(ruling) = state.ruling.take() {
            self.say(format_args!("E{export} hears the ruling"));
            self.tell(export, GuestEvent::Ruling(Ok(ruling)));
        } else if let Some(turn) = state.attaching.take() {
            if turn != self.record.turn && !self.lacks(Rule::Turn) {
                return self.detach(export);
            }
            self.attach(export);
            self.exports[export].gate.attached();
            self.handle_command(export);
        }
    }

    fn attach(&mut self, export: usize) {
        self.generation = self.generation.next().expect("a walk is short");
        (self.holder, self.exports[export].attachment) = (Some(self.exports[export].run), Some(self.generation));
        self.say(format_args!("E{export} attaches the volume"));
    }

    fn judge(&mut self, (mut claim, terms): (Claim, ClaimTerms)) -> Ruling {
        if claim.guest.name == GuestName::NONE {
            self.say(format_args!("meta learns that an export has left the shared volume"));
            return self.record.arbitrate(1, &claim, terms, None, Liveness::Unknown);
        }
        let vm = vm_of(claim.guest.name);
        let want = claim.kind;
        self.falsify(&mut claim);
        let is_neighbour = self
            .record
            .named()
            .is_some_and(|first| first.export == claim.guest.export);
        let held = (self.holder == Some(claim.run)).then_some(self.generation);
        let handover = self.record.handover;
        let ruling = match self.is_block {
            true => self.judge_device(claim.clone(), terms, held),
            false => self.judge_vm(&claim, terms, held),
        };
        if self.lacks(Rule::HandoverEnds) {
            self.record.handover = self.record.handover.or(handover);
        } else if self.lacks(Rule::HandoverOwner) && want == ClaimKind::Handover {
            self.record.handover = claim.rings;
        }
        let verdict = match ruling.verdict {
            Verdict::Granted => {
                if self.is_block || terms.is_incoming || !(self.vms[vm].is_tool && is_neighbour) {
                    self.excuse_all_but(vm);
                }
                "granted"
            }
            Verdict::ReadAlongside => {
                self.vms[vm].is_reader = true;
                "beside"
            }
            Verdict::Lost(_) => "lost",
            Verdict::Following => "following",
            Verdict::Busy(_) => "busy",
            Verdict::Contested => "contested",
            Verdict::NotGranted => "no right",
        };
        self.say(format_args!("meta judges {want:?} of G{vm}: {verdict}"));
        ruling
    }

    fn falsify(&mut self, claim: &mut Claim) {
        if self.lacks(Rule::Refuse) {
            self.record.lost.retain(|loser| loser.is_side_reader);
        } else if self.lacks(Rule::Note) {
            self.record.lost.retain(|loser| !loser.is_side_reader);
        } else if self.lacks(Rule::Memory) {
            self.record.lost.drain(..self.record.lost.len().saturating_sub(1));
        } else if self.lacks(Rule::Goodbye) && claim.kind == ClaimKind::Disconnect {
            claim.kind = ClaimKind::Query;
        } else if self.lacks(Rule::First) && claim.kind == ClaimKind::Read {
            claim.kind = ClaimKind::Take;
        } else if (self.lacks(Rule::Age) || self.lacks(Rule::SharedAge))
            && self.is_tcp
            && self.exports.iter().any(|export| export.run == claim.run)
        {
            claim.turn = self.record.turn;
        }
    }

    pub(super) fn forget(&mut self, vm: usize) {
        self.record.guest.take_if(|owner| owner.guest.name == name_of(vm));
        self.record.lost.retain(|loser| loser.name != name_of(vm));
    }

    pub(super) fn time_out(&mut self, export: usize) {
        let state = &mut self.exports[export];
        if state.gate.is_claiming() {
            (self.late, state.ruling) = (state.claim.take().or(self.late.take()), None);
            self.say(format_args!("E{export} gets no answer from meta"));
            self.tell(export, GuestEvent::Ruling(Err(MetaError::Unreachable(String::new()))));
        }
    }

    /// Delivers to meta a claim whose export has stopped waiting for the ruling. Meta may then record the guest as a
    /// second reader without any export knowing of it, so the guest's next request may fail.
    pub(super) fn late_claim(&mut self) {
        let Some(claim) = self.late.take() else { return };
        self.say(format_args!("an old claim reaches meta"));
        if claim.0.guest.name == GuestName::NONE {
            return drop(self.judge(claim));
        }
        let vm = vm_of(claim.0.guest.name);
        let was_refused = self.vms[vm].is_refused;
        let verdict = self.judge(claim).verdict;
        self.vms[vm].is_refused = was_refused;
        self.vms[vm].is_excused |= matches!(verdict, Verdict::ReadAlongside | Verdict::Lost(_));
    }

    pub(super) fn tick(&mut self, export: usize) {
        self.now += Duration::from_secs(1);
        self.exports[export].gate.handle_timeout(self.now);
        self.handle_command(export);
        let watched = std::mem::take(&mut self.exports[export].watched).into_iter();
        let (ended, alive) = watched.partition(|name| self.vms[vm_of(*name)].is_dead);
        self.exports[export].watched = alive;
        for name in ended {
            self.tell(export, GuestEvent::Ended(name));
        }
    }

    /// Runs an export until it is idle.
    pub(super) fn settle(&mut self, export: usize) {
        self.tick(export);
        for _ in 0..SETTLE_STEPS_MAX {
            self.read(export, 0);
            self.ask_meta(export);
            self.land(export, 0);
            let state = &self.exports[export];
            let is_busy = state.gate.is_claiming() || state.attaching.is_some() || !state.running.is_empty();
            if !is_busy && self.open_at(export).all(|at| self.connections[at].inbox.is_empty()) {
                return;
            }
        }
        self.harm
            .get_or_insert(format!("STALL: E{export} does not come to rest"));
    }

    pub(super) fn restart(&mut self, export: usize, is_orderly: bool) {
        let how = if is_orderly { "stops in order" } else { "is killed" };
        self.say(format_args!("E{export} {how}, and starts again"));
        for at in self.open_at(export).collect::<Vec<_>>() {
            self.connections[at].is_open = false;
            if is_orderly && self.lacks(Rule::Release) {
                self.forget(self.connections[at].vm);
            }
        }
        self.excuse_readers(export);
        let mut run = self.exports[export].run;
        self.holder.take_if(|holder| is_orderly && *holder == run);
        run.0[0] += 1;
        let former = std::mem::replace(&mut self.exports[export], Export::new(run));
        self.late = former.claim.or(self.late.take());
        if !self.lacks(Rule::Mark) {
            self.exports[export].marks = former.marks;
        }
    }

    /// Replaces the export by a new process, which inherits the NBD connections with their unread requests (D9). Does
    /// nothing unless all connections can be handed over.
    pub(super) fn take_over(&mut self, export: usize) {
        let pack = |at: usize| {
            let carried = self.exports[export].gate.takeover_state(SessionId(at as u64))?;
            (self.connections[at].in_flight == 0).then_some((at, carried))
        };
        let Some(packed) = self.open_at(export).map(pack).collect::<Option<Vec<_>>>() else {
            return;
        };
        for &(at, _) in &packed {
            if self.connections[at].is_open {
                self.close_with(at, GuestEvent::TransferredOut(SessionId(at as u64)));
            }
        }
        self.restart(export, true);
        for (at, mut carried) in packed {
            self.say(format_args!("E{export} takes connection {at} over"));
            carried.turn.take_if(|_| self.lacks(Rule::CarriedTurn));
            self.connections[at].is_open = true;
            // The new process knows only the guests for which it claims the disk, so only their clean disconnects are
            // sure to count (D2).
            self.connections[at].is_answered &= carried.has_disk;
            self.arrive(at, false);
            self.tell(export, GuestEvent::TransferredIn(SessionId(at as u64), carried));
            if carried.has_disk && self.connections[at].is_open {
                self.submit(export, Request::of_export(at));
            }
        }
    }

    /// Lets `export` attach the volume for a probe, if nobody holds the volume. That must not take the disk from its
    /// guest (D3).
    pub(super) fn probe(&mut self, export: usize) {
        let state = &self.exports[export];
        if self.holder.is_some() || state.attachment.is_some() || state.attaching.is_some() {
            return;
        }
        self.say(format_args!("a probe comes to E{export}"));
        self.attach(export);
        if self.lacks(Rule::Probe) {
            let name = Vec::from_iter(self.record.guest.take().map(|owner| owner.guest.name));
            self.record.lost.extend(Guests::of_names(false, None, &name).lost);
        }
    }

    fn tell(&mut self, export: usize, event: GuestEvent) {
        self.exports[export].gate.handle(self.now, event);
        self.handle_command(export);
    }

    /// Carries out the effects that an export's gate has produced. As in the client core, the actions for the driver
    /// come after all other effects.
    fn handle_command(&mut self, export: usize) {
        let mut actions = Vec::new();
        while let Some(effect) = self.exports[export].gate.poll_effect() {
            let state = &mut self.exports[export];
            match effect {
                Effect::Start(session, need, request) => self.start(export, session, need, request),
                Effect::Fail(request, _) => self.answer(request, false),
                Effect::Attach { held, .. } if held.is_some() && held == state.attachment => state.gate.attached(),
                Effect::Attach { turn, .. } => (state.attachment, state.attaching) = (None, Some(turn)),
                Effect::Fence => self.end_attachment(export),
                Effect::Driver(action) => actions.push(action),
            }
        }
        for action in actions {
            let state = &mut self.exports[export];
            match action {
                GuestAction::Claim(claim, terms) => assert_eq!(state.claim.replace((claim, terms)), None),
                GuestAction::Close(SessionId(connection)) => {
                    self.say(format_args!("E{export} closes connection {connection}"));
                    self.close(connection as usize, false);
                }
                GuestAction::Watch(name, _) => state.watched.extend([name]),
                GuestAction::Mark(name, vm) => {
                    state.marks.insert(name);
                    self.vms[vm as usize].is_reader = true;
                    self.say(format_args!(
                        "E{export} waits no longer for meta, and marks G{vm} as a reader"
                    ));
                    self.tell(export, GuestEvent::Marked(name));
                }
                GuestAction::Unmark(name) => state.marks.retain(|marked| *marked != name),
                GuestAction::HandedOver(_) | GuestAction::Path(..) | GuestAction::Warn(_) => {}
                GuestAction::Device(SessionId(connection), state) => self.device_told(connection as usize, &state),
            }
        }
    }
}
