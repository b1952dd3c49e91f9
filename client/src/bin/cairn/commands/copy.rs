//! `cairn volume copy`: a new volume with the content of another one. The data passes through this process.
//!
//! The command takes the source from no guest, and a guest can take it at any time. The copy counts only if this
//! process has held the source under one generation from before the first read until after the last. Otherwise the
//! command deletes the copy.

use std::sync::Arc;
use std::time::Instant;

use cairn_client::driver::OpenError;
use cairn_client::volume::api::VolumeError;
use cairn_client::{Client, Volume};
use cairn_meta::client::MetaClient;
use cairn_proto::control::v1;
use cairn_proto::limits::SECTOR_BYTES;
use cairn_proto::units::ByteSize;
use serde::Serialize;
use tokio::task::JoinSet;

use super::volume::{VolumeRecord, by_name_request, create_request, failed, present};
use crate::args::{CopyVolume, Global};
use crate::context::{command_config, credential};
use crate::failure::{Failure, Kind};
use crate::limits::{
    COPY_IO_BOUND, COPY_PIECE_BYTES, COPY_PIECES_MAX, IN_USE_PATIENCE, POLL_INTERVAL, PROGRESS_INTERVAL_LOG,
};
use crate::output;
use crate::process::{StopSignals, host_name};

/// The new volume, for programs.
#[derive(Serialize)]
struct Copied {
    #[serde(flatten)]
    volume: VolumeRecord,
    copied_bytes: u64,
}

pub(super) async fn run(global: &Global, meta: &MetaClient, args: &CopyVolume) -> Result<(), Failure> {
    let config = command_config(global)?;
    let credential = credential(global, &config)?.credential;
    let words = format!("cairn volume copy on {} (process {})", host_name(), std::process::id());
    let copier = Copier { meta, args, words };
    copier.wait_until_free().await?;
    let client = Client::start_command(&credential, &copier.words, config.keks()).await;
    let client = client.map_err(|error| Failure::new(Kind::Unreachable, error.to_string()))?;
    let copied = copier.copy(&client).await;
    // All that was written is durable. This only releases the volumes.
    let _ = client.shut_down().await;
    let copied = copied?;
    output::show(global.json, &copied, || {
        let (data, encryption) = (ByteSize(copied.copied_bytes), copied.volume.encryption());
        format!(
            "copied volume {} to {} ({data} of data, {encryption})\n",
            args.source, args.target
        )
    })
}

struct Copier<'a> {
    meta: &'a MetaClient,
    args: &'a CopyVolume,
    /// What meta calls this process when it holds a volume.
    words: String,
}

