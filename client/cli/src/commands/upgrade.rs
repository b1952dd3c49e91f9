//! `cairn upgrade`: shows the versions of all processes, coordinates rolling restarts, and finishes an upgrade by
//! raising the cluster's feature level.

use cairn_api::admin::*;
use cairn_api::{ClientError, Code, Json, MetaClient};
use cairn_cli::config::Span;
use cairn_ops::Failure;
use cairn_proto::units::utc;
use clap::{Args, Subcommand};
use tokio::time::{Instant, sleep};

use super::{call, call_confirmed, health, or_dash};
use crate::args::Global;
use crate::limits::RESTART_POLL;
use crate::output::{self, Table};

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn upgrade")]
pub(crate) struct UpgradeArgs {
    #[command(subcommand)]
    command: Option<UpgradeCommand>,
}

#[derive(Subcommand, Debug)]
enum UpgradeCommand {
    /// Wait until a host can safely restart, and reserve its restart
    #[command(
        after_help = "Other hosts wait to restart until you pass --done, and this host's storage node and metadata \
             server have restarted.\n\nExamples:\n  cairn upgrade wait host-1\n  cairn upgrade wait host-1 --done"
    )]
    Wait(WaitArgs),
    /// Finalize the upgrade: switch to the new version's formats, which rules out a downgrade
    #[command(after_help = "Example:\n  cairn upgrade finish")]
    Finish {
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
struct WaitArgs {
    /// Node name or host name, or a single process as meta/ID or node/NAME
    host: String,
    /// Maximum time to wait
    #[arg(long, value_name = "TIME", default_value = "1h")]
    timeout: Span,
    /// Allow I/O to pause on volumes that are always unavailable without this host, such as single-replica volumes
    #[arg(long)]
    allow_pause: bool,
    /// End the reservation, after you have restarted the host's servers
    #[arg(long, conflicts_with_all = ["timeout", "allow_pause", "cancel"])]
    done: bool,
    /// Cancel the host's restart reservation
    #[arg(long, conflicts_with_all = ["timeout", "allow_pause"])]
    cancel: bool,
}

pub(crate) fn run(global: &Global, args: &UpgradeArgs) -> Result<(), Failure> {
    match &args.command {
        None => {
            let upgrade = call(global, "get the upgrade status", all_pages)?;
            output::show(global.json, &Json(&upgrade), || {
                table(&upgrade.processes) + &history(&upgrade.history) + &summary(&upgrade)
            })
        }
        Some(UpgradeCommand::Wait(WaitArgs { host, done, cancel, .. })) if *done || *cancel => {
            let request = CancelRestartRequest {
                host: host.clone(),
                done: *done,
            };
            let doing = format!("end the restart reservation of host `{host}`");
            let ended = call(global, &doing, async |meta| meta.cancel_restart(request).await)?;
            output::show(global.json, &Json(&ended), || match ended.until_unix_ms {
                Some(_) => format!("the reservation of host `{host}` ends as soon as its servers have restarted\n"),
                None => format!("released the restart reservation of host `{host}`: other hosts can now restart\n"),
            })
        }
        Some(UpgradeCommand::Wait(args)) => {
            let doing = format!("reserve a restart slot for host `{}`", args.host);
            let restart = call(global, &doing, async |meta| wait(meta, args, global.json).await)?;
            output::show(global.json, &Json(&restart), || match restart.until_unix_ms {
                Some(_) => format!(
                    "safe to restart {} now; the restart slot is reserved\nOther hosts wait until you run `cairn \
                     upgrade wait {} --done`.\n",
                    restart.processes.join(" and "),
                    args.host
                ),
                None => format!("host `{}` can restart without reserving a restart slot\n", args.host),
            })
        }
        Some(UpgradeCommand::Finish { yes }) => {
            let prompt = "Finalize the upgrade? You can't downgrade to an older version afterwards.";
            let finished = call_confirmed(global, "finish the upgrade", (prompt, *yes), async |meta| {
                meta.finish_upgrade(FinishUpgradeRequest {}).await
            })?;
            output::show(global.json, &Json(&finished), || {
                format!("the cluster is at feature level {}\n", finished.feature_level)
            })
        }
    }
}

async fn all_pages(meta: &MetaClient) -> Result<Upgrade, ClientError> {
    let mut all = meta.get_upgrade(GetUpgradeRequest::default()).await?;
    while let Some(last) = all.processes.last().filter(|_| all.more) {
        let page = meta
            .get_upgrade(GetUpgradeRequest {
                after: last.name.clone(),
            })
            .await?;
        all.more = page.more;
        all.processes.extend(page.processes);
    }
    Ok(all)
}

async fn wait(meta: &MetaClient, args: &WaitArgs, is_quiet: bool) -> Result<Restart, ClientError> {
    use Code::{Busy, NotLeader, NotReady, Timeout, Unreachable, WouldStop};
    let request = ReserveRestartRequest {
        host: args.host.clone(),
        token: u64::from_le_bytes(*cairn_trust::random()).max(1),
        allow_pause: args.allow_pause,
        ends_with_restart: false,
    };
    // Leader errors are retried too, because the previously restarted host may have run the metadata leader.
    let may_pass = |code| matches!(code, WouldStop | Busy | NotLeader | NotReady | Timeout | Unreachable);
    let began = Instant::now();
    let mut said = String::new();
    loop {
        match meta.reserve_restart(request.clone()).await {
            Err(error) if may_pass(error.code) && began.elapsed() < args.timeout.0 => {
                if said != error.message && !is_quiet {
                    output::print_stderr(format!("waiting: {}", error.message));
                }
                said = error.message;
            }
            ended => return ended,
        }
        sleep(RESTART_POLL).await;
    }
}

/// Renders a table of the cluster's processes in the recommended order for a rolling restart. The metadata leader comes
/// last among the metadata servers, so that leadership changes only once.
fn table(processes: &[UpgradeProcess]) -> String {
    let kinds = ["meta/", "node/", "export/", "mover/", "client/"];
    let mut processes = Vec::from_iter(processes);
    processes.sort_by_key(|it| (kinds.iter().position(|kind| it.name.starts_with(kind)), it.leads));
    let headings = ["PROCESS", "HOST", "STATE", "VERSION", "FEATURE LEVEL", "CAN RESTART"];
    let mut table = Table::new(&headings).right(&[4]);
    for it in processes {
        table.row([
            it.name.clone(),
            it.host.clone(),
            if it.leads {
                "leader".to_string()
            } else {
                health::state(it.state())
            },
            or_dash(&it.version).to_string(),
            it.feature_level.to_string(),
            it.why_not
                .as_ref()
                .map_or("yes".to_string(), |why| format!("no: {why}")),
        ]);
    }
    table.render()
}

fn history(versions: &[PastVersion]) -> String {
    if versions.len() < 2 {
        return String::new();
    }
    let mut table = Table::new(&["SINCE", "VERSION", "FEATURE LEVEL"]).right(&[2]);
    for it in versions {
        table.row([utc(it.since_unix_ms), it.version.clone(), it.feature_level.to_string()]);
    }
    format!("\n{}", table.render())
}

fn summary(upgrade: &Upgrade) -> String {
    let next = match (upgrade.level_to_regain, upgrade.next_level, &upgrade.waits_for) {
        (Some(level), _, who) => format!(
            " It was at level {level} before its metadata was recovered, so you can't downgrade.\n{}.",
            who.as_deref()
                .unwrap_or("It returns to that level by itself once all processes support it")
        ),
        (None, None, _) => String::new(),
        (None, Some(_), Some(who)) => format!(" You can still downgrade.\n{who}."),
        (None, Some(level), None) => {
            let or_else = upgrade.finish_unix_ms.map(|at| format!(", or until {}", utc(at)));
            format!(
                " All processes support feature level {level}.\nYou can downgrade until you run `cairn upgrade \
                 finish`{}.",
                or_else.unwrap_or_default()
            )
        }
    };
    format!("\nThe cluster is at feature level {}.{next}\n", upgrade.feature_level)
}

#[cfg(test)]
mod tests {
    use super::{Upgrade, summary};

    #[test]
    fn summary_offers_no_downgrade_below_the_level_of_the_devices() {
        for waits_for in [None, Some("node/n3 is outdated".to_string())] {
            let mut upgrade = Upgrade {
                feature_level: 3,
                next_level: Some(4),
                waits_for,
                ..Upgrade::default()
            };
            assert!(summary(&upgrade).contains("You can "));
            upgrade.level_to_regain = Some(4);
            let text = summary(&upgrade);
            assert!(text.contains("can't downgrade") && !text.contains("You can "), "{text}");
            assert_eq!(text.contains("node/n3"), upgrade.waits_for.is_some());
        }
    }
}
