//! What the commands of `cairn` print, and how they end.

mod cluster;
mod dev;
mod device;
mod errors;

use std::process::{Command, Output, Stdio};

use cairn_testkit::addresses::DevPorts;

/// The program under test, told nothing by the environment.
fn program() -> Command {
    let mut command = Command::new(crate::support::cairn());
    for variable in ["CAIRN_CONFIG", "CAIRN_CREDENTIAL", "CAIRN_LOG"] {
        command.env_remove(variable);
    }
    thread_local!(static PORTS: DevPorts = DevPorts::lease());
    command.envs([PORTS.with(DevPorts::variable)]).stdin(Stdio::null());
    command
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Writes the credential of a cluster that runs nowhere.
fn write_credential(path: &std::path::Path, role: cairn_trust::Role) {
    let mut bootstrap = cairn_meta_server::Bootstrap::new(1, "127.0.0.1:1").unwrap();
    bootstrap.principal("host", &[role], &[]).unwrap().save(path).unwrap();
}
