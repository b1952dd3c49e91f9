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
    /// Show how evenly the devices are filled, and which replicas are being moved
    #[command(
        after_help = "A device's fill level is its used space divided by its capacity and weight.\n\nExample:\n  cairn \
             balance status"
    )]
    Status,
    /// Pause rebalancing; repairs and drains continue
    ///
    /// This also pauses moving replicas off full devices, and moving replicas to satisfy placement profiles.
    #[command(after_help = "Example:\n  cairn balance pause")]
    Pause,
    /// Resume rebalancing
    #[command(after_help = "Example:\n  cairn balance resume")]
    Resume,
}

pub(crate) fn run(global: &Global, command: &BalanceCommand) -> Result<(), Failure> {
    let (doing, balance_paused) = match command {
        BalanceCommand::Status => ("get the balancing status", None),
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
            "balancing is paused: no replicas are moved off full devices until you run `cairn balance resume`\n".into()
        }
        BalanceCommand::Resume => "balancing is enabled: run `cairn balance status` to see its progress\n".into(),
    })
}

fn describe(balance: &Balance) -> String {
    if balance.pools.is_empty() {
        return "no usable devices: run `cairn device list` to see all devices and their state\n".to_string();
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
            _ => format!("{}: ", pool.medium.as_deref().unwrap_or("unknown medium")),
        };
        let forecast = pool
            .full_in_days
            .map(|days| format!(", full in about {}", count(days, "day")));
        let mut estimate = String::new();
        if pool.compressed_bytes > 0 {
            let data = ByteSize(pool.data_bytes);
            table.row([
                "data",
                &format!("{medium}{data} in all replicas, {}", pool.compression_summary()),
            ]);
            estimate = format!(
                " (about {} if it compresses like the rest)",
                ByteSize(pool.estimated_writable_bytes)
            );
        }
        let space = format!(
            "{medium}{} with {}{estimate}{}; the fullest device is at {} % ({})",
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

/// Warns on stderr if the cluster is so thinly provisioned that only part of `volume` would fit if all volumes were
/// fully written. Prints nothing with `--json`.
pub(crate) fn print_coverage(global: &Global, volume: &Volume) {
    let Some(coverage) = volume
        .coverage
        .filter(|it| !global.json && it.covered_bytes < volume.size_bytes)
    else {
        return;
    };
    output::print_stderr(format_args!(
        "{}: thin provisioning: if all volumes fill up, only {} of this volume will fit ({} provisioned including \
         replicas, on {} of raw capacity)",
        if coverage.overcommitted {
            "warning: overcommit limit exceeded"
        } else {
            "note"
        },
        ByteSize(coverage.covered_bytes),
        ByteSize(coverage.promised_bytes),
        ByteSize(coverage.capacity_bytes),
    ));
}
