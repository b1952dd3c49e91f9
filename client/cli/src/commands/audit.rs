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
    /// Verify that no line of an audit log was modified, inserted or removed
    #[command(after_help = "\
Save the printed head hash on another host. A truncated or rewritten log can only be detected if you pass that hash
with --head.

Example:
  cairn audit verify /var/lib/cairn/meta/audit.log")]
    Verify {
        /// Audit log file; its rotated files FILE.NUMBER are verified too
        file: PathBuf,
        /// Head hash printed by an earlier verification; fail if the log no longer contains it
        #[arg(long, value_name = "HASH")]
        head: Option<String>,
    },
}

pub(crate) fn run(global: &Global, AuditCommand::Verify { file, head }: &AuditCommand) -> Result<(), Failure> {
    let failed = |message| {
        Failure::failed(message)
            .hint("Check the path. Each metadata server keeps its own audit log: compare this log with the others.")
    };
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
            "the audit log's hash chain is intact: {}, {}, {}{}\nhead: {}\n",
            count(lines, "line"),
            count(gaps, "gap"),
            count(torn, "partially written line"),
            if is_from_start || lines == 0 {
                ""
            } else {
                "; older lines were removed from the log"
            },
            head.as_deref().unwrap_or("none")
        )
    })
}
