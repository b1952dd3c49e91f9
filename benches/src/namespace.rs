//! Gives a bench a network namespace of its own, in which it may change the loopback interface.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, anyhow};
use cairn_testkit::tools;

/// Set for the process that runs in the new namespace.
const ENTERED_VARIABLE: &str = "CAIRN_BENCH_IN_NAMESPACE";

/// Replaces this process by one with the same arguments in a new network namespace, unless it is that one already. So
/// whatever the caller has done before is done twice.
///
/// # Errors
/// The user may not create a network namespace, or a tool is missing.
pub(crate) fn enter() -> anyhow::Result<()> {
    if std::env::var_os(ENTERED_VARIABLE).is_some() {
        return run_tool("ip", "link set lo up").map(drop);
    }
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    unshare.arg("--net").arg(std::env::current_exe()?);
    unshare.args(std::env::args_os().skip(1)).env(ENTERED_VARIABLE, "1");
    Err(unshare.exec()).context("can't run `unshare`: install the package util-linux")
}

/// Enters a namespace in which all connections use CUBIC. Cairn avoids BBR by itself, which would slow the other
/// systems down on a machine that has it as its default.
pub(crate) fn enter_with_cubic() -> anyhow::Result<()> {
    enter()?;
    for addresses in ["127.0.0.0/8", "127.0.0.1"] {
        let route = format!("route replace local {addresses} dev lo table local src 127.0.0.1 congctl cubic");
        run_tool("ip", &route)?;
    }
    Ok(())
}

/// Runs a program with arguments that are separated by spaces, and returns its output.
pub(crate) fn run_tool(program: &str, args: &str) -> anyhow::Result<String> {
    tools::run(program, &Vec::from_iter(args.split(' '))).map_err(|error| anyhow!(error))
}
