//! Which request the store gets next, and when. DESIGN.md, "Fairness".
//!
//! Turns decide only among requests that wait here. [`depth`], [`pace`] and [`listings`] keep requests waiting that
//! would otherwise fill the device ahead of a guest.

mod depth;
mod listings;
mod pace;
mod queue;
mod shares;
#[cfg(test)]
mod tests;

use cairn_proto::frame::Class;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::FRAME_BLOCKS_MAX;
use cairn_proto::qos::Share;
use cairn_proto::time::Time;
use depth::Depth;
use listings::Listings;
use pace::Pace;
use queue::{Next, Turns};
use shares::Shares;

use super::limits::{DEPTH_BYTES_PER_REQUEST, GUEST_SHARE, HostLimits, Medium, REPAIR_SHARE, SCRUB_SHARE};

/// Which queue.
pub(super) type QueueKey = (VolumeId, Class);

/// A request that the scheduler can hold.
pub(super) trait Job {
    /// Bytes of data that the store reads or writes for it.
    fn bytes(&self) -> u64;
    /// Whether it waits for a commit.
    fn is_write(&self) -> bool;
    /// Whether it lists what a replica holds.
    fn is_list(&self) -> bool;
}

/// How much one request is, or several together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Size {
    requests: usize,
    pub(super) bytes: u64,
    /// An estimate of the device's time, in blocks.
    pub(super) cost: u64,
}

/// Stands for a request that the store works on. It must come back through [`Scheduler::ended`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Permit {
    pub(super) key: QueueKey,
    pub(super) size: Size,
    since: Time,
    is_write: bool,
    /// Whether it is a list of a comparison.
    is_list: bool,
    /// Whether it counts for the depth. Those of quiet guests don't.
    is_limited: bool,
}

/// The requests that wait for the store, and the account of those that it has.
pub(super) struct Scheduler<T> {
    medium: Medium,
    requests_max: usize,
    bytes_max: u64,
    /// By the number of their class.
    lanes: [Lane<T>; 3],
    /// The virtual time at which the last request started (start-time fair queueing).
    clock: u64,
    waiting: usize,
    in_store: Size,
    writes_in_store: u64,
    depth: Depth,
    pace: Pace,
    listings: Listings,
    shares: Shares,
}

/// One class.
struct Lane<T> {
    class: Class,
    turns: Turns<T>,
    /// Virtual time for each unit of cost.
    stride: u64,
    /// The virtual time at which its last request ends.
    finish: u64,
    /// Its requests in the store that count for the depth.
    limited: Size,
}

impl<T: Job> Scheduler<T> {
    pub(super) fn new(now: Time, limits: &HostLimits) -> Scheduler<T> {
        let medium = limits.medium;
        let lane = |(class, share)| Lane {
            class,
            turns: Turns::new(medium.cost(FRAME_BLOCKS_MAX)),
            stride: GUEST_SHARE / share,
            finish: 0,
            limited: Size::default(),
        };
        Scheduler {
            medium,
            requests_max: limits.store_requests,
            bytes_max: limits.store_bytes,
            lanes: [
                (Class::Guest, GUEST_SHARE),
                (Class::Repair, REPAIR_SHARE),
                (Class::Scrub, SCRUB_SHARE),
            ]
            .map(lane),
            clock: 0,
            waiting: 0,
            in_store: Size::default(),
            writes_in_store: 0,
            depth: Depth::new(now, medium, limits.store_requests),
            pace: Pace::new(medium),
            listings: Listings::default(),
            shares: Shares::default(),
        }
    }

    /// Takes the floor and the weight of a volume from the capability of its holder.
    pub(super) fn set_share(&mut self, now: Time, volume: VolumeId, share: Share) {
        self.shares.set(now, volume, share);
    }

    /// Forgets the shares of all volumes but these.
    pub(super) fn sweep(&mut self, attached: impl Iterator<Item = VolumeId>) {
        if !self.shares.is_empty() {
            let attached = std::collections::BTreeSet::from_iter(attached);
            self.shares.retain(|volume| attached.contains(volume));
            self.lanes[Class::Guest as usize].turns.forget_resting();
        }
    }

    /// The cost of the requests in the store. Writes share their commits, so only their blocks count.
    pub(super) fn work_in_store(&self) -> u64 {
        self.in_store.cost - self.writes_in_store * self.medium.cost(0)
    }

    /// How many requests wait.
    pub(super) fn len(&self) -> usize {
        self.waiting
    }

    /// Whether one of them is like this.
    pub(super) fn any(&self, which: impl Fn(&T) -> bool) -> bool {
        self.lanes.iter().flat_map(|lane| lane.turns.iter()).any(which)
    }

    /// Adds a request of so many blocks.
    pub(super) fn push(&mut self, (volume, class): QueueKey, blocks: u32, item: T) {
        let size = Size {
            requests: 1,
            bytes: item.bytes(),
            cost: self.medium.cost(blocks),
        };
        self.lanes[class as usize].turns.push(volume, size, item);
        self.waiting += 1;
        if !self.shares.is_empty() && class == Class::Guest {
            self.shares.note_waiting(volume);
        }
    }

    /// Takes out all waiting requests that match, of the queues that match.
    pub(super) fn take(&mut self, keys: impl Fn(QueueKey) -> bool, matches: impl Fn(&T) -> bool) -> Vec<T> {
        let mut taken = Vec::new();
        for lane in &mut self.lanes {
            lane.turns
                .take(|volume| keys((volume, lane.class)), &matches, &mut taken);
        }
        self.waiting -= taken.len();
        taken
    }

