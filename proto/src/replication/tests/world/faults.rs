//! What goes wrong in a run, and how all of it ends.

use super::*;
use crate::replication::Renewal;

impl World {
    fn any_range(&mut self) -> BlockRange {
        let chunk = ChunkIndex(self.random.below(3) as u32);
        let start = self.random.below(5) as u32;
        BlockRange::new(chunk, start, 1 + self.random.below(3) as u32).unwrap()
    }

    /// One step of a run under faults.
    pub(in crate::replication::tests) fn fault_step(&mut self) {
        let faults = self.faults;
        if faults.snapshots && self.random.one_in(6) {
            self.snapshot_step();
        }
        let h = self.random.below(self.holders.len() as u64) as usize;
        let d = self.random.below(self.devices.len() as u64) as usize;
        match self.random.below(200) {
            0..120 => {
                self.deliver_any();
            }
            120..165 => {
                // The last two holders have guests; older ones are zombies that went quiet.
                let h = self.holders.len() - 1 - usize::from(self.holders.len() > 1 && self.random.one_in(4));
                let range = self.any_range();
                let write = !self.random.one_in(3);
                self.submit(h, range, write);
            }
            165..180 => self.connect(h, d),
            180..184 => {
                let span = Duration::from_millis(1 + self.random.below(400));
                self.pass(span);
            }
            184..187 if faults.disconnects => self.disconnect(h, d),
            187 if faults.crashes && self.random.one_in(2) => self.crash(d),
            188..190 => self.restart(d),
            190 if faults.takeovers && (faults.rushed || self.random.one_in(4)) => {
                self.attach();
            }
            191 if !self.strays.is_empty() => {
                let i = self.random.below(self.strays.len() as u64) as usize;
                let (d, message) = self.strays.swap_remove(i);
                let message = match message {
                    Message::Fetch(fetch) => self.read_for(d, &fetch).map(Message::Copy),
                    message => Ok(message),
                };
                if let Ok(message) = message
                    && self.devices[d].alive
                {
                    let _lost = self.devices[d].handle(self.now, &message);
                }
            }
            191 if !self.ghosts.is_empty() => {
                let i = self.random.below(self.ghosts.len() as u64) as usize;
                let (generation, ask) = self.ghosts.swap_remove(i);
                self.meta.answer(generation, &ask);
            }
            199 if faults.fetch && faults.disconnects && d != 0 => {
                let from = d;
                let to = self.random.below(self.devices.len() as u64) as usize;
                if !self.cut.remove(&(from, to)) {
                    self.cut.insert((from, to));
                }
            }
            194 if faults.meta => self.meta.down = !self.meta.down,
            195..197 => self.pass(Duration::from_millis(300)),
            192 if faults.full => self.devices[d].full = !self.devices[d].full,
            193 if faults.damage => self.damage(),
            194 if faults.damage => self.tell_damage(h, 0),
            _ => self.pass(Duration::from_micros(100)),
        }
    }

    /// Lets a crashing device tear a write that it is about to store, or lets device 0 corrupt the last one.
    pub(super) fn tear_last_batch(&mut self, d: usize) {
        if self.faults.damage && d == 0 && self.random.one_in(2) {
            return self.devices[d].corrupt_last_write();
        }
        let sent = self
            .holders
            .iter()
            .filter_map(|holder| holder.links[d].to_device.front());
        for (_, message) in sent {
            if let Message::Write(write) = message
                && write.holder.generation == self.devices[d].seal
            {
                self.devices[d].doubt(write);
            }
        }
    }

    /// Damages a block of device 0: the others never lose anything.
    fn damage(&mut self) {
        let data = self.devices[0].blocks.iter();
        let data = data.filter(|(_, held)| matches!(held.state.content, Content::Data(_)));
        let keys: Vec<_> = data.map(|(key, _)| *key).collect();
        if keys.is_empty() {
            return;
        }
        let key = keys[self.random.below(keys.len() as u64) as usize];
        let was = &self.devices[0].blocks[&key];
        let held = Held {
            state: BlockState {
                content: Content::Damaged,
                version: was.state.version,
            },
            bytes: was.bytes.clone(),
        };
        self.devices[0].blocks.insert(key, held);
    }

