//! Compression: moves cold blocks into containers, and rewrites containers that hold much garbage. The rules CP1 to
//! CP13 are in DESIGN.md, "Compression".
//!
//! The `Backlog` selects the pages to visit. Each `Compress` request is one *step*, which works on at most one page:
//!
//! 1. A `Survey` reads the page's blocks and compresses them.
//! 2. A `Rewrite` writes them to containers and commits a record, like any other move.

mod backlog;
mod queue;
mod request;
mod rewrite;
mod survey;

use backlog::{Backlog, Cause};
use bytes::Bytes;
use cairn_proto::disk::DiskError;
use cairn_proto::ids::Version;
use cairn_proto::time::Time;
use rewrite::Rewrite;
use survey::{Criteria, Survey};

use crate::store::api::{CompressionDemand, DamagedBlock, StoreError, StoreReply, Ticket, Urgency};
use crate::store::background::window::{WalkEnd, WalkItem};
use crate::store::codec::CodecOutput;
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::commit::plan::BatchBuilder;
use crate::store::context::Context;
use crate::store::format::entry::Entry;
use crate::store::index::Index;
use crate::store::limits::{
    COMPRESSION_STEP_WINDOWS, CompressionLimits, RELIEF_BLOCKS_MAX, RELIEF_STALL_MAX, RELIEF_WAIT_MAX,
};
use crate::store::space::SpaceMap;

/// State of compression: the work that is owed, the request in progress, and the writes that wait for it.
#[derive(Debug)]
pub(crate) struct Compression {
    pub(crate) backlog: Backlog,
    step: Option<Step>,
    /// Time since which writes have lacked space while compression has been working without a gain.
    stalled_since: Option<Time>,
    /// Earliest time at which a write that waits for compression gives up.
    wait_deadline: Option<Time>,
    /// Time until which no write waits, because one has waited in vain. The requests queued behind it must not add their
    /// own waits to that delay.
    no_waits_until: Time,
}

/// A `Compress` request in progress.
#[derive(Debug)]
struct Step {
    ticket: Ticket,
    cause: Cause,
    work: Work,
    examined: u32,
    moved: u32,
    damaged: Vec<DamagedBlock>,
}

#[derive(Debug)]
enum Work {
    /// Looking for the next page. Between events, this means waiting for an index leaf to be loaded.
    Search,
    Survey(Box<Survey>),
    Rewrite(Box<Rewrite>),
    Finished,
}

impl Compression {
    pub(crate) fn new(limits: CompressionLimits) -> Compression {
        Compression {
            backlog: Backlog::new(limits),
            step: None,
            stalled_since: None,
            wait_deadline: None,
            no_waits_until: Time::ZERO,
        }
    }

    /// Returns when the next step is due and how urgent it is, or `None` if nothing is queued.
    pub(crate) fn demand(&self, now: Time) -> Option<CompressionDemand> {
        let due_at = self.backlog.due_at(now)?;
        let urgency = if self.wait_deadline.is_some() || self.backlog.throttles_copies() {
            Urgency::Blocking
        } else if self.backlog.is_tight() || self.backlog.has_shortage(now) {
            Urgency::Tight
        } else {
            Urgency::Routine
        };
        Some(CompressionDemand { due_at, urgency })
    }

