//! `cairn volume evict`: permanently revokes the current guest's access to a volume, so that another guest can start.

use cairn_api::admin::{EvictVolumeRequest, VolumeSelector};
use cairn_api::{Json, MetaClient};
use cairn_ops::Failure;
use cairn_ops::volumes::look_up;
use clap::Args;
use serde_json::json;

use super::run_confirmed;
use crate::args::Global;
use crate::output;

#[derive(Args, Debug)]
#[command(after_help = "\
Within seconds the guest gets I/O errors, for good. It loses what it has not written yet, as in a power cut.
The next guest may start at once.

Example:
  cairn volume evict demo")]
pub(crate) struct EvictVolume {
    /// The volume's name
    name: String,
    /// Do not ask. Needed where there is no terminal to ask on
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
    let who = before
        .guest
        .map(|it| it.description)
        .or(holder)
        .unwrap_or("whoever used it last".to_string());
    let request = EvictVolumeRequest {
        volume: VolumeSelector::id(before.id),
        guest_turn: before.guest_turn,
    };
    let doing = format!("evict the guest of volume `{name}`");
    let prompt = format!("Take volume {name} from {who}, for good?");
    let volume = run_confirmed(meta, &doing, (&prompt, *yes), async |meta| {
        meta.evict_volume(request.clone()).await
    })
    .await?;
    let is_evicted = volume.guest_turn != before.guest_turn;
    let shown = output::MergedJson {
        message: Json(&volume),
        more: json!({ "evicted": is_evicted }),
    };
    output::show(global.json, &shown, || match is_evicted {
        true => format!("{who} has lost volume {name}\n"),
        false => format!("volume {name} has no guest: nothing has changed\n"),
    })
}
