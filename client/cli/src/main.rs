//! The `cairn` binary, which contains every server process of a cluster and all administration commands.
//!
//! Suggested reading order: `args` (command-line syntax), `output` (results and errors), `context` (selecting the
//! cluster and credential), `commands` (administration commands), `serve` (running one server process), `dev` (running
//! a whole development cluster).
#![allow(
    clippy::disallowed_methods,
    reason = "the program is the edge: clocks and waiting are its business, the cores below take time as an argument"
)]

mod args;
mod commands;
mod context;
mod dev;
#[cfg(test)]
mod guide;
mod kubernetes;
mod limits;
mod members;
mod output;
mod serve;
mod setup;

use std::process::ExitCode;
use std::sync::LazyLock;

use args::{Cli, Command};
use cairn_allocator as _;
use cairn_ops::Failure;
use cairn_proto::level::{FEATURE_LEVEL, Level, TEST_LEVEL_VARIABLE};
use clap::Parser as _;
use serve::args::ServeCommand;

/// Version string printed by `--version`. In test builds with deliberately injected bugs, the string contains the
/// warning `CANARY`, so that such a binary is not mistaken for a release.
pub(crate) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut version = env!("CARGO_PKG_VERSION").to_string();
    if let Some(commit) = option_env!("CAIRN_COMMIT").filter(|commit| !commit.is_empty()) {
        version += &format!(" ({commit:.10})");
    }
    if cairn_client::planted::BUILT_IN {
        version += " CANARY (a test build with deliberately injected bugs: never use it for real data)";
    }
    version
});

/// The warning of a development build, which has debug assertions and little optimisation. `None` in a release build.
pub(crate) const BUILD_WARNING: Option<&str> = if cfg!(debug_assertions) {
    Some("this is a slow development build, not for measurements or production; use `cargo build --release`")
} else {
    None
};

fn main() -> ExitCode {
    // On a usage error, `parse` exits with code 2. The result is leaked because servers need their flags again on every
    // SIGHUP.
    let cli: &'static Cli = Box::leak(Box::new(Cli::parse()));
    disable_core_dumps();
    let program = cairn_api::Program {
        version: VERSION.as_str(),
        level: choose_level(),
        diagnostics: serve::diagnostics::Diagnostics::collect,
    };
    program.install();
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if cli.global.json {
                output::print_stderr(failure.to_json());
            } else if let Some(journal) = serve::systemd::Journal::connected() {
                output::print_stderr(journal.lines(&failure.to_string()));
            } else {
                output::print_stderr(&failure);
            }
            ExitCode::from(failure.kind.exit_code())
        }
    }
}

/// Returns the feature level of this process. Only a test build can play the next release.
fn choose_level() -> Level {
    if cairn_client::planted::BUILT_IN && std::env::var_os(TEST_LEVEL_VARIABLE).is_some_and(|value| value == "1") {
        Level::TEST_ONLY
    } else {
        FEATURE_LEVEL
    }
}

/// Marks the process as non-dumpable, to keep keys out of core files and away from debuggers run by the same user.
/// `CAIRN_DUMPABLE=1` disables this.
fn disable_core_dumps() {
    if std::env::var_os("CAIRN_DUMPABLE").is_none_or(|value| value != "1") {
        // This call fails only in a sandbox, in which case the sandbox's policy applies.
        let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
    }
}

fn run(cli: &'static Cli) -> Result<(), Failure> {
    let global = &cli.global;
    match &cli.command {
        Command::Volume(command) => commands::volume::run(global, command),
        Command::Snapshot(command) => commands::snapshot::run(global, command),
        Command::Backup(command) => commands::backup::run(global, command),
        Command::Mirror(command) => commands::mirror::run(global, command),
        Command::Schedule(command) => commands::schedule::run(global, command),
        Command::Trash(command) => commands::trash::run(global, command),
        Command::Host(command) => commands::host::run(global, command),
        Command::Node(command) => commands::node::run(global, command),
        Command::Export(command) => commands::export::run(global, command),
        Command::Attach(args) => commands::attach::attach(global, args),
        Command::Detach(args) => commands::attach::detach(global, args),
        Command::Csi(args) => serve::csi::run(global, args),
        Command::Device(command) => commands::device::run(global, command),
        Command::Explain(command) => commands::explain::run(global, command),
        Command::Top(args) => commands::top::run(global, args),
        Command::Balance(command) => commands::balance::run(global, command),
        Command::Upgrade(args) => commands::upgrade::run(global, args),
        Command::Profile(command) => commands::profile::run(global, command),
        Command::Tenant(command) => commands::tenant::run(global, command),
        Command::Setting(command) => commands::setting::run(global, command),
        Command::Access(command) => commands::access::run(global, command),
        Command::Audit(command) => commands::audit::run(global, command),
        Command::Health(command) => commands::problems::run(global, command),
        Command::Status(args) => commands::status::run(global, args),
        Command::Events(args) => commands::events::run(global, args),
        Command::Notify(command) => commands::notify::run(global, command),
        Command::Console(args) => serve::console::run_local(global, args),
        Command::Key(command) => commands::key::run(global, command),
        Command::Store(command) => commands::store::run(global, command),
        Command::SupportBundle(args) => commands::support::run(global, args),
        Command::Completion(args) => commands::completion::run(args),
        Command::Setup(command) => setup::run(global, command),
        Command::Kubernetes(command) => kubernetes::run(global, command),
        Command::Doctor(args) => setup::doctor(global, args),
        Command::Dev(args) => dev::run(global, args),
        Command::Man(args) => commands::completion::man(args),
        Command::Meta(command) => commands::meta::run(global, command),
        Command::Serve(ServeCommand::Meta(args)) => serve::meta::run(global, args),
        Command::Serve(ServeCommand::Linger(args)) => serve::linger::run(global, args),
        Command::Serve(ServeCommand::Smart(_)) => serve::smart::run(global),
        Command::Serve(ServeCommand::Disks(_)) => serve::disks::run(global),
        Command::Serve(ServeCommand::Node(args)) => serve::node::run(global, args),
        Command::Serve(ServeCommand::Export(args)) => serve::export::run(global, args),
        Command::Serve(ServeCommand::Mover(args)) => serve::mover::run(global, args),
        Command::Serve(ServeCommand::Console(args)) => serve::console::run_team(global, args),
    }
}