    /// The request that the store gets now, if any. A queue whose first request is `blocked` is passed over.
    pub(super) fn next(&mut self, now: Time, blocked: impl Fn(&T) -> bool) -> Option<(T, Permit)> {
        if self.waiting == 0 || self.in_store.requests >= self.requests_max || self.in_store.bytes >= self.bytes_max {
            return None;
        }
        self.depth.advance(now, &self.shares);
        if !self.shares.is_empty()
            && let Some(reserved) = self.next_reserved(now, &blocked)
        {
            return Some(reserved);
        }
        let [_, repair, scrub] = &self.lanes;
        if repair.turns.is_empty() && scrub.turns.is_empty() {
            return self.next_of(Class::Guest as usize, now, &blocked);
        }
        let mut order = [0, 1, 2];
        order.sort_unstable_by_key(|at| (self.lanes[*at].finish.max(self.clock), *at));
        order.into_iter().find_map(|at| self.next_of(at, now, &blocked))
    }

    /// A request within its volume's floor. It takes no turn, and passes the depth.
    fn next_reserved(&mut self, now: Time, blocked: &impl Fn(&T) -> bool) -> Option<(T, Permit)> {
        let turns = &mut self.lanes[Class::Guest as usize].turns;
        let volume = self
            .shares
            .due(now, |volume| turns.first(volume).map(|item| !blocked(item)))?;
        let next = turns.next_of(volume)?;
        self.shares.advance(now, volume, next.size.cost, self.medium);
        let permit = Permit {
            is_limited: false,
            ..self.begin(now, Class::Guest, &next)
        };
        Some((next.item, permit))
    }

    fn next_of(&mut self, at: usize, now: Time, blocked: &impl Fn(&T) -> bool) -> Option<(T, Permit)> {
        let lane = &mut self.lanes[at];
        if lane.turns.is_empty() {
            return None;
        }
        let has_room = self.depth.has_room(lane.limited);
        let is_open = match lane.class {
            Class::Guest => true,
            Class::Repair => has_room && self.pace.allows_repair(now, lane.limited),
            Class::Scrub => has_room,
        };
        if !is_open {
            return None;
        }
        let class = lane.class;
        let is_list = |item: &T| class == Class::Repair && item.is_list();
        let pauses = |item: &T| is_list(item) && !self.listings.allow(now);
        let next = lane.turns.next(
            has_room,
            |volume, item| (has_room || !self.depth.is_loud(volume)) && !pauses(item) && !blocked(item),
            // A low weight must not keep a volume degraded for longer.
            |volume, cost| {
                if class == Class::Guest {
                    self.shares.charge(volume, cost)
                } else {
                    cost
                }
            },
        )?;
        self.clock = lane.finish.max(self.clock);
        lane.finish = self.clock + next.size.cost * lane.stride;
        let permit = self.begin(now, class, &next);
        if permit.is_limited {
            self.lanes[at].limited += next.size;
        }
        Some((next.item, permit))
    }

    /// Accounts for a request that the store gets.
    #[inline]
    fn begin(&mut self, now: Time, class: Class, next: &Next<T>) -> Permit {
        let (key, size, is_write) = ((next.volume, class), next.size, next.item.is_write());
        let is_list = class == Class::Repair && next.item.is_list();
        if is_list {
            self.listings.began(now);
        }
        self.waiting -= 1;
        self.in_store += size;
        self.writes_in_store += u64::from(is_write);
        self.pace.began(class, size.cost, is_write);
        let is_limited = self.depth.began(now, key, size.cost, next.backlog);
        Permit {
            key,
            size,
            since: now,
            is_write,
            is_list,
            is_limited,
        }
    }

    /// The store has answered a request.
    pub(super) fn ended(&mut self, now: Time, permit: Permit) {
        let class = permit.key.1;
        self.in_store -= permit.size;
        self.writes_in_store -= u64::from(permit.is_write);
        if permit.is_limited {
            self.lanes[class as usize].limited -= permit.size;
        }
        if permit.is_list {
            self.listings.ended(now);
        }
        if class == Class::Guest {
            self.listings.guest_ended(now);
            self.pace.guest_ended(now, permit.size.cost);
            self.depth.guest_ended(now, &permit);
        }
    }

    /// When [`next`](Self::next) may have a request although nothing else has happened.
    pub(super) fn wake(&self, now: Time) -> Option<Time> {
        let copies_wait = !self.lanes[Class::Repair as usize].turns.is_empty();
        let times = [self.pace.wake(now), self.listings.wake(now)];
        times.into_iter().flatten().min().filter(|_| copies_wait)
    }
}

impl Size {
    /// Whether a depth has room for another request beside these.
    fn is_below(self, depth: usize) -> bool {
        self.requests < depth && self.bytes < depth as u64 * DEPTH_BYTES_PER_REQUEST
    }
}

impl std::ops::AddAssign for Size {
    fn add_assign(&mut self, other: Size) {
        self.requests += other.requests;
        self.bytes += other.bytes;
        self.cost += other.cost;
    }
}

impl std::ops::SubAssign for Size {
    fn sub_assign(&mut self, other: Size) {
        self.requests -= other.requests;
        self.bytes -= other.bytes;
        self.cost -= other.cost;
    }
}
