//! `cairn backup restore --set`: restores all volumes of a VM from one instant, and writes the XML of its domain.

mod choice;
mod domain;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use cairn_api::admin::*;
use cairn_api::names::LATEST;
use cairn_api::{Code, Json, MetaClient};
use cairn_ops::{Failure, FailureKind};
pub(super) use choice::align_sets;
use choice::choose;
use clap::Args;

use super::{Restore, jobs, list_pages, map_error, queue_restore, selector_of, text};
use crate::output;

/// The options of `cairn backup restore` for a set.
#[derive(Args, Debug)]
pub(crate) struct SetArgs {
    /// Restore all volumes of the set VM@NAME under their old names. A volume of the set may stand for the VM
    #[arg(long, requires = "backup", conflicts_with_all = ["name", "all"])]
    pub(super) set: bool,
    /// With --set: append this text to the names of the volumes and the domain, to restore a copy
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, conflicts_with_all = ["name", "all", "in_place"])]
    suffix: Option<String>,
    /// With --set: write the XML of the libvirt domain to this file [default: VM.xml]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "all"])]
    xml: Option<PathBuf>,
    /// With --set: write the XML, and restore no volume
    #[arg(long, conflicts_with_all = ["name", "all"])]
    xml_only: bool,
}

/// One backup of the set, and the volume to restore it to.
struct Member {
    backup: StoredBackup,
    target: String,
}

pub(super) async fn run(meta: &MetaClient, json: bool, args: &Restore) -> Result<(), Failure> {
    let mut members = find_members(meta, args).await?;
    if args.sets.xml_only {
        if !write_domain(meta, args, &members).await? {
            return Err(Failure::new(
                FailureKind::NotFound,
                "the set has no XML of a libvirt domain",
            ));
        }
        return output::show(json, &Json(&ListJobsResponse::default()), String::new);
    }
    check_targets(meta, args, &members).await?;
    if args.in_place {
        prepare_overwrite(meta, &mut members).await?;
        let names = Vec::from_iter(members.iter().map(|it| it.target.as_str())).join(", ");
        let prompt = format!("Overwrite {names}? The current contents will be kept as snapshots for one day.");
        output::confirm(&prompt, args.yes)?;
    }
    write_domain(meta, args, &members).await?;
    let mut queued = queue_all(meta, args, &members).await?;
    jobs::wait_for(meta, &mut queued, &args.wait).await?;
    let failed = members.iter().zip(&queued).filter(|(_, job)| job.failure.is_some());
    let commands = String::from_iter(failed.map(|(member, _)| format!("\n  {}", member.command(args))));
    let result = jobs::follow(meta, json, queued, &args.wait).await;
    result.map_err(|failure| match commands.is_empty() {
        true => failure,
        false => failure.add_hint(format!(
            "Do not start the VM until you have restored the rest:{commands}"
        )),
    })
}

impl Member {
    /// Returns the command line that restores only this member.
    fn command(&self, args: &Restore) -> String {
        let StoredBackup {
            volume,
            name,
            store,
            series,
            ..
        } = &self.backup;
        let mut line = format!(
            "cairn backup restore {volume}@{name} {} --store {store} --series {series}",
            self.target
        );
        let flags = [
            (args.take_over, " --take-over"),
            (args.in_place, " --in-place"),
            (args.now, " --now"),
            (!args.take_over && !args.in_place, " --keep-serial"),
            (args.settings, " --settings"),
            (args.decrypt, " --decrypt"),
            (args.skip_damaged, " --skip-damaged"),
        ];
        line.extend(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)));
        line.extend(args.kek.iter().map(|name| format!(" --kek {name}")));
        line.extend(args.profile.iter().map(|name| format!(" --profile {name}")));
        line.extend(args.as_of.map(|ms| {
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(ms);
            format!(" --as-of {}", humantime::format_rfc3339_millis(time))
        }));
        line
    }
}

fn list_request(args: &Restore) -> ListBackupsRequest {
    ListBackupsRequest {
        store: args.place.store.clone().unwrap_or_default(),
        as_of_unix_ms: args.as_of,
        ..Default::default()
    }
}

async fn find_members(meta: &MetaClient, args: &Restore) -> Result<Vec<Member>, Failure> {
    let wanted = args.backup.as_ref().expect("--set requires it");
    let name = wanted.name.as_deref().unwrap_or(LATEST);
    let listed = list_pages(meta, list_request(args)).await?;
    let series = args.place.series.as_deref();
    let choice = choose(&listed.backups, (&wanted.volume, name), series, args.skip_damaged);
    // The missing members may be in a series that can't be read.
    text::unreadable_error(&listed)
        .iter()
        .for_each(|it| output::print_stderr(format!("warning: {it}")));
    let choice = choice?;
    for defect in &choice.skipped {
        output::print_stderr(format!("warning: the newer {defect}"));
    }
    for volume in &choice.added {
        output::print_stderr(format!(
            "warning: `{volume}` has joined the VM since this set, so it is not restored and may not match the others"
        ));
    }
    let here = meta.identity().cluster().to_string();
    let member = |backup: &&StoredBackup| {
        // Another cluster may have taken the series over under a name of its own.
        let volume = if backup.cluster_id == here {
            backup.volume.as_str()
        } else {
            backup.made_as()
        };
        Member {
            backup: StoredBackup::clone(backup),
            target: format!("{volume}{}", args.sets.suffix.as_deref().unwrap_or("")),
        }
    };
    Ok(choice.set.0.iter().map(member).collect())
}

