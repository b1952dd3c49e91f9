//! `cairn export`: lists exports (the processes that serve volumes to guests) and removes them from the cluster's
//! records.

use cairn_api::Json;
use cairn_api::admin::{Export, RemoveExportRequest, State};
use cairn_ops::Failure;
use clap::Subcommand;

use super::{ago, call, health};
use crate::args::Global;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum ExportCommand {
    /// List the export processes, with their state and version
    #[command(after_help = "Example:\n  cairn export list")]
    List,
    /// Unregister an export whose host is permanently gone; volumes are not affected
    #[command(after_help = "Example:\n  cairn export remove host-3")]
    Remove {
        /// Export name
        name: String,
    },
}

pub(crate) fn run(global: &Global, command: &ExportCommand) -> Result<(), Failure> {
    match command {
        ExportCommand::List => {
            let all = call(global, "list the exports", async |meta| meta.all_exports().await)?;
            output::show(global.json, &Json(&all), || table(&all.exports))
        }
        ExportCommand::Remove { name } => {
            let removed = call(global, &format!("remove export `{name}`"), async |meta| {
                meta.remove_export(RemoveExportRequest { name: name.clone() }).await
            })?;
            output::show(global.json, &Json(&removed), || format!("removed export `{name}`\n"))
        }
    }
}

fn table(exports: &[Export]) -> String {
    if exports.is_empty() {
        return "no exports: see `cairn serve export --help` for how to start one\n".to_string();
    }
    let mut table = Table::new(&["NAME", "STATE", "VOLUMES", "VERSION", "CREDENTIAL", "LISTEN"]).right(&[2]);
    for it in exports {
        let state = match (it.state(), it.heard_ms_ago) {
            (State::Down, Some(ms)) => format!("down for {}", ago(ms)),
            (state, _) => health::state(state),
        };
        let listen = match &it.nvme_address {
            Some(address) => format!("{}, NVMe {address}", it.listen),
            None => it.listen.clone(),
        };
        table.row([
            &it.name,
            &state,
            &it.volume_count.to_string(),
            &it.version,
            &it.principal,
            &listen,
        ]);
    }
    table.render()
}
