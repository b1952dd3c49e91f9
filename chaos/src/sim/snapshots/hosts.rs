//! Checks the snapshots of a volume that remote hosts write.
//!
//! The usual history checker only compares the reads of a snapshot with each other here. It does not record the
//! commands of remote hosts, because these are retried and include compare-and-write. The snapshots are checked against
//! the hosts' own timeline instead.
//!
//! No host writes to a clone. So each snapshot of a clone must equal the snapshot from which the clone descends.

use std::collections::BTreeMap;

use cairn_meta::leader::snapshot_jobs::JobRequest;

use crate::checker::history::Violation;
use crate::checker::history::images::ONE_INSTANT;
use crate::initiators::SnapshotContent;
use crate::sim::actors::meta::Order;
use crate::sim::world::World;

const RESTORES: &str = "a rollback or a clone has the content of its snapshot";

impl World {
    /// Requests a snapshot of each clone that has none. The clone is read through that snapshot, and its devices learn
    /// of it, so that it survives a loss of the metadata.
    pub(super) fn snapshot_new_clones(&mut self) -> Result<(), Violation> {
        for id in Vec::from_iter(self.volumes.iter().skip(1).map(|it| it.created.id)) {
            let is_requested = self.users.requests.iter().any(|request| match &request.order {
                Order::Job(JobRequest::Snapshots { names, .. }) => request.is_open && names.iter().any(|it| it.0 == id),
                _ => false,
            });
            if !is_requested && !self.users.taken.iter().any(|it| it.volume == id) {
                self.take(vec![id])?;
            }
        }
        Ok(())
    }

    /// Waits for the last rollbacks and clones, so that the final reads of the hosts and of the snapshots cover them.
    pub(in crate::sim) fn finish_restores_of_hosts(&mut self) -> Result<(), Violation> {
        if !self.options.snapshots {
            return Ok(());
        }
        self.await_users()?;
        self.snapshot_new_clones()
    }

    /// Returns the content of each snapshot of the hosts' volume, by its index in `Users::taken`. It includes what was
    /// read through clones. Fails if a clone differs from its origin.
    fn contents_of_hosts(&mut self) -> Result<BTreeMap<usize, SnapshotContent>, Violation> {
        let users = &self.users;
        let mut contents = BTreeMap::new();
        for (mut index, taken) in users.taken.iter().enumerate() {
            let seen = self.history.seen(taken.image);
            if taken.volume != self.volumes[0].created.id && !seen.is_empty() {
                self.initiators.hosts.checker.count("host-clones-checked");
            }
            while users.taken[index].volume != self.volumes[0].created.id {
                index = users.restores[users.taken[index].restore.expect("a clone has an origin")].source;
            }
            let content = contents.entry(index).or_insert_with(|| SnapshotContent {
                span: users.taken[index].span.clone(),
                blocks: BTreeMap::new(),
            });
            for (block, sectors) in seen {
                let values = (sectors[0].into(), sectors[1].into());
                let known = *content.blocks.entry(*block as usize).or_insert(values);
                if known != values {
                    let origin = users.taken[index].image;
                    let evidence = format!(
                        "block {block} of {:?} has {values:?}, and {origin:?} has {known:?}",
                        taken.image
                    );
                    return Err(self.broken(RESTORES, evidence));
                }
            }
        }
        Ok(contents)
    }

    /// Checks all that was read of each snapshot, also of deleted ones, against the commands of the hosts. Also checks
    /// that the hosts found the content of the snapshot after each rollback.
    pub(in crate::sim) fn check_snapshots_of_hosts(&mut self) -> Result<(), Violation> {
        let contents = self.contents_of_hosts()?;
        let id = self.volumes[0].created.id;
        let rollbacks = self.users.restores.iter().enumerate().filter(|(_, it)| it.volume == id);
        let periods = std::iter::once(None).chain(rollbacks.map(|(index, _)| Some(index)));
        for (period, rollback) in periods.enumerate() {
            let checker = &mut self.initiators.hosts.checker;
            if let Some(rollback) = rollback.map(|index| &self.users.restores[index]) {
                if checker.timeline(period).has_sights() {
                    checker.count("host-rollbacks-checked");
                }
                if let Err(evidence) = checker
                    .timeline(period)
                    .start_from(&contents[&rollback.source], rollback.at)
                {
                    let image = self.users.taken[rollback.source].image;
                    return Err(self.broken(RESTORES, format!("after the rollback to {image:?}, {evidence}")));
                }
            }
            for (index, content) in contents
                .iter()
                .filter(|(index, _)| self.users.taken[**index].restore == rollback)
            {
                checker
                    .timeline(period)
                    .cases_of(content)
                    .for_each(|case| checker.count(case));
                if let Err(evidence) = checker.timeline(period).check_snapshot(content) {
                    return Err(self.broken(ONE_INSTANT, format!("{:?}: {evidence}", self.users.taken[*index].image)));
                }
            }
        }
        Ok(())
    }
}