impl Copier<'_> {
    async fn copy(&self, client: &Client) -> Result<Copied, Failure> {
        let source = client.open_read_only(&self.args.source).await.map_err(not_opened)?;
        // The first operation attaches the source, if it is free.
        bounded(&source, source.block_status(0, SECTOR_BYTES as u64)).await?;
        let before = self.source().await?;
        if before.holder.as_ref().is_none_or(|holder| holder.address != self.words) {
            return Err(self.in_use("another client"));
        }
        let mut signals = StopSignals::listen()?;
        let target = self.create(&before).await?;
        let filled = tokio::select! {
            filled = self.fill(client, source, &before) => filled,
            signal = signals.next() => Err(Failure::failed(format!("{signal} has ended the copy"))),
        };
        match filled {
            Ok(copied_bytes) => Ok(Copied {
                volume: target.into(),
                copied_bytes,
            }),
            Err(failure) => {
                let _ = client.clone().shut_down().await;
                Err(self.delete(&target, failure).await)
            }
        }
    }

    /// Copies all data to the new volume, and leaves holes out. Returns the bytes copied.
    async fn fill(&self, client: &Client, source: Volume, before: &v1::Volume) -> Result<u64, Failure> {
        let target = client.open(&self.args.target).await.map_err(not_opened)?;
        let volumes = Arc::new((source, target));
        let (source, size) = (&volumes.0, volumes.0.size());
        let mut pieces = JoinSet::new();
        let (mut at, mut copied, mut told) = (0, 0, Instant::now());
        while at < size.0 {
            let extents = bounded(source, source.block_status(at, size.0 - at)).await?;
            // Beside another holder all holes count as data, and their zeroes would fill the devices.
            self.check_held(before).await?;
            for extent in extents {
                let end = at + extent.length;
                while extent.data && at < end {
                    wait_for(&mut pieces, COPY_PIECES_MAX - 1).await?;
                    let length = (end - at).min(COPY_PIECE_BYTES.into());
                    pieces.spawn(copy_piece(volumes.clone(), at, length as u32));
                    (at, copied) = (at + length, copied + length);
                    if told.elapsed() >= PROGRESS_INTERVAL_LOG {
                        output::say(format_args!("copying: at {} of {size}", ByteSize(at)));
                        told = Instant::now();
                    }
                }
                at = end;
            }
        }
        wait_for(&mut pieces, 0).await?;
        self.check_held(before).await?;
        Ok(copied)
    }

    /// Fails if anybody has attached the source since `before`.
    async fn check_held(&self, before: &v1::Volume) -> Result<(), Failure> {
        let after = self.source().await?;
        if (after.id, after.generation) != (before.id, before.generation) {
            return Err(self.in_use("a client that came during the copy"));
        }
        Ok(())
    }

    /// Waits a moment for a guest that is just releasing the source.
    async fn wait_until_free(&self) -> Result<(), Failure> {
        let began = Instant::now();
        while let Some(guest) = self.source().await?.holder.filter(|holder| !holder.repair_worker) {
            if began.elapsed() > IN_USE_PATIENCE {
                return Err(self.in_use(&guest.address));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn source(&self) -> Result<v1::Volume, Failure> {
        let name = &self.args.source;
        let answer = self.meta.get_volume(by_name_request(name)).await;
        present(
            answer
                .map_err(|error| failed(self.meta, format!("copy volume `{name}`"), &error))?
                .volume,
        )
    }

    async fn create(&self, source: &v1::Volume) -> Result<v1::Volume, Failure> {
        let name = &self.args.target;
        let inherited = source.key.clone().filter(|_| !self.args.decrypt).map(|key| key.kek);
        let request = v1::CreateVolumeRequest {
            tenant: source.tenant.clone(),
            write_quorum: source.write_quorum,
            min_copies_one: source.min_copies_one,
            shared: source.shared,
            spread: v1::Spread::from(self.args.spread).into(),
            kek: self.args.encrypt.kek(inherited),
            ..create_request(name, ByteSize(source.size_bytes), source.replicas)
        };
        let answer = self.meta.create_volume(request).await;
        present(
            answer
                .map_err(|error| failed(self.meta, format!("create volume `{name}`"), &error))?
                .volume,
        )
    }

    /// Deletes an incomplete copy. If the copy stays, the failure says so.
    async fn delete(&self, target: &v1::Volume, failure: Failure) -> Failure {
        let by = Some(v1::volume_selector::By::Id(target.id));
        let volume = Some(v1::VolumeSelector { by });
        match self
            .meta
            .delete_volume(v1::DeleteVolumeRequest { volume, force: false })
            .await
        {
            Ok(_) => failure,
            Err(_) => failure.hint(format!(
                "The copy is incomplete: `cairn volume delete {}`.",
                target.name
            )),
        }
    }

    fn in_use(&self, by: &str) -> Failure {
        Failure::new(
            Kind::Refused,
            format!("can't copy volume `{}`: it is in use by {by}", self.args.source),
        )
        .hint("Stop its guest first: a copy of a changing volume would be inconsistent.")
    }
}

/// Waits until at most `left` pieces are being copied.
async fn wait_for(pieces: &mut JoinSet<Result<(), Failure>>, left: usize) -> Result<(), Failure> {
    while pieces.len() > left
        && let Some(ended) = pieces.join_next().await
    {
        ended.expect("a piece neither panics nor is cancelled")?;
    }
    Ok(())
}

async fn copy_piece(volumes: Arc<(Volume, Volume)>, offset: u64, length: u32) -> Result<(), Failure> {
    let (source, target) = &*volumes;
    let data = bounded(source, source.read(offset, length)).await?;
    bounded(target, target.write(offset, data)).await
}

/// An operation waits for ever while too few copies answer. A command must not.
async fn bounded<T>(volume: &Volume, operation: impl Future<Output = Result<T, VolumeError>>) -> Result<T, Failure> {
    let name = volume.name();
    match tokio::time::timeout(COPY_IO_BOUND, operation).await {
        Ok(result) => result.map_err(|error| Failure::failed(format!("can't copy: volume `{name}`: {error}"))),
        Err(_) => {
            let what = format!("can't copy: volume `{name}` has not answered for {COPY_IO_BOUND:?}");
            Err(Failure::new(Kind::Unreachable, what).hint("`cairn status` shows who is missing."))
        }
    }
}

fn not_opened(error: OpenError) -> Failure {
    let kind = match error {
        OpenError::NotFound(_) => Kind::NotFound,
        OpenError::Unreachable(_) => Kind::Unreachable,
        _ => Kind::Refused,
    };
    Failure::new(kind, error.to_string())
}
