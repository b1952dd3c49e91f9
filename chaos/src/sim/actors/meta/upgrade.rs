//! Simulates how the metadata leader's service handles feature levels, in seeds that mix old and new versions.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_meta::state::command::{Command, RaiseFeatureLevel};
use cairn_meta::state::upgrade::Program;
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_proto::time::Time;

use super::{Ctx, MetaActor, Process, unix_ms};

/// As the housekeeping of a real leader.
const INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Programs {
    /// The levels of the members that it has heard since the last election.
    pub(super) heard: BTreeMap<Process, Level>,
    due: Time,
}

/// Gives a command its caller's level, as the header of a call does.
pub(super) fn stamp(command: &mut Command, level: Level) {
    match command {
        Command::Attach(attach) => attach.process.level = level,
        Command::NoteHolding(holding) => holding.level = level,
        Command::RegisterNode(register) => register.feature_level = level.0,
        _ => {}
    }
}

impl MetaActor {
    pub(super) fn lead_upgrade(&mut self, ctx: &mut Ctx<'_>) {
        if !ctx.levels.is_mixed || ctx.now < self.programs.due || self.writing_until.is_some() {
            return;
        }
        self.programs.due = ctx.now + INTERVAL;
        let state = self.node.state();
        let own = ctx.levels.of(ctx.me);
        self.programs.heard.insert(ctx.me, own);
        let news = self.programs.heard.iter().filter_map(|(process, &level)| {
            let Process::Meta(index) = process else { return None };
            state.program_update(
                u64::from(*index) + 1,
                &Program {
                    level,
                    ..Program::default()
                },
            )
        });
        let mut commands = Vec::from_iter(news.map(Command::from));
        commands.extend(state.due_upgrade(state.check_ready().is_ok(), unix_ms(ctx.now)));
        // The node and the state machine must refuse these two until their time has come.
        commands.extend(state.due_version().map(Command::from));
        if ctx.levels.may_finish && state.feature_level() < FEATURE_LEVEL {
            commands.push(RaiseFeatureLevel { level: FEATURE_LEVEL }.into());
        }
        for command in commands.into_iter().filter(|it| it.level() <= own) {
            let ticket = self.ticket();
            self.node.propose(ticket, unix_ms(ctx.now), command);
        }
        self.drive(ctx);
    }
}