    /// Lets a device say what it can't read; it arrives after what is on its way.
    pub(in crate::replication::tests) fn tell_damage(&mut self, h: usize, d: usize) {
        let volume = VOLUME;
        let generation = self.holders[h].generation;
        let holder = Attachment { volume, generation };
        if !self.holders[h].links[d].up || self.devices[d].seal != generation {
            return;
        }
        for group in (0..GROUPS).map(GroupIndex) {
            let runs = self.devices[d].damage(group);
            if !runs.is_empty() {
                let told = Message::Damaged(Damaged { holder, group, runs });
                self.holders[h].links[d]
                    .to_holder
                    .push_back((RequestId(0), told, false));
            }
        }
    }

    /// Damages one block of a device.
    pub(in crate::replication::tests) fn rot(&mut self, d: usize, block: u32) {
        let key = (ChunkIndex(0), Layer(0), block);
        let held = self.devices[d].blocks.get_mut(&key).expect("it was written");
        held.state.content = Content::Damaged;
    }

    /// A block that was damaged can be read again.
    pub(in crate::replication::tests) fn mend(&mut self, d: usize, block: u32) {
        let range = BlockRange::new(ChunkIndex(0), block, 1).unwrap();
        let held = self.devices[d].blocks.get_mut(&(range.chunk(), Layer(0), block));
        let held = held.expect("it was written");
        let checksum = crate::checksum::block_checksum(VOLUME, range.volume_block(0), &held.bytes);
        held.state.content = Content::Data(checksum);
    }

    /// Ends all faults and lets the last holder come to rest. Everything it was asked must end, even if one device
    /// stays full, and when that has room too all of its members must become complete.
    pub(in crate::replication::tests) fn heal(&mut self) {
        (self.meta.down, self.faults.meta) = (false, false);
        self.cut.clear();
        let full = self
            .faults
            .full
            .then(|| self.random.below(self.devices.len() as u64) as usize);
        for d in 0..self.devices.len() {
            self.devices[d].full = full == Some(d);
            self.restart(d);
        }
        if let Some(full) = full {
            self.come_to_rest(|_| true);
            self.devices[full].full = false;
        }
        self.come_to_rest(|world| world.is_complete(world.holders.len() - 1));
    }

    /// Lets things go on until the holder has sent such a message to each of these devices, and takes these messages
    /// off their ways.
    pub(in crate::replication::tests) fn catch<const N: usize>(
        &mut self,
        h: usize,
        devices: [usize; N],
        is_it: impl Fn(&Message) -> bool,
    ) -> [Message; N] {
        let mut caught = [const { None }; N];
        for _ in 0..10_000 {
            for (caught, d) in caught.iter_mut().zip(devices).filter(|(caught, _)| caught.is_none()) {
                let sent = &mut self.holders[h].links[d].to_device;
                let at = sent.iter().position(|(_, message)| is_it(message));
                *caught = at.and_then(|at| sent.remove(at));
            }
            if caught.iter().all(Option::is_some) {
                break;
            }
            if !self.deliver_any() {
                self.pass(Duration::from_millis(20));
            }
        }
        caught.map(|caught| caught.expect("no such message was sent").1)
    }

    fn needs_renewal(&self, h: usize) -> bool {
        self.holders[h].coordinator.renewal() >= Some(Renewal::MembersReturned)
    }

    /// Lets another attachment follow the last one, if that one can't go on.
    pub(in crate::replication::tests) fn renew_if_required(&mut self) {
        let last = self.holders.len() - 1;
        if self.needs_renewal(last) {
            self.abandon(last);
            self.attach();
        }
    }

    /// Lets all operations end, and more come right.
    fn come_to_rest(&mut self, is_right: impl Fn(&World) -> bool) {
        for round in 0..2_000 {
            self.renew_if_required();
            let last = self.holders.len() - 1;
            for d in 0..self.devices.len() {
                // Superseded holders too: whatever they were asked must end.
                (0..=last).for_each(|h| self.connect(h, d));
            }
            while self.deliver_any() {}
            if round > 0 {
                (0..self.devices.len()).for_each(|d| self.tell_damage(last, d));
                while self.deliver_any() {}
            }
            let is_done = |h| self.is_idle(h) || (h < last && self.needs_renewal(h));
            if round > 0 && is_right(self) && (0..=last).all(is_done) {
                return;
            }
            assert!(round < 1_999, "no rest at {last}: {}", self.describe(last));
            self.pass(Duration::from_millis(100));
        }
    }
}
