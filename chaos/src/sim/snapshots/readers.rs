//! Simulated clients that open a snapshot, read every block that it may contain, list its changes, and close it.

use std::collections::BTreeMap;
use std::ops::Range;

use cairn_client::core::api::{DiskKind, VolumeDescription, VolumeHandle};
use cairn_client::volume::api::{OpId, VolumeError, VolumeOp, VolumeReply};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::units::ByteSize;

use super::Users;
use crate::checker::history::Violation;
use crate::initiators::BLOCKS;
use crate::sim::actors::Input;
use crate::sim::actors::client::{ClientRequest, describe_volume};
use crate::sim::process::Process;
use crate::sim::world::World;

/// Handles of readers begin here, far above those of guests.
const FIRST_HANDLE: u32 = 1 << 30;
/// Maximum number of blocks in one read.
const READ_BLOCKS_MAX: u64 = 48;
/// Maximum number of blocks, from the start of the volume, that a list of changes covers.
const LIST_BLOCKS_MAX: u64 = 3 * BLOCKS_PER_CHUNK as u64;
const BYTES: u64 = BLOCK_BYTES as u64;

#[derive(Debug)]
pub(super) struct Reader {
    client: u8,
    pub(super) snapshot: usize,
    /// The blocks of each operation in flight. A request for the list of changed blocks also has the older snapshot to
    /// compare with.
    open: BTreeMap<OpId, (Range<u64>, Option<usize>)>,
    last_op: u64,
}

impl Users {
    pub(in crate::sim) fn is_reader(&self, handle: VolumeHandle) -> bool {
        self.readers.contains_key(&handle)
    }

    pub(in crate::sim) fn client_died(&mut self, client: u8) {
        self.readers.retain(|_, reader| reader.client != client);
    }

    pub(in crate::sim) fn closed(&mut self, handle: VolumeHandle) {
        self.readers.remove(&handle);
    }
}

impl World {
    /// Returns ranges of blocks that cover every block ever written to the snapshot's volume, up to the snapshot's
    /// size. No range crosses a chunk boundary.
    pub(super) fn runs_of(&self, snapshot: usize) -> Vec<Range<u64>> {
        let taken = &self.users.taken[snapshot];
        let written = match self.options.initiators {
            true => (0..BLOCKS as u64).collect(),
            false => self.history.written(taken.volume),
        };
        let mut runs: Vec<Range<u64>> = Vec::new();
        for &block in written.range(..taken.size_bytes / BYTES) {
            let chunk = |block| block / u64::from(BLOCKS_PER_CHUNK);
            match runs.last_mut() {
                Some(run) if block - run.start < READ_BLOCKS_MAX && chunk(block) == chunk(run.start) => {
                    run.end = block + 1
                }
                _ => runs.push(block..block + 1),
            }
        }
        runs
    }

    /// Lets a client read a snapshot, unless that client is dead or reads it already.
    pub(super) fn read_snapshot(&mut self, snapshot: usize) -> Result<(), Violation> {
        let client = self.users.rng.below(self.options.clients.into()) as u8;
        let taken = &self.users.taken[snapshot];
        let is_busy = self
            .users
            .readers
            .values()
            .any(|it| (it.client, it.snapshot) == (client, snapshot));
        let Some(volume) = self
            .record_of(taken.volume)
            .filter(|_| !is_busy && self.client(client).is_some())
        else {
            return Ok(());
        };
        // A metadata recovery gives a snapshot the recovered size of its volume, which may be smaller than its original
        // size.
        let end = taken.size_bytes.min(volume.history.snapshots[&taken.layer].size_bytes) / BYTES;
        let description = VolumeDescription {
            size: ByteSize(end * BYTES),
            kind: DiskKind::Snapshot(taken.layer, taken.cut),
            ..describe_volume(taken.volume, volume)
        };
        self.history.truncated(taken.image, end);
        let reads = self
            .runs_of(snapshot)
            .into_iter()
            .map(|run| (run.start..run.end.min(end), None));
        let older = (!taken.ancestors.is_empty()).then(|| *self.users.rng.pick(&taken.ancestors));
        let list = older.map(|older| (0..end.min(LIST_BLOCKS_MAX), Some(older)));
        let open: BTreeMap<_, _> = (1..)
            .map(OpId)
            .zip(reads.filter(|(run, _)| !run.is_empty()).chain(list))
            .collect();
        let handle = VolumeHandle(FIRST_HANDLE + self.users.readers_made);
        let last_op = open.len() as u64;
        if open.is_empty() {
            return Ok(());
        }
        self.trace.note(
            self.schedule.now(),
            format_args!("client-{client} reads {:?} as {handle:?}: {open:?}", taken.image),
        );
        self.users.readers_made += 1;
        self.users.readers.insert(
            handle,
            Reader {
                client,
                snapshot,
                open,
                last_op,
            },
        );
        let card = self.recoveries.card_of(self.users.watched.0);
        self.deliver(
            Process::Client(client),
            Input::Guest(ClientRequest::OpenSnapshot(handle, description.into(), card)),
        )?;
        (1..=last_op).try_for_each(|op| self.ask_snapshot(handle, OpId(op)))
    }

