//! `cairn mirror pair`, `peers` and `unpair`: manage the files with which this host's mover reaches other clusters.
//!
//! A mover rereads its directory by itself, so no command changes the configuration or restarts a service.

mod args;
mod directory;

use std::fs;
use std::path::Path;
use std::time::Instant;

pub(crate) use args::{Pair, PeersDir, Unpair};
use cairn_api::MetaClient;
use cairn_mover::Pairing;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use directory::Directory;
pub(super) use directory::{check, files};
use serde_json::json;

use super::mover::{plan_mover, start_mover};
use super::plan::Plan;
use super::{Host, steps};
use crate::args::Global;
use crate::commands::block_on;
use crate::commands::mirror::probe;
use crate::context::meta_client;
use crate::limits::{CLUSTER_POLL_INTERVAL, PAIRING_BOUND};
use crate::output::{self, Table};

pub(crate) fn pair(global: &Global, args: &Pair) -> Result<(), Failure> {
    let name = &args.name;
    let directory = Directory::find(global, &args.place)?;
    let mover = &directory.mover;
    let _lock = mover.is_set_up.then(|| mover.host.lock()).transpose()?;
    // Fail before the first change if this host can't get a mover.
    let needs_mover = mover.is_set_up && mover.config.mover.is_none() && args.place.peers_dir.is_none();
    let plan = needs_mover
        .then(|| plan_mover(global, args.place.prefix.as_deref()))
        .transpose()?;
    let (pairing, mut text) = match (&args.invite, &args.accept) {
        (Some(file), _) => invite(&directory, args, file)?,
        (None, Some(file)) => accept(&directory, args, file)?,
        (None, None) => unreachable!("one of the two options is required"),
    };
    directory.install(name, &pairing)?;
    if let Some(plan) = plan {
        block_on(start_mover(plan))?;
    }
    let awaits_start = needs_mover && !mover.host.has_systemd;
    if awaits_start {
        text += &format!(
            "Start a mover with the configuration {}.\n",
            mover.host.config().display()
        );
    }
    let checks = args.accept.is_some() && !args.no_check && !awaits_start;
    if checks {
        let tested = client(global, &args.place).and_then(|meta| block_on(await_connection(&meta, name)));
        tested.map_err(|failure| with_connection_hint(failure, &pairing))?;
        text +=
            &format!("The connection to {name} works. To test the other direction, run `cairn mirror peers` there.\n");
    }
    let file = directory.file(name);
    let result = json!({
        "name": name,
        "id": pairing.id().to_string(),
        "addresses": pairing.addresses(),
        "file": file.display().to_string(),
        "checked": checks,
    });
    output::show(global.json, &result, || {
        format!(
            "installed the pairing with {name} as {}\n{}{text}",
            file.display(),
            firewall_advice(&directory, args)
        )
    })
}

/// Creates a pairing, and writes the invitation to `file`. Returns this cluster's half, and the next step.
fn invite(directory: &Directory, args: &Pair, file: &Path) -> Result<(Pairing, String), Failure> {
    let name = &args.name;
    let addresses = own_addresses(directory, args)?;
    if let Some(both) = addresses.iter().find(|it| args.peer_address.contains(it)) {
        return Err(
            Failure::usage(format!("{both} is an address of this cluster")).hint(format!(
                "Pass the address that `cairn mirror peers` shows in cluster {name} as --peer-address."
            )),
        );
    }
    if file.symlink_metadata().is_ok() {
        let message = format!("{} already exists", file.display());
        return Err(Failure::new(FailureKind::Exists, message).hint("Specify another file for the invitation."));
    }
    directory.create()?;
    check_outside(directory, file)?;
    let (own, invitation) = Pairing::create(addresses, args.peer_address.clone());
    directory.admit(name, &own, args.yes)?;
    // The invitation comes first, so that a wrong path does not cost a working pairing.
    invitation
        .credential()
        .save(file)
        .map_err(|error| Failure::unwritable(file, &error))?;
    let text = format!(
        "Move {} securely to a mover's host in cluster {name}. Run this there, with a NAME for this cluster:\n  \
         cairn mirror pair NAME --accept {}\n",
        file.display(),
        quote_path(file.file_name().unwrap_or_default())
    );
    Ok((own, text))
}

fn own_addresses(directory: &Directory, args: &Pair) -> Result<Vec<String>, Failure> {
    let listen = directory.mover.config.peer_listen();
    match &args.address[..] {
        [] if listen.ip().is_unspecified() => Err(Failure::usage(
            "can't determine the address at which the other cluster reaches this one",
        )
        .hint("Pass --address HOST[:PORT], with the addresses of this cluster's movers.")),
        [] => Ok(vec![listen.to_string()]),
        given => Ok(given.to_vec()),
    }
}

