//! `cairn volume limit`: shows and sets a volume's QoS limits (IOPS, bandwidth, burst, and the weight that sets its
//! share of a busy device). `cairn profile` and `cairn tenant` reuse these options to set default limits for their
//! volumes.

use cairn_api::admin::*;
use cairn_api::{Json, MetaClient};
use cairn_cli::config::Span;
use cairn_ops::Failure;
use cairn_proto::qos::Qos;
use clap::Args;

use crate::args::Global;
use crate::output;

#[derive(Args, Debug)]
#[command(after_help = "\
Limits that you omit are unchanged, and 0 removes a limit. Without options, the command shows the current limits.

Example:
  cairn volume limit vm1 --iops 3000 --burst 10000:30s --mib 250
  cairn volume limit vm1 --floor-iops 500 --weight 200")]
pub(crate) struct LimitVolume {
    /// Volume name
    name: String,
    #[command(flatten)]
    limits: LimitArgs,
    /// Remove all limits, reservations and weights set on this volume, so that its defaults apply again
    #[arg(long, conflicts_with = "LimitArgs")]
    none: bool,
}

#[derive(Args, Debug)]
pub(crate) struct LimitArgs {
    /// Maximum IOPS per volume. A request counts as one operation per 256 KiB, rounded up
    #[arg(long, value_name = "N")]
    iops: Option<u32>,
    /// Burst IOPS limit and its duration, such as 10000:30s
    #[arg(long, value_name = "N:TIME", value_parser = burst)]
    burst: Option<Burst>,
    /// Maximum throughput per volume in MiB/s, reads and writes combined
    #[arg(long, value_name = "N")]
    mib: Option<u32>,
    /// Burst throughput limit in MiB/s and its duration, such as 500:30s
    #[arg(long, value_name = "N:TIME", value_parser = burst)]
    burst_mib: Option<Burst>,
    /// Guaranteed minimum IOPS (4 KiB operations), reserved on each device of a volume
    #[arg(long, value_name = "N")]
    floor_iops: Option<u32>,
    /// A volume's relative share of I/O on a busy device: 1 to 1000; default 100
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
}

impl LimitArgs {
    /// Returns the limit changes given on the command line, or `None` if no limit option was given.
    pub(super) fn changes(&self) -> Option<Limits> {
        let changes = Limits {
            iops: self.iops,
            iops_burst: self.burst,
            mib_per_second: self.mib,
            mib_burst: self.burst_mib,
            floor_iops: self.floor_iops,
            weight: self.weight,
        };
        (changes != Limits::default()).then_some(changes)
    }
}

fn burst(text: &str) -> Result<Burst, &'static str> {
    let parsed = || {
        let (rate, time) = text.split_once(':')?;
        let Span(time) = time.parse().ok().filter(|it: &Span| it.0.subsec_nanos() == 0)?;
        Some(Burst {
            rate: rate.parse().ok()?,
            seconds: time.as_secs().try_into().ok()?,
        })
    };
    parsed()
        .or((text == "0").then(Burst::default))
        .ok_or("expected a rate and a duration in whole seconds, such as 10000:30s, or 0 to disable bursts")
}

/// Formats QoS limits as human-readable text.
pub(super) fn text(limits: Option<Limits>) -> String {
    Qos::from(limits.unwrap_or_default()).to_string()
}

/// Formats the effective QoS limits of `volume`. If some of them are inherited defaults, such as those of its tenant,
/// also shows the limits set on the volume itself.
pub(super) fn of_volume(volume: &Volume) -> String {
    match volume.limits == volume.own_limits {
        true => text(volume.limits),
        false => format!(
            "{}; set on the volume itself, without inherited defaults: {}",
            text(volume.limits),
            text(volume.own_limits)
        ),
    }
}

pub(super) async fn run(global: &Global, meta: &MetaClient, args: &LimitVolume) -> Result<(), Failure> {
    let volume = VolumeSelector::name(&args.name);
    let limits = args.limits.changes();
    let clear = args.none;
    let (verb, response) = match limits.is_some() || clear {
        true => (
            "limit",
            meta.set_volume_limits(SetVolumeLimitsRequest { volume, limits, clear })
                .await,
        ),
        false => (
            "look up",
            meta.get_volume(GetVolumeRequest { volume, details: false }).await,
        ),
    };
    let doing = format!("{verb} volume `{}`", args.name);
    let volume = response.map_err(|error| Failure::of_meta(&doing, &meta.endpoints(), &error))?;
    output::show(global.json, &Json(&volume), || {
        format!("limits of volume {}: {}\n", volume.name, of_volume(&volume))
    })
}
