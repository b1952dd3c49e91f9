//! Checks whether the replicas of a host could be rebuilt on the other hosts if it were lost.
//!
//! The check tests conditions that any rebuild must meet, and places no replica. So it raises no false alarm, but can
//! miss a shortage that only the sizes of single groups cause.

use std::collections::BTreeMap;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;
use cairn_proto::ids::DeviceId;
use cairn_proto::units::ByteSize;

use crate::leader::ClusterView;
use crate::leader::heal::HealSettings;
use crate::leader::heal::decide::AvailabilityMap;
use crate::limits::{CLOSED_PERCENT, HEADROOM_GROUPS_MAX, HEADROOM_HOSTS_MAX, HEADROOM_HOSTS_MIN};
use crate::state::model::{Device, DeviceState, Spread};
use crate::state::placement::{PlacementRule, Site};
use crate::state::policy::profiles::Medium;

/// The devices of one medium on one host.
#[derive(Default)]
struct Host<'a> {
    name: &'a str,
    devices: Vec<DeviceSpace<'a>>,
    used_bytes: u64,
}

struct DeviceSpace<'a> {
    id: &'a DeviceId,
    device: &'a Device,
    /// Bytes that the device accepts until it gets no new replicas. 0 if it gets none now.
    free_bytes: u64,
}

/// Bytes that must be rebuilt, and the free bytes of the devices that may take them.
#[derive(Clone, Copy)]
struct Shortage {
    needed_bytes: u64,
    free_bytes: u64,
}

/// Bytes for each failure domain.
type DomainBytes<'a> = BTreeMap<Site<'a>, u64>;

/// The bytes of one host's replicas that have the same placement rule, by the failure domains of their other replicas.
type Demand<'a> = BTreeMap<Vec<Site<'a>>, u64>;

/// Returns a notice for each medium that has a host whose replicas would not fit on the other hosts.
pub(super) fn check(cluster: &ClusterView<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (medium, hosts) in hosts_by_medium(cluster) {
        let mut hosts = Vec::from_iter(hosts.into_values());
        if hosts.len() < HEADROOM_HOSTS_MIN {
            continue;
        }
        hosts.sort_by_key(|host| std::cmp::Reverse(host.used_bytes));
        let examined = &hosts[..hosts.len().min(HEADROOM_HOSTS_MAX)];
        let mut pool = Pool {
            cluster,
            hosts: &hosts,
            free_bytes: sum(hosts.iter().flat_map(|host| &host.devices).map(|it| it.free_bytes)),
            groups_per_host: HEADROOM_GROUPS_MAX / examined.len(),
            supplies: BTreeMap::new(),
        };
        let shortages = examined.iter().filter_map(|host| Some((host, pool.shortage(host)?)));
        let Some((host, worst)) = shortages.max_by_key(|(_, it)| it.needed_bytes - it.free_bytes) else {
            continue;
        };
        let message = format!(
            "if host `{}` is lost, its replicas can't all be rebuilt: {} of them may go only to devices that have room \
             for {} until they are {CLOSED_PERCENT} % full. Add devices or a host, or delete unneeded volumes and \
             snapshots",
            host.name,
            ByteSize(worst.needed_bytes),
            ByteSize(worst.free_bytes)
        );
        let subject = medium.map_or("", Medium::as_str);
        problems.push(Problem::new(ProblemCode::NoRebuildRoom, message).about(subject));
    }
    problems
}

fn sum(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}

fn add<K: Ord>(totals: &mut BTreeMap<K, u64>, key: K, bytes: u64) {
    let total = totals.entry(key).or_default();
    *total = total.saturating_add(bytes);
}

fn hosts_by_medium<'a>(cluster: &ClusterView<'a>) -> BTreeMap<Option<Medium>, BTreeMap<Site<'a>, Host<'a>>> {
    let state = cluster.state;
    let observations = cluster.leader.observations();
    let availability = AvailabilityMap::new(state, observations, cluster.now, &HealSettings::of(state));
    let mut media = BTreeMap::<_, BTreeMap<_, Host<'a>>>::new();
    for (id, device) in state.devices() {
        let is_usable = device.state == DeviceState::Active && !availability.is_lost(id);
        let Some(node) = state.nodes().get(&device.node).filter(|_| is_usable) else {
            continue;
        };
        let used_bytes = device
            .used_bytes
            .saturating_sub(observations.usage.leftover_bytes(state, id));
        let is_open = !state.is_draining(id) && device.weight() > 0 && !device.lost_writes;
        let limit_bytes = if is_open {
            device.capacity_bytes / 100 * CLOSED_PERCENT
        } else {
            0
        };
        let site = Site::of_node(device.node, node).domain(Spread::Host);
        let host = media.entry(device.medium()).or_default().entry(site).or_default();
        host.name = if node.domain.host.is_empty() {
            &node.name
        } else {
            &node.domain.host
        };
        host.used_bytes = host.used_bytes.saturating_add(used_bytes);
        let free_bytes = limit_bytes.saturating_sub(used_bytes);
        host.devices.push(DeviceSpace { id, device, free_bytes });
    }
    media
}