    fn ask_snapshot(&mut self, handle: VolumeHandle, op: OpId) -> Result<(), Violation> {
        let reader = &self.users.readers[&handle];
        let (blocks, older) = &reader.open[&op];
        let offset = blocks.start * BYTES;
        let length = (blocks.end - blocks.start) * BYTES;
        let request = match older {
            Some(older) => VolumeOp::Changes {
                offset,
                length,
                above: self.users.taken[*older].cut,
            },
            None => VolumeOp::Read {
                offset,
                length: length as u32,
            },
        };
        self.deliver(
            Process::Client(reader.client),
            Input::Guest(ClientRequest::Submit(handle, op, request)),
        )
    }

    pub(in crate::sim) fn reader_replied(
        &mut self,
        handle: VolumeHandle,
        op: OpId,
        result: Result<VolumeReply, VolumeError>,
    ) -> Result<(), Violation> {
        let now = self.now();
        self.trace.event(
            now,
            &[61, handle.0.into(), op.0],
            format_args!("{handle:?} {op:?}: {:?}", result.as_ref().map(|_| ())),
        );
        let reader = self.users.readers.get_mut(&handle).expect("the caller looked it up");
        let Some((mut blocks, older)) = reader.open.remove(&op) else {
            return Err(self.broken("every operation is answered once", format!("{op:?} of {handle:?}")));
        };
        let taken = &self.users.taken[reader.snapshot];
        let client = reader.client;
        let is_last = reader.open.is_empty();
        match (result, older) {
            (Ok(VolumeReply::Read(pieces)), None)
                if pieces.iter().map(|it| it.len() as u64).sum::<u64>() == (blocks.end - blocks.start) * BYTES =>
            {
                self.history.saw(now, taken.image, blocks.start, &pieces.concat())?;
                self.users.count("reads");
            }
            (Ok(VolumeReply::BlockStatus(extents)), Some(from)) if !extents.is_empty() => {
                for extent in extents {
                    let end = blocks.start + extent.length / BYTES;
                    // A block that may be lost may be listed as changed even if nobody wrote it, so do not check such
                    // extents.
                    let listed = blocks.start..end;
                    let images = (self.users.taken[from].image, taken.image);
                    let may_be_lost = self.may_inherit_damage(taken.volume, &listed)
                        || self.snapshot_has_lost_last_copy(images.0, &listed)
                        || self.snapshot_has_lost_last_copy(images.1, &listed)
                        || self.snapshot_awaits_late_replica(taken.volume, &listed);
                    if !(extent.data && may_be_lost) {
                        self.history.listed(images, listed, extent.data);
                    }
                    blocks.start = end;
                }
                if !blocks.is_empty() {
                    let reader = self.users.readers.get_mut(&handle).expect("it was just seen");
                    reader.last_op += 1;
                    let next = OpId(reader.last_op);
                    reader.open.insert(next, (blocks, older));
                    return self.ask_snapshot(handle, next);
                }
                self.users.count("lists");
            }
            (Err(VolumeError::Damaged), _)
                if self.may_inherit_damage(taken.volume, &blocks)
                    || self.snapshot_has_lost_last_copy(taken.image, &blocks) =>
            {
                *self.errors.entry("Damaged".to_string()).or_default() += 1;
                self.excused.damaged.push((taken.volume, blocks));
            }
            (Err(VolumeError::Damaged), _) if self.snapshot_awaits_late_replica(taken.volume, &blocks) => {
                self.count_error_until_return(crate::sim::excuses::INTACT_REPLICA_REPLACED);
            }
            (Err(error), _) if taken.may_vanish && error != VolumeError::Damaged => {
                self.users.count("deleted-under-reader")
            }
            (other, _) => {
                let words = format!(
                    "{:?}, blocks {blocks:?}: {:?}",
                    taken.image,
                    other.map(|_| "a wrong answer")
                );
                return Err(self.broken("no error without a cause", words));
            }
        }
        match is_last {
            true => self.deliver(Process::Client(client), Input::Guest(ClientRequest::Close(handle))),
            false => Ok(()),
        }
    }
}
