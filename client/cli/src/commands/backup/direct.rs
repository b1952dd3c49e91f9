//! The `cairn backup` commands that access a backup store directly, without a running cluster: `export`, and `list`,
//! `verify` and `sweep` with `--url`.

use std::path::PathBuf;

use cairn_api::Json;
use cairn_api::admin::{Job, JobKind, JobState, ListBackupsResponse, ListJobsResponse, StoredBackup};
use cairn_api::internal::{FinishJobRequest, MoverJob};
use cairn_backup::{OpenOptions, Progress, SeriesId, Store};
use cairn_cli::config::StoreSection;
use cairn_client::keys::{KekSource, Keks};
use cairn_mover::Checkpoints;
use cairn_ops::image::Format;
use cairn_ops::transfer::{backup, export};
use cairn_ops::{Failure, FailureKind, Observer as _};
use cairn_stores::{Addressing, CheckedStore, Remote};
use clap::Args;
use serde_json::json;

use super::text::{self, BackupName, parse_time, pick};
use super::{List, LocationArgs, Sweep, Verify};
use crate::args::Global;
use crate::commands::progress::TerminalProgress;
use crate::commands::transfer::{format, print_exported};
use crate::context::command_config;
use crate::limits::JOB_POLL_INTERVAL;
use crate::limits::STORE_OUTAGE_BOUND;
use crate::output;

/// A store that the command line describes.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Direct store access (without a cluster)")]
pub(crate) struct DirectStoreArgs {
    /// Backup store URL: `s3://BUCKET/PREFIX` or `file:///PATH`
    #[arg(long, conflicts_with = "store")]
    pub(super) url: Option<String>,
    /// File with the store's key-encryption key
    #[arg(long, value_name = "FILE", requires = "url", conflicts_with = "store")]
    key: Option<PathBuf>,
    /// Name of the store's key-encryption key in the configuration file, instead of --key [default: backup]
    #[arg(long, value_name = "NAME", requires = "url", conflicts_with = "key")]
    kek: Option<String>,
    /// S3 endpoint URL [default: AWS]
    #[arg(long, value_name = "URL", requires = "url", conflicts_with = "store")]
    endpoint: Option<String>,
    /// S3 region of the bucket [default: us-east-1]
    #[arg(long, requires = "url", conflicts_with = "store")]
    region: Option<String>,
    /// CA certificates for verifying the S3 server [default: the system's CA certificates]
    #[arg(long, value_name = "FILE", requires = "url", conflicts_with = "store")]
    ca_file: Option<PathBuf>,
    /// File with the S3 access key [default: the AWS_… environment variables, or the instance role]
    #[arg(long, value_name = "FILE", requires = "url", conflicts_with = "store")]
    secret_file: Option<PathBuf>,
    /// Place of the bucket's name in a request: path, or virtual for the host name [default: depends on the provider]
    #[arg(long, value_name = "STYLE", requires = "url", conflicts_with = "store")]
    addressing: Option<Addressing>,
}

/// Export a backup to an image file; works without a cluster
#[derive(Args, Debug)]
#[command(after_help = "\
The backup store is taken from this host's configuration, or from --url.

Example:
  cairn backup export demo@latest -o demo.qcow2
  cairn backup export db@latest -o db.qcow2 --url s3://backups/site-a --key backup.kek")]
pub(crate) struct Export {
    /// Backup to export: VOLUME@NAME or VOLUME@latest
    #[arg(value_parser = BackupName::parse_full)]
    backup: BackupName,
    /// Output file, or - for standard output
    #[arg(long, short, value_name = "FILE")]
    output: PathBuf,
    /// Image format: qcow2 or raw [default: from the file extension; qcow2 for standard output]
    #[arg(long, value_parser = format(), hide_possible_values = true)]
    format: Option<Format>,
    /// Overwrite an existing file or block device
    #[arg(long)]
    force: bool,
    /// Read the store as it was at this time: a timestamp such as 2026-12-24T18:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    as_of: Option<u64>,
    /// Replace corrupt or missing blocks with zeroes, and report their locations
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    place: LocationArgs,
    #[command(flatten)]
    direct: DirectStoreArgs,
}

