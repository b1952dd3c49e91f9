//! `cairn device inspect`: reads a local device without modifying it, and reports its contents and any damage.

use std::path::PathBuf;

use cairn_ops::{Failure, FailureKind, Meter, Observer as _};
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_storage_node::driver::{DeviceError, DeviceReader};
use cairn_storage_node::process::aliases;
use cairn_storage_node::store::inspect::{InspectOptions, InspectProgress, Inspection, inspect};
use cairn_storage_node::store::{OpenError, Probe};
use clap::Args;

use super::local::{failure_of, retry_while_in_use};
use super::record::Record;
use crate::args::Global;
use crate::commands::progress::TerminalProgress;
use crate::output;

#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  cairn device inspect /dev/nvme0n1
  cairn device inspect /dev/nvme0n1 --verify
  cairn device inspect disk.img --verify --json | jq '.damage[]'

The device is only read, and no storage node can use it during the inspection. Exit codes: 9 if damage is found, 3
if it is not a Cairn device, 7 if a storage node is using it.")]
pub(crate) struct InspectDevice {
    /// Path of a block device or file, or of a copy of one
    #[arg(value_name = "DEVICE")]
    pub(crate) path: PathBuf,
    /// Read every data block and verify its checksum
    #[arg(long)]
    pub(crate) verify: bool,
    /// Inspect only the replicas of the volume with this ID
    #[arg(long, value_name = "ID", value_parser = volume_id)]
    pub(crate) volume: Option<VolumeId>,
}

fn volume_id(text: &str) -> Result<VolumeId, String> {
    let id = text
        .parse()
        .map_err(|_| "expected a numeric volume ID, as shown by `cairn volume show`")?;
    Ok(VolumeId(id))
}

pub(crate) fn run(global: &Global, args: &InspectDevice) -> Result<(), Failure> {
    let in_use = |error: &DeviceError| matches!(error, DeviceError::InUse);
    // A device that is being written through another path would look damaged.
    let opened = aliases::check_not_in_use(&args.path, &[])
        .and_then(|()| retry_while_in_use(|| DeviceReader::open(&args.path), in_use));
    let mut device = opened.map_err(|error| failure_of(&args.path, &error))?;
    let options = InspectOptions {
        program_level: cairn_api::program_level(),
        verify: args.verify,
        volume: args.volume,
    };
    let mut progress = None;
    let found = inspect(&mut device, options, &mut |so_far| show_progress(&mut progress, so_far));
    drop(progress);
    let record = Record::new(args, &device, &found);
    output::show(global.json, &record, || super::text::describe(&record))?;
    verdict(args, &device, &found)
}

/// Converts the inspection result into the command's exit status: `Ok` only for an undamaged Cairn device.
fn verdict(args: &InspectDevice, device: &DeviceReader, found: &Inspection) -> Result<(), Failure> {
    let path = args.path.display();
    let start = || {
        let bytes = device.first_bytes();
        let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("it starts with the bytes {}", hex.join(" "))
    };
    match &found.contents {
        Ok(_) if found.damage.total == 0 => Ok(()),
        Ok(_) => {
            let number = output::count(found.damage.total, "damaged item");
            let failure = Failure::new(FailureKind::Damaged, format!("{path}: {number}"));
            Err(failure.hint("Replace this device while the other replicas of the damaged blocks are still available."))
        }
        // The device is too small, so its contents were not probed at all.
        Err(OpenError::Length { .. }) => {
            let bytes = device.bytes();
            let message = format!("{path} is not a Cairn device: its size is {bytes} bytes; {}", start());
            Err(Failure::new(FailureKind::NotFound, message))
        }
        Err(_) if matches!(found.probe, Probe::Blank | Probe::Unfinished | Probe::Foreign { .. }) => {
            let what = match &found.probe {
                Probe::Foreign { description: message } => format!("it contains {message}; {}", start()),
                Probe::Unfinished => {
                    "formatting was interrupted; format it again, or start a storage node with it".to_string()
                }
                _ => "it is blank".to_string(),
            };
            Err(Failure::new(
                FailureKind::NotFound,
                format!("{path} is not a Cairn device: {what}"),
            ))
        }
        Err(error @ (OpenError::Damaged { .. } | OpenError::Truncated { .. })) => {
            Err(Failure::new(FailureKind::Damaged, format!("{path}: {error}")))
        }
        Err(error @ OpenError::Level(_)) => Err(Failure::new(FailureKind::Refused, format!("{path}: {error}"))),
        Err(error) => Err(Failure::failed(format!("{path}: {error}"))),
    }
}

/// Converts a block count to bytes. Saturates, because counts read from a damaged device can be arbitrarily large.
pub(super) fn bytes(blocks: u64) -> u64 {
    blocks.saturating_mul(BLOCK_BYTES as u64)
}

/// Updates the progress bar. `shown` holds the current stage's name and bar, and is replaced when the stage changes.
fn show_progress(shown: &mut Option<(&'static str, Meter)>, progress: InspectProgress) {
    let (stage, blocks, total) = match progress {
        InspectProgress::Opening => ("reading the log", 0, None),
        InspectProgress::Index(done, all) => ("reading the index", done, Some(all)),
        InspectProgress::Data(done, all, _) => ("reading the data", done, Some(all)),
    };
    let bytes = |blocks: u64| blocks * BLOCK_BYTES as u64;
    shown.take_if(|(before, _)| *before != stage);
    let (_, meter) = shown.get_or_insert_with(|| (stage, TerminalProgress.progress(stage, total.map(bytes))));
    meter.set_position(bytes(blocks));
}
