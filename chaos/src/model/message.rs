//! Messages of the replication model, and its network, which loses, duplicates and reorders them.

use std::hash::Hasher;

use super::fingerprint::Fingerprint;
use super::state::{BLOCKS, Cell, DEVICES, Set, Version};

/// Maximum number of messages in the network.
const ROOM: usize = 48;

/// A message in the replication model. `holder` is the generation of the holder that sent the request, or that a
/// response is addressed to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Message {
    /// A seal, which asks a device to adopt the holder's generation and to report its blocks (rules 3, 6 and 9).
    Seal {
        /// The sending holder.
        holder: u8,
        /// The receiving device.
        device: u8,
    },
    /// The response to `Seal`: the generation is durable.
    Sealed {
        /// The holder that has sent the request.
        holder: u8,
        /// The responding device.
        device: u8,
        /// The device's state of each block.
        cells: [Cell; BLOCKS],
    },
    /// Asks a joining device to adopt the holder's generation, to create a replica, and to report its blocks (rule 21).
    Join {
        /// The sending holder.
        holder: u8,
        /// The receiving device.
        device: u8,
        /// The epoch of the configuration in which the device joins.
        epoch: u8,
    },
    /// The response to `Join`: the device has the generation and a replica.
    Joined {
        /// The holder that has sent the request.
        holder: u8,
        /// The responding device.
        device: u8,
        /// The device's state of each block.
        cells: [Cell; BLOCKS],
    },
    /// A guest's write or discard (rule 12).
    Write {
        /// The sending holder.
        holder: u8,
        /// The receiving device.
        device: u8,
        /// The block that is written.
        block: u8,
        /// The new state of the block.
        cell: Cell,
    },
    /// A repair copy, which the device applies only if it is newer than the stored block (rule 9).
    Repair {
        /// The sending holder.
        holder: u8,
        /// The receiving device.
        device: u8,
        /// The block that is copied.
        block: u8,
        /// The copied state of the block.
        cell: Cell,
    },
    /// A resync copy for a joining member (rule 21). The device applies it if the stored block is from an earlier
    /// generation than the holder's, or is older than the copy.
    Resync {
        /// The sending holder.
        holder: u8,
        /// The receiving device.
        device: u8,
        /// The block that is copied.
        block: u8,
        /// The copied state of the block.
        cell: Cell,
    },
    /// The response to a write or a copy.
    Durable {
        /// The holder that has sent the request.
        holder: u8,
        /// The responding device.
        device: u8,
        /// The block that was written.
        block: u8,
        /// The state of the block that is now durable on the device.
        cell: Cell,
    },
    /// Asks a device to drop its tombstones up to a version (rule 24). It has no response.
    Drop {
        /// The sending holder.
        holder: u8,
        /// The receiving device.
        device: u8,
        /// The new floor: the version up to which tombstones are dropped.
        floor: Version,
        /// The epoch of the configuration whose members all have everything up to the floor.
        epoch: u8,
    },
    /// A proposal to the metadata servers to change the members (rule 18).
    Change {
        /// The proposing holder.
        holder: u8,
        /// Number of earlier proposals of this holder.
        number: u8,
        /// The epoch of the configuration that the proposal replaces.
        epoch: u8,
        /// The proposed in-sync members (`I′`).
        insync: Set,
        /// The proposed joining members (`J′`).
        joining: Set,
    },
}

/// The endpoint of a message that is not the holder: a device or the metadata servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// A request to a device.
    To(u8),
    /// An answer of a device.
    From(u8),
    /// A proposal to meta.
    Meta,
}

impl Message {
    /// Returns the generation of the holder that sends or receives the message.
    pub fn holder(self) -> u8 {
        match self {
            Message::Seal { holder, .. }
            | Message::Sealed { holder, .. }
            | Message::Join { holder, .. }
            | Message::Joined { holder, .. }
            | Message::Write { holder, .. }
            | Message::Repair { holder, .. }
            | Message::Resync { holder, .. }
            | Message::Durable { holder, .. }
            | Message::Drop { holder, .. }
            | Message::Change { holder, .. } => holder,
        }
    }

    /// Returns the end of the message that is not the holder.
    pub fn end(self) -> End {
        match self {
            Message::Seal { device, .. }
            | Message::Join { device, .. }
            | Message::Write { device, .. }
            | Message::Repair { device, .. }
            | Message::Resync { device, .. }
            | Message::Drop { device, .. } => End::To(device),
            Message::Sealed { device, .. } | Message::Joined { device, .. } | Message::Durable { device, .. } => {
                End::From(device)
            }
            Message::Change { .. } => End::Meta,
        }
    }

