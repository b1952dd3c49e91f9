//! `cairn volume deny`: revokes the access of NVMe hosts to a volume, and waits until they are fenced (rule NV2).

use std::time::{Duration, Instant};

use cairn_api::admin::{DenyHostRequest, NvmeHost, NvmeTarget, Volume, VolumeSelector};
use cairn_api::{Json, MetaClient};
use cairn_cli::config::Span;
use cairn_client::fencing::api::may_span_recovery;
use cairn_ops::volumes::{failed, look_up};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::ids::GuestTurn;
use clap::Args;

use super::host_nqn;
use crate::args::Global;
use crate::commands::{ago, run_confirmed};
use crate::limits::{FENCE_NOTICE_INTERVAL, FENCE_POLL_INTERVAL, FENCE_TIMEOUT};
use crate::output::{self, count};

const NOT_CONFIRMED: &str = "The host may still write: repeat this command.";

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("hosts").required(true))]
#[command(after_help = "\
When the command succeeds, no write of the host can reach the volume any more. It also succeeds if the host is not
allowed. A connected host loses the data that it has not written yet, as in a power failure.

After a timeout (exit code 5) the host may still write. The cluster continues to fence it: repeat the command to wait.

Examples:
  cairn volume deny demo --host nqn.2014-08.com.example:db1
  cairn volume deny demo --all --yes")]
pub(crate) struct DenyHost {
    /// Volume name
    name: String,
    /// NQN of the host, as shown by `cairn volume show`
    #[arg(long, value_name = "NQN", value_parser = host_nqn, group = "hosts")]
    host: Option<String>,
    /// Deny all hosts of the volume
    #[arg(long, group = "hosts")]
    all: bool,
    /// Do not prompt for confirmation; required for a connected host when not run from a terminal
    #[arg(long, short)]
    yes: bool,
    /// How long to wait until the host is fenced [default: 2m]
    #[arg(long, value_name = "TIME")]
    timeout: Option<Span>,
}

pub(crate) async fn run(global: &Global, meta: &MetaClient, args: &DenyHost) -> Result<(), Failure> {
    let name = &args.name;
    let nqn = args.host.as_deref();
    let before = look_up(meta, "deny a host on", name).await?;
    let who = nqn.map_or("all NVMe hosts".to_string(), |nqn| format!("host {nqn}"));
    let is_connected = selected(&before, nqn).any(|host| !host.denied && !host.connected.is_empty());
    let prompt = format!("Volume {name} is in use. Deny {who}, whose I/O then fails?");
    let request = DenyHostRequest {
        volume: VolumeSelector::id(before.id),
        host: args.host.clone().unwrap_or_default(),
        all: args.all,
    };
    let doing = format!("deny {who} on volume `{name}`");
    let denied = run_confirmed(meta, &doing, (&prompt, args.yes || !is_connected), async |meta| {
        meta.deny_host(request.clone()).await
    })
    .await?;
    let timeout = args.timeout.as_ref().map_or(FENCE_TIMEOUT, |it| it.0);
    let after = await_fence(global, meta, &before, nqn, timeout).await?;
    let target = after.nvme.unwrap_or(NvmeTarget {
        paths: Vec::new(),
        hosts: Vec::new(),
        ..denied
    });
    output::show(global.json, &Json(&target), || {
        match (selected(&before, nqn).next(), &before.nvme) {
            (Some(_), _) => format!("denied and fenced {who} on volume {name}\n"),
            (None, None) => format!("volume {name} has no NVMe hosts: nothing to deny\n"),
            (None, Some(others)) => format!(
                "{who} is not allowed on volume {name}: nothing to deny\nThe volume still has {}: see \
                 `cairn volume show {name}`.\n",
                others.hosts_summary()
            ),
        }
    })
}

/// Iterates over the entries of the host `nqn`, or over those of all hosts.
fn selected<'a>(volume: &'a Volume, nqn: Option<&'a str>) -> impl Iterator<Item = &'a NvmeHost> {
    let hosts = volume.nvme.iter().flat_map(|target| &target.hosts);
    hosts.filter(move |host| nqn.is_none_or(|nqn| host.nqn == nqn))
}

fn pending_denials(volume: &Volume, nqn: Option<&str>) -> u64 {
    selected(volume, nqn).filter(|host| host.denied).count() as u64
}

/// Waits until the denial of the host `nqn`, or of all hosts, is complete. Returns the volume as it is then.
pub(crate) async fn await_fence(
    global: &Global,
    meta: &MetaClient,
    volume: &Volume,
    nqn: Option<&str>,
    timeout: Duration,
) -> Result<Volume, Failure> {
    let doing = format!("confirm the fence of volume `{}`", volume.name);
    let began = Instant::now();
    let mut noticed = began;
    loop {
        let response = meta.get_volume(VolumeSelector::id(volume.id).into()).await;
        let waits_for = match response.map_err(|error| failed(meta, doing.clone(), &error)) {
            // The recovered metadata may lack the denial, so that nothing seems to be pending.
            Ok(current) if may_span_recovery(GuestTurn(volume.guest_turn), GuestTurn(current.guest_turn)) => {
                let message = format!("can't {doing}: the metadata was recovered meanwhile");
                return Err(Failure::new(FailureKind::Failed, message).hint(NOT_CONFIRMED));
            }
            Ok(current) => match pending_denials(&current, nqn) {
                0 => return Ok(current),
                pending => format!("the export or the replicas to fence {}", count(pending, "host")),
            },
            Err(failure) if failure.kind == FailureKind::Unreachable => "the metadata servers".to_string(),
            Err(failure) => return Err(failure.add_hint(NOT_CONFIRMED.to_string())),
        };
        if began.elapsed() >= timeout {
            let message = format!("can't {doing}: timed out waiting for {waits_for}");
            return Err(Failure::new(FailureKind::Unreachable, message).hint(
                "A denied host may still write. The cluster continues to fence it: see `cairn status`, and repeat \
                 this command to wait.",
            ));
        }
        if noticed.elapsed() >= FENCE_NOTICE_INTERVAL && !global.json {
            noticed = Instant::now();
            output::print_stderr(format!(
                "waiting for {waits_for} ({})",
                ago(began.elapsed().as_millis() as u64)
            ));
        }
        tokio::time::sleep(FENCE_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_is_pending_even_if_the_host_was_allowed_again() {
        let host = |(nqn, denied): (&str, bool)| NvmeHost {
            nqn: nqn.to_string(),
            denied,
            ..Default::default()
        };
        let hosts = [("nqn.a", false), ("nqn.a", true), ("nqn.b", false), ("nqn.c", true)]
            .map(host)
            .to_vec();
        let volume = Volume {
            nvme: Some(NvmeTarget {
                hosts,
                ..Default::default()
            }),
            ..Default::default()
        };
        let pending = [Some("nqn.a"), Some("nqn.b"), None].map(|nqn| pending_denials(&volume, nqn));
        assert_eq!(pending, [1, 0, 2]);
    }
}
