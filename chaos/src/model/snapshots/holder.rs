//! The holder in the snapshot model, its connections, and the handling of its messages by the devices.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::device::{BLOCKS, Page, Stamp};
use super::promises::Allowed;
use super::rules::Rule;
use super::table::{GENERATION, HOLE, Layer, ORIGIN, Table, Version};
use super::world::{DEVICES, QUORUM, Role, World};

#[derive(Clone)]
pub(super) struct Message {
    stamp: Stamp,
    view: Layer,
    /// The blocks that the message changes. A copy of several holes is production's `CopyHole`.
    blocks: Vec<usize>,
    body: Body,
}

#[derive(Clone)]
enum Body {
    Views(Table, Version),
    Write(Version),
    Copy {
        page: Page,
        is_resync: bool,
    },
    Fetch {
        source: usize,
        is_resync: bool,
    },
    /// A request to list the blocks of one view, which is one page of a comparison with a complete member.
    Collect,
}

#[derive(Default)]
pub(super) struct Member {
    pub(super) is_connected: bool,
    /// The messages that the holder has sent, and the device has not read yet.
    pub(super) sent: VecDeque<Message>,
    /// The copies that the device has fetched, and not written yet.
    pub(super) fetched: VecDeque<Message>,
    /// The member's dirty map: the blocks that it is known to lack, as pairs of view and block.
    lacks: BTreeSet<(Layer, usize)>,
    /// The next view to compare while the member joins, or `None` if no comparison is running.
    cursor: Option<Layer>,
    /// Whether the member has reported that its oldest view has no unwritten block, so that it no longer needs the
    /// clone's origin.
    pub(super) is_flat: bool,
}

impl Member {
    /// Iterates over the blocks that the member lacks, or that are in flight to it.
    fn missing(&self) -> impl Iterator<Item = (Layer, usize)> + '_ {
        let open = self.sent.iter().chain(&self.fetched);
        let open = open.flat_map(|message| message.blocks.iter().map(|block| (message.view, *block)));
        open.chain(self.lacks.iter().copied())
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_connected && self.cursor.is_none() && self.missing().next().is_none()
    }
}

/// A snapshot attempt that is not yet known to be committed.
#[derive(Clone)]
pub(super) struct Attempt {
    pub(super) generation: u32,
    pub(super) number: Layer,
    pub(super) cut: Version,
    pub(super) is_ready: bool,
    /// For the checker: the versions that a read could have returned at the cut.
    pub(super) allowed: Allowed,
}

#[derive(Default)]
pub(super) struct Holder {
    pub(super) stamp: Stamp,
    /// The newest view table that the holder has received from meta.
    pub(super) known: Table,
    /// The view table that the holder uses: `known`, with the view of `attempt` added.
    pub(super) table: Table,
    pub(super) attempt: Option<Attempt>,
    pub(super) members: [Member; DEVICES],
    written: Version,
    /// For each block, the unacknowledged write and the devices that have it.
    pub(super) writes: BTreeMap<usize, (Version, BTreeSet<usize>)>,
    /// The holder's record of lost blocks, by view and block: true if the block is lost in that view, false if it was
    /// written there.
    pub(super) lost: BTreeMap<(Layer, usize), bool>,
    /// Whether the holder has proposed to close spans (to assign the layers of a deleted branch to a view, V15), and
    /// does not know the outcome yet.
    pub(super) closes_spans: bool,
}

impl Holder {
    fn send(&mut self, device: usize, view: Layer, blocks: Vec<usize>, body: Body) {
        let member = &mut self.members[device];
        let stamp = self.stamp;
        match member.is_connected {
            true => member.sent.push_back(Message {
                stamp,
                view,
                blocks,
                body,
            }),
            false => member.lacks.extend(blocks.into_iter().map(|block| (view, block))),
        }
    }

    fn send_write(&mut self, device: usize, block: usize, version: Version) {
        let line = self.table.path(self.table.head());
        let view = line.filter(|view| version <= self.table.views[view].cut).last();
        let view = view.expect("the head has no cut");
        self.members[device].lacks.remove(&(view, block));
        self.send(device, view, vec![block], Body::Write(version));
    }

