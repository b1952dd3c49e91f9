//! Changes of the owner of a series: the take-over, the way back, and the record of former owners (BK14, ID1 to ID3).

use cairn_proto::codec::{Put, Reader};
use cairn_proto::ids::ClusterId;

use crate::error::Result;
use crate::format::catalog::{Adoption, Backup, Catalog, Owner};
use crate::format::names::RunId;
use crate::format::{FormatResult, Record};
use crate::limits::{BACKUPS_MAX, FOREIGN_BACKUPS_SPARED_MS};
use crate::series::{Series, in_time_order};
use crate::store::{Store, check_texts};

/// A volume that has owned a series, or the present owner under an earlier name. It has made at least one of the listed
/// backups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormerOwner {
    /// Id of the volume's cluster.
    pub cluster: ClusterId,
    /// Name of that cluster at the time of the volume's last backup.
    pub cluster_name: String,
    /// Name of the volume at the time of its last backup.
    pub name: String,
    /// The run that gave the series to the next owner, or recorded the next name.
    until: RunId,
    /// Time of the first backup by a later owner, in Unix milliseconds. `None` before that backup.
    succeeded_unix_ms: Option<u64>,
}

impl Record for FormerOwner {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(&self.cluster.0);
        self.cluster_name.put(out);
        self.name.put(out);
        self.until.put(out);
        self.succeeded_unix_ms.put(out);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(FormerOwner {
            cluster: ClusterId(input.array()?),
            cluster_name: Record::take(input)?,
            name: Record::take(input)?,
            until: Record::take(input)?,
            succeeded_unix_ms: Record::take(input)?,
        })
    }
}

impl Store {
    /// Returns `series` to the volume `owner`, which has lost it in a take-over (ID2). Does nothing if that volume
    /// owns the series, or if the series has no catalog.
    pub async fn take_back(&self, series: Series, owner: &Owner) -> Result<()> {
        check_texts(owner.tenant.iter().chain([&owner.cluster_name, &owner.name]))?;
        if self.catalog(series).await?.is_none_or(|it| it.is_owned_by(owner)) {
            return Ok(());
        }
        let edit = |catalog: &mut Catalog| {
            catalog.hand_over(owner, None);
            Ok(())
        };
        self.change(series, &edit).await.map(drop)
    }

    /// Removes all backups of `series` whose snapshots were taken until `until_unix_ms`, and any unfinished backup.
    /// The bound keeps a delayed attempt from deleting backups that were made after the request.
    pub async fn delete_until(&self, series: Series, until_unix_ms: u64) -> Result<Catalog> {
        let edit = |catalog: &mut Catalog| {
            let newer = in_time_order(&catalog.backups).filter(|(time_ms, _)| *time_ms > until_unix_ms);
            let newer = Vec::from_iter(newer.map(|(_, backup)| backup.run));
            catalog.backups.retain(|it| newer.contains(&it.run));
            catalog.unfinished = None;
            Ok(())
        };
        self.change(series, &edit).await
    }
}

impl Catalog {
    /// Returns the former owner that has made `backup`, or `None` if the present owner has made it.
    pub fn former_owner_of(&self, backup: &Backup) -> Option<&FormerOwner> {
        self.former_owners.iter().find(|it| backup.run < it.until)
    }

    /// Returns the id of the cluster that has made `backup`.
    pub fn cluster_of(&self, backup: &Backup) -> ClusterId {
        self.former_owner_of(backup).map_or(self.owner.cluster, |it| it.cluster)
    }

    /// Returns whether another cluster than that of the present owner has made `backup`.
    pub fn is_foreign(&self, backup: &Backup) -> bool {
        self.cluster_of(backup) != self.owner.cluster
    }

    /// Returns whether the present owner has the name `volume`, or a former owner had it (ID1).
    pub fn has_name(&self, volume: &str) -> bool {
        self.owner.name == volume || self.former_owners.iter().any(|it| it.name == volume)
    }

    fn is_owned_by(&self, owner: &Owner) -> bool {
        (self.owner.cluster, self.owner.volume) == (owner.cluster, owner.volume)
    }

    /// Makes `owner` the owner. The listed backups keep the name under which they were made (ID1).
    pub(crate) fn set_owner(&mut self, owner: &Owner) {
        if !self.backups.is_empty() && (!self.is_owned_by(owner) || self.owner.name != owner.name) {
            self.former_owners.push(FormerOwner {
                cluster: self.owner.cluster,
                cluster_name: self.owner.cluster_name.clone(),
                name: self.owner.name.clone(),
                until: self.run,
                succeeded_unix_ms: None,
            });
        }
        self.owner = owner.clone();
    }

