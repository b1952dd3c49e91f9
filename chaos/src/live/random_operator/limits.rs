//! The bounds of a run.

use std::time::Duration;

/// The unit of the model. A write of one block is atomic.
pub(super) const BLOCK_BYTES: usize = 4096;
/// The smallest new volume, in blocks.
pub(super) const BLOCKS_MIN: usize = 32;
/// The largest new volume, in blocks.
pub(super) const BLOCKS_MAX: usize = 384;
/// The longest write, discard or growth, in blocks.
pub(super) const RANGE_BLOCKS_MAX: usize = 96;
/// A user who has this many volumes at a site, apart from the trash, creates no more there.
pub(super) const VOLUMES_MAX: usize = 7;
/// A volume with this many snapshots gets no more.
pub(super) const SNAPSHOTS_MAX: usize = 6;
/// The replicas with which a volume is served while a host is down.
pub(super) const REPLICAS: u32 = 3;
/// The guests that crash with a host. They are as many as the repair slots of the two remaining nodes.
pub(super) const CRASHED_GUESTS: u32 = 4;

/// How long a command or a request may take, not counting the time that a fault excuses.
pub(super) const COMMAND_BOUND: Duration = Duration::from_secs(45);
/// The time that the loss or return of a host excuses: an election, and the detection of a dead node.
pub(super) const HOST_GRACE: Duration = Duration::from_secs(10);
/// The time that a restarted process excuses. The jobs of a dead mover wait 30 s for their leases.
pub(super) const RESTART_GRACE: Duration = Duration::from_secs(35);
/// The time that a recovery excuses. Snapshots wait a minute until the former clients count as dead.
pub(super) const RECOVERY_GRACE: Duration = Duration::from_secs(65);
/// How long the status may take to report a loss of protection.
pub(super) const PROBLEM_BOUND: Duration = Duration::from_secs(15);
/// How long the clusters may take to have all replicas again, or to free the space of what was deleted.
pub(super) const SETTLE_BOUND: Duration = Duration::from_secs(90);
/// How long a run may take after its last random step.
pub(super) const ENDING_BOUND: Duration = Duration::from_secs(300);
/// The longest time for which a host stays down.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(180);
/// The pause before a condition is checked again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two checks of the repair workers.
pub(super) const WORKER_CHECK_PAUSE: Duration = Duration::from_secs(4);
/// The pause before a running command is checked again.
pub(super) const EXIT_PAUSE: Duration = Duration::from_millis(10);

/// How much more space an emptied cluster or store may use than a new one.
pub(super) const LEFTOVER_BYTES_MAX: u64 = 1 << 20;
/// A shorter run is not judged by its share of successful steps.
pub(super) const JUDGED_STEPS_MIN: u64 = 100;
/// The findings that a run keeps. It counts the others.
pub(super) const FINDINGS_MAX: usize = 200;
/// The earlier steps that are shown with a finding.
pub(super) const STORY_STEPS: usize = 12;
