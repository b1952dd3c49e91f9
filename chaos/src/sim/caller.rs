//! The metadata client that simulated processes use: finds the leader, retries, and times out.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::time::Time;

use super::msg::{Answer, Msg, Request};

/// How long one attempt may take.
const ATTEMPT: Duration = Duration::from_millis(700);
/// How long all attempts of a call may take.
const DEADLINE: Duration = Duration::from_secs(8);
/// Pause before the next attempt, after a server could not handle the call.
const PAUSE: Duration = Duration::from_millis(40);
/// Pause before the next attempt after the response `Later`, which callers get during a recovery of the metadata.
const LONG_PAUSE: Duration = Duration::from_millis(400);

/// Number of low bits of a message's id that count the attempts of its call. They prevent a late response from being
/// taken for the response to a later attempt.
const ATTEMPT_BITS: u32 = 8;

struct Pending {
    request: Request,
    attempt: u64,
    deadline: Time,
    /// The timeout of the attempt in flight, or during a pause the start of the next attempt.
    due: Time,
    /// Whether the call is in the pause between two attempts.
    paused: bool,
}

/// One simulated process's pending requests to the metadata servers.
pub struct Caller {
    members: u8,
    next_id: u64,
    leader: u8,
    pending: BTreeMap<u64, Pending>,
}

/// Id and outcome of a finished metadata request: the response, or `None` if no server responded in time.
pub type Ended = (u64, Option<Answer>);

impl Caller {
    /// Creates a caller of `members` metadata servers. `first_id` must exceed the ids of all earlier runs of the
    /// process, so that responses to their calls are ignored.
    pub fn new(members: u8, first_id: u64) -> Caller {
        Caller {
            members,
            next_id: first_id,
            leader: 0,
            pending: BTreeMap::new(),
        }
    }

    /// Starts a call, and returns its number.
    pub fn call(&mut self, now: Time, request: Request, out: &mut Vec<(u8, Msg)>) -> u64 {
        self.next_id += 1;
        let id = self.next_id;
        out.push((self.leader, message(id, 0, &request)));
        let pending = Pending {
            request,
            attempt: 0,
            deadline: now + DEADLINE,
            due: now + ATTEMPT,
            paused: false,
        };
        self.pending.insert(id, pending);
        id
    }

    /// Returns the number of the call to which the message with this `id` belongs.
    pub fn number(id: u64) -> u64 {
        id >> ATTEMPT_BITS
    }

    /// Handles a response. Returns the call's outcome if the response ends it.
    pub fn answered(&mut self, now: Time, id: u64, answer: Answer) -> Option<Ended> {
        let (id, attempt) = (id >> ATTEMPT_BITS, id & ((1 << ATTEMPT_BITS) - 1));
        let pending = self.pending.get_mut(&id).filter(|pending| pending.attempt == attempt)?;
        match answer {
            Answer::NotLeader(leader) => {
                self.leader = leader
                    .filter(|l| *l != self.leader)
                    .unwrap_or((self.leader + 1) % self.members);
                pending.paused = true;
                pending.due = now + PAUSE;
                None
            }
            Answer::Later => {
                pending.paused = true;
                pending.due = now + LONG_PAUSE;
                None
            }
            Answer::Unknown | Answer::Superseded => {
                pending.paused = true;
                pending.due = now + PAUSE;
                None
            }
            answer => {
                self.pending.remove(&id);
                Some((id, Some(answer)))
            }
        }
    }

    /// Returns the time at which `handle_timeout` must be called next.
    pub fn timeout(&self) -> Option<Time> {
        self.pending
            .values()
            .map(|pending| pending.due.min(pending.deadline))
            .min()
    }

    /// Retries the calls that are due, and returns those that have passed their deadline.
    pub fn handle_timeout(&mut self, now: Time, out: &mut Vec<(u8, Msg)>) -> Vec<Ended> {
        let mut ended = Vec::new();
        let due: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, pending)| pending.due.min(pending.deadline) <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            let pending = self.pending.get_mut(&id).expect("listed above");
            if pending.deadline <= now {
                self.pending.remove(&id);
                ended.push((id, None));
                continue;
            }
            if !pending.paused {
                self.leader = (self.leader + 1) % self.members;
            }
            pending.paused = false;
            pending.due = now + ATTEMPT;
            pending.attempt += 1;
            out.push((self.leader, message(id, pending.attempt, &pending.request)));
        }
        ended
    }
}

fn message(id: u64, attempt: u64, request: &Request) -> Msg {
    Msg::Call {
        id: id << ATTEMPT_BITS | attempt,
        request: request.clone(),
    }
}
