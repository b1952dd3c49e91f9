//! vhost-user-blk, with libblkio as the hypervisor.

use cairn_export::{ExportServer, attach};
use cairn_testkit::nbd::ANSWER_BOUND;
use cairn_testkit::vhost::{Client, Request};

use super::{BLOCK, Cluster, Ending, Guest, Rights, Server, suite};

/// Reads and writes have a slot each.
const READ: usize = 0;
const WRITE: usize = 1;

#[test]
fn vhost_frontend_passes_conformance_suite() {
    suite::<Vhost>();
}

struct Vhost(Option<ExportServer>);

impl Server for Vhost {
    const TELLS_GROWTH: bool = true;

    fn start(cluster: &Cluster, rights: Rights) -> Vhost {
        Vhost(Some(cluster.start_export(rights)))
    }

    fn connect(&mut self, cluster: &Cluster, volume: &str, id: &str) -> Result<Box<dyn Guest>, String> {
        let socket = cluster
            .runtime
            .block_on(attach(&cluster.dir(), &format!("{volume}:{id}")));
        let socket = socket.map_err(|error| error.to_string())?;
        Ok(Box::new(Client::connect(&socket, 1, 2, BLOCK)?))
    }

    fn stop(&mut self, cluster: &Cluster) -> Ending {
        cluster.stop(self.0.take().unwrap().shut_down())
    }
}

impl Guest for Client {
    fn size(&mut self) -> u64 {
        Client::size(self).unwrap()
    }

    fn send(&mut self, offset: u64, byte: Option<u8>) {
        let (slot, request) = byte.map_or((READ, Request::Read), |_| (WRITE, Request::Write));
        self.buffer(slot).fill(byte.unwrap_or(0xff));
        self.submit(slot, request, offset, BLOCK);
    }

    fn receive(&mut self) -> Result<u8, String> {
        match self.wait(0, 1, ANSWER_BOUND).unwrap()[..] {
            [(READ, true)] => Ok(self.buffer(READ)[0]),
            [(_, true)] => Ok(0),
            [(_, false)] => Err("I/O error".to_string()),
            ref several => panic!("answers that the suite can't have caused: {several:?}"),
        }
    }
}
