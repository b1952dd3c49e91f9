//! `cairn balance`: shows, pauses and resumes the rebalancing of replicas across devices. Also provides the free-space
//! output that other commands share.

use cairn_api::Json;
use cairn_api::admin::*;
use cairn_ops::Failure;
use cairn_proto::units::ByteSize;
use clap::Subcommand;

use super::{call, size_if_known};
use crate::args::Global;
use crate::output::{self, Table, count};

#[derive(Subcommand, Debug)]
pub(crate) enum BalanceCommand {
    /// Show how evenly the devices are filled, and which replicas move
    #[command(
        after_help = "A level is a device's used space divided by its capacity and weight.\n\nExample:\n  cairn balance status"
    )]
    Status,
    /// End the moves for balance, for full devices and for profiles. Repairs and drains go on
    #[command(after_help = "Example:\n  cairn balance pause")]
    Pause,
    /// Let these moves begin again
    #[command(after_help = "Example:\n  cairn balance resume")]
    Resume,
}

pub(crate) fn run(global: &Global, command: &BalanceCommand) -> Result<(), Failure> {
    let (doing, balance_paused) = match command {
        BalanceCommand::Status => ("see what balancing does", None),
        BalanceCommand::Pause => ("pause balancing", Some(true)),
        BalanceCommand::Resume => ("resume balancing", Some(false)),
    };
    let balance = call(global, doing, async |meta| {
        if balance_paused.is_some() {
            let settings = Some(Settings {
                balance_paused,
                ..Default::default()
            });
            meta.change_settings(ChangeSettingsRequest { settings }).await?;
        }
        meta.get_balance(GetBalanceRequest {}).await
    })?;
    output::show(global.json, &Json(&balance), || match command {
        BalanceCommand::Status => describe(&balance),
        BalanceCommand::Pause => {
            "balancing is paused: no replica leaves a full device until `cairn balance resume`\n".into()
        }
        BalanceCommand::Resume => "balancing is on: `cairn balance status` shows what it does\n".into(),
    })
}

fn describe(balance: &Balance) -> String {
    if balance.pools.is_empty() {
        return "there is no working device: `cairn device list` shows those that exist\n".to_string();
    }
    let mut facts = Table::pairs();
    add_rows(&mut facts, &balance.pools, true);
    let mut moves = Table::new(&["VOLUME", "GROUP", "FROM", "TO", "SIZE", "COPIED", "PURPOSE"]).right(&[1, 4, 5]);
    for it in &balance.moves {
        moves.row([
            it.volume.clone(),
            it.group.to_string(),
            format!("{} {:.8}", it.from_node, it.from_device),
            format!("{} {:.8}", it.to_node, it.to_device),
            size_if_known(it.size_bytes),
            ByteSize(it.copied_bytes).to_string(),
            it.purpose.clone(),
        ]);
    }
    match balance.moves.is_empty() {
        true => facts.render(),
        false => format!("{}\n{}", facts.render(), moves.render()),
    }
}

/// Adds rows to `table` with the writable space and rebalancing status of each pool (the devices of one storage medium,
/// such as SSD). The status of a pool that is already balanced is shown only if `if_balanced_too` is set.
pub(super) fn add_rows(table: &mut Table, pools: &[Pool], if_balanced_too: bool) {
    for pool in pools {
        let medium = match pools.len() {
            1 => String::new(),
            _ => format!("{}: ", pool.medium.as_deref().unwrap_or("medium unknown")),
        };
        let forecast = pool
            .full_in_days
            .map(|days| format!(", full in about {}", count(days, "day")));
        let space = format!(
            "{medium}{} with {}{}; the fullest device is at {} % ({})",
            ByteSize(pool.writable_bytes),
            count(pool.replicas.into(), "replica"),
            forecast.unwrap_or_default(),
            pool.fullest_percent,
            pool.fullest_node,
        );
        table.row(["writable", &space]);
        if if_balanced_too || !matches!(pool.balance(), BalanceState::Balanced | BalanceState::Unspecified) {
            table.row(["balance", &format!("{medium}{}", pool.balance_message)]);
        }
    }
}

/// Warns about thin provisioning: prints a message to stderr if `volume`'s share of the cluster's capacity would be
/// less than its size once all volumes are fully written. Prints nothing with `--json`.
pub(crate) fn print_coverage(global: &Global, volume: &Volume) {
    let Some(coverage) = volume
        .coverage
        .filter(|it| !global.json && it.covered_bytes < volume.size_bytes)
    else {
        return;
    };
    output::print_stderr(format_args!(
        "{}: if all volumes fill up, this one has room for {} ({} promised on {} of devices)",
        if coverage.overcommitted {
            "warning: beyond the overcommit"
        } else {
            "note"
        },
        ByteSize(coverage.covered_bytes),
        ByteSize(coverage.promised_bytes),
        ByteSize(coverage.capacity_bytes),
    ));
}
