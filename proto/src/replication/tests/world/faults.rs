//! What goes wrong in a run, and how all of it ends.

use super::*;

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
                let (range, write) = (self.any_range(), !self.random.one_in(3));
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
                let (from, to) = (d, self.random.below(self.devices.len() as u64) as usize);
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
        let value = u64::from_le_bytes(was.bytes[..8].try_into().unwrap());
        self.rotten.insert(((key.0, Layer(0), key.2), was.state.version), value);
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
        let (volume, generation) = (VOLUME, self.holders[h].generation);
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

    /// Ends all faults and lets the last holder come to rest. Everything it was asked must end, even if one device stays full, and
    /// when that has room too all of its members must become complete.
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
        let last = self.holders.len() - 1;
        self.come_to_rest(|world| world.is_complete(last));
    }

    /// Lets all operations end, and more come right.
    fn come_to_rest(&mut self, is_right: impl Fn(&World) -> bool) {
        let last = self.holders.len() - 1;
        for round in 0..2_000 {
            for d in 0..self.devices.len() {
                // Superseded holders too: whatever they were asked must end.
                (0..=last).for_each(|h| self.connect(h, d));
            }
            while self.deliver_any() {}
            if round > 0 {
                (0..self.devices.len()).for_each(|d| self.tell_damage(last, d));
                while self.deliver_any() {}
            }
            if round > 0 && is_right(self) && (0..=last).all(|h| self.is_idle(h)) {
                return;
            }
            assert!(round < 1_999, "no rest at {last}: {}", self.describe(last));
            self.pass(Duration::from_millis(100));
        }
    }
}
