//! `cairn meta backup`, `cairn meta recover` and `cairn volume adopt`.

mod begin;
mod report;

pub(crate) use begin::backup;
use cairn_api::{MetaClient, v1};
use cairn_ops::Failure;
use report::Report;

use super::block_on;
use super::volume::VolumeRecord;
use crate::args::{AdoptVolume, DiscardFound, FinishRecovery, GiveUp, Global, RecoverCommand, RecoverMeta};
use crate::context::meta_client;
use crate::limits::RECOVERY_POLL_INTERVAL;
use crate::output::{
    confirm, count, {self},
};

pub(crate) fn run(global: &Global, args: &RecoverMeta) -> Result<(), Failure> {
    let Some(command) = &args.command else {
        return begin::run(global, args);
    };
    let meta = meta_client(global)?;
    let report = block_on(async {
        match command {
            RecoverCommand::Status => look(&meta).await,
            RecoverCommand::Finish(args) => finish(&meta, args).await,
            RecoverCommand::Discard(args) => discard(&meta, args).await,
        }
    })?;
    output::show(global.json, &report, || report.text())
}

async fn look(meta: &MetaClient) -> Result<Report, Failure> {
    let answer = meta.get_recovery(v1::GetRecoveryRequest {}).await;
    answer
        .map(Report::from)
        .map_err(|error| Failure::of_meta("look at the recovery", &meta.endpoints(), &error))
}

async fn finish(meta: &MetaClient, args: &FinishRecovery) -> Result<Report, Failure> {
    let mut report = look(meta).await?;
    if report.awaits_clients && std::io::IsTerminal::is_terminal(&std::io::stderr()) {
        output::say("waiting for running clients to report, at most 30 s");
    }
    while report.awaits_clients {
        tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        report = look(meta).await?;
    }
    let accept_loss = args.accept_loss.iter().map(|volume| report.volume_id(volume));
    let request = v1::FinishRecoveryRequest {
        accept_loss: accept_loss.collect::<Result<_, _>>()?,
        lost: given_up(&report, &args.give_up, &args.accept_loss)?,
    };
    let answer = meta.finish_recovery(request).await;
    answer
        .map(Report::from)
        .map_err(|error| Failure::of_meta("finish the recovery", &meta.endpoints(), &error))
}

pub(super) async fn adopt(global: &Global, meta: &MetaClient, args: &AdoptVolume) -> Result<(), Failure> {
    let report = look(meta).await?;
    let request = v1::AdoptVolumeRequest {
        volume_id: report.volume_id(&args.volume)?,
        lost: given_up(
            &report,
            &args.give_up,
            args.accept_loss.then(|| args.volume.clone()).as_slice(),
        )?,
        accept_loss: args.accept_loss,
    };
    let answer = meta.adopt_volume(request).await;
    let volume = answer.map_err(|error| Failure::of_meta("adopt the volume", &meta.endpoints(), &error))?;
    let words = format!("volume {} is served as {}\n", volume.id, volume.name);
    output::show(global.json, &VolumeRecord::from(volume), || words)
}

/// The UUIDs of `--lost`, once the operator has seen what may be lost.
fn given_up(report: &Report, args: &GiveUp, accept_loss: &[String]) -> Result<Vec<Vec<u8>>, Failure> {
    let lost = args.lost.iter().map(|device| Ok(report.device(device)?.0.to_vec()));
    let lost: Vec<Vec<u8>> = lost.collect::<Result<_, Failure>>()?;
    if !lost.is_empty() {
        let devices = count(lost.len() as u64, "device");
        confirm(
            &format!("{}Give up only what is switched off. Give up {devices}?", report.risk()),
            args.yes,
        )?;
    }
    if !accept_loss.is_empty() {
        confirm(
            &format!(
                "Serve {} although acknowledged writes may be missing?",
                accept_loss.join(", ")
            ),
            args.yes,
        )?;
    }
    Ok(lost)
}

async fn discard(meta: &MetaClient, args: &DiscardFound) -> Result<Report, Failure> {
    let report = look(meta).await?;
    let volume_id = report.volume_id(&args.volume)?;
    let what = if report.has_newer_copy(volume_id) {
        "the late copies, which may be newer,"
    } else {
        "all data"
    };
    let question = format!("Erase {what} of volume {} for good?", report.volume_words(volume_id));
    let answer = super::confirmed(meta, "discard the copies", (&question, args.yes), async |meta| {
        meta.discard_found(v1::DiscardFoundRequest { volume_id }).await
    });
    answer.await.map(Report::from)
}
