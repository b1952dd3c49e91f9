//! Validates and queues a restore whose volume is usable at once.

use cairn_api::Code;
use cairn_api::admin::{RestoreOptions, StoredBackup};
use cairn_meta::convert::invalid;
use cairn_meta::state::Refusal;
use cairn_meta::state::backups::JobSpec;
use cairn_meta::state::command::QueueInstantRestore;
use cairn_meta::state::history::RequestId;
use tonic::Status;

use crate::api::call::Call;

/// The volume of an instant restore.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    New,
    /// A volume that is being filled, and gets the location of its backup again.
    Existing,
}

/// Returns `None` unless `options` request an instant restore.
pub(super) fn target_of(options: &RestoreOptions) -> Result<Option<Target>, Refusal> {
    let has_settings =
        options.take_over || options.settings || options.decrypt || options.kek.is_some() || options.profile.is_some();
    match (options.now, options.resume) {
        (false, false) => Ok(None),
        (false, true) => Err(invalid("--resume requires --now")),
        (true, _) if options.in_place => Err(invalid(
            "--now can't be combined with --in-place: rename the old volume, and restore under its name",
        )),
        (true, false) => Ok(Some(Target::New)),
        (true, true) if has_settings => Err(invalid(
            "--resume can't be combined with --take-over, --settings, --decrypt, --kek or --profile",
        )),
        (true, true) => Ok(Some(Target::Existing)),
    }
}

/// Refuses a backup with known damage, because a guest would meet the damage only after it has written.
pub(super) fn check_intact(backup: &StoredBackup) -> Result<(), Refusal> {
    if !backup.damaged && backup.lost_bytes == 0 {
        return Ok(());
    }
    let message = format!(
        "backup {}@{} is damaged or incomplete: use another backup, or add --skip-damaged",
        backup.volume, backup.name
    );
    Err(Refusal::new(Code::BackupDamaged, message))
}

pub(super) async fn queue(call: &Call, request: RequestId, spec: Box<JobSpec>, target: Target) -> Result<(), Status> {
    let resume = target == Target::Existing;
    let queued = call.propose(
        move |cluster, _| {
            cluster.check_restore_listener(&spec.store)?;
            Ok(QueueInstantRestore { request, spec, resume }.into())
        },
        |_, _| (),
    );
    queued.await
}