/// The hosts of one medium, during one check.
struct Pool<'a, 'b> {
    cluster: &'b ClusterView<'a>,
    hosts: &'b [Host<'a>],
    free_bytes: u64,
    /// Number of groups that are visited for one host. The others count only towards the host's total.
    groups_per_host: usize,
    /// The free bytes that each placement rule may use, computed on first use.
    supplies: BTreeMap<PlacementRule<'a>, DomainBytes<'a>>,
}

impl<'a> Pool<'a, '_> {
    /// Returns the largest shortage that the loss of `lost` would cause, if any.
    fn shortage(&mut self, lost: &Host<'a>) -> Option<Shortage> {
        let (demands, replicated_bytes) = self.demands(lost);
        let own_free_bytes = sum(lost.devices.iter().map(|it| it.free_bytes));
        let mut candidates = vec![Shortage {
            needed_bytes: replicated_bytes,
            free_bytes: self.free_bytes.saturating_sub(own_free_bytes),
        }];
        for (rule, demand) in demands {
            if !self.supplies.contains_key(&rule) {
                let supply = self.supply(rule, self.hosts);
                self.supplies.insert(rule, supply);
            }
            let own = self.supply(rule, std::slice::from_ref(lost));
            candidates.extend(conditions(&demand, &self.supplies[&rule], &own));
        }
        let shortages = candidates.into_iter().filter(|it| it.needed_bytes > it.free_bytes);
        shortages.max_by_key(|it| it.needed_bytes - it.free_bytes)
    }

    /// Returns the replicas of `lost` by placement rule, and their total bytes. Groups with a single replica don't
    /// count, because they can't be rebuilt in any case. The total is 0 while the size of such a group is unknown.
    fn demands(&self, lost: &Host<'a>) -> (BTreeMap<PlacementRule<'a>, Demand<'a>>, u64) {
        let state = self.cluster.state;
        let mut demands = BTreeMap::<_, Demand<'a>>::new();
        let mut unreplicated_bytes = Some(0_u64);
        let mut has_replicated_group = false;
        let groups_per_device = self.groups_per_host.div_ceil(lost.devices.len());
        for space in &lost.devices {
            for id in state.groups_on(space.id).iter().take(groups_per_device) {
                let group = &state.groups()[id];
                let bytes = self.cluster.leader.observations().usage.known_bytes(state, *id);
                if group.in_sync.len() == 1 {
                    unreplicated_bytes = unreplicated_bytes.zip(bytes).map(|(sum, it)| sum.saturating_add(it));
                    continue;
                }
                has_replicated_group = true;
                // A group that is being repaired or moved is about to have other members.
                if state.unhealthy_groups().contains(id) {
                    continue;
                }
                let rule = PlacementRule::of(state, id.volume);
                let others = group.in_sync.iter().filter(|other| *other != space.id);
                let sites = others.filter_map(|other| Site::of(state, other));
                let mut taken = Vec::from_iter(sites.map(|site| site.domain(rule.spread)));
                taken.sort_unstable();
                taken.dedup();
                add(demands.entry(rule).or_default(), taken, bytes.unwrap_or(0));
            }
        }
        // Without a replicated group, the rest of the used space is only the store's own metadata.
        let known_bytes = unreplicated_bytes.filter(|_| has_replicated_group);
        (demands, known_bytes.map_or(0, |it| lost.used_bytes.saturating_sub(it)))
    }

    /// Returns the free bytes of those devices of `hosts` that `rule` allows.
    fn supply(&self, rule: PlacementRule<'a>, hosts: &[Host<'a>]) -> DomainBytes<'a> {
        let state = self.cluster.state;
        let mut supply = DomainBytes::new();
        for space in hosts.iter().flat_map(|host| &host.devices) {
            if let Ok(site) = rule.admit(state, space.id, space.device) {
                add(&mut supply, site.domain(rule.spread), space.free_bytes);
            }
        }
        supply
    }
}

/// Compares parts of `demand` with the free bytes that they may use: `supply` without the lost host's `own`. The parts
/// are the replicas that must avoid the same failure domains, those that must avoid one given domain, and all.
fn conditions<'a>(demand: &Demand<'a>, supply: &DomainBytes<'a>, own: &DomainBytes<'a>) -> Vec<Shortage> {
    let bytes_in = |bytes: &DomainBytes<'a>, domain: &Site<'a>| bytes.get(domain).copied().unwrap_or(0);
    let free_in = |domain: &Site<'a>| bytes_in(supply, domain).saturating_sub(bytes_in(own, domain));
    let all_free_bytes = sum(supply.values().copied()).saturating_sub(sum(own.values().copied()));
    let outside = |domains: &[Site<'a>], needed_bytes: u64| Shortage {
        needed_bytes,
        free_bytes: all_free_bytes.saturating_sub(sum(domains.iter().map(free_in))),
    };
    let mut conditions = vec![outside(&[], sum(demand.values().copied()))];
    let mut excluded = DomainBytes::new();
    for (taken, bytes) in demand {
        conditions.push(outside(taken, *bytes));
        taken.iter().for_each(|domain| add(&mut excluded, *domain, *bytes));
    }
    conditions.extend(excluded.into_iter().map(|(domain, bytes)| outside(&[domain], bytes)));
    conditions
}