/// Checks that all targets are free or, for a restore in place, that all exist.
async fn check_targets(meta: &MetaClient, args: &Restore, members: &[Member]) -> Result<(), Failure> {
    let mut names = BTreeSet::new();
    for Member { target, .. } in members {
        if !names.insert(target) {
            let message = format!("two volumes of the set are now named `{target}`");
            return Err(Failure::new(FailureKind::Exists, message).hint("Restore them one by one, without --set."));
        }
        match meta.get_volume(VolumeSelector::name(target).into()).await {
            Ok(_) if args.in_place => {}
            Ok(_) => {
                return Err(
                    Failure::new(FailureKind::Exists, format!("volume `{target}` already exists"))
                        .hint("Restore a copy with --suffix TEXT, or overwrite the volumes with --in-place."),
                );
            }
            Err(error) if error.code == Code::VolumeNotFound && !args.in_place => {}
            Err(error) => return Err(map_error(meta, "restore the set")(error)),
        }
    }
    Ok(())
}

/// Checks that the targets of a restore in place are the original volumes, and moves those in use to the front.
///
/// The cluster then refuses such a volume before any job exists. Otherwise an earlier member is overwritten while the
/// command waits for the later one, and the VM is left with disks from two instants.
async fn prepare_overwrite(meta: &MetaClient, members: &mut [Member]) -> Result<(), Failure> {
    let here = meta.identity().cluster().to_string();
    let mut in_use = BTreeSet::new();
    for Member { backup, target } in members.iter() {
        let volume = meta.get_volume(VolumeSelector::name(target).into()).await;
        let volume = volume.map_err(map_error(meta, "restore the set"))?;
        if backup.cluster_id == here && backup.volume_id != volume.id {
            check_not_renamed(meta, backup).await?;
            output::print_stderr(format!(
                "warning: `{target}` is not the volume that was backed up, but a later one with its name"
            ));
        }
        if volume.importing || volume.guest.is_some() || volume.attachment.is_some_and(|it| !it.repair_worker) {
            in_use.insert(target.clone());
        }
    }
    members.sort_by_key(|it| !in_use.contains(&it.target));
    Ok(())
}

/// Fails if the volume of `backup`, whose name another volume has now, still exists.
async fn check_not_renamed(meta: &MetaClient, backup: &StoredBackup) -> Result<(), Failure> {
    match meta.get_volume(VolumeSelector::id(backup.volume_id).into()).await {
        Ok(original) if original.trashed_unix_ms.is_none() => {
            let message = format!(
                "volume `{}` of the set is now named `{}`, and another volume has its old name",
                backup.volume, original.name
            );
            Err(Failure::new(FailureKind::Refused, message).hint("Restore the volumes one by one, without --set."))
        }
        Err(error) if error.code != Code::VolumeNotFound => Err(map_error(meta, "restore the set")(error)),
        _ => Ok(()),
    }
}

/// Queues the restore of each member. If the cluster refuses one, cancels those before it.
async fn queue_all(meta: &MetaClient, args: &Restore, members: &[Member]) -> Result<Vec<Job>, Failure> {
    let mut queued = Vec::new();
    for member in members {
        match queue_restore(meta, args, selector_of(&member.backup), &member.target).await {
            Ok(job) => queued.push(job),
            Err(mut failure) => {
                for job in &queued {
                    let response = meta.cancel_job(CancelJobRequest { id: job.id }).await;
                    if !response.is_ok_and(|it| it.failure.is_some()) {
                        failure = failure.add_hint(format!(
                            "The restore to `{}` could not be cancelled: see `cairn backup jobs --all`.",
                            job.target()
                        ));
                    }
                }
                return Err(failure);
            }
        }
    }
    Ok(queued)
}

/// Writes the XML of the set's domain, with the restored volumes as its disks. Returns whether the set has a domain.
async fn write_domain(meta: &MetaClient, args: &Restore, members: &[Member]) -> Result<bool, Failure> {
    let Some(vm) = &members[0].backup.set else {
        return Ok(false);
    };
    let mut xml = String::new();
    let mut new_names = BTreeMap::new();
    for Member { backup, target } in members {
        let request = ListBackupsRequest {
            series: backup.series.clone(),
            domain_of: backup.name.clone(),
            ..list_request(args)
        };
        let listed = list_pages(meta, request).await?;
        if let Some(domain) = listed.backups.into_iter().find_map(|it| it.domain) {
            xml = domain.xml;
            new_names.insert(domain.volume, target.clone());
        }
    }
    if xml.is_empty() {
        return Ok(false);
    }
    let suffix = args.sets.suffix.as_deref().unwrap_or("");
    let domain = domain::adapt(&xml, &new_names, suffix);
    let default = || PathBuf::from(format!("{vm}{suffix}.xml").replace('/', "+"));
    let path = args.sets.xml.clone().unwrap_or_else(default);
    let is_other_file = path.is_symlink() || std::fs::read(&path).is_ok_and(|old| old != domain.xml.as_bytes());
    if args.sets.xml.is_none() && is_other_file {
        let message = format!("the domain's XML would overwrite {}", path.display());
        return Err(Failure::new(FailureKind::Exists, message).hint("Choose the file with --xml FILE."));
    }
    std::fs::write(&path, &domain.xml)
        .map_err(|error| Failure::unwritable(&path, &error).hint("Choose another file with --xml FILE."))?;
    for disk in &domain.missing_disks {
        output::print_stderr(format!(
            "warning: disk {disk} of the domain is not in the set, so the XML still names the original"
        ));
    }
    let path = path.display();
    output::print_stderr(format!(
        "wrote the domain's XML to {path}: review it, and run `virsh define {path}`"
    ));
    Ok(true)
}