impl DirectStoreArgs {
    /// Opens the backup store at `--url`. Without a URL, opens the store called `name` in this host's configuration, or
    /// the only configured store if `name` is `None`.
    async fn open(
        &self,
        global: &Global,
        name: Option<&str>,
        as_of_unix_ms: Option<u64>,
    ) -> Result<OpenStore, Failure> {
        let (remote, keks) = self.locate(global, name)?;
        let store = remote
            .open(
                &keks,
                OpenOptions {
                    id: None,
                    as_of_unix_ms,
                },
            )
            .await?;
        remote.set_patience(STORE_OUTAGE_BOUND);
        Ok(OpenStore { remote, store })
    }

    /// Opens the backup store at `--url`, and writes back a lost copy of its key or its marker.
    async fn open_and_repair(&self, global: &Global) -> Result<OpenStore, Failure> {
        let (remote, keks) = self.locate(global, None)?;
        let CheckedStore { store, key_damage } = remote.open_and_repair(&keks, None).await?;
        if let Some(what) = key_damage {
            output::print_stderr(format!("warning: {what}"));
        }
        remote.set_patience(STORE_OUTAGE_BOUND);
        Ok(OpenStore { remote, store })
    }

    fn locate(&self, global: &Global, name: Option<&str>) -> Result<(Remote, Keks), Failure> {
        let DirectStoreArgs {
            url,
            key,
            kek,
            endpoint,
            region,
            ca_file,
            secret_file,
            addressing,
        } = self.clone();
        let settings = match url {
            Some(url) => StoreSection {
                url,
                kek,
                endpoint,
                region,
                ca_file,
                secret_file,
                addressing,
                ..Default::default()
            }
            .settings()?,
            None => {
                let config = command_config(global)?;
                let only = config.stores.keys().next().filter(|_| config.stores.len() == 1);
                let unclear = || {
                    Failure::usage("no backup store specified")
                        .hint("Use --url and --key, or use --store to select a store from this host's configuration.")
                };
                config.store(name.or(only.map(String::as_str)).ok_or_else(unclear)?)?
            }
        };
        let keks = match key {
            Some(path) => Keks::new(move |_| Ok(Some(KekSource::File(path.clone())))),
            None => command_config(global)?.keks(),
        };
        Ok((Remote::new(settings), keks))
    }
}

struct OpenStore {
    remote: Remote,
    store: Store,
}

impl OpenStore {
    async fn list(&self, place: &LocationArgs, volume: Option<&str>) -> Result<ListBackupsResponse, Failure> {
        let (mut catalogs, errors) = match &place.series {
            Some(id) => (
                Vec::from_iter(self.store.catalog(series(id)?.into()).await?),
                Vec::new(),
            ),
            None => self.store.catalogs().await?,
        };
        catalogs.retain(|it| volume.is_none_or(|name| it.has_name(name)));
        let url = &self.remote.settings().url;
        Ok(ListBackupsResponse {
            backups: catalogs
                .iter()
                .flat_map(|it| cairn_mover::to_stored_backups(url, it))
                .collect(),
            unreadable: errors.into_iter().map(|error| error.what).collect(),
            next: None,
        })
    }

    async fn find(&self, place: &LocationArgs, wanted: &BackupName) -> Result<StoredBackup, Failure> {
        pick(&self.list(place, Some(&wanted.volume)).await?, wanted).cloned()
    }

    /// Prints the result of a verification or garbage collection that this command ran directly on the backup store, in
    /// the format used for jobs run by the cluster. If `verdict` is an error, prints nothing and returns it, adding
    /// further damaged objects from `report` as hints.
    fn report(
        &self,
        json: bool,
        mut job: Job,
        report: FinishJobRequest,
        verdict: cairn_backup::Result<()>,
    ) -> Result<(), Failure> {
        let result = report.result.unwrap_or_default();
        if let Err(error) = verdict {
            let others = report
                .damage
                .into_iter()
                .skip(1)
                .map(|it| format!("Also: {}", it.message));
            return Err(others.chain(result.note).fold(error.into(), Failure::add_hint));
        }
        job.set_state(JobState::Done);
        (job.store, job.result) = (self.remote.settings().url.clone(), Some(result));
        let response = ListJobsResponse {
            jobs: vec![job],
            more: false,
        };
        output::show(json, &Json(&response), || text::outcome(&response.jobs[0]))
    }
}

fn series(id: &str) -> Result<SeriesId, Failure> {
    id.parse().map_err(|_| {
        Failure::usage(format!("`{id}` is not a valid backup series ID"))
            .hint("Run `cairn backup list --json` to see the series IDs.")
    })
}

