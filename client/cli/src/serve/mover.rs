//! `cairn serve mover`: builds the configuration of the mover (the process that runs backup jobs) from flags and the
//! configuration file, and runs it.

use std::collections::BTreeMap;

use cairn_api::limits::STORES_MAX;
use cairn_cli::config::Config;
use cairn_http::{HttpPort, serve_metrics};
use cairn_mover::{Mover, PeerSettings, RestoreListener, Stores};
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
        restore_listener: restore_listener(args, &section)?,
        meta: credential::client(&found, &[Role::Mover], "run a mover")?,
        name: args.name.clone().or(section.name).unwrap_or_else(super::host_name),
        keys: config.keks(),
        stores: stores.clone(),
        commit_interval: section.commit_interval.map(|span| span.0),
        peers: peer_settings(args, &config),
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

/// Returns the settings for other clusters. `None` if the mover has no directory for pairings.
fn peer_settings(args: &args::Mover, config: &Config) -> Option<PeerSettings> {
    Some(PeerSettings {
        directory: args.peers_dir.clone().or_else(|| config.peers_dir())?,
        listen: args.peer_listen.unwrap_or_else(|| config.peer_listen()),
    })
}

/// Binds the port for instant restores. `--check` only validates its settings, because a mover may be running.
fn restore_listener(
    args: &args::Mover,
    section: &cairn_cli::config::MoverSection,
) -> Result<Option<RestoreListener>, Failure> {
    let Some(address) = args.listen.or(section.listen) else {
        return Ok(None);
    };
    if address.ip().is_unspecified() && section.advertise.is_none() {
        return Err(
            Failure::usage(format!("other hosts can't connect to the mover at {address}"))
                .hint("Listen on one address of this host, or set `advertise` under [mover]."),
        );
    }
    let bound = (!args.process.check).then(|| RestoreListener::bind(address, section.advertise.clone()));
    bound.transpose().map_err(|error| {
        Failure::failed(format!("can't listen on {address}: {error}"))
            .hint("Choose another address with --listen, or with `listen` under [mover].")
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
