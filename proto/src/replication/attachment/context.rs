//! What the groups of an attachment share.

use std::collections::VecDeque;

use super::Timer;
use super::members::Members;
use super::meta::MetaContact;
use super::pace::CopyPace;
use super::pauses::Pauses;
use super::release::Release;
use super::requests::{Purpose, Requests};
use super::views::ViewState;
use crate::collections::Todo;
use crate::frame::Class;
use crate::ids::{Generation, GroupIndex};
use crate::message::{Holder, Message};
use crate::replication::api::{Action, Notice, OpError, OpToken, Outcome, RequestId};
use crate::replication::config::{Grant, VolumeSettings};
use crate::replication::group::Mask;
use crate::replication::limits::ReplicationLimits;
use crate::time::Time;
use crate::timers::Timers;

/// A group borrows this while it handles an event. It never sees another group.
pub(crate) struct Context {
    pub(crate) settings: VolumeSettings,
    pub(crate) limits: ReplicationLimits,
    pub(crate) grant: Grant,
    /// How the attachment names itself in each message.
    pub(crate) holder: Holder,
    pub(crate) now: Time,
    pub(super) pauses: Pauses,
    /// When the first event came.
    pub(crate) began: Option<Time>,
    pub(crate) members: Members,
    pub(crate) requests: Requests,
    pub(crate) timers: Timers<Timer>,
    /// What the driver is to do, in order.
    pub(crate) actions: VecDeque<Action>,
    /// Groups in which copies may continue after this event.
    pub(crate) touched: Todo<GroupIndex>,
    /// The generation that took the volume over, once one was seen.
    pub(crate) fenced: Option<Generation>,
    pub(crate) release: Release,
    pub(crate) meta: MetaContact,
    pub(crate) pace: CopyPace,
    pub(crate) views: ViewState,
    /// False only while no read waits for a confirmation. It spares each answer a look at all groups.
    pub(crate) may_hold_reads: bool,
    /// While other volumes close their heads: writes that are durable, and whose guest must not know it yet.
    pub(crate) held_back: Option<Vec<OpToken>>,
}

impl Context {
    pub(super) fn new(settings: VolumeSettings, grant: Grant, limits: ReplicationLimits) -> Context {
        Context {
            settings,
            limits,
            grant,
            holder: Holder {
                volume: settings.id,
                generation: grant.generation,
            },
            now: Time::ZERO,
            pauses: Pauses::default(),
            began: None,
            members: Members::default(),
            requests: Requests::default(),
            timers: Timers::default(),
            actions: VecDeque::new(),
            touched: Todo::default(),
            fenced: None,
            release: Release::No,
            meta: MetaContact::default(),
            pace: CopyPace::default(),
            views: ViewState::default(),
            may_hold_reads: false,
            held_back: None,
        }
    }

    /// Whether configurations may be changed: not after a newer attachment was seen, nor during the release.
    pub(crate) fn is_active(&self) -> bool {
        self.fenced.is_none() && self.release == Release::No
    }

    /// Whether members may get descriptors and configurations. Operations need that until the last one has ended.
    pub(crate) fn may_inform(&self) -> bool {
        self.fenced.is_none() && matches!(self.release, Release::No | Release::Draining)
    }

    /// Adds an entry to the log.
    pub(crate) fn notice(&mut self, notice: Notice) {
        self.actions.push_back(Action::Notice(notice));
    }

    /// An operation has ended.
    pub(crate) fn done(&mut self, op: OpToken, result: Result<Outcome, OpError>) {
        match (&mut self.held_back, &result) {
            (Some(held), Ok(Outcome::Written)) => held.push(op),
            _ => self.actions.push_back(Action::Done { op, result }),
        }
    }

    /// Sends one message to these devices. `to` has their slots, as in `Sent::to`.
    pub(crate) fn send(
        &mut self,
        devices: Vec<crate::ids::DeviceId>,
        to: Mask,
        class: Class,
        message: Message,
        purpose: Purpose,
    ) -> RequestId {
        let request = self.requests.add(purpose, to, self.now);
        self.actions.push_back(Action::Send {
            to: devices,
            request,
            class,
            message,
        });
        request
    }

    /// Checks the health of all members after a while.
    pub(crate) fn arm_health(&mut self) {
        if self.is_active() {
            self.timers
                .set_if_earlier(Timer::Health, self.now + self.limits.health_interval);
        }
    }
}
