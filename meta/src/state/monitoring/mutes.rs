//! Mutes, with which an operator silences a known health problem. A mute covers only the subjects (such as nodes or
//! volumes) that were affected when the operator set it, and only while the problem is no worse for any of them.
//!
//! A mere count of affected subjects would not do:
//!
//! 1. Node a is down, and `node-down` is muted.
//! 2. Node a returns, and node b fails.
//! 3. The count is unchanged, so the failure of b is never reported.

use std::collections::BTreeMap;

use cairn_api::Code;

use crate::limits::{MUTE_MS, MUTES_MAX, TEXT_BYTES_MAX};
use crate::state::codec::record;
use crate::state::events::{Event, EventDetails};
use crate::state::volumes::labels::check_text;
use crate::state::{Outcome, Refusal, State};

record! {
    /// Record of a health problem that an operator has muted.
    pub struct Mute {
        /// Unix time in milliseconds at which the mute expires.
        pub until_ms: u64,
        /// The operator's reason for the mute, shown to other operators.
        pub reason: String,
        /// Name of the principal that muted the problem.
        pub by: String,
        /// Magnitude of the problem for each affected subject (such as a node or volume) when it was muted; the unit
        /// depends on the problem. The problem is reported again if a value grows or another subject is affected.
        pub extents: BTreeMap<String, u64>,
    }
}

record! {
    /// Command that mutes a health problem.
    pub struct MuteProblem {
        /// The health problem to mute, as (problem code, affected subject such as a node or volume). An empty subject
        /// matches all subjects.
        pub key: (String, String),
        /// Duration of the mute in milliseconds.
        pub duration_ms: u64,
        /// The operator's reason for the mute, shown to other operators. Must not be empty.
        pub reason: String,
        /// Current magnitude of the problem for each affected subject (such as a node or volume); the unit depends on
        /// the problem. The mute will not cover anything worse.
        pub extents: BTreeMap<String, u64>,
    }
}

record! {
    /// Command that unmutes a health problem.
    pub struct EndMute {
        /// The muted health problem, as (problem code, affected subject such as a node or volume).
        pub key: (String, String),
        /// If set, the mute is ended only if it has this expiry time. This keeps the leader from ending a mute that an
        /// operator has just renewed.
        pub until_ms: Option<u64>,
        /// Human-readable reason for ending the mute.
        pub cause: String,
    }
}

/// Formats a mute's key for messages, as `CODE` or `CODE:SUBJECT`.
pub fn name((code, subject): &(String, String)) -> String {
    let name = if subject.is_empty() {
        code.clone()
    } else {
        format!("{code}:{subject}")
    };
    // Escape and truncate, because error messages echo this caller-supplied text.
    name.escape_debug().take(TEXT_BYTES_MAX).collect()
}

impl State {
    pub(in crate::state) fn mute_problem(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &MuteProblem,
    ) -> Result<Outcome, Refusal> {
        let MuteProblem {
            key,
            duration_ms,
            reason: why,
            extents,
        } = command.clone();
        let refuse = |message: &str| Err(Refusal::new(Code::InvalidArgument, message));
        check_text(&why, "the reason", TEXT_BYTES_MAX)?;
        if why.trim().is_empty() {
            return refuse("a reason is required to mute a health problem");
        }
        if !MUTE_MS.contains(&duration_ms) {
            return refuse("the mute duration must be between 1 s and 366 days");
        }
        if self.settings.mutes.len() >= MUTES_MAX && !self.settings.mutes.contains_key(&key) {
            return refuse(&format!(
                "the limit of {MUTES_MAX} muted health problems is reached: unmute one, or mute the problem code \
                 without a subject"
            ));
        }
        let until_ms = time_ms.saturating_add(duration_ms);
        let details = EventDetails::ProblemMuted {
            problem: name(&key),
            until_ms,
            reason: why.clone(),
        };
        self.settings.mutes.insert(
            key,
            Mute {
                until_ms,
                reason: why,
                by: by.to_string(),
                extents,
            },
        );
        self.log_event(Event::new(time_ms, details));
        self.notify_open_problems(time_ms);
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn end_mute(&mut self, time_ms: u64, command: &EndMute) -> Result<Outcome, Refusal> {
        let name = name(&command.key);
        let mute = self.settings.mutes.get(&command.key);
        if mute.is_none_or(|mute| command.until_ms.is_some_and(|until_ms| until_ms != mute.until_ms)) {
            let message = format!("health problem `{name}` is not muted: `cairn health list` shows the muted problems");
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        self.settings.mutes.remove(&command.key);
        let details = EventDetails::MuteEnded {
            problem: name,
            reason: command.cause.clone(),
        };
        self.log_event(Event::new(time_ms, details));
        self.notify_open_problems(time_ms);
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_mutes_is_limited_and_a_stale_expiry_does_not_end_a_renewed_mute() {
        let mut state = State::new(Default::default());
        let mute = |node: usize| MuteProblem {
            key: ("node-down".into(), node.to_string()),
            duration_ms: 1000,
            reason: "known".into(),
            extents: BTreeMap::new(),
        };
        for node in 0..=MUTES_MAX {
            assert_eq!(state.mute_problem(0, "anna", &mute(node)).is_ok(), node < MUTES_MAX);
        }
        state.mute_problem(7, "anna", &mute(0)).unwrap();
        for (until_ms, ends) in [(1000, false), (1007, true), (1007, false)] {
            let end = EndMute {
                key: mute(0).key,
                until_ms: Some(until_ms),
                cause: String::new(),
            };
            assert_eq!(state.end_mute(8, &end).is_ok(), ends);
        }
    }
}
