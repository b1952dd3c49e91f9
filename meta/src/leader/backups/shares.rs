//! Divides the job slots of a mover among stores, tenants and classes of jobs. Jobs are never preempted and may run
//! for hours, so a fair order is not enough: some slots must stay free. Invariants:
//!
//! 1. Each store has its own slots. Otherwise the jobs of one hanging mount stop the jobs of all stores.
//! 2. One tenant never fills the slots of a store. Otherwise its verifications stop the backups of the others.
//! 3. A class of jobs that is not running can always start one, however many tenants are busy.
//! 4. A mover runs at most `JOBS_PER_STORE_MAX` jobs in a store.

use crate::limits::{COMMON_JOB_SLOTS, TENANT_JOB_SLOTS};
use crate::state::backups::{Job, tenant_of};

/// The urgency of a job. The most urgent class comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum JobClass {
    Restore,
    /// Any other job that a caller has requested.
    Requested,
    /// A job that the leader has queued by itself.
    Scheduled,
}

/// The store, tenant and class to which a job's slot is charged. Volumes without a tenant count as one tenant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Share<'a> {
    pub(super) store: &'a str,
    pub(super) tenant: &'a str,
    pub(super) class: JobClass,
}

impl<'a> Share<'a> {
    pub(super) fn of(job: &'a Job) -> Share<'a> {
        let class = match job.spec.restore {
            Some(_) => JobClass::Restore,
            None if job.creator.is_empty() => JobClass::Scheduled,
            None => JobClass::Requested,
        };
        Share {
            store: &job.spec.store,
            tenant: tenant_of(&job.spec.volume),
            class,
        }
    }
}

/// The occupied job slots of one mover.
#[derive(Debug)]
pub(super) struct Slots<'a> {
    pub(super) used: Vec<Share<'a>>,
}

impl Slots<'_> {
    pub(super) fn used_in(&self, store: &str) -> usize {
        self.used.iter().filter(|it| it.store == store).count()
    }

    /// Returns whether the mover may start a job of `share`.
    pub(super) fn admits(&self, share: Share<'_>) -> bool {
        let running = || self.used.iter().filter(|it| it.store == share.store);
        let count = running().count();
        count < COMMON_JOB_SLOTS
            || (count < COMMON_JOB_SLOTS + TENANT_JOB_SLOTS && running().all(|it| it.tenant != share.tenant))
            || running().all(|it| it.class != share.class)
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::limits::JOBS_PER_STORE_MAX;
    use proptest::prelude::*;

    use super::*;

    const CLASSES: [JobClass; 3] = [JobClass::Restore, JobClass::Requested, JobClass::Scheduled];
    const TENANTS: [&str; 8] = ["", "a", "b", "c", "d", "e", "f", "g"];

    fn share(store: &'static str, tenant: &'static str, class: JobClass) -> Share<'static> {
        Share { store, tenant, class }
    }

    proptest! {
        #[test]
        fn no_store_tenant_or_job_class_is_starved_of_job_slots(
            tenants in 1..=TENANTS.len(),
            steps in proptest::collection::vec((0..TENANTS.len(), 0..3usize, 0..40usize), 0..200),
        ) {
            let mut slots = Slots { used: Vec::new() };
            for (tenant, class, ended) in steps {
                let next = share("nas", TENANTS[tenant % tenants], CLASSES[class]);
                if slots.admits(next) {
                    slots.used.push(next);
                }
                prop_assert!(slots.used.len() <= JOBS_PER_STORE_MAX);
                for class in CLASSES {
                    prop_assert!(slots.admits(share("s3", "", class)));
                    prop_assert!(tenants > 1 || slots.admits(share("nas", "other", class)));
                    let is_running = slots.used.iter().any(|it| it.class == class);
                    prop_assert!(is_running || slots.admits(share("nas", "", class)));
                }
                if ended < slots.used.len() {
                    slots.used.remove(ended);
                }
            }
        }
    }
}