    /// Adds the message to the hash of its device or, if it has none, to the common hash.
    pub(super) fn hash_into(self, common: &mut Fingerprint, own: &mut [Fingerprint; DEVICES]) {
        match self.end() {
            End::To(device) | End::From(device) => {
                // The network is sorted, so the messages of each device are hashed in a fixed order.
                own[device as usize].write_u64(self.word());
            }
            End::Meta => {
                let Message::Change {
                    holder,
                    number,
                    epoch,
                    insync,
                    joining,
                } = self
                else {
                    unreachable!("only proposals go to meta");
                };
                let words = u64::from(u32::from_le_bytes([holder, number, epoch, 0xcc]));
                common.write_u64(words);
                for (device, hash) in own.iter_mut().enumerate() {
                    let device = device as u8;
                    let bits = u64::from(insync.has(device)) << 1 | u64::from(joining.has(device));
                    hash.write_u64(words << 2 | bits);
                }
            }
        }
    }

    /// Encodes the message, without its device, as one number.
    fn word(self) -> u64 {
        let at = |kind: u8, holder: u8, block: u8, cell: Cell| [kind, holder, block, cell.bits(), 0];
        let all = |kind: u8, holder: u8, cells: [Cell; BLOCKS]| [kind, holder, cells[0].bits(), cells[1].bits(), 1];
        let bytes = match self {
            Message::Seal { holder, .. } => [1, holder, 0, 0, 0],
            Message::Sealed { holder, cells, .. } => all(2, holder, cells),
            Message::Join { holder, epoch, .. } => [3, holder, epoch, 0, 0],
            Message::Joined { holder, cells, .. } => all(4, holder, cells),
            Message::Write {
                holder, block, cell, ..
            } => at(5, holder, block, cell),
            Message::Repair {
                holder, block, cell, ..
            } => at(6, holder, block, cell),
            Message::Resync {
                holder, block, cell, ..
            } => at(7, holder, block, cell),
            Message::Durable {
                holder, block, cell, ..
            } => at(8, holder, block, cell),
            Message::Drop {
                holder, floor, epoch, ..
            } => at(9, holder, epoch, Cell::data(floor)),
            Message::Change { .. } => unreachable!("a proposal is about several devices"),
        };
        bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte))
    }
}

/// The modelled network: a set of messages. A sent message stays in the set and may be delivered at any time, in any
/// order, repeatedly, or never. Loss, duplication, delay and reordering therefore need no transitions of their own.
#[derive(Clone, Debug)]
pub struct Net {
    len: u8,
    crowded: bool,
    messages: [Message; ROOM],
}

impl Net {
    /// Creates an empty network.
    pub fn new() -> Net {
        Net {
            len: 0,
            crowded: false,
            messages: [Message::Seal { holder: 0, device: 0 }; ROOM],
        }
    }

    /// Creates a network with `messages`, which must be sorted.
    pub fn of(messages: &[Message]) -> Net {
        let mut net = Net::new();
        net.messages[..messages.len()].copy_from_slice(messages);
        net.len = messages.len() as u8;
        net
    }

    /// Iterates over the messages, in sorted order.
    pub fn iter(&self) -> impl Iterator<Item = Message> + '_ {
        self.as_slice().iter().copied()
    }

    /// Returns the messages, in sorted order.
    pub fn as_slice(&self) -> &[Message] {
        &self.messages[..self.len as usize]
    }

    /// Whether the network has room for `more` further messages.
    pub fn has_room(&self, more: usize) -> bool {
        self.len as usize + more <= ROOM
    }

    /// Whether a message was dropped for lack of room. The protocol tolerates that, but the search is then incomplete.
    pub fn is_crowded(&self) -> bool {
        self.crowded
    }

    /// Adds a message, unless the network has it already. If the network is full, the message is lost.
    pub fn send(&mut self, message: Message) {
        let len = self.len as usize;
        if let Err(place) = self.as_slice().binary_search(&message) {
            if len == ROOM {
                self.crowded = true;
                return;
            }
            self.messages.copy_within(place..len, place + 1);
            self.messages[place] = message;
            self.len += 1;
        }
    }

    /// Removes `message` from the network.
    pub fn remove(&mut self, message: Message) {
        if let Ok(place) = self.as_slice().binary_search(&message) {
            self.messages.copy_within(place + 1..self.len as usize, place);
            self.len -= 1;
        }
    }

    /// Removes the messages that `keep` rejects.
    pub fn retain(&mut self, keep: impl Fn(Message) -> bool) {
        let mut kept = 0;
        for place in 0..self.len as usize {
            if keep(self.messages[place]) {
                self.messages[kept] = self.messages[place];
                kept += 1;
            }
        }
        self.len = kept as u8;
    }
}

impl Default for Net {
    fn default() -> Net {
        Net::new()
    }
}

impl PartialEq for Net {
    fn eq(&self, other: &Net) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Net {}