    /// Whether no `Compress` request is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.step.is_none()
    }

    fn has_work(&self, now: Time) -> bool {
        self.backlog.due_at(now).is_some_and(|at| at <= now)
    }

    /// Records that a write, queued `since` then, lacks `blocks` free blocks. Returns whether it should wait for
    /// compression to free them (rule CP11).
    pub(crate) fn may_relieve(&mut self, now: Time, index: &Index, since: Time, blocks: u64) -> bool {
        if !self.backlog.has_shortage(since) {
            // The write arrived after the previous shortage, so compression gets another chance.
            self.stalled_since = None;
        }
        self.backlog.note_shortage(now);
        if now >= since + RELIEF_WAIT_MAX {
            self.no_waits_until = now + RELIEF_WAIT_MAX;
        }
        if blocks > RELIEF_BLOCKS_MAX || now < self.no_waits_until {
            return false;
        }
        let gain_expected_by = if self.has_work(now) {
            *self.stalled_since.get_or_insert(now) + RELIEF_STALL_MAX
        } else {
            self.backlog.policy_expected_by(index, blocks).unwrap_or(now)
        };
        let deadline = gain_expected_by.min(since + RELIEF_WAIT_MAX);
        if now < deadline {
            self.wait_deadline = Some(self.wait_deadline.map_or(deadline, |other| other.min(deadline)));
        }
        now < deadline
    }

    /// Returns the time at which the writes that wait for compression must be evaluated again.
    pub(crate) fn wait_deadline(&self) -> Option<Time> {
        self.wait_deadline
    }

    /// Has the waiting writes evaluated again at once, because a new policy may have given compression work, or none.
    pub(crate) fn interrupt_wait(&mut self, now: Time) {
        self.wait_deadline = self.wait_deadline.map(|deadline| deadline.min(now));
    }

    /// Forgets the deadline if it has passed. A write that still waits sets it again when it is evaluated.
    pub(crate) fn expire_wait(&mut self, now: Time) {
        self.wait_deadline.take_if(|deadline| *deadline <= now);
    }

    /// Returns the number of blocks that are allocated to new containers. At least as many will soon be free again.
    pub(crate) fn borrowed_blocks(&self) -> u64 {
        self.rewrite().map_or(0, |rewrite| rewrite.containers.len() as u64)
    }

    fn rewrite(&self) -> Option<&Rewrite> {
        match &self.step.as_ref()?.work {
            Work::Rewrite(rewrite) => Some(rewrite),
            _ => None,
        }
    }

    /// Applies `event` to the rewrite in progress, if any, and continues the step.
    fn with_rewrite(&mut self, cx: &mut Context, event: impl FnOnce(&mut Rewrite, &mut Context)) {
        if let Some(Work::Rewrite(rewrite)) = self.step.as_mut().map(|step| &mut step.work) {
            event(rewrite, cx);
            self.advance(cx);
        }
    }

    /// Handles a `Compress` request.
    pub(crate) fn submit(&mut self, cx: &mut Context, ticket: Ticket) {
        if self.step.is_some() {
            return cx.io.fail(ticket, StoreError::Busy);
        }
        let cause = self.backlog.select(cx.io.now(), &cx.index);
        if let Some(cause) = cause {
            self.backlog.visit(cause).walk.reset_limit();
        }
        self.step = Some(Step {
            ticket,
            cause: cause.unwrap_or(Cause::Change),
            work: cause.map_or(Work::Finished, |_| Work::Search),
            examined: 0,
            moved: 0,
            damaged: Vec::new(),
        });
        self.advance(cx);
    }

    /// Continues the step until it must wait for an event, and responds when it is finished. Also called whenever a
    /// part of the index has been loaded, and when the store stops.
    pub(crate) fn advance(&mut self, cx: &mut Context) {
        let Some(mut step) = self.step.take() else { return };
        // A stopped store reports no more writes or batches. Only reads and codec jobs still complete.
        let has_failed = cx.io.failed().is_some();
        loop {
            step.work = match std::mem::replace(&mut step.work, Work::Search) {
                Work::Finished => return self.respond(cx, step),
                Work::Search if has_failed => Work::Finished,
                Work::Search => match self.next_page(cx, step.cause) {
                    Some(work) => work,
                    None => break,
                },
                Work::Survey(survey) if survey.is_finished() => self.end_survey(cx, &mut step, *survey),
                Work::Rewrite(rewrite) if has_failed && rewrite.stage != rewrite::Stage::Verifying => Work::Finished,
                Work::Rewrite(rewrite) if rewrite.stage == rewrite::Stage::Committed => {
                    step.moved = rewrite.moves.len() as u32;
                    self.note_left(step.cause, &rewrite);
                    self.backlog.note_rewrite(cx.io.now(), true);
                    Work::Finished
                }
                Work::Rewrite(rewrite) if rewrite.stage == rewrite::Stage::Abandoned => {
                    self.note_left(step.cause, &rewrite);
                    self.retry_later(cx.io.now(), &rewrite);
                    Work::Finished
                }
                pending => {
                    step.work = pending;
                    break;
                }
            };
        }
        self.step = Some(step);
    }

    /// Opens the next page of the visit for `cause`. Returns `None` if an index leaf must be loaded first.
    fn next_page(&mut self, cx: &mut Context, cause: Cause) -> Option<Work> {
        let visit = self.backlog.visit(cause);
        if visit.walk.windows() >= COMPRESSION_STEP_WINDOWS {
            return Some(Work::Finished);
        }
        let pages = visit.pages;
        Some(match visit.walk.next(cx) {
            WalkItem::Window(window) => {
                let takes_any_gain = self.backlog.has_shortage(cx.io.now());
                let compresses = self.backlog.compresses(pages.group, cause);
                let criteria = Criteria {
                    cold_through: if compresses { pages.cold_through } else { Version::ZERO },
                    takes_any_gain,
                    is_thorough: takes_any_gain || cause == Cause::Request,
                };
                Work::Survey(Box::new(Survey::new(cx, window, criteria)))
            }
            WalkItem::Loading => return None,
            // Reporting lost parts of the index is left to the scrub.
            WalkItem::LostLeaf(..) | WalkItem::LostPage(_) => Work::Search,
            WalkItem::End(WalkEnd::LimitReached) => Work::Finished,
            WalkItem::End(WalkEnd::Complete) => {
                self.backlog.end_visit(cx.io.now(), cause);
                Work::Finished
            }
        })
    }

    /// Closes the page of a finished `survey`, and returns the work that follows.
    fn end_survey(&mut self, cx: &mut Context, step: &mut Step, survey: Survey) -> Work {
        let window = &survey.window;
        window.close(cx);
        step.examined += 1 + window.checked;
        if let Some(request) = self.backlog.request_mut(step.cause).filter(|_| window.has_index()) {
            request.progress.examined_blocks += window.entries().iter().filter_map(Entry::location).count() as u64;
        }
        if window.checked == 0 {
            return Work::Search;
        }
        step.damaged = window.record_damage(cx);
        let group = window.key.chunk.group;
        let (rewrite, is_gain_left) = survey.select();
        if is_gain_left {
            self.backlog.note_small_gain(group);
        }
        let Some(mut rewrite) = rewrite else {
            return Work::Finished;
        };
        if let Some(request) = self.backlog.request_mut(step.cause) {
            rewrite.awaits_checkpoints = std::mem::take(&mut request.is_retry_starting);
        }
        Work::Rewrite(Box::new(rewrite))
    }

    /// Records the blocks that the ended `rewrite` has left, if it serves a request.
    fn note_left(&mut self, cause: Cause, rewrite: &Rewrite) {
        if let Some(request) = self.backlog.request_mut(cause) {
            request.note_left(rewrite.page(), rewrite.left_blocks());
        }
    }

    fn retry_later(&mut self, now: Time, rewrite: &Rewrite) {
        self.backlog.note_rewrite(now, false);
        self.backlog.push(now, Cause::Retry, rewrite.page());
        if !self.backlog.has_shortage(now) {
            self.backlog.note_small_gain(rewrite.at.group);
        }
    }

    fn respond(&mut self, cx: &mut Context, step: Step) {
        if let Some(error) = cx.io.failed() {
            return cx.io.fail(step.ticket, StoreError::Poisoned(error));
        }
        if step.moved > 0 || !self.has_work(cx.io.now()) {
            self.stalled_since = None;
        }
        let reply = StoreReply::Compressed {
            examined: step.examined,
            moved: step.moved,
            damaged: step.damaged,
        };
        cx.io.reply(step.ticket, reply);
    }

    /// Handles the completion of a read of the page being surveyed, or of its data.
    pub(crate) fn read_done(&mut self, cx: &mut Context, piece: u64, result: Result<Bytes, DiskError>) {
        match self.step.as_mut().map(|step| &mut step.work) {
            Some(Work::Survey(survey)) => survey.read_done(cx, piece, result),
            other => unreachable!("nothing is being read: {other:?}"),
        }
        self.advance(cx);
    }

    pub(crate) fn codec_done(&mut self, cx: &mut Context, output: CodecOutput) {
        match self.step.as_mut().map(|step| &mut step.work) {
            Some(Work::Survey(survey)) => survey.codec_done(cx, output),
            Some(Work::Rewrite(rewrite)) => rewrite.codec_done(cx, output),
            other => unreachable!("no codec job is outstanding: {other:?}"),
        }
        self.advance(cx);
    }

    pub(crate) fn write_done(&mut self, cx: &mut Context) {
        self.with_rewrite(cx, |rewrite, _| rewrite.write_done());
    }

    /// Lets a rewrite allocate its containers. Called between two batches, before the queued requests are evaluated.
    pub(crate) fn before_batch(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints) {
        self.wait_deadline = None;
        if self.rewrite().is_some_and(|it| it.stage == rewrite::Stage::Allocating) {
            self.with_rewrite(cx, |rewrite, cx| rewrite.allocate(cx, checkpoints));
        }
    }

    pub(super) fn add_to_batch(&mut self, cx: &mut Context, checkpoints: &Checkpoints, building: &mut BatchBuilder) {
        self.with_rewrite(cx, |rewrite, cx| rewrite.add_to_batch(cx, checkpoints, building));
    }

    /// Completes the rewrite if its record was in the batch that has just been applied.
    pub(super) fn batch_durable(&mut self, cx: &mut Context) {
        self.backlog.note_removals(cx.io.now(), &cx.index);
        self.with_rewrite(cx, Rewrite::batch_durable);
    }

    /// Panics if a block that was allocated for a container is free or already holds data.
    pub(super) fn check_invariants(&self, space: &SpaceMap) {
        for place in self.rewrite().iter().flat_map(|rewrite| rewrite.containers.keys()) {
            assert!(
                space.allocator.is_allocated(*place),
                "the new container {place} is free"
            );
            assert!(!space.is_marked(*place), "the new container {place} holds data");
        }
    }
}
