//! `cairn profile`: manages profiles, which are named sets of placement rules, replication settings and QoS limits for
//! volumes.

use cairn_api::Json;
use cairn_api::admin::*;
use cairn_ops::Failure;
use clap::{Args, Subcommand};

use super::limit::{self, LimitArgs};
use super::volume::DomainArg;
use super::{call, label, labels};
use crate::args::Global;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum ProfileCommand {
    /// Create a profile. It is refused if too few devices fit
    #[command(after_help = "Example:\n  cairn profile create gold --medium nvme --label tier=gold")]
    Create(SetProfile),
    /// List all profiles
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn profile list")]
    List,
    /// Change a profile. The replicas of its volumes follow in the background
    #[command(after_help = "Example:\n  cairn profile set gold --failure-domain rack")]
    Set {
        #[command(flatten)]
        profile: SetProfile,
        /// Do not ask for this label any more; may be repeated
        #[arg(long = "remove-label", value_name = "KEY")]
        remove_labels: Vec<String>,
    },
    /// Delete a profile that no volume has
    #[command(visible_alias = "rm", after_help = "Example:\n  cairn profile delete gold")]
    Delete {
        /// Its name
        name: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct SetProfile {
    /// Its name: letters, digits, `-`, `_` and `.`, up to 64
    name: String,
    /// Only devices of this medium
    #[arg(long, value_parser = ["nvme", "ssd", "hdd", "file", "any"])]
    medium: Option<String>,
    /// Only nodes with this label; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Replicas of new volumes; 3 at first
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Durable replicas that acknowledge a write to new volumes; a majority unless told otherwise
    #[arg(long, value_name = "N")]
    write_quorum: Option<u32>,
    /// What the replicas of a block must not share; a host at first
    #[arg(long, value_enum)]
    failure_domain: Option<DomainArg>,
    #[command(flatten)]
    limits: LimitArgs,
}

pub(crate) fn run(global: &Global, command: &ProfileCommand) -> Result<(), Failure> {
    match command {
        ProfileCommand::Create(profile) => set(global, profile, true, &[]),
        ProfileCommand::Set { profile, remove_labels } => set(global, profile, false, remove_labels),
        ProfileCommand::List => {
            let all = call(global, "list the profiles", async |meta| {
                meta.list_profiles(ListProfilesRequest {}).await
            })?;
            output::show(global.json, &Json(&all), || table(&all.profiles))
        }
        ProfileCommand::Delete { name } => {
            let left = call(global, &format!("delete profile `{name}`"), async |meta| {
                meta.delete_profile(DeleteProfileRequest { name: name.clone() }).await
            })?;
            output::show(global.json, &Json(&left), || format!("deleted profile {name}\n"))
        }
    }
}

fn set(global: &Global, args: &SetProfile, create: bool, remove_labels: &[String]) -> Result<(), Failure> {
    let request = SetProfileRequest {
        name: args.name.clone(),
        create,
        medium: args.medium.clone(),
        set_labels: args.labels.iter().cloned().collect(),
        remove_labels: remove_labels.to_vec(),
        replicas: args.replicas,
        write_quorum: args.write_quorum,
        failure_domain: args.failure_domain.map(i32::from).unwrap_or_default(),
        limits: args.limits.changes(),
    };
    let doing = format!("{} profile `{}`", if create { "create" } else { "change" }, args.name);
    let profile = call(global, &doing, async |meta| meta.set_profile(request).await)?;
    output::show(global.json, &Json(&profile), || {
        let mut text = table(std::slice::from_ref(&profile));
        if profile.volumes > 0 {
            text += "Replicas that do not fit move in the background: `cairn explain heal` shows them.\n";
            if args.replicas.or(args.write_quorum).is_some() {
                text += "Existing volumes keep their number of replicas and their write quorum.\n";
            }
        }
        text
    })
}

fn table(profiles: &[Profile]) -> String {
    if profiles.is_empty() {
        return "there is no profile: `cairn profile create NAME` makes one\n".to_string();
    }
    let headings = [
        "NAME",
        "MEDIUM",
        "LABELS",
        "REPLICAS",
        "WRITE QUORUM",
        "FAILURE DOMAIN",
        "VOLUMES",
        "LIMITS",
    ];
    let mut table = Table::new(&headings).right(&[3, 4, 6]);
    for profile in profiles {
        table.row([
            profile.name.clone(),
            profile.medium.clone().unwrap_or("any".into()),
            labels(&profile.labels),
            profile.replicas.to_string(),
            profile.write_quorum.to_string(),
            format!("{:?}", profile.failure_domain()).to_lowercase(),
            profile.volumes.to_string(),
            limit::text(profile.limits),
        ]);
    }
    table.render()
}
