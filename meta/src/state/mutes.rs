//! Mutes. One covers only what the operator could see: these subjects, at these extents.
//!
//! *Why not a count:* 1. Node a is down, and `node-down` is muted. 2. a returns, and b fails. 3. Nobody hears of b.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::units::utc;

use crate::limits::{MUTE_MS, MUTES_MAX, TEXT_BYTES_MAX};
use crate::state::codec::record;
use crate::state::events::{Event, EventKind};
use crate::state::labels::check_text;
use crate::state::{Outcome, Refusal, State};

record! {
    /// A problem that an operator knows of.
    pub struct Mute {
        /// When it ends, as Unix time.
        pub until_ms: u64,
        /// For the next operator.
        pub why: String,
        /// Who has muted it.
        pub by: String,
        /// How large the problem of each subject was.
        pub extents: BTreeMap<String, u64>,
    }
}

record! {
    /// Mutes a problem.
    pub struct MuteProblem {
        /// Code and subject. An empty subject stands for all.
        pub key: (String, String),
        /// For how long.
        pub duration_ms: u64,
        /// For the next operator.
        pub why: String,
        /// How large the problem of each subject is.
        pub extents: BTreeMap<String, u64>,
    }
}

record! {
    /// Ends a mute.
    pub struct EndMute {
        /// Code and subject.
        pub key: (String, String),
        /// Only the mute with this end. So the leader does not end one that an operator has just renewed.
        pub until_ms: Option<u64>,
        /// Why, for people.
        pub cause: String,
    }
}

/// `CODE` or `CODE:SUBJECT`.
pub(crate) fn name((code, subject): &(String, String)) -> String {
    let name = if subject.is_empty() {
        code.clone()
    } else {
        format!("{code}:{subject}")
    };
    // A refusal repeats what the caller has sent.
    name.escape_debug().take(TEXT_BYTES_MAX).collect()
}

impl State {
    pub(super) fn mute_problem(&mut self, time_ms: u64, by: &str, command: &MuteProblem) -> Result<Outcome, Refusal> {
        let MuteProblem {
            key,
            duration_ms,
            why,
            extents,
        } = command.clone();
        let refuse = |message: &str| Err(Refusal::new(Code::InvalidArgument, message));
        check_text(&why, "the reason", TEXT_BYTES_MAX)?;
        if why.trim().is_empty() {
            return refuse("say why, for the next operator");
        }
        if !MUTE_MS.contains(&duration_ms) {
            return refuse("mute it for 1 s to 366 days");
        }
        if self.settings.mutes.len() >= MUTES_MAX && !self.settings.mutes.contains_key(&key) {
            return refuse(&format!(
                "there are {MUTES_MAX} mutes already: end one, or mute the code without a subject"
            ));
        }
        let until_ms = time_ms.saturating_add(duration_ms);
        let message = format!("`{}` is muted until {}: {why}", name(&key), utc(until_ms));
        self.settings.mutes.insert(
            key,
            Mute {
                until_ms,
                why,
                by: by.to_string(),
                extents,
            },
        );
        self.note(Event::new(time_ms, EventKind::ProblemMuted, message));
        Ok(Outcome::Done)
    }

    pub(super) fn end_mute(&mut self, time_ms: u64, command: &EndMute) -> Result<Outcome, Refusal> {
        let (name, mute) = (name(&command.key), self.settings.mutes.get(&command.key));
        if mute.is_none_or(|mute| command.until_ms.is_some_and(|until_ms| until_ms != mute.until_ms)) {
            let message = format!("`{name}` is not muted: `cairn health list` shows the mutes");
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        self.settings.mutes.remove(&command.key);
        let message = format!("`{name}` is no longer muted: {}", command.cause);
        self.note(Event::new(time_ms, EventKind::MuteEnded, message));
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutes_are_bounded_and_a_late_end_spares_a_renewed_one() {
        let mut state = State::new(Default::default());
        let mute = |node: usize| MuteProblem {
            key: ("node-down".into(), node.to_string()),
            duration_ms: 1000,
            why: "known".into(),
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
