//! Meta as a coordinator sees it: generations, and configurations by compare-and-set.

use crate::ids::*;
use crate::quorum::Quorums;
use crate::replication::{
    Amendment, ChangeOutcome, ConfigChange, GroupConfig, Lineage, MetaQuery, MetaQueryResult, Move,
};

pub(super) struct Meta {
    pub(super) generation: Generation,
    pub(super) lineage: Lineage,
    /// A block at which reads of the origin fail.
    pub(super) damaged_origin_block: Option<u32>,
    pub(super) configs: Vec<GroupConfig>,
    /// Who asks is not answered, and nothing is done.
    pub(super) down: bool,
    /// The index of a device whose heartbeats do not arrive, so that its commits are not stored.
    pub(super) unheard: Option<usize>,
    /// How many copies the groups need for what.
    pub(super) quorums: Quorums,
    /// That each group should have.
    pub(super) copies: u8,
}

impl Meta {
    pub(super) fn new(groups: u8, members: Vec<DeviceId>) -> Meta {
        let config = GroupConfig {
            epoch: Epoch(1),
            in_sync: members,
            ..GroupConfig::default()
        };
        Meta {
            generation: Generation::NONE,
            configs: vec![config; usize::from(groups)],
            down: false,
            unheard: None,
            lineage: Lineage::default(),
            damaged_origin_block: None,
            quorums: Quorums {
                write_quorum: 2,
                allow_single_replica: false,
                change: None,
            },
            copies: 3,
        }
    }

    pub(super) fn grant(&mut self) -> Generation {
        self.generation = self.generation.next().unwrap();
        self.generation
    }

    pub(super) fn answer(&mut self, generation: Generation, ask: &MetaQuery) -> MetaQueryResult {
        if let MetaQuery::Amend(amendment) = ask
            && generation == self.generation
        {
            self.amend(amendment);
        }
        match ask {
            MetaQuery::GetConfigs | MetaQuery::Amend(_) => MetaQueryResult::Configs {
                generation: self.generation,
                groups: self.configs.clone(),
            },
            MetaQuery::Change(_) if generation != self.generation => MetaQueryResult::Superseded(self.generation),
            MetaQuery::Change(changes) => {
                MetaQueryResult::Changed(changes.iter().map(|change| self.change(change)).collect())
            }
        }
    }

    fn amend(&mut self, amendment: &Amendment) {
        let views = &mut self.lineage.views;
        match amendment {
            Amendment::EndAttempt(number) if *number == views.last_number => views.last_number.0 += 1,
            Amendment::CloseSpans(revision) if *revision == views.table.revision() => {
                views.table = views.table.close_spans().unwrap()
            }
            Amendment::EndOrigin(epochs) if self.configs.iter().map(|config| &config.epoch).eq(epochs) => {
                self.lineage.origin_size = None
            }
            Amendment::ConfirmQuorum(_) => self
                .lineage
                .policy
                .iter_mut()
                .for_each(|it| it.needs_confirmation = false),
            _ => {}
        }
    }

    fn change(&mut self, change: &ConfigChange) -> ChangeOutcome {
        let now = &mut self.configs[usize::from(change.group.0)];
        let sorted = |devices: &[DeviceId]| {
            let mut devices = devices.to_vec();
            devices.sort_unstable();
            devices
        };
        let in_sync = sorted(&change.in_sync);
        let joining = sorted(&change.joining);
        if now.epoch != change.epoch {
            let repeated =
                change.epoch.0 + 1 == now.epoch.0 && sorted(&now.in_sync) == in_sync && now.joining == joining;
            return match repeated {
                true => ChangeOutcome::Committed(now.clone()),
                false => ChangeOutcome::Refused {
                    config: now.clone(),
                    reason: "another epoch".to_string(),
                },
            };
        }
        let least = self.quorums.in_sync_min();
        assert!(in_sync.len() >= least, "never fewer than {least}: {change:?}");
        let was_member = |device: &DeviceId| now.in_sync.contains(device) || now.joining.contains(device);
        assert!(in_sync.iter().all(was_member), "only members get in sync: {change:?}");
        let mut stale = now.stale.clone();
        stale.extend(now.in_sync.iter().chain(&now.joining).copied());
        stale.retain(|device| !in_sync.contains(device) && !joining.contains(device));
        stale.sort_unstable();
        stale.dedup();
        let has_surplus = in_sync.len() > usize::from(self.copies);
        let is_open = |moving: &Move| in_sync.contains(&moving.from) && (has_surplus || !in_sync.contains(&moving.to));
        let moving = now.moving.filter(is_open);
        *now = GroupConfig {
            proof: None,
            origin: Default::default(),
            epoch: Epoch(now.epoch.0 + 1),
            in_sync,
            joining,
            stale,
            rescue: Vec::new(),
            moving,
        };
        ChangeOutcome::Committed(now.clone())
    }
}
