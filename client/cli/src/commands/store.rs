//! `cairn store`: manages backup stores, the directories or S3 buckets where backups are kept. Initialises and lists
//! stores, removes them from the cluster's records (`forget`), and changes their key-encryption key (`rekey`).

use cairn_api::Json;
use cairn_api::admin::{ForgetStoreRequest, ListStoresRequest, Stores};
use cairn_ops::{Failure, FailureKind};
use cairn_stores::Remote;
use clap::Subcommand;
use serde_json::json;

use super::{block_on, call, or_dash, utc};
use crate::args::Global;
use crate::context::command_config;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum StoreCommand {
    /// Test an empty prefix or directory, and make it a store; needs no cluster
    #[command(after_help = "Example:\n  cairn store init s3")]
    Init {
        /// A store of this host's configuration
        name: String,
        /// Don't ask whether its key has a copy outside the cluster
        #[arg(long, short)]
        yes: bool,
    },
    /// List the stores of the cluster, and their movers
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn store list")]
    List,
    /// Have the cluster forget a store, and cancel its jobs; the backups stay
    #[command(after_help = "Example:\n  cairn store forget s3")]
    Forget {
        /// Its name, which another store may have from then on
        name: String,
        /// Don't ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Put a store under another key-encryption key; needs no cluster
    #[command(after_help = "Example:\n  cairn store rekey s3 --kek backup-2027")]
    Rekey {
        /// A store of this host's configuration
        name: String,
        /// The new key, which the configuration must have beside the old one
        #[arg(long, value_name = "NAME")]
        kek: String,
        /// Don't ask whether the new key has a copy outside the cluster
        #[arg(long, short)]
        yes: bool,
    },
}

pub(crate) fn run(global: &Global, command: &StoreCommand) -> Result<(), Failure> {
    match command {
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
        || format!("created store {name} at {url}, under the key {kek}\n"),
    )
}

fn rekey(global: &Global, name: &str, kek: &str, yes: bool) -> Result<(), Failure> {
    let config = command_config(global)?;
    let remote = Remote::new(config.store(name)?);
    confirm_copy(kek, yes)?;
    let old = block_on(remote.rekey(&config.keks(), kek))?;
    output::show(
        global.json,
        &json!({ "name": name, "kek": kek, "old_keks": old }),
        || format!("store {name} is now under the key {kek}\nEach mover needs that key, and `kek = \"{kek}\"`.\n"),
    )
}

fn all(global: &Global) -> Result<Stores, Failure> {
    call(global, "list the stores", async |meta| {
        meta.list_stores(ListStoresRequest {}).await
    })
}

fn list(global: &Global) -> Result<(), Failure> {
    let all = all(global)?;
    let mut table = Table::new(&["STORE", "MOVERS", "SWEPT", "ID"]);
    for it in &all.stores {
        let movers = (!it.movers.is_empty()).then(|| it.movers.join(","));
        table.row([
            it.name.as_str(),
            or_dash(&movers),
            or_dash(&it.swept_unix_ms.map(utc)),
            or_dash(&it.id),
        ]);
    }
    output::show(global.json, &Json(&all), || match all.stores.is_empty() {
        true => "no running mover has a store: `cairn serve mover` starts one\n".to_string(),
        false => table.render(),
    })
}

fn forget(global: &Global, name: &str, yes: bool) -> Result<(), Failure> {
    if all(global)?.stores.iter().all(|it| it.name != name) {
        return Err(
            Failure::new(FailureKind::NotFound, format!("there is no store `{name}`")).hint("See `cairn store list`."),
        );
    }
    output::confirm(
        &format!("Forget store {name}? The cluster will not notice if it has lost backups, or was replaced."),
        yes,
    )?;
    let request = ForgetStoreRequest { name: name.to_string() };
    let left = call(global, "forget the store", async |meta| {
        meta.forget_store(request).await
    })?;
    output::show(global.json, &Json(&left), || {
        format!("forgot store {name}; its backups stay\n")
    })
}

fn confirm_copy(kek: &str, yes: bool) -> Result<(), Failure> {
    let prompt = format!("No backup can be read without the key `{kek}`. Does it have a copy outside the cluster?");
    output::confirm(&prompt, yes)
}
