//! The leader's periodic duties in the order in which they run, and the proposals that they have in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_proto::ids::ClientId;
use cairn_proto::planted::Planted;
use cairn_proto::tasks::Task;
use cairn_proto::time::Time;

use crate::health::{self, rebuild_estimate};
use crate::leader::heal::HealSettings;
use crate::leader::retention::{PlanInputs, Queues};
use crate::leader::snapshot_jobs::Proposal;
use crate::leader::{Context, Leader, heal, snapshot_jobs};
use crate::limits::{CONDITION_INTERVAL_MS, EAGER_DEVICES_MAX, HEAL_INTERVAL_MS};
use crate::queries::tenants::is_usage_known;
use crate::state::access::Caller;
use crate::state::command::{Command, Logged, ReportDevices};
use crate::state::history::RequestId;
use crate::state::{Outcome, Refusal};

/// Interval at which the leader checks for periodic work that is due.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(200);

/// Matches one of the leader's own proposals with its outcome.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ProposalId(u64);

/// Something that the [`Leader`] needs its owner to do.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "actions are carried out at once")]
pub enum Action {
    /// Propose this entry to Raft, and pass its outcome to [`Leader::handle_applied`], even if the outcome is unknown.
    Propose { id: ProposalId, entry: Logged },
    /// Send a step of a snapshot, or a change notification, to a volume's holder. The task may be lost: it is resent.
    SendTask {
        client: ClientId,
        principal: String,
        task: Task,
    },
    /// The snapshot or rollback request with this id has ended. Wake the callers that wait for it.
    WakeCallers(RequestId),
}

/// Summary of one [`Leader::tick`], for the owner's metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tick {
    /// Whether the tick ran a round of healing and retention.
    pub ran_healing: bool,
    /// Whether the tick updated the gauges of the cluster's health.
    pub ran_gauges: bool,
    /// Whether the tick reviewed the health problems.
    pub ran_review: bool,
}

/// A periodic duty that visits every device.
#[derive(Clone, Copy, Debug)]
enum LongDuty {
    Gauges,
    Review,
    Round,
}

/// The duty that waits for the outcome of a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Proposer {
    /// Healing and retention. Their next round waits for all proposals of the last one, so that it sees their effects.
    Round,
    /// The recording of soft state, such as device reports. It has one proposal in flight at a time.
    Recording,
    /// The recording of guests' errors. It has one proposal in flight at a time.
    GuestErrors,
    /// The archiving of the load. It has one proposal in flight at a time.
    Load,
    /// The fencing of denied initiators. It has one proposal in flight at a time.
    Denials,
    SnapshotJobs(Proposal),
}

/// The timers, proposals in flight and pending actions of the duties.
#[derive(Debug, Default)]
pub(super) struct Duties {
    survey_at: Time,
    housekeeping_at: Time,
    gauges_at: Time,
    review_at: Time,
    round_at: Time,
    last_proposal: ProposalId,
    in_flight: BTreeMap<ProposalId, Proposer>,
    actions: VecDeque<Action>,
}

impl Duties {
    fn is_waiting(&self, proposer: Proposer) -> bool {
        self.in_flight.values().any(|waiting| *waiting == proposer)
    }
}

