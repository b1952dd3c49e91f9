//! `cairn support-bundle`: collects the cluster's status, logs and metrics into a `.tar.gz` file. The cluster may be
//! broken, so unavailable items are recorded as missing and collection continues.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use cairn_api::admin::{ClusterStatus, EventSeverity, ListEventsRequest, State};
use cairn_api::internal::CollectDiagnosticsRequest;
use cairn_api::{FreeText, Json, MetaClient};
use cairn_ops::{Failure, FailureKind};
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::args::Global;
use crate::limits::{COLLECTED_AT_ONCE_MAX, DIAGNOSTICS_DEADLINE};
use crate::serve::diagnostics::Diagnostics;
use crate::{context, output};

/// Collect status, events, logs, metrics and settings from all hosts for a bug report.
///
/// The bundle contains no keys, tokens or guest data. It does contain names, labels, paths and addresses. The command
/// exits with code 1 if it could collect none of the requested logs.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn support-bundle\n  cairn support-bundle slow.tar.gz --only host-1,host-2")]
pub(crate) struct SupportBundle {
    /// Output file; must not exist yet
    #[arg(default_value = "cairn-support.tar.gz")]
    file: PathBuf,
    /// Collect only from these nodes, exports and movers (comma-separated), in addition to the metadata servers
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    only: Vec<String>,
}

/// Summary of a support bundle, printed by the command and also stored in the bundle as `bundle.json`.
#[derive(Default, Serialize)]
struct Summary {
    file: String,
    version: &'static str,
    unix_ms: u64,
    processes: BTreeSet<String>,
    missing: Vec<String>,
    /// First name given in `--only` that matches no storage node, export or mover (backup worker) in the cluster. If
    /// set, the command fails with a not-found error.
    #[serde(skip)]
    unknown: Option<String>,
}

pub(crate) fn run(global: &Global, args: &SupportBundle) -> Result<(), Failure> {
    let file = args.file.display().to_string();
    if args.file.symlink_metadata().is_ok() {
        return Err(
            Failure::new(FailureKind::Exists, format!("{file} already exists")).hint("Specify another file name.")
        );
    }
    let meta = context::meta_client(global)?;
    let unwritable = |error: io::Error| Failure::unwritable(&args.file, &error);
    let draft = tempfile::NamedTempFile::new_in(args.file.parent().unwrap_or(Path::new("."))).map_err(unwritable)?;
    let bundle = Bundle {
        archive: tar::Builder::new(GzEncoder::new(draft.as_file(), Compression::default())),
        summary: Summary {
            file,
            version: crate::VERSION.as_str(),
            unix_ms: super::since(0),
            ..Summary::default()
        },
    };
    let summary = super::block_on(async {
        let failed = |error| Failure::of_meta("collect a support bundle", &meta.endpoints(), &error);
        let status = meta.status().await.map_err(failed)?;
        bundle.fill(&meta, &status, &args.only).await.map_err(unwritable)
    })?;
    if let Some(name) = &summary.unknown {
        return Err(
            Failure::new(FailureKind::NotFound, format!("no node or export named `{name}` found"))
                .hint("Run `cairn node list` or `cairn export list` to see the names."),
        );
    }
    draft
        .persist_noclobber(&args.file)
        .map_err(|error| unwritable(error.error))?;
    output::show(global.json, &summary, || {
        let missing = String::from_iter(summary.missing.iter().map(|what| format!("not collected: {what}\n")));
        let servers = output::count(summary.processes.len() as u64, "server");
        format!(
            "{missing}wrote {}, with the logs of {servers}\nThe bundle contains volume names, host names and \
             addresses: review it before you share it.\n",
            summary.file
        )
    })?;
    check_has_logs(&summary, &args.only)
}

/// Fails if the bundle has no log at all, or none of the processes that `only` names. Logs that are missing besides
/// others are expected in a broken cluster.
fn check_has_logs(summary: &Summary, only: &[String]) -> Result<(), Failure> {
    let is_wanted = |process: &String| match process.split_once('/') {
        Some((kind, name)) if !only.is_empty() => kind != "meta" && only.iter().any(|it| it == name),
        _ => true,
    };
    if summary.processes.iter().any(is_wanted) {
        return Ok(());
    }
    let servers = match only {
        [] => "any server".to_string(),
        names => names.join(", "),
    };
    Err(
        Failure::failed(format!("{} does not contain the log of {servers}", summary.file)).hint(
            "Collecting logs requires role operator and running servers. For a server that is down, add the output of \
         `journalctl -u 'cairn-*'` from its host.",
        ),
    )
}

struct Bundle<'a> {
    archive: tar::Builder<GzEncoder<&'a File>>,
    summary: Summary,
}