    fn note_lack(&mut self, device: usize, message: &Message) {
        let is_of_flatten = matches!(
            message.body,
            Body::Copy {
                page: [ORIGIN, ORIGIN],
                is_resync: false
            }
        );
        if let Some(view) = self.table.owner(message.view).filter(|_| !is_of_flatten) {
            self.members[device]
                .lacks
                .extend(message.blocks.iter().map(|block| (view, *block)));
        }
    }

    fn next_version(&mut self) -> Version {
        self.written += 1;
        self.stamp.0 * GENERATION + self.written
    }
}

impl World {
    /// Whether the holder may read a block of a view from this member (V12).
    pub(super) fn holds(&self, device: usize, view: Layer, block: usize) -> bool {
        let member = &self.holder.members[device];
        let table = &self.holder.table;
        let depth = if self.has(Rule::Path) { usize::MAX } else { 1 };
        let is_on_path = |layer| table.path(view).take(depth).any(|on| Some(on) == table.owner(layer));
        self.roles[device] == Role::InSync
            && member.is_connected
            && !member
                .missing()
                .any(|(layer, lacked)| lacked == block && is_on_path(layer))
    }

    /// Whether `device` is connected, and has the holder's current view table.
    pub(super) fn has_viewed(&self, device: usize) -> bool {
        self.holder.members[device].is_connected && self.devices[device].stamp == self.holder.stamp
    }

    fn source(&self, view: Layer) -> Option<usize> {
        let holds_all = |source| (0..BLOCKS).all(|block| self.holds(source, view, block));
        (0..DEVICES).find(|source| holds_all(*source) && self.has_viewed(*source))
    }

    pub(super) fn write(&mut self, block: usize) {
        if self.holder.writes.contains_key(&block) {
            return;
        }
        let version = self.holder.next_version();
        self.holder.writes.insert(block, (version, BTreeSet::new()));
        self.holder.lost.insert((self.holder.table.head(), block), false);
        self.watch.head[block].push(version);
        for device in self.members() {
            self.holder.send_write(device, block, version);
        }
    }

    pub(super) fn close(&mut self) {
        if self.holder.attempt.is_some() {
            return;
        }
        self.last_number = 1 + if self.has(Rule::Numbers) {
            self.last_number
        } else {
            self.table.head()
        };
        self.holder.attempt = Some(Attempt {
            generation: self.generation,
            number: self.last_number,
            cut: self.holder.next_version(),
            is_ready: false,
            allowed: self.watch.head.clone(),
        });
        self.change_table();
        if self.has(Rule::TableFirst) {
            self.tell();
        }
    }

    pub(super) fn ready(&mut self) {
        let waits = self.has(Rule::WritesEnd);
        let holder = &mut self.holder;
        if let Some(attempt) = &mut holder.attempt
            && !attempt.is_ready
            && !(waits && holder.writes.values().any(|(version, _)| *version <= attempt.cut))
        {
            attempt.is_ready = true;
            self.proposals.push_back(attempt.clone());
        }
    }

    pub(super) fn give_up(&mut self) {
        let Some(attempt) = self.holder.attempt.take() else {
            return;
        };
        if attempt.is_ready && self.has(Rule::NewNumber) {
            self.last_number += 1;
            if self.has(Rule::NewTable) {
                self.holder.known = self.table.clone();
            }
        }
        self.change_table();
        self.tell();
    }

    pub(super) fn refresh(&mut self) {
        self.holder.closes_spans = self.spans_proposed.is_some();
        if self.holder.known != self.table {
            self.holder.known = self.table.clone();
            self.holder.attempt.take_if(|attempt| self.table.has(attempt.number));
            self.change_table();
            self.tell();
        }
    }

