//! `cairn profile`: manages profiles, which are named sets of placement rules, replication settings and QoS limits for
//! volumes.

use cairn_api::Json;
use cairn_api::admin::*;
use cairn_ops::Failure;
use clap::{Args, Subcommand};

use super::limit::{self, LimitArgs};
use super::volume::{CompressionArg, DomainArg, OnFullArg};
use super::{call, label, labels};
use crate::args::Global;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum ProfileCommand {
    /// Create a placement profile; fails if too few devices match it
    #[command(after_help = "Example:\n  cairn profile create gold --medium nvme --label tier=gold")]
    Create(SetProfile),
    /// List all placement profiles
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn profile list")]
    List,
    /// Modify a profile; the replicas of its volumes are added, removed and moved in the background
    #[command(after_help = "Example:\n  cairn profile set gold --failure-domain rack")]
    Set {
        #[command(flatten)]
        profile: SetProfile,
        /// Stop requiring this node label; may be repeated
        #[arg(long = "remove-label", value_name = "KEY")]
        remove_labels: Vec<String>,
    },
    /// Delete a profile that no volume uses
    #[command(visible_alias = "rm", after_help = "Example:\n  cairn profile delete gold")]
    Delete {
        /// Profile name
        name: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct SetProfile {
    /// Profile name: up to 64 letters, digits, `-`, `_` and `.`
    name: String,
    /// Place replicas only on devices of this medium
    #[arg(long, value_parser = ["nvme", "ssd", "hdd", "file", "any"])]
    medium: Option<String>,
    /// Place replicas only on nodes with this label; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Number of replicas, also of the profile's existing volumes; 3 in a new profile
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Number of replicas that must persist a write before it is acknowledged; by default a majority
    #[arg(long, value_name = "N")]
    write_quorum: Option<u32>,
    /// Failure domain across which replicas are spread; host in a new profile
    #[arg(long, value_enum)]
    failure_domain: Option<DomainArg>,
    /// Handling of writes when devices are full, for volumes with `--on-full auto`; auto in a new profile
    #[arg(long, value_enum)]
    on_full: Option<OnFullArg>,
    /// Whether devices compress cold data, for volumes with `--compression auto`; on in a new profile
    #[arg(long, value_enum)]
    compression: Option<CompressionArg>,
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
        on_full: args.on_full.map_or(0, |it| it as i32),
        compression: args.compression.map_or(0, i32::from),
    };
    let doing = format!("{} profile `{}`", if create { "create" } else { "change" }, args.name);
    let profile = call(global, &doing, async |meta| meta.set_profile(request).await)?;
    output::show(global.json, &Json(&profile), || {
        let mut text = table(std::slice::from_ref(&profile));
        if profile.volumes > 0 {
            text += "Replicas that do not match the profile are moved in the background: `cairn explain heal` lists \
                 them.\n";
            if args.replicas.or(args.write_quorum).is_some() {
                text += "Its volumes get the new number of replicas in the background, unless an upgrade is \
                         unfinished: `cairn status` lists those that have fewer.\n";
            }
        }
        text
    })
}

fn table(profiles: &[Profile]) -> String {
    if profiles.is_empty() {
        return "no profiles: create one with `cairn profile create NAME`\n".to_string();
    }
    let headings = [
        "NAME",
        "MEDIUM",
        "LABELS",
        "REPLICAS",
        "WRITE QUORUM",
        "FAILURE DOMAIN",
        "VOLUMES",
        "ON FULL",
        "COMPRESSION",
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
            format!("{:?}", profile.on_full()).to_lowercase(),
            format!("{:?}", profile.compression()).to_lowercase(),
            limit::text(profile.limits),
        ]);
    }
    table.render()
}
