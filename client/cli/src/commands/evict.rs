//! `cairn volume evict`: permanently revokes the current guest's access to a volume, so that another guest can start.

use cairn_api::admin::{EvictVolumeRequest, VolumeSelector};
use cairn_api::{Json, MetaClient};
use cairn_ops::Failure;
use cairn_ops::volumes::look_up;
use clap::Args;
use serde_json::json;

use super::nvme::deny::await_fence;
use super::run_confirmed;
use crate::args::Global;
use crate::limits::FENCE_TIMEOUT;
use crate::output;

#[derive(Args, Debug)]
#[command(after_help = "\
Within seconds, all I/O of the evicted guest fails permanently. Data that it has not written yet is lost, as in a
power failure. Another guest can use the volume immediately.

On a volume with NVMe hosts, the command denies all of them, and waits until they are fenced.

Example:
  cairn volume evict demo")]
pub(crate) struct EvictVolume {
    /// Volume name
    name: String,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    yes: bool,
}

pub(super) async fn run(
    global: &Global,
    meta: &MetaClient,
    EvictVolume { name, yes }: &EvictVolume,
) -> Result<(), Failure> {
    let before = look_up(meta, "evict the guest of", name).await?;
    let holder = before.attachment.filter(|it| !it.repair_worker).map(|it| it.address);
    let hosts = before.nvme.as_ref().map(|it| it.hosts_summary());
    let who = hosts
        .or(before.guest.map(|it| it.description))
        .or(holder)
        .unwrap_or("its last client".to_string());
    let request = EvictVolumeRequest {
        volume: VolumeSelector::id(before.id),
        guest_turn: before.guest_turn,
    };
    let doing = format!("evict the guest of volume `{name}`");
    let prompt = format!("Permanently evict {who} from volume {name}?");
    let mut volume = run_confirmed(meta, &doing, (&prompt, *yes), async |meta| {
        meta.evict_volume(request.clone()).await
    })
    .await?;
    if before.nvme.is_some() {
        volume = await_fence(global, meta, &volume, None, FENCE_TIMEOUT).await?;
    }
    let is_evicted = before.nvme.is_some() || volume.guest_turn != before.guest_turn;
    let shown = output::MergedJson {
        message: Json(&volume),
        more: json!({ "evicted": is_evicted }),
    };
    output::show(global.json, &shown, || match is_evicted {
        true => format!("evicted {who} from volume {name}\n"),
        false => format!("volume {name} is not in use by a guest: nothing to evict\n"),
    })
}
