//! `cairn audit`: verifies the hash chain of a metadata server's audit log. Reads local files only and needs no running
//! cluster.

use std::path::PathBuf;

use cairn_meta_server::AuditChain;
use cairn_ops::Failure;
use clap::Subcommand;
use serde_json::json;

use crate::args::Global;
use crate::output::{self, count};

#[derive(Subcommand, Debug)]
pub(crate) enum AuditCommand {
    /// Check that no line was changed, added or removed
    #[command(after_help = "\
Keep the head that it prints on another host. Only with --head can it tell that a log was cut, or written anew.

Example:
  cairn audit verify /var/lib/cairn/meta/audit.log")]
    Verify {
        /// The audit log; its older files FILE.NUMBER are checked too
        file: PathBuf,
        /// The head of an earlier check, which must still be in the log
        #[arg(long, value_name = "HASH")]
        head: Option<String>,
    },
}

pub(crate) fn run(global: &Global, AuditCommand::Verify { file, head }: &AuditCommand) -> Result<(), Failure> {
    let failed =
        |message| Failure::failed(message).hint("Check the path. Each metadata server has its own log: compare them.");
    let AuditChain {
        lines,
        gaps,
        torn,
        is_from_start,
        head,
    } = AuditChain::verify(file, head.as_deref()).map_err(failed)?;
    let found = json!({ "lines": lines, "gaps": gaps, "torn_lines": torn, "from_start": is_from_start, "head": head });
    output::show(global.json, &found, || {
        format!(
            "the chain is unbroken: {}, {}, {}{}\nhead: {}\n",
            count(lines, "line"),
            count(gaps, "gap"),
            count(torn, "torn line"),
            if is_from_start || lines == 0 {
                ""
            } else {
                "; older lines were removed"
            },
            head.as_deref().unwrap_or("none")
        )
    })
}
