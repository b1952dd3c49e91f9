//! Records the start and the end of health problems (rule NT1).

use cairn_api::FreeText;
use cairn_api::admin::Problem;

use crate::limits::TEXT_BYTES_MAX;
use crate::state::codec::record;
use crate::state::events::{Event, EventDetails};
use crate::state::monitoring::severity::Severity;
use crate::state::{Outcome, Refusal, State};

record! {
    /// The identity of a health problem. A problem whose severity changes ends, and starts again with the new one.
    #[derive(PartialOrd, Ord)]
    pub struct ProblemKey {
        pub code: String,
        /// The affected object; empty for a cluster-wide problem.
        pub subject: String,
        pub severity: Severity,
    }
}

record! {
    /// A health problem that has started.
    pub struct OpenProblem {
        /// Unix time in milliseconds at which a leader first saw the problem.
        pub since_ms: u64,
        /// The description of the problem at its start.
        pub message: String,
    }
}

record! {
    /// Command with which the leader records that health problems have started or ended. Idempotent.
    #[derive(Default)]
    pub struct NoteProblems {
        pub started: Vec<(ProblemKey, OpenProblem)>,
        pub ended: Vec<ProblemKey>,
    }
}

impl From<&Problem> for ProblemKey {
    fn from(problem: &Problem) -> ProblemKey {
        ProblemKey {
            code: problem.code.clone(),
            subject: FreeText(&problem.subject).truncate(TEXT_BYTES_MAX).to_line(),
            severity: problem.severity().into(),
        }
    }
}

impl std::fmt::Display for ProblemKey {
    /// Formats the key as `cairn health mute` accepts it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.subject.as_str() {
            "" => f.write_str(&self.code),
            subject => write!(f, "{}:{subject}", self.code),
        }
    }
}

impl State {
    pub(in crate::state) fn note_problems(&mut self, time_ms: u64, command: &NoteProblems) -> Result<Outcome, Refusal> {
        for key in &command.ended {
            if let Some(problem) = self.notifications.open.remove(key) {
                self.log_event(Event::new(time_ms, EventDetails::ProblemEnded { problem: key.clone() }));
                self.notify_end(time_ms, key, &problem);
            }
        }
        for (key, problem) in &command.started {
            if !self.notifications.open.contains_key(key) {
                self.notifications.open.insert(key.clone(), problem.clone());
                let details = EventDetails::ProblemStarted {
                    problem: key.clone(),
                    message: problem.message.clone(),
                };
                self.log_event(Event::new(time_ms, details));
            }
        }
        self.notify_open_problems(time_ms);
        Ok(Outcome::Done)
    }
}