pub(super) async fn list(global: &Global, args: &List) -> Result<(), Failure> {
    let opened = args.direct.open(global, None, args.as_of).await?;
    text::print_list(
        global.json,
        args,
        &opened.list(&args.place, args.volume.as_deref()).await?,
    )
}

pub(super) async fn export(global: &Global, args: &Export) -> Result<(), Failure> {
    let opened = args
        .direct
        .open(global, args.place.store.as_deref(), args.as_of)
        .await?;
    let exported = write_image(global, args, &opened).await;
    let mut report = FinishJobRequest::default();
    cairn_mover::record_findings(&opened.store, &mut report).await;
    if let Some(note) = report.result.and_then(|it| it.note) {
        output::print_stderr(format!("warning: {note}"));
    }
    exported
}

async fn write_image(global: &Global, args: &Export, opened: &OpenStore) -> Result<(), Failure> {
    let found = opened.find(&args.place, &args.backup).await?;
    let source = format!("{}@{}", found.volume, found.name);
    let catalog = opened.store.catalog(series(&found.series)?.into()).await?;
    let catalog = catalog.ok_or_else(|| {
        Failure::new(
            FailureKind::NotFound,
            format!("backup {source} was deleted while this command was running"),
        )
    })?;
    let reader = opened
        .store
        .reader(catalog.series, catalog.find(&found.name)?, args.skip_damaged)
        .await?;
    let was_encrypted = reader.volume().encrypted;
    let job = export::Export {
        source,
        output: args.output.clone(),
        // Metadata backups default to the raw format, because that is what metadata recovery reads.
        format: args
            .format
            .or((found.volume == cairn_api::names::METADATA).then_some(Format::Raw)),
        since: None,
        base: None,
        force: args.force,
    };
    let (done, zeroed) = backup::export(reader, &job, &TerminalProgress).await?;
    if was_encrypted {
        output::print_stderr(format!(
            "cairn: volume `{}` was encrypted, but the exported image is not encrypted",
            found.volume
        ));
    }
    if zeroed.bytes > 0 {
        output::print_stderr(format!(
            "cairn: damaged data was replaced with zeroes in the exported image: {zeroed}"
        ));
    }
    print_exported(global, &job, &done, json!({ "lost_bytes": zeroed.bytes }))
}

pub(super) async fn verify(global: &Global, args: &Verify) -> Result<(), Failure> {
    let opened = args.direct.open_and_repair(global).await?;
    let mut job = Job {
        kind: JobKind::Verify.into(),
        ..Default::default()
    };
    let mut series = args.place.series.clone().unwrap_or_default();
    if let Some(wanted) = &args.backup {
        let found = opened.find(&args.place, wanted).await?;
        (series, job.volume, job.backup) = (
            found.series,
            Some(found.volume),
            wanted.name.as_ref().map(|_| found.name),
        );
    }
    let order = MoverJob {
        series,
        backup: job.backup().into(),
        ..Default::default()
    };
    let progress = Progress::default();
    let checkpoints = Checkpoints::default();
    let mut report = FinishJobRequest::default();
    let shown = async {
        let mut meter = TerminalProgress.progress("verifying", None);
        loop {
            meter.set_position(opened.remote.traffic().received_bytes);
            tokio::time::sleep(JOB_POLL_INTERVAL).await;
        }
    };
    let verdict = tokio::select! {
        verdict = cairn_mover::verify(&opened.store, &order, &[], &progress, &checkpoints, &mut report) => verdict,
        never = shown => never,
    };
    opened.report(global.json, job, report, verdict)
}

pub(super) async fn sweep(global: &Global, args: &Sweep) -> Result<(), Failure> {
    let opened = args.direct.open_and_repair(global).await?;
    let order = MoverJob {
        grace_ms: args.grace.map(|grace| grace.as_ms()),
        ..Default::default()
    };
    let mut report = FinishJobRequest::default();
    let verdict = cairn_mover::sweep(
        &opened.store,
        &opened.remote,
        None,
        &order,
        &[],
        &Checkpoints::default(),
        &mut report,
    )
    .await;
    opened.report(
        global.json,
        Job {
            kind: JobKind::Sweep.into(),
            ..Default::default()
        },
        report,
        verdict,
    )
}
