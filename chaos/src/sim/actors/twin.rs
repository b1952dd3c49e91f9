//! A simulated twin: a second node process that runs on a cloned host, with a copy of the original's device. It only
//! tries to register, repeatedly. It serves no I/O, because no client ever learns its address.

use std::time::Duration;

use cairn_meta::limits::NODE_HEARTBEAT_MS;
use cairn_meta::state::command::RegisterNode;
use cairn_proto::time::{Time, earliest};

use super::{Ctx, Input};
use crate::sim::caller::Caller;
use crate::sim::msg::{Msg, Request};
use crate::sim::network::Delivery;

const RETRY_INTERVAL: Duration = Duration::from_millis(NODE_HEARTBEAT_MS as u64);

/// A simulated node process on a cloned host.
pub struct TwinActor {
    registration: RegisterNode,
    caller: Caller,
    /// Time of the next registration. `None` while a call is in flight.
    register_at: Option<Time>,
}

impl TwinActor {
    /// Creates a twin that sends `registration`. `run` counts the starts of all twins of the seed.
    pub fn new(mut registration: RegisterNode, metas: u8, run: u32) -> TwinActor {
        registration.run = [0xff; 16];
        registration.run[..4].copy_from_slice(&run.to_le_bytes());
        TwinActor {
            registration,
            caller: Caller::new(metas, u64::from(run) << 32),
            register_at: Some(Time::ZERO),
        }
    }

    pub(super) fn handle(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        if let Input::Net(Delivery::Message {
            message: Msg::Answer { id, answer },
            ..
        }) = input
            && self.caller.answered(ctx.now, id, answer).is_some()
        {
            self.register_at = Some(ctx.now + RETRY_INTERVAL);
        }
    }

    pub(super) fn handle_timeout(&mut self, ctx: &mut Ctx<'_>) {
        let mut calls = Vec::new();
        let has_timed_out = !self.caller.handle_timeout(ctx.now, &mut calls).is_empty();
        if has_timed_out || self.register_at.take_if(|at| *at <= ctx.now).is_some() {
            let request = Request::Register(self.registration.clone(), None);
            self.caller.call(ctx.now, request, &mut calls);
        }
        ctx.send_calls(calls);
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        earliest([self.caller.timeout(), self.register_at])
    }
}