    /// Rebuilds the holder's view table from meta's table and the pending snapshot attempt, and gives it a new stamp.
    /// The dirty maps and lost blocks of a deleted view pass to the view that inherits its layers.
    pub(super) fn change_table(&mut self) {
        let [inherits, restarts, renews] = [Rule::Heir, Rule::Pages, Rule::Lost].map(|rule| self.has(rule));
        let holder = &mut self.holder;
        let mut table = holder.known.clone();
        if let Some(attempt) = &holder.attempt {
            table.open(attempt.cut, table.head(), attempt.number);
        }
        let is_merge = holder.table.views.keys().any(|view| !table.has(*view));
        for member in &mut holder.members {
            let lacks = member.lacks.iter().filter(|(view, _)| inherits || table.has(*view));
            member.lacks = lacks
                .filter_map(|(view, block)| Some((table.owner(*view)?, *block)))
                .collect();
            member.cursor = member.cursor.map(|next| if is_merge && restarts { 0 } else { next });
        }
        for ((view, block), is_lost) in std::mem::take(&mut holder.lost) {
            if let Some(heir) = table.owner(view) {
                let merged = holder.lost.entry((heir, block)).or_default();
                *merged = is_lost || (*merged && !renews);
            }
        }
        holder.table = table;
        holder.stamp.1 += 1;
    }

    pub(super) fn tell(&mut self) {
        (0..DEVICES).for_each(|device| self.tell_one(device));
    }

    fn tell_one(&mut self, device: usize) {
        let table = self.holder.table.clone();
        let lacked = self.holder.members[device]
            .missing()
            .filter_map(|(layer, _)| table.owner(layer));
        let bound = lacked.map(|view| table.views[&view].cut).min().unwrap_or(Version::MAX);
        let whole = table
            .views
            .values()
            .map(|view| view.cut)
            .filter(|cut| *cut < bound)
            .max();
        let whole = whole.filter(|_| self.roles[device] == Role::InSync).unwrap_or(HOLE);
        self.holder.send(device, 0, Vec::new(), Body::Views(table, whole));
    }

    pub(super) fn cut(&mut self, device: usize) {
        let member = &mut self.holder.members[device];
        member.is_connected = false;
        let sent = std::mem::take(&mut member.sent);
        let fetched = std::mem::take(&mut member.fetched);
        sent.iter()
            .chain(&fetched)
            .for_each(|message| self.holder.note_lack(device, message));
        self.late[device].extend(sent);
    }

    /// Connects the holder to `device`. A device that is not a member becomes a joining member.
    pub(super) fn connect(&mut self, device: usize) {
        if self.roles[device] == Role::Out {
            if self.holder.closes_spans && self.has(Rule::NoJoin) {
                return;
            }
            self.set_role(device, Role::Joining);
            self.holder.members[device] = Member {
                cursor: Some(0),
                ..Member::default()
            };
        }
        if !std::mem::replace(&mut self.holder.members[device].is_connected, true) {
            self.devices[device].seal = self.generation;
            self.tell_one(device);
            for (block, (version, _)) in self.holder.writes.clone() {
                self.holder.send_write(device, block, version);
            }
        }
    }

    pub(super) fn list(&mut self, device: usize) {
        if let Some(view) = self.next_to_list(device) {
            self.holder.send(device, view, Vec::new(), Body::Collect);
        }
    }

    fn next_to_list(&mut self, device: usize) -> Option<Layer> {
        let cursor = &mut self.holder.members[device].cursor;
        *cursor = self
            .holder
            .table
            .views
            .range((*cursor)?..)
            .next()
            .map(|(view, _)| *view);
        *cursor
    }

    fn compare(&mut self, device: usize, view: Layer) {
        if self.has_viewed(device)
            && self.next_to_list(device) == Some(view)
            && let Some(source) = self.source(view)
        {
            let has = self.devices[device].born(view);
            let wanted = self.devices[source].born(view);
            let member = &mut self.holder.members[device];
            member.lacks.extend(
                (0..BLOCKS)
                    .filter(|at| has[*at] != wanted[*at])
                    .map(|block| (view, block)),
            );
            member.cursor = Some(view + 1);
            self.next_to_list(device);
        }
    }

