//! The state that the movers, the users and the checker of one walk share.

use std::fmt::{Arguments, Write as _};
use std::time::Duration;

use cairn_api::internal::StepMirrorRequest;
use cairn_meta::state::Refusal;
use cairn_meta::state::access::Caller;
use cairn_meta::state::history::RequestId;
use cairn_mirror::Tuning;
use cairn_proto::keys::Fingerprint;
use cairn_proto::planted::Planted;
use cairn_testkit::rng::Rng;
use cairn_trust::{Role, Roles};

use super::Verdict;
use super::checker::Checker;
use super::cluster::{Cluster, MIRROR, PEER};
use super::fuzz::Transcript;

/// The name of the volume that is never removed from the mirror, so that all points have at least one volume in common.
pub(super) const PERMANENT_MEMBER: &str = "db";

/// The index of a cluster: 0 or 1.
pub(super) type Side = usize;

/// The class of events that a walk includes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Scenario {
    /// Roles change only by switchovers.
    Planned,
    /// Operators also force promotions, and demote.
    Forced,
    /// One cluster also loses its metadata.
    Recovery,
    /// Each cluster receives false messages in the name of the other.
    Hostile,
}

/// A request that arrives after its sender has stopped waiting.
pub(super) enum LateRequest {
    Step(Box<StepMirrorRequest>),
    Peer(Vec<u8>),
}

pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) scenario: Scenario,
    pub(super) clusters: [Cluster; 2],
    pub(super) checker: Checker,
    pub(super) tuning: Tuning,
    /// The credential of all movers.
    pub(super) mover: Caller,
    /// The probability of each kind of fault for one request, in thousandths.
    pub(super) fault_permille: u32,
    /// The delayed requests, each with its receiver.
    pub(super) late: Vec<(Side, LateRequest)>,
    /// Set while the fuzzer controls the messages.
    pub(super) transcript: Option<Transcript>,
    /// The number of blocks that rounds have written.
    pub(super) transferred_blocks: u64,
    pub(super) trace: String,
    /// The first violation that a mover or a user has observed.
    verdict: Verdict,
    last_number: u64,
}

impl World {
    /// Creates a primary with two volumes on side 0, and a follower that has had no round.
    pub(super) fn new(seed: u64, scenario: Scenario, planted: Planted) -> World {
        let mut rng = Rng::stream(seed, "mirrors");
        // Some walks give the mover the role `operator` too. That role may attach any volume, so only the mirror's own
        // fencing can stop an outdated round.
        let roles = Roles::of(&[Role::Mover, *rng.pick(&[Role::Mover, Role::Operator])]);
        let mut world = World {
            scenario,
            clusters: [1, 2].map(|number| Cluster::new(number, planted)),
            checker: Checker::new(scenario),
            tuning: Tuning {
                batch_blocks: *rng.pick(&[1, 2, 4]),
                list_runs: *rng.pick(&[1, 8]),
                cursor_interval: Duration::from_secs(*rng.pick(&[1, 3, 100])),
                planted,
            },
            mover: Caller {
                name: "mover".to_string(),
                key: Fingerprint([1; 32]),
                from: String::new(),
                own_roles: Some(roles),
            },
            fault_permille: *rng.pick(&[5, 15, 30]),
            late: Vec::new(),
            transcript: None,
            transferred_blocks: 0,
            trace: String::new(),
            verdict: Ok(()),
            last_number: 0,
            rng,
        };
        world.set_up().expect("the set-up is valid");
        world
    }

    fn set_up(&mut self) -> Result<(), Refusal> {
        let volumes = vec![self.create_volume(0, PERMANENT_MEMBER)?, self.create_volume(0, "log")?];
        self.create_mirror(0, MIRROR, PEER, volumes.clone())?;
        volumes.iter().try_for_each(|id| self.write(0, *id))?;
        if self.scenario == Scenario::Hostile {
            (0..2).try_for_each(|side| self.add_bystanders(side))?;
        }
        self.follow(1)
    }

    /// Returns a number that this walk has not used, for a name or an id.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn request_id(&mut self) -> RequestId {
        RequestId(u128::from(self.rng.word()).to_be_bytes())
    }

    pub(super) fn has_fault(&mut self) -> bool {
        self.rng.permille(self.fault_permille)
    }

    /// Returns a random one of `items`, unless there is none.
    pub(super) fn choose<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        (!items.is_empty()).then(|| *self.rng.pick(items))
    }

    pub(super) fn log(&mut self, side: Side, event: Arguments<'_>) {
        let _ = write!(self.trace, "\n  {}: {event}", ["a", "b"][side]);
    }

    /// Keeps a violation for the next [`check`](Self::check).
    pub(super) fn record(&mut self, verdict: Verdict) {
        self.verdict = self.verdict.and(verdict);
    }

    pub(super) fn check(&mut self) -> Verdict {
        for side in 0..2 {
            if std::mem::take(&mut self.clusters[side].is_changed) {
                let verdict = self.checker.check(&self.clusters, side);
                self.record(verdict);
            }
        }
        self.verdict
    }
}
