//! A volume of Cairn as the target of a load, over vhost-user-blk and without a VM.

use std::path::Path;

use anyhow::Context as _;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_testkit::fio::Figures;
use cairn_testkit::vhost::{Client, Request};

use super::REQUEST_TIMEOUT;
use crate::library::figures;
use crate::store::content::Content;
use crate::store::work::{self, Load, Target, Work};

/// One connection to a volume, over which several cases can run.
pub(crate) struct Guest(Client);

/// Runs one case over a new connection. `seed` chooses the offsets, and an I/O error ends the case.
pub fn run(socket: &Path, load: &Load, seed: u64) -> anyhow::Result<Figures> {
    work::run(&mut Guest::connect(socket, load.depth, load.blocks)?, load, seed).map(figures)
}

impl Guest {
    /// Connects with buffers for `depth` requests of up to `blocks` blocks, and waits until the volume is attached.
    pub(crate) fn connect(socket: &Path, depth: usize, blocks: u32) -> anyhow::Result<Guest> {
        let mut client =
            Client::connect(socket, 1, depth, blocks as usize * BLOCK_BYTES).map_err(anyhow::Error::msg)?;
        client.submit(0, Request::Read, 0, BLOCK_BYTES);
        client.wait(0, 1, REQUEST_TIMEOUT).map_err(anyhow::Error::msg)?;
        let mut content = Content::new();
        for slot in 0..depth {
            client.buffer(slot).copy_from_slice(&content.next(blocks));
        }
        Ok(Guest(client))
    }
}

impl Target for Guest {
    fn submit(&mut self, id: usize, work: Work) {
        let request = if work.write { Request::Write } else { Request::Read };
        let offset = work.block * BLOCK_BYTES as u64;
        let bytes = work.blocks as usize * BLOCK_BYTES;
        self.0.submit(id, request, offset, bytes);
    }

    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
        for (slot, is_done) in self.0.wait(0, 1, REQUEST_TIMEOUT).map_err(anyhow::Error::msg)? {
            done.push(is_done.then_some(slot).context("an I/O error over vhost-user")?);
        }
        Ok(())
    }

    fn device_bytes(&self) -> u64 {
        0
    }
}