    pub(crate) fn hand_over(&mut self, owner: &Owner, adopted: Option<Adoption>) {
        self.set_owner(owner);
        self.adopted = adopted;
        self.unfinished = None;
    }

    /// Removes the recent foreign backups from `dropped`, the names that retention drops for a new backup of the time
    /// `now_ms` (ID3). Spares none if the catalog would then have no place for the new backup.
    pub(crate) fn spare_foreign(&mut self, dropped: &mut Vec<String>, now_ms: u64) {
        for former in &mut self.former_owners {
            former.succeeded_unix_ms.get_or_insert(now_ms);
        }
        let is_spared = |backup: &&Backup| {
            let since_ms = self.former_owner_of(backup).and_then(|it| it.succeeded_unix_ms);
            self.is_foreign(backup) && since_ms.is_some_and(|it| now_ms.saturating_sub(it) < FOREIGN_BACKUPS_SPARED_MS)
        };
        let spared = Vec::from_iter(self.backups.iter().filter(is_spared).map(|it| &it.label.name));
        let rest = Vec::from_iter(dropped.iter().filter(|name| !spared.contains(name)).cloned());
        if self.backups.len() - rest.len() < BACKUPS_MAX {
            *dropped = rest;
        }
    }

    /// Forgets the former owners that have made none of the listed backups.
    pub(crate) fn prune_former_owners(&mut self) {
        let makers = self.backups.iter().filter_map(|it| self.former_owner_of(it));
        let needed = Vec::from_iter(makers.map(|it| it.until));
        self.former_owners.retain(|it| needed.contains(&it.until));
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::VolumeId;

    use super::*;
    use crate::format::catalog::Label;

    fn owner(cluster: u8, name: &str) -> Owner {
        Owner {
            cluster: ClusterId([cluster; 16]),
            cluster_name: format!("site{cluster}"),
            volume: VolumeId(1),
            name: name.into(),
            tenant: None,
        }
    }

    fn back_up(catalog: &mut Catalog, name: &str) {
        catalog.run.number += 1;
        let label = Label {
            name: name.into(),
            ..Label::default()
        };
        catalog.backups.push(Backup {
            label,
            run: catalog.run,
            ..Backup::default()
        });
    }

    fn hand_over(catalog: &mut Catalog, owner: &Owner) {
        catalog.run.number += 1;
        catalog.hand_over(owner, None);
        catalog.prune_former_owners();
    }

    /// Returns a series with the backup `a` of production, and the backup `b` of a drill that has taken it over.
    fn after_a_drill() -> Catalog {
        let mut catalog = Catalog {
            owner: owner(1, "db"),
            ..Catalog::default()
        };
        back_up(&mut catalog, "a");
        hand_over(&mut catalog, &owner(2, "drill"));
        back_up(&mut catalog, "b");
        catalog
    }

    #[test]
    fn backup_keeps_its_original_owner_across_ownership_changes() {
        let mut catalog = after_a_drill();
        hand_over(&mut catalog, &owner(3, "idle"));
        hand_over(&mut catalog, &owner(1, "db"));
        back_up(&mut catalog, "c");
        let catalog = Catalog::decode(&catalog.encode()).unwrap();
        let foreign = Vec::from_iter(catalog.backups.iter().map(|it| catalog.is_foreign(it)));
        assert_eq!(foreign, [false, true, false]);
        assert_eq!(
            ["db", "drill", "idle"].map(|it| catalog.has_name(it)),
            [true, true, false]
        );
    }

    #[test]
    fn retention_spares_recent_backups_of_other_clusters_unless_the_catalog_is_full() {
        let mut catalog = after_a_drill();
        let dropped_at = |catalog: &mut Catalog, now_ms| {
            let mut dropped = vec!["a".to_string(), "b".to_string()];
            catalog.spare_foreign(&mut dropped, now_ms);
            dropped
        };
        let first_ms = 5 * FOREIGN_BACKUPS_SPARED_MS;
        assert_eq!(dropped_at(&mut catalog, first_ms), ["b"]);
        assert_eq!(
            dropped_at(&mut catalog, first_ms + FOREIGN_BACKUPS_SPARED_MS - 1),
            ["b"]
        );
        assert_eq!(
            dropped_at(&mut catalog, first_ms + FOREIGN_BACKUPS_SPARED_MS),
            ["a", "b"]
        );

        (2..BACKUPS_MAX).for_each(|number| back_up(&mut catalog, &number.to_string()));
        let mut dropped = vec!["a".to_string()];
        catalog.spare_foreign(&mut dropped, first_ms);
        assert_eq!(dropped, ["a"]);
    }
}
