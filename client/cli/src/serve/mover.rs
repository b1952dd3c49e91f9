//! `cairn serve mover`: builds the configuration of the mover (the process that runs backup jobs) from flags and the
//! configuration file, and runs it.

use std::collections::BTreeMap;

use cairn_api::limits::STORES_MAX;
use cairn_cli::config::Config;
use cairn_http::{HttpPort, serve_metrics};
use cairn_mover::{Mover, Stores};
use cairn_ops::Failure;
use cairn_trust::Role;
use tokio::sync::watch;

use super::reload::Reloader;
use super::{Settings, Shutdown, args, credential, shutdown_requested};
use crate::args::Global;
use crate::context::{self, named_config};

pub(crate) fn run(global: &'static Global, args: &'static args::Mover) -> Result<(), Failure> {
    let config = named_config(global)?;
    let settings = Settings::new(global.log.as_deref(), &args.process, &config.process_of("mover"));
    let stores = Stores::default();
    stores.configure(stores_of(&config)?);
    let found = context::credential(global, &config)?;
    let section = config.mover.clone().unwrap_or_default();
    let mover = Mover {
        meta: credential::client(&found, &[Role::Mover], "run a mover")?,
        name: args.name.clone().or(section.name).unwrap_or_else(super::host_name),
        keys: config.keks(),
        stores: stores.clone(),
        commit_interval: section.commit_interval.map(|span| span.0),
    };
    let metrics = settings.http_port();
    let reloader = Reloader {
        global,
        flags: &args.process,
        started: config,
        section: "mover",
        http: metrics.clone(),
        credential: credential::CredentialWatcher::new(found, mover.meta.clone()),
        reload_fn: Box::new(move |config, _| stores_of(config).map(|all| stores.configure(all))),
    };
    if args.process.check {
        return reloader.check();
    }
    super::run("mover", &settings, |shutdown| async move {
        reloader.spawn();
        super::check_level(&mover.meta).await?;
        serve(mover, metrics, shutdown).await
    })
}

/// Returns the settings of all configured backup stores. Does not contact them, so that one unreachable store cannot
/// block the use of the others.
fn stores_of(config: &Config) -> Result<BTreeMap<String, cairn_stores::Settings>, Failure> {
    if config.stores.len() > STORES_MAX {
        return Err(Failure::usage(format!(
            "too many backup stores are configured: a mover supports at most {STORES_MAX}"
        ))
        .hint("Remove some [stores.NAME] sections from the configuration."));
    }
    config
        .stores
        .keys()
        .map(|name| Ok((name.clone(), config.store(name)?)))
        .collect()
}

async fn serve(mover: Mover, metrics: Option<HttpPort>, shutdown: Shutdown) -> Result<(), Failure> {
    let _metrics = match metrics {
        Some(port) => Some(
            serve_metrics(port, mover.meta.identity())
                .await
                .map_err(super::metrics_failure)?,
        ),
        None => None,
    };
    let name = watch::Sender::new(format!("mover/{}", mover.name));
    super::diagnostics::spawn_responder(mover.meta.clone(), name.subscribe());
    let origin = cairn_api::internal::ReportPathsRequest {
        name: format!("mover `{}`", mover.name),
        client_ids: vec![cairn_trust::random::<16>().to_vec()],
        ..Default::default()
    };
    tokio::spawn(cairn_client::paths::run(mover.meta.clone(), move || {
        Some(origin.clone())
    }));
    super::systemd::ready();
    mover.run(shutdown_requested(shutdown)).await;
    Ok(())
}
