//! The arguments of commands about names, labels and the trash.

use cairn_api::v1::Label;
use clap::{Args, Subcommand};

#[derive(Args, Debug)]
#[command(after_help = "\
With --force, open connections stay. But a guest that connects again asks for the old name, and would write into
whichever volume has it then. Give that name to no volume until the guest has stopped.

Example:
  cairn volume rename demo web-1")]
pub(crate) struct RenameVolume {
    /// Which
    pub(crate) name: String,
    /// Its new name
    pub(crate) new_name: String,
    /// Even when it is in use
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
#[command(after_help = "\
Example:
  cairn volume set demo --label tier=gold --description 'root disk of web-1'
  cairn volume set golden --public
  cairn volume set demo --shared=false")]
pub(crate) struct SetVolume {
    /// Which
    pub(crate) name: String,
    /// Add or replace a label; may be repeated
    #[arg(long = "label", group = "change", value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) labels: Vec<Label>,
    /// Remove a label; may be repeated
    #[arg(long = "remove-label", group = "change", value_name = "KEY")]
    pub(crate) remove_labels: Vec<String>,
    /// One line for people
    #[arg(long, group = "change", value_name = "TEXT")]
    pub(crate) description: Option<String>,
    /// Let all tenants read and clone its snapshots
    #[arg(long, group = "change", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) public: Option<bool>,
    /// Let all guests of one export write at once: only for cluster file systems. The volume must not be in use
    #[arg(long, group = "change", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    #[arg(conflicts_with_all = ["labels", "remove_labels", "description", "public"])]
    pub(crate) shared: Option<bool>,
    /// With --shared: take the disk from a guest that has left without a goodbye
    #[arg(long, requires = "shared")]
    pub(crate) force: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum TrashCommand {
    /// List the deleted volumes that can still be restored
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn trash list")]
    List,
    /// Bring a deleted volume back, with its snapshots
    #[command(after_help = "Example:\n  cairn trash restore demo\n  cairn trash restore --id 7 --name demo-old")]
    Restore {
        #[command(flatten)]
        which: InTrash,
        /// Another name than the one that it had
        #[arg(long)]
        name: Option<String>,
    },
    /// Delete volumes in the trash for good, and free their space
    #[command(after_help = "Example:\n  cairn trash purge demo\n  cairn trash purge --all --yes")]
    Purge {
        #[command(flatten)]
        which: InTrash,
        /// All that `cairn trash list` shows
        #[arg(long, group = "InTrash")]
        all: bool,
        /// Do not ask. Needed where there is no terminal to ask on
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct InTrash {
    /// The name that the volume had
    pub(crate) volume: Option<String>,
    /// Its id, if several had that name
    #[arg(long)]
    pub(crate) id: Option<u64>,
}

pub(super) fn label(text: &str) -> Result<Label, &'static str> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE, as tier=gold")?;
    Ok(Label {
        key: key.to_string(),
        value: value.to_string(),
    })
}
