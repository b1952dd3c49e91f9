//! A simulated mover (the process that executes backup jobs). It copies no data: it leases jobs from the real leader,
//! takes some time, and reports a result. The backup format has its own model in `cairn-backup`.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::{JobFailure, JobKind, JobResult};
use cairn_api::internal::{FinishJobRequest, MoverJob, PollJobsRequest};
use cairn_proto::time::{Time, earliest};
use cairn_testkit::rng::Rng;

use super::{Ctx, Input, Output};
use crate::sim::calendar;
use crate::sim::caller::{Caller, Ended};
use crate::sim::msg::{Answer, Msg, Request};
use crate::sim::network::Delivery;

/// Name of the only backup store.
pub const STORE: &str = "store";
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const JOB_DURATION: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(25));
/// Longest duration of a job in a seed that tests calendar schedules, where a simulated day lasts only seconds.
const CALENDAR_JOB_DURATION: Duration = Duration::from_secs(3);
const FAILURE_PERMILLE: u32 = 150;
/// Backups that report unreadable data while the faults last, per thousand. Only for seeds that test calendar
/// schedules.
const INCOMPLETE_PERMILLE: u32 = 300;

/// A simulated mover process.
pub struct MoverActor {
    /// Id of this run of the process.
    id: u64,
    caller: Caller,
    rng: Rng,
    /// The simulator's virtual time until which jobs may fail.
    fails_until: Time,
    /// The leased jobs, each with the time at which its work is done.
    jobs: BTreeMap<u64, (MoverJob, Time)>,
    /// Time of the next report. `None` while a call is in flight.
    report_at: Option<Time>,
}

impl MoverActor {
    /// Creates the mover with this `index` in its `run`-th restart.
    pub fn new(seed: u64, index: u8, run: u32, metas: u8, fails_until: Time) -> MoverActor {
        MoverActor {
            id: u64::from(run) << 8 | u64::from(index),
            caller: Caller::new(metas, u64::from(run) << 32),
            rng: Rng::stream(seed, &format!("mover-{index}-{run}")),
            fails_until,
            jobs: BTreeMap::new(),
            report_at: Some(Time::ZERO),
        }
    }

    /// Lets all jobs succeed from now on.
    pub(in crate::sim) fn heal(&mut self) {
        self.fails_until = Time::ZERO;
    }

    pub(super) fn handle(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        if let Input::Net(Delivery::Message {
            message: Msg::Answer { id, answer },
            ..
        }) = input
            && let Some(ended) = self.caller.answered(ctx.now, id, answer)
        {
            self.handle_response(ctx, ended);
        }
    }

    pub(super) fn handle_timeout(&mut self, ctx: &mut Ctx<'_>) {
        let mut calls = Vec::new();
        for ended in self.caller.handle_timeout(ctx.now, &mut calls) {
            self.handle_response(ctx, ended);
        }
        if self.report_at.take_if(|at| *at <= ctx.now).is_some() {
            let request = self.next_request(ctx);
            self.caller.call(ctx.now, request, &mut calls);
        }
        ctx.send_calls(calls);
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        earliest([self.caller.timeout(), self.report_at])
    }

    /// Returns the result of a finished job if there is one, or else the periodic report.
    fn next_request(&mut self, ctx: &mut Ctx<'_>) -> Request {
        let finished = self.jobs.iter().find(|(_, (_, done_at))| *done_at <= ctx.now);
        let Some((job, _)) = finished.map(|(id, _)| *id).and_then(|id| self.jobs.remove(&id)) else {
            return Request::MoverReport(PollJobsRequest {
                mover: self.id,
                host: ctx.me.to_string(),
                stores: vec![STORE.to_string()],
                jobs: self.jobs.keys().map(|id| (*id, Default::default())).collect(),
                ..PollJobsRequest::default()
            });
        };
        let has_failed = ctx.world < self.fails_until && self.rng.permille(FAILURE_PERMILLE);
        let mut result = JobResult::default();
        if job.schedule == calendar::BACKUPS && !has_failed {
            let may_lose = ctx.world < self.fails_until && job.kind() == JobKind::Backup;
            result.lost_bytes = u64::from(may_lose && self.rng.permille(INCOMPLETE_PERMILLE));
            ctx.out.push(Output::JobDone {
                job: Box::new(job.clone()),
                lost_bytes: result.lost_bytes,
            });
        }
        if job.schedule == crate::sim::sets::SCHEDULE && !has_failed {
            ctx.out.push(Output::JobDone {
                job: Box::new(job.clone()),
                lost_bytes: 0,
            });
        }
        Request::FinishJob(Box::new(FinishJobRequest {
            mover: self.id,
            result: Some(result).filter(|it| it.lost_bytes > 0),
            id: job.id,
            failure: has_failed.then(|| JobFailure::new(Code::StoreUnreachable, "injected".to_string())),
            store_id: STORE.to_string(),
            series: format!("series-{}", job.volume_id),
            run: format!("run-{}", job.id),
            ..FinishJobRequest::default()
        }))
    }

    fn handle_response(&mut self, ctx: &Ctx<'_>, (_, answer): Ended) {
        self.report_at = Some(ctx.now + REPORT_INTERVAL);
        // Only the response to a periodic report lists jobs. A job result that was lost needs no retry, because the
        // leader leases that job again.
        let Some(Answer::Jobs(leased)) = answer else { return };
        self.jobs.retain(|id, _| leased.iter().any(|job| job.id == *id));
        for job in leased {
            let longest = match job.schedule == calendar::BACKUPS {
                true => CALENDAR_JOB_DURATION,
                false => JOB_DURATION.1,
            };
            let done_at = ctx.now + self.rng.span(JOB_DURATION.0, longest);
            self.jobs.entry(job.id).or_insert((job, done_at));
        }
    }
}
