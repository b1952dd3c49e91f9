//! `cairn store`: manages backup stores, the directories or S3 buckets where backups are kept. Adds and lists
//! stores, removes them from the cluster's records (`forget`), and changes their key-encryption key (`rekey`).

use cairn_api::Json;
use cairn_api::admin::{ForgetStoreRequest, ListStoresRequest, Stores};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::ByteSize;
use cairn_stores::Remote;
use clap::Subcommand;
use serde_json::json;

use super::{block_on, call, or_dash, utc};
use crate::args::Global;
use crate::context::command_config;
use crate::output::{self, Table};
use crate::setup::store::{AddStore, add_store};

#[derive(Subcommand, Debug)]
pub(crate) enum StoreCommand {
    Add(Box<AddStore>),
    /// Test an empty S3 prefix or directory and initialize it as a backup store; works without a cluster
    #[command(after_help = "Example:\n  cairn store init s3")]
    Init {
        /// Name of a store in this host's configuration file
        name: String,
        /// Do not prompt to confirm that a copy of the store's key exists outside the cluster
        #[arg(long, short)]
        yes: bool,
    },
    /// List the cluster's backup stores, their sizes, and the movers that serve them
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn store list")]
    List,
    /// Unregister a store from the cluster and cancel its jobs; its backups are kept
    #[command(after_help = "Example:\n  cairn store forget s3")]
    Forget {
        /// Store name; it can then be reused for another store
        name: String,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Switch a store to a different key-encryption key; works without a cluster
    #[command(after_help = "Example:\n  cairn store rekey s3 --kek backup-2027")]
    Rekey {
        /// Name of a store in this host's configuration file
        name: String,
        /// Name of the new key-encryption key; the configuration must contain both the old and the new key
        #[arg(long, value_name = "NAME")]
        kek: String,
        /// Do not prompt for confirmation, nor for a copy of the new key outside the cluster
        #[arg(long, short)]
        yes: bool,
    },
}

pub(crate) fn run(global: &Global, command: &StoreCommand) -> Result<(), Failure> {
    match command {
        StoreCommand::Add(args) => add_store(global, args),
        StoreCommand::List => list(global),
        StoreCommand::Forget { name, yes } => forget(global, name, *yes),
        StoreCommand::Init { name, yes } => init(global, name, *yes),
        StoreCommand::Rekey { name, kek, yes } => rekey(global, name, kek, *yes),
    }
}

fn init(global: &Global, name: &str, yes: bool) -> Result<(), Failure> {
    let config = command_config(global)?;
    let remote = Remote::new(config.store(name)?);
    let url = &remote.settings().url;
    let kek = &remote.settings().kek;
    confirm_copy(kek, yes)?;
    let id = block_on(remote.init(&config.keks()))?.id().to_string();
    output::show(
        global.json,
        &json!({ "name": name, "id": id, "url": url, "kek": kek }),
        || format!("created backup store {name} at {url}, encrypted with key {kek}\n"),
    )
}

fn rekey(global: &Global, name: &str, kek: &str, yes: bool) -> Result<(), Failure> {
    let config = command_config(global)?;
    let remote = Remote::new(config.store(name)?);
    let prompt = format!(
        "Every mover that uses this store, also of another cluster, will fail until it has `kek = \"{kek}\"`. Continue?"
    );
    output::confirm(&prompt, yes)?;
    confirm_copy(kek, yes)?;
    let old = block_on(remote.rekey(&config.keks(), kek))?;
    output::show(
        global.json,
        &json!({ "name": name, "kek": kek, "old_keks": old }),
        || {
            format!(
                "backup store {name} is now encrypted with key {kek}\nEach mover needs that key, and `kek = \"{kek}\"` \
             in its configuration of the store.\n"
            )
        },
    )
}

fn all(global: &Global) -> Result<Stores, Failure> {
    call(global, "list the backup stores", async |meta| {
        meta.list_stores(ListStoresRequest {}).await
    })
}

fn list(global: &Global) -> Result<(), Failure> {
    let all = all(global)?;
    let mut table = Table::new(&["STORE", "MOVERS", "USED", "FREE", "LAST SWEEP", "ID"]).right(&[2, 3]);
    let size = |bytes: Option<u64>| bytes.map(|bytes| ByteSize(bytes).to_string());
    for it in &all.stores {
        let movers = (!it.movers.is_empty()).then(|| it.movers.join(","));
        // A caller that is restricted to tenants sees only their bytes.
        let own_bytes = it.tenant_bytes.values().copied().reduce(u64::saturating_add);
        table.row([
            it.name.as_str(),
            or_dash(&movers),
            or_dash(&size(it.stored_bytes.or(own_bytes))),
            or_dash(&size(it.free_bytes)),
            or_dash(&it.swept_unix_ms.map(utc)),
            or_dash(&it.id),
        ]);
    }
    output::show(global.json, &Json(&all), || match all.stores.is_empty() {
        true => {
            "no backup store is configured on a running mover: run `cairn store add` on a mover's host\n".to_string()
        }
        false => table.render(),
    })
}

fn forget(global: &Global, name: &str, yes: bool) -> Result<(), Failure> {
    if all(global)?.stores.iter().all(|it| it.name != name) {
        return Err(
            Failure::new(FailureKind::NotFound, format!("backup store `{name}` not found"))
                .hint("See `cairn store list`."),
        );
    }
    output::confirm(
        &format!(
            "Unregister backup store {name}? The cluster will no longer detect if the store has lost backups or was \
             replaced."
        ),
        yes,
    )?;
    let request = ForgetStoreRequest { name: name.to_string() };
    let left = call(global, "unregister the backup store", async |meta| {
        meta.forget_store(request).await
    })?;
    output::show(global.json, &Json(&left), || {
        format!("unregistered backup store {name}; the backups in it were not deleted\n")
    })
}

pub(crate) fn confirm_copy(kek: &str, yes: bool) -> Result<(), Failure> {
    let prompt =
        format!("Backups can't be read without the key `{kek}`. Do you have a copy of this key outside the cluster?");
    output::confirm(&prompt, yes)
}