/// Fails if the invitation `file` is among the pairings, where the mover would use it as one of its own.
fn check_outside(directory: &Directory, file: &Path) -> Result<(), Failure> {
    let absolute = std::path::absolute(file).unwrap_or_default();
    if absolute
        .parent()
        .is_some_and(|parent| super::plan::is_same(parent, &directory.path))
    {
        let message = format!("the invitation must not be in {}", directory.path.display());
        return Err(
            Failure::usage(message).hint("The mover uses each file there as a pairing. Choose another directory.")
        );
    }
    Ok(())
}

/// Reads and checks the invitation in `file`. Returns it, and the next step.
fn accept(directory: &Directory, args: &Pair, file: &Path) -> Result<(Pairing, String), Failure> {
    let pairing = Pairing::load(file).map_err(Failure::usage)?;
    check_outside(directory, file)?;
    directory.admit(&args.name, &pairing, args.yes)?;
    directory.create()?;
    Ok((
        pairing,
        format!("Delete {} and its copies: it contains a private key.\n", file.display()),
    ))
}

fn firewall_advice(directory: &Directory, args: &Pair) -> String {
    match args.place.peers_dir {
        // The files may be for a mover with another configuration.
        Some(_) => String::new(),
        None => format!(
            "This host's mover listens on {}: allow TCP connections to it from the movers of {}.\n",
            directory.mover.config.peer_listen(),
            args.name
        ),
    }
}

/// Returns a client with the user's credential, or else with that of a service. A mover's host may have no other.
fn client(global: &Global, place: &PeersDir) -> Result<MetaClient, Failure> {
    let of_host = || {
        Plan::from_host(Host::new(global, place.prefix.as_deref()).ok()?)
            .ok()?
            .client()
    };
    match meta_client(global) {
        Ok(meta) if place.prefix.is_none() => Ok(meta),
        found => of_host().map_or(found, Ok),
    }
}

/// Tests the connection to a new peer. Retries, because the movers of both clusters must first notice their files.
async fn await_connection(meta: &MetaClient, peer: &str) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        match probe(meta, peer, "").await {
            Err(failure) if failure.kind != FailureKind::Denied && began.elapsed() < PAIRING_BOUND => {}
            result => return result.map(drop),
        }
        tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
    }
}

fn with_connection_hint(failure: Failure, pairing: &Pairing) -> Failure {
    failure.add_hint(format!(
        "The pairing is installed. Check that a mover runs in each cluster, and that firewalls allow TCP connections \
         from this cluster's movers to {}. Then test again with `cairn mirror peers`.",
        pairing.addresses().join(", ")
    ))
}

pub(crate) fn list(global: &Global, args: &PeersDir) -> Result<(), Failure> {
    let directory = Directory::find(global, args)?;
    let listen = directory.mover.config.peer_listen();
    let mut table = Table::new(&["PEER", "PAIRING", "ADDRESSES", "CONNECTION"]);
    let mut peers = Vec::new();
    for (name, loaded) in Pairing::load_all(&directory.path) {
        let id = loaded.as_ref().ok().map(|it| it.id().to_string());
        let addresses = loaded.as_ref().map(|it| it.addresses().to_vec()).unwrap_or_default();
        let test = || client(global, args).and_then(|meta| block_on(probe(&meta, &name, "")));
        let error = loaded.err().or_else(|| test().err().map(|failure| failure.message));
        let short_id = format!("{:.8}", id.as_deref().unwrap_or("-"));
        table.row([
            name.as_str(),
            &short_id,
            &addresses.join(","),
            error.as_deref().unwrap_or("ok"),
        ]);
        peers.push(json!({ "name": name, "id": id, "addresses": addresses, "error": error }));
    }
    output::show(global.json, &json!({ "address": listen, "peers": peers }), || {
        let list = match peers.is_empty() {
            true => "no peers on this host: add one with `cairn mirror pair`\n".to_string(),
            false => table.render(),
        };
        format!("This host's address for other clusters is {listen}.\n\n{list}")
    })
}

pub(crate) fn unpair(global: &Global, args: &Unpair) -> Result<(), Failure> {
    let name = &args.name;
    let directory = Directory::find(global, &args.place)?;
    let file = directory.file(name);
    if file.symlink_metadata().is_err() {
        let message = format!("peer `{name}` not found in {}", directory.path.display());
        return Err(Failure::new(FailureKind::NotFound, message).hint("See `cairn mirror peers`."));
    }
    let prompt =
        format!("Delete this host's pairing with {name}? All mirrors with {name} stop, unless another mover has it.");
    output::confirm(&prompt, args.yes)?;
    steps::remove(&file)?;
    // A revoked pairing must not return after a power failure.
    let synced = fs::File::open(&directory.path).and_then(|dir| dir.sync_all());
    synced.map_err(|error| Failure::unwritable(&directory.path, &error))?;
    output::show(
        global.json,
        &json!({ "name": name, "file": file.display().to_string() }),
        || format!("deleted the pairing with {name} on this host\nTo revoke its access, repeat this for each mover.\n"),
    )
}