impl Bundle<'_> {
    async fn fill(mut self, meta: &MetaClient, status: &ClusterStatus, only: &[String]) -> io::Result<Summary> {
        self.add_json("status", &Json(status))?;
        let mut targets = Vec::new();
        for member in &status.members {
            let process = format!("meta/{}", member.id);
            let address = member.address.clone();
            match meta.status_of(&address).await {
                Ok(own) => {
                    self.add_json(&format!("{process}/status"), &Json(&own))?;
                    targets.push((process, MetaClient::new(vec![address], meta.identity().clone())));
                }
                Err(error) => self.record_missing(&process, error),
            }
        }
        if status.is_from_leader() {
            let processes = self.add_lists(meta, only).await?;
            targets.extend(processes.into_iter().map(|process| (process, meta.clone())));
        } else {
            self.record_missing(
                "events, lists, nodes and exports",
                "the metadata servers have no leader",
            );
        }
        self.add_processes(targets).await?;
        let summary = serde_json::to_value(&self.summary)?;
        self.add_json("bundle", &summary)?;
        self.archive.into_inner()?.finish()?.sync_all()?;
        Ok(self.summary)
    }

    /// Adds the metadata leader's lists (events, volumes, nodes, …) to the support bundle; [`Json`] omits secret keys.
    /// Returns the names of the processes to collect diagnostics from, restricted to `only` unless that is empty.
    async fn add_lists(&mut self, meta: &MetaClient, only: &[String]) -> io::Result<Vec<String>> {
        macro_rules! add {
            ($name:literal, $call:expr) => {{
                let response = $call.await;
                match &response {
                    Ok(message) => self.add_json($name, &Json(message))?,
                    Err(error) => self.record_missing($name, error),
                }
                response.unwrap_or_default()
            }};
        }
        let newest_events = |min_severity: EventSeverity| ListEventsRequest {
            newest: true,
            min_severity: min_severity.into(),
            ..Default::default()
        };
        add!("events", meta.list_events(newest_events(EventSeverity::Notice)));
        add!("events-all", meta.list_events(newest_events(EventSeverity::Routine)));
        add!("volumes", meta.list_volumes(Default::default()));
        add!("profiles", meta.list_profiles(Default::default()));
        add!("tenants", meta.list_tenants(Default::default()));
        add!("balance", meta.get_balance(Default::default()));
        add!("explain-heal", meta.explain_heal(Default::default()));
        add!("explain-slow", meta.explain_slow(Default::default()));
        add!("load", meta.get_load_history(Default::default()));
        add!("device-load", meta.list_device_loads(Default::default()));
        let missed = self.summary.missing.len();
        let nodes = add!("nodes", meta.all_nodes()).nodes;
        let exports = add!("exports", meta.all_exports()).exports;
        add!("jobs", meta.list_jobs(Default::default()));
        let stores = add!("stores", meta.list_stores(Default::default())).stores;
        let peers = add!("mirrors", meta.list_mirrors(Default::default())).peers;
        let mut movers = BTreeSet::from_iter(stores.into_iter().flat_map(|it| it.movers));
        movers.extend(peers.into_iter().flat_map(|it| it.movers));

        let nodes = nodes.iter().map(|it| ("node", &it.name, it.state()));
        let all = nodes.chain(exports.iter().map(|it| ("export", &it.name, it.state())));
        let all = all.chain(movers.iter().map(|name| ("mover", name, State::Up)));
        // A name can be called unknown only if all the lists were fetched.
        if self.summary.missing.len() == missed {
            let is_unknown = |name: &&String| !all.clone().any(|(_, known, _)| known == *name);
            self.summary.unknown = only.iter().find(is_unknown).cloned();
        }
        let mut processes = Vec::new();
        for (kind, name, state) in all.filter(|(_, name, _)| only.is_empty() || only.contains(name)) {
            let process = format!("{kind}/{name}");
            match state {
                State::Down => self.record_missing(
                    &process,
                    format!("the process is down. Attach the output of `journalctl -u cairn-{kind}` from its host"),
                ),
                _ => processes.push(process),
            }
        }
        Ok(processes)
    }

    async fn add_processes(&mut self, targets: Vec<(String, MetaClient)>) -> io::Result<()> {
        let mut targets = targets.into_iter();
        let mut open = JoinSet::new();
        loop {
            for (process, meta) in targets.by_ref().take(COLLECTED_AT_ONCE_MAX - open.len()) {
                let request = CollectDiagnosticsRequest {
                    process: process.clone(),
                };
                let meta = meta.with_attempt_deadline(DIAGNOSTICS_DEADLINE);
                open.spawn(async move { (process, meta.collect_diagnostics(request).await) });
            }
            let Some((process, response)) = open.join_next().await.transpose()? else {
                return Ok(());
            };
            match response
                .map_err(|error| io::Error::other(error.message))
                .and_then(|it| Diagnostics::unpack(&it.data))
            {
                Ok(it) => {
                    let names = ["process.txt", "config.toml", "log.txt", "metrics.txt"];
                    for (name, text) in names.into_iter().zip([it.process, it.config, it.log, it.metrics]) {
                        self.add(&format!("{process}/{name}"), &text)?;
                    }
                    self.summary.processes.insert(process);
                }
                Err(error) => self.record_missing(&process, error),
            }
        }
    }

    fn record_missing(&mut self, what: &str, why: impl Display) {
        self.summary.missing.push(format!("{what}: {why}"));
    }

    fn add_json(&mut self, name: &str, value: &impl Serialize) -> io::Result<()> {
        self.add(&format!("{name}.json"), &(serde_json::to_string_pretty(value)? + "\n"))
    }

    /// Adds a file to the archive. Remote hosts control parts of `path` and `text`, so both are sanitised against path
    /// traversal and terminal escape sequences.
    fn add(&mut self, path: &str, text: &str) -> io::Result<()> {
        let text = FreeText(text).escaped();
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.summary.unix_ms / 1000);
        let path = format!("cairn-support/{}", path.replace("/.", "/_"));
        self.archive.append_data(&mut header, path, text.as_bytes())
    }
}
