//! `cairn store`: the places of backups.

use cairn_ops::Failure;
use cairn_stores::Remote;
use clap::Subcommand;
use serde_json::json;

use super::block_on;
use crate::args::Global;
use crate::context::command_config;
use crate::output;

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
        StoreCommand::Init { name, yes } => init(global, name, *yes),
        StoreCommand::Rekey { name, kek, yes } => rekey(global, name, kek, *yes),
    }
}

fn init(global: &Global, name: &str, yes: bool) -> Result<(), Failure> {
    let config = command_config(global)?;
    let remote = Remote::new(config.store(name)?);
    let (url, kek) = (&remote.settings().url, &remote.settings().kek);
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

fn confirm_copy(kek: &str, yes: bool) -> Result<(), Failure> {
    let question = format!("No backup can be read without the key `{kek}`. Does it have a copy outside the cluster?");
    output::confirm(&question, yes)
}