impl Leader {
    /// Runs the duties that are due. A follower only updates its health metrics.
    pub fn tick(&mut self, cx: &Context<'_>) -> Tick {
        self.start_over_if_paused(cx);
        self.term.ticked_at = cx.is_leader.then_some(cx.now);
        let mut tick = Tick::default();
        if cx.is_leader && cx.now >= self.duties.survey_at {
            self.advance_survey(cx);
        }
        if cx.now >= self.duties.housekeeping_at {
            self.duties.housekeeping_at = cx.now + HOUSEKEEPING_INTERVAL;
            tick = self.run_long_duties(cx);
            if cx.is_leader {
                self.term.compression_policies.step(cx.state);
            }
            if cx.is_leader
                && !self.duties.is_waiting(Proposer::Recording)
                && let Some(command) = self.due_recording(cx)
            {
                self.propose(cx, Proposer::Recording, None, command);
            }
            if cx.is_leader
                && !self.duties.is_waiting(Proposer::GuestErrors)
                && let Some(command) = self.term.errors.due(cx.now)
            {
                self.propose(cx, Proposer::GuestErrors, None, command.into());
            }
            if cx.is_leader
                && !self.duties.is_waiting(Proposer::Load)
                && let Some(command) = self.term.load.pending.due(cx.state, cx.now)
            {
                self.propose(cx, Proposer::Load, None, command.into());
            }
            if cx.is_leader
                && !self.duties.is_waiting(Proposer::Denials)
                && let Some(command) = self.due_denials(cx)
            {
                self.propose(cx, Proposer::Denials, None, command.into());
            }
        }
        self.run_snapshot_jobs(cx);
        tick
    }

    /// Runs the long duties that are due. A large cluster runs only the one that has waited longest, so that their
    /// times do not add up to one pause (rule PA3).
    fn run_long_duties(&mut self, cx: &Context<'_>) -> Tick {
        let may_heal = cx.is_leader && cx.state.cluster().is_some() && !self.duties.is_waiting(Proposer::Round);
        let mut due = vec![
            (self.duties.gauges_at, LongDuty::Gauges),
            (self.duties.review_at, LongDuty::Review),
        ];
        due.extend(may_heal.then_some((self.duties.round_at, LongDuty::Round)));
        due.retain(|(due_at, _)| *due_at <= cx.now);
        if cx.state.devices().len() > EAGER_DEVICES_MAX {
            due.sort_by_key(|(due_at, _)| *due_at);
            due.truncate(1);
        }
        let mut tick = Tick::default();
        let after = |interval_ms| cx.now + Duration::from_millis(interval_ms);
        for (_, duty) in due {
            match duty {
                LongDuty::Gauges => {
                    self.duties.gauges_at = after(CONDITION_INTERVAL_MS);
                    health::gauges::update(&self.view(cx));
                    self.info_gauge = health::gauges::publish_info(&self.view(cx));
                    tick.ran_gauges = true;
                }
                LongDuty::Review => {
                    self.duties.review_at = after(CONDITION_INTERVAL_MS);
                    self.term.twins.expire(cx.now);
                    self.prune_refused_moves(cx);
                    self.review_problems(cx);
                    tick.ran_review = true;
                }
                LongDuty::Round => {
                    self.duties.round_at = after(HEAL_INTERVAL_MS);
                    self.run_round(cx);
                    tick.ran_healing = true;
                }
            }
        }
        tick
    }

    /// Returns the time by which [`tick`](Self::tick) should be called again.
    pub fn poll_timeout(&self) -> Time {
        self.duties.housekeeping_at
    }