    /// Copies to `device` the blocks that it lacks in the oldest view in which it lacks any. With `is_fetch`, the
    /// device fetches them from another member instead of getting them from the holder.
    pub(super) fn copy(&mut self, device: usize, is_fetch: bool) -> Option<()> {
        let (view, _) = *self.holder.members[device].lacks.first()?;
        let lacks = |block: &usize| self.holder.members[device].lacks.contains(&(view, *block));
        let first = (0..BLOCKS).find(lacks)?;
        let source = (0..DEVICES).find(|at| self.holds(*at, view, first) && (is_fetch || self.has_viewed(*at)))?;
        let blocks: Vec<usize> = (0..BLOCKS)
            .filter(|block| lacks(block) && self.holds(source, view, *block))
            .collect();
        self.holder.members[device]
            .lacks
            .retain(|(of, block)| *of != view || !blocks.contains(block));
        let is_resync = self.roles[device] == Role::Joining;
        let body = match is_fetch {
            true => Body::Fetch { source, is_resync },
            false => Body::Copy {
                page: self.devices[source].born(view),
                is_resync,
            },
        };
        self.holder.send(device, view, blocks, body);
        Some(())
    }

    /// Flattens the clone by copying the origin's blocks to the connected members. Members that miss the copy are not
    /// recorded in a dirty map.
    pub(super) fn flatten(&mut self) {
        for device in 0..DEVICES {
            if self.holder.members[device].is_connected {
                let body = Body::Copy {
                    page: [ORIGIN; BLOCKS],
                    is_resync: false,
                };
                self.holder
                    .send(device, self.holder.table.root(), (0..BLOCKS).collect(), body);
            }
        }
    }

    /// Lets `device` handle `message`, and the holder process the response.
    pub(super) fn deliver(&mut self, device: usize, message: Message) {
        if !self.apply(device, &message) {
            return self.holder.note_lack(device, &message);
        }
        match message.body {
            Body::Write(version) => self.written(device, message.blocks[0], version),
            Body::Collect => self.compare(device, message.view),
            Body::Fetch { source, is_resync } => {
                let source = &self.devices[source];
                if !source.table.has(message.view) || (source.stamp != message.stamp && self.has(Rule::Fetches)) {
                    return self.holder.note_lack(device, &message);
                }
                let body = Body::Copy {
                    page: source.born(message.view),
                    is_resync,
                };
                self.holder.members[device]
                    .fetched
                    .push_back(Message { body, ..message });
            }
            Body::Views(..) | Body::Copy { .. } => {}
        }
    }

    fn written(&mut self, device: usize, block: usize, version: Version) {
        if let Some((_, have)) = self.holder.writes.get_mut(&block).filter(|(open, _)| *open == version) {
            have.insert(device);
            if have
                .iter()
                .filter(|device| self.roles[**device] == Role::InSync)
                .count()
                >= QUORUM
            {
                self.holder.writes.remove(&block);
                self.watch.head[block] = vec![version];
            }
        }
    }

    /// Lets `device` handle `message`, without a response to the holder. Returns false if the device refuses the
    /// message.
    pub(super) fn apply(&mut self, device: usize, message: &Message) -> bool {
        let without = self.without;
        let device = &mut self.devices[device];
        let lacks = |rule| without == Some(rule);
        let Message { stamp, view, .. } = *message;
        match &message.body {
            _ if stamp.0 < device.seal => return false,
            Body::Views(..) if stamp < device.stamp && !lacks(Rule::NeverBack) => return false,
            Body::Views(table, whole) => {
                let kept = if lacks(Rule::MarkReplaced) { device.whole } else { HOLE };
                device.set_table(stamp, table.clone(), kept.max(*whole));
            }
            Body::Write(version) if lacks(Rule::TableFirst) && !device.table.has(view) => {
                device.put(device.table.head(), message.blocks[0], *version, false);
            }
            _ if !device.table.has(view) => return false,
            Body::Write(version) => device.put(view, message.blocks[0], *version, false),
            _ if stamp != device.stamp && !lacks(Rule::Copies) => return false,
            Body::Copy { page, is_resync } => {
                for &block in &message.blocks {
                    let undoes_origin = page[block] == HOLE && device.born(view)[block] == ORIGIN;
                    if !undoes_origin || lacks(Rule::OriginStays) {
                        device.put(view, block, page[block], *is_resync);
                    }
                }
            }
            Body::Fetch { .. } | Body::Collect => {}
        }
        true
    }
}