    /// Returns the next action to carry out. Call it after each tick until it returns `None`.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.duties.actions.pop_front()
    }

    /// Records the outcome of the proposal `id`. An unknown outcome is passed as an error.
    pub fn handle_applied(&mut self, id: ProposalId, result: Result<Outcome, Refusal>) {
        match (self.duties.in_flight.remove(&id), result) {
            (Some(Proposer::SnapshotJobs(proposal)), result) => self.snapshot_jobs.applied(proposal, result),
            (Some(Proposer::GuestErrors), result) => self.term.errors.applied(result.is_ok()),
            // Usually another change got in first. Each duty decides again from the new state.
            (_, Err(refusal)) => tracing::debug!("a proposal of the leader was not applied: {refusal}"),
            (_, Ok(_)) => {}
        }
    }

    fn propose(&mut self, cx: &Context<'_>, proposer: Proposer, by: Option<Caller>, command: Command) {
        let time_ms = self.view(cx).clocks().stamp_ms();
        self.duties.last_proposal.0 += 1;
        let id = self.duties.last_proposal;
        self.duties.in_flight.insert(id, proposer);
        self.duties.actions.push_back(Action::Propose {
            id,
            entry: Logged { time_ms, by, command },
        });
    }

    /// Inspects the next batch of volumes for the count of unhealthy ones, which takes several steps if there are very
    /// many.
    fn advance_survey(&mut self, cx: &Context<'_>) {
        let settings = HealSettings::of(cx.state);
        let delay = self
            .term
            .observations
            .advance_survey(cx.state, cx.now, &settings, |observations, volume| {
                rebuild_estimate::estimate(observations, cx.now, volume)
            });
        self.duties.survey_at = cx.now + delay.unwrap_or(Duration::from_millis(HEAL_INTERVAL_MS));
    }

    /// Runs the once-a-second round: healing, snapshot schedules and expiry, tenants' quotas, backups and hosts.
    fn run_round(&mut self, cx: &Context<'_>) {
        let unix_ms = self.view(cx).clocks().stamp_ms();
        let observations = &mut self.term.observations;
        let ended_waits = observations.review_waits(cx.state, cx.now, unix_ms);
        let mut commands = heal::decide(cx.state, observations, cx.now, &HealSettings::of(cx.state));
        commands.extend(ended_waits.map(Command::from));
        commands.extend(self.term.write_checks.take_due(cx.state).map(Command::from));
        let mut queues = Queues::new(cx.state, &self.term.backups.movers);
        queues.unresponsive = self.known_unresponsive(cx.state, cx.now).unwrap_or_default();
        commands.extend(self.plan_retention(cx, &queues));
        commands.extend(
            self.term
                .observations
                .confirm_snapshots(cx.state, cx.now)
                .map(Command::from),
        );
        commands.extend(self.enforce_quotas(cx));
        commands.extend(self.plan_backups(cx, &queues));
        self.request_holders_for_jobs(cx, &queues.unresponsive);
        commands.extend(self.yield_backups(cx));
        commands.extend(self.plan_hosts(cx));
        commands.extend(self.term.plugs.due(cx.state).into_iter().map(Command::from));
        commands.extend(self.plan_compactions(cx));
        commands.extend(self.plan_mirrors(cx));
        self.settle_abandoned_imports(cx);
        for command in commands {
            self.propose(cx, Proposer::Round, None, command);
        }
    }

    /// Starts the scheduled snapshots that are due, and returns the deletions and other commands of retention.
    fn plan_retention(&mut self, cx: &Context<'_>, queues: &Queues) -> Vec<Command> {
        // The planner changes these two parts while it reads the rest of the leader.
        let mut retention = std::mem::take(&mut self.term.retention);
        let mut snapshot_jobs = std::mem::take(&mut self.snapshot_jobs);
        let cluster = self.view(cx);
        let inputs = PlanInputs {
            queues,
            state: cx.state,
            usage: &self.term.observations.usage,
            is_read: &|id, layer| self.readers.reader_of((id, layer), cx.now).is_some(),
            is_in_doubt: &|id| cluster.check_may_delete(id).is_err(),
            now: cx.now,
            unix_ms: match self.config.planted.is(Planted::ExpiryByOwnClock) {
                true => Some(cx.unix_ms),
                false => cluster.clocks().agreed_ms(),
            },
        };
        let plan = retention.plan(&inputs, &mut snapshot_jobs);
        self.term.retention = retention;
        self.snapshot_jobs = snapshot_jobs;
        metrics::counter!("cairn_meta_schedule_failures_total").increment(plan.failures.len() as u64);
        plan.failures.iter().for_each(|failure| tracing::warn!("{failure}"));
        plan.commands
    }

    /// Updates the lists of full volumes and public snapshots that storage nodes enforce. Returns commands which record
    /// that a tenant has gone over, or back under, its quota of used bytes.
    fn enforce_quotas(&mut self, cx: &Context<'_>) -> Vec<Command> {
        self.term.retention.policies.step(cx.state);
        let is_complete = || !cx.state.is_recovering() && is_usage_known(&self.view(cx));
        self.term.observations.usage.tenants.crossings(cx.state, is_complete)
    }

    /// Returns the most urgent command that copies soft state into the replicated state, or ends something whose time
    /// is over.
    fn due_recording(&mut self, cx: &Context<'_>) -> Option<Command> {
        let state = cx.state;
        let clocks = self.view(cx).clocks();
        let may_propose = |command: &Command| {
            state.check_may_propose(command).is_ok() || self.config.planted.is(Planted::EarlyCommand)
        };
        let test_level = state
            .due_test_level(self.config.program.level, cx.unix_ms)
            .map(Command::from);
        let version = state
            .due_version()
            .map(Command::from)
            .or(test_level.filter(may_propose));
        let first = self
            .due_root_step(cx)
            .map(Command::from)
            .or_else(|| self.view(cx).due_upgrade())
            .or(version)
            .or_else(|| self.due_member_update(cx))
            .or_else(|| super::members::due_member_loss(cx))
            .or_else(|| self.term.twins.due(state).map(Command::from))
            .or_else(|| state.due_expiry(clocks.agreed_ms()?).map(Command::from))
            .or_else(|| self.term.problems.due().map(Command::from))
            .or_else(|| self.problem_log.due().map(Command::from))
            .or_else(|| self.deliveries.due(state).map(Command::from))
            .or_else(|| self.term.waits.due(cx.now, clocks.stamp_ms()));
        if first.is_some() {
            return first;
        }
        // A large cluster always has usage to record, so that comes last unless it is urgent.
        if !self.has_urgent_report()
            && let Some(command) = self
                .term
                .keys
                .due(state, cx.now)
                .or_else(|| self.term.disks.due())
                .or_else(|| state.due_inheritance().map(Command::from))
        {
            return Some(command);
        }
        let devices = self.due_reports(state, cx.now);
        (!devices.is_empty()).then(|| ReportDevices { devices }.into())
    }

    /// Advances the snapshots and rollbacks in progress, if this server is the leader. This is the part of
    /// [`tick`](Self::tick) that guests wait for, so the owner may also call it between ticks.
    pub fn run_snapshot_jobs(&mut self, cx: &Context<'_>) {
        if !cx.is_leader {
            return;
        }
        for action in self.snapshot_jobs.step(cx.state, &mut self.term.observations, cx.now) {
            match action {
                snapshot_jobs::Action::Propose { proposal, by, command } => {
                    self.propose(cx, Proposer::SnapshotJobs(proposal), by, command);
                }
                snapshot_jobs::Action::SendTask {
                    client,
                    principal,
                    task,
                } => {
                    self.duties.actions.push_back(Action::SendTask {
                        client,
                        principal,
                        task,
                    });
                }
                snapshot_jobs::Action::Ended(id) => self.duties.actions.push_back(Action::WakeCallers(id)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::NodeId;
    use cairn_proto::level::Level;

    use super::*;
    use crate::leader::testing::{OWN_ID, Rig, member};
    use crate::limits::SILENCE_NOTED_MS;
    use crate::state::command::AddMember;
    use crate::state::command::ClusterCommand;
    use crate::state::command::NodeCommand;
    use crate::state::tests::device;

    /// Counts the proposals that record a device as down or back, which only a healing round makes. The periodic
    /// updates of a device's downtime have no cause, and are not counted.
    fn liveness_changes(rig: &Rig) -> usize {
        let is_change = |command: &&Command| match command {
            Command::Node(NodeCommand::NoteDevices(notes)) => notes.devices.iter().any(|note| !note.cause.is_empty()),
            _ => false,
        };
        rig.proposed.iter().filter(is_change).count()
    }

    #[test]
    fn the_tick_of_a_follower_proposes_nothing() {
        let mut rig = Rig::new(3);
        // Healing has a dead node to record, and the recording duty has the version of a new server.
        rig.stop_node(1);
        rig.apply(AddMember {
            id: 4,
            address: member(4).address,
            directory: member(4).directory,
            level: Level::FIRST,
        });
        rig.elect(2);
        rig.proposed.clear();
        let rounds = rig.healing_rounds;
        rig.pass(30);
        assert_eq!(rig.proposed, []);
        assert_eq!(rig.healing_rounds, rounds);

        rig.elect(OWN_ID);
        rig.pass(30);
        assert_eq!(liveness_changes(&rig), 1);
        assert!(
            rig.proposed
                .iter()
                .any(|it| matches!(it, Command::Cluster(ClusterCommand::NoteProgram(_))))
        );
    }

    #[test]
    fn a_healing_round_waits_for_the_outcome_of_the_previous_one() {
        let mut rig = Rig::new(3);
        rig.stop_node(1);
        // The log stalls just before the round that records the device as down.
        rig.pass(SILENCE_NOTED_MS.0 / 1000 - 2);
        rig.is_log_stalled = true;
        rig.pass(30);
        assert_eq!(liveness_changes(&rig), 1);
        let rounds = rig.healing_rounds;
        rig.pass(30);
        assert_eq!(rig.healing_rounds, rounds);

        rig.is_log_stalled = false;
        rig.pass(30);
        assert!(rig.healing_rounds > rounds);
        assert_eq!(
            liveness_changes(&rig),
            1,
            "the next round saw the effect of the proposal"
        );
    }

    #[test]
    fn a_large_cluster_runs_one_long_duty_in_each_tick_and_none_starves() {
        let mut rig = Rig::new(EAGER_DEVICES_MAX as u8 + 1);
        let mut counts = [0; 3];
        for _ in 0..3 {
            // All three duties are due at each of these ticks.
            rig.now += Duration::from_millis(CONDITION_INTERVAL_MS);
            let tick = rig.call(Leader::tick);
            let ran = [tick.ran_gauges, tick.ran_review, tick.ran_healing].map(u32::from);
            assert_eq!(ran.iter().sum::<u32>(), 1, "{tick:?}");
            counts.iter_mut().zip(ran).for_each(|(count, more)| *count += more);
        }
        assert_eq!(counts, [1; 3]);
    }

    #[test]
    fn a_leader_change_forgets_heartbeats() {
        let mut rig = Rig::new(2);
        rig.stop_node(2);
        rig.pass(10);
        assert!(rig.leader.last_seen_ms_ago(NodeId(1), rig.now).is_some());
        assert!(rig.leader.report(&device(1)).is_some());
        assert!(!rig.leader.is_alive(NodeId(2), rig.now));

        rig.elect(OWN_ID);
        assert_eq!(rig.leader.last_seen_ms_ago(NodeId(1), rig.now), None);
        assert_eq!(rig.leader.report(&device(1)), None);
        assert!(
            rig.leader.is_alive(NodeId(2), rig.now),
            "the dead node gets time to report"
        );

        rig.pass(10);
        assert!(rig.leader.is_alive(NodeId(1), rig.now));
        assert!(!rig.leader.is_alive(NodeId(2), rig.now));
    }

    #[test]
    fn leader_counts_its_own_pause_against_no_node() {
        for is_request_first in [false, true] {
            let mut rig = Rig::new(3);
            rig.pass(10);
            rig.stop_node(2);
            rig.now += Duration::from_secs(600);
            if is_request_first {
                rig.call_as(&crate::state::access::tests::caller("n1", 1), |_, _, _| ());
            } else {
                rig.call(|leader, cx| leader.tick(cx));
            }
            assert!([1, 2, 3].iter().all(|it| rig.leader.is_alive(NodeId(*it), rig.now)));
            rig.pass(10);
            assert!(rig.leader.is_alive(NodeId(1), rig.now));
            assert!(!rig.leader.is_alive(NodeId(2), rig.now), "the timeout has begun again");
        }
    }
}
